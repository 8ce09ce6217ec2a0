"""Rules about what runs out or wears out: disk, memory, clocks, the backup, files and certificates."""

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Final

from raftpay.health import BACKUP_BEHIND_S_MAX, backup_problem
from raftpay.health.findings import Cause, Finding, size, span
from raftpay.health.observed import Moment, Observed, typical
from raftpay.indicators import Sample

# Certificates are renewed by people.
EXPIRY_WARNING_S: Final = 30 * 86_400
_CLOCK_OFF_S_MAX: Final = 1.0
_DISK_FREE_BYTES_MIN: Final = 32e6
# Below both, a volume is nearly full.
_DISK_LOW_SHARE, _DISK_LOW_BYTES = 0.05, 5e9
# For how long the space must have shrunk, the time left that is then too little, and the share that may still be free.
_DISK_TRENDS: Final = ((30.0, 600.0, 1.0), (600.0, 86_400.0, 0.2))
_MEMORY_FREE_BYTES_MIN: Final = 32e6
_MEMORY_LOW_SHARE: Final = 0.1
_MEMORY_TRENDS: Final = ((30.0, 7200.0), (600.0, 86_400.0))
# Memory rises and falls with each sealed segment. A node with a leak has outgrown the others by more than that.
_MEMORY_OUTGROWN: Final = 1.5


