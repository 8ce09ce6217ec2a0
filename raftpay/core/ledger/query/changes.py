"""Produces the change feed: all events of the ledger in one total order. The events are its rows, with each account's
opening inserted at the position where it happened. A *row* is a transfer, the expiry of a hold, or a *note*, which
records an account change or ends a transaction (row.py). A *position* is the pair (next row, next account). A cursor
is a position together with its lineage.

`ChangeFeed` decides the order: at each position, whether an account's opening or a row comes next. `_Page` turns those
into events. A page never ends inside a *chain*, which is a group of rows that were applied atomically. But a reader may
ask for a page in parts, which it then joins. A long chain is *cut* for such a reader, so that the node holds little.

Events are built on demand from the same rows that queries read, so they add no cost to a payment. For speed, every row
is first turned into a transfer event, column by column. For a note, an expiry or a row of the audit log, that event is
then replaced by the right one.

Before command version 4, the ledger did not record where among the rows an account was opened. The opening of such an
account is placed before the first row that proves that the account existed. That is a row that names this or a later
account or, unless the account was imported, a row with a later timestamp. If there is no such row, the opening is
placed where version 4 begins. No later command can change that place.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, compress, islice, pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftpay.core.ledger.legacy_audit_text import try_account_action
from raftpay.core.ledger.notes import NoteKind, note_details
from raftpay.core.ledger.query.event_columns import ROW_KINDS, are_linked_to_next, transfer_events
from raftpay.core.ledger.query.history import RowHistory
from raftpay.core.ledger.query.queries import METADATA_PER_PAGE_MAX, Queries, is_shown, transaction_of
from raftpay.core.ledger.query.reply_records import account_record
from raftpay.core.ledger.row import LedgerRow
from raftpay.core.ledger.sealed_history import BalancedColumns, BalancedRow
from raftpay.core.ledger.slices import UNLIMITED_MEMORY, QueryMemory, Slices
from raftpay.core.ledger.tables.account_details import Details
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.model.audit import AuditRecord, try_stored_subject
from raftpay.model.change_feed import LedgerPosition, Lineages, PackedPage, PagePart, TransferColumns
from raftpay.model.fields import decode_metadata
from raftpay.model.flags import (
    EXPIRY,
    KINDS,
    LINKED,
    NOTE,
    OPENED_CLOSED,
    OPENED_IMPORTED,
)
from raftpay.model.internal_accounts import SYSTEM_PREFIX
from raftpay.model.records import AccountRecord, BalanceRecord, Change, ChangePage, TransferRecord
from raftpay.model.types import AUDIT_ACCOUNT, TIME_MAX

# These limits bound the events read between two yields, the events read for one page, and the events that a page
# returns. The first two also count events that are hidden from the reader.
EVENTS_PER_SLICE: Final = 500
EVENTS_PER_PAGE_MAX: Final = 16_384
ITEMS_PER_PAGE_MAX: Final = 2048
# Where rows or accounts may have much metadata, only this many are read at once.
_HEAVY_ROWS: Final = 64
# While the node is short of memory, only this many are.
SHORT_STEP_ROWS: Final = 32
# A chain is cut once it has this size, or the second size while memory is short. An event counts as its metadata plus
# _EVENT_BYTES, so that a full batch without metadata is normally not cut.
_PART_BYTES: Final = 1 << 20
_SHORT_PART_BYTES: Final = 128 << 10
_EVENT_BYTES: Final = 100
# Fewer transfers than this are not worth the column format.
_PACKED_ROWS_MIN: Final = 4

# If a chain of linked transfers has more characters of metadata than this, only one page at a time may read it. A chain
# can have eight times as much metadata as a request, because posts and reversals inherit their targets' metadata.
_LONG_CHAIN_METADATA: Final = 4 << 20

_NOTE_KINDS: Final = {
    NoteKind.FREEZE: "account.frozen",
    NoteKind.UNFREEZE: "account.unfrozen",
    NoteKind.OVERDRAFT_LIMIT: "account.limit_set",
    NoteKind.METADATA: "account.metadata_set",
}


class _Chains(NamedTuple):
    """Consecutive rows, grouped into chains of linked transfers. Most chains consist of a single row."""

    # The number of the first row.
    first: int
    columns: BalancedColumns
    # For each complete chain, the row number that follows its last row.
    ends: list[int]
    # Whether the reader may see each row. This is filled only for a reader that is limited to an account prefix.
    are_shown: list[bool]
    # True if the rows are only a part of one chain. `ends` then has the end of that part.
    is_cut: bool = False

    def between(self, first: int, last: int) -> BalancedColumns:
        return self.columns.part(first - self.first, last - self.first)

    def end_of(self, row: int) -> int:
        """Return the row number after the chain that contains `row`, or after the last chain if `row` is beyond it."""
        return self.ends[min(bisect_right(self.ends, row), len(self.ends) - 1)]


class ChangeFeed:
    """Builds pages of change events from the ledger's rows and accounts. It holds no replicated state."""

    def __init__(self, tables: LedgerTables, history: RowHistory, queries: Queries) -> None:
        self._tables = tables
        self._history = history
        self._queries = queries
        self.start = LedgerPosition(tables.transfers.first_number, 0)
        # The queue of pages that are reading a linked chain with very much metadata. Only the first page may continue,
        # because each can take 200 MB.
        self._long_chain_readers: dict[_Page, None] = {}

    @property
    def extent(self) -> LedgerPosition:
        """Return the position after all rows and all accounts."""
        return LedgerPosition(len(self._tables.transfers), len(self._tables.accounts))

    @property
    def _v4_start(self) -> LedgerPosition | None:
        return None if self._tables.v4_start is None else LedgerPosition(*self._tables.v4_start)

    @property
    def end(self) -> LedgerPosition | None:
        """Return the position after the last event, or None if the order of the events is not final yet.

        The order of account openings among the rows becomes final with the first command of version 4.
        """
        return self.extent if self._v4_start is not None or not self._tables.accounts else None

    def before(self, time: int) -> Slices[LedgerPosition]:
        """Return a position shortly before the first event at or after `time`.

        If that event precedes the first command of version 4, return the start of the feed.
        """
        row, _ = yield from self._history.rows_between(time, TIME_MAX)
        if row > self.start.row:
            # Go back to the previous timestamp. Account changes and audit events are stored with the timestamp of the
            # row before them, so they may really have happened at or after `time`.
            (last,) = yield from self._history.balanced_rows(row - 1, row)
            row, _ = yield from self._history.rows_between(last.ledger_row.timestamp, TIME_MAX)
        if self._v4_start is None or row <= self._v4_start.row:
            return self.start
        return LedgerPosition(row, bisect_left(self._tables.accounts.first_rows, row, self._v4_start.account))

    def has(self, position: LedgerPosition) -> bool:
        """Return whether the position lies within the rows and accounts that this ledger has."""
        return self.start.row <= position.row <= self.extent.row and position.account <= self.extent.account

    def is_end(self, position: LedgerPosition) -> bool:
        """Return whether no event follows the position yet."""
        return position.row == self.extent.row and not self._is_account_next(position, None)

    def page(
        self, at: LedgerPosition, *, limit: int, lineages: Lineages, prefix: str = "", since: int = 0
    ) -> Slices[ChangePage]:
        """Return a page of events from position `at` on. No page crosses a loss, where the lineage changes.

        `prefix` limits the events to accounts whose ids start with it. `since` skips all events before the first one at
        or after that time. Until that event is found, the page's cursor ends in "@" and `since`.
        """
        return (yield from self.packed_page(at, limit=limit, lineages=lineages, prefix=prefix, since=since)).unpacked()

    def packed_page(
        self,
        at: LedgerPosition,
        *,
        limit: int,
        lineages: Lineages,
        prefix: str,
        since: int,
        part: PagePart = "whole",
        memory: QueryMemory = UNLIMITED_MEMORY,
    ) -> Slices[PackedPage]:
        """Return the same events as `page` in the wire format, which holds most transfers in `columns`, not `items`."""
        lineage, end = lineages.of_event_after(at.order)
        page = _Page(self, at, lineage=lineage, prefix=prefix, part=part, memory=memory)
        try:
            since = yield from self._fill(page, end, limit=limit, prefix=prefix, since=since)
        finally:
            self._long_chain_readers.pop(page, None)
        cursor = lineages.cursor_at(page.at)
        cursor = f"{cursor}@{since}" if since else cursor
        return PackedPage(page.items, cursor, self.is_end(page.at), columns=page.columns, is_cut=page.is_cut)

    def _fill(self, page: _Page, end: LedgerPosition | None, *, limit: int, prefix: str, since: int) -> Slices[int]:
        """Add events to the page until it is full, skipping those before the first event at or after the time `since`.

        The page stops at `end`, if that is given. Returns the `since` for the next page, which is 0 once that event has
        been found.
        """
        start = page.at
        limit = min(limit, ITEMS_PER_PAGE_MAX)
        # A position's `order` grows by one with each event, whether or not the reader may see it.
        order_max = start.order + (1 if page.part == "rest" else EVENTS_PER_PAGE_MAX)
        # The rows that were read last, or None if all of them have been added.
        chains: _Chains | None = None
        while page.size < page.size_max and not page.is_cut:
            capacity = min(limit - page.count, order_max - page.at.order)
            if capacity <= 0 or self.is_end(page.at) or page.at == end:
                break
            is_filtered = bool(prefix or since)

            # Each round does one of three things: it reads rows, adds the openings of accounts, or adds rows.
            if chains is None and page.at.row < self.extent.row:
                # Metadata fills a page quickly, so read few rows if the page has much of it or is still empty.
                may_be_heavy = page.at == start or page.size > METADATA_PER_PAGE_MAX // 4
                count = _HEAVY_ROWS if may_be_heavy else EVENTS_PER_SLICE
                if not is_filtered and page.part != "rest":
                    count = min(count, capacity)
                chains = yield from self._read_chains(page, count, prefix)
            elif not is_filtered and (plain := self._next_plain_accounts(page.at, end, capacity)):
                yield from page.add_plain_accounts(plain)
            elif chains is None or self._is_account_next(page.at, chains):
                first_action_time = yield from self._first_action_time(page.at)
                yield from page.add_accounts(first_action_time)
            else:
                stop_row = self._end_of_next_rows(page, chains, end, capacity=capacity, since=since)
                yield from page.add_rows(chains, stop_row, packs=not is_filtered)
                if page.at.row >= chains.ends[-1]:
                    page.is_cut = chains.is_cut
                    chains = None

            if since:
                since = page.drop_if_before(since)
        return since

    def _end_of_next_rows(
        self, page: _Page, chains: _Chains, end: LedgerPosition | None, *, capacity: int, since: int
    ) -> int:
        """Return the row number up to which the page takes rows now: as many as fit before the next account opens."""
        stop_row = min(self._next_account_row(page.at), (end or self.extent).row)
        if page.part == "rest":
            stop_row = page.at.row + 1
        elif stop_row > page.at.row + 1:
            if since:
                stop_row = min(stop_row, page.end_of_early_rows(chains, since))
            else:
                stop_row = min(stop_row, page.end_of_fitting_rows(chains, capacity))
        last_row = max(page.at.row, stop_row - 1)  # Take at least one row, so that the feed advances.
        return chains.end_of(last_row)

    def _next_plain_accounts(self, at: LedgerPosition, end: LedgerPosition | None, capacity: int) -> range:
        """Return some accounts whose openings come next, are not linked, and have a recorded place and time."""
        v4_start = self._v4_start
        if v4_start is None or at.row < v4_start.row:
            return range(0)
        accounts = self._tables.accounts
        stop = min(at.account + min(capacity, _HEAVY_ROWS), (end or self.extent).account)
        for account in range(at.account, stop):
            if accounts.first_rows[account] > at.row or accounts.flags[account] & LINKED:
                return range(at.account, account)
            if not accounts.created_at[account]:
                return range(at.account, account)
        return range(at.account, stop)

    def _first_action_time(self, at: LedgerPosition) -> Slices[int]:
        """Return the time to show for the next account's opening if its stored time is 0, or 0 to show the stored time.

        In an empty ledger, the first admin action opens the audit log's accounts with the time 0, so that older
        accounts can still be imported. Their events show the time of that action instead. The exception is an action
        from before command version 6, whose row has no stored subject: those events showed 0, and published events must
        not change.
        """
        accounts = self._tables.accounts
        if accounts.created_at[at.account] or accounts.ids[0] != AUDIT_ACCOUNT:
            return 0
        (first,) = yield from self._history.balanced_rows(self.start.row, self.start.row + 1)
        row = first.ledger_row
        return 0 if try_stored_subject(row.metadata) is None else AuditRecord.of(row.id, row.reference).time

    def _read_chains(self, page: _Page, count: int, prefix: str) -> Slices[_Chains]:
        """Read about `count` rows from the page's position, or more until the first chain ends or is cut."""
        first = page.at.row
        metadata_size = 0
        chains = _Chains(first, BalancedColumns(), [], [])
        # Before command version 4, the place of an account's opening depends on all rows of the next chain.
        is_order_recorded = self._v4_start is not None and first >= self._v4_start.row
        while True:
            yield
            count_max = SHORT_STEP_ROWS if page.memory.is_short else EVENTS_PER_SLICE
            last = min(first + min(count, count_max), self.extent.row)
            assert first < last, "the ledger has only whole chains"
            rows = yield from self._history.balanced_columns(first, last)
            chains.columns.extend(rows)
            chains.ends.extend(
                [row for row, is_linked in enumerate(are_linked_to_next(rows), first + 1) if not is_linked]
            )
            if prefix:
                chains.are_shown.extend(self._are_shown(rows, prefix))
            if chains.ends:
                return chains
            # The first chain goes on beyond these rows.
            first = last
            metadata_size += sum(map(len, rows["metadata"]))
            count = _HEAVY_ROWS if metadata_size > METADATA_PER_PAGE_MAX // 4 else 2 * count
            if page.must_cut(last - chains.first, metadata_size, may_cut=is_order_recorded):
                return chains._replace(ends=[last], is_cut=True)
            if metadata_size > _LONG_CHAIN_METADATA:
                yield from self._wait_for_turn(page)

    def _wait_for_turn(self, page: _Page) -> Slices[None]:
        """Join the queue of pages that read very long chains, and yield until `page` is the first of them."""
        self._long_chain_readers[page] = None
        while next(iter(self._long_chain_readers)) is not page:
            yield

    def _are_shown(self, rows: BalancedColumns, prefix: str) -> list[bool]:
        """Return for each row whether it may have an event for a reader that is limited to `prefix`.

        Notes and audit rows pass, because only their events tell which accounts they concern.
        """
        ids = self._tables.accounts.ids
        debits = rows["debit"]
        credits = rows["credit"]
        shown = set[int]()
        for account in dict.fromkeys(debits + credits):
            if is_shown(ids[account], prefix) or ids[account] == AUDIT_ACCOUNT:
                shown.add(account)
        sides = zip(debits, credits, rows["flags"], strict=True)
        return [debit in shown or credit in shown or flags == NOTE for debit, credit, flags in sides]

    def _next_account_row(self, at: LedgerPosition) -> int:
        """Return the row number up to which the feed can advance from `at` without passing an account's opening."""
        accounts = self._tables.accounts
        v4_start = self._v4_start
        if at.account == len(accounts):
            return self.extent.row
        if v4_start is not None and at.account >= v4_start.account:
            return accounts.first_rows[at.account]
        return at.row  # The place of this account's opening was not recorded, so it may come before any row.

    def _is_account_next(self, at: LedgerPosition, chains: _Chains | None) -> bool:
        """Return whether the next event is the opening of an account rather than a row.

        `chains` holds the next rows, or is None if there are no more rows.
        """
        accounts = self._tables.accounts
        account = at.account
        if account == len(accounts):
            return False
        v4_start = self._v4_start
        if v4_start is not None:
            if at.row >= v4_start.row:
                return accounts.first_rows[account] <= at.row
            if account >= v4_start.account:
                return False  # The account was opened under version 4, and this row is older.
        # Both are from before version 4. The module's docstring has the rule for them.
        is_linked_to_previous = account > 0 and accounts.flags[account - 1] & LINKED
        if is_linked_to_previous:
            return True
        if chains is None:
            return False
        next_chain = chains.between(at.row, chains.end_of(at.row))
        return any(self._proves_opening(row.ledger_row, account) for row in next_chain.rows())

    def _proves_opening(self, row: LedgerRow, account: int) -> bool:
        """Return whether a row from before command version 4 shows that the account had been opened already."""
        accounts = self._tables.accounts
        newest_named = max(row.debit, row.credit)
        time = row.timestamp
        if accounts.ids[row.debit] == AUDIT_ACCOUNT:
            audit = AuditRecord.of(row.id, row.reference)
            time = audit.time
            if action := try_account_action(audit.what):
                newest_named = max(newest_named, accounts.rows.get(action.account_id, 0))
        if account <= newest_named:
            return True
        if accounts.flags[account] & OPENED_IMPORTED or accounts.ids[account].startswith(SYSTEM_PREFIX):
            return False  # The timestamp of such an account does not say when it was opened.
        return accounts.created_at[account] < time


