"""The ledger's events in their one order: its rows, with each account at the place where it was opened.

Events are made on demand, from the same rows that queries read, so they cost a payment nothing.

Accounts from before command version 4 have no recorded place. Such an account comes before the first row that proves it
was there: one that names it or a later account, or one that is younger if the account was not imported. No later
command can change that. Those that no row proves come at the switch to version 4.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftpay.ledger.books import Books
from raftpay.ledger.cursors import Lineages, Position
from raftpay.ledger.history import History
from raftpay.ledger.metadata import pairs_of
from raftpay.ledger.notes import NoteKind, details
from raftpay.ledger.queries import METADATA_PER_PAGE_MAX, OWN, Queries, is_shown, transaction_of
from raftpay.ledger.records import AccountRecord, BalanceRecord, Change, ChangePage, PendingStatus
from raftpay.ledger.row import Movement
from raftpay.ledger.sealed import BalancedRow
from raftpay.ledger.slices import Slices
from raftpay.ledger.transfers import EXPIRY, KINDS, NOTE, PENDING, POST, REVERSAL, VOID
from raftpay.ledger.types import ACTS, LOCAL_CALLER, TIME_MAX, AccountFlag, TransferFlag

# The work of a slice, and of a page of which its reader may see little.
EVENTS_PER_SLICE: Final = 128
EVENTS_PER_PAGE_MAX: Final = 16_384
ITEMS_PER_PAGE_MAX: Final = 2048

_LINKED: Final = int(TransferFlag.LINKED)
_IMPORTED_ACCOUNT: Final = int(AccountFlag.IMPORTED)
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
_VERBS: Final = {
    "freeze": NoteKind.FREEZE,
    "unfreeze": NoteKind.UNFREEZE,
    "set_overdraft_limit": NoteKind.OVERDRAFT_LIMIT,
}
# The one name with spaces.
_NAMELESS: Final = "a program on this machine "


class RecordedAct(NamedTuple):
    """An entry of the record of acts (acts.py)."""

    time: int
    by: str
    what: str

    @classmethod
    def of(cls, id_: str, reference: str) -> "RecordedAct":
        by, _, what = reference.replace(_NAMELESS, f"{LOCAL_CALLER} ", 1).partition(" ")
        return cls(int(id_.partition(" ")[2]), by, what)

    @property
    def account_id(self) -> str:
        """That it froze, unfroze or limited; "" for other acts."""
        words = self.what.split(" ")
        return words[1] if words[0] in _VERBS else ""


class Changes:
    """Holds nothing but the books and the ways to read them."""

    def __init__(self, books: Books, history: History, queries: Queries) -> None:
        self._books, self._history, self._queries = books, history, queries
        self.start = Position(books.transfers.first_number, 0)

    @property
    def extent(self) -> Position:
        """After all rows and accounts."""
        return Position(len(self._books.transfers), len(self._books.accounts))

    @property
    def _switch(self) -> Position | None:
        return None if self._books.switch is None else Position(*self._books.switch)

    @property
    def end(self) -> Position | None:
        """After the last event. None if that is not known, because old accounts may lack a place yet."""
        return self.extent if self._switch is not None or not self._books.accounts else None

    def before(self, time: int) -> Slices[Position]:
        """A position shortly before the events of this time; the start if that is in the old history."""
        row, _ = yield from self._history.rows_between(time, TIME_MAX)
        if row > self.start.row:
            # Notes and acts are dated like the row before them, and may be younger.
            (last,) = yield from self._history.balanced_rows(row - 1, row)
            row, _ = yield from self._history.rows_between(last.movement.timestamp, TIME_MAX)
        if self._switch is None or row <= self._switch.row:
            return self.start
        return Position(row, bisect_left(self._books.accounts.first_rows, row, self._switch.account))

    def has(self, position: Position) -> bool:
        return self.start.row <= position.row <= self.extent.row and position.account <= self.extent.account

    def is_end(self, position: Position) -> bool:
        return position.row == self.extent.row and not self._is_account_next(position, ())

    def page(
        self, at: Position, *, limit: int, lineages: Lineages, prefix: str = "", since: int = 0
    ) -> Slices[ChangePage]:
        """The events from this position on, all of one lineage. prefix: of the accounts to show.

        since: skip those before the first one of this time. While there is none, the page's cursor ends with it.
        """
        lineage, end = lineages.after(sum(at))
        page = _Page(self, at, timeline=f"{lineage}-", prefix=prefix)
        chains: deque[list[BalancedRow]] = deque()
        holds: dict[int, Movement] = {}
        limit, last = min(limit, ITEMS_PER_PAGE_MAX), sum(at) + EVENTS_PER_PAGE_MAX
        while len(page.items) < limit and sum(page.at) < last and page.size < METADATA_PER_PAGE_MAX:
            if self.is_end(page.at) or page.at == end:
                break
            if not chains and page.at.row < self.extent.row:
                chains = yield from self._chains(page.at.row, limit)
                holds = yield from self._expired(chains)
            elif self._is_account_next(page.at, chains[0] if chains else ()):
                yield from page.add_accounts()
            else:
                yield from page.add_rows(chains.popleft(), holds)
            if since and page.items and page.items[-1].time >= since:
                since = 0
            elif since:
                page.items.clear()
        cursor = lineages.cursor_at(page.at)
        return ChangePage(page.items, f"{cursor}@{since}" if since else cursor, self.is_end(page.at))

    def _chains(self, first: int, count: int) -> Slices[deque[list[BalancedRow]]]:
        """Some rows from this one on, as whole chains. Most chains are a single row."""
        chains: deque[list[BalancedRow]] = deque()
        chain: list[BalancedRow] = []
        while not chains:
            yield
            last = min(first + (EVENTS_PER_SLICE if chain else min(count, EVENTS_PER_SLICE)), self.extent.row)
            assert first < last, "the ledger has only whole chains"
            for row in (yield from self._history.balanced_rows(first, last)):
                chain.append(row)
                if not _is_linked(row.movement):
                    chains.append(chain)
                    chain = []
            first = last
        return chains

    def _expired(self, chains: deque[list[BalancedRow]]) -> Slices[dict[int, Movement]]:
        """The holds that expire in these rows, by their own rows."""
        ids = [chain[0].movement.target_id for chain in chains if chain[0].movement.flags == EXPIRY]
        found = (yield from self._history.lookup(ids)) if ids else []
        return {hold.row: hold for hold in found if hold is not None}

    def _is_account_next(self, at: Position, chain: Sequence[BalancedRow]) -> bool:
        """chain: the next rows; none at the end."""
        accounts, account = self._books.accounts, at.account
        if account == len(accounts):
            return False
        if self._switch is not None and at.row >= self._switch.row:
            return accounts.first_rows[account] <= at.row
        if self._switch is not None and account >= self._switch.account:
            return False
        if account and accounts.flags[account - 1] & _LINKED:
            return True
        is_dated = not accounts.flags[account] & _IMPORTED_ACCOUNT and not accounts.ids[account].startswith(OWN)
        for row in chain:
            named, time = max(row.movement.debit, row.movement.credit), row.movement.timestamp
            if accounts.ids[row.movement.debit] == ACTS:
                act = RecordedAct.of(row.movement.id, row.movement.reference)
                named, time = max(named, accounts.rows.get(act.account_id, 0)), act.time
            if account <= named or (is_dated and accounts.created_at[account] < time):
                return True
        return False


def _is_linked(row: Movement) -> bool:
    """Whether the next row belongs with it. The note of a transaction follows its last leg."""
    return bool(row.flags & _LINKED or (row.transaction_id and row.flags != NOTE))


class _Page:
    """A page being filled. at: after the last event, shown or not. size: the characters of metadata in it."""

    def __init__(self, changes: Changes, at: Position, *, timeline: str, prefix: str) -> None:
        self._accounts, self._history, self._queries = changes._books.accounts, changes._history, changes._queries
        self._first_row, self._timeline, self._prefix = changes.start.row, timeline, prefix
        self._changes = changes
        self.at, self.size = at, 0
        self.items: list[Change] = []

    @property
    def cursor(self) -> str:
        return f"{self._timeline}{self.at.row}-{self.at.account}"

    @property
    def _sequence(self) -> int:
        return self.at.row - self._first_row + self.at.account

    def add_accounts(self) -> Slices[None]:
        """Adds the next account, and the rest of its chain."""
        accounts, is_linked = self._accounts, True
        while is_linked:
            account = self.at.account
            self.at, is_linked = Position(self.at.row, account + 1), bool(accounts.flags[account] & _LINKED)
            if is_shown(accounts.ids[account], self._prefix):
                self.items.append(self._opening(account, is_linked=is_linked))
                self.size += len(accounts.first_metadata[account])
            if not self.at.account % EVENTS_PER_SLICE:
                yield
        self._end_chain()

    def add_rows(self, chain: Sequence[BalancedRow], holds: dict[int, Movement]) -> Slices[None]:
        for count, row in enumerate(chain, 1):
            movement = row.movement
            self.at = Position(self.at.row + 1, self.at.account)
            if movement.flags == NOTE:
                change = (yield from self._transaction(movement, chain)) if movement.id else self._alteration(movement)
            elif self._accounts.ids[movement.debit] == ACTS:
                change = self._act(movement)
            else:
                movement = holds[movement.link] if movement.flags == EXPIRY else movement
                change = self._move(row, movement)
            if change is not None:
                self.items.append(change)
                self.size += len(movement.metadata)
            if not count % EVENTS_PER_SLICE:
                yield
        self._end_chain()

    def _end_chain(self) -> None:
        """A reader that is not shown the last event of a chain must not wait for it."""
        if self.items and self.items[-1].is_linked:
            self.items[-1] = replace(self.items[-1], is_linked=False)

    def _opening(self, account: int, *, is_linked: bool) -> Change:
        now = self._accounts.record(account)
        record: AccountRecord = replace(
            now,
            overdraft_limit=self._accounts.first_limit(account),
            status="closed" if now.flags & AccountFlag.CLOSED else "open",
            debits_pending=0,
            debits_posted=0,
            credits_pending=0,
            credits_posted=0,
            metadata=pairs_of(self._accounts.first_metadata[account]),
        )
        return Change(
            self._sequence,
            self.cursor,
            "account.opened",
            now.created_at,
            now.by,
            balances={now.id: BalanceRecord(now.created_at, 0, 0, 0, 0)},
            is_linked=is_linked,
            account_id=now.id,
            account=record,
            currency=now.currency,
        )

    def _move(self, row: BalancedRow, shown: Movement) -> Change | None:
        """shown: the row itself, or the hold that expires in it."""
        movement, ids = row.movement, self._accounts.ids
        balances = {
            account_id: BalanceRecord(movement.timestamp, *after, movement.id)
            for account_id, after in ((ids[movement.debit], row.debit), (ids[movement.credit], row.credit))
            if is_shown(account_id, self._prefix)
        }
        if not balances:
            return None
        kind, status = _KINDS[movement.flags & KINDS]
        transfer = self._queries.record_of(shown, status)
        return Change(
            self._sequence,
            self.cursor,
            kind,
            movement.timestamp,
            movement.caller,
            transfer,
            balances,
            _is_linked(movement),
        )

    def _transaction(self, note: Movement, chain: Sequence[BalancedRow]) -> Slices[Change | None]:
        legs = chain[:-1]
        if chain[0].movement.row != note.link:  # The reader has resumed between two legs.
            legs = yield from self._history.balanced_rows(note.link, note.row)
        records = [self._queries.record_of(leg.movement, _KINDS[leg.movement.flags & KINDS][1]) for leg in legs]
        whole = transaction_of(note, legs, records, self._prefix)
        if whole is None:
            return None
        return Change(
            self._sequence,
            self.cursor,
            "transaction.made",
            note.timestamp,
            note.caller,
            balances=whole.balances,
            transaction=whole,
        )

    def _alteration(self, note: Movement) -> Change | None:
        account_id, found = self._accounts.ids[note.debit], details(note)
        if not is_shown(account_id, self._prefix):
            return None
        return Change(
            self._sequence,
            self.cursor,
            _NOTE_KINDS[NoteKind(note.code)],
            found.time,
            note.caller,
            account_id=account_id,
            currency=self._accounts.currencies[note.debit],
            overdraft_limit=found.overdraft_limit if note.code == NoteKind.OVERDRAFT_LIMIT else None,
            metadata=pairs_of(note.metadata) if note.code == NoteKind.METADATA else None,
        )

    def _act(self, row: Movement) -> Change | None:
        act = RecordedAct.of(row.id, row.reference)
        change = Change(self._sequence, self.cursor, "admin.acted", act.time, act.by, act=act.what)
        # Since the switch, a note has said the same.
        switch = self._changes._switch
        if not act.account_id or (switch is not None and row.row >= switch.row):
            return None if self._prefix else change
        verb, account_id, *limit = act.what.split(" ")
        if not is_shown(account_id, self._prefix):
            return None
        currency, value = self._accounts.currencies[self._accounts.rows[account_id]], int(limit[0]) if limit else None
        kind = _NOTE_KINDS[_VERBS[verb]]
        return replace(change, kind=kind, account_id=account_id, currency=currency, overdraft_limit=value, act="")
