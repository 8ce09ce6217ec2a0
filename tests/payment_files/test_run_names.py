"""Files without ids that have one --run name are compared at any age, and files with different names never."""

import pytest

from raftpay.ledger import Transfer
from raftpay.payment_files.fingerprints import Sketch
from raftpay.payment_files.register import FileRegister
from raftpay.payment_files.run_names import RunName
from tests.payment_files.back_office import DAY_NS, HEADER, bills, paid, pay

JANUARY = ("--run", "2027-01")
FEBRUARY = ("--run", "2027-02")
REFUND = "firm,bob,50,EUR,Refund\n"


@pytest.mark.parametrize("lacks_history", [False, True])
@pytest.mark.parametrize("days", [7, 100, 4000])
def test_a_corrected_export_under_another_file_name_pays_only_its_new_line(office, days, lacks_history):
    pay(office, "wages", bills(1, 4, "Wage"), *JANUARY)
    office.node.ahead_ns = days * DAY_NS
    office.node.lacks_history = lacks_history

    assert pay(office, "wages (1)", bills(1, 4, "Wage") + REFUND, *JANUARY) == 2
    assert "shares payments with wages.csv" in office.said
    assert office.pay(None, *JANUARY, *office.answer()) == 0
    assert paid(office) == [1, 2, 3, 50]


@pytest.mark.parametrize("reference", ["Wage", ""])
def test_after_the_six_days_one_equal_line_is_enough(office, reference):
    pay(office, "first", bills(1, 41, reference), *JANUARY)
    office.node.ahead_ns = 7 * DAY_NS

    assert pay(office, "second", bills(40, 80, reference), *JANUARY) == 2
    assert "Payments already made: 1; left: 39." in office.said


def test_a_line_that_is_added_to_a_file_is_compared_with_the_old_files_of_its_name(office):
    pay(office, "wages", bills(1, 4, "Wage"), *JANUARY)
    pay(office, "refund", REFUND, *JANUARY)
    office.node.ahead_ns = 30 * DAY_NS

    # A new version of a file keeps its name, even without --run.
    assert pay(office, "wages", bills(1, 4, "Wage") + REFUND) == 2
    assert "Payments already made: 4; left: 0;" in office.said


def test_an_old_refused_line_is_taken_over_so_that_a_retry_cannot_pay_it_again(office):
    owed = "poor,bob,50,EUR,Wage\n"
    pay(office, "wages", bills(1, 4, "Wage") + owed, *JANUARY)
    office.fund()
    office.node.ahead_ns = 200 * DAY_NS

    assert pay(office, "rest", owed, *JANUARY) == 2
    assert office.pay(None, *JANUARY, *office.answer()) == 0
    assert pay(office, "wages", None, *JANUARY, "--retry-refused") == 2
    assert paid(office) == [1, 2, 3, 50]


def test_a_line_that_was_taken_over_from_an_old_file_of_the_name_is_found(office):
    owed = "poor,bob,50,EUR,Wage\n"
    pay(office, "wages", bills(100, 300, "Wage") + owed, *JANUARY)
    office.fund()
    assert pay(office, "fix", owed) == 0
    office.node.ahead_ns = 10 * DAY_NS

    assert pay(office, "more", owed + bills(1, 6), *JANUARY) == 2
    assert "line 2, paid by fix.csv" in office.said


def test_an_old_file_with_a_recent_version_is_compared_by_that_version(office):
    shared = "firm,cho,900,EUR,Invoice 17\n"
    first, second = bills(100, 300) + shared, bills(1, 6) + shared
    pay(office, "first", first, *JANUARY)
    pay(office, "second", second, *JANUARY)
    assert office.pay(None, *JANUARY, *office.answer()) == 0
    office.node.ahead_ns = 10 * DAY_NS
    pay(office, "first", first + REFUND, *JANUARY)
    assert office.pay(None, *JANUARY, *office.answer()) == 0

    assert pay(office, "second", second + REFUND, *JANUARY) == 2
    assert "Payments already made: 7; left: 0;" in office.said


def test_an_export_that_has_lost_its_ids_is_compared_with_the_old_file_of_its_name(office):
    office.pay("id," + HEADER + "w1,firm,ann,1,EUR,Wage\nw2,firm,ann,2,EUR,Wage\n", *JANUARY)
    office.node.ahead_ns = 30 * DAY_NS

    assert pay(office, "export", bills(1, 4, "Wage"), *JANUARY) == 2
    assert "Payments already made: 2; left: 1." in office.said


def test_a_name_is_found_although_the_file_has_the_bytes_of_another_month(office):
    pay(office, "january", bills(1, 4, "Wage"), *JANUARY)
    office.node.ahead_ns = 30 * DAY_NS
    pay(office, "february", bills(1, 3, "Wage"), *FEBRUARY)
    office.node.ahead_ns = 37 * DAY_NS

    assert pay(office, "february", bills(1, 4, "Wage"), *FEBRUARY) == 2
    assert office.pay(None, *FEBRUARY, *office.answer()) == 0
    assert paid(office) == [1, 1, 2, 2, 3, 3]


