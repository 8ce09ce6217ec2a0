"""Every reason for which a leader hands over by itself, in the table `REASONS`. handover.py acts on them.

Each function returns the peers that would do better, or none if its reason does not apply. It changes nothing.
"""

from collections.abc import Callable
from dataclasses import dataclass
from logging import INFO, WARNING
from typing import Final

from raftpay.raft.leadership.leader_view import Flaw, LeaderView
from raftpay.raft.state_machine import RETRY_S

# A node that has handed leadership back probably cannot serve. It is not asked again for its history for this long.
_HANDED_BACK_S: Final = 30.0
# The cluster returns to a preferred leader at most this often, because that node probably gave up for a reason.
_PREFERRED_EVERY_S: Final = 600.0


def cannot_serve(view: LeaderView) -> list[str]:
    """Its disk is full, or its index is being rebuilt. The server reports that through `RaftNode.cannot_serve`."""
    return view.engine.membership.other_voters if view.complaint else []


def lost_files(view: LeaderView) -> list[str]:
    if not view.health.own.has_lost_files:
        return []
    return [name for name, health in view.health.peers.items() if not health.has_lost_files]


def stuck(view: LeaderView) -> list[str]:
    """Why an entry waits does not matter. It may need a damaged file, a disk that hangs, or memory."""
    index = view.applied_before + 1
    if not view.engine.applied_index < index <= view.engine.commit_index:
        return []
    return [name for name in view.health.peers if view.applied_index(name) >= index]


def backlog(view: LeaderView) -> list[str]:
    """It was elected with much left to apply, perhaps because no other log was as long."""
    engine = view.engine
    if engine.is_ready or not view.has_backlog(engine.options.name):
        return []
    # The leader that has handed over had a reason. It may be about to stop.
    others = [name for name in view.health.peers if name != engine.elections.asked_by]
    return [name for name in others if view.is_caught_up(name) and view.applied_index(name) > engine.applied_index]


def cut_off(view: LeaderView) -> list[str]:
    return view.better_with_target


def disputed(view: LeaderView) -> list[str]:
    """The voters lead in turn, as only an intact ledger can refill an empty member and form a majority with it."""
    return view.engine.membership.other_voters if view.engine.cross_checks.divergence.dispute else []


def replaced(view: LeaderView) -> list[str]:
    """A leader cannot remove its own vote."""
    return view.engine.membership.other_voters if view.engine.membership.is_spare else []


def lacks_history(view: LeaderView) -> list[str]:
    engine = view.engine
    history = engine.membership.history
    if not history.is_partial or engine.cross_checks.divergence.dispute:
        return []
    complete = history.complete_among(engine.membership.other_voters)
    asked, term, asked_s = view.last_asked
    # A leader that can apply nothing is worse than any other, even one that has handed back.
    if engine.term > term and engine.now() - asked_s < _HANDED_BACK_S and not history.is_holding_up_log:
        complete = [name for name in complete if name != asked]
    if not history.is_holding_up_log:
        complete = [name for name in complete if not view.has_backlog(name)]
    # A leader that can serve does not hand over to one that would only hand back.
    return view.ranked(complete, Flaw.NONE) if engine.may_answer else complete


def sick(view: LeaderView) -> list[str]:
    """Its processor, disk or links are slow (node_health.py)."""
    return view.healthier if view.healthier and _may_step_aside(view) else []


def unreached(view: LeaderView) -> list[str]:
    """Clients reach only its followers (client_traffic.py)."""
    reached = view.reached_by_clients
    return reached if reached and view.engine.may_answer and _may_step_aside(view) else []


def _may_step_aside(view: LeaderView) -> bool:
    return view.engine.options.steps_aside and view.health.step_aside.may_step_aside(view.engine.now())


def wrong_clock(view: LeaderView) -> list[str]:
    is_wrong = view.engine.is_ready and view.engine.cross_checks.clocks.is_off(view.engine.options.name)
    return view.engine.membership.other_voters if is_wrong else []


def not_preferred(view: LeaderView) -> list[str]:
    engine = view.engine
    preferred = engine.membership.preferred_leaders
    if not preferred or engine.options.name in preferred or not engine.may_answer:
        return []
    returned_s = max(view.health.returned_at_s, view.health.peer_returned_at_s)
    return view.ranked(preferred, Flaw.NONE) if engine.now() >= returned_s + _PREFERRED_EVERY_S else []


@dataclass(frozen=True, slots=True)
class Policy:
    """A leader acts once a reason has held for `after_s`, and at most once in `every_s`, as that pauses writes."""

    message: str
    # The worst flaw that a successor may have.
    tolerated: Flaw
    after_s: float = 0.0
    every_s: float = 5.0
    log_level: int = WARNING


Reason = Callable[[LeaderView], list[str]]

# If several are due, the first goes first.
REASONS: Final[dict[Reason, Policy]] = {
    cannot_serve: Policy("{complaint}", Flaw.UNABLE),
    lost_files: Policy("this node has lost files that it cannot replace", Flaw.UNABLE, after_s=1.5),
    stuck: Policy("this node cannot apply entry {next_index}", Flaw.UNABLE, after_s=2.0),
    backlog: Policy("this node has yet to apply the entries from {next_index} on", Flaw.WRONG_CLOCK),
    cut_off: Policy("this node cannot use the backup target", Flaw.UNABLE),
    # An empty member needs RETRY_S to fetch each leader's snapshot.
    disputed: Policy("this node's ledger may have diverged", Flaw.NO_SPACE, after_s=RETRY_S + 1, every_s=RETRY_S + 1),
    replaced: Policy("a spare replaces this node", Flaw.NO_SPACE, log_level=INFO),
    lacks_history: Policy("this node lacks history", Flaw.NO_SPACE, every_s=3.0, log_level=INFO),
    sick: Policy("this leader steps aside: {sickness}", Flaw.LACKS_HISTORY, every_s=2.0),
    unreached: Policy("no client reaches this leader (check its client port)", Flaw.NONE),
    # If all clocks are set at once, its own looks wrong until the next heartbeat. It uses the majority's time anyway.
    wrong_clock: Policy("this machine's clock is wrong", Flaw.LACKS_HISTORY, after_s=0.5, every_s=60.0),
    not_preferred: Policy("this node is not a preferred leader", Flaw.NONE, after_s=10.0, log_level=INFO),
}
