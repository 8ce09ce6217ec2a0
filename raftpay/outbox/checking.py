"""Compares the outbox's tables with the ledger, while both go on changing.

Each step relies on an order that load cannot upset. An entry is committed before its request is sent, and is answered
only after the ledger has. The table of balances is at a known position, so it is compared for the accounts that no
later event has changed. Any other account gets its next row from that event.
"""

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from typing import Final, Literal

from msgspec import Struct

from raftpay import Account, RaftpayError, TransferFlag, to_datetime
from raftpay.outbox import statements
from raftpay.outbox.balances import AccountChanges, Amounts, BalanceTable, TablePosition, position_of
from raftpay.outbox.binding import LedgerBinding
from raftpay.outbox.entries import Request, transfers_in
from raftpay.outbox.missing import PAGE, LostEntry
from raftpay.outbox.names import with_ids
from raftpay.outbox.records import Recorded, look_up_rows
from raftpay.outbox.store import OutboxStore, result_of
from raftpay.outbox.waiting import WakeSignal

type DifferenceKind = Literal["missing", "paid", "altered", "unrecorded", "balance", "unexplained"]

# A worker takes over the entries of one that has died well within this time.
_RECORDING_S: Final = 30.0
_POLL_S: Final = 0.1
# After a loss, these can come back with another amount, which moves no money.
_RELEASES: Final = int(TransferFlag.VOID_PENDING | TransferFlag.ADJUST)


class Difference(Struct, frozen=True):
    """One point in which the database and the ledger disagree.

    kind: one of these.
        "missing": the entry is done, and the ledger lacks it.
        "paid": the entry is declined, cancelled or lost, and the ledger has carried it out.
        "altered": the ledger has other accounts or amounts under the entry's id.
        "unrecorded": the ledger has carried the entry out, and it has gone on waiting for 30 seconds.
        "balance": the account's row in the table of balances is wrong, missing or surplus.
        "unexplained": no entry has the id of this transfer or transaction, which uses an account of that table.
    id: the id of the request or the account. detail: a sentence that says what was found.
    """

    kind: DifferenceKind
    id: str
    detail: str


class CheckReport(Struct, frozen=True):
    """The result of `check`.

    entry_count: how many entries were compared.
    balances: the balance of each account in the table of balances, as of `ledger_time`. Unless there are differences,
        the payments in them are exactly the done entries whose own `ledger_time` is not later.
    """

    differences: list[Difference]
    entry_count: int
    balances: dict[str, int]
    ledger_time: int


