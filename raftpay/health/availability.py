"""Rules about who takes part: a missing leader, and nodes that are down, cut off or behind."""

from collections.abc import Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Final

from raftpay.health.findings import Cause, Finding, span
from raftpay.health.observed import FRESH_S, Moment, Observed
from raftpay.indicators import PeerSample

# A restart or an election takes less.
PATIENCE_S: Final = 10.0
_BEHIND_S_MAX: Final = 10.0
# Without samples only the ledger's time tells, which advances every ten seconds in an idle cluster.
_LEDGER_BEHIND_S_MAX: Final = 30.0
# A node that writes so much more than the leader is fetching a snapshot.
_FETCHING_BYTES_S: Final = 256 * 1024
_RESTLESS_S: Final = 120.0
_STARTS_MAX: Final = 4
_TERMS_MAX: Final = 6
STOPPED: Final = "Payments have stopped."
_BUNDLE: Final = "For a bug report, run `raftpay doctor --bundle`."


def absences(moment: Moment) -> Iterator[Finding]:
    """What a restart or an election causes, too. since_s tells them apart."""
    voters = [node for node in moment.nodes if node.is_voter]
    silent = [node for node in moment.nodes if not moment.is_up(node)]
    down = [node for node in silent if (_is_down if moment.is_present else _was_down)(moment, node)]
    spare = (len(voters) - 1) // 2 - sum(node.is_voter for node in down)
    # A node that runs and does not tell us may be the leader.
    if moment.leader is None and (spare < 0 or len(silent) == len(down)):
        yield _no_quorum(moment, down, has_majority=spare >= 0)
    for node in silent:
        if moment.is_present and not node.refusal and _is_heard_now(moment, node):
            # So is a node that is stopping, for a moment.
            yield _untold(node, f"Its peers reach it, but it does not answer at {node.address}", node.silent_since_s)
    for node in down:
        heard_s = _heard_s(moment, node)
        effect = "Payments go on. One more failure stops them." if spare == 0 else "Payments go on."
        yield Finding(
            node=node.name,
            cause=Cause.NODE_DOWN,
            title=f"{node.name} is down",
            since_s=min(heard_s, node.silent_since_s or heard_s) if heard_s else None,
            evidence=(f"It does not answer at {node.address}" if moment.is_present else "It took no samples")
            + (f", and the others last heard from it {span(max(1, moment.time_s - heard_s))} ago." if heard_s else "."),
            effect=STOPPED if spare < 0 else effect,
            advice=f"Read the end of its log, and start it: `raftpay node run --name {node.name}`. If its machine is "
            "lost, replace it: `raftpay member --help`.",
            explanation=[f"silent for more than {PATIENCE_S:g} s, or with no node left that could tell for how long"],
        )


def _was_down(moment: Moment, node: Observed) -> bool:
    """Its samples may be missing for another reason: it runs an older release, has a new disk, or joined later."""
    if heard_s := _heard_s(moment, node):
        return heard_s < moment.time_s - FRESH_S
    return not any(map(moment.is_up, moment.nodes))


def _untold(node: Observed, evidence: str, since_s: float | None) -> Finding:
    return Finding(
        node=node.name,
        cause=Cause.UNKNOWN,
        title=f"{node.name} does not tell its state",
        since_s=since_s,
        evidence=f"{evidence}.",
        effect="Unknown: it may well serve others.",
        advice="Check the address, the way there, and your certificate or token.",
    )


def _is_down(moment: Moment, node: Observed) -> bool:
    return not node.refusal and not _is_heard_now(moment, node)


def _is_heard_now(moment: Moment, node: Observed) -> bool:
    """Whether it still answers its peers. One that has just died did so a second ago, but is no longer connected."""
    for other in moment.others(node):
        status, sample = moment.status(other), moment.latest(other)
        if status is None or not any(peer.name == node.name and peer.connected for peer in status.peers):
            continue
        # Without samples, a connection is all that there is to go by.
        if sample is None or status.leader == node.name or sample.peers.get(node.name, PeerSample()).replies:
            return True
    return False


