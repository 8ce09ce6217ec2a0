"""One round of a worker: it looks for a loss, prunes old rows, copies events, and sends the entries that are due."""

import time
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

from raftpay import ClientError
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, LedgerBinding
from raftpay.outbox.entries import OutboxEntry
from raftpay.outbox.events import EventCopier
from raftpay.outbox.recovery import LossRecovery
from raftpay.outbox.sending import BATCH, ReadRows, Sender
from raftpay.outbox.store import OutboxStore, log

# An idle outbox must notice a loss too, before the operator closes it.
_CHECK_S: Final = 5.0
# If a worker dies, others take its entries after this time.
_LEASE_NS: Final = int(2e9 * DEADLINE_S)
_PRUNED_AT_ONCE: Final = 1000


class RoundProgress(IntEnum):
    NONE = 0
    SOME = 1
    # More work is known to be ready, so the next round should follow at once.
    MORE = 2


class OutboxWorker[Tx]:
    def __init__(
        self,
        store: OutboxStore[Tx],
        binding: LedgerBinding[Tx],
        sender: Sender[Tx],
        *,
        events: EventCopier[Tx],
        recovery: LossRecovery[Tx],
        keep_s: float,
    ) -> None:
        self._store = store
        self._binding = binding
        self._sender = sender
        self._events = events
        self._recovery = recovery
        self._keep_ns = int(keep_s * 1e9)
        self._next_check_s = 0.0
        self._may_prune = False

    async def work(self, age_s: float) -> RoundProgress:
        """Do one round. Entries that have been due for less than `age_s` are left to a caller who may wait for them."""
        progress = RoundProgress.NONE
        try:
            state = await self._binding.state()
            if time.monotonic() >= self._next_check_s:
                self._next_check_s = time.monotonic() + _CHECK_S
                self._may_prune = not await self._recovery.check()
                state = await self._binding.state()
            if state.pause:
                return progress
            if self._may_prune:
                self._may_prune = await self._prune() == _PRUNED_AT_ONCE
            if await self._events.read(state):
                progress = RoundProgress.MORE
        except ClientError as error:
            # The round goes on, because the handlers of events that are copied already need no ledger.
            log.warning("the ledger cannot be read: %s", error)
        return max(progress, await self._send_due(time.time_ns() - int(age_s * 1e9)))

    async def _send_due(self, due_by: int) -> RoundProgress:
        # An idle worker only reads, so that it never takes the one lock of an SQLite database.
        if not await self._store.run(statements.IS_ANY_DUE, now=due_by):
            return RoundProgress.NONE
        async with self._store.transaction() as tx:
            until = time.time_ns() + _LEASE_NS
            claimed = await self._store.execute(tx, statements.CLAIM, now=due_by, until=until, limit=BATCH)
            read = await self._sender.read(tx, [(number, key) for number, key in claimed])
            entries = sorted((read.entries[number] for number, _ in claimed), key=lambda entry: entry.number)
            if read.lineage is None:
                await self._store.execute(tx, statements.RELEASE, rows=_numbers(entries), now=due_by)
                return RoundProgress.NONE
            parked_count = await self._park(tx, [e for e in entries if read.heads[e.key] is not e], read)
        heads = [entry for entry in entries if read.heads[entry.key] is entry]
        report = await self._sender.process(heads, read, time.monotonic() + DEADLINE_S)
        if not (report.answered or parked_count):
            return RoundProgress.NONE
        return RoundProgress.MORE if len(claimed) == BATCH or report.has_woken else RoundProgress.SOME

    async def _park(self, tx: Tx, entries: list[OutboxEntry], read: ReadRows) -> int:
        """Park entries that are not the first of their keys, and return how many could be parked."""
        if not entries:
            return 0
        heads = [read.heads[key] for key in {entry.key for entry in entries}]
        marked = {key for (key,) in await self._store.execute(tx, statements.MARK_BLOCKING, rows=_numbers(heads))}
        parked = [entry for entry in entries if entry.key in marked]
        await self._store.execute(tx, statements.PARK, rows=_numbers(parked))
        # The heads of the other keys are locked, probably by a process that is answering them.
        if others := [entry for entry in entries if entry.key not in marked]:
            await self._store.execute(tx, statements.RELEASE, rows=_numbers(others), now=time.time_ns())
        return len(parked)

    async def _prune(self) -> int:
        """Delete old answered rows, and remember that a loss from before them cannot be checked."""
        async with self._store.transaction() as tx:
            before = time.time_ns() - self._keep_ns
            if rows := await self._store.execute(tx, statements.PRUNE, before=before, limit=_PRUNED_AT_ONCE):
                await self._store.execute(tx, statements.NOTE_PRUNED, time=max(row[0] for row in rows))
        return len(rows)


def _numbers(entries: Sequence[OutboxEntry]) -> list[list[int]]:
    return [[entry.number] for entry in entries]
