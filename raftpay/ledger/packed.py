"""Events of transfers as columns. They cost a node and its reader half as much that way, and the network a quarter."""

from itertools import repeat
from operator import attrgetter
from typing import Final

from msgspec import Struct, field

from raftpay.ledger.days import date_of
from raftpay.ledger.metadata import decode_metadata
from raftpay.ledger.records import BalanceRecord, Change, ChangePage, TransferRecord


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
