"""Finds out which entries a recovery has lost, and repeats them or gives them up. recovery.py decides which.

Every step reads a page of rows at a time, and stores its progress in them. So any number of processes may take the same
step, and may die at it.
"""

import time
from collections.abc import AsyncIterator, Callable, Sequence
from itertools import batched, groupby
from typing import Any, Final

from msgspec.structs import replace

from raftpay import Account, AccountRecord, RaftpayError, Transaction, Transfer, from_json
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, LedgerBinding
from raftpay.outbox.entries import Freeze, OutboxEntry, OutboxError, Request, transfers_in
from raftpay.outbox.sending import create_all
from raftpay.outbox.store import OutboxStore, log, result_of

_PAGE: Final = 1000
_REFUSALS_SHOWN: Final = 10
_LOOKUPS: Final[dict[type, str]] = {
    Account: "lookup_accounts",
    Freeze: "lookup_accounts",
    Transfer: "lookup_transfers",
    Transaction: "lookup_transactions",
}


class MissingEntries[Tx]:
    """The rows that are marked as missing from the ledger `ledger_id` in this `lineage`."""

    def __init__(self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], ledger_id: str, lineage: str) -> None:
        self._store = store
        self._binding = binding
        self._ledger_id = ledger_id
        self._lineage = lineage

    async def pages(self) -> AsyncIterator[list[tuple[OutboxEntry, Request]]]:
        """Yield the entries in the order of the old ledger, each with the request that repeats it."""
        after = {"time": 0, "number": 0}
        while rows := await self._store.run(statements.MISSING, **after, limit=_PAGE):
            page = [(OutboxEntry(*fields), as_paid) for *fields, as_paid in rows]
            yield [(entry, from_json(as_paid) if as_paid else entry.request) for entry, as_paid in page]
            after = {"time": page[-1][0].ledger_time, "number": page[-1][0].number}

    async def compare(self) -> None:
        """Look each entry up, and unmark those that the ledger has: they survived, or `reconcile` brought them back."""
        async for page in self.pages():
            times = await self._look_up([request for _, request in page])
            await self._unmark([(entry.number, at) for (entry, _), at in zip(page, times, strict=True) if at])

    async def _look_up(self, requests: Sequence[Request]) -> list[int | None]:
        """Return the time at which the ledger carried out each request, or None if it lacks the request."""
        times: list[int | None] = [None] * len(requests)
        for kind, method in _LOOKUPS.items():
            places = [place for place, request in enumerate(requests) if type(request) is kind]
            if not places:
                continue
            client = self._binding.require_controller() if kind is Freeze else self._binding.client
            reader = await self._binding.writer(client, self._ledger_id, self._lineage, deadline_s=DEADLINE_S)
            ids = [requests[place].id for place in places]
            records = await result_of(getattr(reader, method)(ids, read="linearizable"))
            for place, record in zip(places, records, strict=True):
                times[place] = None if record is None else _time_of(requests[place], record)
        return times

    async def _unmark(self, times: Sequence[tuple[int, int]]) -> None:
        """Store the time that each entry has in this ledger, on which the comparison after the next loss relies."""
        if times:
            await self._store.run(statements.FOUND, rows=times, lineage=self._lineage)

    async def repeat(self, *, is_open: bool, is_asked: bool) -> list[str]:
        """Send the entries again, without their handlers. Return why the first few of them are not back.

        `is_open` says that the ledger takes repeats, whose refusal spends no id. `is_asked` says that a person has
        called `resolve_loss`.
        """
        # An entry that was answered on a retry has the time of that retry, which may be after that of a payment that
        # used its money. So go round again for as long as that helps.
        while True:
            refusals: list[str] = []
            has_progress = False
            async for page in self.pages():
                for _, run in groupby(page, key=lambda row: row[0].number if row[0].kind == "freeze" else type(row[1])):
                    entries, requests = zip(*run, strict=True)
                    first = requests[0]
                    if isinstance(first, Freeze) and not first.frozen and not is_asked:
                        refusals.append(f"the unfreezing of {first.id}: somebody may have frozen the account since")
                        continue
                    client = self._binding.require_controller() if isinstance(first, Freeze) else self._binding.client
                    writer = await self._binding.writer(
                        client, self._ledger_id, self._lineage, deadline_s=DEADLINE_S, repeats=is_open
                    )
                    answers = list(zip(entries, await create_all(writer, requests, DEADLINE_S), strict=True))
                    await self._unmark([(entry.number, outcome.timestamp) for entry, outcome in answers if outcome])
                    has_progress |= any(outcome for _, outcome in answers)
                    refusals += [f"{e.request_id}: {outcome.result.wire_name}" for e, outcome in answers if not outcome]
                del refusals[_REFUSALS_SHOWN:]
            if not (refusals and has_progress):
                return refusals

    async def give_up(
        self, names: Sequence[str], recorded: Sequence[str], on_lost: Callable[[Tx, OutboxEntry], object] | None
    ) -> None:
        """Give up the missing or waiting entries that have these names, and the entries that need them.

        Raises OutboxError, and changes nothing, if one of `names` matches no entry. The names in `recorded` come from
        the ledger, and may concern other senders.
        """
        if not (names or recorded):
            return
        waiting, done = await self._choose(names, recorded)
        # The waiting ones go first, because a worker ends the pause as soon as nothing is missing.
        for part in batched(waiting, _PAGE, strict=False):
            await self._store.run(statements.GIVE_UP_WAITING, rows=[[entry.number] for entry in part])
        for entry in done:
            async with self._store.transaction() as tx:
                if await self._store.execute(tx, statements.GIVE_UP_DONE, number=entry.number) and on_lost:
                    await result_of(on_lost(tx, replace(entry, state="lost")))
                    await self._store.execute(tx, statements.PROBE)
            log.error("entry %d (%s) was done, and is now lost for good", entry.number, entry.request_id)

    async def _choose(
        self, names: Sequence[str], recorded: Sequence[str]
    ) -> tuple[list[OutboxEntry], list[OutboxEntry]]:
        """Return the waiting and the done entries that are to be given up."""
        patterns = _Patterns([*names, *recorded])
        unused = set(names)
        gone = set[int]()
        waiting: list[OutboxEntry] = []
        done: list[OutboxEntry] = []
        after = 0
        while rows := await self._store.run(statements.AT_RISK, number=after, lineage=self._lineage, limit=_PAGE):
            after = rows[-1][0]
            for *fields, needs, is_missing in rows:
                entry = OutboxEntry(*fields)
                try:
                    matched = patterns.matching(entry.request)
                except RaftpayError:
                    continue  # A row that cannot be read cannot be sent either.
                unused -= matched
                if entry.state == "lost" or entry.result == "given_up":
                    gone.add(entry.number)
                elif (matched or needs in gone) and await self._is_absent(entry, is_missing=is_missing):
                    gone.add(entry.number)
                    (waiting if entry.state == "waiting" else done).append(entry)
        if unused:
            raise OutboxError(
                f"give_up: {', '.join(sorted(unused))} matches no entry that waits or may be lost, so nothing was "
                "given up or repeated. Check the spelling, or leave the name out if it concerns another sender"
            )
        return waiting, done

    async def _is_absent(self, entry: OutboxEntry, *, is_missing: bool) -> bool:
        # A waiting entry may have been paid without its answer being recorded.
        return is_missing or (entry.state == "waiting" and await self._look_up([entry.request]) == [None])


class _Patterns:
    """Names as `raftpay reconcile --mistake` takes them: an id of a request or an account, or a prefix and a star."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = set(names)

    def matching(self, request: Request) -> set[str]:
        ids = [request.id]
        for place, transfer in enumerate(transfers_in(request)):
            ids += [transfer.id or f"{request.id}/{place}", transfer.debit_account, transfer.credit_account]
        return self._names.intersection([*ids, *(f"{id_[:end]}*" for id_ in ids for end in range(len(id_) + 1))])


def _time_of(request: Request, record: Any) -> int | None:
    if not isinstance(record, AccountRecord):
        return int(record.timestamp)
    if not isinstance(request, Freeze):
        return record.created_at
    # An account does not say when it was frozen. A time that is too late only causes another lookup.
    return time.time_ns() if (record.status == "frozen") == request.frozen else None
