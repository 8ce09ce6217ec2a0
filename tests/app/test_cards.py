"""The jobs of a card business that are no single transfer, through each entrance. Every one is sent twice."""

import itertools
import json
from collections import Counter
from datetime import date
from urllib.parse import quote

import pytest

from raftpay import Account, Client, NotCommitted, OperatorAction, OutcomeUnknown, Transaction, Transfer, TransferFlag
from raftpay.local.ports import free_pairs
from tests.app.cases import CASES, entered
from tests.app.entrances import by_client, run
from tests.cli.payments.commands import raftpay
from tests.cli.usage import assert_usage_error
from tests.conftest import own_cluster

cluster = own_cluster

pytestmark = pytest.mark.long
_numbers = itertools.count()
DAY = date(2024, 2, 29)


@pytest.fixture
def sale(client):
    """The id of a transaction with three holds of 10, 20 and 30, and a payment of 1. Its payer has the same id."""
    name = f"sale{next(_numbers)}"
    client.create_accounts([Account("shop", "EUR"), Account(name, "EUR", flags=2, overdraft_limit=100)])
    holds = [Transfer("", name, "shop", amount, flags=TransferFlag.PENDING) for amount in (10, 20, 30)]
    assert client.create_transaction(Transaction(name, [*holds, Transfer("", name, "shop", 1)]))
    return name


def result(reply):
    return {201: "created", 200: "exists"}.get(reply.status) or reply["code"]


def printed(*words):
    return json.loads(run("--json", *words))


@pytest.fixture(params=["python", "http", "options", "json lines"])
def end(request, client, web):
    """Ends the holds of a transaction, and returns the name of the result. A post is forced and dated."""

    def send(verb, target, id_):
        def of_post(more):
            return more if verb == "post" else type(more)()

        if request.param == "python":
            more = of_post({"value_date": DAY, "forced": True})
            return getattr(client, f"{verb}_transaction")(id_, target, **more).result.wire_name
        if request.param == "http":
            body = of_post({"value_date": str(DAY), "flags": ["forced"]})
            return result(web("POST", f"/v1/transactions/{target}/{verb}", body, Idempotency_Key=id_))
        if request.param == "options":
            return printed("transaction", verb, target, f"--id={id_}", *of_post([f"--value-date={DAY}", "--forced"]))[
                "result"
            ]
        line = {"id": id_, f"{verb}s": target, **of_post({"value_date": str(DAY), "forced": True})}
        told = printed("transaction", "load", "--line", json.dumps({"transaction": line}))
        return "created" if told["created"] else "exists" if told["exists"] else told["refused"][0]["result"]

    return send


@pytest.mark.parametrize(("verb", "balance", "day"), [("post", -61, DAY), ("void", -25, None)])
def test_the_open_holds_of_a_transaction_end_once(end, sale, client, verb, balance, day):
    run("transfer", f"--post={sale}/0", "0.04", "--keep-rest", f"--id={sale}-part")
    assert client.capture(f"{sale}-second", f"{sale}/1")
    client.operate(OperatorAction.FREEZE, sale)

    results = [end(verb, sale, f"{sale}-{key}") for key in "aab"]

    assert results == ["created", "exists", f"pending_transfer_already_{verb}ed"]
    assert end("void" if verb == "post" else "post", sale, f"{sale}-a") == "exists_with_different_legs"
    assert end(verb, "nothing", f"{sale}-c") == "pending_transfer_not_found"
    (payer,), (made,) = client.lookup_accounts([sale]), client.lookup_transactions([f"{sale}-a"])
    assert (payer.balance, payer.debits_pending, [leg.value_date for leg in made.legs]) == (balance, 0, [day, day])


def test_a_transaction_with_a_voided_hold_is_not_posted(end, sale, client):
    assert client.void(f"{sale}-item", f"{sale}/1")

    assert end("post", sale, f"{sale}-a") == "pending_transfer_already_voided"
    assert client.lookup_accounts([sale])[0].debits_pending == 40


def test_an_id_that_captured_one_leg_does_not_pass_for_the_capture_of_all(sale, client):
    leg = Transfer("", "", "", None, flags=TransferFlag.POST_PENDING, target_id=f"{sale}/0")
    assert client.create_transaction(Transaction(f"{sale}-a", [leg]))

    assert client.post_transaction(f"{sale}-a", sale).result.wire_name == "exists_with_different_legs"


def test_a_forced_capture_closes_no_account_permanently(sale, client):
    leg = Transfer("", sale, "shop", 0, flags=TransferFlag.PENDING | TransferFlag.CLOSING_DEBIT)
    assert client.reverse_transaction(f"{sale}-a", sale)
    assert client.create_transaction(Transaction(f"{sale}-b", [leg]))

    assert not client.post_transaction(f"{sale}-c", f"{sale}-b", forced=True)


