"""The ledger's rows, and the column-oriented blocks that store them in memory.

A row is a transfer, the expiry of a hold, or a *note*, which records an account change or a transaction. Rows are
numbered over the whole life of the ledger and never change. So a hold that is *changed*, by an ADJUST or by a capture
that keeps the rest, is ended, and a new row reserves the rest (continuations.py). For example, capturing 30 of a hold
of 100 in that way adds a post of 30 and a hold of 70.

Each field of `LedgerRow` declares its column once. Blocks, snapshots, digests, segments, Parquet files, lookup files
and the SQL view are all derived from that declaration. Only row_cells.py lists the columns again, for speed.

1. A new column goes at the end, with a default of 0 or "" and with `since`, the command version that can first fill it.
   The order, names and types of existing columns never change, because stored bytes and digests depend on them.
2. Rows are hashed and stored only with the columns of their *version*, which is the highest `since` among the columns
   in which they have a value. Readers fill in the other columns. So a new column changes no byte and no digest until a
   command uses it, and nodes of two releases agree during an upgrade.

For example, `value_date` has `since=5`. A block of rows in which no row has a value in a column of version 5 is hashed
and stored without those columns. A *cell* is one value of a column, and an *offset* is a row's index in its block.
"""

from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import compress, count, islice
from operator import attrgetter
from typing import Annotated, Any, ClassVar, Final, get_args

from msgspec import Struct, structs

from raftpay.core.ledger.row_arithmetic import captured, pending_change, posted_change
from raftpay.model.flags import ENDING, MOVES_NOTHING, REVERSAL
from raftpay.model.results import Refusal
from raftpay.support.native.cells import TextColumn, offsets_with, selected

# The column types. The numeric ones are typecodes of the `array` module.
TEXT: Final = ""
ACCOUNT: Final = "i"
UINT16: Final = "H"
INT64: Final = "q"

FIRST_VERSION: Final = 1

# A reversal stores this in `expires_at` to say that it refunds less than was left to refund. The ledger must know that,
# because a request with the same id to refund the whole rest is then no retry of it. Usually no mark is needed, because
# the payment's refunds add up to less than its amount. But say 60 of 100 are refunded, that refund is reversed, and 50
# are refunded: the sum is 110, although 50 are left. So the mark is set only once a refund of the payment was reversed.
PARTIAL_REFUND_MARK: Final = 1


class Column(Struct, frozen=True):
    """Describes how one field of LedgerRow is stored."""

    # The column's attribute name in RowColumns, such as "amounts". The history's lookup files use the same name.
    plural: str
    type: str
    # The first command version that can fill the column.
    since: int = FIRST_VERSION
    # `is_digested` says whether the state digest covers the column, and `is_sealed` whether segments on disk store it.
    # Either may be False only for a column that can be derived from other rows.
    is_digested: bool = True
    is_sealed: bool = True
    # The field's name in LedgerRow, in Parquet files and in SQL.
    name: str = ""

    @property
    def default(self) -> int | str:
        """Return the value that this column has in rows from before the column existed."""
        return "" if self.type == TEXT else 0


