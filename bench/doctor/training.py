"""Trains the doctor's model: records runs, fits four limits, writes model.json, and scores it on the held-out runs.

Needs Linux, root, a C compiler and iproute2. Runs that are in the folder already are kept, so with all of them there it
only fits and scores again. `--calm MINUTES` runs the calm hour instead, and exits with 1 on a finding or handover.
"""

import argparse
import multiprocessing
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import msgspec
import numpy as np

import raftpay.health
from bench.doctor.calm import record_calm, unasked_handovers
from bench.doctor.runs import FADING_S, Event, Run, load_run, record_run
from raftpay.health.diagnosis import diagnose_cluster
from raftpay.health.findings import Cause, Finding
from raftpay.health.model import WINDOW_S, DecisionTree, Signals, SignalWindow
from raftpay.health.observations import ClusterMoment

Row = tuple[Signals, Cause | None]

# A false alarm costs as much as this many missed seconds.
FALSE_ALARM_COST: Final = 5
SLOWDOWN_MIN: Final = 3.0
# The model checks the signals in this order, because a starved node has slow fsyncs and round trips too.
_SIGNALS: Final = (
    ("stalled_ratio", Cause.STARVED_CPU),
    ("fsync_ratio", Cause.SLOW_DISK),
    ("loss_ratio", Cause.LOSSY_LINK),
    ("round_trip_ratio", Cause.SLOW_LINK),
)


def rows_of(run: Run) -> Iterator[Row]:
    """Each node in each second, and each link between healthy nodes; but no sick node whose window is partly so."""
    nodes = run.nodes
    for second in run.seconds:
        window = SignalWindow(ClusterMoment(nodes, second))
        faults = {one.node: one for one in run.events if one.cause and one.began_s < second < one.ended_s + WINDOW_S}
        for name in window.own:
            if (fault := faults.get(name)) is None:
                yield window.of_node(name), None
            elif fault.began_s + WINDOW_S * 0.8 < second < fault.ended_s + WINDOW_S * 0.2:
                yield window.of_node(name), fault.cause
        yield from ((window.of_links([ends]), None) for ends in window.links if faults.keys().isdisjoint(ends))


def fit(rows: Sequence[Row], signals: Sequence[tuple[str, Cause]] = _SIGNALS) -> DecisionTree:
    """Choose a limit for each signal in turn: the median of those that cost least on the rows that are left."""
    if not signals:
        return DecisionTree()
    signal, cause = signals[0]
    values, is_sick = np.array([row[signal] for row, _ in rows]), np.array([label is cause for _, label in rows])
    limits = np.geomspace(0.01, 100, 400)
    costs = np.array(
        [(is_sick & (values <= one)).sum() + FALSE_ALARM_COST * (~is_sick & (values > one)).sum() for one in limits]
    )
    limit = float(f"{np.median(limits[costs == costs.min()]):.3g}")
    rest = [(row, label) for row, label in rows if row[signal] <= limit]
    return DecisionTree(signal, limit, above=DecisionTree(cause=cause), below=fit(rest, signals[1:]))


@dataclass(frozen=True, slots=True)
class Outcome:
    """slowdown: of the payer, in the fault's worst three seconds; 0 if unknown. after_s: None if it was not found."""

    event: Event
    nodes: int
    slowdown: float
    after_s: float | None
    first: Sequence[Finding]

    @property
    def is_node_right(self) -> bool:
        return {one.node for one in self.first} == {self.event.node}

    @property
    def is_cause_right(self) -> bool:
        return {one.cause for one in self.first} == {self.event.cause}


@dataclass(slots=True)
class Score:
    outcomes: list[Outcome] = field(default_factory=list)
    false: list[tuple[float, Finding]] = field(default_factory=list)


def score(runs: Iterable[Run], model: DecisionTree) -> Score:
    """Replay the runs through the whole doctor, second by second, and count what it got right.

    A fault is found by the first new finding while it lasts. Node and cause must be right in every finding of that
    second. A finding is false if it begins while nothing is injected or fading, or if it blames another node.
    """
    total = Score()
    for run in runs:
        begun = list(_beginnings(run, model))
        faults = [event for event in run.events if event.cause is not None]
        for fault in (fault for fault in faults if fault.node):
            at_s = next((second for second, _ in begun if fault.began_s < second <= fault.ended_s), None)
            first = [one for second, one in begun if second == at_s]
            after_s = None if at_s is None else at_s - fault.began_s
            total.outcomes.append(Outcome(fault, run.load[0], _slowdown(run, fault), after_s, first))
        total.false += [
            (second, one)
            for second, one in begun
            if not any(f.began_s < second <= f.ended_s + FADING_S and one.node in (f.node, None) for f in faults)
        ]
    return total


def _beginnings(run: Run, model: DecisionTree) -> Iterator[tuple[int, Finding]]:
    nodes, lasting = run.nodes, set[object]()
    for second in run.seconds:
        findings = diagnose_cluster(nodes, second, is_present=False, model=model).findings
        yield from ((second, one) for one in findings if (one.node, one.cause) not in lasting)
        lasting = {(one.node, one.cause) for one in findings}


