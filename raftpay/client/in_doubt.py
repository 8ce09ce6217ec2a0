"""Remembers the ids that a client sent without getting an answer, so that no later error says they had no effect.

An unanswered attempt may still sit in the log of an unreachable node, or unread in the socket of a stopped one. It can
take effect at any later time, even after a change of leader. So a lookup that finds nothing proves nothing, and neither
does a later successful write. Only the ledger's answer for the same id is final. If that answer is a permanent refusal,
the id is forgotten here. An id that took effect is kept, so that no later error claims that it had no effect.
"""

from collections.abc import Iterable
from typing import Final

# This many ids of 36 characters take about 40 MB.
IN_DOUBT_IDS_MAX: Final = 262_144


class InDoubtIds:
    """The set of ids that this client has sent in attempts that may have taken effect, or still may.

    If it grows beyond `ids_max`, it is discarded, and the client treats every id as in doubt from then on.
    """

    def __init__(self, ids_max: int = IN_DOUBT_IDS_MAX) -> None:
        self._ids_max = ids_max
        self._ids: set[str] = set()
        self._has_overflowed = False

    def __bool__(self) -> bool:
        return self._has_overflowed or bool(self._ids)

    def add(self, ids: Iterable[str]) -> None:
        if self._has_overflowed:
            return
        self._ids.update(ids)
        if len(self._ids) > self._ids_max:
            self._has_overflowed = True
            self._ids.clear()

    def settle(self, ids: Iterable[str]) -> None:
        """Forget ids that the ledger has refused permanently, because no attempt with them can take effect any more."""
        self._ids.difference_update(ids)

    def has_any(self, ids: Iterable[str]) -> bool:
        return self._has_overflowed or not self._ids.isdisjoint(ids)
