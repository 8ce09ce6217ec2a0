"""Defines the report of a drill, with the figures that an auditor asks for, and computes it from a `DrillLog`.

The field names of the Structs are part of the format of report.json: add new fields, but never rename one.

A drill fills a `DrillLog` while it runs. Afterwards runner.py calls `conclude`, which turns the log into a
`DrillReport`. A *strike* is one injected fault, and a *finding* is the outcome of one check, whether it passed or
failed. *RTO* is the time without payments, and *RPO* is the age of the oldest payment that was lost.
"""

import datetime
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

import raftpay
from raftpay.local.timeline import ACTION, ClusterEvent, event_order
from raftpay_lab.charts.throughput_chart import LABELS_MAX
from raftpay_lab.charts.timeline import (
    Ack,
    Band,
    ChartMark,
    MarkKind,
    Series,
    TimeSpan,
    bucket_for,
    gap_around,
    longest_gap,
    p50_by_second,
    throughput,
)
from raftpay_lab.drills.load import Payers
from raftpay_lab.drills.verification import DrillFinding, LedgerSize

FORMAT_VERSION: Final = 1
# If the ledger could not be read at all, the report gets a failed finding with this text as its claim.
NOT_CHECKED: Final = "the ledger could be checked"
# The chart of payments per second has at most this many time buckets.
_BUCKETS_MAX: Final = 200


class RecoveryTimes(Struct, frozen=True, kw_only=True):
    """The seconds from the disaster to each step of the recovery. A step that the drill does not include is None."""

    # The time until a program that monitors the cluster noticed the disaster.
    detected_s: float | None = None
    # The time until the recovery was started.
    decided_s: float | None = None
    # The time until the cluster answered again.
    restored_s: float | None = None
    # The time until the next payment was acknowledged.
    first_payment_s: float | None = None
    # The time until the ledger had as many copies as before.
    redundant_s: float | None = None


class PaymentSums(Struct, frozen=True):
    """A number of payments, and their total amount by currency in minor units."""

    count: int
    sums: dict[str, int]


class InjectedFault(Struct, frozen=True):
    """One fault that a drill injected, and the outage that it caused."""

    kind: str
    node: str
    # The period from the injection until everything was repaired.
    lasted: TimeSpan
    # The longest time without an acknowledged payment, during or right around the fault.
    silence_s: float


class GrayCase(Struct, frozen=True, kw_only=True):
    """The measurements for one slowed node in `raftpay drill gray`.

    Times are in seconds since the slowdown began, or None if the event never happened.
    """

    kind: str
    # Whether the slowed node was the leader or a follower.
    role: str
    node: str
    # Describes the slowdown in words.
    sickness: str
    lasted: TimeSpan
    # The time until `raftpay doctor` reported any new finding.
    detected_s: float | None
    # The time until `raftpay doctor` named this node and the right cause.
    diagnosed_s: float | None
    # The time until another node became the leader.
    handed_over_s: float | None
    leader_changes: int
    # The time until the p50 latency was back within twice its baseline, or 0 if it never rose that far.
    healed_s: float | None
    # The p50 latency before the slowdown, from the slowdown until recovery, and at the end with the node still slow.
    before_ms: float | None
    during_ms: float | None
    after_ms: float | None
    # The false findings of `raftpay doctor`: any that it reported before the slowdown, or about another node.
    wrong: list[str]

    @property
    def name(self) -> str:
        return f"{self.kind} on the {self.role}"


class ZoneCase(Struct, frozen=True, kw_only=True):
    """The measurements for one fault of one zone in `raftpay drill zones`."""

    zone: str
    kind: str
    # Whether the backup target was unreachable during the fault too.
    is_store_away: bool
    lasted: TimeSpan
    # The RTO: the longest time for which a payment of each caller waited for its acknowledgement.
    python_wait_s: float
    http_wait_s: float
    # The p50 latency of the Python caller in the second half of the fault.
    during_ms: float | None
    # The longest wait of either caller while the zone, and the leadership with it, came back.
    return_wait_s: float
    # The RPO: how many acknowledged payments were lost, and how old the oldest was. None if that was not checked.
    lost: int | None = None
    lost_age_s: float | None = None