def _slowdown(run: Run, fault: Event) -> float:
    def typical_s(first_s: float, last_s: float) -> float:
        return median([latency for second, latency in run.latencies.items() if first_s <= second < last_s] or [0.0])

    calm_s = typical_s(fault.began_s - 9, fault.began_s - 1)
    worst_s = max(typical_s(second, second + 3) for second in range(int(fault.began_s), int(fault.ended_s) - 3))
    return worst_s / calm_s if calm_s else 0.0


def line(name: str, outcomes: Sequence[Outcome], false: object = "") -> str:
    """A row of the table, in Markdown."""
    times = sorted(one.after_s for one in outcomes if one.after_s is not None)
    counts = [len(outcomes), len(times), sum(one.is_node_right for one in outcomes)]
    counts.append(sum(one.is_cause_right for one in outcomes))
    speed = f"{median(times):.1f} | {times[-(len(times) // 20) - 1]:.1f}" if times else "- | -"
    return f"| {name} | {' | '.join(map(str, counts))} | {speed} | {false} |"


def table(found: Score) -> Iterator[str]:
    yield "| | faults | found | right node | right cause | median s | p95 s | false findings |"
    yield "| --- |" + " ---: |" * 7
    outcomes = found.outcomes
    yield line("all", outcomes, len(found.false))
    yield line("of these: payments 3 times slower", [one for one in outcomes if one.slowdown >= SLOWDOWN_MIN])
    yield line("five nodes", [one for one in outcomes if one.nodes == 5])
    for way in sorted({one.event.what for one in outcomes}):
        yield line(way, [one for one in outcomes if one.event.what == way])


def _apart(job: Callable[[], None]) -> None:
    process = multiprocessing.get_context("spawn").Process(target=job)
    process.start()
    process.join()
    if process.exitcode:
        raise SystemExit(f"a run failed with exit code {process.exitcode}; run this again to repeat it")


def _calm(path: Path, minutes: float) -> int:
    _apart(partial(record_calm, path, minutes))
    run = load_run(path)
    handovers, events = unasked_handovers(run), Counter(event.what for event in run.events)
    print(f"{len(run.seconds) / 60:.1f} minutes, {run.examinations:,} examinations, events: {dict(events)}")
    print(f"findings: {len(run.findings)}, changes of leader that no restart explains: {len(handovers)}")
    for time_s, finding in run.findings:
        print(f"after {time_s - run.seconds[0]:.0f} s: {finding.title}. {finding.evidence}")
    return int(bool(run.findings or handovers))


def _train(training: list[Path], held_out: list[Path], table_path: Path) -> None:
    taught, tested = list(map(load_run, training)), list(map(load_run, held_out))
    model = fit([row for run in taught for row in rows_of(run)])
    encoded = msgspec.json.format(msgspec.json.encode(model), indent=1)
    Path(raftpay.health.__file__).with_name("model.json").write_bytes(encoded + b"\n")
    lines = [
        f"{name}: {len(runs)} runs, {sum(len(run.seconds) for run in runs) / 60:.0f} minutes, "
        f"{sum(bool(event.node) for run in runs for event in run.events)} faults of one node, "
        f"{sum(bool(event.cause) and not event.node for run in runs for event in run.events)} of all nodes alike, "
        f"{sum(event.cause is None for run in runs for event in run.events)} harmless events.  "
        for name, runs in (("Training", taught), ("Held out", tested))
    ]
    table_path.write_text("\n".join([*lines, "", *table(score(tested, model)), ""]))
    print(table_path.read_text())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.doctor.training", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("bench-out/doctor"), help="the folder of the runs")
    parser.add_argument("--training", type=int, default=15, metavar="RUNS", help="of 7 minutes each")
    parser.add_argument("--held-out", type=int, default=9, metavar="RUNS", help="of 9 minutes each")
    parser.add_argument("--jobs", type=int, default=3, help="clusters side by side")
    parser.add_argument("--calm", type=float, metavar="MINUTES")
    asked = parser.parse_args()
    asked.out.mkdir(parents=True, exist_ok=True)
    if asked.calm is not None:
        return _calm(asked.out / "calm.run", asked.calm)
    training = [asked.out / f"training-{number}.run" for number in range(asked.training)]
    held_out = [asked.out / f"held-out-{number}.run" for number in range(asked.held_out)]
    jobs = [
        partial(record_run, path, number, is_held_out=paths is held_out)
        for paths in (training, held_out)
        for number, path in enumerate(paths)
        if not path.exists()
    ]
    with ThreadPoolExecutor(asked.jobs) as pool:
        list(pool.map(_apart, jobs))
    if training and held_out:
        _train(training, held_out, asked.out / "table.md")
    return 0


if __name__ == "__main__":
    sys.exit(main())
