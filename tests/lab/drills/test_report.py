"""What the report of a drill says, and that it is written however the drill ends."""

import re
from pathlib import Path

import msgspec
import pytest

from raftpay.admin.drill_history import read_drill_history
from raftpay.errors import ConfigError, LocalClusterError
from raftpay_lab.charts.timeline import Ack, ChartMark, MarkKind, TimeSpan
from raftpay_lab.drills.report import DrillLog, DrillReport, InjectedFault, LedgerSize, PaymentSums, conclude
from raftpay_lab.drills.report_page import render_page
from raftpay_lab.drills.runner import CLUSTERS_NAME, PAGE_NAME, run_drill
from raftpay_lab.drills.standards import answers
from raftpay_lab.drills.verification import DrillFinding

GOOD = DrillFinding("the ledgers are the same", is_good=True, found="on 3 nodes")


def course_of_a_loss(*, first_payment_s: float = 9.0, lost_age_s: float = 0.7) -> DrillLog:
    """100 s are the moment of the disaster."""
    drill_log = DrillLog("restore", "All disks are <lost>", findings=[GOOD], struck_at=100.0, disaster="all disks lost")
    drill_log.acks = [Ack(at, 5, 0.01) for at in (90.0, 100.0, 100.0 + first_payment_s)]
    drill_log.moments = {"detected": 100.2, "first_payment": 100.0 + first_payment_s}
    drill_log.lost, drill_log.lost_age_s = PaymentSums(20, {"EUR": 123_456}), lost_age_s
    return drill_log


def test_times_count_from_the_disaster() -> None:
    report = conclude(course_of_a_loss())

    assert report.recovery is not None
    assert report.recovery.detected_s == pytest.approx(0.2)
    assert report.recovery.redundant_s is None
    assert report.outage_s == pytest.approx(9.0)
    assert [(mark.label, mark.at_s) for mark in report.marks] == [("all disks lost", 10.0), ("first payment", 19.0)]


def test_the_page_has_the_figures_stands_alone_and_escapes_what_it_quotes() -> None:
    page = render_page(conclude(course_of_a_loss()))

    expected = ["PASSED", "All disks are &lt;lost&gt;", "9.00 s", "1,234.56 EUR", "700 ms before the disaster"]
    assert [text for text in expected if text not in page] == []
    assert not re.search(r"(?:src|href)=|@import|url\(", page)


@pytest.mark.parametrize(
    ("drill", "first_payment_s", "lost_age_s", "level"),
    [
        ("site", 9.0, 0.0, "level 6"),
        ("site", 5400.0, 0.0, "level 5"),
        ("restore", 9.0, 0.0, "level 5"),
        ("promote", 9.0, 0.0, "level 5"),
        ("restore", 5400.0, 0.7, "level 5"),
        ("restore", 9.0, 1801.0, "a level below 5"),
        ("restore", 7201.0, 0.0, "a level below 5"),
    ],
)
def test_figures_correspond_to_a_level(drill: str, first_payment_s: float, lost_age_s: float, level: str) -> None:
    drill_log = course_of_a_loss(first_payment_s=first_payment_s, lost_age_s=lost_age_s)
    drill_log.drill, drill_log.lost = drill, drill_log.lost if lost_age_s else PaymentSums(0, {})

    measured = next(answer.measured for answer in answers(conclude(drill_log)) if answer.standard.startswith("GB/T"))

    assert measured.endswith(f"correspond to {level}")
    assert "on one machine" in measured


def test_a_loss_of_only_the_last_batch_does_not_read_as_no_loss() -> None:
    first, *_ = answers(conclude(course_of_a_loss(lost_age_s=0.0)))

    assert "RPO 0 s, 20 payments lost" in first.measured


@pytest.mark.parametrize("drill", ["node", "switch", "quorum", "faults"])
def test_a_drill_that_loses_no_site_claims_no_level(drill: str) -> None:
    drill_log = course_of_a_loss(lost_age_s=0.0)
    drill_log.drill = drill

    said = " ".join(answer.measured for answer in answers(conclude(drill_log)))

    assert not re.search(r"correspond|level \d|within|Your backup|switched your", said)


