"""A payment of a pain.001 is new, was paid before, or is doubtful. A doubtful one is neither paid nor called paid."""

from datetime import UTC, datetime, timedelta

import pytest

from raftpay.model import Transfer
from tests.conftest import own_cluster
from tests.harness.tables import table
from tests.payment_files.iso20022 import back_office
from tests.payment_files.iso20022.message_story import Doubt
from tests.payment_files.iso20022.messages import pacs004, pain001, statuses, valid

cluster = own_cluster
office = back_office.office


def order(office, payments, message_id, **fields):
    """Payments are separated by commas. Each is an EndToEndId or -, a text and a day of January, separated by bars."""
    parts = (payment.split("|") for payment in payments.split(", "))
    return pain001(
        *(
            office.payment(
                end_to_end_id.replace("-", "NOTPROVIDED"),
                text=text,
                date=f"2026-01-{day:0>2}",
                name="Ann Ltd",
                **fields,
            )
            for end_to_end_id, text, day in parts
        ),
        message_id=message_id,
    )


def answers(office, message):
    return " ".join(each.split()[-1] for each in statuses(office.post(message)[0].xml)[1:])


def reason(office):
    return " ".join(each.text for each in valid(office.answer()).iter("AddtlInf"))


@table(
    "first, second, expected",
    {
        "the same in everything": ("E1|wages|10", "E1|wages|10", "DUPL"),
        "another id": ("E1|wages|10", "E2|wages|10", "ACSC"),
        "a high number is an id": ("5001|wages|10", "5002|wages|10, 5001|wages|10", "ACSC DUPL"),
        "corrected the next day": ("E1|wages|10", "E1|wages|11", "NARR"),
        "corrected after five days": ("E1|wages|10", "E1|wages|15", "NARR"),
        "corrected to an earlier date": ("E1|wages|10", "E1|wages|5", "NARR"),
        "weekly wages, a day early": ("E1|wages|10", "E1|wages|16", "ACSC"),
        "last week's wages": ("E1|wages|10", "E1|wages|3", "ACSC"),
        "the same id with another text": ("E1|run 41|10", "E1|run 42|10", "NARR"),
        "a name and another invoice": ("Ann Ltd|Invoice 7101|10", "ANN LTD|Invoice 7102|11", "ACSC"),
        "a name and two invoices": ("Ann Ltd|No 1|10", "Ann Ltd|No 2|11, Ann Ltd|No 1|11", "ACSC NARR"),
        "a counter and another invoice": ("1|Invoice 7101|10", "1|Invoice 7102|11", "ACSC"),
        "a counter that has moved": ("1|Invoice 7101|10", "1|Invoice 7100|11, 2|Invoice 7101|11", "ACSC NARR"),
        "a counter and weekly wages": ("1|wages|10", "1|wages|17", "ACSC"),
        "a shared id and another invoice": ("ALL|No 1|10, ALL|No 2|10", "ALL|No 3|11", "ACSC"),
        "a shared id for each export": ("A|No 1|10, A|No 2|10", "B|No 2|11, B|No 3|11", "NARR ACSC"),
        "a counter and the next run": ("1|run 41|10", "1|run 42|10, 2|run 42|10", "NARR ACSC"),
        "a run number in each text": ("1|7 run 41|10, 2|8 run 41|10", "1|7 run 42|10, 2|8 run 42|10", "NARR NARR"),
        "a name and a corrected number": ("Ann Ltd|wages 12/2024|10", "Ann Ltd|wages 12/2025|10", "NARR"),
        "a shared id and a corrected number": ("ALL|No 1|10, ALL|No 2|10", "ALL|No 20|10", "NARR"),
        "a counter and the next day": ("1|day 10|10", "1|day 11|11, 2|day 11|11", "ACSC ACSC"),
        "no id": ("-|rent|10", "-|rent|10", "NARR"),
        "no id in lower case": ("notprovided|No 1|10", "notprovided|No 2|11", "ACSC"),
        "no id and a corrected word": ("-|wages Decmber 26|10", "-|wages December 26|11", "NARR"),
        "no id and an added number": ("-|wages 12|10", "-|wages 12 v2|10", "NARR"),
        "no id and a dropped number": ("-|wages 012 v2|10", "-|wages 12|10", "NARR"),
        "no id and daily wages": ("-|wages 10.1.|10", "-|wages 11.1.|11", "ACSC"),
        "no id and a number beyond the reference": (f"-|{'x' * 140}1|10", f"-|{'x' * 140}2|11", "ACSC"),
        "one more of equal payments": ("-|rent|10, -|rent|10", "-|rent|10, -|rent|10, -|rent|10", "NARR NARR ACSC"),
        "another text hides no equal payment": ("-|garage|10", "-|flat|10, -|garage|10", "NARR NARR"),
        "another invoice behind the paid one": ("1|No 3|10", "1|No 3|10, 2|No 7|10", "NARR ACSC"),
        "another invoice before the paid one": ("-|No 3|10", "-|No 7|10, -|No 3|10", "ACSC NARR"),
        "a shared id and a list that has grown": ("ALL|No 3|10", "ALL|No 7|10, ALL|No 3|10", "ACSC NARR"),
        "only one of two invoices is repeated": ("1|No 3|10, 2|No 4|10", "1|No 3|10, 2|No 7|10", "NARR NARR"),
        "only one of two equal payments is repeated": ("-|No 3|10, -|No 3|10", "-|No 3|10, -|No 7|10", "NARR NARR"),
        "the text is repeated for another date": ("-|No 3|10", "-|No 3|20, -|No 7|10", "ACSC NARR"),
        "the text is repeated under a new id": ("-|No 3|10", "E2|No 3|10, -|No 7|10", "ACSC NARR"),
        "a repeated text beside its reworded form": ("-|No 3|10", "-|No 3|10, -|No 3 v2|10", "NARR NARR"),
    },
)
def test_the_table_decides_and_each_order_keeps_its_answer(office, first, second, expected):
    orders = order(office, first, "M1"), order(office, second, "M2")
    paid = answers(office, orders[0])

    assert [answers(office, each) for each in (orders[1], *orders)] == [expected, paid, expected]
    assert office.received() == 1000 * (paid + expected).count("ACSC")


