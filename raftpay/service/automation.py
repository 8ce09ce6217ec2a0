"""Connects the spares (raft/spares.py) with what only the ledger and the backup know, and logs what they did.

A replacement's evidence is in the log entry that changes the members. So whichever node next leads an open ledger can
log the acts, even after a crash, an outage of the backup target, or the promotion of a standby.
"""

from raftpay.errors import ProtocolError
from raftpay.operations import Pause
from raftpay.operations.status import AutomaticStep
from raftpay.replica.automatic import audit_event_of, is_logged, pause_event, pause_of
from raftpay.replica.replica import Replica
from raftpay.service.calls import Call
from raftpay.service.group_commit import GroupCommit
from raftpay.service.protection import FencePort
from raftpay.service.requests import check_single_request


def unlogged_steps(replica: Replica) -> list[AutomaticStep]:
    """The committed replacements that are no acts yet, the oldest first."""
    steps = []
    for members in replica.raft.configurations[:1]:
        for name, member in members.items():
            if (made := member.replaced) is not None:
                steps.append(AutomaticStep(made.time_ns, f"promote_spare {made.by}", made.evidence))
                if not member.is_voter:
                    steps.append(AutomaticStep(made.time_ns + 1, f"demote {name}", f"{made.by} votes in its place"))
    return sorted(step for step in steps if not is_logged(replica.ledger, step))


class AutomationOperations:
    def __init__(self, replica: Replica, group_commit: GroupCommit, fence: FencePort | None) -> None:
        self._replica, self._group_commit = replica, group_commit
        spares, health = replica.raft.spares, replica.raft.health
        spares.is_paused = lambda: pause_of(replica) is not None
        health.has_seen_target = lambda: None if fence is None else fence.has_seen_target
        if fence is not None:
            spares.has_seen_target = lambda name: bool(name in health.peers and health.peers[name].has_seen_target)
        health.on_second.append(self._log_next)

    def pause(self, call: Call, asked: Pause) -> None:
        if not asked.reason.isprintable():
            raise ProtocolError(f"reason: found {asked.reason!r}, expected one line of printable text")
        act = pause_event(self._replica, asked.seconds, by=call.caller.recorded_name, reason=asked.reason)
        self._group_commit.submit(call, check_single_request(act, "`raftpay maintenance`"), is_single=True)

    def _log_next(self) -> None:
        if self._replica.raft.is_ready and (steps := unlogged_steps(self._replica)):
            self._group_commit.record(audit_event_of(self._replica.ledger, steps[0]))
