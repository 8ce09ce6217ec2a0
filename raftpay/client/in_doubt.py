"""What this client has sent and cannot account for, so that no later error claims that it did not happen.

A call that ends without an answer leaves its attempt behind: in the log of an unreachable node, or unread in the socket
of a stopped one. It can take effect at any later time, even after that leader has been replaced and others have
written. So neither a lookup that finds nothing nor a later successful write proves anything. Only the ledger's answer
for the same id settles it, because an id takes effect, or is refused for good, once. Ids refused for good are forgotten
here; those that took effect stay, so that nothing denies them later.
"""

from collections.abc import Iterable
from typing import Final

# Of 36 characters each, they take some 40 MB.
IN_DOUBT_IDS_MAX: Final = 262_144


class InDoubtIds:
    """Ids that were sent in an attempt that may have happened, or may still happen, as far as this client knows.

    ids_max: how many are kept. Beyond that the client has lost track, and doubts every id for the rest of its life.
    """

    def __init__(self, ids_max: int = IN_DOUBT_IDS_MAX) -> None:
        self._ids_max = ids_max
        self._ids: set[str] = set()
        self._has_lost_count = False

    def __bool__(self) -> bool:
        """Whether there are any at all."""
        return self._has_lost_count or bool(self._ids)

    def add(self, ids: Iterable[str]) -> None:
        if self._has_lost_count:
            return
        self._ids.update(ids)
        if len(self._ids) > self._ids_max:
            self._has_lost_count = True
            self._ids.clear()

    def settle(self, ids: Iterable[str]) -> None:
        """The ledger has refused these for good: no attempt, old or new, can take effect."""
        self._ids.difference_update(ids)

    def has_any(self, ids: Iterable[str]) -> bool:
        return self._has_lost_count or not self._ids.isdisjoint(ids)
