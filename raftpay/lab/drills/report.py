"""The report of a drill: what an auditor asks, measured.

`conclude` makes it of what was observed. Field names are part of the file's format: add new ones, never change any.
"""

import datetime
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

import raftpay
from raftpay.lab.charts.timeline import (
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
from raftpay.lab.drills.load import Payers
from raftpay.lab.drills.verification import DrillFinding, LedgerSize

FORMAT_VERSION: Final = 1
_BUCKETS_MAX: Final = 200


class RecoveryTimes(Struct, frozen=True, kw_only=True):
    """Seconds from the disaster until … None: not part of this drill.

    detected_s: a program that watches the cluster noticed. decided_s: the recovery was begun.
    restored_s: the cluster answered again. first_payment_s: the next payment was acknowledged.
    redundant_s: as many copies of the books as before.
    """

    detected_s: float | None = None
    decided_s: float | None = None
    restored_s: float | None = None
    first_payment_s: float | None = None
    redundant_s: float | None = None


class PaymentSums(Struct, frozen=True):
    """How many, and their sums by currency in minor units."""

    count: int
    sums: dict[str, int]


class InjectedFault(Struct, frozen=True):
    """One fault. node: whom it hit. lasted: from the strike until everything was mended. silence_s: the longest time
    without an acknowledgement around it.
    """

    kind: str
    node: str
    lasted: TimeSpan
    silence_s: float


class GrayCase(Struct, frozen=True, kw_only=True):
    """One sick node. Times are seconds from when it fell sick; None if that did not happen.

    kind, role: what ailed it, and whether it led. sickness: in words. lasted: for so long it was sick.
    detected_s: the doctor had any new finding. diagnosed_s: it named this node and the right cause.
    handed_over_s: another node led. healed_s: a payer's p50 was within twice the calm one again; 0 if it stayed so.
    before_ms, during_ms, after_ms: that p50 while calm, until it was healed, and at the end with the node still sick.
    wrong: findings before the sickness, and about other nodes.
    """

    kind: str
    role: str
    node: str
    sickness: str
    lasted: TimeSpan
    detected_s: float | None
    diagnosed_s: float | None
    handed_over_s: float | None
    leader_changes: int
    healed_s: float | None
    before_ms: float | None
    during_ms: float | None
    after_ms: float | None
    wrong: list[str]

    @property
    def name(self) -> str:
        return f"{self.kind} on the {self.role}"


class DrillReport(Struct, frozen=True, kw_only=True):
    """Everything. Times in seconds count from the first acknowledgement, or from the disaster if that came
    first, but for those in `recovery`.

    drill: its name on the command line. scope: on what it ran. is_live: whether that was a cluster in use.
    began_at: ISO 8601. release: of raftpay.
    outage_s: how long nobody could pay: the longest time without an acknowledgement, around the disaster if there was
        one.
    at_risk: payments that the disaster caught unanswered, or not yet safe. lost: payments that had been acknowledged
        and were not in the books afterwards. lost_age_s: how long before the disaster the oldest of them was
        acknowledged; 0 if none was lost.
    target: the URL of the backup, "" if the drill used none. operator, host: who ran it, and on which machine.
    ledger: at the disaster, or at the end where there are many; None if the drill did not get so far.
    cases, p50_ms: only of the drill gray; a payer's p50 in each second, None if nothing was answered.
    """

    drill: str
    scope: str
    is_live: bool
    cluster_id: str
    nodes: int
    began_at: str
    seconds: float
    is_good: bool
    findings: list[DrillFinding]
    recovery: RecoveryTimes | None = None
    strikes: list[InjectedFault] = []
    cases: list[GrayCase] = []
    p50_ms: list[float | None] = []
    acknowledged: int
    at_risk: PaymentSums
    lost: PaymentSums
    lost_age_s: float = 0.0
    outage_s: float
    marks: list[ChartMark]
    bands: list[Band]
    payments: Series
    target: str = ""
    operator: str = ""
    host: str = ""
    ledger: LedgerSize | None = None
    release: str = raftpay.__version__
    format_version: int = FORMAT_VERSION


@dataclass(slots=True)
class DrillLog:
    """What a drill observes on its way. All moments are by the monotonic clock.

    step: how many payments clients make between two events. cases: their times count from the first of `acks`, at 0.
    moments: by the names of the fields of `RecoveryTimes`, without `_s`. struck_at: the disaster; None where there are many.
    """

    drill: str
    scope: str
    cluster_id: str = ""
    nodes: int = 3
    is_live: bool = False
    step: int = 500
    began: datetime.datetime = field(default_factory=lambda: datetime.datetime.now(tz=datetime.UTC))
    struck_at: float | None = None
    disaster: str = ""
    moments: dict[str, float] = field(default_factory=dict)
    strikes: list[InjectedFault] = field(default_factory=list)
    cases: list[GrayCase] = field(default_factory=list)
    acks: list[Ack] = field(default_factory=list)
    findings: list[DrillFinding] = field(default_factory=list)
    at_risk: PaymentSums = field(default_factory=lambda: PaymentSums(0, {}))
    lost: PaymentSums = field(default_factory=lambda: PaymentSums(0, {}))
    lost_age_s: float = 0.0
    target: str = ""
    operator: str = ""
    host: str = ""
    ledger: LedgerSize | None = None


# The names below the picture, and the moments that end them.
_PHASES: Final = {
    "detected": "detected",
    "decided": "decided",
    "restored": "restored",
    "first_payment": "paying",
    "redundant": "redundant",
}


def conclude(drill_log: DrillLog) -> DrillReport:
    """Compute the figures."""
    acks = sorted(drill_log.acks, key=lambda ack: ack.at_s)
    starts = [ack.at_s for ack in acks[:1]] + ([] if drill_log.struck_at is None else [drill_log.struck_at])
    zero = min(starts, default=0.0)
    acks = [Ack(ack.at_s - zero, ack.payments, ack.latency_s) for ack in acks]
    recovery, marks, bands = None, list[ChartMark](), list[Band]()
    if (struck_at := drill_log.struck_at) is not None:
        since = {name: at - struck_at for name, at in drill_log.moments.items()}
        recovery = RecoveryTimes(**{f"{name}_s": since.get(name) for name in _PHASES})
        struck_s = struck_at - zero
        marks.append(ChartMark(MarkKind.KILLED, struck_s, drill_log.disaster))
        if (paid_s := recovery.first_payment_s) is not None:
            marks.append(ChartMark(MarkKind.CAUGHT_UP, struck_s + paid_s, "first payment"))
        bands = [
            Band(_PHASES[phase], [TimeSpan(struck_s, struck_s + after_s)])
            for phase, after_s in sorted(since.items(), key=lambda one: one[1])
        ]
    strikes = [
        InjectedFault(one.kind, one.node, TimeSpan(one.lasted.start_s - zero, one.lasted.end_s - zero), one.silence_s)
        for one in drill_log.strikes
    ]
    bands += [
        Band(kind, [one.lasted for one in strikes if one.kind == kind])
        for kind in dict.fromkeys(one.kind for one in strikes)
    ]
    bands += [
        Band(kind, [case.lasted for case in drill_log.cases if case.kind == kind])
        for kind in dict.fromkeys(case.kind for case in drill_log.cases)
    ]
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
        p50_ms=p50_by_second(acks) if drill_log.cases else [],
        acknowledged=sum(ack.payments for ack in acks),
        at_risk=drill_log.at_risk,
        lost=drill_log.lost,
        lost_age_s=drill_log.lost_age_s,
        outage_s=_outage_s(acks, marks),
        marks=marks,
        bands=bands,
        payments=throughput(acks, bucket_s=bucket_for(end_s, buckets_max=_BUCKETS_MAX), end_s=end_s),
        target=drill_log.target,
        operator=drill_log.operator,
        host=drill_log.host,
        ledger=drill_log.ledger,
    )


def _outage_s(acks: Sequence[Ack], marks: Sequence[ChartMark]) -> float:
    """marks: the disaster and the first payment after it, if there was one disaster."""
    if len(marks) == 2 and all(ack.at_s > marks[0].at_s for ack in acks[:1]):
        # Nobody paid in this cluster before.
        return marks[1].at_s - marks[0].at_s
    gap = gap_around(acks, TimeSpan(marks[0].at_s, marks[1].at_s)) if len(marks) == 2 else longest_gap(acks)
    return 0.0 if gap is None else gap.length_s


def payments(payers: Payers, numbers: Iterable[int]) -> PaymentSums:
    """Those of the payers with these numbers, added up."""
    amounts = [payers.transfer(number).amount or 0 for number in numbers]
    return PaymentSums(len(amounts), {payers.currency: sum(amounts)} if amounts else {})
