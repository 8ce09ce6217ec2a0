"""Runs all health rules for one moment, drops findings that merely follow from other findings, and writes a summary."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftpay.health import availability_rules, resource_rules
from raftpay.health.anomaly_rules import slow_cluster, slow_nodes, unusual_refusals
from raftpay.health.conditions import CONDITIONS, STOPPED
from raftpay.health.findings import Cause, Diagnosis, Finding
from raftpay.health.model import WINDOW_S, DecisionTree, default_model
from raftpay.health.observations import ClusterMoment, ObservedNode
from raftpay.health.setup_notes import (
    catch_up_notes,
    journal_notes,
    leader_notes,
    margin_notes,
    quota_notes,
    zone_notes,
)

_RULES: Final = (
    availability_rules.find_unreachable,
    availability_rules.find_flapping,
    resource_rules.find_disk_problems,
    resource_rules.find_memory_problems,
    resource_rules.find_clock_problems,
    resource_rules.find_backup_problems,
    resource_rules.find_damage,
    resource_rules.find_expiring_certificates,
    unusual_refusals,
)
_ORDER: Final = {name: number for number, name in enumerate(CONDITIONS)}
_STEP_S: Final = 3.0


def diagnose_cluster(
    nodes: Sequence[ObservedNode],
    time_s: float,
    *,
    is_present: bool = True,
    grace_s: float = availability_rules.GRACE_S,
    lasting: Sequence[Finding] = (),
    model: DecisionTree | None = None,
) -> Diagnosis:
    """Diagnose the cluster at `time_s`, a time on the clock of the program that polled the nodes.

    Pass `is_present=False` for a past moment: the nodes' current statuses are then ignored, and only their recorded
    samples count. A node or leader that has been missing for less than `grace_s` is listed as pending, not as a
    finding. `lasting` is the previous diagnosis's findings, whose start times are reused. `model` replaces the default
    decision tree.
    """
    moment = ClusterMoment(nodes, time_s, is_present)
    absent = list(availability_rules.find_absences(moment))
    is_majority_down = any(one.cause is Cause.NODE_DOWN and one.effect == STOPPED for one in absent)
    pending = [one for one in absent if not is_majority_down and time_s - (one.since_s or 0.0) < grace_s]
    gone = {one.node for one in absent if one.cause is Cause.NODE_DOWN}
    slow = [one for one in slow_nodes(moment, model or default_model(), lasting) if one.node not in gone]
    findings = [one for one in absent if one not in pending] + (slow or list(slow_cluster(moment)))
    findings += [one for rule in _RULES for one in rule(moment)]
    explained = {one.node for one in slow} | {one.node for one in findings if one.cause is Cause.DISK_FILLING}
    findings += [one for one in availability_rules.find_lagging(moment) if one.node not in explained]
    known = {(one.node, one.condition) for one in findings}
    findings += [one for one in availability_rules.find_self_reported(moment) if (one.node, one.condition) not in known]
    if any(one.condition == "backup_stalled" for one in findings):
        findings = [one for one in findings if one.condition != "cannot_back_up"]
    findings.sort(key=lambda one: (one.effect != STOPPED, _ORDER[one.condition]))
    if forks := [one for one in findings if one.condition == "log_forked"]:
        # Advice for lesser findings, such as to rebuild a node that lags, could destroy the only copy of a payment.
        sentences = dict.fromkeys(one.evidence for one in forks)  # A node may repeat what another has reported.
        fork = replace(forks[0], evidence=" ".join(sentences))
        findings = [fork, *(one for one in findings if one.effect == STOPPED)]
    leader = moment.leader
    return Diagnosis(
        summary=_summary(moment, findings, pending),
        time_s=time_s,
        leader=None if leader is None else leader.name,
        findings=findings,
        pending=pending,
        notes=_notes(moment),
    )


def known_since(nodes: Sequence[ObservedNode]) -> float | None:
    """Return the earliest time for which a majority of the nodes have recorded measurements, or None if none has."""
    firsts = sorted(node.time_of(node.samples[0]) for node in nodes if node.samples)
    return firsts[len(firsts) // 2] if firsts else None


def diagnose_past(nodes: Sequence[ObservedNode], time_s: float, now_s: float) -> Diagnosis:
    """Diagnose a past moment, including problems that had begun by then but became detectable only a little later."""
    then = diagnose_cluster(nodes, time_s, is_present=False, grace_s=0)
    known = {(one.node, one.condition) for one in then.findings}
    later = diagnose_cluster(nodes, min(time_s + WINDOW_S, now_s), is_present=False).findings
    begun = [one for one in later if (one.node, one.condition) not in known and (one.since_s or now_s) <= time_s]
    findings = then.findings + begun
    return replace(then, findings=findings, summary=_summary(ClusterMoment(nodes, time_s), findings, []))


def past_findings(nodes: Sequence[ObservedNode], now_s: float) -> list[Finding]:
    """Return all problems, ended or ongoing, that the nodes' recorded measurements show, earliest first."""
    at_s = known_since(nodes) or now_s
    ended: list[Finding] = []
    lasting: dict[tuple[str | None, str], Finding] = {}
    times = [at_s + _STEP_S * step for step in range(1, int((now_s - at_s) / _STEP_S))]
    for time_s in [*_without_gaps(nodes, times), now_s]:
        is_now = time_s == now_s
        known = list(lasting.values())
        grace_s = 0 if is_now else availability_rules.GRACE_S
        diagnosis = diagnose_cluster(nodes, time_s, is_present=is_now, grace_s=grace_s, lasting=known)
        found = {(one.node, one.condition): one for one in diagnosis.findings}
        ended += [replace(one, until_s=time_s) for key, one in lasting.items() if key not in found]
        lasting = {key: lasting.get(key) or replace(one, since_s=one.since_s or time_s) for key, one in found.items()}
    return sorted([*ended, *lasting.values()], key=lambda one: one.since_s or 0.0)


