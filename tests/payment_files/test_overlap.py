"""A file is compared, payment by payment, with all files of the last days."""

import csv
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftpay.ledger import Transfer
from raftpay.payment_files import PayOptions, pay_file
from raftpay.payment_files.fingerprints import Sketch
from raftpay.payment_files.overlap import OverlapSearch
from raftpay.payment_files.register import FileRegister
from tests.payment_files.back_office import DAY_NS, HEADER, bills, paid, pay
from tests.payment_files.scripted_node import Fate

pytestmark = pytest.mark.medium


def interrupt(office, name, lines):
    """The first line is paid, and the request for the second is still under way."""
    last = office.node.requests + 1
    office.node.script = lambda number: Fate.LATE if number > last else Fate.ANSWER
    assert pay(office, name, lines, "--batch", "1", "--patience", "0.3") == 5
    office.node.script = lambda _: Fate.ANSWER


HANDLED = {
    "trial lines": ([bills(1, 4, "")], bills(1, 200, "")),
    "one trial line, then a corrected column": ([bills(1, 2, "Decmber")], bills(1, 200, "December")),
    "merged": ([bills(1, 3), bills(3, 5)], bills(1, 200)),
    "exports that share an invoice": ([bills(1, 100)], bills(99, 200)),
    "exports that share a day, without references": ([bills(1, 100, "")], bills(90, 200, "")),
    "a third, with other references": ([bills(1, 100)], bills(66, 200, "x")),
}


@pytest.mark.parametrize(("before", "lines"), HANDLED.values(), ids=HANDLED)
def test_only_the_rest_is_paid_and_only_when_a_person_says_so(office, before, lines):
    assert [pay(office, f"day {day}", each) for day, each in enumerate(before)] == [0] * len(before)
    office.node.ahead_ns, then = 4 * DAY_NS, paid(office)

    assert (pay(office, "whole", lines), paid(office)) == (2, then)
    assert [office.pay(None, *office.answer()), office.pay()] == [0, 6]
    assert paid(office) == list(range(1, 200))


@pytest.mark.parametrize("lines", [bills(50, 51), bills(1, 100, "corrected"), bills(7, 10, "")])
@pytest.mark.parametrize("has_ids", [False, True])
def test_a_part_or_a_copy_has_nothing_left(office, lines, has_ids):
    office.pay(HEADER[:-1] + ",id\n" + bills(1, 100, "bill {0},b{0}") if has_ids else HEADER + bills(1, 100))

    assert pay(office, "copy", lines) == 2
    assert "nothing is left to pay" in office.said
    assert office.pay(None, "--run", "again") == 0
    assert len(paid(office)) == 99 + lines.count("\n")


@pytest.mark.parametrize("references", [("", ""), ("lunch", "lunch"), ("a{}", "b{}")])
def test_a_few_ordinary_amounts_in_common_need_no_answer(office, references):
    assert pay(office, "monday", bills(1, 13, references[0])) == 0
    assert pay(office, "tuesday", bills(10, 22, references[1])) == 0
    assert len(paid(office)) == 24


def test_new_ids_and_next_week_need_no_answer(office):
    pay(office, "first", bills(1, 4))
    office.path = office.path.with_name("ids.csv")

    assert office.pay(HEADER[:-1] + ",id\n" + bills(1, 4, "bill {0},b{0}")) == 0
    office.node.ahead_ns = 6 * DAY_NS
    assert pay(office, "next", bills(1, 4, "next week")) == 0


@pytest.mark.parametrize(
    ("name", "reference"),
    [("2026-03-0{}", "2026-03-0{}"), ("2026030{}", "{}.3.2026"), ("0{}-03-2026", "03/0{}/2026")],
)
def test_the_same_wages_are_paid_each_day_if_name_and_references_have_the_date(office, name, reference):
    for day in (2, 3, 4):
        assert pay(office, f"wages-{name.format(day)}", bills(1, 4, f"Wage {reference.format(day)}")) == 0
    assert len(paid(office)) == 9


MONDAY, TUESDAY = bills(1, 4, "Wage 2026-03-02"), bills(1, 4, "Wage 2026-03-03")
NOT_ANOTHER_DAY = {
    "only the name has the new date": (MONDAY, "2026-03-03", bills(1, 4, "Wages")),
    "only the references have it": (MONDAY, "2026-03-02 corrected", TUESDAY),
    "the same date in another form": (MONDAY, "02.03.2026", bills(1, 4, "Wage 02.03.2026")),
    "a date was added to the references": (bills(1, 4, "Wage"), "2026-03-03", TUESDAY),
    "a line of the day before": (MONDAY, "2026-03-03", TUESDAY + bills(1, 2, "Wage 2026-03-02")),
    "an invoice in both": (MONDAY + bills(7, 8), "2026-03-03", TUESDAY + bills(7, 8)),
    "a line that was paid ahead": (MONDAY + bills(1, 2, "Wage 2026-03-03"), "2026-03-03", TUESDAY),
}


@pytest.mark.parametrize(("before", "name", "lines"), NOT_ANOTHER_DAY.values(), ids=NOT_ANOTHER_DAY)
def test_a_date_does_not_hide_a_copy(office, before, name, lines):
    assert [pay(office, "2026-03-02", before), pay(office, name, lines)] == [0, 2]
    assert "shares payments with 2026-03-02.csv" in office.said


def test_an_interrupted_job_that_is_rerun_after_midnight_is_asked_about(office):
    interrupt(office, "2026-03-02", MONDAY)

    assert pay(office, "2026-03-03", TUESDAY) == 2
    assert "shares payments with 2026-03-02.csv" in office.said

    assert [pay(office, "2026-03-02"), pay(office, "2026-03-03")] == [0, 0]
    assert paid(office) == [1, 1, 2, 2, 3, 3]