class LedgerRow(Struct, frozen=True, array_like=True, gc=False):
    """One immutable row of the ledger: a transfer, a hold's expiry, or a note of another event (notes.py)."""

    # The row's number. It has no column, because it follows from the row's place in its block.
    row: int
    # An expiry has an empty id.
    id: Annotated[str, Column("ids", TEXT)]
    # `debit` and `credit` are account numbers, that is, indexes into the Accounts table.
    debit: Annotated[int, Column("debits", ACCOUNT)]
    credit: Annotated[int, Column("credits", ACCOUNT)]
    # The amount is in minor units. For a void or an expiry, it is the amount that was released.
    amount: Annotated[int, Column("amounts", INT64)]
    # Timestamps are in nanoseconds and ascend with the row numbers, unless RowStore.is_out_of_order is set.
    timestamp: Annotated[int, Column("timestamps", INT64)]
    code: Annotated[int, Column("codes", UINT16)]
    # A transfer's flags are stored as sent, except that TAKE_REST is removed and ADJUST also sets VOID. The row of an
    # expiry has only the flag EXPIRY, and a note has only NOTE.
    flags: Annotated[int, Column("flags", UINT16)]
    reference: Annotated[str, Column("references", TEXT)]
    # Depending on the kind of row, this is `hold_number`, `target_row` or `first_leg_row`. Other rows have NO_LINK.
    link: Annotated[int, Column("links", INT64)]
    # These are the id and amount of the transfer that this row posts, voids, reverses or expires, or "" and 0. A post,
    # void or expiry subtracts the target's amount from the pending balances.
    target_id: Annotated[str, Column("target_ids", TEXT, is_digested=False, is_sealed=False)]
    target_amount: Annotated[int, Column("target_amounts", INT64, is_digested=False)]
    # For a hold, this is its timeout, where 0 means never. For an ADJUST, it is the new timeout. For a row that
    # reserves the rest of a changed hold, it is the remaining time, rounded up.
    timeout_s: Annotated[int, Column("timeouts", INT64)]
    # The name of the caller who sent the request, or "" for an expiry.
    caller: Annotated[str, Column("callers", TEXT, since=4)] = ""
    # The metadata is stored as the JSON text that `encode_metadata` returns.
    metadata: Annotated[str, Column("metadata", TEXT, since=4)] = ""
    # The id of the transaction that this row is a leg of, or "".
    transaction_id: Annotated[str, Column("transaction_ids", TEXT, since=4)] = ""
    # The value date in days since 1970-01-01, or 0 if none was sent.
    value_date: Annotated[int, Column("value_dates", UINT16, since=5)] = 0
    # The total of a changed hold: what was captured plus what is still reserved. It is set only in the row of an ADJUST
    # and in a row that reserves the rest of a hold.
    hold_total: Annotated[int, Column("hold_totals", INT64, since=5)] = 0
    # In a row that reserves the rest of a changed hold, this is the deadline in nanoseconds, or 0 for never. In a
    # reversal, it may be PARTIAL_REFUND_MARK, because no flag bit is free for that mark.
    expires_at: Annotated[int, Column("deadlines", INT64, since=5)] = 0

    def hold_number(self) -> int:
        """Return the number of this hold among all holds."""
        return self.link

    def target_row(self) -> int:
        """Return the number of the row that this post, void, reversal or expiry acts on."""
        return self.link

    def first_leg_row(self) -> int:
        """Return the number of the first row of the transaction that this note ends."""
        return self.link


# The Column of each field of LedgerRow except `row`, taken from the field's annotation, and given the field's name.
COLUMNS: Final[tuple[Column, ...]] = tuple(
    structs.replace(get_args(field.type)[1], name=field.name) for field in structs.fields(LedgerRow)[1:]
)
LATER_COLUMNS: Final = tuple(column for column in COLUMNS if column.since > FIRST_VERSION)
# The command versions that added columns, oldest first.
VERSIONS: Final = sorted({column.since for column in COLUMNS})
assert [column.since for column in COLUMNS] == sorted(column.since for column in COLUMNS), "new columns go at the end"
_get_all_columns: Final = attrgetter(*(column.plural for column in COLUMNS))


def columns_of(version: int) -> list[Column]:
    """Return the columns that exist in this command version. They are always a prefix of COLUMNS."""
    return [column for column in COLUMNS if column.since <= version]


def joined_texts(parts: Iterable[Sequence[str]]) -> TextColumn:
    whole = TextColumn()
    for part in parts:
        whole.extend(part)
    return whole


