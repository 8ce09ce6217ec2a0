"""Tracks linearizable reads for the engine, by the read index method of Raft thesis 6.4. No clock is involved.

A leader notes its commit index, and confirms with a new *round* that a majority still follows it. A follower asks the
leader for that index. Either node answers the read once it has applied that far.

The leader asks only as many followers as a majority needs, and chooses those that answered its last heartbeat first.
Every heartbeat carries the round too. So if one of them falls silent, the next heartbeat confirms the read, and leads
to another choice.

A follower's request names its term. If that is the leader's, and the two are a majority, no round is needed. Both
were in that term after the read had arrived, so no later leader can have been elected before it.
"""

from collections.abc import Callable

from raftpay.errors import NotLeaderError

# A callback that gets None once the local state is new enough for a read, or an error if no leader could be asked.
ReadDone = Callable[[NotLeaderError | None], None]
# A callback that gets the index that must be applied before a read, or 0 if this node may no longer be the leader.
Confirmed = Callable[[int], None]


class PendingReads:
    """Holds the reads that wait for a leadership confirmation, for the leader's reply, or for entries to be applied.

    `first_number` numbers the first request to a leader. It must be random, so that a reply to a request from before a
    restart cannot match a new request.
    """

    def __init__(self, *, first_number: int) -> None:
        # A leader's unconfirmed reads, as (heartbeat round, commit index on arrival, callback), by ascending round.
        self._unconfirmed: list[tuple[int, int, Confirmed]] = []
        # A follower's read index requests that the leader has not answered yet, by request number.
        self._asked: dict[int, ReadDone] = {}
        self._number = first_number
        # The confirmed reads whose read index this node has not applied yet.
        self._unapplied: list[tuple[int, ReadDone]] = []
        # True if, at the latest read, the leader reported that a standby cluster may have taken over from this cluster.
        self.was_fenced = False

    @property
    def is_waiting(self) -> bool:
        """Return whether any read is waiting for a leadership confirmation or for entries to be applied."""
        return bool(self._unconfirmed or self._unapplied)

    def ask(self, done: ReadDone) -> int:
        """Register a read index request to the leader, and return the number to send with it."""
        self._number += 1
        self._asked[self._number] = done
        return self._number

    def answered(self, number: int, read_index: int, applied_index: int, *, is_fenced: bool) -> None:
        """Handle the leader's reply to a read index request."""
        done = self._asked.pop(number, None)
        if done is None:
            return
        if read_index == 0:
            done(NotLeaderError(None))
        else:
            self.wait_applied(read_index, applied_index, done, is_fenced=is_fenced)

    def confirm(self, round_: int, read_index: int, confirmed: Confirmed) -> None:
        """Queue a read until a majority has answered the heartbeat round `round_`."""
        self._unconfirmed.append((round_, read_index, confirmed))

    def wait_applied(self, read_index: int, applied_index: int, done: ReadDone, *, is_fenced: bool) -> None:
        """Complete a read once `read_index` is applied. A majority has already confirmed the leader for the read."""
        self.was_fenced = is_fenced
        if applied_index >= read_index:
            done(None)
        else:
            self._unapplied.append((read_index, done))

    def advance(self, confirmed_round: int, applied_index: int) -> None:
        """Complete the reads whose heartbeat round is confirmed, and then those whose read index is applied."""
        count = 0
        while count < len(self._unconfirmed) and self._unconfirmed[count][0] <= confirmed_round:
            count += 1
        ready = self._unconfirmed[:count]
        self._unconfirmed = self._unconfirmed[count:]
        for _, read_index, confirmed in ready:
            confirmed(read_index)
        if self._unapplied:
            due = [done for read_index, done in self._unapplied if read_index <= applied_index]
            self._unapplied = [read for read in self._unapplied if read[0] > applied_index]
            for done in due:
                done(None)

    def abandon(self, leader: str | None) -> None:
        """Fail the unconfirmed reads, because the leader has changed or is gone.

        Confirmed reads stay valid whoever leads now, and are answered once their index is applied.
        """
        unconfirmed = self._unconfirmed
        self._unconfirmed = []
        asked = self._asked
        self._asked = {}
        for _, _, confirmed in unconfirmed:
            confirmed(0)
        for done in asked.values():
            done(NotLeaderError(leader))
