"""Replays runs through the whole doctor, second by second, and counts what it got right.

A fault is found by the first new finding while it lasts. Node and cause are right only if they are so in every finding
of that second. A false finding is one that begins while nothing is injected or fading, or that blames another node.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from bench.doctor.runs import FADING_S, Event, Run
from raftpay.health.diagnosis import diagnose_cluster
from raftpay.health.findings import Finding
from raftpay.health.model import DecisionTree

SLOWDOWN_MIN: Final = 3.0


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

    @property
    def mistakes(self) -> int:
        return len(self.false) + sum(not (one.is_node_right and one.is_cause_right) for one in self.outcomes)


def score(runs: Iterable[Run], model: DecisionTree) -> Score:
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


def table(scores: dict[str, Score], winner: str) -> Iterator[str]:
    yield "| | faults | found | right node | right cause | median s | p95 s | false findings |"
    yield "| --- |" + " ---: |" * 7
    for name, found in scores.items():
        yield line(f"**{name}**" if name == winner else name, found.outcomes, len(found.false))
    outcomes = scores[winner].outcomes
    yield line("of these: payments 3 times slower", [one for one in outcomes if one.slowdown >= SLOWDOWN_MIN])
    yield line("five nodes", [one for one in outcomes if one.nodes == 5])
    for way in sorted({one.event.what for one in outcomes}):
        yield line(way, [one for one in outcomes if one.event.what == way])
