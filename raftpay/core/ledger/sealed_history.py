"""The interface through which the ledger reads old rows from disk, and the types in which the ledger passes rows on to
be written. The history package implements the interface.

The history is divided into *segments*. A segment is a range [first, last) of rows, with the accounts that were opened
and the ids that were refused in that time. Up to two of these three parts may be empty. The ledger ends a segment
between two commands, based on counts of its contents, so all nodes choose the same boundaries. A segment never changes
again. So it leaves out how a hold ended and how much of a transfer was refunded, which later rows decide.

A segment is *sealed* once it is safely on disk. Its rows may then be dropped from memory, and the ledger reads them
from a `SealedHistory`. The disk can even be ahead of the ledger, because a node that restarts from a snapshot applies
log entries whose rows it has already sealed. So the ledger asks only about rows that it has dropped, and ignores any
later row in an answer.

A *row* is a stored transfer, the expiry of a hold, or a note of another change (row.py). Accounts are identified by
their numbers in the Accounts table, which never change. A method that returns `Slices` is a generator, which yields so
that the caller can do other work (slices.py).
"""

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct

from raftpay.core.ledger.row import LedgerRow, RowColumns
from raftpay.core.ledger.slices import Slices
from raftpay.model.fields import decode_metadata, encode_metadata
from raftpay.model.flags import EXPIRY, MOVES_NOTHING, NOTE, TARGETED
from raftpay.model.records import Direction
from raftpay.model.results import NO_REFUSAL, Refusal
from raftpay.model.types import TIME_MAX

# An account's balances are always in this order: debits pending, debits posted, credits pending, credits posted.
Balances = tuple[int, int, int, int]
BalanceColumns = tuple["array[int]", "array[int]", "array[int]", "array[int]"]
# Some account numbers, ascending and without duplicates. An array has the typecode "i", and a range has the step 1.
type AccountNumbers = range | array[int]
# The five columns of some rows that are needed to compute their effect on balances. MOVES names the columns in order.
Moves = Sequence["array[int]"]
MOVES: Final = ("debit", "credit", "flags", "amount", "target_amount")

# In a ValueKey, this stands in for an account's number and matches every account.
ANY_ACCOUNT: Final = -1
# Value dates are also indexed by aligned ranges of this many days, so that a search can skip a range without any.
DAY_SPANS: Final = (1024, 32)


class ValueKey(NamedTuple):
    """An index key for the rows that moved money on an account and have a value date in a range of days."""

    account: int
    first_day: int
    # The number of days in the range, which is normally 1. A key for ANY_ACCOUNT may instead use a value from
    # DAY_SPANS, if `first_day` is a multiple of that value.
    days: int

    def matches(self, row: LedgerRow) -> bool:
        # A row with the value date 0 has none, and never matches.
        return (
            max(1, self.first_day) <= row.value_date < self.first_day + self.days
            and self.account in (ANY_ACCOUNT, row.debit, row.credit)
            and not row.flags & MOVES_NOTHING
        )


class FailedId(Struct, frozen=True, gc=False):
    """The stored refusal of a transfer id. `number` counts the ids that failed before this one."""

    number: int
    refusal: Refusal = NO_REFUSAL


class TargetTotals(Struct, frozen=True, gc=False):
    """Summarises the rows that post, void, expire or reverse one row: their flags ORed, and their summed amounts."""

    flags: int = 0
    amount: int = 0

    def plus(self, flags: int, amount: int) -> TargetTotals:
        return TargetTotals(self.flags | flags, self.amount + amount)


