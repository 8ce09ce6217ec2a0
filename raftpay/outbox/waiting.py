"""Sends entries from the process that has added them, for callers that wait for their outcomes.

Concurrent callers share the work. They queue up, and the first becomes the *leader*: it sends one round for everybody
in the queue, with one read and one request to the ledger, and runs their handlers one after another. It then makes the
next in the queue leader. No thread or task runs in the background, so nothing has to be started or stopped.
"""

import asyncio
import contextlib
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Protocol

from raftpay import ClientError
from raftpay.outbox.binding import LedgerBinding
from raftpay.outbox.dependencies import Blocker
from raftpay.outbox.entries import OutboxEntry
from raftpay.outbox.recording import BatchReport, is_outage
from raftpay.outbox.sending import BATCH, ReadRows, Sender
from raftpay.outbox.store import OutboxStore, absent_error, caller_ends_s, log, result_of

_OUTAGE_PAUSE_S: Final = 0.1
# The pause of a caller whose entry another process is answering.
_OVERTAKEN_PAUSE_S: Final = 0.005
# Once the ledger has not answered for this long, only a few callers go on waiting if they keep scarce connections.
_SILENCE_S: Final = 1.0
_PATIENT_CALLERS_MAX: Final = 4
_SILENCE_CHECK_S: Final = 0.25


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
    # The entries of other keys that must be answered first. Each is for the sake of the one before it.
    blockers: list[Blocker] = field(default_factory=list)
    # True if another round would not help.
    is_finished: bool = False
    is_absent: bool = False
    pause_s: float = 0.0

    @property
    def next_key(self) -> str:
        """The key whose first waiting entry this caller sends next."""
        return self.blockers[-1].key if self.blockers else self.key

    @property
    def left_s(self) -> float:
        return self.ends_s - time.monotonic()

    def is_for(self, entry: OutboxEntry) -> bool:
        return self.entry is not None and self.entry.number == entry.number

    def take_rows(self, read: ReadRows) -> None:
        if self.entry is None:
            self.is_finished |= self.key not in read.heads
        # SQLite gives the number of a row that was rolled back to the next one.
        elif (stored := read.entries.get(self.entry.number)) is None or stored.added_at != self.entry.added_at:
            self.is_absent = self.is_finished = True
        else:
            self.entry = stored
            self.is_finished |= stored.state != "waiting"
        while self.blockers and not _is_waiting(self.blockers[-1], read):
            self.blockers.pop()

    def take_report(self, head: OutboxEntry, report: BatchReport) -> None:
        """Learn what has become of `head`, the first waiting entry of `next_key`."""
        changed = next((entry for entry in report.answered + report.failed if entry.number == head.number), None)
        if changed and self.is_for(changed):
            self.entry = changed
        if head.number in report.unreached:
            self.pause_s = _OUTAGE_PAUSE_S
        elif changed is None:
            self.pause_s = _OVERTAKEN_PAUSE_S
        else:
            self.is_finished |= changed.state == "waiting" or self.is_for(changed)


def _is_waiting(blocker: Blocker, read: ReadRows) -> bool:
    return (head := read.heads.get(blocker.key)) is not None and head.number <= blocker.number


