"""Produces the change feed: all events of the ledger in one total order. The events are its rows, with each account's
opening inserted at the position where it happened.

Events are built on demand from the same rows that queries read, so they add no cost to a payment. Transfer events are
built column by column; notes, audit events and expiries are then filled in one by one.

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

from raftpay.ledger.audit import AuditRecord, try_stored_subject
from raftpay.ledger.change_feed import LedgerPosition, Lineages, PackedPage, TransferColumns
from raftpay.ledger.fields import decode_metadata
from raftpay.ledger.flags import (
    EXPIRY,
    KINDS,
    LINKED,
    NOTE,
    OPENED_CLOSED,
    OPENED_IMPORTED,
    PENDING,
    POST,
    REVERSAL,
    VOID,
)
from raftpay.ledger.internal_accounts import SYSTEM_PREFIX
from raftpay.ledger.legacy_audit_text import try_account_action
from raftpay.ledger.query.history import RowHistory
from raftpay.ledger.query.queries import METADATA_PER_PAGE_MAX, Queries, is_shown, transaction_of
from raftpay.ledger.records import AccountRecord, BalanceRecord, Change, ChangePage, PendingStatus, TransferRecord
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.sealed_history import BalancedColumns, BalancedRow
from raftpay.ledger.slices import Slices
from raftpay.ledger.system_rows import NoteKind, has_successor, note_details
from raftpay.ledger.tables.account_details import Details
from raftpay.ledger.tables.ledger_tables import LedgerTables
from raftpay.ledger.types import AUDIT_ACCOUNT, TIME_MAX

# These limits bound the events read between two yields, the events read for one page, and the events that a page
# returns. The first two also count events that are hidden from the reader.
EVENTS_PER_SLICE: Final = 500
EVENTS_PER_PAGE_MAX: Final = 16_384
ITEMS_PER_PAGE_MAX: Final = 2048
_HEAVY_ROWS: Final = 64
_PACKED_ROWS_MIN: Final = 4

_AS_STORED: Final = [name for name in TransferColumns.__struct_fields__ if name in LedgerRow.__struct_fields__]
_OPTIONAL: Final = ("value_date", "hold_total")
# If a chain of linked transfers has more characters of metadata than this, only one page at a time may read it. A chain
# can have eight times as much metadata as a request, because posts and reversals inherit their targets' metadata.
_LONG_CHAIN_METADATA: Final = 4 << 20

_KINDS: Final[dict[int, tuple[str, PendingStatus]]] = {
    0: ("transfer.made", ""),
    REVERSAL: ("transfer.reversed", ""),
    PENDING: ("hold.placed", "pending"),
    POST: ("hold.posted", ""),
    VOID: ("hold.voided", ""),
    EXPIRY: ("hold.expired", "expired"),
}
_NOTE_KINDS: Final = {
    NoteKind.FREEZE: "account.frozen",
    NoteKind.UNFREEZE: "account.unfrozen",
    NoteKind.OVERDRAFT_LIMIT: "account.limit_set",
    NoteKind.METADATA: "account.metadata_set",
}
CHANGE_KINDS: Final = (
    "account.opened",
    *_NOTE_KINDS.values(),
    *(kind for kind, _ in _KINDS.values()),
    "transaction.made",
    "admin.acted",
)


class _Chains(NamedTuple):
    """Consecutive rows, grouped into chains of linked transfers. Most chains consist of a single row."""

    first: int
    columns: BalancedColumns
    # For each complete chain, the row number that follows its last row.
    ends: list[int]
    # Whether the reader may see each row. This is filled only for a reader that is limited to an account prefix.
    are_shown: list[bool]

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
        self._long: dict[_Page, None] = {}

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
        return self.start.row <= position.row <= self.extent.row and position.account <= self.extent.account

    def is_end(self, position: LedgerPosition) -> bool:
        return position.row == self.extent.row and not self._is_account_next(position, None)

    def page(
        self, at: LedgerPosition, *, limit: int, lineages: Lineages, prefix: str = "", since: int = 0
    ) -> Slices[ChangePage]:
        """Return a page of events from position `at` on. A page ends where the ledger has had a data loss.

        `prefix` limits the events to accounts whose ids start with it. `since` skips all events before the first one at
        or after that time. Until that event is found, the page's cursor ends in "@" and `since`.
        """
        return (yield from self.packed_page(at, limit=limit, lineages=lineages, prefix=prefix, since=since)).unpacked()

    def packed_page(
        self, at: LedgerPosition, *, limit: int, lineages: Lineages, prefix: str, since: int
    ) -> Slices[PackedPage]:
        """Return the same events as `page` in the wire format, which holds most transfers in `columns`, not `items`."""
        lineage, end = lineages.of_event_after(at.order)
        page = _Page(self, at, lineage=lineage, prefix=prefix)
        try:
            since = yield from self._fill(page, end, limit=limit, prefix=prefix, since=since)
        finally:
            self._long.pop(page, None)
        cursor = lineages.cursor_at(page.at)
        return PackedPage(
            page.items, f"{cursor}@{since}" if since else cursor, self.is_end(page.at), columns=page.columns
        )

    def _fill(self, page: "_Page", end: LedgerPosition | None, *, limit: int, prefix: str, since: int) -> Slices[int]:
        """Add events to the page until it is full, skipping those before the first event at or after the time `since`.

        Returns the `since` for the next page, which is 0 once that event has been found.
        """
        at = page.at
        chains: _Chains | None = None
        limit = min(limit, ITEMS_PER_PAGE_MAX)
        last = at.order + EVENTS_PER_PAGE_MAX
        while page.count < limit and page.at.order < last and page.size < METADATA_PER_PAGE_MAX:
            if self.is_end(page.at) or page.at == end:
                break
            capacity = min(limit - page.count, last - page.at.order)
            if chains is None and page.at.row < self.extent.row:
                # Metadata fills a page quickly, so read few rows if the page has much of it or is still empty.
                count = _HEAVY_ROWS if page.at == at or page.size > METADATA_PER_PAGE_MAX // 4 else EVENTS_PER_SLICE
                chains = yield from self._chains(page, count if prefix or since else min(count, capacity), prefix)
            elif chains is None or self._is_account_next(page.at, chains):
                yield from page.add_accounts((yield from self._first_action_time(page.at)))
            else:
                stop = min(self._next_account_row(page.at), (end or self.extent).row)
                stop = min(stop, page.reach(chains, capacity, since)) if stop > page.at.row + 1 else stop
                yield from page.add_rows(chains, chains.end_of(max(page.at.row, stop - 1)), packs=not (prefix or since))
                chains = chains if page.at.row < chains.ends[-1] else None
            if since and page.items and page.items[-1].time >= since:
                since = 0
            elif since:
                page.items.clear()
        return since

    def _first_action_time(self, at: LedgerPosition) -> Slices[int]:
        """If the ledger's first admin action opened the next account, return that action's time. Otherwise return 0.

        The audit log's accounts are stored with the time 0 in an empty ledger, so that older accounts can be imported.
        Before command version 6 their events showed that time too, and published events must not change.
        """
        accounts = self._tables.accounts
        if accounts.created_at[at.account] or accounts.ids[0] != AUDIT_ACCOUNT:
            return 0
        (first,) = yield from self._history.balanced_rows(self.start.row, self.start.row + 1)
        row = first.ledger_row
        return 0 if try_stored_subject(row.metadata) is None else AuditRecord.of(row.id, row.reference).time

    def _chains(self, page: "_Page", count: int, prefix: str) -> Slices[_Chains]:
        """Read about `count` rows from the page's position, or more if the first linked chain is longer."""
        first = page.at.row
        size = 0
        chains = _Chains(first, BalancedColumns(), [], [])
        while not chains.ends:
            yield
            last = min(first + min(count, EVENTS_PER_SLICE), self.extent.row)
            assert first < last, "the ledger has only whole chains"
            found = yield from self._history.balanced_columns(first, last)
            chains.columns.extend(found)
            chains.ends.extend([row for row, is_linked in enumerate(_links(found), first + 1) if not is_linked])
            chains.are_shown.extend(self._are_shown(found, prefix) if prefix else ())
            first = last
            count = 2 * count
            if not chains.ends and (size := size + sum(map(len, found["metadata"]))) > _LONG_CHAIN_METADATA:
                self._long[page] = None
                while next(iter(self._long)) is not page:
                    yield
        return chains

    def _are_shown(self, rows: BalancedColumns, prefix: str) -> list[bool]:
        ids = self._tables.accounts.ids
        debits = rows["debit"]
        credits = rows["credit"]
        shown = {
            one for one in dict.fromkeys(debits + credits) if is_shown(ids[one], prefix) or ids[one] == AUDIT_ACCOUNT
        }
        sides = zip(debits, credits, rows["flags"], strict=True)
        return [debit in shown or credit in shown or flags == NOTE for debit, credit, flags in sides]

    def _next_account_row(self, at: LedgerPosition) -> int:
        """Return the row number up to which the feed can advance from `at` without passing an account's opening."""
        accounts = self._tables.accounts
        v4_start = self._v4_start
        if at.account == len(accounts):
            return self.extent.row
        return accounts.first_rows[at.account] if v4_start is not None and at.account >= v4_start.account else at.row

    def _is_account_next(self, at: LedgerPosition, chains: _Chains | None) -> bool:
        """Return whether the next event is the opening of an account rather than a row.

        `chains` holds the next rows, or is None if there are no more rows.
        """
        accounts = self._tables.accounts
        account = at.account
        if account == len(accounts):
            return False
        if self._v4_start is not None and at.row >= self._v4_start.row:
            return accounts.first_rows[account] <= at.row
        if self._v4_start is not None and account >= self._v4_start.account:
            return False
        if account and accounts.flags[account - 1] & LINKED:
            return True
        is_dated = not accounts.flags[account] & OPENED_IMPORTED and not accounts.ids[account].startswith(SYSTEM_PREFIX)
        for row in chains.between(at.row, chains.end_of(at.row)).rows() if chains else ():
            named = max(row.ledger_row.debit, row.ledger_row.credit)
            time = row.ledger_row.timestamp
            if accounts.ids[row.ledger_row.debit] == AUDIT_ACCOUNT:
                audit = AuditRecord.of(row.ledger_row.id, row.ledger_row.reference)
                action = try_account_action(audit.what)
                named = max(named, accounts.rows.get(action.account_id, 0) if action else 0)
                time = audit.time
            if account <= named or (is_dated and accounts.created_at[account] < time):
                return True
        return False


