"""Answers the most common queries in compiled code, from the ledger's tables and the files straight to a reply's bytes.

Each method returns None unless it can answer at once. The query then takes the general path (ledger/query/queries.py),
which is the specification. That path also waits for the disk and for missing segments, opens and repairs files, works
in slices, reports invalid queries, and knows the rare rules.
"""

from typing import Final

from msgspec import Raw

from raftpay import native
from raftpay.errors import CorruptionError
from raftpay.history.account_history import TimeFloors
from raftpay.history.archive import Archive
from raftpay.history.reply_encoding import reply_encoding
from raftpay.ledger import AccountQuery, BalanceRecord, Ledger, Page
from raftpay.ledger.query.history import ROWS_PER_SLICE
from raftpay.ledger.query.queries import (
    ACCOUNT_ITEMS_PER_PAGE_MAX,
    ACCOUNT_ROWS_PER_PAGE_MAX,
    account_cursor,
    check_account_query,
)
from raftpay.ledger.slices import try_slices
from raftpay.ledger.types import TIME_MAX

_LIMITS: Final = ACCOUNT_ITEMS_PER_PAGE_MAX, ACCOUNT_ROWS_PER_PAGE_MAX


class CompiledReplies:
    """Implements `QuickReplies` (server/queries/ledger_queries.py). It needs compiled code, and the event loop."""

    def __init__(self, ledger: Ledger, archive: Archive) -> None:
        self._ledger, self._declined = ledger, (native.paging.NotAtOnce, CorruptionError)
        end_until, directory_bytes = TimeFloors(archive.sealed).end_until, archive.read_cache.directory_bytes_max
        self._replier = native.paging.Replier(reply_encoding(), archive, end_until, directory_bytes)

    @property
    def reads(self) -> int:
        """The number of reads of files so far."""
        return self._replier.reads

    def accounts(self, ids: list[str]) -> Raw | None:
        if len(ids) > ROWS_PER_SLICE:
            return None
        tables = self._ledger.tables
        rows = [*map(tables.accounts.rows.get, ids)]
        if (details := try_slices(tables.accounts.details.read([row for row in rows if row is not None]))) is None:
            return None
        try:
            return Raw(self._replier.accounts(tables, ids, rows, iter(details)))
        except self._declined:
            return None

    def transfers(self, ids: list[str], prefix: str) -> Raw | None:
        if len(ids) > ROWS_PER_SLICE:
            return None
        try:
            return Raw(self._replier.transfers(self._ledger.tables, ids, prefix))
        except self._declined:
            return None

    def balance_at(self, account_id: str, time: int) -> Raw | BalanceRecord | None:
        tables = self._ledger.tables
        account = tables.accounts.rows.get(account_id)
        if account is None or time < (created_at := tables.accounts.created_at[account]):
            return None
        try:
            found = self._replier.balance_at(tables, account, min(time, TIME_MAX))
        except self._declined:
            return None
        return BalanceRecord(created_at, 0, 0, 0, 0) if found is None else Raw(found)

    def account_page(self, query: AccountQuery, *, with_balances: bool) -> Page[Raw] | None:
        """Raises ValueError for an invalid query. The page's `items` are the msgpack of the whole list."""
        tables, cursor = self._ledger.tables, check_account_query(query)
        if (account := tables.accounts.rows.get(query.account_id)) is None:
            return None
        try:
            row = -1 if cursor is None else min(cursor, TIME_MAX)
            items, next_row = self._replier.page(tables, account, query, row, with_balances, _LIMITS)
        except self._declined:
            return None
        return Page(Raw(items), account_cursor(query, next_row))  # type: ignore[arg-type]  # It is only encoded.
