"""One round of a worker: it looks for a loss, copies balances and events, tidies, and sends the due entries."""

import time
from enum import IntEnum
from functools import partial
from typing import Final

from raftpay import ClientError
from raftpay.outbox import statements
from raftpay.outbox.balances import BalanceTable
from raftpay.outbox.binding import DEADLINE_S, LedgerBinding
from raftpay.outbox.entries import OutboxEntry, OutboxError
from raftpay.outbox.events import EventCopier
from raftpay.outbox.recovery import LossRecovery
from raftpay.outbox.sending import BATCH, ReadRows, Sender
from raftpay.outbox.store import OutboxStore, log
from raftpay.outbox.tracing import untraced
from raftpay.outbox.upkeep import tidy

# An idle outbox must notice a loss too, before the operator closes it.
_CHECK_S: Final = 5.0
# If a worker dies, others take its entries after this time.
_LEASE_NS: Final = int(2e9 * DEADLINE_S)
# The entries of `add_many` get what others leave of a batch, and at least this much.
_BULK_SHARE: Final = BATCH // 4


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
        balances: BalanceTable[Tx],
        recovery: LossRecovery[Tx],
        keep_s: float,
    ) -> None:
        self._store = store
        self._binding = binding
        self._sender = sender
        self._events = events
        self._balances = balances
        self._recovery = recovery
        self._keep_s = keep_s
        self._next_check_s = 0.0
        self._may_tidy = False

    async def work(self, age_s: float) -> RoundProgress:
        """Do one round. Entries that have been due for less than `age_s` are left to a caller who may wait for them."""
        progress = RoundProgress.NONE
        try:
            with untraced():
                if (prepared := await self._prepare()) is None:
                    return progress
            progress = prepared
        except ClientError as error:
            # The round goes on, because the handlers of events that are copied already need no ledger.
            log.warning("the ledger cannot be read: %s", error)
        except OutboxError:
            raise
        except Exception:
            # For example, the database refuses one event. Payments do not depend on that.
            await self._send_due(age_s)
            raise
        return max(progress, await self._send_due(age_s))

    async def _prepare(self) -> RoundProgress | None:
        """Do all but the sending. Return None if the outbox is paused."""
        lacking = await self._events.subscriptions.renew()
        state = await self._binding.state()
        if time.monotonic() >= self._next_check_s:
            self._next_check_s = time.monotonic() + _CHECK_S
            self._may_tidy = not await self._recovery.check()
            state = await self._binding.state()
        has_more = await self._balances.try_update(state.balances_error)
        if state.pause:
            return None
        if self._may_tidy:
            self._may_tidy = False  # After an error, the chores wait for the next check.
            self._may_tidy = await tidy(self._store, self._keep_s)
        has_more |= await self._events.read(state, lacking) or self._may_tidy
        return RoundProgress.MORE if has_more else RoundProgress.NONE

    async def _send_due(self, age_s: float) -> RoundProgress:
        age = int(age_s * 1e9)
        # An idle worker only reads, so that it never takes the one lock of an SQLite database.
        if not (rows := await self._store.run(statements.FIRST_DUE, age=age)):
            return RoundProgress.NONE
        ((first_due_at,),) = rows
        async with self._store.transaction() as tx:
            claim = partial(self._store.execute, tx, statements.CLAIM, age=age, lease=_LEASE_NS)
            claimed = [*await claim(first=0, limit=BATCH - _BULK_SHARE)]
            if first_due_at < 0 or len(claimed) == BATCH - _BULK_SHARE:
                claimed += await claim(first=-(2**63), limit=BATCH - len(claimed))
            read = await self._sender.read(tx, [(number, key) for number, key in claimed])
            if read.lineage is None:
                await self._store.execute(tx, statements.RELEASE, rows=[[number] for number, _ in claimed])
                return RoundProgress.NONE
            entries = [read.entries[number] for number in sorted(row[0] for row in claimed)]
            ahead = {entry.number: number for entry in entries if (number := _try_number_ahead(entry, read))}
            parked_count = await self._park(tx, ahead, read)
        free = [entry for entry in entries if entry.number not in ahead]
        report = await self._sender.process(free, read, time.monotonic() + DEADLINE_S)
        if not (report.answered or parked_count):
            return RoundProgress.NONE
        return RoundProgress.MORE if len(claimed) == BATCH or report.has_woken else RoundProgress.SOME

    async def _park(self, tx: Tx, ahead: dict[int, int], read: ReadRows) -> int:
        """Park each entry behind the one that is ahead of it, and return how many could be parked."""
        if not ahead:
            return 0
        rows = [[number] for number in set(ahead.values())]
        marked = {number for (number,) in await self._store.execute(tx, statements.MARK_BLOCKING, rows=rows)}
        parked = [
            (number, other if number in read.blockers else None) for number, other in ahead.items() if other in marked
        ]
        await self._store.execute(tx, statements.PARK, rows=parked)
        # The entries ahead of the others are locked, probably by a process that is answering them.
        if others := [[number] for number, other in ahead.items() if other not in marked]:
            await self._store.execute(tx, statements.RELEASE, rows=others)
        return len(parked)


def _try_number_ahead(entry: OutboxEntry, read: ReadRows) -> int | None:
    """Return the number of an entry that must be answered before this one is sent."""
    if (head := read.heads[entry.key]) is not entry:
        return head.number
    return blocker.number if (blocker := read.blockers.get(entry.number)) else None
