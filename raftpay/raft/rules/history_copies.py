"""Knows which members have all of the sealed history. A node votes before it has, so a vote says nothing about that.

Each ping reports the last entry that its sender has applied, or 0 while the sender lacks history. A member counts as a
copy only on such a recent report. An empty node lacks nothing of what it has applied, so the report must also reach the
entry whose history is in question.
"""

from collections.abc import Callable, Iterable
from typing import Final

from raftpay.raft.rules.timing import Clock

# From this command version on, snapshots name summaries of their history, and so nodes may run without all of it.
PARTIAL_HISTORY_VERSION: Final = 6
_FRESH_S: Final = 2.5


class HistoryCopies:
    """Holds whether this node lacks history, and what its peers have reported about theirs."""

    applied_index: Callable[[], int]

    def __init__(self, now: Clock) -> None:
        self._now = now
        self.is_partial = False
        # True while this node applies nothing, because the next committed entry needs history that it lacks.
        self.is_holding_up_log = False
        # The entry of the snapshot that this node last started from. Its history covers all that the node can lack.
        self.needed_index = 0
        # For each peer, the time of its last report, and the entry up to which it has all history.
        self._reports: dict[str, tuple[float, int]] = {}

    @property
    def own_index(self) -> int:
        return 0 if self.is_partial else self.applied_index()

    def note(self, peer: str, index: int | None) -> None:
        """Record a peer's report. `index` is None if its release makes none."""
        if index is not None:
            self._reports[peer] = self._now(), index

    def forget(self, peer: str) -> None:
        """Discard a peer's report because it has connected again, perhaps with an empty disk."""
        self._reports.pop(peer, None)

    def has_up_to(self, peer: str, index: int) -> bool:
        """Return whether the peer has recently reported all history up to the entry `index`."""
        return self.reported_index(peer) >= max(index, 1)

    def reported_index(self, peer: str) -> int:
        """Return the entry up to which the peer has recently reported all history, or 0."""
        at_s, reported = self._reports.get(peer, (0.0, 0))
        return reported if self._now() - at_s < _FRESH_S else 0

    def complete_among(self, names: Iterable[str]) -> list[str]:
        """Return those of the named peers that have all the history which this node may lack."""
        return [name for name in names if self.has_up_to(name, self.needed_index)]

    def is_known_partial(self, peer: str) -> bool:
        return peer in self._reports and self._reports[peer][1] == 0