class RowQuery(Struct, frozen=True, gc=False):
    """Selects transfers from the rows [first, last). A filter that is None matches everything.

    Expiries and notes never match.
    """

    first: int
    last: int
    # The query stops after this many matches. The limit may be 0.
    limit: int
    newest_first: bool = False
    code: int | None = None
    reference: str | None = None
    # Selects the rows whose debit account has this currency. Queries about one account do not set this filter.
    currency: str | None = None
    # In a query about one account, this selects its debits or its credits, or both if it is empty.
    direction: Direction = ""
    # The time range is in nanoseconds and includes both ends.
    time_from: int = 0
    time_to: int = TIME_MAX
    # Whether a query about one account also wants its balances after each row.
    with_balances: bool = False
    # A metadata key and value that the row must have. Queries about one account do not set this filter.
    metadata: tuple[str, str] | None = None
    # A query that sets `value_key` or `target` sets no other filter. Queries about one account set neither.
    value_key: ValueKey | None = None
    # Selects the rows that post, void or reverse the row with this number.
    target: int | None = None
    # In a query about one account, this selects the first row of each hold.
    holds_only: bool = False
    # Whether a query about one account needs the `target_id` of its rows, which may take another read for each.
    with_targets: bool = True

    @property
    def is_keyed(self) -> bool:
        """Return whether an index can find the query's rows. Only such a query may span the whole history."""
        return bool(self.reference or self.metadata or self.value_key) or self.target is not None

    @property
    def pair_text(self) -> str:
        """Return the `metadata` pair as it appears inside a row's JSON text."""
        assert self.metadata is not None
        return encode_metadata(dict((self.metadata,)))[1:-1]  # Without the braces.

    def is_met_by(self, row: LedgerRow, currencies: Sequence[str]) -> bool:
        """Return whether the row passes the filters, ignoring the row range. `currencies` is indexed by account."""
        return (
            not row.flags & (EXPIRY | NOTE)
            and self.reference in (None, row.reference)
            and self.code in (None, row.code)
            and (self.currency is None or self.currency == currencies[row.debit])
            and self.time_from <= row.timestamp <= self.time_to
            and (not self.metadata or self.metadata in decode_metadata(row.metadata).items())
            and (self.value_key is None or self.value_key.matches(row))
            and (self.target is None or (bool(row.flags & TARGETED) and row.target_row() == self.target))
        )


class AccountRow(Struct, frozen=True, gc=False):
    """A row that touched an account, and the account's balances right after that row."""

    ledger_row: LedgerRow
    balances: Balances


class BalancedRow(Struct, frozen=True, gc=False):
    """A row, and the balances of its two accounts right after it. A NOTE row has undefined balances."""

    ledger_row: LedgerRow
    debit: Balances
    credit: Balances


class BalancedColumns:
    """Many BalancedRows as columns. `all` has one list per field of LedgerRow, then four balance lists for the debit
    account and four for the credit account."""

    def __init__(self, columns: Iterable[list[Any]] | None = None) -> None:
        self.all = [[] for _ in range(len(_FIELDS) + 8)] if columns is None else list(columns)

    def __len__(self) -> int:
        return len(self.all[0])

    def __getitem__(self, field: str) -> list[Any]:
        """Return the column of this field of LedgerRow."""
        return self.all[_FIELDS[field]]

    def extend(self, later: BalancedColumns) -> None:
        """Append rows. Do not use `later` after that, because empty columns take over its lists instead of a copy."""
        if not self.all[0]:
            self.all = later.all
            return
        for own, cells in zip(self.all, later.all, strict=True):
            own.extend(cells)

    def part(self, start: int, stop: int) -> BalancedColumns:
        return self if (start, stop) == (0, len(self)) else BalancedColumns([cells[start:stop] for cells in self.all])

    def rows(self) -> list[BalancedRow]:
        debits = zip(*self.all[-8:-4], strict=True)
        credits = zip(*self.all[-4:], strict=True)
        return list(map(BalancedRow, map(LedgerRow, *self.all[:-8], strict=False), debits, credits, strict=False))


# Maps each field of LedgerRow to the index of its column in `BalancedColumns.all`.
_FIELDS: Final = {name: place for place, name in enumerate(LedgerRow.__struct_fields__)}


class AccountRows(Struct, frozen=True, gc=False):
    """The result of scanning part of one account's history: the rows that matched, and where to continue."""

    rows: list[LedgerRow]
    # The account's balances right after each of the rows. This is empty unless the query has `with_balances`.
    balances: list[Balances]
    # How many of the account's rows were scanned, including expiries and rows that did not match. The scan stops as
    # soon as it has found as many matches as the query's limit.
    looked_at: int
    # The number of the account's next row that was not scanned, or None if there is none.
    next_row: int | None