@pytest.mark.parametrize("kind", Doubt, ids=lambda kind: kind.name.lower())
def test_files_that_may_be_a_correction_pay_nothing_again(office, kind):
    first, second = kind.value
    office.post(order(office, first, "M1"))

    assert (set(answers(office, order(office, second, "M2")).split()), office.received()) == ({"NARR"}, 1000)


def test_a_payment_that_its_own_message_has_made_repeats_no_other(office):
    first = pain001(
        office.payment("1", text="No 3"), office.payment("2", text="No 7", date="2099-01-05"), message_id="M1"
    )
    assert office.post(first)[0].state == "pending"
    assert answers(office, order(office, "1|No 3|5, 2|No 3|5", "M2")) == "NARR ACSC"

    assert (answers(office, first.replace(b"2099", b"2026")), office.received()) == ("ACSC NARR", 2000)


@pytest.mark.parametrize("change", ["amount", "creditor", "debtor"])
def test_a_payment_with_other_accounts_or_another_amount_is_new(office, change):
    office.post(order(office, "1|wages|10", "M1"))
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 1000))

    assert (
        answers(office, order(office, "1|wages|10", "M2", **{change: "9" if change == "amount" else office.poor}))
        == "ACSC"
    )


@table(
    "old, new",
    {
        "ultimate creditor": ("<RmtInf>", "<UltmtCdtr><Nm>{}</Nm></UltmtCdtr><RmtInf>"),
        "ultimate debtor": ("</Amt>", "</Amt><UltmtDbtr><Nm>{}</Nm></UltmtDbtr>"),
        "ultimate debtor of the block": ("</DbtrAgt>", "</DbtrAgt><UltmtDbtr><Nm>{}</Nm></UltmtDbtr>"),
        "ultimate creditor by a person's id": (
            "<RmtInf>",
            "<UltmtCdtr><Id><PrvtId><Othr><Id>{}</Id></Othr></PrvtId></Id></UltmtCdtr><RmtInf>",
        ),
        "ultimate debtor by a firm's second id": (
            "</Amt>",
            "</Amt><UltmtDbtr><Nm>Shop</Nm><Id><OrgId><Othr><Id>1</Id></Othr><Othr><Id>{}</Id></Othr></OrgId></Id>"
            "</UltmtDbtr>",
        ),
        "time of day": ("<Dt>2026-01-10</Dt>", "<DtTm>2026-01-10T{}:00:00Z</DtTm>"),
    },
)
def test_a_payment_for_another_party_or_time_of_day_is_not_called_paid(office, old, new):
    orders = [
        order(office, "E1|fee|10", f"M{number}").replace(old.encode(), new.format(detail).encode())
        for number, detail in enumerate(("09", "15", "09"))
    ]

    assert [answers(office, each) for each in orders] == ["ACSC", "NARR", "DUPL"]
    assert (office.pay(orders[1], "--owed", "1"), office.received()) == (0, 2000)


