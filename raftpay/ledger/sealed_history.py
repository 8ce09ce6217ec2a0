"""The interface through which the ledger reads old rows from disk, and the types in which it hands them over. The
history package implements it.

The history is divided into *segments*. A segment is a range [first, last) of rows, with the accounts that were opened
and the ids that failed in that time. The ledger chooses the boundaries itself, between two commands and by counting
entries, so all nodes choose the same ones. A segment never changes again, and may have failed ids but no rows.
`SegmentRows` is its content, ready to be written. It leaves out what can still change: how a hold ended, and how much
of a transfer was refunded.

A segment is *sealed* once it is safely on disk. Its rows may then be dropped from memory, and the ledger reads them
from a `SealedHistory`. That may hold more than the ledger has dropped, and even more than it has applied, because a
node that restarts from a snapshot applies entries whose rows it sealed before. So the ledger asks only about rows below
a limit of its own, and ignores any row at or above that limit.

Accounts are identified by their row numbers in the Accounts table, which never change.
"""

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct

from raftpay.ledger.fields import decode_metadata, encode_metadata
from raftpay.ledger.records import Direction
from raftpay.ledger.results import NO_REFUSAL, Refusal
from raftpay.ledger.row import EXPIRY, MOVES_NOTHING, NOTE, TARGETED, LedgerRow, RowColumns
from raftpay.ledger.slices import Slices
from raftpay.ledger.types import TIME_MAX

# An account's balances are always in this order: debits pending, debits posted, credits pending, credits posted.
Balances = tuple[int, int, int, int]
BalanceColumns = tuple["array[int]", "array[int]", "array[int]", "array[int]"]
# The five columns that determine how some rows changed balances. MOVES lists their names in order.
Moves = Sequence["array[int]"]
MOVES: Final = ("debit", "credit", "flags", "amount", "target_amount")

ANY_ACCOUNT: Final = -1
DAY_SPANS: Final = (1024, 32)


class ValueKey(NamedTuple):
    """An index key for the rows that moved money on an account and have a value date in a range of days."""

    account: int
    first_day: int
    # The length of the range is 1. With ANY_ACCOUNT it may also be one of DAY_SPANS, if `first_day` is a multiple of
    # that span.
    days: int

    def is_of(self, row: LedgerRow) -> bool:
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
    """Summarises the rows that post, void, expire or reverse one row: the union of their flags, and their total."""

    flags: int = 0
    amount: int = 0

    def plus(self, flags: int, amount: int) -> "TargetTotals":
        return TargetTotals(self.flags | flags, self.amount + amount)


class RowQuery(Struct, frozen=True):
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
    # A row's currency is that of its debit account. Queries about one account do not set this filter.
    currency: str | None = None
    # In a query about one account, this selects its debits or its credits, or both if it is empty.
    direction: Direction = ""
    # The time range is in nanoseconds and includes both ends.
    time_from: int = 0
    time_to: int = TIME_MAX
    # Unless this is True, the balances of the returned AccountRows are undefined.
    with_balances: bool = False
    # A metadata key and value that the row must have. Queries about one account do not set this filter.
    metadata: tuple[str, str] | None = None
    # `value_key` and `target` are each used as the only filter, and never in queries about one account.
    value_key: ValueKey | None = None
    # Selects the rows that post, void or reverse the row with this number.
    target: int | None = None
    # The ids and currencies of all accounts, given if one account's rows go straight into a reply. Any row may then be
    # returned as a `Raw` with the msgpack of its TransferRecord, or of its BalanceRecord if `with_balances` is set. The
    # first of consecutive `Raw`s has the bytes of them all, and the others are empty.
    names: tuple[list[str], list[str]] | None = None

    @property
    def is_keyed(self) -> bool:
        """Return whether an index finds the query's rows, so that its range may cover the whole history."""
        return bool(self.reference or self.metadata or self.value_key) or self.target is not None

    @property
    def pair_text(self) -> str:
        """Return the `metadata` pair as it appears inside a row's JSON text."""
        assert self.metadata is not None
        return encode_metadata(dict((self.metadata,)))[1:-1]

    def is_met_by(self, row: LedgerRow, currencies: Sequence[str]) -> bool:
        """Return whether the row passes the filters, ignoring the row range. `currencies` is indexed by account."""
        return (
            not row.flags & (EXPIRY | NOTE)
            and self.reference in (None, row.reference)
            and self.code in (None, row.code)
            and (self.currency is None or self.currency == currencies[row.debit])
            and self.time_from <= row.timestamp <= self.time_to
            and (not self.metadata or self.metadata in decode_metadata(row.metadata).items())
            and (self.value_key is None or self.value_key.is_of(row))
            and (self.target is None or (row.link == self.target and bool(row.flags & TARGETED)))
        )


class AccountRow(Struct, frozen=True, gc=False):
    """A row that touched an account, and the account's balances right after that row."""

    ledger_row: LedgerRow
    balances: Balances


class BalancedRow(Struct, frozen=True, gc=False):
    """A row, and the balances of its debit and credit account right after it. For a note, the balances are
    undefined."""

    ledger_row: LedgerRow
    debit: Balances
    credit: Balances


