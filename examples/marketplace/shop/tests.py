"""The marketplace's tests, against a ledger in memory. Each ends with the month-end check."""

import hmac
import json
from datetime import date, timedelta
from io import StringIO
from itertools import permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from django.conf import settings
from django.contrib.admin.utils import quote
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import transaction
from django.test import TestCase

from raftpay import Transfer
from raftpay.outbox.django.models import Balance, Entry
from raftpay.testing import InMemoryClient
from shop import books, money
from shop.models import Invoice, Order, Payout, Product, Shipment
from shop.rules import BANK, FEES, PROCESSOR, TRANSIT, VAT

ENTRIES = "/admin/raftpay/entry/"


def work():  # glue:tests+3
    while money.outbox.work():
        pass


def run_twice(*command):
    for _ in range(2):
        call_command(*command)
        work()


class MarketTest(TestCase):
    """The buyer b1 has 100.00 and a subscription. The products 1 and 2 cost 10.00 and 20.00, plus 19% VAT."""

    def setUp(self):
        self.ledger = self.enterContext(InMemoryClient())  # glue:tests+3
        money.outbox.use(self.ledger)
        self.enterContext(patch.object(money, "ledger", lambda: self.ledger))
        self.enterContext(self.settings(BANK_FOLDER=Path(self.enterContext(TemporaryDirectory()))))
        run_twice("seed", "--sellers=2", "--buyers=1")
        self.products = list(Product.objects.order_by("net").values_list("id", flat=True))
        self.wrong = set()

    def tearDown(self):
        work()
        assert books.check().keys() == self.wrong, books.check()

    def send(self, path, **body):
        """Send the request twice, as a caller does whose reply is lost. Return the state, or else the status."""
        text = json.dumps(body).encode()
        headers = {"Signature": hmac.new(settings.WEBHOOK_SECRET, text, "sha256").hexdigest()}
        method = "POST" if path.startswith("/hooks") else "PUT"
        first, second = (self.client.generic(method, path, text, headers=headers) for _ in range(2))
        assert first.json() == second.json()
        return first.json().get("state", first.status_code)

    def buy(self, *numbers, order="o1", buyer="b1"):
        return self.send(f"/orders/{order}", buyer=buyer, products=[self.products[number - 1] for number in numbers])

    def deliver(self):
        return self.send("/shipments/order:o1/0/delivered")

    def refund(self, name, amount):
        return self.send(f"/refunds/{name}", shipment="order:o1/0", amount=amount)

    def sell_and_start_payout(self):
        self.buy(2)
        self.deliver()
        work()
        run_twice("start_payouts", "--day=2027-01-01")


class MoneyTests(MarketTest):
    def test_card_events_may_come_in_any_order(self):
        for number, kinds in enumerate(permutations(["succeeded", "disputed", "dispute_won"])):
            for kind in kinds:
                assert self.send("/hooks/card", kind=kind, payment=f"p{number}", buyer="b1", amount=50_000) == "done"
        assert self.client.get("/buyers/b1/wallet").json()["balance"] == 310_000

    def test_a_new_wallet_can_be_used_before_a_worker_has_opened_it(self):
        self.send("/buyers/ann")
        assert self.client.get("/buyers/ann/wallet").json()["balance"] == 0
        assert self.send("/hooks/card", kind="succeeded", payment="p1", buyer="ann", amount=1190) == "done"
        assert self.buy(1, buyer="ann") == "done"

    def test_a_basket_waits_in_escrow_and_is_then_split(self):
        assert self.buy(1, 2) == "done"
        run_twice("release_escrow")
        assert money.balances(["buyers:b1", "escrow:s1", "escrow:s2"]) == [6430, 1190, 2380]
        with self.settings(ESCROW_PERIOD=timedelta(days=-1)):
            run_twice("release_escrow")
        assert money.balances(["sellers:s1", "sellers:s2", FEES, VAT]) == [900, 1800, 300, 570]
        sellers = self.client.get("/sellers").json()["sellers"]
        assert [(seller["id"], seller["balance"]) for seller in sellers] == [("s2", 1800), ("s1", 900)]

    def test_a_basket_without_funds_pays_nobody(self):
        assert self.buy(1, 2, 2, 2, 2) == "declined"
        assert Order.objects.get().entry.result == "exceeds_credits"
        assert (self.deliver(), self.refund("r1", 1)) == (422, 422)

    def test_an_order_is_paid_once_if_the_ledgers_reply_is_lost(self):
        self.ledger.lose_next_reply()
        assert self.buy(1) == "done"
        assert money.balances(["buyers:b1"]) == [8810]

    def test_bad_requests_add_nothing(self):
        self.buy(1)
        self.refund("r1", 5)
        count = Entry.objects.count()
        card = {"kind": "succeeded", "payment": "seed-b1", "buyer": "b1"}
        assert [self.buy(2), self.buy(order="o2"), self.buy(1, order="o:2"), self.refund("r1", 6)] == [422] * 4
        assert [self.send("/hooks/card", **card, amount=amount) for amount in (1, -1, "1")] == [422] * 3
        unsigned = self.client.post("/hooks/card", card | {"payment": "p1", "amount": 1}, "application/json")
        assert (unsigned.status_code, self.buy(1, order="o2", buyer="nobody")) == (422, 404)
        assert Entry.objects.count() == count

    def test_refunds_before_and_after_the_release_add_up(self):
        self.buy(2)
        states = [self.refund("r1", 333), self.deliver(), self.refund("r2", 1), self.refund("r3", 2046)]
        assert (states, self.refund("r4", 1)) == (["done"] * 4, 422)
        assert money.balances(["buyers:b1", "sellers:s2", FEES, VAT]) == [10_000, 0, 0, 0]

    def test_a_refund_does_not_overtake_the_release(self):
        self.buy(2)
        money.release("order:o1/0")
        assert self.refund("r1", 2380) == "done"

    def test_a_chargeback_after_a_payout_overdraws_the_seller(self):
        self.sell_and_start_payout()
        run_twice("submit_payouts")
        self.send("/hooks/card", kind="disputed", payment="seed-b1", buyer="b1", amount=10_000)
        self.refund("r1", 2380)
        assert money.balances(["buyers:b1", "sellers:s2", BANK]) == [0, -1800, 1800]
        assert [json.loads(path.read_text())["amount"] for path in settings.BANK_FOLDER.iterdir()] == [1800]

    def test_a_stale_balance_pays_nothing_out(self):
        self.buy(2)
        self.deliver()
        work()
        self.refund("r1", 2380)
        run_twice("start_payouts")
        run_twice("submit_payouts")
        assert (Payout.objects.count(), list(settings.BANK_FOLDER.iterdir())) == (1, [])

    def test_a_return_may_overtake_the_banks_answer(self):
        self.sell_and_start_payout()
        self.send("/hooks/bank", returned="payout:2027-01-01:s2")
        money.bank_says("payout:2027-01-01:s2", is_returned=False)
        work()
        assert money.balances(["sellers:s2", TRANSIT, BANK]) == [1800, 0, 0]

    def test_a_month_is_billed_once(self):
        run_twice("bill", "--day=2027-01-01")
        self.buy(2, 2, 2, 1)
        run_twice("bill", "--day=2027-02-09")
        assert money.balances(["buyers:b1"]) == [672]
        states = dict(Invoice.objects.values_list("month", "entry__state"))
        assert states == {date(2027, 1, 1): "done", date(2027, 2, 1): "declined"}


