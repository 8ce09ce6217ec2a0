"""Messages through `raftpay pay` and through `pay_message`, on a real ledger, and the statements that follow."""

import asyncio
import csv
import io
import json
from dataclasses import replace
from decimal import Decimal
from xml.etree import ElementTree

import pytest
from mockbank import schema

from raftpay import AsyncClient, Client
from raftpay.client.statement import PAGE_TRANSFERS, Period
from raftpay.errors import Rejected
from raftpay.model import Account, AccountFlag, CreateTransferResult, OperatorAction, Transfer
from raftpay.model.protocol import Role
from raftpay.payment_files import csv_writer
from raftpay.payment_files.iso20022 import pay_message, status
from raftpay.payment_files.iso20022.camt import camt053
from raftpay.payment_files.register import CURRENCY, FILES, RUNS, register_record
from tests.conftest import own_cluster
from tests.harness.tables import table
from tests.payment_files.iso20022 import back_office
from tests.payment_files.iso20022.back_office import Office
from tests.payment_files.iso20022.messages import ANN, UETRS, Payment, pacs004, pacs008, pain001, statuses, valid
from tests.payment_files.scripted_node import Fate, ScriptedNode
from tests.server.tls_cluster import level, running

cluster = own_cluster
office = back_office.office

LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS


def test_a_message_pays_once_and_gets_the_same_answer_whichever_way_it_comes(office):
    order = pain001(office.payment("E1", uetr=UETRS[0]), office.payment("E2", amount="2.5"))

    assert office.pay(order) == 0
    first = office.answer()

    assert statuses(first) == ["ACSC", "ACSC", "ACSC"]
    assert office.pay(order) == 6
    assert office.answer() == first
    assert [(each.xml, each.state, each.created) for each in office.post(order)] == [(first, "final", 0)]
    # Exported again, with other blanks and another UETR.
    assert office.pay(order.replace(b"\n<", b"\n <").replace(UETRS[0].encode(), UETRS[1].encode())) == 6
    assert office.received() == 1250


def test_a_refusal_is_final_and_keeps_its_reason(office):
    order = pain001(office.payment("E1"), office.payment("E2", debtor=office.poor), office.payment("E3", creditor="no"))
    (first,) = office.post(order)
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 5000))

    assert statuses(first.xml) == ["PART", "ACSC", "RJCT AM04", "RJCT AC03"]
    assert office.pay(order) == 1
    assert office.answer() == first.xml
    assert "--retry-refused" not in office.said
    for option in (["--retry-refused"], ["--run", "x"], ["--skip-malformed"], ["--again"], ["--ignore", "a"]):
        assert office.pay(order, *option) == 2
        assert "for tables" in office.said
    assert office.received() == 1000


def test_other_payments_under_a_known_message_id_are_refused(office):
    one, two = office.payment("E1"), office.payment("E2", debtor=office.ann, creditor=office.firm, amount="1")
    office.post(pain001(one, two))

    for other in ([one], [two], [two, one], [one, two, office.payment("E3")], [office.payment("E1", amount="9"), two]):
        assert [(each.state, each.reason) for each in office.post(pain001(*other))] == [("refused", "DU01")]
    assert office.pay(pain001(one)) == 2
    assert statuses(office.answer()) == ["RJCT DU01"]
    assert office.received() == 900


def test_of_two_versions_at_once_one_is_paid(office):
    versions = [pain001(*(office.payment(f"E{n}", amount=amount) for n in range(3))) for amount in ("1", "100")]

    answers = office.post(*versions, *versions)

    assert sorted(each.status for each in answers[:2]) == ["ACSC", "RJCT"]
    assert [each.xml for each in answers[:2]] == [each.xml for each in answers[2:]]
    assert office.received() == (300 if answers[0].status == "ACSC" else 30000)


def test_a_flawed_message_pays_nothing_and_leaves_its_id_free(office):
    order = pain001(office.payment("E1"), office.payment("E2"))
    flawed = order.replace(b"<CtrlSum>20", b"<CtrlSum>21")

    assert office.pay(flawed, "--check") == 2
    assert [path.name for path in office.folder.iterdir()] == ["order.xml"]
    assert office.pay(flawed) == 2
    assert statuses(office.answer()) == ["RJCT AM10"]
    assert office.received() == 0
    assert office.pay(order) == 0