def _links(rows: BalancedColumns) -> list[bool]:
    """Return for each row whether the next row belongs to the same atomic group, such as a chain or a transaction."""
    flags = rows["flags"]
    transactions = rows["transaction_id"]
    if not any(flags) and not any(transactions):
        return [False] * len(rows)
    cells = zip(flags, transactions, rows["amount"], rows["target_amount"], strict=True)
    return [
        bool(bits & LINKED or (id_ and bits != NOTE) or (bits and has_successor(bits, amount, reserved)))
        for bits, id_, amount, reserved in cells
    ]


class _Page:
    def __init__(self, changes: ChangeFeed, at: LedgerPosition, *, lineage: str, prefix: str) -> None:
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
        self._packed_count = 0

    @property
    def count(self) -> int:
        return len(self.items) + self._packed_count

    @property
    def cursor(self) -> str:
        return f"{self._lineage}-{self.at.row}-{self.at.account}"

    @property
    def _sequence(self) -> int:
        return self.at.row - self._first_row + self.at.account

    def add_accounts(self, first_action_time: int) -> Slices[None]:
        """Add the opening of the next account, and of the accounts that are linked to it."""
        accounts = self._accounts
        is_linked = True
        while is_linked:
            account = self.at.account
            self.at, is_linked = LedgerPosition(self.at.row, account + 1), bool(accounts.flags[account] & LINKED)
            if is_shown(accounts.ids[account], self._prefix):
                (details,) = yield from accounts.details.read([account])
                self.items.append(self._opening(account, details, first_action_time, is_linked=is_linked))
                self.size += len(details[1])
            if not self.at.account % EVENTS_PER_SLICE:
                yield
        self._end_chain()

    def reach(self, chains: _Chains, capacity: int, since: int) -> int:
        """Return the row number before which to stop adding rows, given that `capacity` more events fit in the page."""
        start = self.at.row - chains.first
        columns = chains.columns
        if since:
            # Find the last linked chain that ends before the time `since`. Stop at account changes and audit events,
            # because their real time may be later than the timestamp of their row.
            audit_row = self._accounts.rows.get(AUDIT_ACCOUNT)
            early = start
            times = columns["timestamp"]
            flags = columns["flags"]
            debits = columns["debit"]
            while early < len(times) and times[early] < since and flags[early] != NOTE and debits[early] != audit_row:
                early += 1
            whole = bisect_right(chains.ends, chains.first + early)
            return chains.ends[whole - 1] if whole else self.at.row
        if self._prefix:
            # Only rows that the reader may see count towards the capacity.
            shown = compress(range(1, len(columns) + 1), chains.are_shown[start:])
            capacity = next(islice(shown, capacity - 1, None), len(columns))
        sizes = [*accumulate(map(len, columns["metadata"][start : start + capacity]))]
        if EXPIRY in columns["flags"][start : start + capacity]:
            # Take fewer rows, because the event of an expiry also carries the metadata of its hold.
            capacity = min(capacity, _HEAVY_ROWS)
        return self.at.row + min(capacity, bisect_left(sizes, METADATA_PER_PAGE_MAX - self.size) + 1)

    def add_rows(self, chains: _Chains, last: int, *, packs: bool) -> Slices[None]:
        """Add the events of all rows up to `last`, which must be the end of a linked chain.

        If `packs` is True, transfers may be added in the column format instead of as Change objects.
        """
        count = len(self.items)
        before = self._sequence - self.at.row + 1
        while self.at.row < last:
            stop = min(last, self.at.row + EVENTS_PER_SLICE)
            rows = chains.between(self.at.row, stop)
            if self._prefix:
                are_shown = chains.are_shown[self.at.row - chains.first : stop - chains.first]
                rows = BalancedColumns([*compress(cells, are_shown)] for cells in rows.all)
            if packs and len(rows) >= _PACKED_ROWS_MIN and self._are_transfers(rows):
                self.columns.append(self._moves(rows))
                self._packed_count += len(rows)
            else:
                self.items += yield from self._events(rows)
            self.size += sum(map(len, rows["metadata"]))
            self.at = LedgerPosition(stop, self.at.account)
            if stop < last:
                yield
        if self._prefix:
            ends = [chains.end_of(change.sequence - before) for change in self.items[count:]]
            for place, (end, following) in enumerate(pairwise([*ends, 0]), count):
                if end != following and self.items[place].is_linked:
                    self.items[place] = replace(self.items[place], is_linked=False)

    def _are_transfers(self, rows: BalancedColumns) -> bool:
        return {NOTE, EXPIRY}.isdisjoint(rows["flags"]) and self._accounts.rows.get(AUDIT_ACCOUNT, -1) not in rows[
            "debit"
        ]

    def _events(self, columns: BalancedColumns) -> Slices[list[Change]]:
        moves = self._moves(columns).changes()
        audit_row = self._accounts.rows.get(AUDIT_ACCOUNT)
        for move in moves if self._prefix else ():
            for hidden in [name for name in move.balances if not is_shown(name, self._prefix)]:
                del move.balances[hidden]
        if self._are_transfers(columns):
            return moves
        rows = columns.rows()
        events = list[Change | None]()
        expired = [row.ledger_row.target_id for row in rows if row.ledger_row.flags == EXPIRY]
        holds = {hold.row: hold for hold in (yield from self._history.lookup(expired)) if hold} if expired else {}
        for place, (row, move) in enumerate(zip((row.ledger_row for row in rows), moves, strict=True)):
            if row.flags == EXPIRY:
                events.append(replace(move, transfer=self._queries.record_of(holds[row.link], "expired")))
                self.size += len(holds[row.link].metadata)
            elif row.flags != NOTE:
                events.append(self._audit_change(row, move) if row.debit == audit_row else move)
            elif not row.id:
                events.append(self._account_change(row, move))
            # This transaction began before the rows at hand, so read its legs again.
            elif row.link < self.at.row:
                legs = yield from self._history.balanced_rows(row.link, row.row)
                records = [
                    self._queries.record_of(leg.ledger_row, _KINDS[leg.ledger_row.flags & KINDS][1]) for leg in legs
                ]
                events.append(self._transaction(row, move, legs, records))
            else:
                first = bisect_left(columns["row"], row.link)
                records = [leg.transfer for leg in moves[first:place] if leg.transfer is not None]
                events.append(self._transaction(row, move, rows[first:place], records))
        return [event for event in events if event is not None]

    def _end_chain(self) -> None:
        """Clear `is_linked` on the page's last event, because the rest of its chain may be hidden from the reader."""
        if self.items and self.items[-1].is_linked:
            self.items[-1] = replace(self.items[-1], is_linked=False)

    def _opening(self, account: int, details: Details, first_action_time: int, *, is_linked: bool) -> Change:
        now = self._accounts.record(account, details)
        record: AccountRecord = replace(
            now,
            overdraft_limit=self._accounts.first_limit(account),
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

    def _moves(self, rows: BalancedColumns) -> TransferColumns:
        """Build a transfer event for each row. For rows that are not transfers, only sequence and cursor are valid."""
        names = self._accounts.ids
        currencies = self._accounts.currencies
        before = self._sequence - self.at.row + 1
        head = f"{self._lineage}-"
        tail = f"-{self.at.account}"
        return TransferColumns(
            sequence=[row + before for row in rows["row"]],
            cursor=[f"{head}{row + 1}{tail}" for row in rows["row"]],
            kind=[_KINDS[bits & KINDS][0] for bits in rows["flags"]],
            is_linked=_links(rows),
            debit_account=[names[one] for one in rows["debit"]],
            credit_account=[names[one] for one in rows["credit"]],
            currency=[currencies[one] for one in rows["debit"]],
            by=rows["caller"],
            balances=rows.all[-8:],
            **{name: rows[name] for name in _AS_STORED if name not in _OPTIONAL or any(rows[name])},
        )

    def _transaction(
        self, note: LedgerRow, move: Change, legs: Sequence[BalancedRow], records: Sequence[TransferRecord]
    ) -> Change | None:
        whole = transaction_of(note, legs, records, self._prefix)
        if whole is None:
            return None
        return Change(
            move.sequence,
            move.cursor,
            "transaction.made",
            note.timestamp,
            note.caller,
            balances=whole.balances,
            transaction=whole,
        )

    def _account_change(self, note: LedgerRow, move: Change) -> Change | None:
        account_id = self._accounts.ids[note.debit]
        found = note_details(note)
        if not is_shown(account_id, self._prefix):
            return None
        return Change(
            move.sequence,
            move.cursor,
            _NOTE_KINDS[NoteKind(note.code)],
            found.time,
            note.caller,
            account_id=account_id,
            currency=self._accounts.currencies[note.debit],
            overdraft_limit=found.overdraft_limit if note.code == NoteKind.OVERDRAFT_LIMIT else None,
            metadata=decode_metadata(note.metadata) if note.code == NoteKind.METADATA else None,
        )

    def _audit_change(self, row: LedgerRow, move: Change) -> Change | None:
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
