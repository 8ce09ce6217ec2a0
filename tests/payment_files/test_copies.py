"""A renamed and re-saved copy of a file without ids is recognised at any age, however its rows are judged."""

import itertools

import pytest
import xlsxwriter

from raftpay.errors import ConfigError
from raftpay.ledger import Account, CreateAccounts
from raftpay.payment_files.fingerprints import fingerprint_rows
from raftpay.payment_files.formats import totals
from raftpay.payment_files.formats.row_rule import Verdict
from raftpay.payment_files.formats.wrong_totals import WrongTotalWatch
from raftpay.payment_files.register import FileRegister
from raftpay.payment_files.takeovers import Takeovers
from tests.payment_files.back_office import DAY_NS, HEADER, bills, paid, pay
from tests.payment_files.scripted_node import Fate

SKIP = "--skip-malformed"
SOUND = "firm,ann,1.00,EUR,rent\nfirm,bob,2.00,EUR,fuel\n"
MALFORMED = "firm,cho,open,EUR,tyres\n"
JUNE = SOUND + MALFORMED


def take_every_row_for_a_payment(monkeypatch):
    monkeypatch.setattr(totals, "verdict_of", lambda _: Verdict.PAYMENT)
    monkeypatch.setattr(WrongTotalWatch, "may_be_total", lambda *_: False)


def pay_a_month_later(office, lines, *flags):
    """Run the lines under another name, and with another separator."""
    office.node.ahead_ns += 30 * DAY_NS
    office.path = office.path.with_name(f"later-{office.node.ahead_ns}.csv")
    return office.pay((HEADER + lines).replace(",", ";"), *flags)


def stop_at_the_start(office, text, *flags, has_begun=False):
    """Run the file, and stop it just before or just after the start of its run is recorded."""
    begin = FileRegister.begin

    async def stop(*arguments):
        if has_begun:
            await begin(*arguments)
        raise ConfigError("stopped")

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(FileRegister, "begin", stop)
        assert office.pay(text, *flags) == 2
    assert "stopped" in office.said


def wait_for_history(office):
    """Check that the last command needed history, and repeat the command when the history is complete."""
    assert "would wait for history" in office.said
    office.node.lacks_history = False
    assert office.pay(None) == 2


async def record_only_replaced(takeovers, run, *_, **__):
    """Record a takeover as releases up to 0.10.0 did."""
    await takeovers._register.record([(run.replaced_record_id, "")])


def stop_after_payments(office, count, text):
    office.node.script = lambda _: Fate.INVALID if len(office.node.created) == count else Fate.ANSWER
    if office.pay(text, "--batch", "1") == 2 and "--rest" in office.said:
        office.pay(None, "--batch", "1", *office.answer())
    office.node.script = lambda _: Fate.ANSWER
    assert len(office.node.created) == count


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
        pytest.param(JUNE.replace("EUR,", "EUR,July "), [], id="other references"),
        pytest.param(JUNE, ["--set", "metadata.month=7"], id="other metadata"),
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


@pytest.mark.parametrize("lacks_history", [False, True])
def test_a_copy_is_recognised_although_its_malformed_line_can_now_be_read(office, lacks_history):
    office.apply(CreateAccounts([Account("pool", "PTS"), Account("member", "PTS")]))
    lines = SOUND + "pool,member,300,PTS,bonus\n"
    pay(office, "june", lines, SKIP)
    office.node.ahead_ns = 400 * DAY_NS
    office.node.lacks_history = lacks_history

    assert pay_a_month_later(office, lines, "--own-currency", "PTS") == 2
    assert office.pay(None, "--own-currency", "PTS", *office.answer()) == 0
    assert paid(office) == [1, 2, 3]


def test_a_copy_of_a_mostly_malformed_file_is_recognised_by_its_rows_while_history_is_missing(office):
    """So many lines can now be read that the one paid line is not among the copy's 16 smallest hashes."""
    office.apply(CreateAccounts([Account("pool", "PTS"), Account("member", "PTS")]))
    lines = "firm,ann,1.00,EUR,rent\n" + "".join(f"pool,member,7,PTS,bonus {number}\n" for number in range(400))
    pay(office, "june", lines, SKIP)
    office.node.lacks_history = True

    assert pay_a_month_later(office, lines, "--own-currency", "PTS") == 2
    assert office.has("ann") == [1]


