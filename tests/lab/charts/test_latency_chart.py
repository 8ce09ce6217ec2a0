"""The picture of latencies: sound XML, and what a failover leaves in it."""

from xml.etree import ElementTree

from raftpay_lab.charts.canvas import WIDTH
from raftpay_lab.charts.histogram import Latencies, step_of
from raftpay_lab.charts.latency_chart import LatencyRow, render_latencies
from raftpay_lab.charts.timeline import ChartMark, MarkKind

NAMESPACE = "{http://www.w3.org/2000/svg}"
QUICK: Latencies = {step_of(0.001): 90, step_of(0.004): 10}
SLOW: Latencies = {step_of(0.25): 10}
FAILOVER = LatencyRow(
    "tasks: 950/s", 0.1, [QUICK, QUICK, {}, {}, SLOW, QUICK], [ChartMark(MarkKind.ELECTED, 0.4, "n2 elected")]
)


def drawn(*rows: LatencyRow) -> ElementTree.Element:
    return ElementTree.fromstring(render_latencies(rows, title="<pay>"))


def texts_of(picture: ElementTree.Element) -> set[str]:
    return {"".join(text.itertext()) for text in picture.iter(f"{NAMESPACE}text")}


def test_a_failover_is_a_gap_with_its_new_leader_and_the_slow_calls_after_it() -> None:
    picture = drawn(FAILOVER)

    gaps = [part for part in picture.iter(f"{NAMESPACE}rect") if part.get("class") == "silence"]

    assert len(gaps) == 1
    assert {"<pay>", "tasks: 950/s", "n2 elected · 0.4 s", "p50 1.00 ms", "max 251 ms"} <= texts_of(picture)


def test_waiting_as_long_as_a_call_takes_is_no_gap() -> None:
    picture = drawn(LatencyRow("bulk", 0.1, [SLOW, {}, {}, SLOW, {}, SLOW], []))

    assert not [part for part in picture.iter(f"{NAMESPACE}rect") if part.get("class") == "silence"]


def test_a_load_without_answers_is_a_row_too() -> None:
    assert "nothing was answered" in texts_of(drawn(LatencyRow("bulk", 0.1, [], []), FAILOVER))


def test_all_is_drawn_within_the_page() -> None:
    picture = drawn(FAILOVER, FAILOVER)
    height = float(picture.get("height", 0))

    for element in picture.iter():
        for name, limit in (("x", WIDTH), ("x1", WIDTH), ("x2", WIDTH), ("y", height), ("y1", height), ("y2", height)):
            assert 0 <= float(element.get(name, 0)) <= limit
