"""Finds out which entries a recovery has lost, and repeats them or gives them up. recovery.py decides which.

Every step reads a page of rows at a time, and stores its progress in them. So any number of processes may take the same
step, and may die at it.
"""

import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from itertools import batched, groupby
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from raftpay import Account, AccountRecord, NotCommitted, RaftpayError, Transaction, from_json
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, LedgerBinding
from raftpay.outbox.entries import Freeze, OutboxEntry, OutboxError, Request, transfers_in
from raftpay.outbox.sending import LOOKUPS, create_all
from raftpay.outbox.store import OutboxStore, log, result_of

_PAGE: Final = 1000
_IDS_ASKED_MAX: Final = 8000
_REFUSALS_SHOWN: Final = 10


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
        for kind, method in LOOKUPS.items():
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

    async def _would_lift_a_freeze(self, freeze: Freeze) -> bool:
        """Return whether this freeze would let a direction pass that the account's present freeze stops."""
        if not freeze.only:
            return False
        controller = self._binding.require_controller()
        reader = await self._binding.writer(controller, self._ledger_id, self._lineage, deadline_s=DEADLINE_S)
        (record,) = await result_of(reader.lookup_accounts([freeze.id], read="linearizable"))
        return record is not None and record.status != "open" and record.freeze_only != freeze.only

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
                    if isinstance(first, Freeze) and not is_asked and await self._would_lift_a_freeze(first):
                        refusals.append(f"the freeze of only the {first.only} of {first.id}: it would lift another")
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
        self, names: Sequence[str], loss_ids: Collection[int], on_lost: Callable[[Tx, OutboxEntry], object] | None
    ) -> None:
        """Give up the missing or waiting entries that have these names, and those that need or act on them.

        The names that the ledger has recorded for the losses with the founding ids `loss_ids` count too. Raises
        OutboxError, and changes nothing, if one of `names` matches no entry.
        """
        if not (names or loss_ids):
            return
        waiting, done = await self._choose(names, loss_ids)
        # The waiting ones go first, because a worker ends the pause as soon as nothing is missing.
        for part in batched(waiting, _PAGE, strict=False):
            async with self._store.transaction() as tx:
                if not await self._store.execute(tx, statements.HOLD_PAUSE, lineage=self._lineage):
                    raise NotCommitted(
                        "the pause has ended or changed meanwhile, so waiting entries may have been sent. Check the "
                        "outbox's health, and look in the ledger for those that should stay out"
                    )
                await self._store.execute(tx, statements.GIVE_UP_WAITING, rows=[[entry.number] for entry in part])
        for entry in done:
            async with self._store.transaction() as tx:
                if await self._store.execute(tx, statements.GIVE_UP_DONE, number=entry.number) and on_lost:
                    await self._store.run_handler(tx, on_lost, replace(entry, state="lost"))
            log.error("entry %d (%s) was done, and is now lost for good", entry.number, entry.request_id)

    async def _choose(
        self, names: Sequence[str], loss_ids: Collection[int]
    ) -> tuple[list[OutboxEntry], list[OutboxEntry]]:
        """Return the waiting and the done entries that are to be given up."""
        unused = set(names)
        gone = set[int]()
        gone_ids = set[str]()
        waiting: list[OutboxEntry] = []
        done: list[OutboxEntry] = []
        after = 0
        while rows := await self._store.run(statements.AT_RISK, number=after, lineage=self._lineage, limit=_PAGE):
            after = rows[-1][0]
            page = [(OutboxEntry(*fields), needs, is_missing) for *fields, needs, is_missing in rows]
            subjects = {entry.number: _Subjects.of(entry) for entry, _, _ in page}
            asked = {id_ for subject in subjects.values() for id_ in subject.nameable_ids}
            patterns = {*names, *await self._recorded_names(loss_ids, asked)}
            for entry, needs, is_missing in page:
                subject = subjects[entry.number]
                # An account that `reconcile` was given as a mistake is the very one that somebody may now freeze.
                is_new_freeze = subject.is_freeze and entry.state == "waiting" and not is_missing
                matched = ({*names} if is_new_freeze else patterns).intersection(_names_for(subject.nameable_ids))
                unused -= matched
                if entry.state != "lost" and entry.result != "given_up":
                    is_chosen = matched or needs in gone or not gone_ids.isdisjoint(subject.targets)
                    if not (is_chosen and await self._is_absent(entry, is_missing=is_missing)):
                        continue
                    (waiting if entry.state == "waiting" else done).append(entry)
                gone.add(entry.number)
                gone_ids |= subject.own_ids
        if unused:
            raise OutboxError(
                f"give_up: {', '.join(sorted(unused))} matches no entry that waits or may be lost, so nothing was "
                "given up or repeated. Check the spelling, or leave the name out if it concerns another sender"
            )
        return waiting, done

    async def _recorded_names(self, loss_ids: Collection[int], ids: Collection[str]) -> set[str]:
        """Return the mistakes and skips of these losses. A limited token is told only those that concern `ids`."""
        names = set[str]()
        if not loss_ids:
            return names
        for part in batched(ids, _IDS_ASKED_MAX, strict=False):
            info = await result_of(self._binding.client.lineage(concerning=part, deadline_s=DEADLINE_S))
            if f"{info.lineage:x}" != self._lineage:
                raise NotCommitted("the ledger was recovered again, and may have lost its record of the mistakes")
            for loss in info.losses:
                if loss.bootstrap_id in loss_ids:
                    names.update(loss.mistakes, loss.skipped)
        return names

    async def _is_absent(self, entry: OutboxEntry, *, is_missing: bool) -> bool:
        # A waiting entry may have been paid without its answer being recorded.
        return is_missing or (entry.state == "waiting" and await self._look_up([entry.request]) == [None])