@pytest.mark.parametrize(("sent_before", "error"), [(False, NotCommitted), (True, OutcomeUnknown)])
def test_a_capture_that_cannot_look_does_not_deny_an_earlier_one(sent_before, error):
    with Client([f"127.0.0.1:{free_pairs(1)[0][0]}"], deadline_s=0.1) as alone, pytest.raises(error):
        alone.post_transaction("capture", "sale", sent_before=sent_before)


@pytest.mark.parametrize("way", ["python", "http", "options"])
def test_a_credit_line_is_withdrawn_and_its_account_closed_permanently(way, sale, client, web):
    withdraw, close = {
        "python": (
            lambda: client.operate(OperatorAction.FORCE_OVERDRAFT_LIMIT, sale, 50),
            lambda id_: client.close_account(id_, sale, credit_account="shop").result.wire_name,
        ),
        "http": (
            lambda: web("PATCH", f"/v1/accounts/{sale}", {"overdraft_limit": "50", "force": True}),
            lambda id_: result(
                web("POST", f"/v1/accounts/{sale}/close", {"credit_account": "shop"}, Idempotency_Key=id_)
            ),
        ),
        "options": (
            lambda: run("account", "limit", sale, "0.50", "--force"),
            lambda id_: printed("account", "close", sale, "--to=shop", f"--id={id_}", "--yes")["result"],
        ),
    }[way]

    withdraw()
    assert [web.get(f"/v1/accounts/{sale}")[key] for key in ("overdraft_limit", "available")] == ["50", "0"]
    web.pay(f"{sale}-in", "shop", sale, 100)
    assert close(f"{sale}-a") == "account_not_empty"
    assert client.void_transaction(f"{sale}-b", sale)
    assert [close(f"{sale}-c"), close(f"{sale}-c")] == ["created", "exists"]

    assert not client.reverse_transaction(f"{sale}-d", f"{sale}-c")
    (closed,), (payout,) = client.lookup_accounts([sale]), client.lookup_transfers([f"{sale}-c/0"])
    assert (closed.status, closed.balance, payout.amount) == ("closed", 0, 99)


def test_lookups_and_lists_tell_how_far_a_hold_has_come(sale, web):
    hold, cursor = f"{sale}%2F0", web.get("/v1/changes?after=end")["next"]
    steps = [
        (f"holds/{hold}/adjust", {"total": "15", "timeout_s": 9000}),
        (f"holds/{hold}/post", {"amount": "4", "flags": ["keep_rest", "forced"], "value_date": str(DAY)}),
        (f"transfers/{sale}-1/reverse", {"flags": ["take_rest"]}),
    ]

    for status in (201, 200):
        replies = [
            web("POST", f"/v1/{path}", body, Idempotency_Key=f"{sale}-{n}") for n, (path, body) in enumerate(steps)
        ]
        assert [reply.status for reply in replies] == [status] * 3

    found, listed = web.get(f"/v1/holds/{hold}"), printed("holds", sale)["holds"]
    assert [found[key] for key in ("pending_status", "amount", "captured", "remaining")] == ["pending", "10", "4", "11"]
    assert found["expires_at"] > found["time"]
    assert (replies[0]["hold_total"], replies[1]["refunded"], replies[1]["value_date"]) == ("15", "0", str(DAY))
    assert web.get(f"/v1/transfers/{sale}-1")["refunded"] == "4"
    assert web.get(f"/v1/holds?account={sale}")["items"][-1] == found
    assert web.get(f"/v1/transfers/{quote(replies[1]['target_id'], safe='')}")["hold_id"] == found["id"]
    assert [(one["captured"], one["remaining"]) for one in listed] == [(0, 20), (0, 30), (4, 11)]
    assert "remaining 0.11 EUR" in " ".join(run("transfer", "show", found["id"]).split())
    tail = run("tail", "--no-follow", f"--after={cursor}")
    assert all(words in tail for words in ("adjusted to 0.15 EUR", "the rest of", f"forced  value date {DAY}"))
    assert web("GET", "/v1/holds?account=nobody").status == 404


@pytest.mark.parametrize("amount", ["0.00", "0.07", "0.25"])
def test_a_changed_hold_shows_its_last_amount_after_it_has_ended(client, sale, web, amount):
    hold = f"{sale}-room"
    leg = Transfer.hold(hold, sale, "shop", 10, timeout_s=0, reference=hold)
    assert client.create_transaction(Transaction(f"{sale}-booking", [leg]))
    run("transfer", f"--adjust={hold}", amount, f"--id={sale}-change")
    assert client.void(f"{sale}-left", hold)

    search, story = run("search", f"--reference={hold}"), run("transfer", "show", "--story", hold)

    assert f"shop {amount} EUR voided" in " ".join(search.split())
    assert "shop 0.10 EUR voided" in " ".join(story.split())
    assert f"amount {amount} EUR placed for 0.10 EUR" in " ".join(run("transfer", "show", hold).split())
    assert f"shop {amount} EUR hold" in " ".join(run("transaction", "show", f"{sale}-booking").split())
    assert web.get(f"/v1/holds/{hold}")["last_amount"] == str(int(amount[2:]))


