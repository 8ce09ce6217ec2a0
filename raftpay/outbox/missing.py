"""Finds out which entries a recovery has lost. recovery.py decides what becomes of them.

Every step stores its progress in the rows. So any number of processes may take the same step, and may die at it.

A hold that comes back gets its whole timeout again. So each lost request with a timeout gets a further row, of the kind
"expiry", which has the hold's id as its body. That ends the hold at its original time, if it is then still open.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final, NamedTuple

from raftpay import Transaction, Transfer, from_json
from raftpay.model import TIME_MAX
from raftpay.model.fields import leg_id
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, AnyClient, LedgerBinding
from raftpay.outbox.entries import Freeze, OutboxEntry, Request, request_to_send, transfers_in
from raftpay.outbox.records import look_up, look_up_rows
from raftpay.outbox.store import OutboxStore, result_of

PAGE: Final = 1000


class LostEntry(NamedTuple):
    """A row with the request that repeats it, which is None for an expiry.

    needs: the column of that name. booked_at: when it was last carried out, which may have been as a repeat.
    """

    entry: OutboxEntry
    request: Request | None
    needs: int | None
    booked_at: int

    @classmethod
    def of(cls, row: Sequence[object]) -> LostEntry:
        """Read the columns of `statements.LOST_ENTRY`."""
        *fields, as_paid, needs, booked_at = row
        entry = OutboxEntry(*fields)  # type: ignore[arg-type]
        request = None
        if entry.kind != "expiry":
            request = from_json(str(as_paid)) if as_paid else request_to_send(entry)
        return cls(entry, request, needs, booked_at)  # type: ignore[arg-type]

    def leg_ids(self) -> list[str]:
        if isinstance(self.request, Transaction):
            return [leg.id or leg_id(self.request.id, place) for place, leg in enumerate(self.request.legs)]
        return [self.entry.request_id] * len(transfers_in(self.request))


class MissingEntries[Tx]:
    """The rows that are marked as missing from the ledger `ledger_id` in this `lineage`."""

    def __init__(self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], ledger_id: str, lineage: str) -> None:
        self._store = store
        self._binding = binding
        self._ledger_id = ledger_id
        self.lineage = lineage

    async def client_for(self, request: Request | None = None) -> AnyClient:
        """Return a client of this lineage that may send the request."""
        client = self._binding.client_for(request)
        return await self._binding.writer(client, self._ledger_id, self.lineage, deadline_s=DEADLINE_S)

    async def first_time(self) -> int:
        """Return the original time of the first missing row, or TIME_MAX if there is none."""
        ((time,),) = await self._store.run(statements.FIRST_MISSING)
        return TIME_MAX if time is None else int(time)

    async def pages(self, until: int = TIME_MAX) -> AsyncIterator[list[LostEntry]]:
        """Yield the rows up to a time, in the order of the old ledger."""
        after = {"time": 0, "number": 0}
        while rows := await self._store.run(statements.MISSING, **after, until=until, limit=PAGE):
            page = [LostEntry.of(row) for row in rows]
            yield page
            if len(page) < PAGE:
                return
            after = {"time": page[-1].entry.ledger_time, "number": page[-1].entry.number}

    async def times_in_ledger(self, rows: Sequence[LostEntry]) -> dict[int, int]:
        """Return when the ledger has carried out those of these requests that it has, by their rows' numbers."""
        freeze = next((row.request for row in rows if isinstance(row.request, Freeze)), None)
        requests = {row.entry.number: row.request for row in rows}
        records = await look_up_rows(await self.client_for(), requests, await self.client_for(freeze))
        # A freeze keeps its original time if it has come back. A time that is too late only causes another lookup.
        now = (await result_of((await self.client_for()).clock())).time if freeze else 0
        return {
            number: now if isinstance(record.request, Freeze) else record.time for number, record in records.items()
        }

    async def compare(self, rows: Sequence[LostEntry]) -> list[LostEntry]:
        """Unmark the requests that the ledger has, because they survived or are back, and return the other rows."""
        times = await self.times_in_ledger(rows)
        await self.unmark(times)
        absent = [row for row in rows if row.entry.number not in times]
        if expiries := [expiry for row in absent for expiry in _expiries_of(row)]:
            await self._store.run(statements.ADD_EXPIRIES, rows=expiries, lineage=self.lineage)
        return absent

    async def unmark(self, times: dict[int, int]) -> None:
        """Store the time that each row has in this ledger, on which the comparison after the next loss relies."""
        if times:
            await self._store.run(statements.FOUND, rows=list(times.items()), lineage=self.lineage)

    async def has_newest_pruned_entry(self) -> bool:
        """Return whether the newest pruned payment has survived, which shows that the loss began later."""
        for id_, booked_at in await self._store.run(statements.NEWEST_PRUNED):
            for request in (Transfer(id_, "", "", 0), Transaction(id_)):
                (record,) = await look_up(await self.client_for(), [request], DEADLINE_S)
                if record and record.time <= booked_at:
                    return True
        return False


def _expiries_of(row: LostEntry) -> Iterator[tuple[int, str, str]]:
    """Yield the time, the id and the hold of each leg that has set a hold's deadline."""
    for id_, leg in zip(row.leg_ids(), transfers_in(row.request), strict=True):
        if leg.timeout_s:
            yield min(row.booked_at + leg.timeout_s * 10**9, TIME_MAX - 1), id_, leg.target_id or id_
