"""Keeps the table of balances, for the accounts whose ids begin with one of the application's prefixes.

The table and its position in the ledger's events change in one transaction, so it always shows the ledger at one
instant. Each event has the balances after it, so only the latest for an account is written, and no event is stored.

The table is loaded from a listing of the accounts: at first, for a new prefix, and after a loss. The events since the
listing began then bring every account to the same instant.
"""

import logging
from collections.abc import Collection, Iterable
from itertools import batched
from typing import Final, NamedTuple

import msgspec

from raftpay import AccountRecord, AccountsQuery, BalanceRecord, Change, CursorLost
from raftpay.model.change_feed import order_of
from raftpay.model.fields import is_id
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, AnyClient, LedgerBinding
from raftpay.outbox.entries import OutboxError
from raftpay.outbox.recording import error_text, is_outage
from raftpay.outbox.store import OutboxStore, json_text, log, result_of

_PAGE: Final = 1000
# A worker reads at most this many pages of events before it writes, and turns to its other work.
_PAGES_AT_ONCE: Final = 10
# Each later payment has a time that is less than this far in the past.
_RECENT_NS: Final = 10 * 10**9
# No other kind of event can open, freeze, close or reopen an account.
_KEEP_THE_STATUS: Final = ("transfer.made", "transfer.reversed", "transaction.made")


class Amounts(NamedTuple):
    currency: str
    balance: int
    debits_pending: int
    credits_pending: int

    @classmethod
    def of(cls, currency: str, record: AccountRecord | BalanceRecord) -> Amounts:
        return cls(currency, record.balance, record.debits_pending, record.credits_pending)


class TablePosition(NamedTuple):
    """The row of raftpay_position. `ledger_time` is the time up to which the table has every transfer."""

    prefixes: tuple[str, ...]
    cursor: str
    ledger_time: int


class AccountChanges:
    """What has happened to the accounts with these prefixes since a position, or their whole state after `load`."""

    def __init__(self, client: AnyClient, position: TablePosition) -> None:
        self._client = client
        self.position = position
        self.amounts: dict[str, Amounts] = {}
        self.statuses: dict[str, str] = {}

    @classmethod
    async def load(cls, client: AnyClient, prefixes: tuple[str, ...]) -> AccountChanges:
        """Return all accounts as of one instant, without reading the ledger's history."""
        end = await result_of(client.changes_page("end", read="linearizable", deadline_s=DEADLINE_S))
        changes = cls(client, TablePosition(prefixes, end.cursor, 0))
        for prefix in prefixes:
            cursor = ""
            while True:
                query = AccountsQuery(prefix, limit=_PAGE, cursor=cursor)
                page = await result_of(client.list_accounts(query, read="linearizable"))
                changes.amounts |= {account.id: Amounts.of(account.currency, account) for account in page.items}
                changes.statuses |= {account.id: account.status for account in page.items}
                if not (cursor := page.cursor):
                    break
        while await changes.read():
            pass
        await changes._find_time()
        return changes

    async def _find_time(self) -> None:
        """Raise the position's time to that of its last event, which may have come before the listing began."""
        time = (await result_of(self._client.clock())).time - _RECENT_NS
        cursor = f"@{time}"
        while order_of(cursor) < order_of(self.position.cursor):
            page = await result_of(self._client.changes_page(cursor, read="linearizable", deadline_s=DEADLINE_S))
            events = [event for event in page.items if order_of(event.cursor) <= order_of(self.position.cursor)]
            time, cursor = max([time, *map(_time_reached, events)]), page.cursor
            if page.is_end:
                break
        self.position = self.position._replace(ledger_time=max(self.position.ledger_time, time))

    async def read(self) -> bool:
        """Take in the next page of events, and return whether more are ready. Raises CursorLost after a loss."""
        prefixes, cursor, time = self.position
        page = await result_of(self._client.changes_page(cursor, read="linearizable", deadline_s=DEADLINE_S))
        doubtful = set[str]()
        for event in page.items:
            time = max(time, _time_reached(event))
            for id_, record in event.balances.items():
                if id_.startswith(prefixes) and event.kind != "transaction.made":
                    self.amounts[id_] = Amounts.of(_currency_of(event), record)
            if event.kind not in _KEEP_THE_STATUS:
                doubtful.update(id_ for id_ in (*event.balances, event.account_id) if id_.startswith(prefixes))
        for ids in batched(doubtful, _PAGE, strict=False):
            accounts = await result_of(self._client.lookup_accounts(ids, read="linearizable", deadline_s=DEADLINE_S))
            self.statuses |= {account.id: account.status for account in accounts if account}
        self.position = TablePosition(prefixes, page.cursor, time)
        return not page.is_end


