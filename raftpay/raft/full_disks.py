"""Keeps a cluster with full disks readable. Owned by the engine.

A leader answers reads once a majority has stored its no-op, and so everything before it. There must be room for that
after any election:
1. A full journal still takes entries, out of its reserve (storage/disk_space.py). Its node tells the leader at once.
2. A leader takes new writes only while it has room itself, and so has a majority. So the reserves have to hold only
   what was in flight, and no-ops.
3. A follower whose disk filled earlier may lack more than its reserve holds. A leader that depends on it cannot commit
   its no-op, but need not if it has applied everything else in its log: it has all committed entries (Raft paper 5.4),
   so its state is current. Each read still has its leadership confirmed by a majority.

Nothing here changes what is stored, acknowledged or committed, or who is elected.
"""

from typing import Final

from raftpay.raft.log import NO_OP
from raftpay.raft.membership import Membership
from raftpay.raft.pysyncobj_state import LEADER, RaftState
from raftpay.raft.timing import now
from raftpay.storage.journal import Journal

_LOOK_EVERY_S: Final = 0.25


class FullDisks:
    """What the node with this name knows of its own disk and, as leader, of its followers'."""

    def __init__(self, name: str, journal: Journal, state: RaftState, membership: Membership) -> None:
        self._name, self._journal, self._state, self._membership = name, journal, state, membership
        # The followers whose latest reply in this term said that they are full.
        self.followers: set[str] = set()
        self._look_due_s = 0.0

    def tick(self) -> None:
        if now() >= self._look_due_s:
            self._look_due_s = now() + _LOOK_EVERY_S
            self._journal.recheck_space()

    def told(self, peer: str, *, is_full: bool) -> None:
        if is_full:
            self.followers.add(peer)
        else:
            self.followers.discard(peer)

    @property
    def blocking(self) -> list[str]:
        """The nodes because of whose disks this leader must refuse writes (rule 2); empty if it need not."""
        own = [self._name] if self._journal.is_full else []
        if not own and (not self.followers or self.has_majority_with_space):
            return []
        return sorted([*own, *filter(self._membership.counts, self.followers)])

    @property
    def has_majority_with_space(self) -> bool:
        """Whether the voters that have room and answer are a majority."""
        heard = self._state.heard_since(now() - 2 * self._membership.timeouts.election_timeout_max_s)
        able = [(peer, 1) for peer in heard if peer in self._state.reached and peer not in self.followers]
        return self._membership.reached_by_majority(not self._journal.is_full, able) > 0

    @property
    def needs_no_commit(self) -> bool:
        """Rule 3."""
        if self._state.role != LEADER or not self.blocking:
            return False
        unapplied = range(self._state.applied_index + 1, self._journal.last_index + 1)
        return all(self._journal.payload_in_memory(index) == NO_OP for index in unapplied)


def describe_full_disks(names: list[str]) -> str:
    """That the disks of these nodes are full."""
    *others, last = names
    return f"the disks of {', '.join(others)} and {last} are full" if others else f"the disk of {last} is full"