class _Page:
    """A page of events while it is being built, for a reader that may see the accounts with `prefix`."""

    def __init__(
        self, changes: ChangeFeed, at: LedgerPosition, *, lineage: str, prefix: str, part: PagePart, memory: QueryMemory
    ) -> None:
        self.part = part
        self.memory = memory
        # The page ends once it has this much metadata.
        self.size_max = _SHORT_PART_BYTES if memory.is_short else METADATA_PER_PAGE_MAX
        self.is_cut = False
        self._accounts = changes._tables.accounts
        self._history = changes._history
        self._queries = changes._queries
        self._first_row = changes.start.row
        self._lineage = lineage
        self._prefix = prefix
        self._changes = changes
        # `at` is the position after the last event that was read, even if it was hidden from the reader. `size` counts
        # the characters of metadata in the page.
        self.at = at
        self.size = 0
        self.items: list[Change] = []
        self.columns: list[TransferColumns] = []
        # The number of events in `columns`.
        self._packed_count = 0

    @property
    def count(self) -> int:
        return len(self.items) + self._packed_count

    @property
    def cursor(self) -> str:
        return f"{self._lineage}-{self.at.row}-{self.at.account}"

    @property
    def _sequence(self) -> int:
        """The sequence number of the event that ends at the page's position."""
        return self.at.row - self._first_row + self.at.account

    @property
    def _sequence_offset(self) -> int:
        """What to add to a row's number to get the sequence number of its event, until the next account is opened."""
        return self._sequence - self.at.row + 1

    def must_cut(self, event_count: int, metadata_size: int, *, may_cut: bool = True) -> bool:
        """Return whether to cut a chain of which this much was read. Raises MemoryShortError if it does not fit."""
        size_bytes = metadata_size + event_count * _EVENT_BYTES
        self.memory.expect_reply(self.size + size_bytes)
        if not may_cut or self.part == "whole":
            return False
        return size_bytes >= (_SHORT_PART_BYTES if self.memory.is_short else _PART_BYTES)

    def drop_if_before(self, since: int) -> int:
        """Drop the page's events if even the last is before the time `since`.

        Returns the `since` that still applies: the same value, or 0 once an event at or after that time was found.
        """
        if self.items and self.items[-1].time >= since:
            return 0
        self.items.clear()
        return since

    def add_accounts(self, first_action_time: int) -> Slices[None]:
        """Add the opening of the next account, and of the accounts that are linked to it.

        `first_action_time` is the time of the event for an account whose stored time is 0.
        """
        accounts = self._accounts
        first_account = self.at.account
        metadata_size = 0
        is_linked = True
        while is_linked and not self.is_cut:
            account = self.at.account
            is_linked = bool(accounts.flags[account] & LINKED)
            self.at = LedgerPosition(self.at.row, account + 1)
            if is_shown(accounts.ids[account], self._prefix):
                (details,) = yield from accounts.details.read([account])
                self.items.append(self._opening(account, details, first_action_time, is_linked=is_linked))
                _reference, metadata = details
                metadata_size += len(metadata)
            self.is_cut = is_linked and self.must_cut(self.at.account - first_account, metadata_size)
            if self.at.account % EVENTS_PER_SLICE == 0:
                yield
        self.size += metadata_size
        if self.items and not self.is_cut:
            self._end_chain(len(self.items) - 1)

    def add_plain_accounts(self, accounts: range) -> Slices[None]:
        """Add the openings of these accounts, which are all visible and not linked, until the page is full."""
        yield
        all_details = yield from self._accounts.details.read(accounts)
        for account, details in zip(accounts, all_details, strict=True):
            self.at = LedgerPosition(self.at.row, account + 1)
            self.items.append(self._opening(account, details, 0, is_linked=False))
            self.size += len(details[1])
            if self.size >= self.size_max:
                break

    def end_of_early_rows(self, chains: _Chains, since: int) -> int:
        """Return the row number after the last of the next chains that certainly end before the time `since`."""
        audit_account = self._accounts.rows.get(AUDIT_ACCOUNT)
        times = chains.columns["timestamp"]
        flags = chains.columns["flags"]
        debits = chains.columns["debit"]
        place = self.at.row - chains.first
        while place < len(times) and times[place] < since:
            if flags[place] == NOTE or debits[place] == audit_account:
                break  # An account change or an audit event may really be later than the timestamp of its row.
            place += 1
        early_chain_count = bisect_right(chains.ends, chains.first + place)
        return chains.ends[early_chain_count - 1] if early_chain_count else self.at.row

    def end_of_fitting_rows(self, chains: _Chains, capacity: int) -> int:
        """Return the row number at which the page has `capacity` more events, or has reached its limit on metadata."""
        start = self.at.row - chains.first
        columns = chains.columns
        row_count = capacity
        if self._prefix:
            # Only rows that the reader may see count towards the capacity. Find how many rows must be taken to include
            # `capacity` visible ones, or take all rows if there are fewer.
            counts_with_shown_row = compress(range(1, len(columns) + 1), chains.are_shown[start:])
            row_count = next(islice(counts_with_shown_row, capacity - 1, None), len(columns))
        running_sizes = [*accumulate(map(len, columns["metadata"][start : start + row_count]))]
        if EXPIRY in columns["flags"][start : start + row_count]:
            # Take fewer rows, because the event of an expiry also carries the metadata of its hold.
            row_count = min(row_count, _HEAVY_ROWS)
        rows_until_full = bisect_left(running_sizes, self.size_max - self.size) + 1
        return self.at.row + min(row_count, rows_until_full)

    def add_rows(self, chains: _Chains, last: int, *, packs: bool) -> Slices[None]:
        """Add the events of all rows up to `last`, which must be the end of a linked chain.

        If `packs` is True, transfers may be added in the column format instead of as Change objects.
        """
        first_new = len(self.items)
        while self.at.row < last:
            stop = min(last, self.at.row + EVENTS_PER_SLICE)
            rows = chains.between(self.at.row, stop)
            if self._prefix:
                are_shown = chains.are_shown[self.at.row - chains.first : stop - chains.first]
                rows = BalancedColumns([*compress(cells, are_shown)] for cells in rows.all)
            if packs and len(rows) >= _PACKED_ROWS_MIN and self._are_transfers(rows):
                self.columns.append(self._transfer_events(rows))
                self._packed_count += len(rows)
            else:
                self.items += yield from self._events(rows)
            self.size += sum(map(len, rows["metadata"]))
            self.at = LedgerPosition(stop, self.at.account)
            if stop < last:
                yield
        if self._prefix and not chains.is_cut:
            self._end_chains(chains, first_new)

    def _end_chains(self, chains: _Chains, first: int) -> None:
        """Clear `is_linked` on the last visible event of each chain, among the items from index `first` on."""
        offset = self._sequence_offset
        ends = [chains.end_of(change.sequence - offset) for change in self.items[first:]]
        for place, (end, next_end) in enumerate(pairwise([*ends, None]), first):
            if end != next_end:
                self._end_chain(place)

    def _end_chain(self, place: int) -> None:
        """Clear `is_linked` on the event at this place, because the rest of its chain is hidden from the reader."""
        if self.items[place].is_linked:
            self.items[place] = replace(self.items[place], is_linked=False)

    def _are_transfers(self, rows: BalancedColumns) -> bool:
        """Return whether none of the rows is a note, an expiry or an audit row."""
        audit_account = self._accounts.rows.get(AUDIT_ACCOUNT, -1)
        return {NOTE, EXPIRY}.isdisjoint(rows["flags"]) and audit_account not in rows["debit"]

    def _events(self, columns: BalancedColumns) -> Slices[list[Change]]:
        """Return the events of these rows that the reader may see."""
        moves = self._transfer_events(columns).changes()
        if self._prefix:
            self._hide_balances(moves)
        if self._are_transfers(columns):
            return moves
        audit_account = self._accounts.rows.get(AUDIT_ACCOUNT)
        rows = columns.rows()
        holds = yield from self._expired_holds(rows)
        events = list[Change]()
        for place, move in enumerate(moves):
            row = rows[place].ledger_row
            event: Change | None
            if row.flags == EXPIRY:
                hold = holds[row.target_row()]
                event = replace(move, transfer=self._queries.record_of(hold, "expired"))
                self.size += len(hold.metadata)
            elif row.flags != NOTE:
                event = self._audit_change(row, move) if row.debit == audit_account else move
            elif row.code != NoteKind.TRANSACTION:
                event = self._account_change(row, move)
            elif row.first_leg_row() < self.at.row:
                event = yield from self._transaction_with_earlier_legs(row, move)
            else:
                first = bisect_left(columns["row"], row.first_leg_row())
                records = [leg.transfer for leg in moves[first:place] if leg.transfer is not None]
                event = self._transaction(row, move, rows[first:place], records)
            if event is not None:
                events.append(event)
        return events

    def _hide_balances(self, events: list[Change]) -> None:
        """Remove from each event the balances of the accounts that the reader may not see."""
        for event in events:
            hidden = [account_id for account_id in event.balances if not is_shown(account_id, self._prefix)]
            for account_id in hidden:
                del event.balances[account_id]

    def _expired_holds(self, rows: Sequence[BalancedRow]) -> Slices[dict[int, LedgerRow]]:
        """Return the hold of each expiry among the rows, by the hold's row number."""
        hold_ids = [row.ledger_row.target_id for row in rows if row.ledger_row.flags == EXPIRY]
        if not hold_ids:
            return {}
        holds = yield from self._history.lookup(hold_ids)
        return {hold.row: hold for hold in holds if hold}

    def _transaction_with_earlier_legs(self, note: LedgerRow, move: Change) -> Slices[Change | None]:
        """Build the event of a transaction that began before the rows at hand, by reading its legs again."""
        legs = yield from self._history.balanced_rows(note.first_leg_row(), note.row)
        self.memory.expect_reply(self.size + sum(len(leg.ledger_row.metadata) for leg in legs))
        records = []
        for leg in legs:
            _kind, status = ROW_KINDS[leg.ledger_row.flags & KINDS]
            records.append(self._queries.record_of(leg.ledger_row, status))
        return self._transaction(note, move, legs, records)

    def _opening(self, account: int, details: Details, first_action_time: int, *, is_linked: bool) -> Change:
        """Build the event of an account's opening, with the account as it was then."""
        now = account_record(self._accounts, account, details)
        record: AccountRecord = replace(
            now,
            overdraft_limit=self._accounts.first_limit(account),
            freeze_only="",
            freeze_reason="",
            status="closed" if now.flags & OPENED_CLOSED else "open",
            debits_pending=0,
            debits_posted=0,
            credits_pending=0,
            credits_posted=0,
            metadata=decode_metadata(details[1]),
        )
        return Change(
            self._sequence,
            self.cursor,
            "account.opened",
            now.created_at or first_action_time,
            now.by,
            balances={now.id: BalanceRecord(now.created_at, 0, 0, 0, 0)},
            is_linked=is_linked,
            account_id=now.id,
            account=record,
            currency=now.currency,
        )

    def _transfer_events(self, rows: BalancedColumns) -> TransferColumns:
        """Build a transfer event for each row. For rows that are not transfers, only sequence and cursor are valid."""
        head, tail = f"{self._lineage}-", f"-{self.at.account}"
        return transfer_events(self._accounts, rows, self._sequence_offset, head, tail)

    def _transaction(
        self, note: LedgerRow, move: Change, legs: Sequence[BalancedRow], records: Sequence[TransferRecord]
    ) -> Change | None:
        """Build the event of a transaction from its note, or return None if the reader may see none of its accounts.

        `move` is the note's provisional transfer event, which supplies the sequence number and the cursor.
        """
        transaction = transaction_of(note, legs, records, self._prefix)
        if transaction is None:
            return None
        return Change(
            move.sequence,
            move.cursor,
            "transaction.made",
            note.timestamp,
            note.caller,
            balances=transaction.balances,
            transaction=transaction,
        )

    def _account_change(self, note: LedgerRow, move: Change) -> Change | None:
        """Build the event of a note that changed an account, or return None if the reader may not see the account."""
        account_id = self._accounts.ids[note.debit]
        details = note_details(note)
        if not is_shown(account_id, self._prefix):
            return None
        return Change(
            move.sequence,
            move.cursor,
            _NOTE_KINDS[NoteKind(note.code)],
            details.time,
            note.caller,
            account_id=account_id,
            currency=self._accounts.currencies[note.debit],
            overdraft_limit=details.overdraft_limit if note.code == NoteKind.OVERDRAFT_LIMIT else None,
            metadata=decode_metadata(note.metadata) if note.code == NoteKind.METADATA else None,
            freeze_only=details.freeze_only,
            freeze_reason=details.freeze_reason,
            freeze_id="" if details.request is None else details.request.id,
        )

    def _audit_change(self, row: LedgerRow, move: Change) -> Change | None:
        """Build the event of a row of the audit log, or return None if the reader may not see it."""
        audit = AuditRecord.of(row.id, row.reference)
        change = Change(move.sequence, move.cursor, "admin.acted", audit.time, audit.by, act=audit.what)
        # Before command version 4, this audit row is the only record of an account change, so it is reported as that
        # change. Since then, the change has a row of its own.
        v4_start = self._changes._v4_start
        action = try_account_action(audit.what) if v4_start is None or row.row < v4_start.row else None
        if action is None:
            return None if self._prefix else change
        kind = _NOTE_KINDS[action.kind]
        account_id = action.account_id
        limit = action.overdraft_limit
        if not is_shown(account_id, self._prefix):
            return None
        currency = self._accounts.currencies[self._accounts.rows[account_id]]
        return replace(change, kind=kind, account_id=account_id, currency=currency, overdraft_limit=limit, act="")
