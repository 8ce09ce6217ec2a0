"""Sends entries from the process that has added them, for callers that wait for their outcomes.

Concurrent callers share the work. They queue up, and the first becomes the *leader*: it sends one round for everybody
in the queue, with one read, one request to the ledger and one transaction. It then makes the next in the queue leader.
No thread or task runs in the background, so nothing has to be started or stopped.
"""

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Protocol

from raftpay import ClientError
from raftpay.outbox.binding import LedgerBinding
from raftpay.outbox.entries import OutboxEntry
from raftpay.outbox.recording import is_outage
from raftpay.outbox.sending import BATCH, Sender
from raftpay.outbox.store import OutboxStore, absent_error, log, result_of

_OUTAGE_PAUSE_S: Final = 0.1


class WakeSignal(Protocol):
    """A threading.Event, or an AsyncSignal."""

    def set(self) -> None: ...
    def wait(self, timeout: float) -> bool | Awaitable[bool]: ...


class AsyncSignal:
    """An asyncio.Event whose `wait` takes a timeout, as that of a threading.Event does."""

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.set = self._event.set

    async def wait(self, timeout: float) -> bool:  # noqa: ASYNC109 - the name is that of threading.Event
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._event.wait()
        return self._event.is_set()


@dataclass(eq=False, slots=True)
class _Waiter:
    """A caller that waits for `entry`, or for all entries of its key if that is None."""

    key: str
    entry: OutboxEntry | None
    ends_s: float
    signal: WakeSignal
    # True if another round would not help.
    is_finished: bool = False
    is_absent: bool = False
    should_pause: bool = False


@dataclass(slots=True)
class _Queue:
    """The waiters of one process, in their order of arrival."""

    process: int = field(default_factory=os.getpid)
    lock: threading.Lock = field(default_factory=threading.Lock)
    waiters: dict[_Waiter, None] = field(default_factory=dict)
    leader: _Waiter | None = None


class SharedWaits[Tx]:
    def __init__(
        self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], sender: Sender[Tx], signal: Callable[[], WakeSignal]
    ) -> None:
        self._store = store
        self._binding = binding
        self._sender = sender
        self._new_signal = signal
        self._queue = _Queue()

    async def wait(self, key: str, entry: OutboxEntry | None, timeout_s: float) -> OutboxEntry | None:
        """Send the key's entries up to `entry`, until one fails or the time is up. Return `entry` as it is then."""
        self._store.check_may_wait()
        waiter = _Waiter(key, entry, time.monotonic() + timeout_s, self._new_signal())
        while True:
            await self._take_part(waiter)
            if entry is not None and waiter.is_absent:
                raise absent_error(entry.number)
            if waiter.should_pause:
                await result_of(self._new_signal().wait(min(_OUTAGE_PAUSE_S, waiter.ends_s - time.monotonic())))
            if waiter.is_finished or time.monotonic() >= waiter.ends_s:
                return waiter.entry
            waiter.signal, waiter.should_pause = self._new_signal(), False

    async def _take_part(self, waiter: _Waiter) -> None:
        """Return when a round has dealt with the waiter, or when its time is up."""
        if self._queue.process != os.getpid():
            # The parent's leader does not exist after a fork, and might even hold the lock.
            self._queue = _Queue()
        queue = self._queue
        with queue.lock:
            queue.waiters[waiter] = None
            queue.leader = queue.leader or waiter
        batch: list[_Waiter] = []
        try:
            if queue.leader is not waiter:
                await result_of(waiter.signal.wait(waiter.ends_s - time.monotonic()))
            if queue.leader is waiter:
                with queue.lock:
                    batch = list(islice(queue.waiters, BATCH))
                    for taken in batch:
                        del queue.waiters[taken]
                await self._lead(batch, waiter.ends_s)
        finally:
            # This also runs if the leader is cancelled. The others of its batch then queue up again.
            with queue.lock:
                queue.waiters.pop(waiter, None)
                if queue.leader is waiter:
                    queue.leader = next(iter(queue.waiters), None)
                    if queue.leader is not None:
                        queue.leader.signal.set()
            for taken in batch:
                taken.signal.set()

    async def _lead(self, waiters: list[_Waiter], ends_s: float) -> None:
        try:
            await self._send_round(waiters, ends_s)
        except Exception as error:  # noqa: BLE001 - the entries are committed, so a caller must not think they failed
            log.warning("entries keep waiting: %s", error, exc_info=not isinstance(error, ClientError))
            for waiter in waiters:
                waiter.should_pause = is_outage(error)
                waiter.is_finished |= not is_outage(error)

    async def _send_round(self, waiters: list[_Waiter], ends_s: float) -> None:
        async with self._store.transaction() as tx:
            wanted = [(waiter.entry.number if waiter.entry else 0, waiter.key) for waiter in waiters]
            read = await self._sender.read(tx, wanted)
        for waiter in waiters:
            if waiter.entry is None:
                waiter.is_finished = waiter.key not in read.heads
                continue
            stored = read.entries.get(waiter.entry.number)
            # SQLite gives the number of a row that was rolled back to the next one.
            if stored is None or stored.added_at != waiter.entry.added_at:
                waiter.is_absent = waiter.is_finished = True
            else:
                waiter.entry, waiter.is_finished = stored, stored.state != "waiting"
        waiters = [waiter for waiter in waiters if not waiter.is_finished]
        if not waiters or (left_s := ends_s - time.monotonic()) <= 0:
            return
        if read.lineage is None:
            is_paused = bool((await self._binding.state(left_s)).pause)
            for waiter in waiters:
                waiter.is_finished = is_paused
            return
        keys = {waiter.key for waiter in waiters}
        report = await self._sender.process([head for head in read.heads.values() if head.key in keys], read, ends_s)
        changed = {entry.key: entry for entry in report.answered + report.failed}
        for waiter in waiters:
            if (head := changed.get(waiter.key)) is None:
                continue
            is_own = waiter.entry is not None and waiter.entry.number == head.number
            if is_own:
                waiter.entry = head
            if head.state != "waiting":
                waiter.is_finished = is_own
            else:
                waiter.should_pause = head.number in report.unreached
                waiter.is_finished = not waiter.should_pause
