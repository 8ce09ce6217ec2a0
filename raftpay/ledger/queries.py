"""The queries on the books. They change nothing. ledger.py passes them on.

A cursor is a letter for the kind of query, one for its direction, and the number of the row to continue from. A row
keeps its number for ever, in memory and in the sealed history, so a cursor is valid on every node and stays so while
new transfers arrive and old ones leave memory.
"""

import re
from collections.abc import Sequence
from typing import Final, get_args

from raftpay.ledger.books import Books
from raftpay.ledger.history import History
from raftpay.ledger.records import (
    QUERY_LIMIT_MAX,
    AccountQuery,
    AccountRecord,
    AccountsQuery,
    AccountStatus,
    BalanceRecord,
    CurrencyTotals,
    Direction,
    Page,
    TransferQuery,
    TransferRecord,
)
from raftpay.ledger.row import Movement
from raftpay.ledger.sealed import AccountRow, AccountRows, RowQuery
from raftpay.ledger.slices import Slices
from raftpay.ledger.transfers import PENDING
from raftpay.ledger.types import TIME_MAX

# How many rows a page may scan, matching or not, and how many transfers it may return: a few milliseconds each.
ROWS_PER_PAGE_MAX: Final = 16_384
TRANSFERS_PER_PAGE_MAX: Final = 2048
# The same for a page of one account. Its rows may be far apart, and then each is read separately.
ACCOUNT_ROWS_PER_PAGE_MAX: Final = 1024
ACCOUNT_ITEMS_PER_PAGE_MAX: Final = 256
# The range of rows, of all accounts, that such a page searches for its account: 64 segments of the usual size, because
# a segment without any of its rows may still cost a read. Counted in rows, so that it is the same on every node.
SPAN_PER_PAGE_MAX: Final = 64 * 131_072

_CURSOR: Final = re.compile(r"([ath])([on])([0-9]{1,19})")
_ACCOUNTS, _TRANSFERS, _HISTORY = "a", "t", "h"


def check_limit(limit: int) -> None:
    """Raises ValueError unless the limit is 1 to QUERY_LIMIT_MAX."""
    if not 1 <= limit <= QUERY_LIMIT_MAX:
        raise ValueError(f"limit: found {limit}, expected 1 to {QUERY_LIMIT_MAX}; use the page's cursor to get more")


def read_cursor(cursor: str, kind: str, *, newest_first: bool) -> int | None:
    """The row to continue from; None for a first page. Raises ValueError for a cursor from another query."""
    if not cursor:
        return None
    match = _CURSOR.fullmatch(cursor)
    if match is None or match[1] != kind or match[2] != _order(newest_first=newest_first):
        raise ValueError(
            f"cursor: found {cursor!r}, expected one from an earlier page of the same query; leave it empty to start"
        )
    return int(match[3])


def write_cursor(kind: str, row: int | None, *, newest_first: bool) -> str:
    """The cursor that continues from the row; empty for None."""
    return "" if row is None else f"{kind}{_order(newest_first=newest_first)}{row}"


def _order(*, newest_first: bool) -> str:
    return "n" if newest_first else "o"


def _resumed(span: tuple[int, int], cursor: int | None, *, newest_first: bool) -> tuple[int, int]:
    """What the cursor leaves of the rows [first, last)."""
    first, last = span
    if cursor is None:
        return span
    return (first, min(last, cursor + 1)) if newest_first else (max(first, cursor), last)


def _page_of(span: tuple[int, int], size: int, *, newest_first: bool) -> tuple[tuple[int, int], int | None]:
    """The part of the rows [first, last) that one page scans, and the row to continue from; None at the end."""
    first, last = span
    if last - first <= size:
        return span, None
    return ((last - size, last), last - size - 1) if newest_first else ((first, first + size), first + size)


