"""The ledger's events in their one order: its rows, with each account at the place where it was opened.

Events are made on demand, from the same rows that queries read, so they cost a payment nothing.

Accounts from before command version 4 have no recorded place. Such an account comes before the first row that proves it
was there: one that names it or a later account, or one that is younger if the account was not imported. No later
command can change that. Those that no row proves come at the switch to version 4.
"""

import re
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftpay.ledger.books import Books
from raftpay.ledger.history import History
from raftpay.ledger.queries import Queries
from raftpay.ledger.records import AccountRecord, BalanceRecord, Change, ChangePage, PendingStatus
from raftpay.ledger.row import Movement
from raftpay.ledger.sealed import BalancedRow
from raftpay.ledger.slices import Slices
from raftpay.ledger.transfers import EXPIRY, KINDS, PENDING, POST, REVERSAL, VOID
from raftpay.ledger.types import ACTS, AccountFlag, TransferFlag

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
_ACT_KINDS: Final = {
    "freeze": "account.frozen",
    "unfreeze": "account.unfrozen",
    "set_overdraft_limit": "account.limit_set",
}
# The reference of an act. Only the caller without a name has spaces.
_ACT: Final = re.compile(r"(?:a program on this machine|(?P<by>\S+)) (?P<what>.*)")
# The ledger's own accounts begin like this, and belong to no token.
_OWN: Final = "raftpay "


class Position(NamedTuple):
    """A place between two events: the next row, and the next account."""

    row: int
    account: int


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
    def end(self) -> Position | None:
        return self.extent

    def has(self, position: Position) -> bool:
        return self.start.row <= position.row <= self.extent.row and position.account <= self.extent.account

    def is_end(self, position: Position) -> bool:
        return position.row == self.extent.row and not self._is_account_next(position, ())

    def page(self, at: Position, *, limit: int, timeline: str, prefix: str = "") -> Slices[ChangePage]:
        """The events from this position on. timeline: what cursors begin with. prefix: of the accounts to show."""
        page = _Page(self._books, self._queries, at, timeline=timeline, prefix=prefix)
        chains: deque[list[BalancedRow]] = deque()
        holds: dict[int, Movement] = {}
        last = sum(at) + EVENTS_PER_PAGE_MAX
        while len(page.items) < min(limit, ITEMS_PER_PAGE_MAX) and sum(page.at) < last and not self.is_end(page.at):
            if not chains and page.at.row < self.extent.row:
                chains = yield from self._chains(page.at.row, limit)
                holds = yield from self._expired(chains)
            elif self._is_account_next(page.at, chains[0] if chains else ()):
                yield from page.add_accounts()
            else:
                yield from page.add_rows(chains.popleft(), holds)
        return ChangePage(page.items, page.cursor, self.is_end(page.at))

    def _chains(self, first: int, count: int) -> Slices[deque[list[BalancedRow]]]:
        """Some rows from this one on, as whole chains. Most chains are a single row."""
        chains: deque[list[BalancedRow]] = deque()
        chain: list[BalancedRow] = []
        while not chains:
            yield
            last = min(first + (EVENTS_PER_SLICE if chain else min(count, EVENTS_PER_SLICE)), self.extent.row)
            assert first < last, "the ledger has only whole chains"
            for row in self._history.balanced_rows(first, last):
                chain.append(row)
                if not row.movement.flags & _LINKED:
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
        if not chain or (account and accounts.flags[account - 1] & _LINKED):
            return True
        is_dated = not accounts.flags[account] & _IMPORTED_ACCOUNT and not accounts.ids[account].startswith(_OWN)
        for row in chain:
            named, time = max(row.movement.debit, row.movement.credit), row.movement.timestamp
            if accounts.ids[row.movement.debit] == ACTS:
                act = act_of(row.movement)
                named, time = max(named, accounts.rows.get(act.account_id, 0)), act.time
            if account <= named or (is_dated and accounts.created_at[account] < time):
                return True
        return False


def act_of(row: Movement) -> Change:
    """The event of a row of the record of acts, without its place. Its id has its real time."""
    said = _ACT.fullmatch(row.reference)
    assert said is not None, row.reference
    change = Change(0, "", "admin.acted", int(row.id.partition(" ")[2]), said["by"] or "", act=said["what"])
    verb, *rest = change.act.split(" ")
    if verb not in _ACT_KINDS:
        return change
    limit = int(rest[1]) if rest[1:] else None
    return replace(change, kind=_ACT_KINDS[verb], account_id=rest[0], overdraft_limit=limit, act="")


class _Page:
    """A page being filled. at: after the last event, shown or not."""

    def __init__(self, books: Books, queries: Queries, at: Position, *, timeline: str, prefix: str) -> None:
        self._accounts, self._queries, self._first_row = books.accounts, queries, books.transfers.first_number
        self._timeline, self._prefix = timeline, prefix
        self.at = at
        self.items: list[Change] = []

    @property
    def cursor(self) -> str:
        return f"{self._timeline}{self.at.row}-{self.at.account}"

    @property
    def _sequence(self) -> int:
        return self.at.row - self._first_row + self.at.account

    def _shows(self, account_id: str) -> bool:
        return not self._prefix or (account_id.startswith(self._prefix) and not account_id.startswith(_OWN))

    def add_accounts(self) -> Slices[None]:
        """Adds the next account, and the rest of its chain."""
        accounts, is_linked = self._accounts, True
        while is_linked:
            account = self.at.account
            self.at, is_linked = Position(self.at.row, account + 1), bool(accounts.flags[account] & _LINKED)
            if self._shows(accounts.ids[account]):
                self.items.append(self._opening(account, is_linked=is_linked))
            if not self.at.account % EVENTS_PER_SLICE:
                yield
        self._end_chain()

    def add_rows(self, chain: Sequence[BalancedRow], holds: dict[int, Movement]) -> Slices[None]:
        for count, row in enumerate(chain, 1):
            self.at = Position(self.at.row + 1, self.at.account)
            if (change := self._change(row, holds)) is not None:
                self.items.append(change)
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
        )
        return Change(
            self._sequence,
            self.cursor,
            "account.opened",
            now.created_at,
            balances={now.id: BalanceRecord(now.created_at, 0, 0, 0, 0)},
            is_linked=is_linked,
            account_id=now.id,
            account=record,
        )

    def _change(self, row: BalancedRow, holds: dict[int, Movement]) -> Change | None:
        movement, ids = row.movement, self._accounts.ids
        if ids[movement.debit] == ACTS:
            act = act_of(movement)
            return replace(act, sequence=self._sequence, cursor=self.cursor) if self._shows(act.account_id) else None
        balances = {
            account_id: BalanceRecord(movement.timestamp, *after, movement.id)
            for account_id, after in ((ids[movement.debit], row.debit), (ids[movement.credit], row.credit))
            if self._shows(account_id)
        }
        if not balances:
            return None
        kind, status = _KINDS[movement.flags & KINDS]
        transfer = self._queries.record_of(holds[movement.link] if movement.flags == EXPIRY else movement)
        return Change(
            self._sequence,
            self.cursor,
            kind,
            movement.timestamp,
            transfer=replace(transfer, pending_status=status) if status else transfer,
            balances=balances,
            is_linked=bool(movement.flags & _LINKED),
        )