class DistanceCost(Struct, frozen=True, kw_only=True):
    """The speed of the healthy cluster in `raftpay drill zones`, with delayed links and without."""

    # The p50 latency of one payment at a time.
    single_ms: float
    undelayed_single_ms: float
    # The payments per second of this many callers on one client.
    callers: int
    callers_per_s: float
    undelayed_callers_per_s: float
    # By how much the median message was delayed for longer than it should have been.
    link_error_ms: float
    # The p90 latency of a balance with delays, for new clients with all addresses and with only that of the leader.
    balance_ms: float = 0.0
    leader_balance_ms: float = 0.0


class WebhookCounts(Struct, frozen=True, kw_only=True):
    """Counts the payments that a webhook receiver was told of."""

    received: int
    lost: int
    # A payment is doubled if it came in two different events. A repeat is the same event delivered again, which the
    # receiver recognises by the event's id.
    doubled: int
    repeated: int


class DrillReport(Struct, frozen=True, kw_only=True):
    """The complete report of a drill, as it is written to report.json.

    Times in seconds count from the first acknowledged payment, or from the disaster if that came first. The times in
    `recovery` always count from the disaster.
    """

    # The drill's name on the command line.
    drill: str
    # A sentence that says what the drill did.
    scope: str
    # Whether the drill ran on a cluster in use, rather than on a test cluster.
    is_live: bool
    cluster_id: str
    nodes: int
    # The start time, in ISO 8601 format.
    began_at: str
    seconds: float
    # Whether every check in `findings` passed.
    is_good: bool
    findings: list[DrillFinding]
    # None unless the drill has one moment of disaster to count from. Drills with many faults list them in `strikes`, or
    # in `cases` for the gray-failure drill.
    recovery: RecoveryTimes | None = None
    strikes: list[InjectedFault] = []
    cases: list[GrayCase] = []
    # Only `raftpay drill zones` fills these three.
    zone_cases: list[ZoneCase] = []
    distance: DistanceCost | None = None
    webhooks: WebhookCounts | None = None
    # The p50 latency of each second, or None for a second without answers. Only the gray-failure drill fills this.
    p50_ms: list[float | None] = []
    acknowledged: int
    # The payments that were unanswered, or not yet safely stored, when the disaster struck.
    at_risk: PaymentSums
    # The payments that were acknowledged but missing from the ledger afterwards.
    lost: PaymentSums
    # How long before the disaster the oldest lost payment was acknowledged, or 0 if none was lost.
    lost_age_s: float = 0.0
    # The time without an acknowledged payment: around the disaster if there was exactly one, else the longest gap.
    # With `zone_cases`, it is the longest wait of any caller.
    outage_s: float
    # The chart's data: labelled events, rows of periods below the plot, and the payments in each time bucket.
    marks: list[ChartMark]
    bands: list[Band]
    payments: Series
    # The URL of the backup, or "" if the drill used none.
    target: str = ""
    # Who ran the drill and on which machine, or "" if that was not recorded.
    operator: str = ""
    host: str = ""
    # The ledger's size at the disaster, or at the end of a drill with many faults. None if it was not measured.
    ledger: LedgerSize | None = None
    release: str = raftpay.__version__
    format_version: int = FORMAT_VERSION
    # Only `raftpay local load` fills `events` (its timeline) and `unchecked` (nodes down or behind at the end).
    events: list[ClusterEvent] = []
    unchecked: list[str] = []
    # Only `raftpay drill faults` fills this, with the number of calls of each kind that it checked for linearizability.
    checked_calls: dict[str, int] = {}

    @property
    def is_checked(self) -> bool:
        """Return False if the ledger could not be read, so that the drill has no verdict on it."""
        return all(finding.claim != NOT_CHECKED for finding in self.findings)


