"""Linearizable reads by read index (Raft thesis 6.4): which of them may be answered, and when. No clock is involved.

A leader notes its commit index and asks a majority, in a round started after the read arrived, whether it still leads.
A follower asks the leader for that index. Either answers once it has applied that far. Owned by the engine; sends no
messages itself.
"""

from collections.abc import Callable

from raftpay.errors import NotLeaderError

# Called once: with None when the state here is new enough, or with the reason why this node cannot tell.
ReadDone = Callable[[NotLeaderError | None], None]
# Called once with the read index, or with 0 if this node could not confirm that it leads.
Confirmed = Callable[[int], None]


class PendingReads:
    """The waiting reads, in any of their three stages.

    first_number: of the first question to a leader, random: a reply meant for this node before a restart must not pass
        for a new one (like S13).
    """

    def __init__(self, *, first_number: int) -> None:
        # On a leader: (round to confirm, commit index when the read arrived, callback), in ascending rounds.
        self._unconfirmed: list[tuple[int, int, Confirmed]] = []
        # On a follower: questions to its leader, by number.
        self._asked: dict[int, ReadDone] = {}
        self._number = first_number
        # Confirmed, but not yet applied here.
        self._unapplied: list[tuple[int, ReadDone]] = []
        # Whether another cluster may have newer state; set by whoever knows. And what it said of the last read index.
        self.is_fenced: Callable[[], bool] = lambda: False
        self.was_fenced = False

    @property
    def is_waiting(self) -> bool:
        """Whether a read is waiting for something that a tick may complete."""
        return bool(self._unconfirmed or self._unapplied)

    def ask(self, done: ReadDone) -> int:
        """Record a question to the leader; return its number."""
        self._number += 1
        self._asked[self._number] = done
        return self._number

    def answered(self, number: int, read_index: int, applied_index: int, *, is_fenced: bool = False) -> None:
        """Handle the leader's reply to one of our questions."""
        done = self._asked.pop(number, None)
        if done is None:
            return
        if read_index == 0:
            done(NotLeaderError(None))
            return
        self.was_fenced = is_fenced
        if applied_index >= read_index:
            done(None)
        else:
            self._unapplied.append((read_index, done))

    def confirm(self, round_: int, read_index: int, confirmed: Confirmed) -> None:
        """Wait for a round that confirms our own leadership."""
        self._unconfirmed.append((round_, read_index, confirmed))

    def wait_applied(self, read_index: int, done: ReadDone) -> None:
        self.was_fenced = self.is_fenced()
        self._unapplied.append((read_index, done))

    def advance(self, confirmed_round: int, applied_index: int) -> None:
        """Complete the reads whose round is confirmed, then those whose index is applied."""
        count = 0
        while count < len(self._unconfirmed) and self._unconfirmed[count][0] <= confirmed_round:
            count += 1
        ready, self._unconfirmed = self._unconfirmed[:count], self._unconfirmed[count:]
        for _, read_index, confirmed in ready:
            confirmed(read_index)
        if self._unapplied:
            due = [done for read_index, done in self._unapplied if read_index <= applied_index]
            self._unapplied = [read for read in self._unapplied if read[0] > applied_index]
            for done in due:
                done(None)

    def abandon(self, leader: str | None) -> None:
        """The leader has changed or is gone: reads still waiting for a confirmation will not get it.

        Confirmed reads stay valid whoever leads now, and are answered once applied.
        """
        unconfirmed, self._unconfirmed = self._unconfirmed, []
        asked, self._asked = self._asked, {}
        for _, _, confirmed in unconfirmed:
            confirmed(0)
        for done in asked.values():
            done(NotLeaderError(leader))