def test_a_payment_waits_for_its_date(office):
    order = pain001(office.payment("E1"), office.payment("E2", date="2999-01-01"))

    assert office.pay(order) == 1
    assert statuses(office.answer()) == ["PART", "ACSC", "PDNG NARR"]
    assert [(each.xml, each.state) for each in office.post(order)] == [(office.answer(), "pending")]
    assert office.received() == 1000
    assert office.pay(order.replace(b"2999", b"2026")) == 0
    assert office.received() == 2000


def test_a_check_shows_the_total_of_what_is_not_due(office):
    assert office.pay(pain001(office.payment("E1", amount="12.5", date="2999-01-01")), "--check") == 1
    assert "malformed 0 not due yet" in office.said
    assert "EUR 1 12.50" in office.said


def test_the_same_message_for_a_later_date_is_not_called_paid(office):
    january, february = (pain001(office.payment("E1", date=f"2026-0{month}-05")) for month in (1, 2))

    answers = [statuses(office.post(order)[0].xml) for order in (january, february, january)]

    assert answers == [["ACSC", "ACSC"], ["RJCT DU01"], ["ACSC", "ACSC"]]
    assert office.received() == 1000


def test_an_order_that_is_exported_again_with_a_new_message_id_is_not_paid_again(office):
    payments = office.payment("E1"), office.payment("E2", debtor=office.poor)
    office.post(pain001(*payments))

    assert office.pay(pain001(*payments, message_id="M2")) == 1
    assert "duplicate_payment" in office.said
    assert statuses(office.post(pain001(*payments[::-1], message_id="M3"))[0].xml) == ["RJCT", "RJCT AM04", "RJCT DUPL"]
    assert office.received() == 1000

    assert statuses(office.post(pain001(*payments))[0].xml) == ["PART", "ACSC", "RJCT AM04"]
    further = pain001(office.payment("E3"), office.payment("E4", debtor=office.poor), message_id="M4")
    assert (office.post(further)[0].created, office.received()) == (1, 2000)


@table(
    "export, answer",
    {
        "an account is corrected": ("E1 E2 E3", "DUPL AM04 ACSC"),
        "reordered": ("E3 E2 E1", "ACSC AM04 DUPL"),
        "shorter": ("E1", "DUPL"),
        "longer": ("E0 E1 E3 E4", "ACSC DUPL ACSC ACSC"),
    },
)
def test_a_corrected_order_pays_only_what_is_new_and_each_order_keeps_its_answer(office, export, answer):
    poor = office.payment("E2", debtor=office.poor)
    order = pain001(office.payment("E1"), poor, office.payment("E3", creditor="typo"))
    payments = (poor if each == "E2" else office.payment(each) for each in export.split())
    corrected = pain001(*payments, message_id="M2")
    (first,) = office.post(order)

    assert office.pay(corrected) == 1

    assert [each.split()[-1] for each in statuses(office.answer())[1:]] == answer.split()
    assert [each.xml for each in office.post(order, corrected)] == [first.xml, office.answer()]
    assert office.received() == 1000 * (1 + answer.count("ACSC"))


def test_a_duplicate_is_called_so_although_its_debtor_has_no_money_left(office):
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 1000))
    payment = office.payment("E1", debtor=office.poor)

    answers = [statuses(office.post(pain001(payment, message_id=each))[0].xml)[1] for each in ("M1", "M2")]

    assert answers == ["ACSC", "RJCT DUPL"]


def test_a_payment_keeps_its_status_if_its_unfinished_order_comes_with_other_dates(office):
    office.post(pain001(office.payment("E1")))
    order = pain001(*map(office.payment, ("E1", "E2")), office.payment("E3", date="2999-01-01"), message_id="M2")
    office.post(order)

    (answer,) = office.post(order.replace(b"<Dt>2026-01-05", b"<Dt>2026-01-20").replace(b"2999", b"2026"))

    assert (statuses(answer.xml), office.received()) == (["PART", "RJCT NARR", "ACSC", "ACSC"], 3000)


def test_a_payment_that_a_frozen_register_has_refused_is_not_called_a_duplicate(office):
    order = pain001(office.payment("E1", date="2999-01-01"))
    office.post(order)
    order = order.replace(b"2999", b"2026")
    with Client(office.addresses) as client:
        assert client.operate(OperatorAction.FREEZE, FILES)
        (refused,) = office.post(order)
        assert client.operate(OperatorAction.UNFREEZE, FILES)

    assert statuses(refused.xml) == statuses(office.post(order)[0].xml) == ["RJCT", "RJCT NARR"]
    assert b"a new EndToEndId" in refused.xml
    assert office.received() == 0