def test_a_doubt_names_the_closest_payment_and_the_step_that_pays_only_this_one(office):
    office.post(order(office, "-|flat|10, -|garage|10", "M1"))
    second = order(office, "-|flat|10, -|garage|11, -|flat|11", "M2")

    assert office.pay(second) == 1
    assert "doubtful_payment" in office.said
    assert ":1 of the MsgId M1, made at" in reason(office).partition("--owed 1,")[0]
    assert "'garage'. Only if this one is owed too, send this same message again with --owed 2," in reason(office)

    assert [office.pay(second, "--owed", "1", "--owed", "3-3") for _ in range(2)] == [1, 1]
    assert (answers(office, second), office.received()) == ("ACSC NARR ACSC", 4000)
    assert (office.pay(second, "--owed", "1-3"), office.pay(second), office.received()) == (0, 6, 5000)


def test_owed_pays_no_certain_duplicate_and_nothing_in_a_message_that_has_no_answer_yet(office):
    office.post(order(office, "E1|wages|10, E2|wages|10", "M1"))
    second = order(office, "E1|wages|10, E2|wages|11", "M2")

    for _ in range(2):
        assert office.pay(second, "--owed", "1-2") == 2
        assert "send it without `owed` first" in office.said
    assert answers(office, second) == "DUPL NARR"
    for wrong in ("0", "3", "2-1", "all", "1,"):
        assert office.pay(second, "--owed", wrong) == 2
        assert "from 1 to 2, like 3,7-9" in office.said
    assert (office.pay(second, "--owed", "1-2"), answers(office, second), office.received()) == (1, "DUPL ACSC", 3000)


@table(
    "first, resent, expected",
    {
        "a shared id": ("ALL|Invoice 7101|10, ALL|Invoice 7102|10", "ALL|Invoice 7102|10", "ACSC"),
        "the whole list": ("1|No 1|10, 2|No 2|10", "1|No 2|10, 2|No 1|10", "ACSC NARR"),
        "equal payments without ids": ("-|rent|10, -|rent|10", "-|rent|10", "NARR"),
    },
)
def test_a_rejected_payment_that_is_resent_is_not_called_paid(office, first, resent, expected):
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 1000))
    assert answers(office, order(office, first, "M1", debtor=office.poor)) == "ACSC AM04"
    office.create(Transfer(f"more-{office.poor}", office.firm, office.poor, 5000))
    second = order(office, resent, "M2", debtor=office.poor)

    assert answers(office, second) == expected
    office.pay(second, "--owed", "1")
    assert office.received() == 2000


def test_a_rejected_payment_is_doubtful_if_it_may_have_been_made_since_with_another_number(office):
    assert answers(office, order(office, "1|run 41|10", "M1", debtor=office.poor)) == "AM04"
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 5000))

    later = [order(office, f"1|run {run}|10", f"again {run}", debtor=office.poor) for run in (42, 41)]

    assert [answers(office, each) for each in later] == ["ACSC", "NARR"]


@pytest.mark.parametrize("corrected", ["-|rent December|10, -|rent December|10", "1|flat|10, 2|flat|10"])
def test_the_rejection_of_one_of_two_equal_payments_does_not_make_both_new(office, corrected):
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 1000))
    office.post(order(office, "1|rent Decmber|10", "M1", debtor=office.poor))
    assert answers(office, order(office, corrected, "M2", debtor=office.poor)) == "NARR AM04"
    office.create(Transfer(f"more-{office.poor}", office.firm, office.poor, 5000))

    assert (answers(office, order(office, corrected, "M3", debtor=office.poor)), office.received()) == (
        "NARR ACSC",
        2000,
    )