def _heard_s(moment: Moment, node: Observed) -> float:
    """When another node last had a reply from it; failing that, since when they have listened; or 0."""
    heard, listening = [], []
    for other in moment.others(node):
        past = [sample for sample in moment.past(other) if node.name in sample.peers]
        # A node of an older release replies only to a leader.
        sign = attrgetter("replies" if node.samples else "is_connected")
        last = next((sample for sample in reversed(past) if sign(sample.peers[node.name])), None)
        heard += [] if last is None else [other.time_of(last)]
        listening += [other.time_of(sample) - sample.span_s for sample in past[:1]]
    return max(heard, default=min(listening, default=0.0))


def _no_quorum(moment: Moment, down: list[Observed], *, has_majority: bool) -> Finding:
    led = [node.time_of(sample) for node in moment.nodes for sample in moment.past(node) if sample.has_leader]
    began = [node.time_of(sample) - sample.span_s for node in moment.nodes for sample in moment.past(node)[:1]]
    waits = [status.waits_for for node in moment.nodes if (status := moment.status(node)) and status.waits_for]
    if not has_majority:
        advice = (
            f"Start {', '.join(node.name for node in down)} again, with their own disks. If most disks are lost for "
            "good, see `raftpay recover --help`. Do not run `raftpay found`."
        )
    elif waits:
        advice = f"A node says: {waits[0]}."
    else:
        advice = "Check that the nodes reach each other's peer ports; their logs say why not."
    return Finding(
        node=None,
        cause=Cause.NO_QUORUM,
        title="no node leads",
        since_s=max(led, default=min(began, default=None)),
        evidence=f"{len(moment.nodes) - len(down)} of {len(moment.nodes)} nodes answer, and none has a majority.",
        effect=STOPPED,
        advice=advice,
        explanation=[f"no leader for more than {PATIENCE_S:g} s" if has_majority else "no majority of voters is up"],
    )


def unheard(moment: Moment) -> Iterator[Finding]:
    """Nodes that run, but do not talk to us or to a peer."""
    leader = moment.leader
    for node in moment.nodes:
        if moment.is_present and node.refusal:
            yield _untold(node, node.refusal, None)
        elif leader is not None and node is not leader and (since_s := _cut_since(moment, leader, node)):
            yield Finding(
                node=node.name,
                cause=Cause.LOSSY_LINK,
                title=f"{node.name} is cut off from the leader",
                since_s=since_s,
                evidence=f"It runs, but {leader.name} has had no reply from it for {span(moment.time_s - since_s)}.",
                effect="Payments go on, but this node does not count for a majority.",
                advice="Check the network and the firewall between their peer ports; both logs may say more.",
                explanation=[f"no reply for more than {PATIENCE_S:g} s in which both ran"],
            )


def _cut_since(moment: Moment, leader: Observed, node: Observed) -> float | None:
    if len(moment.recent(node, PATIENCE_S)) < PATIENCE_S - 1 or not moment.is_up(node):
        return None
    since_s = moment.since(leader, lambda sample: (peer := sample.peers.get(node.name)) and not peer.replies)
    return since_s if since_s is not None and moment.time_s - since_s > PATIENCE_S else None


def lagging(moment: Moment) -> Iterator[Finding]:
    if (leader := moment.leader) is None:
        return
    for node in moment.others(leader):
        status, ahead = moment.status(node), moment.status(leader)
        behind = _try_behind(moment, leader, node)
        if status is not None and ahead is not None and status.uptime_s > 2 * PATIENCE_S and behind is None:
            behind_s = (ahead.ledger_time - status.ledger_time) / 1e9
            lacks = ahead.commit_index - status.applied_index
            if not (node.samples and leader.samples) and behind_s > _LEDGER_BEHIND_S_MAX and lacks > 1:
                behind = lacks, behind_s
        if behind is None:
            continue
        said = f"It says: {status.waits_for}." if status is not None and status.waits_for else "Read its log."
        yield Finding(
            node=node.name,
            cause=Cause.LAGGING,
            title=f"{node.name} lags behind",
            since_s=moment.time_s - behind[1],
            evidence=f"It lacks {behind[0]:,} entries that {leader.name} has committed, the oldest for "
            f"{span(behind[1])}, and is not catching up.",
            effect="Its local reads are stale. If another node fails, payments wait until it has caught up.",
            advice=f"{said} Check its disk and its link to the leader.",
            explanation=[f"behind by more than {_BEHIND_S_MAX:g} s, and the gap is not shrinking"],
        )