def test_the_largest_batch_has_room_for_the_claims(office):
    order = pain001(*(office.payment(f"E{number}") for number in range(4096)))

    assert (office.pay(order, "--batch", "8190"), office.received()) == (0, 4096 * 1000)


def test_of_overlapping_orders_at_once_each_payment_is_made_by_one(office):
    payments = [office.payment(f"E{number}") for number in range(6)]

    answers = office.post(*(pain001(*payments[first : first + 3], message_id=f"M{first}") for first in range(4)))

    assert (sum(statuses(each.xml)[1:].count("ACSC") for each in answers), office.received()) == (6, 6000)


@pytest.mark.parametrize(
    ("end_to_end_ids", "reason"), [("E1 E1", "DUPL"), ("1 01", "NARR"), ("NOTPROVIDED " * 2, "NARR")]
)
def test_of_two_exports_at_once_one_is_paid(office, end_to_end_ids, reason):
    orders = [pain001(office.payment(each), message_id=f"M{at}") for at, each in enumerate(end_to_end_ids.split())]

    assert sum(answer.created for answer in office.post(*orders)) == 1
    assert sorted(statuses(answer.xml)[1] for answer in office.post(*orders)) == ["ACSC", f"RJCT {reason}"]


def test_an_order_that_was_rejected_entirely_may_be_exported_again_until_it_is_paid(office):
    def answer(message_id):
        return statuses(office.post(pain001(office.payment("E1", debtor=office.poor), message_id=message_id))[0].xml)

    assert [answer("M1"), answer("M2")] == [["RJCT", "RJCT AM04"]] * 2
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 5000))

    assert [answer("M3"), answer("M4"), answer("M3")] == [["ACSC", "ACSC"], ["RJCT", "RJCT DUPL"], ["ACSC", "ACSC"]]
    assert answer("M1") == ["RJCT", "RJCT AM04"]
    assert office.received() == 1000


def test_an_order_that_a_frozen_register_has_refused_is_paid_once_under_a_new_message_id(office):
    def answer(message_id):
        return statuses(office.post(pain001(office.payment("E1"), message_id=message_id))[0].xml)

    with Client(office.addresses) as client:
        client.create_account(Account(FILES, CURRENCY))
        assert client.operate(OperatorAction.FREEZE, FILES)
        refused = answer("M1")
        assert client.operate(OperatorAction.UNFREEZE, FILES)

    assert refused == answer("M1") == ["RJCT NARR"]
    assert [answer("M2"), answer("M3")] == [["ACSC", "ACSC"], ["RJCT", "RJCT DUPL"]]
    assert office.received() == 1000


@pytest.mark.parametrize("other_date", ["2026-06-05", "2999-01-01"], ids=["finished", "unfinished"])
def test_an_equal_payment_for_another_date_is_made_after_an_order_with_several_dates(office, other_date):
    office.post(
        pain001(office.payment("rent", date="2026-03-05"), office.payment("E2", date=other_date, amount="0.01"))
    )

    for month in (1, 4):
        (answer,) = office.post(pain001(office.payment("rent", date=f"2026-0{month}-05"), message_id=f"rent-{month}"))
        assert answer.status == "ACSC"


def test_an_equal_payment_for_another_date_is_made_after_a_hundred_others(office):
    dates = [f"2026-0{month}-{day:02}" for month in range(2, 6) for day in range(1, 26)]
    office.post(pain001(*(office.payment("rent", date=date, text=date) for date in dates)))

    (answer,) = office.post(pain001(office.payment("rent"), message_id="M2"))

    assert (answer.status, office.received()) == ("ACSC", 101_000)


def test_a_second_partial_return_without_an_id_is_not_called_paid(office):
    office.post(pacs008(office.payment("E1", uetr=UETRS[50]), office.payment("E2", uetr=UETRS[51])))
    part, whole = office.payment("", uetr=UETRS[50], amount="3"), office.payment("", uetr=UETRS[51])

    answers = [
        statuses(office.post(pacs004(part, whole, message_id=each, return_id=""))[0].xml) for each in ("R1", "R2", "R1")
    ]

    assert answers == [["ACSC"] * 3, ["PART", "RJCT NARR", "ACSC"], ["ACSC"] * 3]
    assert office.received() == 700
    assert (office.post(pacs004(part, message_id="R3", return_id="second"))[0].status, office.received()) == (
        "ACSC",
        400,
    )