def test_a_copy_under_the_same_run_is_asked_about(office):
    pay(office, "wages", bills(1, 4, "Decmber"), "--run", "12")

    assert pay(office, "copy", bills(1, 4, "December"), "--run", "12") == 2
    assert "shares payments with wages.csv" in office.said


def test_a_version_is_compared_with_the_other_runs_of_its_name(office):
    pay(office, "daily", bills(1, 3))
    pay(office, "daily", bills(3, 5), "--run", "tuesday")

    assert pay(office, "daily", bills(1, 6)) == 2
    assert office.said.count("not paid:") == 1
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 2, 3, 4, 5]


def test_a_further_run_does_not_lose_its_unpaid_lines_to_the_first(office):
    pay(office, "wages", bills(1, 3))
    office.node.script = lambda _: Fate.INVALID
    office.pay(None, "--run", "bonus")
    office.node.script = lambda _: Fate.ANSWER
    pay(office, "wages", bills(1, 4))

    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == [1, 1, 2, 2, 3]


def test_what_other_files_paid_stays_known_after_the_remembered_days(office):
    pay(office, "trial", bills(1, 3))
    pay(office, "whole", bills(1, 5) + "poor,bob,5,EUR,\n")
    assert office.pay(None, *office.answer()) == 1
    office.node.ahead_ns = 30 * DAY_NS
    office.fund()

    assert office.pay(None, "--retry-refused") == 0
    for name, end in (("whole", 7), ("renamed", 8)):
        assert pay(office, name, bills(1, 5) + "poor,bob,5,EUR,\n" + bills(6, end)) == 2
        assert office.pay(None, *office.answer()) == 0
    assert paid(office) == list(range(1, 8))


def test_an_interrupted_file_cannot_pay_what_another_took_over(office):
    interrupt(office, "whole", bills(1, 9))
    assert pay(office, "part", bills(2, 4)) == 2
    assert office.pay(None, *office.answer()) == 0
    office.node.deliver()
    office.node.ahead_ns = 30 * DAY_NS

    assert pay(office, "whole") == 2
    assert office.pay(None, *office.answer()) == 0
    assert paid(office) == list(range(1, 9))


def test_a_payment_that_arrives_just_before_the_takeover_counts(office, monkeypatch):
    interrupt(office, "whole", bills(1, 4))
    pay(office, "copy", bills(1, 4, "x"))
    take_over = OverlapSearch.take_over
    monkeypatch.setattr(OverlapSearch, "take_over", lambda *given: office.node.deliver() or take_over(*given))

    assert [office.pay(None, *office.answer()), office.pay(None, *office.answer())] == [2, 0]
    assert paid(office) == [1, 2, 3]


def test_a_refused_line_that_is_paid_in_another_file_is_not_retried(office):
    pay(office, "whole", bills(1, 4) + "poor,bob,4,EUR,\n")
    office.fund()

    assert [pay(office, "refused", "poor,bob,4,EUR,\n"), pay(office, "whole", None, "--retry-refused")] == [0, 2]
    assert "shares payments with refused.csv" in office.said
    assert paid(office) == [1, 2, 3, 4]


@pytest.mark.parametrize("line", ["firm,ann,40,EUR,bill 4\n", "firm,bob,4,EUR,bill 4\n"])
def test_no_answer_pays_a_corrected_amount_or_payee(office, line):
    pay(office, "first", bills(1, 5))

    assert pay(office, "copy", bills(1, 4) + line) == 2
    assert "line 5, altered: paid as firm to ann 4.00 EUR 'bill 4' by first.csv" in office.said
    assert "--rest" not in office.said


def test_every_line_that_would_be_left_out_is_named(office):
    pay(office, "first", bills(1, 100))
    pay(office, "second", bills(1, 99) + bills(99, 101, "=new"))

    assert "left: 1. line 100, paid by first.csv: firm to ann 99.00 EUR 'bill 99'; now '=new'" in office.said
    rows = list(csv.DictReader(office.path.with_name("second.paid-before.csv").read_text().splitlines()))
    assert sorted(int(row["line"]) for row in rows) == list(range(2, 101))
    assert rows[0]["reference_now"] == "'=new"


@pytest.mark.parametrize(("first", "code", "count"), [(1, 2, 3), (4, 0, 6)])
def test_of_two_files_that_begin_at_once_the_second_compares_again(office, monkeypatch, first, code, count):
    other, begin = office.path.with_name("other.csv"), FileRegister.begin
    other.write_text(HEADER + bills(first, first + 3, "x"))

    def overtaken(*given):
        monkeypatch.setattr(FileRegister, "begin", begin)
        with ThreadPoolExecutor() as thread:
            thread.submit(pay_file, PayOptions(other, [office.node.address])).result()
        return begin(*given)

    monkeypatch.setattr(FileRegister, "begin", overtaken)

    assert (pay(office, "mine", bills(1, 4)), len(paid(office))) == (code, count)


def test_a_sketch_keeps_its_recorded_form():
    sketch = Sketch().add([Transfer("", "firm", "ann", 100, reference="004711")])

    assert (sketch.encode(), Sketch.decode(sketch.encode())) == ("qzD8dHdE", sketch)


def test_a_trial_line_whose_id_has_lost_its_zeros_is_found_in_a_long_file(office):
    office.pay(HEADER[:-1] + ",id\n" + bills(2, 3, ",00{}"))
    office.path = office.path.with_name("whole.csv")

    assert office.pay(HEADER[:-1] + ",id\n" + bills(1, 500, ",{}")) == 2
    assert "was made with the id 002" in office.said