class _Subjects(Struct):
    """The ids in a request: its own and those of its legs, its accounts, and what it captures, voids or reverses."""

    own_ids: set[str] = set()
    accounts: set[str] = set()
    targets: set[str] = set()
    is_freeze: bool = False

    @classmethod
    def of(cls, entry: OutboxEntry) -> _Subjects:
        try:
            request = entry.request
        except RaftpayError:
            return cls()  # A row that cannot be read cannot be sent either.
        if isinstance(request, Account | Freeze):
            return cls(accounts={request.id}, is_freeze=isinstance(request, Freeze) and request.frozen)
        subjects = cls({request.id}, targets={request.reverses} if isinstance(request, Transaction) else set())
        for place, transfer in enumerate(transfers_in(request)):
            subjects.own_ids.add(transfer.id or f"{request.id}/{place}")
            subjects.accounts |= {transfer.debit_account, transfer.credit_account} - {""}
            subjects.targets.add(transfer.target_id)
        return subjects

    @property
    def nameable_ids(self) -> set[str]:
        return self.own_ids | self.accounts


def _names_for(ids: Collection[str]) -> list[str]:
    """Return every name that matches one of the ids as a `--mistake` does: the id itself, or a prefix and a star."""
    return [*ids, *(f"{id_[:end]}*" for id_ in ids for end in range(len(id_) + 1))]


def _time_of(request: Request, record: Any) -> int | None:
    if not isinstance(record, AccountRecord):
        return int(record.timestamp)
    if not isinstance(request, Freeze):
        return record.created_at
    # An account does not say when it was frozen. A time that is too late only causes another lookup.
    return time.time_ns() if _is_in_effect(request, record) else None


def _is_in_effect(freeze: Freeze, account: AccountRecord) -> bool:
    if not freeze.frozen:
        return account.status != "frozen"
    # A freeze without a reason is not repeated merely to remove somebody else's.
    has_reason = freeze.reason in ("", account.freeze_reason)
    return account.status == "frozen" and account.freeze_only == freeze.only and has_reason