def _without_gaps(nodes: Sequence[ObservedNode], times: Sequence[float]) -> list[float]:
    """Drop the times at which all nodes had been down for a while, so that a days-long outage is skipped quickly."""
    return [time_s for time_s in times if any(node.between(time_s - 2 * WINDOW_S, time_s) for node in nodes)]


def _summary(moment: ClusterMoment, findings: Sequence[Finding], pending: Sequence[Finding]) -> str:
    are_disks_named = any((one.condition, one.cause) == ("payments_refused", Cause.DISK_FILLING) for one in findings)
    titles = [one.title for one in findings if not (are_disks_named and one.condition == "disk_full")]
    if len(titles) > 3:
        titles[2:] = [f"there are {len(titles) - 2} more findings"]
    listed = ", and ".join(filter(None, [", ".join(titles[:-1]), *titles[-1:]]))
    if any(one.effect == STOPPED for one in findings):
        return f"Payments have stopped: {listed}."
    if findings:
        return f"The cluster needs attention: {listed}."
    if pending:
        return (
            f"Since a moment ago {' and '.join(one.title for one in pending)}, which may be a restart or an election."
        )
    leader = moment.leader
    if leader is None:
        return "Nothing is known to be wrong."
    status = moment.status(leader)
    closed = ", but the ledger is read-only" if status is not None and not status.epoch.is_open else ""
    if len(moment.nodes) == 1:
        return f"The cluster is healthy{closed}. It has only the node {leader.name}, so it is not fault tolerant."
    if behind := [one.name for one in moment.statuses if one.catch_up is not None]:
        return (
            f"All {len(moment.nodes)} nodes are up, and {leader.name} leads{closed}. "
            f"Stop no other node while {' and '.join(behind)} {'is' if len(behind) == 1 else 'are'} catching up."
        )
    if _margin_notes(moment):
        return f"All {len(moment.nodes)} nodes are up, and {leader.name} leads{closed}. One failure stops payments."
    return f"The cluster is healthy: all {len(moment.nodes)} nodes are up, and {leader.name} leads{closed}."


def _margin_notes(moment: ClusterMoment) -> list[str]:
    return margin_notes([node.name for node in moment.nodes if node.is_voter], moment.statuses)


def _notes(moment: ClusterMoment) -> list[str]:
    notes = journal_notes(moment.statuses) + catch_up_notes(moment.statuses)
    for node in moment.nodes:
        status = moment.status(node)
        if status is not None and not node.machine and not node.samples:
            notes.append(
                f"{node.name} sent no indicators, as older releases do not: its disk and processor are not judged."
            )
        elif status is not None and status.uptime_s < WINDOW_S:
            notes.append(f"{node.name} has just started: its speed can be judged in a few seconds.")
    voters = {node.name: node.zone for node in moment.nodes if node.is_voter}
    notes += _margin_notes(moment)
    notes += zone_notes(voters, [node.name for node in moment.nodes if not moment.is_up(node)])
    notes += leader_notes(voters, moment.status(moment.leader) if moment.leader else None)
    return notes + quota_notes(moment.statuses)