def _steady_rise(moment: Moment, node: Observed, seconds: float, level: Callable[[Sample], float | None]) -> float:
    """The slowest rise per second among the thirds of that time, or 0: a step or a burst is no trend."""
    recent = moment.recent(node, seconds)
    if len(recent) < 0.8 * seconds or recent[-1].uptime_s < seconds + 10:
        return 0.0
    ends = [(len(recent) - 3) * third // 3 for third in range(4)]
    points = [(recent[at + 1].time_s, typical(map(level, recent[at : at + 3])) or 0.0) for at in ends]
    return max(0.0, min((new - old) / (new_s - old_s) for (old_s, old), (new_s, new) in pairwise(points)))


def disks(moment: Moment) -> Iterator[Finding]:
    for node in moment.nodes:
        sample, status = moment.latest(node), moment.status(node)
        is_full = status is not None and "disk is full" in status.refusal
        free, total = (None, None) if sample is None else (sample.disk_free_bytes, sample.disk_bytes)
        evidence, why, since_s = "It refuses writes.", "the node reports a full disk" if is_full else "", None
        if free is not None and total:
            evidence = f"{size(free)} of {size(total)} are free."
            low = max(min(_DISK_FREE_BYTES_MIN, total / 4), min(total * _DISK_LOW_SHARE, _DISK_LOW_BYTES))
            for seconds, left_s_min, share_max in _DISK_TRENDS:
                rate = _steady_rise(moment, node, seconds, lambda sample: -(sample.disk_free_bytes or 0))
                if free < rate * left_s_min and free <= total * share_max:
                    evidence = f"{size(free)} are free. At {size(rate)} a second, it is full in {span(free / rate)}."
                    why = f"shrinking for {span(seconds)}, with less than {span(left_s_min)} left"
                    since_s = moment.time_s - seconds
            if free < low:
                why = f"less than {size(low)} free"
            since_s = since_s or _low_since(moment, node, "disk_free_bytes", low)
        if why:
            yield Finding(
                node=node.name,
                cause=Cause.DISK_FILLING,
                title=f"the disk of {node.name} is {'full' if is_full else 'filling up'}",
                since_s=since_s,
                evidence=evidence,
                effect="Payments have stopped." if is_full else "Payments stop once most nodes have a full disk.",
                advice="Grow the volume, or free space on it. Delete nothing in the data directory.",
                explanation=[why],
            )


def _low_since(moment: Moment, node: Observed, indicator: str, low: float) -> float | None:
    return moment.since(node, lambda sample: (getattr(sample, indicator) or 0) < low)


def memories(moment: Moment) -> Iterator[Finding]:
    """History makes all nodes grow alike, which is no leak: the growth that counts is a node's beyond the others'."""
    for node in moment.nodes:
        sample = moment.latest(node)
        if sample is None or sample.memory_bytes is None or (free := sample.memory_free_bytes) is None:
            continue
        evidence, why = f"It uses {size(sample.memory_bytes)}, and {size(free)} are left.", ""
        low = max(_MEMORY_FREE_BYTES_MIN, (sample.memory_bytes + free) * _MEMORY_LOW_SHARE)
        since_s = _low_since(moment, node, "memory_free_bytes", low)
        if free < low:
            why = f"less than {size(low)} left"
        beside = typical(one.memory_bytes for other in moment.others(node) if (one := moment.latest(other))) or 0
        is_larger = sample.memory_bytes > beside * _MEMORY_OUTGROWN
        for seconds, left_s_min in _MEMORY_TRENDS:
            rate = _steady_rise(moment, node, seconds, lambda sample: sample.memory_bytes)
            others = typical(_growth(moment, other, seconds) for other in moment.others(node)) or 0.0
            if not is_larger or rate < 2 * others:
                # It is no leak, but it matters if the time left is very short.
                left_s_min = 4 * seconds
            if free < rate * left_s_min:
                evidence += (
                    f" It grows by {size(rate)} a second, the others by {size(others)}: that lasts {span(free / rate)}."
                )
                why = f"growing for {span(seconds)}, with less than {span(left_s_min)} left"
                since_s = moment.time_s - seconds
                break
        if why:
            yield Finding(
                node=node.name,
                cause=Cause.MEMORY_FILLING,
                title=f"{node.name} is running out of memory",
                since_s=since_s,
                evidence=evidence,
                effect="When none is left, the system swaps or ends the node.",
                advice="Give it more memory, or end what else uses it. If it alone grows, restart it, and report that "
                "with `raftpay doctor --bundle`.",
                explanation=[why],
            )


def _growth(moment: Moment, node: Observed, seconds: float) -> float | None:
    known = [sample.memory_bytes for sample in moment.recent(node, seconds) if sample.memory_bytes is not None]
    return max(0, known[-1] - known[0]) / seconds if known else None


def clocks(moment: Moment) -> Iterator[Finding]:
    """The cluster's time is the leader's clock while that is nearly right, so clocks are held against their median."""
    offsets, doubts = {}, {}
    for node in moment.nodes:
        recent, status = moment.recent(node, 5), moment.status(node)
        offset_s = typical(sample.clock_offset_s for sample in recent)
        if offset_s is None and status is not None and not node.samples:
            offset_s = status.clock_offset_s
        if offset_s is not None:
            offsets[node.name] = offset_s
            # The cluster's time is this old by the time that a follower reads it.
            trips = [peer.round_trip_max_s or 0.0 for sample in recent for peer in sample.peers.values()]
            doubts[node.name] = max(trips, default=0.0) + max((one.loop_delay_max_s for one in recent), default=0.0)
    middle_s = (typical(offsets.values()) or 0.0) if len(offsets) > 2 else 0.0
    for node in moment.nodes:
        off_s = offsets.get(node.name, middle_s) - middle_s
        limit_s = _CLOCK_OFF_S_MAX + doubts.get(node.name, 0.0)
        if abs(off_s) > limit_s:
            yield Finding(
                node=node.name,
                cause=Cause.CLOCK,
                title=f"the clock of {node.name} is wrong",
                since_s=moment.since(node, lambda sample: abs(sample.clock_offset_s or 0.0) > _CLOCK_OFF_S_MAX),
                evidence=f"It is {span(abs(off_s))} {'ahead of' if off_s > 0 else 'behind'} the others'.",
                effect="Timestamps and expiries stay within `error_max_s` while a majority of the clocks is right.",
                advice="Set it right, and check its time service (`timedatectl`, `chronyc tracking`).",
                explanation=[f"off by more than {span(limit_s)}, which allows for the delay of messages"],
            )


def backup(moment: Moment) -> Iterator[Finding]:
    if (leader := moment.leader) is None:
        return
    ages = {
        node.name: sample.backup_behind_s
        for node in moment.nodes
        if (sample := moment.latest(node)) is not None and sample.backup_behind_s is not None
    }
    name, age_s = min(ages.items(), key=lambda item: item[1], default=(leader.name, 0.0))
    problem = f"the backup was {span(age_s)} old" if age_s > BACKUP_BEHIND_S_MAX else ""
    if (status := moment.status(leader)) is not None:
        problem = backup_problem(status, [node.status for node in moment.nodes if node.status is not None])
        if status.following is not None and status.following.problem:
            problem = f"this standby does not follow {status.following.source}: {status.following.problem}"
    if problem:
        yield Finding(
            node=name,
            cause=Cause.BACKUP_STALLED,
            title="the backup is not up to date",
            since_s=moment.time_s - age_s if age_s > BACKUP_BEHIND_S_MAX else None,
            evidence=f"{problem[0].upper()}{problem[1:]}." if problem.startswith(("the ", "a ")) else f"{problem}.",
            effect="A disaster now would lose the payments that it lacks.",
            advice="Fix what the evidence names, then run `raftpay backup verify --from URL`.",
            explanation=[f"more than {BACKUP_BEHIND_S_MAX:g} s old, or damaged"],
        )


def damage(moment: Moment) -> Iterator[Finding]:
    """Repairs are quick, but the disk that needed one deserves a look: they are told for as long as samples last."""
    for node in moment.nodes:
        status, sample = moment.status(node), moment.latest(node)
        found = [one for one in moment.past(node) if one.damage_found and node.time_of(one) > moment.time_s - 900]
        if status is not None and status.scrub.damaged:
            evidence, is_repaired = f"Not repaired yet: {'; '.join(status.scrub.damaged)}.", False
        elif status is None and sample is not None and sample.damaged:
            evidence, is_repaired = f"Damaged files not repaired yet: {sample.damaged}.", False
        elif found:
            evidence, is_repaired = f"Damaged files found and repaired: {sum(one.damage_found for one in found)}.", True
        else:
            continue
        yield Finding(
            node=node.name,
            cause=Cause.DAMAGE,
            title=f"{node.name} {'has repaired' if is_repaired else 'has'} damaged files",
            since_s=node.time_of(found[0]) if found else moment.since(node, lambda sample: sample.damaged),
            evidence=evidence,
            effect="None." if is_repaired else "The node stops if it needs one of them. The others have copies.",
            advice="Check the disk (`dmesg`, `smartctl`), and replace it if this happens again."
            if is_repaired
            else f"Bring all nodes up. If it stays, stop it and run `raftpay node rebuild --name {node.name}`.",
            explanation=["the scrub found a checksum that does not match, or a missing file"],
        )


def certificates(moment: Moment) -> Iterator[Finding]:
    for node in moment.nodes:
        status, sample = moment.status(node), moment.latest(node)
        left_s = None if sample is None else sample.certificate_left_s
        if status is not None and status.certificate_expires_s is not None:
            left_s = status.certificate_expires_s - moment.time_s
        if left_s is not None and left_s < EXPIRY_WARNING_S:
            yield Finding(
                node=node.name,
                cause=Cause.CERTIFICATE_EXPIRING,
                title=f"the certificate of {node.name} {'expires soon' if left_s > 0 else 'has expired'}",
                evidence=f"It, or the CA's, {f'expires in {span(left_s)}' if left_s > 0 else 'is no longer valid'}.",
                effect="After that, no node or client connects to it.",
                advice="`raftpay cert show` tells which to renew. Then send the node SIGHUP.",
                explanation=[f"less than {span(EXPIRY_WARNING_S)} left"],
            )
