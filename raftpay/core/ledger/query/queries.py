"""The ledger's lookups and paged queries for accounts, transfers, holds and balances. None of them changes the state.

A page cursor consists of a letter for the kind of query, a letter for its direction, and the number of the row to
continue from. A row keeps its number permanently, in memory and on disk. So a cursor is valid on every node, and stays
valid while new transfers arrive and old ones leave memory.

For example, "tn41" continues a query for transfers, newest first, at row 41. A *row* is a transfer, the expiry of a
hold, or a NOTE, which records an account change or ends a transaction (row.py). `Accounts.rows` is different: it maps
an account's id to the account's number, and a cursor for accounts has such a number.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, get_args

from msgspec.structs import replace

from raftpay.core.ledger.notes import NoteDetails, NoteKind, freeze_note_id, note_details
from raftpay.core.ledger.query.account_listing import AccountLister
from raftpay.core.ledger.query.account_walk import account_rows
from raftpay.core.ledger.query.activity import activity_lines, has_lines, states_among
from raftpay.core.ledger.query.history import RowHistory
from raftpay.core.ledger.query.id_order import IdOrder
from raftpay.core.ledger.query.receipts import stored_receipts
from raftpay.core.ledger.query.reply_records import (
    FoundRecords,
    Keep,
    TransferLookup,
    account_records,
    listed_records,
    lookup_record,
    statuses_among,
    transfer_record,
)
from raftpay.core.ledger.query.report_queries import PartialSum, value_page
from raftpay.core.ledger.query.row_finder import ROWS_PER_SLICE
from raftpay.core.ledger.query.transfer_status import HoldState, TransferStatusReader, related_ids
from raftpay.core.ledger.row import LedgerRow
from raftpay.core.ledger.rules.permissions import prefix_of
from raftpay.core.ledger.sealed_history import AccountRows, BalancedRow, Balances, RowQuery
from raftpay.core.ledger.slices import Answer, LongWork, Slices
from raftpay.core.ledger.tables.account_details import Details
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.core.ledger.tables.totals import trial_balance
from raftpay.model.audit import AuditSubject, try_stored_subject
from raftpay.model.change_feed import LedgerPosition
from raftpay.model.continuations import hold_id, is_continuation
from raftpay.model.fields import decode_metadata
from raftpay.model.flags import NOTE
from raftpay.model.internal_accounts import SYSTEM_PREFIX
from raftpay.model.records import (
    QUERY_LIMIT_MAX,
    AccountQuery,
    AccountRecord,
    AccountsQuery,
    AccountStatus,
    ActivityLine,
    ActivityQuery,
    BalanceRecord,
    CurrencyTotals,
    Direction,
    HoldsQuery,
    Page,
    PendingStatus,
    TransactionRecord,
    TransferQuery,
    TransferRecord,
)
from raftpay.model.reports import PART_WORK_MAX, BalancesQuery, ValueQuery
from raftpay.model.results import Receipt, Refusal
from raftpay.model.types import AUDIT_ACCOUNT, TIME_MAX

# One page scans at most this many rows, and returns at most this many transfers. Either takes a few milliseconds.
ROWS_PER_PAGE_MAX: Final = 16_384
TRANSFERS_PER_PAGE_MAX: Final = 2048
# Pages of one account have lower limits, because its rows may be far apart and must then be read one by one.
ACCOUNT_ROWS_PER_PAGE_MAX: Final = 1024
ACCOUNT_ITEMS_PER_PAGE_MAX: Final = 256
# A page ends once its items have this many characters of metadata in total.
METADATA_PER_PAGE_MAX: Final = 512 * 1024
# A search with several keys reads this many rows of each, to find the rarest.
_PROBED_ROWS: Final = 16

_CURSOR: Final = re.compile(r"([athp])([on])([0-9]{1,19})")
_DIRECTIONS: Final = get_args(Direction)
# The first letter of a cursor. _HISTORY is for the transfers, balances or activity of one account.
_ACCOUNTS = "a"
_TRANSFERS = "t"
_HISTORY = "h"
_HOLDS = "p"


def check_limit(limit: int) -> None:
    if not 1 <= limit <= QUERY_LIMIT_MAX:
        raise ValueError(f"limit: found {limit}, expected 1 to {QUERY_LIMIT_MAX}; use the page's cursor to get more")


def read_cursor(cursor: str, kind: str, *, newest_first: bool) -> int | None:
    """Return the cursor's row number, or None if it is empty. Raises ValueError for a cursor of another query."""
    if not cursor:
        return None
    match = _CURSOR.fullmatch(cursor)
    if match is None or match[1] != kind or match[2] != _order(newest_first=newest_first):
        raise ValueError(
            f"cursor: found {cursor!r}, expected one from an earlier page of the same query; leave it empty to start"
        )
    return int(match[3])


