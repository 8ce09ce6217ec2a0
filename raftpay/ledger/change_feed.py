"""The cursors and the wire format of the change feed, which lists the ledger's events in order. Nodes and clients both
use this module; query/changes.py produces the events.

A cursor has the form `LINEAGE-ROW-ACCOUNT`. It names the position after an event, and the lineage in which the event
happened. A lineage is a stretch of the ledger's history without data loss.

1. A lineage is named by the bootstrap id of the cluster that began it. A switchover keeps the lineage, and any other
   recovery ends it.
2. A cursor names the lineage in which its event first happened. So an event that survives a loss keeps its cursor, and
   no other event ever gets that cursor.
3. If a cursor lies beyond the end of its lineage, its event was lost. The reader must then rewind to that end.
4. Rules 2 and 3 apply only to a reader that declares that it can rewind. Any other reader may have handled lost events
   beyond its saved cursor. So it gets cursors that name the newest lineage, and a loss invalidates all of them.

Transfer events are sent as columns, which takes half the CPU time and a quarter of the bytes of separate objects.
"""

import re
from itertools import repeat
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import Struct, field

from raftpay.ledger.days import date_of
from raftpay.ledger.fields import decode_metadata
from raftpay.ledger.records import BalanceRecord, Change, ChangePage, Loss, TransferRecord

_CURSOR: Final = re.compile(r"([0-9a-f]{1,16})-([0-9]{1,19})-([0-9]{1,19})(@[0-9]{1,19})?")


class LedgerPosition(NamedTuple):
    """A position between two events of the change feed: the numbers of the next row and of the next account."""

    row: int
    account: int


def lineage_of(cursor: str) -> str:
    return cursor.partition("-")[0]


def try_position(cursor: str) -> LedgerPosition | None:
    found = _CURSOR.fullmatch(cursor)
    return None if found is None else LedgerPosition(int(found[2]), int(found[3]))


def order_of(cursor: str) -> int:
    """Return a number by which the valid cursors of one ledger sort in event order. The cursor "start" gives 0."""
    return sum(try_position(cursor) or ())


class Lineages(Struct, frozen=True):
    """The lineages of one ledger: the stretches of its history that data losses have separated."""

    # The name of the oldest lineage, which is the bootstrap id of the cluster that began it.
    first: str
    # The data losses, oldest first. Each ends one lineage and begins the next.
    losses: tuple[Loss, ...] = ()

    def cursor_at(self, at: LedgerPosition) -> str:
        return f"{self.after(sum(at) - 1)[0]}-{at.row}-{at.account}"

    def after(self, order: int) -> tuple[str, LedgerPosition | None]:
        """Return the lineage of the event after the first `order` events, and the position where that lineage ends.

        The position is None for the current lineage, which has not ended.
        """
        name = self.first
        for loss in self.losses:
            if order < order_of(loss.rewind_to):
                return name, try_position(loss.rewind_to)
            name = loss.lineage
        return name, None

    def knows(self, cursor: str) -> bool:
        """Return whether the cursor belongs to one of this ledger's lineages."""
        return lineage_of(cursor) in self._names

    @property
    def newest(self) -> "Lineages":
        """Return only the history since the last data loss (the newest lineage), for readers that cannot rewind."""
        return Lineages(self._names[-1])

    def loss_after(self, cursor: str) -> Loss | None:
        """Return the data loss that ended the stretch of history (lineage) named in the cursor, or None."""
        return dict(zip(self._names, self.losses, strict=False)).get(lineage_of(cursor))

    def loss_of(self, cursor: str) -> Loss | None:
        """Return the data loss that destroyed the cursor's event, or None if the event survived."""
        loss = self.loss_after(cursor)
        return loss if loss is not None and order_of(cursor) > order_of(loss.rewind_to) else None

    @property
    def _names(self) -> list[str]:
        return [self.first, *(loss.lineage for loss in self.losses)]


class TransferColumns(Struct, frozen=True, omit_defaults=True):
    """A run of transfer events, encoded as columns for the wire.

    Each list holds one field of Change or TransferRecord, with one item for each event.

    metadata: the JSON text of each transfer's metadata, or "" if it has none.
    balances: eight lists, with the four balances of the debit account and then those of the credit account, in the
    order of BalanceRecord.
    value_date: the number of days since 1970-01-01, or 0 for no date. This list and `hold_total` are omitted if all
    their items are 0.
    """

    sequence: list[int]
    cursor: list[str]
    kind: list[str]
    is_linked: list[bool]
    id: list[str]
    debit_account: list[str]
    credit_account: list[str]
    amount: list[int]
    currency: list[str]
    code: list[int]
    reference: list[str]
    flags: list[int]
    target_id: list[str]
    timeout_s: list[int]
    timestamp: list[int]
    metadata: list[str]
    by: list[str]
    transaction_id: list[str]
    balances: list[list[int]]
    value_date: list[int] = []
    hold_total: list[int] = []

    def changes(self) -> list[Change]:
        statuses = ["pending" if kind == "hold.placed" else "" for kind in self.kind]
        metadata = [decode_metadata(text) if text else {} for text in self.metadata]
        dates = [date_of(day) if day else None for day in self.value_date] or repeat(None)
        later = metadata, self.by, self.transaction_id, dates, self.hold_total or repeat(0)
        records = map(TransferRecord, *_up_to_status(self), statuses, *later)
        debited = map(BalanceRecord, self.timestamp, *self.balances[:4], self.id)
        credited = map(BalanceRecord, self.timestamp, *self.balances[4:], self.id)
        sides = zip(self.debit_account, debited, self.credit_account, credited, strict=True)
        balances = [{debit: dr, credit: cr} for debit, dr, credit, cr in sides]
        head = self.sequence, self.cursor, self.kind, self.timestamp, self.by
        return list(map(Change, *head, records, balances, self.is_linked))


_FIELDS: Final = TransferRecord.__struct_fields__
_up_to_status: Final = attrgetter(*_FIELDS[: _FIELDS.index("pending_status")])


class PackedPage(ChangePage, frozen=True):
    """A ChangePage that holds some of its events in `columns`. `unpacked` merges them back into `items`."""

    columns: list[TransferColumns] = field(default_factory=list)

    def unpacked(self) -> ChangePage:
        items = [*self.items]
        for part in self.columns:
            items += part.changes()
        if self.items and self.columns:
            items.sort(key=attrgetter("sequence"))
        return ChangePage(items, self.cursor, self.is_end, self.losses, self.is_copy)
