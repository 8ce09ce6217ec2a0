"""Applies committed entries to the state machine in order, and returns the results to their proposers. Owned by the
engine.

It works in slices, so that messages and heartbeats are handled in between. An entry that the machine must prepare ends
a slice.
"""

from collections.abc import Callable

from raftpay.errors import EngineStoppedError, EntryFailedError, LeadershipLostError, RaftpayError
from raftpay.raft.log import MEMBERS, NO_OP, REGULAR, RaftLog
from raftpay.raft.pysyncobj_state import RaftState

# Called once with a proposal's result: what apply returned, or why this node will not learn it.
ProposalDone = Callable[[object, Exception | None], None]


class Applier:
    """prepare, apply: as of `Engine`."""

    def __init__(
        self,
        log: RaftLog,
        state: RaftState,
        prepare: Callable[[int, bytes], bool],
        apply: Callable[[int, bytes], object],
    ) -> None:
        self._log, self._state, self.prepare, self.apply = log, state, prepare, apply
        # Applying has begun up to here, and goes on slice by slice.
        self.due_index = 0
        # The next entry is not ready yet; each slice prepares it a bit further.
        self._is_preparing = False
        # The preparation waits for something else than its turn.
        self.is_paused = False
        # Entries proposed here and not answered yet.
        self._proposals: dict[int, ProposalDone] = {}

    def proposed(self, index: int, done: ProposalDone) -> None:
        """Remember the proposer of an entry that was appended."""
        self._proposals[index] = done

    def abandon(self) -> None:
        """Tell every proposer that this node will not learn the outcome.

        S11, S14: the next leader may commit these entries or not; this node will not learn it in time to say.
        """
        proposals, self._proposals = self._proposals, {}
        for index, done in proposals.items():
            done(None, LeadershipLostError(f"entry {index} was sent, then this node lost leadership"))

    def resume(self) -> None:
        self.is_paused = False

    def advance(self) -> None:
        """Apply some of what is committed. Raises EngineStoppedError if that is impossible (S8, S18)."""
        state = self._state
        first, last = state.applied_index + 1, state.commit_index
        if first > last or self.is_paused:
            return
        self.due_index = last
        for entry in self._log.committed(first, first if self._is_preparing else last):
            kind, command = entry.payload[:1], entry.payload[1:]
            # A configuration has been in force since its entry was appended.
            if kind not in (REGULAR, NO_OP, MEMBERS):
                raise EngineStoppedError(
                    f"entry {entry.index} is of the unknown type {kind!r}; this release cannot apply it"
                )
            try:
                self._is_preparing = kind == REGULAR and not self.prepare(entry.index, command)
                if self._is_preparing:
                    return
                result = self.apply(entry.index, command) if kind == REGULAR else None
            except RaftpayError as error:
                raise EngineStoppedError(f"entry {entry.index} could not be applied: {error}") from error
            except Exception as error:  # the engine's outermost frame: it stops for good
                raise EntryFailedError(entry.index, entry.payload, error) from error
            state.applied_index = entry.index
            done = self._proposals.pop(entry.index, None)
            if done is not None:
                done(result, None)
