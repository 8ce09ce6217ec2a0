"""A renamed and re-saved copy of a file without ids is recognised at any age, however its rows are judged."""

import pytest

from raftpay.ledger import Account, CreateAccounts
from raftpay.payments.fingerprints import fingerprint_rows
from raftpay.payments.formats import totals
from raftpay.payments.formats.row_rule import Verdict
from tests.payments.back_office import DAY_NS, HEADER, paid, pay

SKIP = "--skip-malformed"
SOUND = "firm,ann,1.00,EUR,rent\nfirm,bob,2.00,EUR,fuel\n"
MALFORMED = "firm,cho,open,EUR,tyres\n"
JUNE = SOUND + MALFORMED


def pay_a_month_later(office, lines, *flags):
    """Run the lines under another name, and with another separator."""
    office.node.ahead_ns += 30 * DAY_NS
    office.path = office.path.with_name(f"later-{office.node.ahead_ns}.csv")
    return office.pay((HEADER + lines).replace(",", ";"), *flags)


@pytest.mark.parametrize(
    "copy",
    [
        pytest.param(JUNE, id="the same cells"),
        pytest.param(JUNE.replace(".00", " €"), id="amounts in another format"),
        pytest.param(JUNE + "Checked by Ann\n", id="with a footnote"),
        pytest.param(SOUND, id="without the malformed line"),
    ],
)
def test_a_copy_of_a_file_with_a_malformed_line_pays_nothing(office, copy):
    pay(office, "june", JUNE, SKIP)

    assert pay_a_month_later(office, copy, SKIP) == 2
    assert "shares payments with june.csv" in office.said
    assert paid(office) == [1, 2]


@pytest.mark.parametrize(
    ("lines", "flags"),
    [
        pytest.param(JUNE.replace("rent", "July"), [], id="another reference"),
        pytest.param(JUNE, ["--set", "metadata.month=7"], id="other metadata"),
        pytest.param(JUNE + MALFORMED, [], id="a further line"),
        pytest.param(JUNE, ["--run", "july"], id="a new run"),
    ],
)
def test_next_months_file_is_paid_without_a_question(office, lines, flags):
    pay(office, "june", JUNE, SKIP)

    pay_a_month_later(office, lines, SKIP, *flags)

    assert paid(office) == [1, 1, 2, 2]


@pytest.mark.parametrize("flags", [[], [SKIP]])
def test_whoever_corrects_the_malformed_line_of_a_copy_pays_only_that(office, flags):
    pay(office, "june", JUNE, SKIP)
    pay_a_month_later(office, JUNE, "--check")
    assert "run it once before you edit it" in office.said
    office.pay(None, *flags)

    assert pay(office, "corrected", JUNE.replace("open", "3.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3]


def test_a_copy_is_recognised_although_its_malformed_line_can_now_be_read(office):
    office.apply(CreateAccounts([Account("pool", "PTS"), Account("member", "PTS")]))
    lines = SOUND + "pool,member,300,PTS,bonus\n"
    pay(office, "june", lines, SKIP)

    assert pay_a_month_later(office, lines, "--own-currency", "PTS") == 2
    assert office.pay(None, "--own-currency", "PTS", *office.answer()) == 0
    assert paid(office) == [1, 2, 3]


@pytest.mark.parametrize("more", [pytest.param("", id="a copy"), pytest.param("firm,cho,9,EUR,\n", id="extended")])
def test_a_line_that_only_a_resumed_run_took_for_a_payment_counts_as_paid(office, monkeypatch, more):
    lines = SOUND + "firm,bob,3.00,EUR,Total Fuels\n"
    pay(office, "june", lines, SKIP)
    assert paid(office) == [1, 2]
    monkeypatch.setattr(totals, "verdict_of", lambda _: Verdict.PAYMENT)
    office.pay()

    assert pay(office, "copy", f"\n{lines}{more}") == 2
    assert "Payments already made: 3" in office.said


def test_the_digest_of_rows_is_the_one_that_ledgers_store():
    rows = [[" ann", "5,50"], ["Total"], *[["bob", "100"]] * 300]

    fingerprint = fingerprint_rows(iter(rows), {"credit_account": 0, "amount": 1}, {"currency": "EUR"})

    assert fingerprint == ("a7be15c4ac0afa93294f005a141c0d0d", 302)
