"""The row of a transfer, declared once: each field of `LedgerRow` names its column. Blocks, snapshots, digests,
segments, Parquet files, lookup files and the SQL view all follow from that table. No rule lives here.

1. A new column goes at the end, with a default of 0 or "" and with `since`, the command version that can first fill it.
   The order, names and types of existing columns never change: stored bytes and digests depend on them.
2. The *version* of some rows is the highest `since` among the columns in which they have a value. Rows are hashed and
   stored with the columns of their version, and readers fill in the others. So a new column changes no byte and no
   digest until a command uses it, and nodes of two releases agree during an upgrade.

The kinds of transfers, and the block: a struct of arrays, where column[offset] is a property of one movement.

A row is a change of balances: a transfer, or the expiry of a pending one, which has no id of its own. Rows are numbered
over the whole life of the ledger and never change. tables/row_store.py holds the blocks. No rule lives here.
"""

from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import compress, count, islice
from operator import attrgetter
from typing import Annotated, Any, ClassVar, Final, TypeVar, get_args

from msgspec import Struct, structs

from raftpay import native
from raftpay.ledger.results import Refusal
from raftpay.ledger.types import TransferFlag

# The types of columns. Those of numbers are typecodes of `array`.
TEXT: Final = ""
ACCOUNT: Final = "i"
UINT16: Final = "H"
INT64: Final = "q"

FIRST_VERSION: Final = 1

_Cells = TypeVar("_Cells", list[str], "array[int]")


class Column(Struct, frozen=True):
    """plural: its name in Cells and in lookup files. name: that of its field, also in Parquet files and in SQL.

    is_digested: whether the digest of the state covers it. is_sealed: whether segments store and hash it. Either may be
        False only for what follows from other rows.
    """

    plural: str
    type: str
    since: int = FIRST_VERSION
    is_digested: bool = True
    is_sealed: bool = True
    name: str = ""

    @property
    def default(self) -> int | str:
        """Its value in rows of older versions."""
        return "" if self.type == TEXT else 0


class LedgerRow(Struct, frozen=True, array_like=True, gc=False):
    """One row of the ledger: a transfer, the expiry of a pending one, or a note (system_rows.py). Never changes.

    row: its number.
    id: "" for an expiry.
    debit, credit: account rows.
    amount: minor units; for a void or an expiry, what was released.
    timestamp: nanoseconds. Ascends from row to row, except for some imports (see Movements.is_out_of_order).
    flags: as sent (bits of TransferFlag; row.py has two exceptions), or only EXPIRY, or only NOTE.
    link: for a PENDING row its slot, the number under which Pendings knows it; for a row with a target the target's
        row; otherwise NO_LINK.
    target_id, target_amount: id and amount of the transfer that was posted, voided, reversed or has expired; "" and 0
        if there is none. A post, void or expiry takes the target's amount off the pending balances.
    timeout_s: for a PENDING row, 0 means never; a successor's is rounded up. As sent for an ADJUST; else 0.
    caller: the name of whoever asked for it; "" for an expiry.
    metadata: as metadata.text_of writes it.
    transaction_id: of a leg.
    value_date: the number of a day (days.py); 0 if none was sent.
    hold_total: of an ADJUST and a successor (system_rows.py): what the hold has captured and reserves, together.
    expires_at: of a successor, nanoseconds; 0 means never. The flags have no bit left, so a reversal has 1 here if it
        is marked as partial (rules/transfers.py).
    """

    row: int
    id: Annotated[str, Column("ids", TEXT)]
    debit: Annotated[int, Column("debits", ACCOUNT)]
    credit: Annotated[int, Column("credits", ACCOUNT)]
    amount: Annotated[int, Column("amounts", INT64)]
    timestamp: Annotated[int, Column("timestamps", INT64)]
    code: Annotated[int, Column("codes", UINT16)]
    flags: Annotated[int, Column("flags", UINT16)]
    reference: Annotated[str, Column("references", TEXT)]
    link: Annotated[int, Column("links", INT64)]
    target_id: Annotated[str, Column("target_ids", TEXT, is_digested=False, is_sealed=False)]
    target_amount: Annotated[int, Column("target_amounts", INT64, is_digested=False)]
    timeout_s: Annotated[int, Column("timeouts", INT64)]
    caller: Annotated[str, Column("callers", TEXT, since=4)] = ""
    metadata: Annotated[str, Column("metadata", TEXT, since=4)] = ""
    transaction_id: Annotated[str, Column("transaction_ids", TEXT, since=4)] = ""
    value_date: Annotated[int, Column("value_dates", UINT16, since=5)] = 0
    hold_total: Annotated[int, Column("hold_totals", INT64, since=5)] = 0
    expires_at: Annotated[int, Column("deadlines", INT64, since=5)] = 0