class BookTests(MarketTest):
    def test_the_report_covers_one_month(self):
        first = self.ledger.clock().now.date().replace(day=1)
        self.ledger.advance(32 * 86_400)
        self.send("/hooks/card", kind="succeeded", payment="p1", buyer="b1", amount=777)
        assert (PROCESSOR, 0, 10_000, 0, -10_000) in books.month_report(first)

    def test_the_check_finds_a_stray_payment(self):
        self.ledger.advance(60)
        self.ledger.create_transfer(Transfer("stray", BANK, "buyers:b1", 1))
        self.wrong = {"stray", BANK, "buyers:b1"}

    def test_the_check_finds_a_wrong_row(self):
        self.buy(1)
        Shipment.objects.update(gross=1191)
        self.wrong = {"buyers:b1", "escrow:s1"}
        with self.assertRaisesMessage(CommandError, "escrow:s1: The ledger differs from our rows by -1."):
            call_command("books", stdout=StringIO())


class AdminTests(MarketTest):
    def setUp(self):
        super().setUp()
        self.client.force_login(User.objects.create_superuser("admin"))

    def listed(self, **query):
        return [entry.request_id for entry in self.client.get(ENTRIES, query).context["cl"].result_list]

    def test_it_lists_entries_filters_those_in_review_and_finds_one(self):
        self.buy(1)
        with transaction.atomic():
            money.outbox.add("default", Transfer("astray", BANK, "buyers:nobody", 1))
        work()
        assert len(self.listed()) == Entry.objects.count() > 2
        assert (self.listed(state="review"), self.listed(q="order:o1")) == (["astray"], ["order:o1"])

    def test_it_changes_no_entry_and_no_balance(self):
        before = list(Entry.objects.values()), list(Balance.objects.values())
        for page, model in ((ENTRIES, Entry), ("/admin/raftpay/balance/", Balance)):
            key = model.objects.first().pk
            assert self.client.get(f"{page}{quote(key)}/change/").status_code == 200
            for path in ("add/", f"{quote(key)}/change/", f"{quote(key)}/delete/"):
                assert self.client.post(page + path, {"state": "lost", "post": "yes"}).status_code == 403
            self.client.post(page, {"action": "delete_selected", "_selected_action": key, "post": "yes"})
        assert (list(Entry.objects.values()), list(Balance.objects.values())) == before

    def test_it_shows_our_rows_with_their_states_and_balances(self):
        self.sell_and_start_payout()
        run_twice("submit_payouts")
        run_twice("bill")
        self.refund("r1", 238)
        self.buy(1, order="o2")
        work()
        self.send("/buyers/new")
        shown = {"buyer": "5670", "seller": "-180", "shipment": "done"}
        for name in ("buyer", "seller", "shipment", "cardevent", "order", "release", "refund", "invoice", "payout"):
            page = self.client.get(f"/admin/shop/{name}/")
            self.assertContains(page, f">{shown.get(name, 'done')}</td>")
            for row in page.context["cl"].result_list:
                assert self.client.get(f"/admin/shop/{name}/{quote(row.pk)}/change/").status_code == 200

    def test_it_refunds_the_rest_of_a_shipment(self):
        self.buy(2)
        self.deliver()
        form = {"action": "refund_rest", "_selected_action": "order:o1/0"}
        self.assertContains(self.client.post("/admin/shop/shipment/", form, follow=True), "order:o1/0: done")
        assert money.balances(["buyers:b1"]) == [10_000]