def test_an_interbank_transfer_is_known_by_its_own_id_under_any_message_id(office):
    payments = office.payment("E1", uetr=UETRS[10]), office.payment("E2", transaction_id="T10")

    assert [office.pay(pacs008(*payments, message_id=each)) for each in ("M1", "M2")] == [0, 0]
    assert statuses(office.answer("pacs")) == ["ACSC", "ACSC", "ACSC"]
    (other,) = office.post(pacs008(office.payment("E1", uetr=UETRS[10], amount="11"), message_id="M3"))
    assert statuses(other.xml) == ["RJCT", "RJCT NARR"]
    # A bank may use a TxId again, for next month's payment of the same amount.
    (later,) = office.post(pacs008(office.payment("E3", transaction_id="T10"), message_id="M4"))
    assert statuses(later.xml) == ["RJCT", "RJCT NARR"]
    assert office.received() == 2000


def test_returns_become_reversals_once_and_never_exceed_the_payment(office):
    payments = office.payment("E1", uetr=UETRS[20], amount="4"), office.payment("E2", transaction_id="T20", amount="4")
    office.post(pacs008(*payments))
    part = [office.payment("", uetr=UETRS[20], amount="3"), office.payment("E2", transaction_id="T20", amount="4")]

    assert [office.pay(pacs004(*part, message_id=each)) for each in ("R1", "R1", "R2")] == [0, 6, 0]
    assert office.received() == 100
    more = pacs004(part[0], office.payment("E", uetr=UETRS[21]), message_id="R3", return_id="more")
    assert statuses(office.post(more)[0].xml) == ["RJCT", "RJCT AM02", "RJCT AG09"]
    office.run("statement", office.firm, "--format", "camt.053")
    back = list(valid(office.out.encode()).iter("Ntry"))[2]
    paths = ("CdtDbtInd", "RvslInd", ".//EndToEndId", ".//UETR", ".//RtrInf/Rsn/Cd")
    assert [back.findtext(path) for path in paths] == ["CRDT", "true", "E1", UETRS[20], "AC04"]


def test_a_return_finds_the_payment_of_an_order_by_its_uetr_or_its_message(office):
    rent = office.payment("rent", amount="5")
    office.post(pain001(rent, office.payment("E", uetr=UETRS[30]), message_id="May"))
    office.post(pain001(office.payment("rent", amount="7"), message_id="June"))

    (unknown,) = office.post(pacs004(rent, original="April", message_id="R30"))
    assert statuses(unknown.xml) == ["RJCT", "RJCT AG09"]
    for _ in range(2):
        (answer,) = office.post(pacs004(rent, office.payment("", uetr=UETRS[30]), original="May", message_id="R31"))
        assert (answer.status, office.received()) == ("ACSC", 700)


@pytest.mark.parametrize("answered", [0, 4, 5])
def test_what_is_unknown_is_pending_and_never_rejected(answered, tmp_path, capsys):
    with ScriptedNode(lambda number: Fate.ANSWER if number <= answered else Fate.UNKNOWN) as node:
        node.are_notes_scripted = True
        office = Office([node.address], tmp_path, capsys)
        order = pain001(Payment("E1"), Payment("E2"))

        async def post():
            async with AsyncClient([node.address], deadline_s=0.3) as client:
                return await pay_message(order, client)

        assert office.pay(order, "--patience", "0.3", "--batch", "1") in (4, 5)
        answer = asyncio.run(post())

    assert statuses(office.answer())[2] == "PDNG NARR"
    assert (answer.state, statuses(answer.xml)) == ("pending", ["PDNG", "PDNG NARR", "PDNG NARR"])


def test_no_refusal_has_a_code_that_reads_as_paid_or_is_no_status_reason():
    codes = {status.rejection_reason(result).iso_reason for result in CreateTransferResult if not result.is_ok}

    assert codes.isdisjoint({None, "DUPL", "AM05", "NOOR", "ARDT", "RF01"})