def write_cursor(kind: str, row: int | None, *, newest_first: bool) -> str:
    """Return the cursor that continues from `row`, or "" if `row` is None because there are no more pages."""
    return "" if row is None else f"{kind}{_order(newest_first=newest_first)}{row}"


def _order(*, newest_first: bool) -> str:
    """Return the second letter of a cursor: "n" for newest first, or "o" for oldest first."""
    return "n" if newest_first else "o"


def _cursor_after(found: AccountRows, query: AccountQuery) -> str:
    return write_cursor(_HISTORY, found.next_row, newest_first=query.newest_first)


def _resumed(span: tuple[int, int], cursor: int | None, *, newest_first: bool) -> tuple[int, int]:
    """Return the part of the row range `span` that is left to scan when a query resumes at `cursor`."""
    first, last = span
    if cursor is None:
        return span
    return (first, min(last, cursor + 1)) if newest_first else (max(first, cursor), last)


def _page_of(span: tuple[int, int], size: int, *, newest_first: bool) -> tuple[tuple[int, int], int | None]:
    """Return the part of the row range that one page scans, and the row to continue from (None at the end)."""
    first, last = span
    if last - first <= size:
        return span, None
    return ((last - size, last), last - size - 1) if newest_first else ((first, first + size), first + size)


def _row_query(query: TransferQuery, span: tuple[int, int], limit: int) -> tuple[RowQuery, int | None]:
    """Return the RowQuery for one page of a TransferQuery, and the first row that this RowQuery leaves unscanned.

    That row is None if the RowQuery covers all of `span`.
    """
    if query.reference or query.metadata:
        # Pass only one key to the index. With all filters, it might scan any number of rows to fill one page.
        pair = None if query.reference else next(iter((query.metadata or {}).items()))
        reference = query.reference or None
        return RowQuery(*span, limit, newest_first=query.newest_first, reference=reference, metadata=pair), None
    (first, last), rest = _page_of(span, ROWS_PER_PAGE_MAX, newest_first=query.newest_first)
    return RowQuery(
        first,
        last,
        limit,
        newest_first=query.newest_first,
        code=query.code,
        reference=query.reference,
        currency=query.currency,
        time_from=query.time_from,
        time_to=query.time_to,
    ), rest


def _has_second_key(query: TransferQuery) -> bool:
    """Return whether the query looks up one key in an index, and also has other filters to check afterwards."""
    if not query.reference and not query.metadata:
        return False
    key_count = (query.reference is not None) + len(query.metadata or ())
    return key_count > 1 or query.code is not None or query.currency is not None


def _has_pairs(text: str, pairs: Mapping[str, str] | None) -> bool:
    """Return whether the encoded metadata `text` contains all these key-value pairs."""
    return not pairs or pairs.items() <= decode_metadata(text).items()


def is_shown(account_id: str, prefix: str) -> bool:
    """Return whether a caller who is limited to `prefix` may see the account. An empty prefix means no limit."""
    return not prefix or (account_id.startswith(prefix) and not account_id.startswith(SYSTEM_PREFIX))