@pytest.mark.parametrize("case", ["old", "corrected since", "other spelling"])
def test_a_copy_without_its_malformed_line_pays_nothing_while_history_is_missing(office, case):
    pay(office, "june", JUNE, SKIP)
    if case == "corrected since":
        office.pay(HEADER + JUNE.replace("open", "3.00"))
        assert office.pay(None, *office.answer()) == 0
    office.node.ahead_ns = 100 * DAY_NS if case == "old" else 0
    office.node.lacks_history = True

    assert pay_a_month_later(office, SOUND.replace("EUR,", "EUR,0") if case == "other spelling" else SOUND) == 2
    assert office.has("ann", "bob") == [1, 2]


def test_wages_that_differ_only_in_metadata_do_not_wait_for_history(office):
    pay(office, "june", SOUND, "--set", "metadata.month=6")
    office.node.lacks_history = True

    assert pay_a_month_later(office, SOUND, "--set", "metadata.month=7") == 0


def test_a_file_that_was_stopped_before_it_began_does_not_wait_for_history(office):
    office.node.lacks_history = True
    stop_at_the_start(office, HEADER + SOUND)

    assert office.pay(None) == 0
    assert paid(office) == [1, 2]


def test_an_old_copy_is_recognised_although_its_doubtful_row_is_a_payment_now(office):
    lines = "firm,ann,10.00,EUR,rent\nfirm,bob,20.00,EUR,fuel\nfirm,bob,{},EUR,Lump sum\n"
    assert pay(office, "june", lines.format("30.00"), SKIP) == 1
    office.node.ahead_ns = 100 * DAY_NS

    assert pay_a_month_later(office, lines.format("3.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [3, 10, 20]


@pytest.mark.parametrize("more", [pytest.param("", id="a copy"), pytest.param("firm,cho,9,EUR,\n", id="extended")])
def test_a_line_that_only_a_resumed_run_took_for_a_payment_counts_as_paid(office, monkeypatch, more):
    lines = SOUND + "firm,bob,3.00,EUR,Total Fuels\n"
    pay(office, "june", lines, SKIP)
    assert paid(office) == [1, 2]
    take_every_row_for_a_payment(monkeypatch)
    office.pay()

    assert pay(office, "copy", f"\n{lines}{more}") == 2
    assert "Payments already made: 3" in office.said


@pytest.mark.parametrize("flags", [[], [SKIP]])
def test_a_recognised_copy_is_known_under_its_new_name_at_any_age(office, flags):
    pay(office, "june", JUNE, SKIP)
    assert pay_a_month_later(office, JUNE, *flags) == 2
    assert "june.csv, started at" in office.said
    office.node.ahead_ns += 100 * DAY_NS

    assert office.pay(HEADER + JUNE.replace("open", "3.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3]


def test_a_copy_of_an_earlier_month_does_not_become_a_version_of_the_latest(office):
    pay(office, "wages", JUNE, SKIP, "--run", "june")
    pay(office, "wages", "poor,cho,9.00,EUR,oil\n", "--run", "july")
    assert pay_a_month_later(office, JUNE, SKIP) == 2
    office.node.ahead_ns += 7 * DAY_NS

    assert office.pay(HEADER + JUNE.replace("open", "3.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3]


def test_a_version_that_only_adds_a_skipped_line_is_not_called_paid(office):
    pay(office, "june", SOUND)

    assert pay(office, "june", JUNE, SKIP) == 2
    assert "nothing is left to pay, except for any malformed line" in office.said


def test_a_copy_under_a_known_name_stays_a_version_of_that_file(office):
    pay(office, "june", JUNE, SKIP)
    pay(office, "list", "firm,cho,9.00,EUR,oil\n")

    assert [pay(office, "list", "\n" + JUNE, SKIP), office.pay(None, SKIP)] == [2, 2]
    assert "is another version of list.csv" in office.said


@pytest.mark.parametrize("lacks_history", [False, True])
@pytest.mark.parametrize("unpaid", [MALFORMED, "firm,nobody,3.00,EUR,tyres\n"])
@pytest.mark.parametrize("days", [7, 89])
def test_a_corrected_copy_of_an_unsettled_file_pays_only_the_correction(office, days, unpaid, lacks_history):
    pay(office, "june", SOUND + unpaid, SKIP)
    office.node.ahead_ns = days * DAY_NS
    office.node.lacks_history = lacks_history

    assert pay(office, "corrected", JUNE.replace("open", "3.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3]


@pytest.mark.parametrize("lacks_history", [False, True])
@pytest.mark.parametrize(("corrected_on", "resumed_on"), [(0, 7), (7, 7), (7, 15), (89, 170)])
def test_a_correction_that_stops_before_it_begins_still_finds_the_old_file(
    office, corrected_on, resumed_on, lacks_history
):
    pay(office, "june", JUNE, SKIP)
    office.node.ahead_ns = corrected_on * DAY_NS
    office.node.lacks_history = lacks_history
    assert pay(office, "corrected", JUNE.replace("open", "3.00")) == 2
    stop_at_the_start(office, None, *office.answer())
    office.node.ahead_ns = resumed_on * DAY_NS

    if lacks_history and resumed_on > corrected_on:
        office.node.lacks_history = True
        assert office.pay(None) == 2
        wait_for_history(office)
    assert office.pay(None) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3]

    office.node.lacks_history = False
    assert pay_a_month_later(office, JUNE.replace("open", "4.00")) == 0


@pytest.mark.medium
def test_a_correction_that_stops_at_any_request_pays_each_line_once_a_week_later(office):
    node = office.node
    node.are_notes_scripted = True
    for month in itertools.count(1):
        lines = JUNE.replace("EUR,", f"EUR,{month} ")
        node.ahead_ns += 100 * DAY_NS
        pay(office, f"wages {month}", lines, SKIP)
        node.ahead_ns += 7 * DAY_NS
        assert pay(office, f"corrected {month}", lines.replace("open", "3.00")) == 2
        stop_at = node.requests + month
        node.script = lambda number, stop_at=stop_at: Fate.INVALID if number >= stop_at else Fate.ANSWER
        office.pay(None, *office.answer())
        is_stopped = node.requests >= stop_at
        node.script = lambda _: Fate.ANSWER
        node.ahead_ns += 8 * DAY_NS

        if office.pay(None) == 2:
            assert office.pay(None, *office.answer()) == 0
        assert office.has("ann", "bob", "cho") == [month, 2 * month, 3 * month]
        if not is_stopped:
            break
    assert month > 20


def test_a_stopped_correction_still_finds_the_interrupted_file_that_it_took_over(office):
    stop_after_payments(office, 2, HEADER + JUNE.replace("open", "30.00"))
    assert pay(office, "corrected", JUNE.replace("open", "3.00")) == 2
    stop_at_the_start(office, None, *office.answer())
    office.node.ahead_ns = 30 * DAY_NS

    assert office.pay(None) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3]


def test_a_later_takeover_keeps_the_old_file_for_its_own_90_days(office):
    pay(office, "june", JUNE + "poor,ann,5.00,EUR,bill 5\n", SKIP)
    office.fund()
    assert pay(office, "bill", "poor,ann,5.00,EUR,bill 5\n") == 0
    office.node.ahead_ns = 85 * DAY_NS
    assert pay(office, "corrected", JUNE.replace("open", "3.00")) == 2
    stop_at_the_start(office, None, *office.answer())
    office.node.ahead_ns = 93 * DAY_NS

    assert office.pay(None) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3, 5]


@pytest.mark.parametrize("meanwhile", ["nothing", "its name is used for another run", "one line is paid separately"])
def test_a_correction_of_a_stopped_correction_still_finds_the_old_file(office, meanwhile):
    urgent = "firm,ann,7.00,EUR,bill 7\n"
    pay(office, "june", JUNE, SKIP)
    assert pay(office, "corrected", JUNE.replace("open", "30.00") + urgent) == 2
    stop_at_the_start(office, None, *office.answer(), has_begun=True)
    if meanwhile == "its name is used for another run":
        assert pay(office, "corrected", "firm,bob,9.00,EUR,oil\n", "--run", "oil") == 0
    elif meanwhile == "one line is paid separately":
        assert pay(office, "urgent", urgent) == 2
        assert office.pay(None, *office.answer()) == 0
    office.node.ahead_ns = 8 * DAY_NS

    assert pay(office, "corrected again", JUNE.replace("open", "3.00") + urgent) == 2
    assert office.pay(None, *office.answer()) == 0
    assert [amount for amount in paid(office) if amount != 9] == [1, 2, 3, 7]
    assert pay_a_month_later(office, JUNE.replace("open", "4.00")) == 0


@pytest.mark.parametrize("has_first_attempt", [False, True])
def test_an_interrupted_file_whose_rest_another_has_paid_does_not_stop_next_months(office, has_first_attempt):
    rest = MALFORMED.replace("open", "3.00")
    stop_after_payments(office, 2, HEADER + SOUND + rest)
    if has_first_attempt:
        assert pay(office, "abandoned", rest + "\n") == 2
        stop_at_the_start(office, None, *office.answer())
    if pay(office, "rest", rest) == 2:
        office.pay(None, *office.answer())
    assert paid(office) == [1, 2, 3]

    assert pay_a_month_later(office, JUNE.replace("open", "4.00")) == 0


def test_an_interrupted_file_whose_rest_two_others_have_paid_does_not_stop_next_months(office):
    wages = bills(1, 7).splitlines(keepends=True)
    stop_after_payments(office, len(wages) - 2, HEADER + "".join(wages))
    for number, line in enumerate(wages[-2:]):
        if pay(office, f"rest {number}", line) == 2:
            office.pay(None, *office.answer())
    assert len(paid(office)) == len(wages)

    assert pay_a_month_later(office, "".join(wages[1:])) == 0


def test_an_interrupted_file_whose_first_successor_was_finished_last_does_not_stop_next_months(office):
    wages = bills(1, 10).splitlines(keepends=True)
    stop_after_payments(office, len(wages) - 4, HEADER + "".join(wages))
    for name, lines in [("first", wages[-4:]), ("second", wages[-3:-1])]:
        office.path = office.path.with_stem(name)
        stop_after_payments(office, len(office.node.created) + 1, HEADER + "".join(lines))
    assert pay(office, "first", None) == 2
    assert office.pay(None, *office.answer()) == 0
    assert len(paid(office)) == len(wages)

    assert pay_a_month_later(office, "".join(wages[1:])) == 0


def test_an_old_successor_is_compared_only_if_it_has_a_line_of_the_file(office):
    owed = ["poor,ann,5.00,EUR,rent\n", "poor,bob,6.00,EUR,rent\n"]
    pay(office, "june", SOUND + "firm,cho,3.00,EUR,tyres\n" + "".join(owed))
    office.fund()
    assert pay(office, "first", owed[0] + "firm,cho,9.00,EUR,parking June\n") == 0
    office.node.ahead_ns = 10 * DAY_NS

    assert pay(office, "second", owed[1] + "firm,cho,9.00,EUR,parking July\n") == 0
    assert paid(office) == [1, 2, 3, 5, 6, 9, 9]


@pytest.mark.parametrize("is_taken_over_again", [False, True])
def test_a_file_that_an_earlier_release_took_over_stays_settled(office, monkeypatch, is_taken_over_again):
    lines = JUNE + bills(10, 12)
    pay(office, "june", lines, SKIP)
    pay(office, "corrected", lines.replace("open", "3.00"))
    with monkeypatch.context() as as_an_earlier_release:
        as_an_earlier_release.setattr(Takeovers, "record", record_only_replaced)
        assert office.pay(None, *office.answer()) == 0
    if is_taken_over_again:
        assert pay(office, "late", "firm,ann,1.00,EUR,rent\nfirm,bob,9.00,EUR,oil\n") == 2
        assert office.pay(None, *office.answer()) == 0

    assert pay_a_month_later(office, lines.replace("open", "4.00")) == 0


def test_the_few_paid_lines_of_a_mostly_malformed_file_are_found_in_its_correction(office):
    pay(office, "june", SOUND + bills(3, 200).replace("EUR", "Euros"), SKIP)
    office.node.ahead_ns = 7 * DAY_NS

    assert pay(office, "corrected", SOUND + bills(3, 200)) == 2
    assert "Payments already made: 2;" in office.said


@pytest.mark.parametrize("ending", ["retried", "corrected", "91 days"])
def test_a_file_that_is_settled_or_old_no_longer_stops_similar_ones(office, ending):
    pay(office, "june", SOUND + "poor,cho,3.00,EUR,tyres\n")
    if ending == "retried":
        office.fund()
        office.pay(None, "--retry-refused")
    elif ending == "corrected":
        pay(office, "corrected", SOUND + "firm,cho,3.00,EUR,tyres\n")
        office.pay(None, *office.answer())
    office.node.ahead_ns = (91 if ending == "91 days" else 30) * DAY_NS

    assert pay(office, "july", SOUND + "firm,cho,4.00,EUR,tyres\n") == 0
    assert office.has("ann", "bob") == [2, 4]


def test_paying_one_refused_line_in_another_file_does_not_settle_the_rest(office):
    lines = JUNE + "poor,ann,5.00,EUR,bill 5\n"
    pay(office, "june", lines, SKIP)
    office.fund()
    assert pay(office, "bill", "poor,ann,5.00,EUR,bill 5\n") == 0
    office.node.ahead_ns = 7 * DAY_NS

    assert pay(office, "corrected", lines.replace("open", "3.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3, 5]


@pytest.mark.parametrize("is_paid_before_the_restore", [False, True])
def test_a_line_that_a_third_file_paid_is_not_offered_while_history_is_missing(office, is_paid_before_the_restore):
    lines = JUNE + "poor,ann,5.00,EUR,bill 5\n"
    pay(office, "june", lines, SKIP)
    office.fund()
    office.node.lacks_history = not is_paid_before_the_restore
    assert pay(office, "bill", "poor,ann,5.00,EUR,bill 5\n") == 0
    if is_paid_before_the_restore:
        office.node.lacks_history = True
    office.node.ahead_ns = 7 * DAY_NS

    assert pay(office, "corrected", lines.replace("open", "3.00")) == 2
    if is_paid_before_the_restore:
        wait_for_history(office)
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3, 5]


@pytest.mark.parametrize("days", [0, 100])
@pytest.mark.parametrize("flags", [[], ["--run", "june"]])
def test_a_copy_does_not_offer_a_line_that_a_third_file_paid(office, flags, days):
    lines = JUNE + "poor,ann,5.00,EUR,bill 5\n"
    pay(office, "june", lines, SKIP, *flags)
    office.fund()
    assert pay(office, "bill", "poor,ann,5.00,EUR,bill 5\n") == 0
    office.node.ahead_ns = days * DAY_NS

    assert pay(office, "copy", "\n" + lines, SKIP, *flags) == 2
    assert "nothing is left to pay" in office.said


def test_a_file_of_the_same_run_does_not_pay_a_line_that_a_third_file_paid(office):
    bill = "poor,ann,500.00,EUR,bill 500\n"
    pay(office, "june", bills(1, 200) + bill, "--run", "june")
    office.fund()
    assert pay(office, "bill", bill) == 0

    assert pay(office, "left", bill + "firm,bob,700.00,EUR,oil\n", "--run", "june") == 2
    assert office.pay(None, "--run", "june", *office.answer()) == 0
    assert paid(office)[-3:] == [199, 500, 700]


@pytest.mark.parametrize("is_paid_by_an_earlier_release", [False, True])
def test_a_correction_of_an_old_copy_does_not_pay_a_line_that_a_third_file_paid(
    office, monkeypatch, is_paid_by_an_earlier_release
):
    lines = JUNE + "poor,ann,5.00,EUR,bill 5\n"
    pay(office, "june", lines, SKIP)
    office.fund()
    with monkeypatch.context() as patched:
        if is_paid_by_an_earlier_release:
            patched.setattr(Takeovers, "record", record_only_replaced)
        assert pay(office, "bill", "poor,ann,5.00,EUR,bill 5\n") == 0
    office.node.ahead_ns = 100 * DAY_NS
    assert pay_a_month_later(office, lines) == 2

    assert pay(office, "corrected", lines.replace("open", "3.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3, 5]


@pytest.mark.parametrize(("days", "flags"), [(1, ["--run", "extra"]), (91, [])])
def test_an_equal_new_payment_does_not_count_for_the_refused_line_of_an_old_file(office, days, flags):
    owed = ["poor,ann,5.00,EUR,rent\n", "poor,bob,6.00,EUR,rent\n"]
    lines = JUNE + "".join(owed)
    pay(office, "june", lines, SKIP)
    office.fund()
    assert pay(office, "ann", owed[0]) == 0
    office.node.ahead_ns = days * DAY_NS
    assert pay(office, "new", owed[1], *flags) == 0
    office.node.ahead_ns = 100 * DAY_NS

    assert pay(office, "copy", "\n" + lines, SKIP) == 2
    assert "Payments already made: 3; left: 1." in office.said


@pytest.mark.parametrize("has_second_version", [False, True])
def test_a_copy_finds_every_file_that_took_over_from_any_version(office, has_second_version):
    owed = ["poor,ann,5.00,EUR,bill 5\n", "poor,bob,6.00,EUR,bill 6\n"]
    lines = JUNE + "".join(owed)
    pay(office, "june", lines, SKIP)
    office.fund()
    assert pay(office, "bill", owed[0]) == 0
    office.node.ahead_ns = 10 * DAY_NS
    assert pay(office, "part", SOUND + owed[1]) == 2
    assert office.pay(None, *office.answer()) == 0
    if has_second_version:
        assert pay(office, "june", JUNE.replace("open", "3.00")) == 2
        assert office.pay(None, *office.answer()) == 0

    assert pay_a_month_later(office, lines, SKIP) == 2
    assert "Payments already made: 4; left: 0." in office.said
    assert office.pay(None, SKIP) == 2
    assert "Payments already made: 4; left: 0." in office.said


@pytest.mark.parametrize("case", ["paid", "refused again, then paid", "paid by an earlier release"])
def test_next_weeks_wage_does_not_count_for_the_open_line_of_a_replaced_file(office, monkeypatch, case):
    bill = "poor,ann,5.00,EUR,bill 5\n"
    wages = bills(10, 20, "wage WEEK") + "firm,bob,2.00,EUR,rent\nfirm,cho,3.00,EUR,wage WEEK\n"
    first = wages.replace("WEEK", "1") + bill
    pay(office, "first", first.replace("3.00", "open"), SKIP)
    if case == "refused again, then paid":
        assert pay(office, "too early", bill + "poor,ann,7.00,EUR,bill 7\n") == 1
    office.fund()
    office.node.ahead_ns = 2 * DAY_NS
    with monkeypatch.context() as patched:
        if case == "paid by an earlier release":
            patched.setattr(Takeovers, "record", record_only_replaced)
        assert pay(office, "bill", bill) == 0
    office.node.ahead_ns = 7 * DAY_NS
    assert pay(office, "second", wages.replace("WEEK", "2")) == 0
    office.node.ahead_ns = 14 * DAY_NS
    assert pay(office, "copy", "\n" + first.replace("3.00", "open")) == 2

    assert pay(office, "corrected", first) == 2
    assert office.pay(None, *office.answer()) == 0
    assert office.has("bob", "cho") == [4, 6]
    assert paid(office).count(5) == 1


def test_a_run_is_not_compared_with_a_file_that_took_nothing_over(office):
    bill, fee = "poor,ann,5.00,EUR,bill 5\n", "firm,cho,1.00,EUR,\n"
    pay(office, "suppliers", bills(1000, 1200) + bill + fee, "--run", "june")
    office.fund()
    assert pay(office, "bill", bill) == 0
    assert pay(office, "may", bills(10, 200, "May") + fee) == 0

    assert pay(office, "june", bills(10, 200, "June") + fee, "--run", "june") == 0


@pytest.mark.parametrize("first_flags", [[], [SKIP]])
@pytest.mark.parametrize("has_ids", [False, True])
def test_the_answer_for_a_copy_keeps_the_payment_of_a_file_that_took_nothing_over(office, has_ids, first_flags):
    owed = ["poor,ann,5.00,EUR,bill 5\n", "poor,bob,6.00,EUR,bill 6\n"]
    lines = JUNE + "".join(owed)
    pay(office, "june", lines, SKIP)
    office.fund()
    office.node.ahead_ns = (1 if has_ids else 10) * DAY_NS
    rows = (HEADER + owed[0] + bills(8, 10)).splitlines(keepends=True)
    if has_ids:
        rows = [f"{name},{row}" for name, row in zip(["id", "a", "b", "c"], rows, strict=True)]
    office.path = office.path.with_stem("bills")
    assert office.pay("".join(rows)) == 0

    assert pay(office, "copy", "\n" + lines, *first_flags) == 2
    assert office.pay(None, SKIP) == 2
    assert office.pay(None, SKIP, *office.answer()) == 1
    assert paid(office) == [1, 2, 5, 6, 8, 9]


def test_a_copy_of_a_corrected_file_is_known_under_its_new_name(office):
    corrected = JUNE.replace("open", "3.00")
    pay(office, "june", JUNE, SKIP)
    pay(office, "corrected", corrected)
    assert office.pay(None, *office.answer()) == 0
    assert pay_a_month_later(office, JUNE, SKIP) == 2
    office.node.ahead_ns += 7 * DAY_NS

    assert office.pay(HEADER + corrected + bills(9, 10)) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3, 9]


def test_this_months_wage_does_not_count_for_a_refused_line_of_a_file_that_was_renamed(office):
    june = bills(10, 20, "June") + "poor,bob,5.00,EUR,June\npoor,bob,6.00,EUR,June\n"
    pay(office, "june", june)
    pay(office, "renamed", june)
    office.fund()
    office.node.ahead_ns = 30 * DAY_NS
    assert pay(office, "july", june.replace("June", "July")) == 0

    assert pay(office, "renamed", june + "firm,cho,3.00,EUR,June\n") == 2
    assert office.pay(None, *office.answer()) == 0
    assert office.has("bob", "cho") == [22, 3]


def test_a_questioned_copy_that_is_paid_as_a_new_run_leaves_the_original_its_name(office):
    pay(office, "june", JUNE, SKIP)
    assert pay_a_month_later(office, JUNE, SKIP) == 2
    assert office.pay(None, SKIP, "--run", "july") == 1
    july = office.path
    office.node.ahead_ns += 10 * DAY_NS

    for name, amount in [(july.stem, "4.00"), ("june", "3.00")]:
        assert pay(office, name, JUNE.replace("open", amount)) == 2
        assert office.pay(None, *office.answer()) == 0
        office.node.ahead_ns += 10 * DAY_NS
    assert paid(office) == [1, 1, 2, 2, 3, 4]


def test_next_months_wages_under_the_name_of_a_questioned_copy_are_paid(office):
    pay(office, "june", JUNE, SKIP)
    assert pay_a_month_later(office, JUNE) == 2
    office.node.ahead_ns += 30 * DAY_NS

    assert office.pay(HEADER + SOUND.replace("EUR,", "EUR,July ")) == 0


def test_one_standing_line_does_not_bring_last_weeks_wages_into_the_comparison(office):
    rent = "poor,bob,2.00,EUR,rent\n"
    pay(office, "bills", rent + "poor,cho,5.00,EUR,bill 5\n")
    office.fund()
    assert pay(office, "first", rent + bills(10, 200, "wage 1")) == 0
    office.node.ahead_ns = 3 * DAY_NS
    assert pay(office, "bills", None) == 2
    assert office.pay(None, *office.answer()) == 0
    office.node.ahead_ns = 7 * DAY_NS

    assert pay(office, "second", rent + bills(10, 200, "wage 2")) == 2
    assert "Payments already made: 1; left: 190." in office.said


def test_the_file_after_a_stopped_takeover_is_no_successor(office):
    bill = "poor,ann,5.00,EUR,bill 5\n"
    wages = JUNE.replace("open", "3.00")
    pay(office, "june", JUNE + bill, SKIP)
    office.fund()
    office.node.ahead_ns = DAY_NS
    office.path = office.path.with_stem("bill")
    stop_at_the_start(office, HEADER + bill)
    assert pay(office, "july", wages, "--run", "july") == 0
    office.node.ahead_ns = 10 * DAY_NS

    assert pay(office, "corrected", wages + bill) == 2
    assert "Payments already made: 2; left: 2." in office.said


def test_a_line_that_a_successor_has_passed_on_and_then_dropped_counts_as_paid(office):
    owed = ["poor,ann,5.00,EUR,bill 5\n", "poor,bob,6.00,EUR,bill 6\n"]
    lines = JUNE + bills(10, 13) + "".join(owed)
    pay(office, "june", lines, SKIP)
    office.node.ahead_ns = 4 * DAY_NS
    assert pay(office, "bills", "".join(owed)) == 1
    office.fund()
    office.node.ahead_ns = 8 * DAY_NS
    for name, line in [("bill", owed[0]), ("bills", owed[1])]:
        if pay(office, name, line) == 2:
            office.pay(None, *office.answer())
    office.node.ahead_ns = 20 * DAY_NS

    assert pay(office, "corrected", lines.replace("open", "3.00")) == 2
    assert "Payments already made: 7; left: 1." in office.said


def test_a_new_run_does_not_wait_for_the_successors_of_an_old_file(office):
    pay(office, "june", JUNE, SKIP)
    pay(office, "corrected", JUNE.replace("open", "3.00"))
    assert office.pay(None, *office.answer()) == 0
    office.node.ahead_ns = 30 * DAY_NS
    assert pay(office, "july", "\n" + JUNE, SKIP) == 2
    office.node.lacks_history = True

    assert pay(office, "wages", SOUND, "--run", "july") == 0


def test_next_months_file_leaves_a_wholly_refused_one_alone(office):
    rent = HEADER.replace("\n", ",metadata.month\n") + "poor,ann,5.00,EUR,rent,{}\n"
    assert office.pay(rent.format("January")) == 1
    january = office.path
    office.fund()
    office.node.ahead_ns = 31 * DAY_NS

    office.path = january.with_name("february.csv")
    assert office.pay(rent.format("February")) == 2
    assert office.pay(None, "--run", "February") == 0
    office.path = january
    assert office.pay(rent.format("January").replace("5.00", "6.00")) == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [5, 6]


@pytest.mark.parametrize(("days", "correction"), [(7, "poor,cho,3.00,EUR,tyres\n"), (100, "")])
def test_a_corrected_copy_of_a_wholly_refused_file_and_its_retry_pay_once(office, days, correction):
    lines = SOUND.replace("firm", "poor")
    pay(office, "june", lines + MALFORMED, SKIP)
    office.fund()
    office.node.ahead_ns = days * DAY_NS

    assert pay(office, "corrected", lines + correction) == 2
    assert office.pay(None, *office.answer()) == 0
    pay(office, "june", None, SKIP, "--retry-refused")
    assert office.has("ann", "bob") == [1, 2]


def test_the_same_rows_take_over_an_old_refused_file_only_when_told_to(office):
    lines = "poor,ann,5.00,EUR,rent\n" + MALFORMED
    pay(office, "january", lines, SKIP)
    office.fund()

    assert pay_a_month_later(office, lines, SKIP) == 2
    assert office.pay(None, SKIP, *office.answer()) == 1
    assert paid(office) == [5]


def test_one_more_line_that_is_worded_like_a_total_does_not_make_a_copy(office):
    wages = "firm,ann,20.00,EUR,Wage\nfirm,bob,15.00,EUR,Wage\n"
    pay(office, "january", wages + ",,35.00,EUR,Total\n")

    assert pay_a_month_later(office, wages + "firm,bob,3.00,EUR,Lump sum\n,,38.00,EUR,Total\n") == 0
    assert office.has("ann", "bob") == [40, 33]


@pytest.mark.parametrize("kind", ["without ids", "with ids", "a second version"])
def test_a_doubtful_row_that_was_paid_is_not_reported_as_rejected(office, monkeypatch, kind):
    rows = ["firm,ann,1,EUR,Oil\n", "firm,ann,6,EUR,Lump sum\n", "poor,bob,2,EUR,Rent\n"]
    text = HEADER + "".join(rows)
    if kind == "with ids":
        text = "id," + HEADER + "".join(f"p{number},{row}" for number, row in enumerate(rows))
    with monkeypatch.context() as as_an_earlier_release:
        take_every_row_for_a_payment(as_an_earlier_release)
        assert office.pay(text) == 1
    if kind == "a second version":
        assert office.pay(HEADER + "firm,cho,3,EUR,Wax\n" + "".join(rows)) == 2
        assert office.pay(None, *office.answer()) == 1
    office.fund()

    assert office.pay(None, "--retry-refused") == 0
    assert office.has("ann", "bob") == [7, 2]
    assert not list(office.path.parent.glob("*.rejected.csv"))


def test_a_doubtful_row_that_was_not_paid_stays_doubtful_in_a_resumed_run(office):
    assert pay(office, "june", "firm,ann,1,EUR,Oil\nfirm,ann,6,EUR,Lump sum\n", SKIP) == 1

    assert [office.pay(None, "--retry-refused"), office.pay(None, SKIP, "--retry-refused")] == [2, 1]
    assert paid(office) == [1]


def test_a_resumed_run_still_says_which_sheets_are_not_read(processes, office):
    book = xlsxwriter.Workbook(office.path)
    sheet = book.add_worksheet()
    for number, row in enumerate((HEADER + SOUND + "firm,bob,3.00,EUR,Lump sum").splitlines()):
        sheet.write_row(number, 0, row.split(","))
    book.add_worksheet("More").write(0, 0, "notes")
    book.close()

    assert [office.pay(None, SKIP), office.pay(None, SKIP)] == [1, 1]
    assert "sheets not read: 'More'" in office.said


def test_a_check_without_a_cluster_does_not_advise_running_the_file(office):
    office.node.clock_refusals = 1

    assert pay(office, "draft", JUNE, "--check") == 1
    assert "may only seem malformed" in office.said
    assert "run it once" not in office.said


def test_the_digest_of_rows_is_the_one_that_ledgers_store():
    rows = [[" ann", "5,50"], ["Total"], *[["bob", "100"]] * 300]

    fingerprint = fingerprint_rows(iter(rows), {"credit_account": 0, "amount": 1}, {"currency": "EUR"})

    assert fingerprint == ("a7be15c4ac0afa93294f005a141c0d0d", 302)


@pytest.mark.parametrize("has_ids", [False, True])
def test_a_subtotal_that_equals_a_paid_line_does_not_count_as_paid(office, has_ids):
    rows = ["p1,Ann,firm,ann,5,EUR,\n", "p1,Total,firm,ann,5,EUR,\n", "p2,Ann,firm,ann,5,EUR,\n"]
    text = "id,name," + HEADER + "".join(rows)
    text = text if has_ids else text.replace("id,", "row,", 1)
    flags = [SKIP, "--ignore-columns"]
    assert office.pay(text, *flags) == 1

    assert office.pay(text + "p3,Bob,firm,bob,1,EUR,\n", *flags) == 2
    assert office.pay(None, *flags, *office.answer()) == 1
    assert paid(office) == [1, 5, 5]
