"""The result of a demo: the figures of the failover and the proof, for result.json and for the tables.

`conclude` computes them; it is pure. Field names are part of the file's format: add new ones, never change any.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from raftpay.admin.check import ClusterCheck
from raftpay.lab.charts.timeline import (
    Ack,
    ChartMark,
    MarkKind,
    Series,
    TimeSpan,
    bucket_for,
    failover_gap,
    longest_gap,
    percentile,
    rate,
    throughput,
)
from raftpay.lab.demo.failover import FailoverMoments
from raftpay.lab.demo.proof import Proof
from raftpay.lab.drills.verification import DrillFinding
from raftpay.ledger import CurrencyTotals

FORMAT_VERSION: Final = 1
# About as many steps as the SVG can show.
_BUCKETS_MAX: Final = 120


class DemoSetting(Struct, frozen=True):
    """The options. batch: payments per request. workers: processes that paid."""

    nodes: int
    payments: int
    accounts: int
    seed: int
    workers: int
    batch: int
    processors: int


class FailoverTimes(Struct, frozen=True):
    """The failover. Times are seconds since the first acknowledgement; None if it did not happen.

    silence: the longest gap around the kill and the election.
    """

    killed: str
    killed_term: int
    killed_s: float
    elected: str
    elected_term: int
    elected_s: float
    started_s: float
    caught_up_s: float
    paid_s: float
    silence: TimeSpan | None


class Rates(Struct, frozen=True):
    """Payments acknowledged per second. during: from the kill until the node had caught up, silence included."""

    overall: float | None
    before: float | None
    during: float | None
    after: float | None


class Latency(Struct, frozen=True):
    """Of batches, in milliseconds, all attempts included; without those that waited for the workers to start."""

    p50_ms: float | None
    p99_ms: float | None
    max_ms: float | None


class DemoResult(Struct, frozen=True):
    """Everything. longest_gap: between any two successive acknowledgements of the whole run."""

    is_good: bool
    setting: DemoSetting
    began_at: str
    failover: FailoverTimes
    longest_gap: TimeSpan | None
    longest_gap_ms: float | None
    payments_per_s: Rates
    batch_latency: Latency
    acknowledged: int
    refused: int
    refused_expected: int
    lost: int
    altered: int
    doubled: int
    findings: list[DrillFinding]
    books: list[CurrencyTotals]
    digests: dict[str, str]
    applied_index: int
    marks: list[ChartMark]
    throughput: Series
    format_version: int = FORMAT_VERSION


@dataclass(frozen=True, slots=True)
class DemoObservations:
    """What was observed. acks, moments: by the monotonic clock. began_at: the wall clock at the start, ISO 8601."""

    setting: DemoSetting
    began_at: str
    acks: Sequence[Ack]
    moments: FailoverMoments
    refused: int
    refused_expected: int


def conclude(story: DemoObservations, proof: Proof, ledger_check: ClusterCheck) -> DemoResult:
    """Compute the figures. Time begins with the first acknowledgement; before that, workers were starting."""
    start_at = min(ack.at_s for ack in story.acks)
    acks = [Ack(ack.at_s - start_at, ack.payments, ack.latency_s) for ack in story.acks]
    failover = _failover(story.moments, acks, start_at)
    marks = _marks(failover)
    end_s = max(mark.at_s for mark in marks)
    gap = longest_gap(acks)
    findings = [_took_over(failover), *proof.findings]
    return DemoResult(
        is_good=all(finding.is_good for finding in findings),
        setting=story.setting,
        began_at=story.began_at,
        failover=failover,
        longest_gap=gap,
        longest_gap_ms=None if gap is None else gap.length_s * 1000,
        payments_per_s=_rates(acks, failover),
        batch_latency=_latency(acks),
        acknowledged=sum(ack.payments for ack in acks) - story.refused,
        refused=story.refused,
        refused_expected=story.refused_expected,
        lost=proof.lost,
        altered=proof.altered,
        doubled=proof.doubled,
        findings=findings,
        books=next((node.totals.totals for node in ledger_check.nodes if node.totals is not None), []),
        digests=ledger_check.digests,
        applied_index=ledger_check.index,
        marks=marks,
        throughput=throughput(acks, bucket_s=bucket_for(end_s, buckets_max=_BUCKETS_MAX), end_s=end_s),
    )


def _failover(moments: FailoverMoments, acks: Sequence[Ack], start_at: float) -> FailoverTimes:
    killed_s, elected_s = moments.killed_at - start_at, moments.elected_at - start_at
    return FailoverTimes(
        killed=moments.killed,
        killed_term=moments.term_before,
        killed_s=killed_s,
        elected=moments.elected,
        elected_term=moments.term,
        elected_s=elected_s,
        started_s=moments.started_at - start_at,
        caught_up_s=moments.caught_up_at - start_at,
        paid_s=max(ack.at_s for ack in acks),
        silence=failover_gap(acks, killed_s=killed_s, elected_s=elected_s),
    )


def _marks(failover: FailoverTimes) -> list[ChartMark]:
    return [
        ChartMark(MarkKind.KILLED, failover.killed_s, f"{failover.killed} killed"),
        ChartMark(MarkKind.ELECTED, failover.elected_s, f"{failover.elected} elected"),
        ChartMark(MarkKind.STARTED, failover.started_s, f"{failover.killed} started"),
        ChartMark(MarkKind.CAUGHT_UP, failover.caught_up_s, f"{failover.killed} caught up"),
        ChartMark(MarkKind.PAID, failover.paid_s, "all paid"),
    ]


def _took_over(failover: FailoverTimes) -> DrillFinding:
    is_good = failover.elected != failover.killed and failover.elected_term > failover.killed_term
    found = f"{failover.killed} led in term {failover.killed_term}, {failover.elected} in term {failover.elected_term}"
    return DrillFinding("another node took over", is_good, found)


def _rates(acks: Sequence[Ack], failover: FailoverTimes) -> Rates:
    back_s = min(failover.caught_up_s, failover.paid_s)
    return Rates(
        overall=rate(acks, TimeSpan(0.0, failover.paid_s)),
        before=rate(acks, TimeSpan(0.0, failover.killed_s)),
        during=rate(acks, TimeSpan(failover.killed_s, back_s)),
        after=rate(acks, TimeSpan(back_s, failover.paid_s)),
    )


def _latency(acks: Sequence[Ack]) -> Latency:
    # Batches handed out before anything was answered had to wait for the workers to start.
    latencies = [ack.latency_s * 1000 for ack in acks if ack.at_s - ack.latency_s > 0]
    return Latency(percentile(latencies, 0.5), percentile(latencies, 0.99), max(latencies, default=None))