@dataclass(slots=True)
class DrillLog:
    """Collects what a drill observes while it runs. All moments come from the monotonic clock.

    Most fields without a comment are described at the `DrillReport` field of the same name.
    """

    drill: str
    scope: str
    cluster_id: str = ""
    nodes: int = 3
    is_live: bool = False
    # How many payments the drill waits for between its phases, such as before the disaster and after the recovery.
    step: int = 500
    began: datetime.datetime = field(default_factory=lambda: datetime.datetime.now(tz=datetime.UTC))
    # The moment of the disaster, or None in a drill with many faults.
    struck_at: float | None = None
    # The disaster's label in the chart, such as "all disks are lost".
    disaster: str = ""
    # The moment of each recovery step, keyed by the field name in `RecoveryTimes` without its `_s` suffix.
    moments: dict[str, float] = field(default_factory=dict)
    strikes: list[InjectedFault] = field(default_factory=list)
    # The cases of `raftpay drill gray`. Their times count from the first entry of `acks`, not by the monotonic clock.
    cases: list[GrayCase] = field(default_factory=list)
    zone_cases: list[ZoneCase] = field(default_factory=list)
    distance: DistanceCost | None = None
    webhooks: WebhookCounts | None = None
    acks: list[Ack] = field(default_factory=list)
    findings: list[DrillFinding] = field(default_factory=list)
    at_risk: PaymentSums = field(default_factory=lambda: PaymentSums(0, {}))
    lost: PaymentSums = field(default_factory=lambda: PaymentSums(0, {}))
    lost_age_s: float = 0.0
    target: str = ""
    operator: str = ""
    host: str = ""
    ledger: LedgerSize | None = None
    # Unlike the other moments, the times of these events come from the wall clock.
    events: list[ClusterEvent] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)
    checked_calls: dict[str, int] = field(default_factory=dict)


# Maps each step of a recovery to the label of its row below the chart.
_PHASES: Final = {
    "detected": "detected",
    "decided": "decided",
    "restored": "restored",
    "first_payment": "paying",
    "redundant": "redundant",
}