class RowColumns:
    """Holds rows as a struct of arrays, with one attribute for each column. All columns have the same length."""

    __slots__ = tuple(column.plural for column in COLUMNS)

    # These annotations are for the type checker. Only columns that other code reads by name need one.
    ids: TextColumn
    references: TextColumn
    target_ids: TextColumn
    callers: TextColumn
    metadata: TextColumn
    transaction_ids: TextColumn
    debits: array[int]
    credits: array[int]
    amounts: array[int]
    timestamps: array[int]
    codes: array[int]
    flags: array[int]
    links: array[int]
    target_amounts: array[int]
    timeouts: array[int]
    value_dates: array[int]
    hold_totals: array[int]
    deadlines: array[int]

    def __init__(self, columns: Iterable[Sequence[int] | Sequence[str]] | None = None) -> None:
        """Take ownership of `columns`, which are in the order of COLUMNS, or create empty columns if it is None."""
        if columns is None:
            columns = (TextColumn() if column.type == TEXT else array(column.type) for column in COLUMNS)
        for column, cells in zip(COLUMNS, columns, strict=True):
            setattr(self, column.plural, cells)

    @property
    def all(self) -> tuple[Any, ...]:
        """Return all columns, in the order of COLUMNS."""
        return _get_all_columns(self)

    def texts(self, version: int = VERSIONS[-1]) -> list[TextColumn]:
        """Return the text columns that exist in this command version."""
        return [cells for column, cells in zip(columns_of(version), self.all, strict=False) if column.type == TEXT]

    def columns(self, version: int = VERSIONS[-1]) -> list[array[int]]:
        """Return the numeric columns that exist in this command version."""
        return [cells for column, cells in zip(columns_of(version), self.all, strict=False) if column.type != TEXT]

    @property
    def version(self) -> int:
        """Return the oldest command version that has all the columns in which these rows have a value."""
        used = (column.since for column in reversed(LATER_COLUMNS) if has_values(getattr(self, column.plural)))
        return next(used, FIRST_VERSION)

    # `at(offset, row)` builds the LedgerRow at this offset, and gives it the row number `row`. The method's code is
    # generated, because a loop over the columns would take twice as long on every lookup.
    at: ClassVar[Callable[[RowColumns, int, int], LedgerRow]] = eval(  # noqa: S307  (only names from the table)
        f"lambda self, offset, row: LedgerRow(row, {', '.join(f'self.{column.plural}[offset]' for column in COLUMNS)})"
    )

    def extend(self, rows: Sequence[LedgerRow]) -> None:
        """Append the rows to the columns. Their row numbers are not stored."""
        # Transpose the rows, and skip the first field, `row`. No rows give no columns, so then `zip` cannot be strict.
        columns = islice(zip(*map(structs.astuple, rows), strict=True), 1, None)
        for cells, values in zip(self.all, columns, strict=bool(rows)):
            cells.extend(array(cells.typecode, values) if isinstance(cells, array) else values)

    def pad(self) -> None:
        """Fill the newer columns with default values for rows that were appended without them."""
        if len(getattr(self, COLUMNS[-1].plural)) == len(self.ids):
            return
        for column in LATER_COLUMNS:
            cells = getattr(self, column.plural)
            default = [""] if column.type == TEXT else array(column.type, [0])
            cells.extend(default * (len(self.ids) - len(cells)))

    def only(self, is_kept: Sequence[int]) -> RowColumns:
        """Return a copy with only the rows whose entry in `is_kept` is 1."""
        return RowColumns(selected(cells, bytes(is_kept)) for cells in self.all)


def join_columns(parts: Sequence[RowColumns]) -> RowColumns:
    """Concatenate the rows of all parts into a new RowColumns. There must be at least one part."""
    pieces_by_column = zip(*(part.all for part in parts), strict=True)
    return RowColumns(
        joined_texts(pieces) if column.type == TEXT else _joined_numbers(pieces)
        for column, pieces in zip(COLUMNS, pieces_by_column, strict=True)
    )


def _joined_numbers(parts: Sequence[array[int]]) -> array[int]:
    # Allocate the whole column at once, because a growing array is copied again and again.
    column = array(parts[0].typecode, [0]) * sum(map(len, parts))
    end = 0
    for part in parts:
        column[end : end + len(part)] = part
        end += len(part)
    return column


def has_values(cells: array[int] | list[str]) -> bool:
    """Return whether any cell of the column is not 0 or the empty text."""
    if isinstance(cells, array):
        return cells.tobytes() != bytes(cells.itemsize * len(cells))
    return cells.count_bytes(0, len(cells)) > 0 if isinstance(cells, TextColumn) else any(cells)


# The `link` of a transfer that is not a hold and has no target.
NO_LINK: Final = -1


def balance_change(flags: int, amount: int, reserved: int) -> tuple[int, int]:
    """Return the (pending, posted) amounts that a row adds to one account's debits and to the other's credits.

    Both sides change by the same amounts, which keeps the ledger balanced. `reserved` is the amount of the hold that a
    post, void or expiry ends.
    """
    return pending_change(flags, amount, reserved), posted_change(flags, amount)