class Queries:
    """Holds nothing but the books and the history. What may take longer than applying a full batch comes in slices."""

    def __init__(self, books: Books, history: History) -> None:
        self._books = books
        self._all = history

    def lookup_accounts(self, ids: Sequence[str]) -> list[AccountRecord | None]:
        accounts = self._books.accounts
        rows = map(accounts.rows.get, ids)
        return [None if row is None else accounts.record(row) for row in rows]

    def lookup_transfers(self, ids: Sequence[str]) -> Slices[list[TransferRecord | None]]:
        found = yield from self._all.lookup(ids)
        return [None if movement is None else self.record_of(movement) for movement in found]

    def failed_among(self, ids: Sequence[str]) -> Slices[set[str]]:
        """Those of the ids that a refused transfer has spent."""
        return self._all.failed_among(ids)

    def account_transfers(self, query: AccountQuery) -> Slices[Page[TransferRecord]]:
        answer, cursor = yield from self._account_rows(query, with_balances=False)
        return Page([self.record_of(row.movement) for row in answer.rows], cursor)

    def account_balances(self, query: AccountQuery) -> Slices[Page[BalanceRecord]]:
        answer, cursor = yield from self._account_rows(query, with_balances=True)
        return Page([_balance(row) for row in answer.rows], cursor)

    def balance_at(self, account_id: str, time: int) -> Slices[BalanceRecord | None]:
        """None if there is no such account, or there was none yet at `time`."""
        account = self._books.accounts.rows.get(account_id)
        if account is None or time < self._books.accounts.created_at[account]:
            return None
        row = yield from self._all.last_account_row(account, time)
        return BalanceRecord(self._books.accounts.created_at[account], 0, 0, 0, 0) if row is None else _balance(row)

    def query_transfers(self, query: TransferQuery) -> Slices[Page[TransferRecord]]:
        check_limit(query.limit)
        newest_first = query.newest_first
        cursor = read_cursor(query.cursor, _TRANSFERS, newest_first=newest_first)
        span = self._all.rows_between(query.time_from, query.time_to)
        span = _resumed(span, cursor, newest_first=newest_first)
        (first, last), rest = _page_of(span, ROWS_PER_PAGE_MAX, newest_first=newest_first)
        limit = min(query.limit, TRANSFERS_PER_PAGE_MAX)
        found = yield from self._all.rows(
            RowQuery(
                first,
                last,
                limit,
                newest_first=newest_first,
                code=query.code,
                reference=query.reference,
                currency=query.currency,
                time_from=query.time_from,
                time_to=query.time_to,
            )
        )
        if len(found) == limit:
            next_row = found[-1].row + (-1 if newest_first else 1)
            rest = next_row if span[0] <= next_row < span[1] else None
        return Page([self.record_of(row) for row in found], write_cursor(_TRANSFERS, rest, newest_first=newest_first))

    def list_accounts(self, query: AccountsQuery) -> Page[AccountRecord]:
        check_limit(query.limit)
        if query.status is not None and query.status not in get_args(AccountStatus):
            raise ValueError(f"status: found {query.status!r}, expected one of {', '.join(get_args(AccountStatus))}")
        accounts = self._books.accounts
        cursor = read_cursor(query.cursor, _ACCOUNTS, newest_first=False)
        rows = range(*_resumed((0, len(accounts)), cursor, newest_first=False))

        def is_asked_for(row: int) -> bool:
            return (
                accounts.ids[row].startswith(query.prefix)
                and (query.currency is None or accounts.currencies[row] == query.currency)
                and (query.status is None or accounts.status(row) == query.status)
            )

        found: list[int] = []
        looked_at = 0
        for row in rows[:ROWS_PER_PAGE_MAX]:
            looked_at += 1
            if is_asked_for(row):
                found.append(row)
                if len(found) == query.limit:
                    break
        rest = rows[looked_at:]
        cursor_behind = write_cursor(_ACCOUNTS, rest[0] if rest else None, newest_first=False)
        return Page([accounts.record(row) for row in found], cursor_behind)

    def trial_balance(self) -> list[CurrencyTotals]:
        return self._books.totals.lines()

    def _account_rows(self, query: AccountQuery, *, with_balances: bool) -> Slices[tuple[AccountRows, str]]:
        """The rows that a page shows, and the cursor after them."""
        check_limit(query.limit)
        if query.direction not in get_args(Direction):
            raise ValueError(f"direction: found {query.direction!r}, expected 'debit', 'credit' or '' for both")
        newest_first = query.newest_first
        cursor = read_cursor(query.cursor, _HISTORY, newest_first=newest_first)
        account = self._books.accounts.rows.get(query.account_id)
        if account is None:
            return AccountRows((), 0, None), ""
        first = yield from self._behind(account, query.time_from - 1)
        last = yield from self._behind(account, query.time_to)
        span = _resumed((first, last), cursor, newest_first=newest_first)
        (first, last), rest = _page_of(span, SPAN_PER_PAGE_MAX, newest_first=newest_first)
        answer = yield from self._all.account_rows(
            account,
            RowQuery(
                first,
                last,
                min(query.limit, ACCOUNT_ITEMS_PER_PAGE_MAX),
                newest_first=newest_first,
                code=query.code,
                direction=query.direction,
                time_from=query.time_from,
                time_to=query.time_to,
                with_balances=with_balances,
            ),
            looked_at_max=ACCOUNT_ROWS_PER_PAGE_MAX,
        )
        next_row = rest if answer.next_row is None else answer.next_row
        return answer, write_cursor(_HISTORY, next_row, newest_first=newest_first)

    def _behind(self, account: int, time: int) -> Slices[int]:
        """The row after the account's last one at or before `time`."""
        transfers = self._books.transfers
        if time < 0:
            return transfers.first_number
        if time >= TIME_MAX:
            return len(transfers)
        row = yield from self._all.last_account_row(account, time)
        return transfers.first_number if row is None else row.movement.row + 1

    def record_of(self, movement: Movement) -> TransferRecord:
        accounts, pendings = self._books.accounts, self._books.pendings
        return TransferRecord(
            id=movement.id,
            debit_account=accounts.ids[movement.debit],
            credit_account=accounts.ids[movement.credit],
            amount=movement.amount,
            currency=accounts.currencies[movement.debit],
            code=movement.code,
            reference=movement.reference,
            flags=movement.flags,
            target_id=movement.target_id,
            timeout_s=movement.timeout_s,
            timestamp=movement.timestamp,
            pending_status=pendings.status_name(movement.link) if movement.flags & PENDING else "",
        )


def _balance(row: AccountRow) -> BalanceRecord:
    return BalanceRecord(row.movement.timestamp, *row.balances, transfer_id=row.movement.id)