COLUMNS: Final[tuple[Column, ...]] = tuple(
    structs.replace(get_args(field.type)[1], name=field.name) for field in structs.fields(LedgerRow)[1:]
)
LATER_COLUMNS: Final = tuple(column for column in COLUMNS if column.since > FIRST_VERSION)
VERSIONS: Final = sorted({column.since for column in COLUMNS})
assert [column.since for column in COLUMNS] == sorted(column.since for column in COLUMNS), "new columns go at the end"
_all_of: Final = attrgetter(*(column.plural for column in COLUMNS))


def columns_of(version: int) -> list[Column]:
    """The columns that rows of this version are stored with: the first ones of the table."""
    return [column for column in COLUMNS if column.since <= version]


def new_texts() -> list[str]:
    """An empty column of texts."""
    return native.Texts() if native.IS_COMPILED else []


def joined_texts(parts: Iterable[Sequence[str]]) -> list[str]:
    """One column of several."""
    whole = new_texts()
    for part in parts:
        whole.extend(part)
    return whole


class RowColumns:
    """Some rows as a struct of arrays, one attribute for each column. All have the same length."""

    __slots__ = tuple(column.plural for column in COLUMNS)

    # For the type checker. Only columns that other code reads by name need a line.
    ids: list[str]
    references: list[str]
    target_ids: list[str]
    callers: list[str]
    metadata: list[str]
    transaction_ids: list[str]
    debits: "array[int]"
    credits: "array[int]"
    amounts: "array[int]"
    timestamps: "array[int]"
    codes: "array[int]"
    flags: "array[int]"
    links: "array[int]"
    target_amounts: "array[int]"
    timeouts: "array[int]"
    value_dates: "array[int]"
    hold_totals: "array[int]"
    deadlines: "array[int]"

    def __init__(self, columns: Iterable[Sequence[int] | Sequence[str]] | None = None) -> None:
        """columns: one for each of the table, which it takes over; None for no rows."""
        if columns is None:
            columns = (new_texts() if column.type == TEXT else array(column.type) for column in COLUMNS)
        for column, cells in zip(COLUMNS, columns, strict=True):
            setattr(self, column.plural, cells)

    @property
    def all(self) -> tuple[Any, ...]:  # Any: texts or numbers, as the table says
        """The columns, in the order of the table."""
        return _all_of(self)

    def texts(self, version: int = VERSIONS[-1]) -> list[list[str]]:
        """The columns of texts that this version has."""
        return [cells for column, cells in zip(columns_of(version), self.all, strict=False) if column.type == TEXT]

    def columns(self, version: int = VERSIONS[-1]) -> list["array[int]"]:
        """The columns of numbers that this version has."""
        return [cells for column, cells in zip(columns_of(version), self.all, strict=False) if column.type != TEXT]

    @property
    def version(self) -> int:
        """See rule 2. Depends on the values alone, so it is the same on every node."""
        used = (column.since for column in reversed(LATER_COLUMNS) if _has_values(getattr(self, column.plural)))
        return next(used, FIRST_VERSION)

    # at(offset, row): the Movement at an offset, with this row number. Generated like the methods of a dataclass,
    # because a loop over the columns takes twice as long, and every lookup pays for it.
    at: ClassVar[Callable[["RowColumns", int, int], LedgerRow]] = eval(  # noqa: S307  (only names from the table)
        f"lambda self, offset, row: LedgerRow(row, {', '.join(f'self.{column.plural}[offset]' for column in COLUMNS)})"
    )

    def extend(self, movements: Sequence[LedgerRow]) -> None:
        """Ignores the row numbers."""
        columns = islice(zip(*map(structs.astuple, movements), strict=True), 1, None)
        for cells, values in zip(self.all, columns, strict=bool(movements)):
            cells.extend(array(cells.typecode, values) if isinstance(cells, array) else values)

    def pad(self) -> None:
        """Completes rows that were added without the columns of later versions."""
        if len(getattr(self, COLUMNS[-1].plural)) == len(self.ids):
            return
        for column in LATER_COLUMNS:
            cells = getattr(self, column.plural)
            default = [""] if column.type == TEXT else array(column.type, [0])
            cells.extend(default * (len(self.ids) - len(cells)))

    def only(self, is_kept: Sequence[int]) -> "RowColumns":
        """A copy of the rows whose entry in `is_kept` is 1."""
        return RowColumns(selected(cells, is_kept) for cells in self.all)