class SealedHistory(Protocol):
    """Reads the rows that the ledger has dropped from memory. All results are exact, and the same on every node."""

    @property
    def segments(self) -> int:
        """Return how many consecutive segments, from segment 0 on, are on disk. Only those may leave memory."""

    def may_contain(self, ids: Sequence[str], *, segments: int) -> Slices[list[str]]:
        """Return those `ids` that may be in the first `segments` segments, as transfers or as refused ids.

        False positives are allowed, but false negatives are not. The caller passes no empty id.

        The ledger calls this with all ids of every command, so it must take about a microsecond per id. It must be just
        as fast for ids that are only in later segments, which a restarted node passes while it applies its log again.
        """

    def find(self, ids: Sequence[str]) -> Slices[Mapping[str, LedgerRow | FailedId]]:
        """Return the row or refusal stored under each id, omitting unknown ids. Yields after every few file reads."""

    def try_find(self, id_: str) -> tuple[LedgerRow, TargetTotals | None] | None:
        """Return the row with this id and the totals of all stored rows that target it, if that needs no wait.

        None says nothing about the id, and the totals may be None too. `find` and `targeting` answer in every case, but
        take longer. Call this only if there is a segment.
        """

    def targeting(self, rows: Sequence[int], *, end: int) -> Slices[Mapping[int, TargetTotals]]:
        """Return for each row the totals of the rows before `end` that post, void, expire or reverse it.

        Rows that nothing targets are omitted. A repeated call for a row with many reversals must read only new ones.
        """

    def first_from(self, time: int) -> Slices[int | None]:
        """Return the number of the first stored row at or after `time`. If none is, return None without a yield."""

    def end_before(self, time: int) -> Slices[int]:
        """Return the row number that follows the last stored row with a timestamp before `time`.

        If there is no such row, return the first row's number.
        """

    def rows(self, query: RowQuery, currencies: Sequence[str]) -> Slices[Sequence[LedgerRow]]:
        """Return the rows that match the query. `currencies` lists the currency of each account.

        A query that uses no index spans at most a few tens of thousands of rows. An indexed query with a limit of 0
        returns nothing, and only warms the caches for the real query.
        """

    def moves(self, first: int, last: int) -> Slices[list[Moves]]:
        """Return the columns needed to compute balance changes, for the rows [first, last): a few thousand at most."""

    def balanced_columns(self, first: int, last: int) -> Slices[BalancedColumns]:
        """Return all rows in [first, last), with expiries and balances. The ledger asks for a few hundred at most."""

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        """Return the account's rows that match the query, scanning at most `looked_at_max` of them.

        If `looked_at_max` or the query's limit is 0, the caller needs only `next_row`. Without `with_targets`, the
        rows have no `target_id`.
        """

    def last_account_rows(self, accounts: Sequence[int], *, last: int, time: int) -> Slices[list[AccountRow | None]]:
        """Return each account's newest row, expiries included, with a number below `last` and a timestamp <= `time`.

        All accounts may be read without a yield, so ask for a few dozen at most. The rows have no `target_id`.
        """


class BalanceReader(Protocol):
    """Reads the balances that the accounts had at one moment, in any thread. AccountsView implements it."""

    def balances(self, accounts: AccountNumbers) -> BalanceColumns:
        """Return the balances of these accounts. An account that did not exist yet has 0."""


class SegmentAccounts(Struct, frozen=True):
    """The accounts that were opened in a segment, as columns of the values that they were opened with."""

    # The account number of the first account.
    first: int
    ids: list[str]
    currencies: list[str]
    references: list[str]
    codes: array[int]
    flags: array[int]
    created_at: array[int]
    # The overdraft limit that each account was opened with.
    first_limits: array[int]
    # For each account, `callers` has who opened it, `metadata` its original metadata, and `first_rows` the ledger's row
    # count at its opening. Accounts from before command version 4 have "", "" and 0.
    callers: list[str]
    metadata: list[str]
    first_rows: array[int]


class SegmentRows(Struct, frozen=True):
    """The content of one segment of history, ready to be written to disk."""

    # The segment's number, and the number of its first row.
    number: int
    first: int
    # The ledger's time at the end of the segment. Every later row comes from a command with a later time.
    time: int
    # The segment's rows.
    cells: RowColumns
    # `failed` lists the ids refused in this segment, with one reason each in `refusals`. `first_failed` counts the ids
    # that failed in earlier segments.
    first_failed: int
    failed: list[str]
    refusals: list[Refusal]
    # The accounts opened in this segment, whether or not its rows touch them.
    accounts: SegmentAccounts
    # The balances of all accounts before and after the segment.
    opening: BalanceReader
    closing: BalanceReader
    # The ids and currencies of all accounts, by account number. These are the ledger's own columns, so they may grow,
    # and a reader must not change them.
    account_ids: list[str]
    account_currencies: list[str]