def _try_behind(moment: Moment, leader: Observed, node: Observed) -> tuple[int, float] | None:
    """How many entries it lacks and for how long, unless it is catching up."""
    own, ahead = moment.recent(node, PATIENCE_S), moment.recent(leader, PATIENCE_S)
    if not own or not ahead or moment.latest(node) is None or own[-1].uptime_s < 2 * PATIENCE_S:
        return None
    applied = own[-1].applied_index
    since_s = moment.since(leader, lambda sample: sample.commit_index > applied)
    lacks, lacked = ahead[-1].commit_index - applied, ahead[0].commit_index - own[0].applied_index
    written = sum(sample.written_bytes for sample in own) - sum(sample.written_bytes for sample in ahead)
    if since_s is None or lacks < lacked or written > _FETCHING_BYTES_S * PATIENCE_S:
        return None
    return (lacks, moment.time_s - since_s) if moment.time_s - since_s > _BEHIND_S_MAX else None


def restless(moment: Moment) -> Iterator[Finding]:
    """Restarts and elections, each too short for a finding of its own, that keep coming."""
    starts = {}
    for node in moment.nodes:
        pairs = pairwise(moment.recent(node, _RESTLESS_S))
        starts[node.name] = [node.time_of(new) for old, new in pairs if new.uptime_s < old.uptime_s + new.span_s / 2]
        if len(starts[node.name]) > _STARTS_MAX and moment.is_up(node):
            yield Finding(
                node=node.name,
                cause=Cause.NODE_DOWN,
                title=f"{node.name} keeps restarting",
                since_s=starts[node.name][0],
                evidence=f"It has started {len(starts[node.name])} times in {span(_RESTLESS_S)}.",
                effect="While it is down, one failure fewer is survived.",
                advice="Read its log, and look for a probe or a memory limit that ends it.",
                explanation=[f"more than {_STARTS_MAX} starts"],
            )
    terms = {
        sample.term: node.time_of(sample)
        for node in moment.nodes
        for sample in moment.recent(node, _RESTLESS_S)
        if sample.is_leader
    }
    if len(terms) - sum(map(len, starts.values())) > _TERMS_MAX:
        yield Finding(
            node=None,
            cause=Cause.UNKNOWN,
            title="the leader keeps changing",
            since_s=min(terms.values()),
            evidence=f"There were {len(terms)} leaders in {span(_RESTLESS_S)}.",
            effect="Payments pause at each change.",
            advice=f"The nodes' logs say why each one stood down. {_BUNDLE}",
            explanation=[f"more than {_TERMS_MAX} changes that no restart explains"],
        )


def complaints(moment: Moment) -> Iterator[Finding]:
    """What the nodes themselves say is wrong, where no other rule knows the cause."""
    statuses = [status for node in moment.nodes if (status := moment.status(node)) is not None]
    leader = moment.leader
    said: list[tuple[str | None, str, str, str]] = []
    if len({status.founding_id for status in statuses} - {0}) > 1:
        said.append(
            (None, "there are several ledgers under this name", "They were bootstrapped separately", "Unknown.")
        )
    for status in statuses if leader is not None else ():
        if leader is not None and status.name == leader.name and status.epoch.is_ended:
            said.append((None, "this ledger is closed for good", "Another cluster has taken over", STOPPED))
        elif status.refusal:
            said.append((status.name, f"{status.name} takes no payments", f"It says: {status.refusal}", STOPPED))
        elif status.waits_for and status.uptime_s > 2 * PATIENCE_S and not status.members_index:
            said.append((status.name, f"{status.name} does not take part", f"It says: {status.waits_for}", "None yet."))
    for name, title, evidence, effect in said:
        advice = "`raftpay status` and the runbook say what to do. Keep every data directory."
        yield Finding(
            node=name, cause=Cause.UNKNOWN, title=title, evidence=f"{evidence}.", effect=effect, advice=advice
        )