def test_two_equal_payments_that_were_both_rejected_are_both_new(office):
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 1000))
    office.post(order(office, "-|garage|10, -|flat|10, -|flat|10", "M1", debtor=office.poor))
    office.create(Transfer(f"more-{office.poor}", office.firm, office.poor, 5000))

    assert answers(office, order(office, "-|flat|10, -|flat|10", "M2", debtor=office.poor)) == "ACSC ACSC"


def test_last_weeks_rejected_payment_is_not_called_paid_if_it_is_resent_with_the_date_of_this_weeks(office):
    assert answers(office, order(office, "E1|wages|3", "M1", debtor=office.poor)) == "AM04"
    office.create(Transfer(f"fund-{office.poor}", office.firm, office.poor, 5000))

    later = [order(office, "E1|wages|10", each, debtor=office.poor) for each in ("this week", "resent")]

    assert [answers(office, each) for each in later] == ["ACSC", "NARR"]


def test_a_returned_payment_is_not_called_paid_and_is_made_again_if_it_is_owed(office):
    office.post(order(office, "E1|wages|10", "returned"))
    assert office.post(pacs004(office.payment("E1"), original="returned"))[0].status == "ACSC"
    second = order(office, "E1|wages|10", "M2")

    assert (answers(office, second), office.pay(second, "--owed", "1"), office.received()) == ("NARR", 0, 1000)


@pytest.mark.parametrize(("created", "expected"), [("05", "DUPL"), ("06", "NARR"), ("12", "ACSC")])
def test_at_once_means_the_day_of_the_export(office, created, expected):
    payment = office.payment("E1", date="1999-01-01")
    office.post(pain001(payment))

    assert answers(office, pain001(payment, message_id="M2", created=f"2026-01-{created}")) == expected


def test_an_order_whose_payments_and_latest_date_are_unchanged_is_not_paid_again_weeks_later(office):
    payments = office.payment("E1", date="1999-01-01"), office.payment("E2", date="2026-01-31")
    office.post(pain001(*payments))

    assert answers(office, pain001(*payments, message_id="M2", created="2026-01-31")) == "NARR DUPL"


@pytest.mark.parametrize("end_to_end_id", ["E1", "-"])
def test_a_payment_is_found_behind_the_many_transfers_of_a_busy_debtor(office, end_to_end_id):
    office.create(*(Transfer(f"{office.firm}-{number}", office.firm, office.poor, 1) for number in range(300)))
    office.post(order(office, f"{end_to_end_id}|wages|10", "M1"))

    assert answers(office, order(office, f"{end_to_end_id}|wages|11", "M2")) == "NARR"


@pytest.mark.parametrize("days_ago", [(1, 0), (3, 1)])
@pytest.mark.parametrize("end_to_end_id", ["E1", "NOTPROVIDED", "1"])
def test_exports_of_two_days_that_arrive_together_pay_once(office, end_to_end_id, days_ago):
    days = [str(datetime.now(UTC).date() - timedelta(ago)) for ago in days_ago]
    orders = [pain001(office.payment(end_to_end_id, date=day), message_id=day, created=day) for day in days]

    office.post(*orders)

    assert (sorted(answers(office, each) for each in orders), office.received()) == (["ACSC", "NARR"], 1000)


@pytest.mark.parametrize("end_to_end_id", ["NOTPROVIDED", "1"])
def test_equal_payments_of_two_days_in_one_message_are_both_made_at_once(office, end_to_end_id):
    days = [str(datetime.now(UTC).date() - timedelta(ago)) for ago in (1, 0)]
    payments = [office.payment(end_to_end_id, date=days[0]), office.payment("NOTPROVIDED", date=days[1])]

    assert answers(office, pain001(*payments, created=days[1])) == "ACSC ACSC"


def test_owed_is_refused_for_a_table(office):
    text = f"id,debit_account,credit_account,amount,currency\np,{office.firm},{office.ann},1.00,EUR\n"

    assert (office.pay(text.encode(), "--owed", "1"), office.received()) == (2, 0)
    assert "--owed is for a pain.001" in office.said
