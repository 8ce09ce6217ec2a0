"""The cursors and the wire format of the change feed, which lists the ledger's events in order. Nodes and clients both
use this module; query/changes.py produces the events.

A cursor has the form `LINEAGE-ROW-ACCOUNT`, for example `7f3a-1200-35`. ROW and ACCOUNT are the numbers of the next
row and the next account after an event. LINEAGE is the ledger's lineage when the event happened, in hexadecimal. A
reader may ask to begin at some time. While it is still skipping earlier events, its cursor ends in `@NANOSECONDS`.

1. The lineage in a cursor is a founding id: at first that of the ledger's first cluster. A switchover keeps the
   lineage. Any other recovery ends it, and the new cluster's founding id becomes the lineage.
2. A cursor names the lineage in which its event first happened. So an event that survives a loss keeps its cursor, and
   no other event ever gets that cursor.
3. If a cursor lies beyond the end of its lineage, its event was lost. The reader must then rewind to that end.
4. Rules 2 and 3 apply only to a reader that declares that it can rewind. Any other reader may have handled lost events
   beyond its saved cursor. So it gets cursors that name the newest lineage, and a loss invalidates all of them.

For example, a recovery keeps the events up to `7f3a-1200-35`, and begins the lineage `9c01`. A reader at `7f3a-1250-35`
must rewind to `7f3a-1200-35`. The next transfer then has the cursor `9c01-1201-35`.

Transfer events are sent as columns, which takes half the CPU time and a quarter of the bytes of separate objects.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from operator import attrgetter
from typing import Final, Literal, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from raftpay.model.days import date_of
from raftpay.model.fields import decode_metadata
from raftpay.model.flags import CONTINUING
from raftpay.model.records import BalanceRecord, Change, ChangePage, Loss, TransferRecord

_CURSOR: Final = re.compile(r"[0-9a-f]{1,16}-(?P<row>[0-9]{1,19})-(?P<account>[0-9]{1,19})(@[0-9]{1,19})?")
# An account has four balances: its debits and its credits, each pending and posted.
_BALANCE_FIELDS: Final = 4
# Every kind of event in the feed.
CHANGE_KINDS: Final = (
    "account.opened",
    "account.frozen",
    "account.unfrozen",
    "account.limit_set",
    "account.metadata_set",
    "transfer.made",
    "transfer.reversed",
    "hold.placed",
    "hold.posted",
    "hold.voided",
    "hold.expired",
    "hold.adjusted",
    "hold.continued",
    "transaction.made",
    "admin.acted",
)
# An adjustment is stored as a void, and the rest of a changed hold as a new hold. This maps the kinds of those rows to
# the kinds of their events.
CHANGED_HOLD_KINDS: Final = {"hold.voided": "hold.adjusted", "hold.placed": "hold.continued"}


# Which part of a page a reader asks for. A chain can have 64 MiB of metadata, so a node prefers to send it in parts.
PagePart = Literal["whole", "first", "rest"]


class LedgerPosition(NamedTuple):
    """A position between two events of the change feed: the numbers of the next row and of the next account."""

    row: int
    account: int

    @property
    def order(self) -> int:
        """A number by which positions sort. Each event adds either a row or an account, so the sum grows by one."""
        return self.row + self.account


def lineage_of(cursor: str) -> str:
    return cursor.partition("-")[0]


def try_position(cursor: str) -> LedgerPosition | None:
    """Return the position in a cursor, or None if the text does not have the form of a cursor."""
    match = _CURSOR.fullmatch(cursor)
    return None if match is None else LedgerPosition(int(match["row"]), int(match["account"]))


def order_of(cursor: str) -> int:
    """Return a number by which the valid cursors of one ledger sort in event order. The cursor "start" gives 0."""
    position = try_position(cursor)
    return 0 if position is None else position.order


class Lineages(Struct, frozen=True):
    """The lineages that one ledger has had, each in the hexadecimal form that cursors use."""

    # The oldest lineage.
    first: str
    # The data losses, oldest first. Each ends one lineage and begins the next.
    losses: tuple[Loss, ...] = ()

    def cursor_at(self, position: LedgerPosition) -> str:
        """Return the cursor of the event that ends at this position."""
        lineage, _end = self.of_event_after(position.order - 1)
        return f"{lineage}-{position.row}-{position.account}"

    def of_event_after(self, order: int) -> tuple[str, LedgerPosition | None]:
        """Return the lineage of the event after the position with this `order`, and where that lineage ends.

        The end is None for the current lineage.
        """
        lineage = self.first
        for loss in self.losses:
            if order < order_of(loss.rewind_to):
                return lineage, try_position(loss.rewind_to)
            lineage = loss.lineage
        return lineage, None

    def knows(self, cursor: str) -> bool:
        """Return whether the cursor belongs to one of this ledger's lineages."""
        return lineage_of(cursor) in self._oldest_first

    @property
    def newest(self) -> Lineages:
        """Return only the current lineage, for readers that cannot rewind."""
        return Lineages(self._oldest_first[-1])

    def loss_that_ended_lineage(self, cursor: str) -> Loss | None:
        """Return the data loss that ended the cursor's lineage, or None if that lineage is current or unknown."""
        ended_lineages = self._oldest_first[:-1]
        loss_by_lineage = dict(zip(ended_lineages, self.losses, strict=True))
        return loss_by_lineage.get(lineage_of(cursor))

    def loss_that_dropped(self, cursor: str) -> Loss | None:
        """Return the data loss that destroyed the cursor's event, or None if the event survived."""
        loss = self.loss_that_ended_lineage(cursor)
        return loss if loss is not None and order_of(cursor) > order_of(loss.rewind_to) else None

    @property
    def _oldest_first(self) -> list[str]:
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
        """Return the events. For speed, `map` builds each record by position, so the columns follow its fields."""
        transfers = self._transfers()
        balances = self._balances_by_account()
        columns = self.sequence, self.cursor, self.kind, self.timestamp, self.by, transfers, balances, self.is_linked
        return list(map(Change, *columns, strict=False))

    def at(self, places: Sequence[int]) -> TransferColumns:
        """Return the columns of the events at these places."""

        def chosen[Cell](cells: list[Cell]) -> list[Cell]:
            return cells and [cells[place] for place in places]

        names = [name for name in self.__struct_fields__ if name != "balances"]
        kept = {name: chosen(getattr(self, name)) for name in names}
        return TransferColumns(balances=[*map(chosen, self.balances)], **kept)

    def _transfers(self) -> Iterator[TransferRecord]:
        pending_statuses = ["pending" if kind == "hold.placed" else "" for kind in self.kind]
        metadata = [decode_metadata(text) if text else {} for text in self.metadata]
        value_dates = [date_of(day) if day else None for day in self.value_date]
        return map(
            TransferRecord,
            self.id,
            self.debit_account,
            self.credit_account,
            self.amount,
            self.currency,
            self.code,
            self.reference,
            self.flags,
            self.target_id,
            self.timeout_s,
            self.timestamp,
            pending_statuses,
            metadata,
            self.by,
            self.transaction_id,
            # These two columns are empty if the sender omitted them.
            value_dates or repeat(None),
            self.hold_total or repeat(0),
            strict=False,
        )

    def _balances_by_account(self) -> list[dict[str, BalanceRecord]]:
        """Return the balances of each transfer's two accounts."""
        debit_records = map(BalanceRecord, self.timestamp, *self.balances[:_BALANCE_FIELDS], self.id, strict=False)
        credit_records = map(BalanceRecord, self.timestamp, *self.balances[_BALANCE_FIELDS:], self.id, strict=False)
        rows = zip(self.debit_account, debit_records, self.credit_account, credit_records, strict=True)
        return [{debit_id: debit, credit_id: credit} for debit_id, debit, credit_id, credit in rows]


