"""Sends entries from the process that has added them, for callers that wait for their outcomes.

Concurrent callers share the work. They queue up, and the first becomes the *leader*: it sends one round for everybody
in the queue, with one read and one request to the ledger. It then makes the next in the queue leader. No thread or task
runs in the background, so nothing has to be started or stopped.

With PostgreSQL, each caller then runs its own entry's handler. The handlers so run side by side, and one that waits for
a lock delays nobody else. SQLite has one writer at a time, so there the leader runs them all.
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
from raftpay.outbox.recording import BatchReport, EntryAnswer, Recorder, is_outage
from raftpay.outbox.sending import BATCH, ReadRows, Sender
from raftpay.outbox.store import LOCK_WAIT_S, OutboxStore, absent_error, caller_ends_s, log, result_of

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


@dataclass(frozen=True, slots=True)
class _HandOver:
    """An answer that a leader has left to a waiter. `ended` is set once that has recorded it, or has given up."""

    answer: EntryAnswer
    lineage: str
    ended: WakeSignal


@dataclass(eq=False, slots=True)
class _Waiter:
    """A caller that waits for `entry`, or for all entries of its key if that is None."""

    key: str
    entry: OutboxEntry | None
    ends_s: float
    signal: WakeSignal
    # The entries of other keys that must be answered first. Each is for the sake of the one before it.
    blockers: list[Blocker] = field(default_factory=list)
    hand_over: _HandOver | None = None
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
    # By the key of their entries. The other callers of such a key wait for the end.
    hand_overs: dict[str, _HandOver] = field(default_factory=dict)
    # When the first of the requests began that the ledger has not answered, and who may outwait that silence.
    silent_since_s: float | None = None
    patient: set[_Waiter] = field(default_factory=set)

    def end_hand_over(self, waiter: _Waiter) -> None:
        with self.lock:
            if hand_over := waiter.hand_over:
                waiter.hand_over = None
                del self.hand_overs[hand_over.answer.entry.key]
                hand_over.ended.set()

    def leave(self, waiter: _Waiter) -> None:
        with self.lock:
            self.callers.discard(waiter)
            self.patient.discard(waiter)
            if not self.callers:
                self.silent_since_s = None
        self.end_hand_over(waiter)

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
        self,
        store: OutboxStore[Tx],
        binding: LedgerBinding[Tx],
        sender: Sender[Tx],
        recorder: Recorder[Tx],
        *,
        signal: Callable[[], WakeSignal],
    ) -> None:
        self._store = store
        self._binding = binding
        self._sender = sender
        self._recorder = recorder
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
            if waiter.hand_over:
                await self._record(waiter, waiter.hand_over)
                queue.end_hand_over(waiter)
            elif (other := queue.hand_overs.get(waiter.next_key)) and not waiter.is_finished:
                await result_of(other.ended.wait(min(waiter.left_s, threading.TIMEOUT_MAX)))
            elif waiter.pause_s:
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
        queue.silent_since_s = queue.silent_since_s or time.monotonic()
        if read.lineage is None:
            is_paused = bool((await self._binding.state(left_s)).pause)
            for waiter in waiters:
                waiter.is_finished |= is_paused
        elif await self._send_heads(queue, _by_head(queue, waiters, read), read, ends_s):
            return
        queue.silent_since_s = None

    async def _send_heads(self, queue: _Queue, by_key: dict[str, list[_Waiter]], read: ReadRows, ends_s: float) -> bool:
        """Send the head of each of these keys, tell its waiters, and return whether the ledger has stayed silent."""
        left_keys = () if self._store.adapter.is_sqlite else by_key
        report = await self._sender.process([read.heads[key] for key in by_key], read, ends_s, left_keys=left_keys)
        unrecorded = {answer.entry.key: answer for answer in report.unrecorded}
        for key, waiters in by_key.items():
            if answer := unrecorded.get(key):
                assert read.lineage is not None
                _hand_over(queue, waiters, _HandOver(answer, read.lineage, self._new_signal()))
            else:
                for waiter in waiters:
                    waiter.take_report(read.heads[key], report)
        return bool(report.unreached)

    async def _record(self, waiter: _Waiter, hand_over: _HandOver) -> None:
        """A handler that waits for a lock keeps its other locks meanwhile, so it lets go of them now and then."""
        report = BatchReport()
        try:
            await self._recorder.record_one(hand_over.answer, hand_over.lineage, report, LOCK_WAIT_S)
        except Exception as error:  # noqa: BLE001 - the entry is committed, so its caller must not think it failed
            log.warning("an entry keeps waiting: %s", error, exc_info=True)
            waiter.is_finished = True
        else:
            waiter.take_report(hand_over.answer.entry, report)
            waiter.is_finished &= not report.has_met_lock


def _by_head(queue: _Queue, waiters: list[_Waiter], read: ReadRows) -> dict[str, list[_Waiter]]:
    """Return the waiters whose next entry can be sent now, by its key. Another waiter learns what blocks its entry."""
    by_key: dict[str, list[_Waiter]] = {}
    for waiter in waiters:
        if blocker := read.blockers.get(read.heads[waiter.next_key].number):
            waiter.blockers.append(blocker)
        elif waiter.next_key not in queue.hand_overs:
            by_key.setdefault(waiter.next_key, []).append(waiter)
    return by_key


def _hand_over(queue: _Queue, waiters: list[_Waiter], hand_over: _HandOver) -> None:
    """Give an answer to its entry's own caller, or else to another of its key. If all have left, a worker finds it."""
    entry = hand_over.answer.entry
    with queue.lock:
        if present := [waiter for waiter in waiters if waiter in queue.callers]:
            chosen = max(present, key=lambda waiter: waiter.is_for(entry))
            chosen.hand_over = queue.hand_overs[entry.key] = hand_over
