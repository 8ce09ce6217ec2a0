"""Where rows go when they leave memory, and how the ledger reads them.

The history is cut into *segments*. A segment is a range [first, last) of rows, numbered over the whole life of the
ledger, with the accounts opened and the ids that failed in that time. The ledger makes the cuts itself, between two
commands and by counting entries, so all nodes cut in the same places. A segment never changes again; it may have failed
ids but no rows. `SegmentRows` is its content, ready to be written. It leaves out what can still change and therefore
stays in the ledger for ever: how a pending transfer ended, and how much of a transfer was sent back.

Once a segment is safe on disk, its rows may be dropped from memory, and the ledger reads them from a `SealedHistory`.
That may have sealed more than the ledger has dropped, and even more than it has applied: a node that restarts from a
snapshot applies entries whose rows it sealed before. So the ledger asks only about rows below a limit of its own, and
ignores answers about an id at or above it.

Accounts are named by their rows, which never change. archive/ implements the protocol; the ledger's tests have the
simplest possible implementation.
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

# The four balances of an account in their fixed order: debits pending and posted, credits pending and posted.
Balances = tuple[int, int, int, int]
BalanceColumns = tuple["array[int]", "array[int]", "array[int]", "array[int]"]
# What some rows did to balances: their columns of these names, with the types of row.py.
Moves = Sequence["array[int]"]
MOVES: Final = ("debit", "credit", "flags", "amount", "target_amount")

ANY_ACCOUNT: Final = -1
DAY_SPANS: Final = (1024, 32)


class ValueKey(NamedTuple):
    """The rows that moved money on an account, and have a value date within so many days from the first.

    days: 1; for ANY_ACCOUNT also one of DAY_SPANS, of which the first day is then a multiple.
    """

    account: int
    first_day: int
    days: int

    def is_of(self, row: LedgerRow) -> bool:
        return (
            max(1, self.first_day) <= row.value_date < self.first_day + self.days
            and self.account in (ANY_ACCOUNT, row.debit, row.credit)
            and not row.flags & MOVES_NOTHING
        )


class FailedId(Struct, frozen=True, gc=False):
    """The id of a transfer refused because of the state at that moment. number: how many failed before it, ever."""

    number: int
    refusal: Refusal = NO_REFUSAL


class TargetTotals(Struct, frozen=True, gc=False):
    """The rows that target one row. flags: of all of them together. amount: their sum."""

    flags: int = 0
    amount: int = 0

    def plus(self, flags: int, amount: int) -> "TargetTotals":
        return TargetTotals(self.flags | flags, self.amount + amount)


class RowQuery(Struct, frozen=True):
    """Selects from the rows [first, last), in ascending or descending order.

    limit: stop after this many matches; may be 0.
    code, reference, currency: None matches everything. A row's currency is that of its debit account. Not set in
        queries about one account: currency.
    direction: in queries about one account, whether the row debits or credits it; "" for both. Otherwise without
        meaning.
    time_from, time_to: nanoseconds, inclusive.
    with_balances: whether AccountRow.balances are needed; if not, they may be anything.

    metadata: a key and its value, which the row must have. Not set in queries about one account.
    value_key, target: likewise, and each alone. target: the row that it must post, void or reverse.
    names: the ids and currencies of all accounts, if the rows of one account go into a reply unseen. Any of them may
        then come as a `Raw`: its TransferRecord, or with_balances its BalanceRecord, in MessagePack. Of consecutive
        ones, the first has the bytes of all, and the others have none.

    Expiries and notes never match.
    """

    first: int
    last: int
    limit: int
    newest_first: bool = False
    code: int | None = None
    reference: str | None = None
    currency: str | None = None
    direction: Direction = ""
    time_from: int = 0
    time_to: int = TIME_MAX
    with_balances: bool = False
    metadata: tuple[str, str] | None = None
    value_key: ValueKey | None = None
    target: int | None = None
    names: tuple[list[str], list[str]] | None = None

    @property
    def is_keyed(self) -> bool:
        """Whether an index leads to its rows, so that its range may be all of history."""
        return bool(self.reference or self.metadata or self.value_key) or self.target is not None

    @property
    def pair_text(self) -> str:
        """`metadata` as it stands in a cell."""
        assert self.metadata is not None
        return encode_metadata(dict((self.metadata,)))[1:-1]

    def is_met_by(self, row: LedgerRow, currencies: Sequence[str]) -> bool:
        """Whether the row matches, wherever it is. currencies: by account."""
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
    """A row that touched an account, and the account's balances right after it."""

    movement: LedgerRow
    balances: Balances


