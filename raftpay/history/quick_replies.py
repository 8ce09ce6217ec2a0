"""Answers the most common queries in compiled code, from the ledger's tables and the files straight to a reply's bytes.

The server (server/queries/ledger_queries.py) tries this path first for lookups by id, past balances and pages of an
account's history. It runs on the event loop, and so reads only what the kernel has in its page cache. A read of any
other page is a *miss*. The query then waits for all its misses in one `PageWait`, and is *attempted* again.

The result is None if compiled code cannot answer. The query then takes the general path (ledger/query/queries.py),
which is the specification. That path also waits for missing segments, opens and repairs files, deals with reads that
fail, works in slices, reports invalid queries, and knows the rare rules.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Raw

from raftpay import native
from raftpay.errors import CorruptionError
from raftpay.history.account_history import TimeFloors, read_ahead_if_busy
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
from raftpay.ledger.slices import Answer, PageWait, ReadWait, Slices, as_disk_job, try_slices
from raftpay.ledger.types import TIME_MAX

_LIMITS: Final = ACCOUNT_ITEMS_PER_PAGE_MAX, ACCOUNT_ROWS_PER_PAGE_MAX
# A query falls back to the general path after this many attempts. Each attempt gets one read further, for example from
# an index to a row, unless the kernel has evicted the pages again.
ATTEMPTS_MAX: Final = 16
# Once queries have this many disk reads pending, each further query may add only one. A miss submits its read from the
# event loop, and that could block if the disk's queue were full.
DISK_READS_MAX: Final = 128

# A page of an account, or an account's id and the time of a past balance.
AccountRead = AccountQuery | tuple[str, int]


class CompiledReplies:
    """Implements `QuickReplies` (server/queries/ledger_queries.py). It needs compiled code, and the event loop."""

    def __init__(self, ledger: Ledger, archive: Archive) -> None:
        self._ledger = ledger
        self._archive = archive
        self._cannot_answer_errors = (native.paging.NotAtOnce, CorruptionError)
        end_until = TimeFloors(archive.sealed).end_until
        directory_bytes = archive.read_cache.directory_bytes_max
        self._replier = native.paging.Replier(reply_encoding(), archive, end_until, directory_bytes)
        self._lock = archive.read_cache.lock
        # The number of misses for which queries are waiting.
        self._disk_reads = 0

    @property
    def reads(self) -> int:
        """The number of reads of files so far."""
        return self._replier.cache.reads

    def accounts(self, ids: list[str]) -> Raw | None:
        """Return the encoded accounts with these ids, or None if they are too many or would need a disk read."""
        if len(ids) > ROWS_PER_SLICE:
            return None
        tables = self._ledger.tables
        rows = [*map(tables.accounts.rows.get, ids)]
        if (details := try_slices(tables.accounts.details.read([row for row in rows if row is not None]))) is None:
            return None
        try:
            return Raw(self._replier.accounts(tables, ids, rows, iter(details)))
        except self._cannot_answer_errors:
            return None

    def transfers(self, ids: list[str], prefix: str) -> Slices[Raw | None]:
        """Return the encoded transfers with these ids. `prefix` limits the caller to some accounts, unless it is ""."""
        return self._fetching(partial(self._transfers, ids, prefix))

    def balance_at(self, account_id: str, time: int) -> Slices[Raw | BalanceRecord | None]:
        return self._fetching(partial(self._balance_at, account_id, time))

    def account_page(self, query: AccountQuery, *, with_balances: bool) -> Slices[Page[Raw] | None]:
        """Return a page of an account's history. Its `items` are the msgpack of the whole list.

        Raises ValueError for an invalid query.
        """
        return self._fetching(partial(self._account_page, query, with_balances=with_balances))

    def _fetching(self, attempt: Callable[[], Answer | None]) -> Slices[Answer | None]:
        """Call `attempt` until it misses nothing in the page cache, and wait for the disk in between.

        Each attempt starts afresh and never yields. So a reply shows the ledger at one moment, after the query began.
        """
        cache = self._replier.cache
        has_waited_for_lock = False
        for _ in range(ATTEMPTS_MAX):
            # The compiled code collects the attempt's misses here. If this stays None, there were none.
            cache.misses = None
            cache.misses_max = DISK_READS_MAX - self._disk_reads
            try:
                reply = attempt()
            except native.paging.FilesLocked:
                if has_waited_for_lock:
                    return None
                has_waited_for_lock = True
                yield from as_disk_job(self._wait_for_lock, ReadWait)
                continue
            except self._cannot_answer_errors:
                reply = None
            if (misses := cache.misses) is None:
                return reply
            if not (yield from self._wait_for(misses)):
                return None
        return None

    def _wait_for(self, misses: "native.paging.Misses") -> Slices[bool]:
        """Wait in a thread until the missed pages are read. Return False if a read has failed."""
        self._disk_reads += misses.count
        try:
            return (yield from as_disk_job(misses.wait, partial(PageWait, add=self._add_misses)))
        finally:
            self._disk_reads -= misses.count

    def _add_misses(self, query: AccountRead) -> bool:
        """Ask the disk for the pages that a queued `query` needs, as part of the current wait (`PageWait.add`).

        When one query has to wait, the scheduler (server/load/query_scheduler.py) calls this for those queued behind
        it, so that the disk reads for all of them at once. `query` is attempted only for its misses, and its result is
        thrown away. Return whether the scheduler should offer it again at the next wait: it has missed a page, which
        may lead to further pages, or this wait had no room left for it.
        """
        cache = self._replier.cache
        misses = cache.misses
        assert misses is not None, "no other query has run since the wait was yielded"
        before = misses.count
        if before >= cache.misses_max:
            return True
        # The query meets the same error when it has its turn, and reports it then.
        with suppress(Exception):
            if isinstance(query, AccountQuery):
                self._account_page(query, with_balances=False)
            else:
                self._balance_at(*query)
        self._disk_reads += misses.count - before
        return misses.count > before

    def _wait_for_lock(self) -> None:
        """Wait until the thread that is reading the files has released their lock.

        If the query took the general path instead, it would hold the lock in a thread, and lock out the next query too.
        """
        with self._lock:
            return

    # ---- Single attempts. The result of an attempt that had a miss is wrong, and must be thrown away.

    def _transfers(self, ids: list[str], prefix: str) -> Raw | None:
        return None if len(ids) > ROWS_PER_SLICE else Raw(self._replier.transfers(self._ledger.tables, ids, prefix))

    def _balance_at(self, account_id: str, time: int) -> Raw | BalanceRecord | None:
        tables = self._ledger.tables
        account = tables.accounts.rows.get(account_id)
        if account is None or time < (created_at := tables.accounts.created_at[account]):
            return None
        encoded = self._replier.balance_at(tables, account, min(time, TIME_MAX))
        # None means that the account had no row yet, so all its balances were 0.
        return BalanceRecord(created_at, 0, 0, 0, 0) if encoded is None else Raw(encoded)

    def _account_page(self, query: AccountQuery, *, with_balances: bool) -> Page[Raw] | None:
        tables = self._ledger.tables
        cursor = check_account_query(query)
        if (account := tables.accounts.rows.get(query.account_id)) is None:
            return None
        # A cursor is a row number, and -1 means that the query has none. TIME_MAX serves here only as the largest
        # signed 64-bit number, which is the most that the compiled code can take.
        row = -1 if cursor is None else min(cursor, TIME_MAX)
        items, next_row = self._replier.page(tables, account, query, row, with_balances, _LIMITS)
        if cursor is not None and next_row is not None:
            read_ahead_if_busy(self._archive, cursor, next_row, min(query.limit, ACCOUNT_ITEMS_PER_PAGE_MAX))
        return Page(Raw(items), account_cursor(query, next_row))  # type: ignore[arg-type]  # It is only encoded.
