"""Cursors of events: `LINEAGE-ROW-ACCOUNT`, the place after an event and the lineage in which that event happened.

1. A lineage is named by the bootstrap id of the cluster that began it. A switch keeps it; any other recovery ends it.
2. A place has the name of the first lineage that reached it. So an event that survives a loss keeps its cursor, and no
   other event ever gets that cursor.
3. A cursor beyond the end of its lineage is lost, and its reader must rewind to that end.
4. A cursor does not show whether its reader has handled later events. So 2 and 3 hold only for a reader that says it
   rewinds. For any other, all places have the newest name, and a loss ends every cursor.
"""

import re
from typing import Final, NamedTuple

from msgspec import Struct

from raftpay.ledger.records import Loss

_CURSOR: Final = re.compile(r"([0-9a-f]{1,16})-([0-9]{1,19})-([0-9]{1,19})(@[0-9]{1,19})?")


class LedgerPosition(NamedTuple):
    """A place between two events: the next row, and the next account. Neither ever falls."""

    row: int
    account: int


def lineage_of(cursor: str) -> str:
    return cursor.partition("-")[0]


def try_position(cursor: str) -> LedgerPosition | None:
    found = _CURSOR.fullmatch(cursor)
    return None if found is None else LedgerPosition(int(found[2]), int(found[3]))


def order_of(cursor: str) -> int:
    """Of two cursors that are valid in one ledger, the later one has the greater number. 0 for "start"."""
    return sum(try_position(cursor) or ())


class Lineages(Struct, frozen=True):
    """Those that one ledger went through. first: the name of the oldest. losses: each ends one, and begins the next."""

    first: str
    losses: tuple[Loss, ...] = ()

    def cursor_at(self, at: LedgerPosition) -> str:
        return f"{self.after(sum(at) - 1)[0]}-{at.row}-{at.account}"

    def after(self, order: int) -> tuple[str, LedgerPosition | None]:
        """The lineage of the event after so many, and where that lineage ends; None if it has not."""
        name = self.first
        for loss in self.losses:
            if order < order_of(loss.rewind_to):
                return name, try_position(loss.rewind_to)
            name = loss.lineage
        return name, None

    def knows(self, cursor: str) -> bool:
        """Whether its lineage is one of these."""
        return lineage_of(cursor) in self._names

    @property
    def newest(self) -> "Lineages":
        """For a reader that does not rewind."""
        return Lineages(self._names[-1])

    def loss_after(self, cursor: str) -> Loss | None:
        """The loss that ended the lineage of this cursor, if any did."""
        return dict(zip(self._names, self.losses, strict=False)).get(lineage_of(cursor))

    def loss_of(self, cursor: str) -> Loss | None:
        """The loss that took the event of this cursor, if any did."""
        loss = self.loss_after(cursor)
        return loss if loss is not None and order_of(cursor) > order_of(loss.rewind_to) else None

    @property
    def _names(self) -> list[str]:
        return [self.first, *(loss.lineage for loss in self.losses)]