class BalancedRow(Struct, frozen=True, gc=False):
    """A row, and the balances of its debit and its credit account right after it. Those of a note mean nothing."""

    movement: LedgerRow
    debit: Balances
    credit: Balances


class BalancedColumns:
    """The same for many rows. all: a list for each field of Movement, then for each of the eight balances."""

    def __init__(self, columns: Iterable[list[Any]] | None = None) -> None:  # Any: numbers or texts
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
    """An answer about one account.

    rows: the matches, in the order asked for.
    looked_at: how many of the account's rows were scanned, matching or not, expiries included: up to the match that
        reached the limit, otherwise all there are or as many as allowed.
    next_row: the account's next row after those scanned, in the order asked for; None if there is none.
    """

    rows: Sequence[AccountRow]
    looked_at: int
    next_row: int | None


class SealedHistory(Protocol):
    """What the ledger needs from the rows it has dropped. All answers are exact, and the same on every node."""

    @property
    def segments(self) -> int:
        """How many segments are sealed, from number 0 without a gap. The ledger drops no others."""

    def may_contain(self, ids: Sequence[str], *, segments: int) -> Slices[list[str]]:
        """Those ids that may be in the first `segments` segments, as transfers or failed ids. Never omits one that is
        there. No id is empty.

        Called once per command with all its ids, and nearly always finds nothing. So in batches it must take about a
        microsecond per id. That also holds when a ledger restarted from a snapshot applies
        entries that are in later segments: all their ids are sealed, and none may be searched for.
        """

    def find(self, ids: Sequence[str]) -> Slices[Mapping[str, LedgerRow | FailedId]]:
        """What is sealed under these ids; unknown ids are absent. Reads a few files per slice."""

    def targeting(self, rows: Sequence[int], *, end: int) -> Slices[Mapping[int, TargetTotals]]:
        """For each of the rows, those before row `end` that post, void, expire or reverse it. Rows that have none are
        absent. Asking again for a row with many reversals must read only the new ones.
        """

    def end_before(self, time: int) -> Slices[int]:
        """The row after the last sealed one with a timestamp before `time`; the first row if there is none. Called only
        while timestamps ascend with the rows.
        """

    def rows(self, query: RowQuery, currencies: Sequence[str]) -> Slices[Sequence[LedgerRow]]:
        """The matching rows. Unless the query is keyed, the ledger never asks for a range of more than some ten
        thousand rows. currencies: of all accounts, by row.

        A keyed query with a limit of 0 finds nothing, but reads ahead for the same query with a limit.
        """

    def moves(self, first: int, last: int) -> Slices[list[Moves]]:
        """Of all rows [first, last), in order. The ledger asks for a few thousand at most."""

    def balanced_columns(self, first: int, last: int) -> Slices[BalancedColumns]:
        """All rows [first, last), expiries included. The ledger asks for a few hundred at most."""

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        """The matching rows of one account, scanning at most looked_at_max of its rows in [first, last). If
        looked_at_max or the limit is 0, only next_row is needed.
        """

    def last_account_row(self, account: int, *, last: int, time: int) -> Slices[AccountRow | None]:
        """The account's last row before row `last` and at or before `time`, expiries included."""


class SegmentAccounts(Struct, frozen=True):
    """The accounts opened in a segment, as they were at the opening.

    first: the row of the first one.
    first_limits: the overdraft limits given at the opening.
    callers, metadata, first_rows: as in Accounts; "", "" and 0 before command version 4.
    """

    first: int
    ids: list[str]
    currencies: list[str]
    references: list[str]
    codes: "array[int]"
    flags: "array[int]"
    created_at: "array[int]"
    first_limits: "array[int]"
    callers: list[str]
    metadata: list[str]
    first_rows: "array[int]"


class SegmentRows(Struct, frozen=True):
    """The content of a segment.

    number: how many segments come before it.
    time: the ledger's at the cut after the segment. Every later row has a later command time.
    cells: the rows [first, last).
    failed: the ids that failed, in order. first_failed: how many failed before them. refusals: one for each.
    accounts: those opened in this segment, whether or not its rows touch them.
    opening, closing: the balances of all accounts before the first and after the last row, column[account row]. An
        account past the end of the opening columns did not exist yet and starts with 0.
    account_ids, account_currencies: of all accounts that the rows name, by account row. They belong to the ledger and
        may grow at the end; nobody else may change them.
    """

    number: int
    first: int
    last: int
    time: int
    cells: RowColumns
    first_failed: int
    failed: list[str]
    refusals: list[Refusal]
    accounts: SegmentAccounts
    opening: BalanceColumns
    closing: BalanceColumns
    account_ids: list[str]
    account_currencies: list[str]
