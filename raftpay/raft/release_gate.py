"""Holds committed entries back from the state machine until they are released, which the synchronous backup needs.

Raft commits as always. But while the state machine says so, a node applies the next entry only if

1. this node leads, and its host has released the entry, or
2. another node has applied the entry.

Whether an entry needs a release follows from the entries before it, so all nodes agree, also after a restart. Replies,
reads, events and snapshots all come from applied entries, so none of them can reveal an entry that is held.
"""

from raftpay.raft.host import RaftHost
from raftpay.raft.pysyncobj_state import RaftState
from raftpay.raft.timing import now


class ReleaseGate:
    """Decides for the applier whether the next committed entry may be applied."""

    _host: RaftHost

    def __init__(self, state: RaftState) -> None:
        self._state = state
        # The host has released the entries up to this index, in this node's present leadership.
        self.released_index = 0
        # Some node is known to have applied the entries up to this index.
        self._applied_elsewhere = 0
        # The last entry that needed a release and got one, or 0 if there was none since this node started.
        self.passed_index = 0
        # The entry that was last held, and since when.
        self._held_index, self._held_since_s = 0, 0.0

    def start(self, host: RaftHost) -> None:
        self._host = host

    def admits(self, index: int) -> bool:
        """Return whether the entry after the last applied one may be applied now. If not, ask the host for it."""
        if not self._host.needs_release():
            # A release ends with the mode, because the mode may begin again with another backup target.
            self.released_index = 0
            return True
        if index <= self._open_index:
            self.passed_index = index
            return True
        if index != self._held_index:
            self._held_index, self._held_since_s = index, now()
        self._host.request_release()
        return False

    def note_applied_elsewhere(self, index: int) -> None:
        self._applied_elsewhere = max(self._applied_elsewhere, index)

    @property
    def _open_index(self) -> int:
        return max(self.released_index, self._applied_elsewhere)

    @property
    def is_holding(self) -> bool:
        """Return whether the next entry is committed, and waits for its release."""
        state = self._state
        is_due = state.applied_index < state.commit_index
        return is_due and self._host.needs_release() and state.applied_index >= self._open_index

    @property
    def held_s(self) -> float:
        """Return how long the next entry has waited for its release, or 0 if it does not wait."""
        is_held = self._held_index == self._state.applied_index + 1 and self.is_holding
        return now() - self._held_since_s if is_held else 0.0

    @property
    def was_used(self) -> bool:
        """Return whether this node or a peer has needed a release, so that followers must be told what is applied."""
        return bool(self.passed_index or self._applied_elsewhere)

    @property
    def has_ended(self) -> bool:
        """Return whether an entry has needed a release earlier, but the next one does not."""
        return self.passed_index > 0 and not self._host.needs_release()