@pytest.mark.parametrize("lacks_history", [False, True])
def test_a_script_with_a_constant_name_and_monthly_references_meets_no_question(office, lacks_history):
    for month in range(4):
        office.node.ahead_ns = 30 * month * DAY_NS
        office.node.lacks_history = lacks_history

        assert pay(office, f"wages {month}", bills(1, 4, f"Wage {month}"), "--run", "payroll") == 0


def test_a_script_with_a_constant_name_and_constant_references_is_asked(office):
    pay(office, "wages 1", bills(1, 4, "Wage"), "--run", "payroll")
    office.node.ahead_ns = 30 * DAY_NS

    assert pay(office, "wages 2", bills(1, 3, "Wage") + bills(4, 5, "Wage"), "--run", "payroll") == 2
    assert "Only if all of these are new payments, such as next month's: --run NAME" in office.said


def test_references_that_agree_only_in_their_checksums_raise_no_question(office):
    by_checksum = {}
    for number in range(10**5):
        (checksum,) = Sketch().add([Transfer("", "firm", "ann", 1, reference=f"Wage {number}")]).tags
        if checksum in by_checksum:
            break
        by_checksum[checksum] = number
    assert by_checksum[checksum] != number
    pay(office, "first", bills(1, 4, f"Wage {by_checksum[checksum]}"), "--run", "payroll")
    office.node.ahead_ns = 30 * DAY_NS

    assert pay(office, "second", bills(1, 4, f"Wage {number}"), "--run", "payroll") == 0


def test_the_oldest_of_many_files_is_found_and_the_others_cost_few_requests(office, monkeypatch):
    monkeypatch.setattr("raftpay.payment_files.run_names._ENTRIES_PER_REQUEST", 8)
    for number in range(1, 13):
        office.node.ahead_ns = 7 * number * DAY_NS
        pay(office, f"week {number}", bills(1, 3, f"Week {number}"), "--run", "payroll")
    office.node.ahead_ns += 7 * DAY_NS
    read_histories = set()
    runs_of = FileRegister.runs_of

    async def noting_runs_of(register, history):
        read_histories.add(history)
        return await runs_of(register, history)

    monkeypatch.setattr(FileRegister, "runs_of", noting_runs_of)

    assert pay(office, "late", bills(1, 2, "Week 1") + REFUND, "--run", "payroll") == 2
    assert "shares payments with week 1.csv" in office.said
    assert len(read_histories) == 1


def test_a_run_that_an_earlier_release_recorded_is_still_found_for_six_days(office, monkeypatch):
    async def no_key_record(*_):
        return []

    async def no_entry(*_):
        return []

    with monkeypatch.context() as patched:
        patched.setattr(RunName, "check_key", no_key_record)
        patched.setattr(RunName, "next_entry", no_entry)
        pay(office, "wages", bills(1, 4, "Wage"), *JANUARY)
    office.node.ahead_ns = 3 * DAY_NS

    assert pay(office, "wages (1)", bills(1, 4, "Wage") + REFUND, *JANUARY) == 2
    assert "Payments already made: 3; left: 1" in office.said
    assert pay(office, "wages", bills(1, 5), *JANUARY, "--key", "reference") == 2
    assert "was begun with no --key" in office.said


@pytest.mark.parametrize("reference", ["Wage", "Wage MONTH"])
@pytest.mark.parametrize("is_taken_over", [False, True])
def test_a_corrected_january_is_never_told_that_february_has_paid_its_wage(office, reference, is_taken_over):
    def wages(month):
        return bills(1, 4, reference.replace("MONTH", month))

    owed = "poor,bob,50,EUR,Bill 7\n"
    assert pay(office, "wages", wages("1").replace(",3,", ",open,") + owed, *JANUARY, "--skip-malformed") == 1
    office.fund()
    if is_taken_over:
        assert pay(office, "bill", owed) == 0
    office.node.ahead_ns = 30 * DAY_NS
    assert pay(office, "wages", wages("2"), *FEBRUARY) == 0

    assert pay(office, "wages", wages("1") + owed, *JANUARY) == 2
    assert f"left: {1 if is_taken_over else 2};" in office.said
    assert office.pay(None, *JANUARY, *office.answer()) == 0
    assert paid(office) == [1, 1, 2, 2, 3, 3, 50]


def test_a_line_that_was_paid_in_a_file_without_a_name_is_still_recognised(office):
    pay(office, "wages", bills(1, 4, "Wage") + REFUND.replace("50", "open"), *JANUARY, "--skip-malformed")
    pay(office, "refund", REFUND)

    assert pay(office, "wages", bills(1, 4, "Wage") + REFUND, *JANUARY) == 2
    assert "Payments already made: 4; left: 0" in office.said
