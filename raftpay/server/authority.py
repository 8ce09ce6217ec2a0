"""Whether this node speaks for the live ledger. Only then does it call a token unknown, or an answer current.

A node knows only its own cluster, so it says where that stands. Clients compare the clusters (client/live_ledger.py).
"""

from typing import Final

from raftpay.protocol import Standing
from raftpay.replica.replica import Replica
from raftpay.server.protection import Protection

_STALE_COPY: Final = 'or read a stale copy with read="local" (--local)'
_ELSEWHERE: Final = f"another cluster has the latest payments: use that one, {_STALE_COPY}"
_FENCED: Final = (
    "the leader has no lease from the backup target (lease_s), so another cluster may have the latest payments: see "
    f"`raftpay status`, {_STALE_COPY}"
)


class Authority:
    def __init__(self, replica: Replica, protection: Protection) -> None:
        self._raft, self._machine = replica.raft, replica.machine
        self._fence, self._following = protection.fence, protection.following
        self._raft.reads.is_fenced = self._is_fenced

    @property
    def standing(self) -> Standing:
        raft, fence, epoch = self._raft, self._fence, self._machine.epoch
        if self._is_closed():
            return "closed"
        if self._is_standby():
            return "standby"
        # This may be what is left of a cluster that was replaced.
        if raft.leader is None or self.is_empty:
            return "leaderless"
        if not epoch.is_open:
            return "unopened"
        if fence is None or epoch.is_copy:
            return "live"
        if raft.role == "leader":
            return "fenced" if self._is_fenced() else "live" if fence.may_acknowledge() else "unconfirmed"
        leader = raft.health.peers.get(raft.leader)
        return "live" if fence.has_looked and not (leader and leader.is_refusing) else "unconfirmed"

    @property
    def is_empty(self) -> bool:
        """An empty disk has only the first entry of every log. Its epoch is a default, not that of its cluster."""
        return self._raft.applied_index <= 1

    @property
    def may_reject_token(self) -> bool:
        """Whether a token that this node does not know is invalid."""
        return self._raft.is_ready and self.standing in ("live", "unopened")

    def refusal(self, *, has_asked_leader: bool) -> str:
        """Why only local reads are answered; "" if all are. has_asked_leader: the read has passed its barrier."""
        if self._is_closed() or self._is_standby():
            return _ELSEWHERE
        is_fenced = self._is_fenced() if self._raft.role == "leader" else self._raft.reads.was_fenced
        # A lease that is only late may be back by the end of the barrier.
        return _FENCED if has_asked_leader and is_fenced else ""

    def _is_closed(self) -> bool:
        return self._machine.epoch.successor != 0 or (self._fence is not None and self._fence.is_over)

    def _is_standby(self) -> bool:
        return self._following is not None and self._following.info is not None

    def _is_fenced(self) -> bool:
        return self._fence is not None and self._machine.epoch.is_open and self._fence.is_fenced