def selected(cells: _Cells, is_kept: Sequence[int]) -> _Cells:
    """The same for one column."""
    if native.IS_COMPILED and isinstance(cells, array | native.Texts):
        return native.applying.selected(cells, bytes(is_kept))
    kept = cells[:0]
    kept.extend(compress(cells, is_kept))
    return kept


def join_columns(parts: Sequence[RowColumns]) -> RowColumns:
    """A copy of the rows of all parts, of which there is at least one."""
    return RowColumns(
        joined_texts(cells) if column.type == TEXT else _joined_numbers(cells)
        for column, cells in zip(COLUMNS, zip(*(part.all for part in parts), strict=True), strict=True)
    )


def _joined_numbers(parts: Sequence["array[int]"]) -> "array[int]":
    # Allocated at once: a growing array is copied again and again.
    column, end = array(parts[0].typecode, [0]) * sum(map(len, parts)), 0
    for part in parts:
        column[end : end + len(part)] = part
        end += len(part)
    return column


def _has_values(cells: "array[int] | list[str]") -> bool:
    if isinstance(cells, array):
        return cells.tobytes() != bytes(cells.itemsize * len(cells))
    return any(cells.ends()[-1:]) if native.IS_COMPILED and isinstance(cells, native.Texts) else any(cells)


PENDING: Final = int(TransferFlag.PENDING)
POST: Final = int(TransferFlag.POST_PENDING)
VOID: Final = int(TransferFlag.VOID_PENDING)
REVERSAL: Final = int(TransferFlag.REVERSAL)
FORCED: Final = int(TransferFlag.FORCED)
KEEP_REST: Final = int(TransferFlag.KEEP_REST)
# Its row has VOID too (system_rows.py).
ADJUST: Final = int(TransferFlag.ADJUST)
# An event with one of these may enter two rows.
CONTINUING: Final = ADJUST | KEEP_REST
# No row has it: the amount says all.
TAKE_REST: Final = int(TransferFlag.TAKE_REST)
# Those of CARDS_VERSION.
CARD_FLAGS: Final = FORCED | KEEP_REST | ADJUST | TAKE_REST
# Not a flag that clients may send: it marks a row as the expiry of a pending transfer.
EXPIRY: Final = 1 << 15
# Nor this one: it marks a row that moves nothing (system_rows.py).
NOTE: Final = 1 << 14
KINDS: Final = PENDING | POST | VOID | REVERSAL | EXPIRY
TARGETED: Final = POST | VOID | REVERSAL | EXPIRY
MOVES_NOTHING: Final = PENDING | VOID | EXPIRY | NOTE

NO_LINK: Final = -1


def balance_change(flags: int, amount: int, reserved: int) -> tuple[int, int]:
    """What a row adds to (pending, posted), both in the debits of its debit account and in the credits of its credit
    account.

    Both sides changing by the same amounts is what keeps the trial balance even.
    reserved: the amount of the pending transfer that a post, void or expiry ends.
    """
    if flags & PENDING:
        return amount, 0
    if flags & POST:
        return -reserved, amount
    if flags & (VOID | EXPIRY):
        return -reserved, 0
    return 0, amount


