"""What `raftpay bench` shows: the figures of each load, what a transfer cost the nodes, and what to know about them."""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from rich.table import Table
from rich.text import Text

from raftpay.drills.bench.compare import RunDifference
from raftpay.drills.bench.result import BenchResult, LoadResult, NodeUse
from raftpay_cli.output import table

# The bench was busy for so much of the time that it may have measured itself.
_BUSY_SHARE: Final = 0.9
# Of a rate that was asked for: less was too much for the cluster.
_KEPT_SHARE: Final = 0.98


def _result_tables(result: BenchResult) -> Iterator[Table | Text | str]:
    yield _latencies(result)
    yield ""
    yield _costs(result)
    for run in result.runs:
        for remark in _remarks(run):
            yield Text(f"{run.title}: {remark}", style="yellow")


def _latencies(result: BenchResult) -> Table:
    columns = ["per second", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms"]
    shown = table("load", *columns, right=columns)
    for run in result.runs:
        latency = run.latency_ms
        found = (latency.p50, latency.p90, latency.p99, latency.p999, latency.max)
        shown.add_row(run.title, f"{run.done_per_s:,.0f}", *map(_digits, found))
    return shown


def _costs(result: BenchResult) -> Table:
    """Of each transfer or account read, the warm-up included."""
    columns = ["leader\nCPU µs", "followers\nCPU µs", "bench\nCPU µs", "sent\nbytes", "written\nbytes"]
    shown = table("for each transfer or read", *columns, right=columns)
    for run in result.runs:
        leaders = [node for node in run.nodes if node.is_leader]
        followers = [node for node in run.nodes if not node.is_leader]
        cells = (
            _mean(run, leaders, lambda node: node.processor_s * 1e6),
            _mean(run, followers, lambda node: node.processor_s * 1e6),
            run.client_processor_s * 1e6 / run.done_in_all if run.done_in_all else None,
            _mean(run, leaders, lambda node: node.sent_bytes),
            _mean(run, run.nodes, lambda node: node.written_bytes),
        )
        shown.add_row(run.title, *map(_digits, cells))
    return shown


def _mean(run: LoadResult, nodes: Sequence[NodeUse], used: Callable[[NodeUse], float]) -> float | None:
    """What each of these nodes used for a transfer; None if there is no such node."""
    return sum(map(used, nodes)) / len(nodes) / run.done_in_all if nodes and run.done_in_all else None


def _remarks(run: LoadResult) -> Iterator[str]:
    if run.errors:
        counts = ", ".join(f"{count:,} {name}" for name, count in sorted(run.errors.items()))
        yield f"{counts}. Calls were retried where that is safe; latency counts from the first attempt."
    if run.wrong_results:
        counts = ", ".join(f"{count:,} {name}" for name, count in sorted(run.wrong_results.items()))
        yield f"wrong results: {counts}. If nobody has changed the bench's accounts, report this as a bug."
    if run.unanswered:
        yield f"{run.unanswered:,} calls had no answer by the end; they count with the time that they had waited."
    if run.wanted_per_s is not None and run.done_per_s < _KEPT_SHARE * run.wanted_per_s:
        yield (
            f"{run.wanted_per_s:,.0f} a second were too many. Latencies then grow for as long as the bench lasts: "
            "choose a lower --rate"
        )
    if run.client_processor_s > _BUSY_SHARE * run.seconds:
        yield "the bench itself was busy all the time, so the cluster may be faster than this"
    for mark in run.leaders:
        yield f"{mark.label} after {mark.at_s:.1f} s"


def _comparison_tables(found: Sequence[RunDifference], others: Sequence[str]) -> Iterator[Table | Text | str]:
    numbers = ["before", "after", "change", "chance"]
    shown = table("load", "figure", *numbers, "", right=numbers, whole=["load", "figure"])
    for one in found:
        chance = "-" if one.noise is None else f"± {one.noise:.0%}"
        verdict = Text("differs", style="bold") if one.is_real else Text("too short" if one.noise is None else "noise")
        shown.add_row(
            one.load, one.figure, _digits(one.before), _digits(one.after), f"{one.change:+.0%}", chance, verdict
        )
    yield shown
    if others:
        yield Text(f"Not measured alike: {'; '.join(others)}.", style="yellow")


def _digits(value: float | None) -> str:
    """With three digits, as far as they mean anything."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"