def conclude(drill_log: DrillLog) -> DrillReport:
    """Compute a drill's report from what the drill observed."""
    acks = sorted(drill_log.acks, key=lambda ack: ack.at_s)
    # The report's times count from the first acknowledgement or the disaster, whichever came first.
    first_moments = [ack.at_s for ack in acks[:1]] + ([] if drill_log.struck_at is None else [drill_log.struck_at])
    origin_s = min(first_moments, default=0.0)
    wall_origin_s = time.time() - time.monotonic() + origin_s
    events = [replace(item, time_s=item.time_s - wall_origin_s) for item in sorted(drill_log.events, key=event_order)]
    acks = [Ack(ack.at_s - origin_s, ack.payments, ack.latency_s) for ack in acks]
    recovery = None
    marks = list[ChartMark]()
    bands = list[Band]()
    if (struck_at := drill_log.struck_at) is not None:
        step_after_s = {name: at - struck_at for name, at in drill_log.moments.items()}
        recovery = RecoveryTimes(**{f"{name}_s": step_after_s.get(name) for name in _PHASES})
        struck_s = struck_at - origin_s
        # A mark's kind selects its colour and symbol. The kinds are named after the steps of the demo.
        marks.append(ChartMark(MarkKind.KILLED, struck_s, drill_log.disaster))
        if (paid_s := recovery.first_payment_s) is not None:
            marks.append(ChartMark(MarkKind.CAUGHT_UP, struck_s + paid_s, "first payment"))
        bands = [
            Band(_PHASES[phase], [TimeSpan(struck_s, struck_s + after_s)])
            for phase, after_s in sorted(step_after_s.items(), key=lambda item: item[1])
        ]
    strikes = [
        InjectedFault(
            item.kind, item.node, TimeSpan(item.lasted.start_s - origin_s, item.lasted.end_s - origin_s), item.silence_s
        )
        for item in drill_log.strikes
    ]
    zone_cases = [
        replace(item, lasted=TimeSpan(item.lasted.start_s - origin_s, item.lasted.end_s - origin_s))
        for item in drill_log.zone_cases
    ]
    waits_s = [max(item.python_wait_s, item.http_wait_s, item.return_wait_s) for item in zone_cases]
    bands += _fault_bands([*strikes, *drill_log.cases, *zone_cases])
    end_s = max([0.0, *(span.end_s for band in bands for span in band.spans), *(ack.at_s for ack in acks[-1:])])
    return DrillReport(
        drill=drill_log.drill,
        scope=drill_log.scope,
        is_live=drill_log.is_live,
        cluster_id=drill_log.cluster_id,
        nodes=drill_log.nodes,
        began_at=drill_log.began.isoformat(timespec="seconds"),
        seconds=(datetime.datetime.now(tz=datetime.UTC) - drill_log.began).total_seconds(),
        is_good=all(finding.is_good for finding in drill_log.findings),
        findings=drill_log.findings,
        recovery=recovery,
        strikes=strikes,
        cases=drill_log.cases,
        zone_cases=zone_cases,
        distance=drill_log.distance,
        webhooks=drill_log.webhooks,
        p50_ms=p50_by_second(acks) if drill_log.cases else [],
        acknowledged=sum(ack.payments for ack in acks),
        at_risk=drill_log.at_risk,
        lost=drill_log.lost,
        lost_age_s=drill_log.lost_age_s,
        outage_s=max(waits_s) if waits_s else _outage_s(acks, marks),
        marks=marks + _event_marks(events, end_s),
        bands=bands,
        payments=throughput(acks, bucket_s=bucket_for(end_s, buckets_max=_BUCKETS_MAX), end_s=end_s),
        target=drill_log.target,
        operator=drill_log.operator,
        host=drill_log.host,
        ledger=drill_log.ledger,
        events=events,
        unchecked=drill_log.unchecked,
        checked_calls=drill_log.checked_calls,
    )


def _event_marks(events: Sequence[ClusterEvent], end_s: float) -> list[ChartMark]:
    """Return chart marks for all the tester's actions, and for the elections too if there is room for their labels."""
    shown = [event for event in events if 0 <= event.time_s <= end_s]
    marks = [
        ChartMark(MarkKind.STARTED, shown_event.time_s, shown_event.text.partition(":")[0])
        for shown_event in shown
        if shown_event.kind == ACTION
    ]
    elected = [
        ChartMark(MarkKind.ELECTED, shown_event.time_s, f"{shown_event.node} elected")
        for shown_event in shown
        if shown_event.kind == "elected"
    ]
    return marks + elected if len(marks + elected) <= LABELS_MAX else marks


def _fault_bands(faults: Sequence[InjectedFault | GrayCase | ZoneCase]) -> list[Band]:
    """Return one row of the chart for each kind of fault, with the periods in which such a fault lasted."""
    kinds = dict.fromkeys(fault.kind for fault in faults)
    return [Band(kind, [fault.lasted for fault in faults if fault.kind == kind]) for kind in kinds]


def _outage_s(acks: Sequence[Ack], marks: Sequence[ChartMark]) -> float:
    """Return the outage's length. With a single disaster, `marks` has the disaster and the first payment after it."""
    if len(marks) == 2 and all(ack.at_s > marks[0].at_s for ack in acks[:1]):
        # No payment preceded the disaster, so the outage runs from the disaster to the first payment.
        return marks[1].at_s - marks[0].at_s
    gap = gap_around(acks, TimeSpan(marks[0].at_s, marks[1].at_s)) if len(marks) == 2 else longest_gap(acks)
    return 0.0 if gap is None else gap.length_s


def payments(payers: Payers, numbers: Iterable[int]) -> PaymentSums:
    """Return the count and the total amount of the payers' transfers with these numbers."""
    amounts = [payers.transfer(number).amount or 0 for number in numbers]
    return PaymentSums(len(amounts), {payers.currency: sum(amounts)} if amounts else {})
