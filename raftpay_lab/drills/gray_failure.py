"""Implements `raftpay drill gray`, which slows one node down and times the cluster's diagnosis and recovery.

Each case is one kind of slowdown on the leader or on a follower, and the node stays slow until the case ends. Each case
uses a new cluster, because a cluster that remembers a slow node is slower to hand over leadership. The diagnosis is
that of `raftpay doctor`, which is not told the cause.

A *gray failure* is a node that still answers, but badly. Here a case is *calm* before the slowdown and *sick* during
it, and payments are *well* or *healed* once their latency is back to normal.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Final

from raftpay.admin.discovery import survey_cluster
from raftpay.admin.doctor import ANSWER_TIMEOUT_S, observe
from raftpay.health.diagnosis import diagnose_cluster
from raftpay.health.findings import Cause, Diagnosis
from raftpay.local.cluster import LocalCluster
from raftpay.local.sickness import USUAL, Sickness
from raftpay_lab.charts.timeline import Ack, TimeSpan, p50_by_second, pace
from raftpay_lab.drills.cluster_loss import nodes_of
from raftpay_lab.drills.load import Payers
from raftpay_lab.drills.report import DrillLog, GrayCase, PaymentSums, payments
from raftpay_lab.drills.verification import DrillFinding, LedgerSize, LedgerVerdict, finding, ledger_size, verify_ledger

# Maps each option of `raftpay local slow` to its slowdown, and to the cause that the diagnosis must name.
SICKNESSES: Final = {
    "disk": (Sickness(disk_ms=USUAL.disk_ms), Cause.SLOW_DISK),
    "cpu": (Sickness(cpu_percent=USUAL.cpu_percent), Cause.STARVED_CPU),
    "link": (Sickness(link_ms=USUAL.link_ms), Cause.SLOW_LINK),
    "loss": (Sickness(loss_percent=USUAL.loss_percent), Cause.LOSSY_LINK),
}
ROLES: Final = ("leader", "follower")
# Diagnosis and recovery must each take at most this long. The drill waits longer, to report by how much one missed.
LIMIT_S: Final = 30.0
_MEASURE_TIMEOUT_S: Final = 60.0
# Payments have recovered once their p50 latency stays at most _WELL_FACTOR times its earlier value for _WELL_S seconds.
_WELL_FACTOR: Final = 2
_WELL_S: Final = 3
# The p50 latencies before and after the slowdown are each measured over this many seconds.
_MEASURED_S: Final = 5.0
_ASK_EVERY_S: Final = 0.5
# The load needs this many concurrent payers to keep up _PER_S even when each payment takes 300 ms.
_PAYERS: Final = 64
_PER_S: Final = 200


@dataclass(frozen=True, slots=True)
class GrayOptions:
    kinds: Sequence[str]
    roles: Sequence[str]
    nodes: int
    # How long clients pay before the node is slowed down.
    calm_s: float
    # The minimum time for which the node is slow before the final measurement.
    sick_s: float


@dataclass(slots=True)
class _Rounds:
    """Polls the diagnosis of `raftpay doctor`, and records by the monotonic clock when its findings first appear."""

    cluster: LocalCluster
    payers: Payers
    # The latest leader that the diagnosis has named.
    leader: str
    # The time at which each pair of node and cause was first reported. The node None means the whole cluster.
    said: dict[tuple[str | None, str], float] = field(default_factory=dict)
    # The times at which a change of leader was seen.
    leaders: list[float] = field(default_factory=list)

    def poll_for(self, seconds: float, *, until: Callable[[], bool] = lambda: False) -> None:
        """Diagnose the cluster again and again for `seconds`, or until `until` returns true."""
        end_s = time.monotonic() + seconds
        while (remaining_s := end_s - time.monotonic()) > 0 and not until():
            time.sleep(min(remaining_s, _ASK_EVERY_S))
            self.payers.check()
            diagnosis = diagnose(nodes_of(self.cluster))
            now_s = time.monotonic()
            for reported in diagnosis.findings:
                self.said.setdefault((reported.node, reported.cause), now_s)
            if diagnosis.leader not in (None, self.leader):
                self.leader = str(diagnosis.leader)
                self.leaders.append(now_s)


def drill_gray(options: GrayOptions, folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Run the gray-failure drill, with a new cluster in this folder for each pair of slowdown and role."""
    verdicts: list[LedgerVerdict] = []
    for kind, role in product(options.kinds, options.roles):
        say(f"{kind}, {role}: {SICKNESSES[kind][0]}")
        with LocalCluster(folder / f"{kind}-{role}", nodes=options.nodes) as cluster:
            leader = cluster.wait_ready()
            with Payers(cluster.addresses, per_s=_PER_S, tasks=_PAYERS, batch=1) as payers:
                payers.wait_for_more(1)
                # Shift the times so that the chart leaves out the pause between two clusters.
                shift_s = (drill_log.acks[-1].at_s if drill_log.acks else 0.0) - payers.acks[0].at_s
                drill_log.cases.append(_case(kind, role, options, _Rounds(cluster, payers, leader), shift_s))
                cluster.cure(drill_log.cases[-1].node)
                payers.finish()
            drill_log.acks += [Ack(ack.at_s + shift_s, ack.payments, ack.latency_s) for ack in payers.acks]
            verdicts.append(verify_ledger(nodes_of(cluster), payers))
            _add_cluster_totals(drill_log, payments(payers, verdicts[-1].missing), ledger_size(cluster.addresses[0]))
            cluster.kill_all()
    drill_log.findings += findings_of(drill_log.cases)
    # Every case's verdict has the same claims in the same order. Report each claim once, for all cases together.
    for findings_per_case in zip(*(verdict.findings for verdict in verdicts), strict=True):
        wrong = [
            f"{case.name}: {check.found}"
            for case, check in zip(drill_log.cases, findings_per_case, strict=True)
            if not check.is_good
        ]
        drill_log.findings.append(finding(findings_per_case[0].claim, wrong, "in every case"))


