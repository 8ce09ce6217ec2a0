"""Cursors of events: `LINEAGE-ROW-ACCOUNT`, the place after an event and the lineage in which that event happened.

1. A lineage is named by the bootstrap id of the cluster that began it. A switch keeps it; any other recovery ends it.
2. A place has the name of the first lineage that reached it. So an event that survives a loss keeps its cursor, and no
   other event ever gets that cursor.
3. A cursor beyond the end of its lineage is lost, and its reader must rewind to that end.
4. A cursor does not show whether its reader has handled later events. So 2 and 3 hold only for a reader that says it
   rewinds. For any other, all places have the newest name, and a loss ends every cursor.

Events of transfers as columns. They cost a node and its reader half as much that way, and the network a quarter.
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


class TransferColumns(Struct, frozen=True, omit_defaults=True):
    """Events that have a `transfer`. Each list has an item for each of them: a field of Change or of TransferRecord.

    metadata: JSON, or "" for none.
    balances: eight lists: those of a BalanceRecord, from `debits_pending` on, of the debit, then the credit account.
    value_date: days since 1970-01-01, or 0. It and hold_total are left out if all are 0.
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
    """A ChangePage that has some of its events in `columns`. Merge them with `items` by their sequence."""

    columns: list[TransferColumns] = field(default_factory=list)

    def unpacked(self) -> ChangePage:
        items = [*self.items]
        for part in self.columns:
            items += part.changes()
        if self.items and self.columns:
            items.sort(key=attrgetter("sequence"))
        return ChangePage(items, self.cursor, self.is_end, self.losses, self.is_copy)