class Checker[Tx]:
    def __init__(
        self,
        store: OutboxStore[Tx],
        binding: LedgerBinding[Tx],
        table: BalanceTable[Tx],
        new_signal: Callable[[], WakeSignal],
    ) -> None:
        self._store = store
        self._binding = binding
        self._table = table
        self._new_signal = new_signal

    async def check(self, since: int) -> CheckReport:
        """`since` is the time from which entries and transfers are compared."""
        while await self._table.update():
            pass
        differences: list[Difference] = []
        balances: dict[str, int] = {}
        position = None
        if rows := await self._store.run(statements.BALANCES_AND_POSITION):
            position = position_of(*rows[0][:3])
            table = {id_: (Amounts(*amounts), status) for _, _, _, id_, *amounts, status in rows if id_ is not None}
            balances = {id_: amounts.balance for id_, (amounts, _) in table.items()}
            differences += await self._wrong_balances(table, position)
        entry_count, unrecorded = 0, []
        async for page in self._entries(since):
            entry_count += len(page)
            records = await look_up_rows(self._binding.client, {row.entry.number: row.request for row in page})
            for row in page:
                if row.entry.state == "waiting" and row.entry.number in records:
                    unrecorded.append(row.entry.number)
                elif difference := _try_difference(row, records.get(row.entry.number)):
                    differences.append(difference)
        differences += await self._still_waiting(unrecorded)
        if position is not None:
            differences += await self._unexplained(position.prefixes, since)
        return CheckReport(differences, entry_count, balances, position.ledger_time if position else 0)

    async def _wrong_balances(self, table: dict[str, tuple[Amounts, str]], position: TablePosition) -> list[Difference]:
        now = await AccountChanges.load(self._binding.client, position.prefixes)
        later = AccountChanges(self._binding.client, position)
        while await later.read():
            pass
        differences = []
        for id_ in sorted((table.keys() | now.amounts.keys()) - later.amounts.keys() - later.statuses.keys()):
            actual = (now.amounts[id_], now.statuses[id_]) if id_ in now.amounts else None
            if table.get(id_) != actual:
                detail = f"The table has {_describe(table.get(id_))}, and the ledger has {_describe(actual)}."
                differences.append(Difference("balance", id_, detail))
        return differences

    async def _entries(self, since: int) -> AsyncIterator[list[LostEntry]]:
        after = 0
        while rows := await self._store.run(statements.TO_CHECK, number=after, since=since, limit=PAGE):
            after, page = rows[-1][0], []
            for row in rows:
                # A row that cannot be read is never sent, and shows in the health.
                with suppress(RaftpayError):
                    page.append(LostEntry.of(row))
            yield page

    async def _still_waiting(self, numbers: Sequence[int]) -> list[Difference]:
        ends_s = time.monotonic() + _RECORDING_S
        rows: Sequence[Sequence[object]] = [[number] for number in numbers]
        while rows := await self._store.run(statements.STILL_WAITING, rows=[[row[0]] for row in rows]):
            if time.monotonic() >= ends_s:
                break
            await result_of(self._new_signal().wait(_POLL_S))
        detail = "The ledger has carried it out, and its entry still waits. Check the outbox's health."
        return [Difference("unrecorded", str(id_), detail) for _, id_ in rows]

    async def _unexplained(self, prefixes: tuple[str, ...], since: int) -> list[Difference]:
        ((first_added_at,),) = await self._store.run(statements.FIRST_ADDED)
        differences = []
        cursor, is_end = f"@{max(since, first_added_at or 0)}", False
        while not is_end:
            page = await result_of(self._binding.client.changes_page(cursor, internal=False, read="linearizable"))
            cursor, is_end = page.cursor, page.is_end
            transfers = {
                transfer.transaction_id or transfer.id: transfer
                for event in page.items
                if (transfer := event.transfer) and event.kind not in ("hold.expired", "hold.continued")
                if transfer.debit_account.startswith(prefixes) or transfer.credit_account.startswith(prefixes)
            }
            known = {row[-1] for row in await self._store.run(statements.FIND_MAKERS, rows=with_ids(transfers))}
            for id_, transfer in transfers.items():
                if id_ not in known:
                    detail = (
                        f"{transfer.by or 'Somebody'} has sent {transfer.amount} from {transfer.debit_account} to "
                        f"{transfer.credit_account} at {to_datetime(transfer.timestamp).isoformat()}."
                    )
                    differences.append(Difference("unexplained", id_, detail))
        return differences


def _describe(row: tuple[Amounts, str] | None) -> str:
    if row is None:
        return "no such account"
    (currency, balance, debits_pending, credits_pending), status = row
    return f"{balance} in {currency} ({debits_pending} pending out, {credits_pending} pending in, {status})"


def _try_difference(row: LostEntry, record: Recorded | None) -> Difference | None:
    entry = row.entry
    assert row.request is not None
    if entry.state != "done":
        # Another request may have the id, and an account may have been opened since.
        if record is None or isinstance(row.request, Account) or not _is_same(row.request, record.request):
            return None
        return Difference("paid", entry.request_id, f"The entry is {entry.state}, and the ledger has carried it out.")
    if record is None:
        return Difference("missing", entry.request_id, "The entry is done, and the ledger lacks it.")
    has_releases = any(int(leg.flags) & _RELEASES for leg in transfers_in(row.request))
    if _is_same(row.request, record.request) and (has_releases or entry.amount in (None, record.amount)):
        return None
    return Difference("altered", entry.request_id, "The ledger has other accounts or amounts under this id.")


def _is_same(sent: Request, recorded: Request) -> bool:
    """Compare what the request has named. A reversal may have named no legs."""
    if isinstance(sent, Account):
        return isinstance(recorded, Account) and sent.currency == recorded.currency
    legs, recorded_legs = transfers_in(sent), transfers_in(recorded)
    return len(legs) in (0, len(recorded_legs)) and all(
        leg.debit_account in ("", other.debit_account)
        and leg.credit_account in ("", other.credit_account)
        and (leg.amount in (None, other.amount) or bool(int(leg.flags) & _RELEASES))
        for leg, other in zip(legs, recorded_legs, strict=False)
    )