class RowBlock(RowColumns):
    """A few thousand consecutive rows, and the ids that failed while they were entered.

    first, first_slot, first_failed: how many rows, pending transfers and failed ids came before it, ever.
    pending_rows: the rows of its pending transfers, by slot.
    failed: ids refused because of the state at that moment, in order. refusals: why, for each of them.
    endings_known: how many of its rows `endings` has looked at. reversals_known: the same for `reversals`.

    Once the next block is open, this one no longer changes: images and segments keep it for as long as they need it.
    """

    __slots__ = (
        "_dated",
        "_dated_known",
        "_endings",
        "_metadata_bytes",
        "_reversals",
        "endings_known",
        "failed",
        "first",
        "first_failed",
        "first_slot",
        "pending_rows",
        "refusals",
        "reversals_known",
    )

    def __init__(self, first: int, first_slot: int, first_failed: int) -> None:
        super().__init__()
        self.first = first
        self.first_slot = first_slot
        self.first_failed = first_failed
        self.pending_rows = array("q")
        self.failed: list[str] = []
        self._metadata_bytes: int | None = None
        self.refusals: list[Refusal] = []
        self._endings: dict[int, int] = {}
        self._reversals: dict[int, list[int]] = {}
        self.endings_known = self.reversals_known = self._dated_known = 0
        self._dated: dict[int, array[int]] = {}

    @property
    def end(self) -> int:
        """The row after its last one."""
        return self.first + len(self.ids)

    @property
    def is_plain(self) -> bool:
        """Whether no row has a flag."""
        return self.flags.tobytes() == bytes(2 * len(self.flags))

    @property
    def metadata_bytes(self) -> int:
        """Of all its rows, in UTF-8. Only for a closed block: it is counted once."""
        if self._metadata_bytes is None:
            self._metadata_bytes = self.count_metadata_bytes()
        return self._metadata_bytes

    def count_metadata_bytes(self) -> int:
        texts = self.metadata
        if native.IS_COMPILED and isinstance(texts, native.Texts):
            return texts.ends()[-1] if texts else 0
        return len("".join(texts).encode())

    def offsets_with(self, flags: int) -> Iterable[int]:
        """Of the rows that have one of these flags."""
        return () if self.is_plain else compress(count(), map(flags.__and__, self.flags))

    def endings(self) -> dict[int, int]:
        """The row of each hold that it ends -> the offset of the post, void or expiry. Only between commands."""
        first, self.endings_known = self.endings_known, len(self.flags)
        if first < self.endings_known and not self.is_plain:
            offsets = compress(count(first), map((POST | VOID | EXPIRY).__and__, self.flags[first:]))
            self._endings.update((self.links[offset], offset) for offset in offsets)
        return self._endings

    def reversals(self) -> dict[int, list[int]]:
        """Return the offsets of the block's reversals, by the row of their target. Call it only between commands."""
        first, self.reversals_known = self.reversals_known, len(self.flags)
        if first < self.reversals_known and not self.is_plain:
            for offset in compress(count(first), map(REVERSAL.__and__, self.flags[first:])):
                self._reversals.setdefault(self.links[offset], []).append(offset)
        return self._reversals

    def dated(self) -> dict[int, "array[int]"]:
        """A value date -> the offsets of the rows that have it and move money. Only between commands."""
        first, self._dated_known = self._dated_known, len(self.flags)
        if (days := self.value_dates[first:]).tobytes() != bytes(days.itemsize * len(days)):
            for offset in compress(count(first), days):
                if not self.flags[offset] & MOVES_NOTHING:
                    self._dated.setdefault(self.value_dates[offset], array("I")).append(offset)
        return self._dated

    def next_block(self) -> "RowBlock":
        """An empty block that continues where this one ends."""
        return RowBlock(self.end, self.first_slot + len(self.pending_rows), self.first_failed + len(self.failed))

    def change(self, offset: int) -> tuple[int, int]:
        """What the row added to (pending, posted) of its two accounts."""
        return balance_change(self.flags[offset], self.amounts[offset], self.target_amounts[offset])

    def movement(self, offset: int) -> LedgerRow:
        return self.at(offset, self.first + offset)