@dataclass(slots=True)
class _Queue:
    """The callers of one process. `waiters` are those that need a round, in their order of arrival."""

    process: int = field(default_factory=os.getpid)
    lock: threading.Lock = field(default_factory=threading.Lock)
    callers: set[_Waiter] = field(default_factory=set)
    waiters: dict[_Waiter, None] = field(default_factory=dict)
    leader: _Waiter | None = None
    # When the first of the requests began that the ledger has not answered, and who may outwait that silence.
    silent_since_s: float | None = None
    patient: set[_Waiter] = field(default_factory=set)

    def note_request(self) -> None:
        self.silent_since_s = self.silent_since_s or time.monotonic()

    def note_answer(self) -> None:
        self.silent_since_s = None

    def leave(self, waiter: _Waiter) -> None:
        with self.lock:
            self.callers.discard(waiter)
            self.patient.discard(waiter)
            if not self.callers:
                self.silent_since_s = None

    def is_one_too_many(self, waiter: _Waiter) -> bool:
        """Return whether the ledger is silent, and enough other callers are waiting for it."""
        with self.lock:
            if self.silent_since_s is None or time.monotonic() < self.silent_since_s + _SILENCE_S:
                return False
            if len(self.patient) < _PATIENT_CALLERS_MAX:
                self.patient.add(waiter)
            return waiter not in self.patient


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
        self._store.adapter.check_may_wait()
        if self._queue.process != os.getpid():
            # The parent's leader does not exist after a fork, and might even hold the lock.
            self._queue = _Queue()
        # A handler's callback that waits inside another `wait` would queue up behind its own caller.
        queue = self._queue if caller_ends_s.get() is None else _Queue()
        waiter = _Waiter(key, entry, time.monotonic() + timeout_s, self._new_signal())
        with queue.lock:
            queue.callers.add(waiter)
        try:
            with caller_ends_s.set(waiter.ends_s):
                await self._take_rounds(queue, waiter)
        finally:
            queue.leave(waiter)
        if entry is not None and waiter.is_absent:
            raise absent_error(entry.number)
        return waiter.entry

    async def _take_rounds(self, queue: _Queue, waiter: _Waiter) -> None:
        while not self._must_make_room(queue, waiter):
            await self._take_part(queue, waiter)
            if waiter.pause_s:
                await result_of(self._new_signal().wait(min(waiter.pause_s, waiter.left_s)))
            if waiter.is_finished or waiter.left_s <= 0:
                return
            waiter.signal, waiter.pause_s = self._new_signal(), 0.0

    def _must_make_room(self, queue: _Queue, waiter: _Waiter) -> bool:
        if queue.is_one_too_many(waiter) and self._store.adapter.is_short_of_connections():
            waiter.is_finished = True
            return True
        return False

    async def _take_part(self, queue: _Queue, waiter: _Waiter) -> None:
        """Return when a round has dealt with the waiter, or when it must not wait any longer."""
        with queue.lock:
            queue.waiters[waiter] = None
            queue.leader = queue.leader or waiter
        batch: list[_Waiter] = []
        try:
            while queue.leader is not waiter and waiter.left_s > 0 and not self._must_make_room(queue, waiter):
                if await result_of(waiter.signal.wait(min(waiter.left_s, _SILENCE_CHECK_S))):
                    break
            if queue.leader is waiter:
                with queue.lock:
                    batch = list(islice(queue.waiters, BATCH))
                    for taken in batch:
                        del queue.waiters[taken]
                await self._lead(queue, batch, waiter)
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

    async def _lead(self, queue: _Queue, waiters: list[_Waiter], leader: _Waiter) -> None:
        try:
            await self._send_round(queue, waiters, leader.ends_s)
        except Exception as error:  # noqa: BLE001 - the entries are committed, so a caller must not think they failed
            log.warning("entries keep waiting: %s", error, exc_info=not isinstance(error, ClientError))
            # If the leader's time has run out, for example behind a lock, that of the others may still suffice.
            may_pass = is_outage(error) or leader.left_s <= 0
            for waiter in waiters:
                waiter.pause_s = _OUTAGE_PAUSE_S if may_pass else 0.0
                waiter.is_finished |= not may_pass

    async def _send_round(self, queue: _Queue, waiters: list[_Waiter], ends_s: float) -> None:
        wanted = [(waiter.entry.number if waiter.entry else 0, waiter.key) for waiter in waiters]
        async with self._store.transaction(math.inf) as tx:
            read = await self._sender.read(tx, wanted + [blocker for each in waiters for blocker in each.blockers])
        for waiter in waiters:
            waiter.take_rows(read)
        waiters = [waiter for waiter in waiters if not waiter.is_finished]
        if not waiters or (left_s := ends_s - time.monotonic()) <= 0:
            return
        if read.lineage is None:
            queue.note_request()
            is_paused = bool((await self._binding.state(left_s)).pause)
            queue.note_answer()
            for waiter in waiters:
                waiter.is_finished |= is_paused
            return
        heads: dict[_Waiter, OutboxEntry] = {}
        for waiter in waiters:
            head = read.heads[waiter.next_key]
            if blocker := read.blockers.get(head.number):
                waiter.blockers.append(blocker)
            else:
                heads[waiter] = head
        queue.note_request()
        entries = sorted({head.number: head for head in heads.values()}.values(), key=lambda head: head.number)
        report = await self._sender.process(entries, read, ends_s, on_answers=queue.note_answer)
        for waiter, head in heads.items():
            waiter.take_report(head, report)