class RowBlock(RowColumns):
    """A few thousand consecutive rows, and the transfer ids that were refused while those rows were added.

    New rows go into the newest block, which is called *open*. A block never changes once the next block is open, so
    snapshots and segments can refer to it without a copy.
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
        "first_hold_number",
        "hold_rows",
        "refusals",
        "reversals_known",
    )

    def __init__(self, first: int, first_hold_number: int, first_failed: int) -> None:
        super().__init__()
        # The numbers of the block's first row, first hold and first refused id, each counted over the whole ledger.
        self.first = first
        self.first_hold_number = first_hold_number
        self.first_failed = first_failed
        # The row numbers of the holds in this block, ascending.
        self.hold_rows = array("q")
        # The ids that were refused and can never be used again, in order. `refusals` has the reason for each.
        self.failed: list[str] = []
        self._metadata_bytes: int | None = None
        self.refusals: list[Refusal] = []
        self._endings: dict[int, int] = {}
        self._reversals: dict[int, list[int]] = {}
        # How many rows the lazily built indexes of `endings`, `reversals` and `dated` cover so far.
        self.endings_known = self.reversals_known = self._dated_known = 0
        self._dated: dict[int, array[int]] = {}

    @property
    def end(self) -> int:
        """Return the row number that follows the block's last row."""
        return self.first + len(self.ids)

    @property
    def is_plain(self) -> bool:
        """Return whether all rows are ordinary transfers, without any flag."""
        return self.flags.tobytes() == bytes(2 * len(self.flags))  # Each cell has two bytes.

    @property
    def metadata_bytes(self) -> int:
        """Return the UTF-8 size of the block's metadata. The result is cached, so no rows may be added afterwards."""
        if self._metadata_bytes is None:
            self._metadata_bytes = self.count_metadata_bytes()
        return self._metadata_bytes

    def count_metadata_bytes(self) -> int:
        return self.metadata.count_bytes(0, len(self.metadata))

    def offsets_with(self, flags: int) -> Iterable[int]:
        """Return the offsets of the rows that have any of these flags."""
        return offsets_with(self.flags, flags)

    def endings(self) -> dict[int, int]:
        """Return a map from a hold's row number to the offset of the post, void or expiry in this block that ended it.

        Call this only between commands, because the map is cached and a rollback would not update it.
        """
        first_unindexed = self.endings_known
        self.endings_known = len(self.flags)
        if first_unindexed < self.endings_known and not self.is_plain:
            offsets = compress(count(first_unindexed), map(ENDING.__and__, self.flags[first_unindexed:]))
            self._endings.update((self.links[offset], offset) for offset in offsets)
        return self._endings

    def reversals(self) -> dict[int, list[int]]:
        """Map the row number of each reversed transfer to the offsets of its reversals. Call only between commands."""
        first_unindexed = self.reversals_known
        self.reversals_known = len(self.flags)
        if first_unindexed < self.reversals_known and not self.is_plain:
            for offset in compress(count(first_unindexed), map(REVERSAL.__and__, self.flags[first_unindexed:])):
                self._reversals.setdefault(self.links[offset], []).append(offset)
        return self._reversals

    def dated(self) -> dict[int, array[int]]:
        """Map each value date to the offsets of the rows that move money on that date. Call only between commands."""
        first_unindexed = self._dated_known
        self._dated_known = len(self.flags)
        # Most rows have the value date 0, for none. Comparing bytes finds out quickly whether any new row has one.
        if (days := self.value_dates[first_unindexed:]).tobytes() != bytes(days.itemsize * len(days)):
            for offset in compress(count(first_unindexed), days):
                if not self.flags[offset] & MOVES_NOTHING:
                    self._dated.setdefault(self.value_dates[offset], array("I")).append(offset)
        return self._dated

    def next_block(self) -> RowBlock:
        return RowBlock(self.end, self.first_hold_number + len(self.hold_rows), self.first_failed + len(self.failed))

    def ledger_row(self, offset: int) -> LedgerRow:
        return self.at(offset, self.first + offset)


def captured_before(hold: LedgerRow) -> int:
    """Return how much of the hold had already been captured when this row of the hold was added."""
    return captured(hold.flags, hold.amount, hold.hold_total)
