"""What the members tell each other besides the log, with every heartbeat and its reply: their clocks and their books.

The engine passes the notes on; clocks.py and books.py draw the conclusions.
"""

import logging
from collections.abc import Callable, Iterable
from typing import Final

from raftpay.errors import ClockError
from raftpay.raft.books import DivergenceDetector
from raftpay.raft.clocks import ClusterClock
from raftpay.raft.determinism import now
from raftpay.raft.membership import Membership
from raftpay.raft.messages import FollowerCrossCheck, HeartbeatReply, LeaderCrossCheck
from raftpay.raft.options import RaftOptions

logger = logging.getLogger("raftpay.raft")

# Not for each command: in between, the cluster's time goes on with the monotonic clock.
_COMPARE_EVERY_NS: Final = 10_000_000


class CrossChecks:
    """The notes that one node sends and receives. wall_ns: its wall clock."""

    def __init__(self, options: RaftOptions, membership: Membership, wall_ns: Callable[[], int]) -> None:
        self._name, self._membership = options.name, membership
        self.clocks = ClusterClock(options.name, int(options.clock_error_max_s * 5e8), wall_ns, _steady_ns)
        self._has_heard = False
        # When the clocks were last compared, by the monotonic clock, and how far the cluster's time was ahead of that.
        self._compared: tuple[int, int] | None = None
        self.divergence = DivergenceDetector(options.name, self._is_majority)
        self._doubt = ""

    def to_followers(self) -> LeaderCrossCheck:
        if self.divergence.doubt != self._doubt:
            self._doubt = self.divergence.doubt
            logger.critical("all requests blocked: %s", self._doubt or "no longer; the ledgers agree again")
        try:
            time_ns = self.time_ns()
        except ClockError:
            time_ns = 0
        return LeaderCrossCheck(time_ns, *self.divergence.to_followers())

    def from_leader(self, note: LeaderCrossCheck) -> None:
        if note.time_ns:
            self.clocks.told(note.time_ns)
        self.divergence.from_leader(note.sample_index, note.sample_digest, note.is_in_doubt)

    def to_leader(self) -> FollowerCrossCheck:
        return FollowerCrossCheck(self.clocks.wall_ns(), *self.divergence.to_leader())

    def from_follower(self, peer: str, reply: HeartbeatReply) -> None:
        self.clocks.answered(peer, reply.sent_us * 1000, reply.note.clock_ns)
        self.divergence.from_follower(peer, reply.note.sample_index, reply.note.sample_digest)

    def time_ns(self) -> int:
        """The cluster's time, for a leader. Raises ClockError."""
        steady_ns = _steady_ns()
        if self._compared is None or steady_ns - self._compared[0] > _COMPARE_EVERY_NS:
            time_ns = self.clocks.time_ns(self._is_majority)
            self._compared = steady_ns, time_ns - steady_ns
            return time_ns
        return steady_ns + self._compared[1]

    @property
    def has_heard(self) -> bool:
        """Whether the clocks of a majority are known here: true soon after a node becomes leader, and from then on."""
        self._has_heard = self._has_heard or self._is_majority(self.clocks.known)
        return self._has_heard

    def _is_majority(self, names: Iterable[str]) -> bool:
        """Whether these members are a majority of the voters. This node counts only if it is named."""
        reached = dict.fromkeys(names, 1)
        return self._membership.reached_by_majority(reached.pop(self._name, 0), reached.items()) > 0


def _steady_ns() -> int:
    return int(now() * 1e9)