def _case(kind: str, role: str, options: GrayOptions, rounds: _Rounds, shift_s: float) -> GrayCase:
    """Run one case: watch the calm cluster, slow a node down, wait for diagnosis and recovery, and measure again.

    `shift_s` is added to monotonic times to place the case on the time axis of the drill's chart.
    """
    (sickness, cause) = SICKNESSES[kind]
    acks = rounds.payers.acks
    rounds.poll_for(options.calm_s)
    reported_while_calm = rounds.said
    rounds.said = {}
    rounds.leaders = []
    node = next(name for name in rounds.cluster.names if (name == rounds.leader) == (role == "leader"))
    sick_at = time.monotonic()
    rounds.cluster.slow(node, sickness)
    before_ms = pace(acks, TimeSpan(sick_at - _MEASURED_S, sick_at)).p50_ms

    def healed_s() -> float | None:
        return first_well_s(acks, sick_at, _WELL_FACTOR * (before_ms or 0.0))

    rounds.poll_for(options.sick_s)
    rounds.poll_for(
        _MEASURE_TIMEOUT_S - options.sick_s, until=lambda: (node, cause) in rounds.said and healed_s() is not None
    )
    after_at = time.monotonic()
    rounds.poll_for(_MEASURED_S)
    after = TimeSpan(after_at, time.monotonic())
    reported_after_s = {pair: time_s - sick_at for pair, time_s in rounds.said.items()}
    return GrayCase(
        kind=kind,
        role=role,
        node=node,
        sickness=str(sickness),
        lasted=TimeSpan(sick_at + shift_s, after.end_s + shift_s),
        detected_s=min(
            (
                time_s
                for pair, time_s in reported_after_s.items()
                if pair == (node, cause) or pair not in reported_while_calm
            ),
            default=None,
        ),
        diagnosed_s=reported_after_s.get((node, cause)),
        handed_over_s=rounds.leaders[0] - sick_at if rounds.leaders else None,
        leader_changes=len(rounds.leaders),
        healed_s=healed_s(),
        before_ms=before_ms,
        during_ms=pace(acks, TimeSpan(sick_at, sick_at + (healed_s() or after_at - sick_at))).p50_ms,
        after_ms=pace(acks, after).p50_ms,
        wrong=[
            f"{reported_node or 'the cluster'} {reported_cause} while calm"
            for reported_node, reported_cause in reported_while_calm
        ]
        + [
            f"{reported_node} {reported_cause}"
            for reported_node, reported_cause in reported_after_s
            if reported_node not in (None, node)
        ],
    )


def first_well_s(acks: Sequence[Ack], sick_at: float, p50_ms_max: float) -> float | None:
    """Return the whole seconds from `sick_at` until the p50 latency stayed at most `p50_ms_max` for _WELL_S seconds.

    The result is 0 if the latency was that low from the start, and None if it has not recovered yet.
    """
    later_acks = [Ack(ack.at_s - sick_at, ack.payments, ack.latency_s) for ack in acks if ack.at_s > sick_at]
    # Drop the last second, because it is still incomplete.
    are_well = [p50_ms is not None and p50_ms <= p50_ms_max for p50_ms in p50_by_second(later_acks)[:-1]]
    start_seconds = range(len(are_well) - _WELL_S + 1)
    return next((float(first) for first in start_seconds if all(are_well[first : first + _WELL_S])), None)


def _add_cluster_totals(drill_log: DrillLog, lost: PaymentSums, size: LedgerSize) -> None:
    """Add the losses and the ledger size of one more cluster to the drill's totals."""
    sums = {currency: drill_log.lost.sums.get(currency, 0) + amount for currency, amount in lost.sums.items()}
    drill_log.lost = PaymentSums(drill_log.lost.count + lost.count, drill_log.lost.sums | sums)
    before = drill_log.ledger or LedgerSize(0, 0)
    drill_log.ledger = LedgerSize(before.accounts + size.accounts, before.transfers + size.transfers)


def findings_of(cases: Sequence[GrayCase]) -> Iterator[DrillFinding]:
    """Yield the drill's three findings: the diagnosis was in time, blamed nothing healthy, and payments recovered."""

    def is_late(after_s: float | None) -> bool:
        return after_s is None or after_s > LIMIT_S

    def is_slow(case: GrayCase) -> bool:
        return case.after_ms is None or case.after_ms > _WELL_FACTOR * (case.before_ms or 0.0)

    late = [case.name for case in cases if is_late(case.diagnosed_s)]
    yield finding(f"the doctor names the node and the cause within {LIMIT_S:g} s", late, "in every case")
    wrong = [f"{case.name}: {false_finding}" for case in cases for false_finding in case.wrong]
    yield finding("the doctor blames nothing healthy", wrong, "no finding while calm, and none about another node")
    slow = [case.name for case in cases if is_late(case.healed_s) or is_slow(case)]
    yield finding(f"a payer's p50 is back within twice the calm one after {LIMIT_S:g} s", slow, "in every case")


def diagnose(addresses: Mapping[str, str]) -> Diagnosis:
    """Query the nodes once and diagnose the cluster's health. `addresses` has their client addresses by name."""
    # `observe` fetches the nodes' measurements. Its None is the certificate, as the drill's clusters have no TLS.
    return diagnose_cluster(observe(survey_cluster(addresses, timeout_s=ANSWER_TIMEOUT_S), None), time.time())