def _time_reached(event: Change) -> int:
    """A transfer can have the time of an expiry that comes before it."""
    return event.time - (event.kind == "hold.expired")


def _currency_of(event: Change) -> str:
    record = event.transfer or event.account
    return record.currency if record else event.currency


def check_prefixes(prefixes: Collection[str], argument: str) -> tuple[str, ...]:
    if isinstance(prefixes, str) or not all(isinstance(prefix, str) and is_id(prefix or "all") for prefix in prefixes):
        raise OutboxError(f"{argument}: found {prefixes!r:.200}, expected a list of prefixes, such as ['sellers:']")
    if starred := [prefix for prefix in prefixes if prefix.endswith("*")]:
        raise OutboxError(f"{argument}: found {starred[0]!r}, expected the start of the accounts' ids without a *")
    return tuple(sorted(set(prefixes)))


class BalanceTable[Tx]:
    """`prefixes` are those of this process. The table also keeps any that another process has asked for."""

    def __init__(self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], prefixes: Collection[str]) -> None:
        self._store = store
        self._binding = binding
        self.prefixes = check_prefixes(prefixes, "balances")

    async def try_position(self) -> TablePosition | None:
        rows = await self._store.run(statements.POSITION)
        return position_of(*rows[0]) if rows else None

    async def try_update(self, known_error: str) -> bool:
        """Do what `update` does, but record an error for the health instead of raising it. Payments must go on."""
        has_more, error = False, ""
        try:
            has_more = await self.update()
        except Exception as failure:
            if is_outage(failure):
                raise
            error = f"The table of balances is out of date. {error_text(failure)}"
        if error != known_error:
            log.log(logging.ERROR if error else logging.INFO, "%s", error or "the table of balances is kept again")
            await self._store.run(statements.NOTE_BALANCES_ERROR, error=error or None)
        return has_more

    async def update(self) -> bool:
        """Bring the table closer to the ledger, and return whether more events are ready."""
        if not self.prefixes:
            return False
        old = await self.try_position()
        prefixes = tuple(sorted({*self.prefixes, *(old.prefixes if old else ())}))
        if old is not None and old.prefixes == prefixes:
            changes = AccountChanges(self._binding.client, old)
            try:
                page_count = 1
                while (has_more := await changes.read()) and page_count < _PAGES_AT_ONCE:
                    page_count += 1
            except CursorLost:
                log.warning("the ledger has lost events, so the table of balances is loaded again")
            else:
                if changes.position != old:
                    await self._write(old, changes, is_whole=False)
                return has_more
        # A cursor is also lost on another ledger, whose balances must not get into the table.
        await self._binding.describe((await self._binding.state()).ledger_id)
        await self._write(old, await AccountChanges.load(self._binding.client, prefixes), is_whole=True)
        return False

    async def _write(self, old: TablePosition | None, changes: AccountChanges, *, is_whole: bool) -> None:
        prefixes, cursor, time = changes.position
        before = {"old_cursor": old.cursor if old else "", "old_prefixes": json_text(old.prefixes if old else [])}
        async with self._store.transaction() as tx:
            values = {"prefixes": json_text(prefixes), "cursor": cursor, "time": time}
            # If another worker has moved the position, that one has written these changes.
            if not await self._store.execute(tx, statements.MOVE_POSITION, **values, **before):
                return
            if is_whole:
                await self._store.execute(tx, statements.CLEAR_BALANCES)
            rows = ((id_, *amounts, changes.statuses.get(id_, "open")) for id_, amounts in changes.amounts.items())
            await self._execute_for(tx, statements.PUT_BALANCES, rows)
            if not is_whole:
                await self._execute_for(tx, statements.PUT_STATUSES, changes.statuses.items())

    async def _execute_for(self, tx: Tx, statement: str, rows: Iterable[tuple[object, ...]]) -> None:
        for page in batched(rows, _PAGE, strict=False):
            await self._store.execute(tx, statement, rows=page)

    async def try_forget(self, prefix: str) -> bool:
        """Stop keeping a prefix that this process lacks. The next worker loads the table with the others again."""
        position = await self.try_position()
        if position is None or prefix not in position.prefixes or prefix in self.prefixes:
            return False
        async with self._store.transaction() as tx:
            await self._store.execute(tx, statements.CLEAR_POSITION)
            await self._store.execute(tx, statements.NOTE_BALANCES_ERROR, error=None)
            await self._store.execute(tx, statements.DELETE_BALANCES, prefix=prefix)
        return True


def position_of(prefixes_json: str, cursor: str, ledger_time: int) -> TablePosition:
    return TablePosition(msgspec.json.decode(prefixes_json, type=tuple[str, ...]), cursor, ledger_time)