class PackedPage(ChangePage, frozen=True):
    """A ChangePage that holds some of its events in `columns`. `unpacked` merges them back into `items`.

    The events have the kinds of their rows, and `unpacked` applies CHANGED_HOLD_KINDS. The node does that for the
    operation `changes`, and the client for `packed_changes`, whose readers derive a hold's status from its row's kind.
    """

    columns: list[TransferColumns] = field(default_factory=list)
    # True if this is only a part of a page, which ends inside a chain.
    is_cut: bool = False

    def joined(self, rest: PackedPage) -> PackedPage:
        """Return this part of a page together with the next."""
        items = self.items + rest.items
        columns = self.columns + rest.columns
        if items and not columns and not rest.is_cut:
            # If the end of the chain is hidden from the reader, the last event that it may see ends the chain.
            items[-1] = replace(items[-1], is_linked=False)
        return replace(rest, items=items, columns=columns)

    def unpacked(self) -> ChangePage:
        items = [*self.items]
        for part in self.columns:
            items += part.changes()
        if self.items and self.columns:
            items.sort(key=attrgetter("sequence"))
        return ChangePage(with_hold_kinds(items), self.cursor, self.is_end, self.losses, self.is_copy)


def with_hold_kinds(changes: Iterable[Change]) -> list[Change]:
    """Apply CHANGED_HOLD_KINDS to events that have the kinds of their rows."""
    return [
        replace(change, kind=CHANGED_HOLD_KINDS[change.kind])
        if change.kind in CHANGED_HOLD_KINDS and change.transfer and change.transfer.flags & CONTINUING
        else change
        for change in changes
    ]