class Queries:
    """Runs the ledger's queries. Slow queries are generators, so that the node can apply commands in between.

    A `prefix` parameter is the account id prefix that the caller's token is limited to. Other accounts are hidden.
    """

    def __init__(self, tables: LedgerTables, history: RowHistory) -> None:
        self._tables = tables
        self._history = history
        self._sealed = history.sealed
        self._order = IdOrder(tables.accounts.ids)
        self._lister = AccountLister(tables.accounts, self._order, METADATA_PER_PAGE_MAX)
        self._status = TransferStatusReader(tables, history)
        self._lookup = TransferLookup(tables, history, self._status)

    def account_details(self, ids: Sequence[str]) -> Slices[dict[int, Details]]:
        """Read what `lookup_accounts` needs from disk for these accounts."""
        accounts = self._tables.accounts
        if not accounts.details.has_files:
            return {}
        rows = sorted({row for row in map(accounts.rows.get, ids) if row is not None})
        return dict(zip(rows, (yield from accounts.details.read(rows)), strict=True))

    def lookup_accounts(self, ids: Sequence[str], details: Mapping[int, Details]) -> list[AccountRecord | None]:
        """Return the accounts as they are now. `details` is what `account_details` has returned for them."""
        return account_records(self._tables.accounts, ids, details)

    def has_account(self, account_id: str) -> bool:
        return account_id in self._tables.accounts.rows

    def flags_of(self, account_id: str) -> int:
        """Return the flags of the account, or 0 if it does not exist."""
        accounts = self._tables.accounts
        row = accounts.rows.get(account_id)
        return 0 if row is None else accounts.flags[row]

    def currency_of(self, account_id: str) -> str:
        accounts = self._tables.accounts
        return accounts.currencies[accounts.rows[account_id]]

    def lookup_transfers(
        self,
        ids: Sequence[str],
        keep: Keep = lambda record: record,
        *,
        with_metadata: bool = True,
    ) -> Slices[list[TransferRecord | None]]:
        """Return the transfer with each id, or None for an unknown id.

        `keep` is called with each transfer as it is found, before its status is filled in. It returns the record to
        use, or None to hide the transfer, and may raise.
        """
        return self._lookup.records(ids, keep, with_metadata)

    def try_transfers(self, ids: Sequence[str]) -> FoundRecords | None:
        """Look up a few transfers in a fraction of the time of `lookup_transfers`, if all are found without a wait.

        None says nothing about the ids. If a hold's state or a refunded amount takes more work, the records come with a
        generator that completes them. Start it before another command is applied.
        """
        return self._lookup.try_records(ids)

    def open_holds(self, query: HoldsQuery, prefix: str = "") -> Slices[Page[TransferRecord]]:
        """Return a page of open holds. A hold that changes between two pages may appear on both."""
        check_limit(query.limit)
        first = read_cursor(query.cursor, _HOLDS, newest_first=False) or 0
        accounts = self._tables.accounts
        account = accounts.rows.get(query.account_id)
        states = dict[str, HoldState]()
        metadata_size = 0
        if query.account_id and (account is None or not self._has_open_holds(account)):
            return Page([])

        def take(row: LedgerRow) -> bool:
            nonlocal metadata_size
            if len(states) == min(query.limit, ROWS_PER_SLICE) or metadata_size > METADATA_PER_PAGE_MAX:
                return False
            states[hold_id(row.id)] = HoldState.of(row)
            metadata_size = metadata_size + len(row.metadata)
            return True

        next_row = yield from self._status.open_holds(
            first, account, lambda number: is_shown(accounts.ids[number], prefix), take
        )
        # The state came from each hold's newest row, but its record is built from its original row.
        holds = filter(None, (yield from self._history.lookup(list(states))))
        records = [states[hold.id].applied_to(self.record_of(hold, "")) for hold in holds]
        return Page(records, write_cursor(_HOLDS, next_row, newest_first=False))

    def _has_open_holds(self, account: int) -> bool:
        accounts = self._tables.accounts
        is_reserved = accounts.debits_pending[account] or accounts.credits_pending[account]
        # A hold of amount 0 shows in no balance, so `empty_holds` counts those for each account.
        return bool(is_reserved) or account in self._tables.holds.empty_holds

    def lookup_transactions(self, ids: Sequence[str], prefix: str = "") -> Slices[list[TransactionRecord | None]]:
        """Return the transaction with each id, or None if it is unknown or none of its accounts has the prefix."""
        return self.map_transactions(ids, prefix, lambda record: record)

    def map_transactions(
        self, ids: Sequence[str], prefix: str, keep: Callable[[TransactionRecord], Answer]
    ) -> Slices[list[Answer | None]]:
        """Return `keep(record)` for the transaction with each id, or None if it is unknown or hidden by `prefix`.

        Transactions are read one at a time to bound memory. `keep` may raise.
        """
        found = dict[str, Answer]()
        # For each transaction, the row numbers of its first leg and of the NOTE row that follows its legs.
        spans = list[tuple[int, int]]()

        def take(row: LedgerRow) -> None:
            if row.flags == NOTE and row.code == NoteKind.TRANSACTION:
                spans.append((row.first_leg_row(), row.row))

        yield from self._history.visit(ids, take)
        for first, last in spans:
            yield
            *legs, note = yield from self._history.balanced_rows(first, last + 1)
            records = {leg.ledger_row.id: lookup_record(self._tables.accounts, leg.ledger_row) for leg in legs}
            # A continuation reserves the rest of a changed hold. The ledger added it, so the result omits it.
            sent = [leg.ledger_row for leg in legs if not is_continuation(leg.ledger_row.flags)]
            yield from self._lookup.complete(sent, records)
            if record := transaction_of(note.ledger_row, legs, [*records.values()], prefix):
                found[record.id] = keep(replace(record, legs=[leg for leg in record.legs if not leg.is_successor]))
        return list(map(found.get, ids))

    def receipts(self, ids: Sequence[str], prefix: str) -> Slices[dict[str, Receipt]]:
        """Return the receipts of the stored transactions among `ids`, by id, for the replies to retries."""
        return stored_receipts(self._history, self._tables.accounts.ids, ids, prefix)

    def audit_subjects(self, ids: Sequence[str], prefix: str = "") -> Slices[list[AuditSubject | None]]:
        """Return the subject of the audit row with each id, or None if there is no such row or it has only text.

        A caller who is limited to an account `prefix` may not read the audit log, and gets None throughout.
        """
        found = dict[str, AuditSubject | None]()
        audit_account = self._tables.accounts.rows.get(AUDIT_ACCOUNT)

        def take(row: LedgerRow) -> None:
            if row.debit == audit_account and row.flags != NOTE and not prefix:
                found[row.id] = try_stored_subject(row.metadata)

        yield from self._history.visit(ids, take)
        return list(map(found.get, ids))

    def freeze_notes(self, freezes: Sequence[tuple[str, str]]) -> Slices[list[NoteDetails | None]]:
        """Return the note of each freeze or unfreeze, given as an account's id and its own, or None if it has none."""
        ids = [freeze_note_id(account_id, freeze_id) for account_id, freeze_id in freezes]
        found = dict[str, NoteDetails]()
        yield from self._history.visit(ids, lambda row: found.update({row.id: note_details(row)}))
        return list(map(found.get, ids))

    def lookup_refusals(self, ids: Sequence[str], caller: str | None = None) -> Slices[list[int]]:
        """Return the result number with which each transfer id was refused, or 0 if no refusal is recorded.

        A `caller` who is limited to an account prefix sees only the refusals of callers with the same prefix.
        """
        refusals = yield from self.refusals(ids, prefix_of(caller or "", self._tables.access))
        return [0 if refusal is None else refusal.result for refusal in refusals]

    def refusals(self, ids: Sequence[str], prefix: str = "") -> Slices[list[Refusal | None]]:
        """Return the recorded refusal of each transfer id, or None if there is none.

        With a `prefix`, only the refusals of callers who are limited to that prefix are returned.
        """
        found = list[Refusal | None]()
        access = self._tables.access
        for first in range(0, len(ids), ROWS_PER_SLICE):
            if first:
                yield
            found += yield from self._history.refusals(ids[first : first + ROWS_PER_SLICE])
        if not prefix:
            return found
        return [refusal if refusal and prefix_of(refusal.caller, access) == prefix else None for refusal in found]

    def failed_among(self, ids: Sequence[str]) -> Slices[set[str]]:
        """Return those ids that were refused earlier and can never be used again."""
        refusals = yield from self._history.refusals(ids)
        return {id_ for id_, refusal in zip(ids, refusals, strict=True) if refusal is not None}

    def taken_among(self, ids: Sequence[str]) -> Slices[set[str]]:
        """Return those ids that a transfer or a transaction has, or that a refusal has spent."""
        taken = set[str]()
        yield from self._history.visit(ids, lambda row: taken.add(row.id))
        return taken | (yield from self.failed_among([id_ for id_ in ids if id_ not in taken]))

    def account_transfers(self, query: AccountQuery) -> Slices[Page[TransferRecord]]:
        found = yield from self._account_rows(query)
        return Page((yield from self._records(found.rows)), _cursor_after(found, query))

    def account_balances(self, query: AccountQuery) -> Slices[Page[BalanceRecord]]:
        found = yield from self._account_rows(query, with_balances=True, with_targets=False)
        return Page([*map(_balance, found.rows, found.balances, strict=False)], _cursor_after(found, query))

    def account_activity(self, query: ActivityQuery) -> Slices[Page[ActivityLine]]:
        """Return a page of an account's activity. It covers the same rows as the page of its transfers."""
        looked_at = 0
        while True:
            found = yield from self._account_rows(query, with_balances=True, holds_only=query.holds_only)
            cursor = _cursor_after(found, query)
            looked_at += found.looked_at
            # Go on if no row has a line. Otherwise the limit 1 would give nothing after a void.
            if not cursor or looked_at >= ACCOUNT_ITEMS_PER_PAGE_MAX or has_lines(found.rows):
                break
            query = replace(query, cursor=cursor)
            yield
        if not found.rows:
            return Page([], cursor)
        states, other_holds = states_among(found.rows)
        if other_holds:
            states |= yield from self._status.states(other_holds)
        accounts = self._tables.accounts
        return Page(activity_lines(accounts, accounts.rows[query.account_id], found, states), cursor)

    def balance_at(self, account_id: str, time: int) -> Slices[BalanceRecord | None]:
        """Return the balances that the account had at `time`, or None if the account did not exist then."""
        account = self._tables.accounts.rows.get(account_id)
        if account is None or time < self._tables.accounts.created_at[account]:
            return None
        row = yield from self._history.last_account_row(account, time)
        if row is None:
            return BalanceRecord(self._tables.accounts.created_at[account], 0, 0, 0, 0)
        return _balance(row.ledger_row, row.balances)

    def query_transfers(self, query: TransferQuery, prefix: str = "") -> Slices[Page[TransferRecord]]:
        """Return a page of the transfers that match the query and touch an account that starts with `prefix`."""
        check_limit(query.limit)
        newest_first = query.newest_first
        limit = min(query.limit, TRANSFERS_PER_PAGE_MAX)
        cursor = read_cursor(query.cursor, _TRANSFERS, newest_first=newest_first)
        span = yield from self._history.rows_between(query.time_from, query.time_to)
        span = _resumed(span, cursor, newest_first=newest_first)
        # A limited caller's search uses its first key, or the end of a page would tell something about hidden rows.
        indexed = query if prefix else (yield from self._with_rarest_key(query, span))
        # If rows are filtered after they are read, more than `limit` of them may be needed to fill the page.
        row_query, resume_row = _row_query(
            indexed, span, TRANSFERS_PER_PAGE_MAX if prefix or _has_second_key(query) else limit
        )
        found, last_examined = yield from self._search(row_query, query, prefix)
        if last_examined is not None:
            next_row = last_examined + (-1 if newest_first else 1)
            resume_row = next_row if span[0] <= next_row < span[1] else None
        return Page((yield from self._records(found)), write_cursor(_TRANSFERS, resume_row, newest_first=newest_first))

    def _with_rarest_key(self, query: TransferQuery, span: tuple[int, int]) -> Slices[TransferQuery]:
        """Return the query with only one of its keys, the reference or a pair: that whose next rows reach farthest."""
        choices = [replace(query, metadata=None)] if query.reference else []
        choices += [replace(query, reference=None, metadata=dict([pair])) for pair in (query.metadata or {}).items()]
        if len(choices) < 2:
            return query
        reaches = list[int]()
        for choice in choices:
            rows = yield from self._history.rows(_row_query(choice, span, _PROBED_ROWS)[0])
            if len(rows) < _PROBED_ROWS:
                return choice
            reaches.append(-rows[-1].row if query.newest_first else rows[-1].row)
            yield
        return choices[reaches.index(max(reaches))]

    def _search(
        self, row_query: RowQuery, query: TransferQuery, prefix: str
    ) -> Slices[tuple[list[LedgerRow], int | None]]:
        """Return the matching rows for one page, and the number of the last row examined (None if no more follow).

        Rows that are hidden from the caller count towards a separate limit. Otherwise the place where a page ends would
        reveal even a few hidden rows.
        """
        found = list[LedgerRow]()
        ids = self._tables.accounts.ids
        looked_at = hidden = metadata_size = last_examined = 0
        part = replace(row_query, limit=min(row_query.limit, ROWS_PER_SLICE))
        while True:
            rows = yield from self._history.rows(part)
            for row in rows:
                if prefix and not (is_shown(ids[row.debit], prefix) or is_shown(ids[row.credit], prefix)):
                    hidden += 1
                elif len(found) == query.limit or metadata_size > METADATA_PER_PAGE_MAX:
                    return found, last_examined
                else:
                    looked_at = looked_at + 1
                    last_examined = row.row
                    if self._matches(row, query):
                        found.append(row)
                        metadata_size += len(row.metadata)
                # End the page once either the visible or the hidden rows have reached the limit.
                if row_query.limit in (looked_at, hidden):
                    return found, row.row
            if len(rows) < part.limit:
                return found, None
            part = replace(part, last=rows[-1].row) if part.newest_first else replace(part, first=rows[-1].row + 1)
            yield

    def prefetch_for(self, query: TransferQuery) -> Slices[None] | None:
        """Return a generator that warms the disk caches for this search, or None if it will not use the disk index."""
        # Queries read the rows below `base` from disk, and `base_segment` is the number of segments before that row.
        if not (query.reference or query.metadata) or not self._tables.transfers.base_segment:
            return None
        # A search with the limit 0 returns nothing, and only prefetches.
        return self._history.prefetch_matches(_row_query(query, (0, self._tables.transfers.base), 0)[0])

    def _matches(self, row: LedgerRow, query: TransferQuery) -> bool:
        accounts = self._tables.accounts
        return (
            query.reference in (None, row.reference)
            and query.code in (None, row.code)
            and query.currency in (None, accounts.currencies[row.debit])
            and query.time_from <= row.timestamp <= query.time_to
            and _has_pairs(row.metadata, query.metadata)
        )

    def list_accounts(self, query: AccountsQuery, *, is_limited: bool = False) -> Slices[Page[AccountRecord]]:
        """Return a page of the accounts that match the query, in order of creation.

        `is_limited` means that the caller may see only accounts with the query's prefix. A search by reference or
        metadata then returns only cursors that point at matching accounts, so that they reveal no others.
        """
        check_limit(query.limit)
        if query.status is not None and query.status not in get_args(AccountStatus):
            raise ValueError(f"status: found {query.status!r}, expected one of {', '.join(get_args(AccountStatus))}")
        first = read_cursor(query.cursor, _ACCOUNTS, newest_first=False) or 0
        records, rest = yield from self._lister.page(query, first, is_limited=is_limited)
        return Page(records, write_cursor(_ACCOUNTS, rest, newest_first=False))

    def related_transfers(self, transfer_id: str, prefix: str = "") -> Slices[list[TransferRecord]]:
        """Return all transfers of the same payment as `transfer_id`: its hold, captures, refunds and so on.

        They all involve the same two accounts, so checking one transfer against `prefix` is enough.
        """
        (row,) = yield from self._history.lookup([transfer_id])
        ids = self._tables.accounts.ids
        if row is None or not (is_shown(ids[row.debit], prefix) or is_shown(ids[row.credit], prefix)):
            return []
        related = yield from related_ids(self._history, row, len(self._tables.transfers))
        return [record for record in (yield from self.lookup_transfers(related)) if record]

    def value_transfers(self, query: ValueQuery, end: int) -> Slices[Page[TransferRecord]]:
        """Return a page of an account's transfers in value date order, ignoring rows from number `end` on."""
        check_limit(query.limit)
        rows, cursor = yield from value_page(self._tables, self._history, query, end)
        return Page([self.record_of(row, "") for row in rows if row.amount], cursor)

    def partial_sum(self, query: BalancesQuery, end: LedgerPosition, names: tuple[str, str]) -> PartialSum:
        """Prepare one request's share of a sum of balances as of `end`, for the groups in `names` = (after, until)."""
        return PartialSum(self._tables, self._history, query, end, names, order=self._order)

    def trial_balance(self) -> Slices[list[CurrencyTotals]]:
        if len(self._tables.accounts) > PART_WORK_MAX:
            # This tells the node to let later queries of the same connection pass this one.
            yield LongWork("trial balance")
        return (yield from trial_balance(self._tables.accounts, self._tables.transfers))

    def _account_rows(
        self, query: AccountQuery, *, with_balances: bool = False, with_targets: bool = True, holds_only: bool = False
    ) -> Slices[AccountRows]:
        """Return the rows for a page of an account's history. The options are those of RowQuery."""
        check_limit(query.limit)
        if query.direction not in _DIRECTIONS:
            raise ValueError(f"direction: found {query.direction!r}, expected 'debit', 'credit' or '' for both")
        newest_first = query.newest_first
        cursor = read_cursor(query.cursor, _HISTORY, newest_first=newest_first) if query.cursor else None
        tables = self._tables
        account = tables.accounts.rows.get(query.account_id)
        if account is None:
            return AccountRows([], [], 0, None)
        first = tables.transfers.first_number
        last = len(tables.transfers)
        if query.time_from > 0:
            first = yield from self._row_after(account, query.time_from - 1)
        if query.time_to < TIME_MAX:
            last = yield from self._row_after(account, query.time_to)
        if cursor is not None:
            first, last = _resumed((first, last), cursor, newest_first=newest_first)
        wanted = RowQuery(
            first,
            last,
            min(query.limit, ACCOUNT_ITEMS_PER_PAGE_MAX),
            newest_first,
            query.code,
            direction=query.direction,
            time_from=query.time_from,
            time_to=query.time_to,
            with_balances=with_balances,
            with_targets=with_targets,
            holds_only=holds_only,
        )
        return (yield from account_rows(tables, self._sealed, account, wanted, ACCOUNT_ROWS_PER_PAGE_MAX))

    def _row_after(self, account: int, time: int) -> Slices[int]:
        """Return 1 + the row number of the account's last transfer row at or before `time`."""
        transfers = self._tables.transfers
        if time < 0:
            return transfers.first_number
        if time >= TIME_MAX:
            return len(transfers)
        row = yield from self._history.last_account_row(account, time)
        return transfers.first_number if row is None else row.ledger_row.row + 1

    def _records(self, rows: Sequence[LedgerRow]) -> Slices[list[TransferRecord]]:
        """Return the records of these rows, in which each row of a hold has that hold's current status."""
        statuses, holds = statuses_among(rows)
        if holds:
            statuses.update(zip((hold.row for hold in holds), (yield from self._status.statuses(holds)), strict=True))
        return listed_records(self._tables.accounts, rows, statuses)

    def record_of(self, ledger_row: LedgerRow, status: PendingStatus) -> TransferRecord:
        """Build a row's record. `status` is "" if the row is not a hold, or if its status is not reported here."""
        return transfer_record(self._tables.accounts, ledger_row, status, None)