async def test_a_limited_token_pays_messages_from_its_accounts_and_cannot_touch_those_of_others(
    in_process_nodes, tmp_path
):
    async with running(tmp_path) as (cluster, admin, tls):
        await admin.create_account(Account("shop", "EUR", flags=LIMITED))
        await admin.create_transfer(Transfer("fund", "a", "shop", 1500))
        token = await admin.add_access("shop", Role.PAYER, accounts="shop")
        await level(cluster)
        own = pain001(Payment("E1", "b", debtor="shop"), Payment("E2", "b", debtor="shop"))
        foreign = pain001(Payment("E1", "b", debtor="a"))
        async with AsyncClient(cluster.config.client_addresses, certificate=tls / "any", token=token) as shop:
            first = await pay_message(own, shop)
            assert statuses(first.xml) == ["PART", "ACSC", "RJCT AM04"]
            assert [(await pay_message(own, each)).xml for each in (shop, admin)] == [first.xml] * 2
            assert (await pay_message(own.replace(b"E2", b"E3"), shop)).reason == "DU01"
            again = await pay_message(own.replace(b"M1", b"M9"), shop)
            assert statuses(again.xml) == ["RJCT", "RJCT DUPL", "RJCT AM04"]

            with pytest.raises(Rejected):
                await pay_message(pain001(Payment("E", debtor="shop"), Payment("E", debtor="a"), message_id="2"), shop)
            # Another payer with the same MsgId.
            paid = await pay_message(foreign, admin)
            assert paid.status == "ACSC"
            record_id = valid(paid.xml).findtext(".//AcctSvcrRef").removesuffix(":1")
            assert [bool((await each.lookup_transfers([record_id]))[0]) for each in (admin, shop)] == [True, False]
            mine = record_id.replace(":a:", ":shop:") + ":9"
            for attempt in (
                register_record(f"{record_id}:done"),
                register_record("other"),
                Transfer(f"{record_id}:2", "shop", "b", 0),
                Transfer(mine, FILES, RUNS, 1),
                Transfer(mine, FILES, RUNS, 0, flags=2 | 64),
                Transfer(mine, "a", "b", 0),
            ):
                with pytest.raises(Rejected):
                    await shop.create_transfer(attempt)
            with pytest.raises(Rejected):
                await shop.create_account(Account(FILES, "EUR"))

            late = pacs008(Payment("E8", "b", "1", debtor="shop", uetr=UETRS[0]))
            late = late.replace(b"<ChrgBr>", b"<SttlmTmReq><RjctTm>10:00:00</RjctTm></SttlmTmReq><ChrgBr>")
            assert statuses((await pay_message(late, shop)).xml) == ["RJCT", "RJCT TM01"]

            received = Payment("E9", "shop", debtor="a")
            await pay_message(pain001(received, message_id="in"), admin)
            answers = [await pay_message(pacs004(received, original="in"), each) for each in (shop, shop, admin)]
            assert [(each.status, each.created) for each in answers] == [("ACSC", 1), ("ACSC", 0), ("ACSC", 0)]
            for not_received in (Payment("E1"), Payment("unknown")):
                with pytest.raises(Rejected):
                    await pay_message(pacs004(not_received, message_id="R2"), shop)
        assert (await admin.lookup_accounts(["b"]))[0].balance == 2000


async def test_a_limited_token_makes_an_equal_payment_once_for_each_date(in_process_nodes, tmp_path):
    async with running(tmp_path) as (cluster, admin, tls):
        await admin.create_account(Account("shop", "EUR", flags=LIMITED))
        await admin.create_transfer(Transfer("fund", "a", "shop", 5000))
        token = await admin.add_access("shop", Role.PAYER, accounts="shop")
        await level(cluster)
        async with AsyncClient(cluster.config.client_addresses, certificate=tls / "any", token=token) as shop:
            # January comes after March, so only March's claim shows that its payment is another one.
            for month in (3, 1):
                rent = Payment("rent", "b", debtor="shop", date=f"2026-0{month}-05")
                assert (await pay_message(pain001(rent, message_id=f"M{month}"), shop)).status == "ACSC"
            again = await pay_message(pain001(rent, message_id="again"), shop)
            next_day = pain001(replace(rent, date="2026-01-06"), Payment("1", "b", debtor="shop"), message_id="next")
            doubts, owed = [await pay_message(next_day, shop, owed=numbers) for numbers in ("", "1")]
        assert statuses(again.xml) == ["RJCT", "RJCT DUPL"]
        assert (statuses(doubts.xml)[1:], statuses(owed.xml)[1:]) == (["RJCT NARR"] * 2, ["ACSC", "RJCT NARR"])
        assert (await admin.lookup_accounts(["b"]))[0].balance == 3000