def test_the_command_line_tells_the_whole_hold_in_a_search_and_a_story(sale):
    hold = f"{sale}-stay"
    run("transfer", sale, "shop", "0.10", "--pending", f"--id={hold}", f"--reference={hold}")
    assert "created" in run("transfer", f"--adjust={hold}", "0", f"--id={sale}-none")
    run("transfer", f"--adjust={hold}", "0.15", f"--id={sale}-more")
    run("transfer", f"--post={hold}", "0.04", "--keep-rest", f"--id={sale}-part")
    run("transfer", f"--reverse={sale}-part", "0.01", f"--id={sale}-back")

    for words in (("search", f"--reference={hold}"), ("transfer", "show", "--story", f"{sale}-back")):
        told = run(*words)

        assert "pending, 0.04 EUR captured, 0.11 EUR remaining" in told
        assert f"adjusts {hold} to 0.15 EUR" in told
        assert not [word for word in ("voided", f"{hold} 1", f"{hold} 2") if word in told]


def test_a_part_that_exceeds_its_hold_is_told_that_its_id_is_spent(sale, web):
    path, body = f"/v1/holds/{sale}%2F0/post", {"amount": "11", "flags": ["keep_rest"]}
    item = body | {"id": f"{sale}-b", "flags": ["post_pending", "keep_rest"], "target_id": f"{sale}/0"}

    first, second = (web("POST", path, body, Idempotency_Key=f"{sale}-a") for _ in range(2))

    assert (first["retry"], second["code"]) == ("new_id", "id_already_failed")
    assert web("POST", "/v1/batches", {"transfers": [item]})["transfers"][0]["problem"]["retry"] == "new_id"


def test_a_transaction_gives_its_value_date_to_its_legs(sale, client, web):
    sides, day = {"debit_account": "shop", "credit_account": sale}, {"value_date": str(DAY)}
    line = {"transaction": {"id": f"{sale}-a", "legs": [sides | {"amount_minor": 1}], **day}}

    run("transaction", "load", "--line", json.dumps(line))
    run("transaction", "create", f"--id={sale}-b", "--leg", "shop", sale, "0.01", f"--value-date={DAY}", "--pending")
    web.make(f"/v1/transactions/{sale}-c", legs=[sides | {"amount": "1"}], **day)

    legs = client.lookup_transfers([f"{sale}-{key}/0" for key in "abc"])
    assert [(leg.value_date, leg.pending_status) for leg in legs] == [(DAY, ""), (DAY, "pending"), (DAY, "")]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("transfer a b 1.00 --value-date=", "found '', expected a day"),
        ("transfer a b 1.00 --value-date=1.2.2024", "found '1.2.2024', expected a day"),
        ("transfer a b 1.00 --take-rest", "--take-rest stands for the amount"),
        ("transfer --adjust=h --timeout=0", "--adjust needs the hold's new total"),
        ("account close a --to=b", "run it again with --yes"),
        (
            'transaction load --line={"transaction":{"id":"t","reverses":"a","value_date":"2024-02-29"}}',
            "found no legs",
        ),
        (
            'transaction load --line={"transaction":{"id":"t","posts":"a","voids":"a"}}',
            "one transaction to post or to void",
        ),
        ('transaction load --line={"transaction":{"id":"t","posts":"a","legs":[]}}', "found 'legs' in ending"),
    ],
)
def test_what_is_unclear_is_not_sent(line, message):
    assert_usage_error(raftpay(*line.split()), message)


def test_a_reader_that_knows_only_the_basic_events_gets_every_balance_right(sale, client, web):
    for name in ("forced", "a hold that changes", "the rest", "closed permanently", "value dates"):
        entered(by_client, CASES[name][0], client, web)
    run("transfer", f"--post={sale}/0", "0.04", "--keep-rest", f"--id={sale}-part")
    cursor = client.changes_page("end").cursor
    run("transfer", f"--adjust={sale}/0", "--timeout=1", f"--id={sale}-shorter")
    next(one for one in client.changes(cursor) if one.kind == "hold.expired")
    sums, reserved, page = Counter(), {}, {"next": "start"}

    while (page := web.get(f"/v1/changes?after={page['next']}"))["items"]:
        for event in (event for event in page["items"] if "transfer" in event):
            kind, one = event["kind"], event["transfer"]
            moved, held = int(one["amount"]) * (kind in ("transfer.made", "transfer.reversed", "hold.posted")), 0
            if kind in ("hold.placed", "hold.continued"):
                held = reserved[one["id"]] = int(one["amount"])
            elif kind in ("hold.posted", "hold.voided", "hold.adjusted", "hold.expired"):
                held = -reserved.pop(one["target_id"] or one["id"])
            for side in ("debit", "credit"):
                account = one[f"{side}_account"]
                sums.update({(account, f"{side}s_posted"): moved, (account, f"{side}s_pending"): held})

    assert sums[sale, "debits_pending"] == 50
    assert sums == {(id_, name): getattr(client.lookup_accounts([id_])[0], name) for id_, name in sums}