def transaction_of(
    note: LedgerRow, legs: Sequence[BalancedRow], records: Sequence[TransferRecord], prefix: str
) -> TransactionRecord | None:
    """Build a transaction's record from its NOTE row, the rows of its legs, and the `records` of those legs.

    Only the parts that touch accounts with `prefix` are included. Returns None if no leg touches such an account.
    """
    balances = {}
    for leg, record in zip(legs, records, strict=True):
        for account_id, after in ((record.debit_account, leg.debit), (record.credit_account, leg.credit)):
            if is_shown(account_id, prefix):
                balances[account_id] = BalanceRecord(note.timestamp, *after, record.id)
    if not balances:
        return None
    details = note_details(note)
    shown_legs = [record for record in records if record.debit_account in balances or record.credit_account in balances]
    shown_conditions = [condition for condition in details.conditions if is_shown(condition.account_id, prefix)]
    return TransactionRecord(
        id=note.id,
        legs=shown_legs,
        conditions=shown_conditions,
        metadata=decode_metadata(note.metadata),
        reverses=details.reverses,
        timestamp=note.timestamp,
        by=note.caller,
        balances=balances,
    )


def _balance(row: LedgerRow, balances: Balances) -> BalanceRecord:
    return BalanceRecord(row.timestamp, *balances, row.id)