async def test_a_limited_token_learns_why_it_may_not_debit_an_account_of_its_message(in_process_nodes, tmp_path):
    async with running(tmp_path) as (cluster, admin, tls):
        await admin.create_account(Account("shop:free", "EUR"))
        token = await admin.add_access("shop", Role.PAYER, accounts="shop:")
        await level(cluster)
        async with AsyncClient(cluster.config.client_addresses, certificate=tls / "any", token=token) as shop:
            assert (await pay_message(pain001(Payment("E1", "b", debtor="shop:typo")), shop)).status == "RJCT"
            order = pain001(Payment("E1", "b", debtor="shop:free"))
            with pytest.raises(Rejected, match="has no overdraft limit"):
                await pay_message(order, shop)
        assert (await pay_message(order, admin)).status == "ACSC"


HOSTILE = '=1+1 <b>&"\x00\x1b\x9b\x7f\r\n'


def booked(office):
    """More than a page: an order, a long id, hostile text and metadata, a hold, and a closing balance below zero."""
    long = "x" * 30 + office.ann
    with Client(office.addresses) as client:
        client.create_accounts([Account(long, "EUR"), Account(ANN, "EUR")])
    office.post(pain001(office.payment("INV-7", creditor=ANN, amount="1000", uetr=UETRS[40])))
    office.create(
        Transfer(long, long, office.firm, 5, reference=HOSTILE, metadata={"order": "=7", "uetr": "none"}),
        Transfer(f"{office.firm}-hold", office.firm, office.ann, 9, flags=2),
        *(Transfer(f"{office.firm}-{n}", office.ann, office.firm, n) for n in range(PAGE_TRANSFERS)),
    )
    return -100_000 + 5 + sum(range(PAGE_TRANSFERS))


def test_an_independent_reader_gets_the_same_sums_from_a_camt_statement(office):
    balance = booked(office)

    async def through_a_gateway():
        async with AsyncClient(office.addresses) as client:
            (account,) = await client.lookup_accounts([office.firm])
            return b"".join([piece async for piece in camt053(client, account, Period())])

    assert office.run("statement", office.firm, "--format", "camt.053") == 0

    for data in (office.out.encode(), asyncio.run(through_a_gateway())):
        first, second = list(valid(data).iter("TxDtls"))[:2]
        root = ElementTree.fromstring(data)
        (found,) = schema.read(schema.identify(root), root)["BkToCstmrStmt"]["Stmt"]
        signed = [
            [each["Amt"].minor * (-1, 1)[each["CdtDbtInd"] == "CRDT"] for each in found[key]] for key in ("Bal", "Ntry")
        ]
        assert (signed[0], sum(signed[1]), len(signed[1])) == ([0, balance], balance, PAGE_TRANSFERS + 1)
        assert [first.findtext(f".//{name}") for name in ("EndToEndId", "UETR", "IBAN")] == ["INV-7", UETRS[40], ANN]
        assert second.findtext(".//Ustrd") == '=1+1 <b>&"\ufffd\ufffd\x9b\x7f\r\n'
        assert "\x9b" not in data.decode()
        assert json.loads(second.findtext("AddtlTxInf")) == {"order": "=7", "uetr": "none"}


@pytest.mark.parametrize("period", [("--to", "2001-01-01"), ("--from", "2200-01-01")])
def test_a_camt_statement_of_an_empty_period_is_valid(office, period):
    assert office.run("statement", office.firm, "--format", "camt.053", *period) == 0

    assert [each.text for each in valid(office.out.encode()).iter("Amt")] == ["0.00", "0.00"]


def test_a_unit_that_camt_cannot_express_is_refused_before_any_output(office):
    with Client(office.addresses) as client:
        client.create_account(Account("points", "POINTS"))

    assert (office.run("statement", "points", "--format", "camt.053"), office.out) == (2, "")
    assert "needs a currency of three letters" in office.said


def test_a_csv_statement_adds_up_and_keeps_text_as_text(office):
    balance = booked(office)

    assert office.run("statement", office.firm, "--format", "csv") == 0

    rows = list(csv.DictReader(io.StringIO(office.out, newline="")))
    assert sum(Decimal(row["change"]) for row in rows) == Decimal(rows[-1]["balance"]) == Decimal(balance) / 100
    assert (rows[0]["end_to_end_id"], json.loads(rows[1]["metadata"])["order"]) == ("INV-7", "=7")
    assert rows[1]["reference"].startswith("'")
    assert csv_writer.unescape_cell(rows[1]["reference"]) == HOSTILE
    for words in (["statement"], ["--json", "statement"]):
        office.run(*words, office.firm)
        assert "INV-7" in office.out