def test_the_page_names_target_operator_and_size() -> None:
    drill_log = course_of_a_loss()
    drill_log.target, drill_log.operator, drill_log.host = "s3://pay/backup", "ann", "ops-1"
    drill_log.ledger = LedgerSize(1_200, 3_400_000)

    page = render_page(conclude(drill_log))

    expected = ["s3://pay/backup", "ann, on ops-1", "1,200 accounts, 3,400,000 transfers"]
    assert [text for text in expected if text not in page] == []


def test_a_report_without_these_fields_still_opens(tmp_path: Path) -> None:
    written = msgspec.to_builtins(conclude(course_of_a_loss()))
    for key in ("target", "operator", "host", "ledger"):
        del written[key]
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "report.json").write_bytes(msgspec.json.encode(written))

    assert [past.lost.count for past in read_drill_history(tmp_path).values()] == [20]
    assert "not recorded" in render_page(msgspec.convert(written, DrillReport))


def test_the_chart_begins_at_a_disaster_that_came_before_all_payments() -> None:
    drill_log = course_of_a_loss()
    drill_log.acks = drill_log.acks[-1:]

    report = conclude(drill_log)

    assert ([mark.at_s for mark in report.marks], report.outage_s) == ([0.0, 9.0], 9.0)
    assert "seconds since the disaster" in render_page(report)


def test_a_drill_that_cannot_go_on_has_failed_and_keeps_the_logs(tmp_path: Path) -> None:
    def body(folder: Path) -> None:
        (folder / "n1.log").write_text("why")
        raise LocalClusterError("nobody is elected")

    report, folder = run_drill(DrillLog("faults", "x"), tmp_path, body)

    assert not report.is_good
    assert "nobody is elected" in (folder / PAGE_NAME).read_text()
    assert "<strong>unknown</strong><span>acknowledged payments lost" in (folder / PAGE_NAME).read_text()
    assert (folder / CLUSTERS_NAME / "n1.log").exists()
    assert [past.is_good for past in read_drill_history(tmp_path).values()] == [False]


@pytest.mark.parametrize("error", [ConfigError("no"), KeyboardInterrupt()])
def test_a_drill_that_did_not_begin_or_was_interrupted_leaves_nothing(tmp_path: Path, error: BaseException) -> None:
    def body(_folder: Path) -> None:
        raise error

    with pytest.raises(type(error)):
        run_drill(DrillLog("faults", "x"), tmp_path / "drills", body)

    assert list(tmp_path.iterdir()) == []


def test_strikes_are_shown_by_kind() -> None:
    drill_log = DrillLog("faults", "x", findings=[GOOD], acks=[Ack(1.0, 5, 0.0)])
    drill_log.strikes = [
        InjectedFault("kill", "n1", TimeSpan(2.0, 3.0), 0.07),
        InjectedFault("kill", "n2", TimeSpan(4.0, 5.0), 0.09),
    ]

    report = conclude(drill_log)

    assert [(band.name, band.spans) for band in report.bands] == [("kill", [TimeSpan(1.0, 2.0), TimeSpan(3.0, 4.0)])]
    assert "<td>kill</td><td class=number>2</td><td class=number>90 ms</td>" in render_page(report)


def test_a_loss_and_a_failed_check_are_red_and_nothing_else_is() -> None:
    drill_log = course_of_a_loss()
    drill_log.findings = [GOOD, DrillFinding("nothing is paid twice", is_good=False, found="one was")]
    clean = course_of_a_loss()
    clean.lost = PaymentSums(0, {})
    red = re.compile(r'<(?:div|tr) class="?bad"?><\w+>([^<]*)')

    assert red.findall(render_page(conclude(drill_log))) == ["20", "Lost", "nothing is paid twice"]
    assert red.findall(render_page(conclude(clean))) == []


def test_the_chart_marks_every_fault_although_it_labels_only_the_last() -> None:
    marks = [ChartMark(MarkKind.STARTED, float(number), f"fault {number:02}") for number in range(12)]

    page = render_page(msgspec.structs.replace(conclude(course_of_a_loss()), marks=marks))

    assert re.findall(r"<title>(fault \d+)", page) == [mark.label for mark in marks[:4]]
    assert re.findall(r'">(fault \d+)', page) == [mark.label for mark in marks[4:]]