class BalancedColumns:
    """Many BalancedRows as columns. `all` has one list for each field of LedgerRow, then one for each of 8 balances."""

    def __init__(self, columns: Iterable[list[Any]] | None = None) -> None:  # Each column holds numbers or texts.
        self.all = [[] for _ in range(len(_FIELDS) + 8)] if columns is None else list(columns)

    def __len__(self) -> int:
        return len(self.all[0])

    def __getitem__(self, field: str) -> list[Any]:
        return self.all[_FIELDS[field]]

    def extend(self, later: "BalancedColumns") -> None:
        for own, cells in zip(self.all, later.all, strict=True):
            own.extend(cells)

    def part(self, start: int, stop: int) -> "BalancedColumns":
        return self if (start, stop) == (0, len(self)) else BalancedColumns([cells[start:stop] for cells in self.all])

    def rows(self) -> list[BalancedRow]:
        debits, credits = zip(*self.all[-8:-4], strict=True), zip(*self.all[-4:], strict=True)
        return list(map(BalancedRow, map(LedgerRow, *self.all[:-8]), debits, credits))


_FIELDS: Final = {name: place for place, name in enumerate(LedgerRow.__struct_fields__)}


class AccountRows(Struct, frozen=True):
    """The result of a query on the rows of one account."""

    # The matching rows, in the requested order.
    rows: Sequence[AccountRow]
    # How many of the account's rows were scanned, including expiries and rows that did not match. The scan stops at the
    # match that reaches the limit.
    looked_at: int
    # The number of the account's next row that was not scanned, or None if there is none.
    next_row: int | None


class SealedHistory(Protocol):
    """Reads the rows that the ledger has dropped from memory. All results are exact, and the same on every node."""

    @property
    def segments(self) -> int:
        """Return how many segments are on disk, counted from 0 without a gap. The ledger drops only those segments."""

    def may_contain(self, ids: Sequence[str], *, segments: int) -> Slices[list[str]]:
        """Return the ids that may be in the first `segments` segments, as transfers or failed ids.

        False positives are allowed, but false negatives are not. No id is empty.

        The ledger calls this once per command with all its ids, and nearly always finds nothing, so it must take about
        a microsecond per id. That also holds when a restarted node applies entries that are in later segments: all
        their ids are on disk, but must not be searched for.
        """

    def find(self, ids: Sequence[str]) -> Slices[Mapping[str, LedgerRow | FailedId]]:
        """Return the row or refusal stored under each id, omitting unknown ids. Yields after every few file reads."""

    def targeting(self, rows: Sequence[int], *, end: int) -> Slices[Mapping[int, TargetTotals]]:
        """Return for each row the totals of the rows before `end` that post, void, expire or reverse it.

        Rows that nothing targets are omitted. A repeated call for a row with many reversals must read only new ones.
        """

    def end_before(self, time: int) -> Slices[int]:
        """Return the row number after the last stored row with a timestamp before `time`, or else the first row's.

        The ledger calls this only while timestamps ascend with the row numbers.
        """

    def rows(self, query: RowQuery, currencies: Sequence[str]) -> Slices[Sequence[LedgerRow]]:
        """Return the rows that match the query. `currencies` holds the currency of each account.

        Unless the query uses an index, its range is at most some ten thousand rows. An indexed query with a limit of 0
        returns nothing, but warms the caches for the same query with a limit.
        """

    def moves(self, first: int, last: int) -> Slices[list[Moves]]:
        """Return the columns that change balances for the rows [first, last), of which there are a few thousand."""

    def balanced_columns(self, first: int, last: int) -> Slices[BalancedColumns]:
        """Return all rows in [first, last), with expiries and balances. The ledger asks for a few hundred at most."""

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        """Return the account's rows that match the query, scanning at most `looked_at_max` of them.

        If `looked_at_max` or the query's limit is 0, the caller needs only `next_row`.
        """

    def last_account_row(self, account: int, *, last: int, time: int) -> Slices[AccountRow | None]:
        """Return the account's last row before row `last` and at or before `time`. The row may be an expiry."""


class SegmentAccounts(Struct, frozen=True):
    """The accounts that were opened in a segment, as columns of the values that they were opened with."""

    # The account number of the first account.
    first: int
    ids: list[str]
    currencies: list[str]
    references: list[str]
    codes: "array[int]"
    flags: "array[int]"
    created_at: "array[int]"
    # The overdraft limit that each account was opened with.
    first_limits: "array[int]"
    # The last three columns mean the same as in Accounts. Before command version 4 they hold "", "" and 0.
    callers: list[str]
    metadata: list[str]
    first_rows: "array[int]"


class SegmentRows(Struct, frozen=True):
    """The content of one segment of history, ready to be written to disk."""

    # Segments are numbered from 0.
    number: int
    first: int
    last: int
    # The ledger's time at the end of the segment. Every later row comes from a command with a later time.
    time: int
    # The columns of the rows [first, last).
    cells: RowColumns
    # `failed` lists the ids refused in this segment, with one reason each in `refusals`. `first_failed` counts the ids
    # that failed in earlier segments.
    first_failed: int
    failed: list[str]
    refusals: list[Refusal]
    # The accounts opened in this segment, whether or not its rows touch them.
    accounts: SegmentAccounts
    # `opening` and `closing` are the balances of all accounts before and after the segment. An account beyond the end
    # of the opening columns did not exist yet and starts at 0.
    opening: BalanceColumns
    closing: BalanceColumns
    # These two lists are indexed by account number. The ledger owns them and may append to them, so nobody else may
    # change them.
    account_ids: list[str]
    account_currencies: list[str]
