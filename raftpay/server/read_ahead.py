"""Reads the sealed rows that a large write needs before that write enters the log, so that payments can pass it.

Entries are applied in order. Every payment behind a batch of refunds would therefore wait while the leader reads
thousands of old rows for it. While there are payments, the leader reads those rows first, in slices, and keeps them
until the write has its results. That changes no result, because sealed rows never change.

Rows can take 64 MiB, so only one write at a time has them read. A write that names few old rows does not wait for that
turn. One whose turn does not come in time goes on without, and its rows are read when it is applied. The writes of one
connection keep their order.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftpay.config import LimitsConfig
from raftpay.errors import StorageError
from raftpay.ledger.slices import DiskJob, Slices
from raftpay.replica.replica import Replica
from raftpay.server.calls import OVERLOADED, Call, CallerConnection, CallProxy
from raftpay.server.history_gate import command_of
from raftpay.server.payment_priority import PaymentPriority
from raftpay.server.requests import CheckedRequest
from raftpay.wire.fair_share import FairShare

# A write reads its sealed rows when it is applied, if they are at most this fraction of a small write's events.
_FEW_ROWS_SHARE: Final = 0.25
# A write checks at this interval whether its turn has come.
_TURN_INTERVAL_S: Final = 0.02
# A write waits for its turn at most this fraction of `request_timeout_s`.
_TURN_WAIT_SHARE: Final = 0.5
_NOT_YET: Final = object()
_DONE: Final = object()


@dataclass(slots=True, eq=False)
class _WaitingWrite:
    call: Call
    request: CheckedRequest
    is_single: bool
    arrived_s: float
    steps: Slices[None] | None = None


class _ReleasingCall(CallProxy):
    """Wraps a call, and calls `release` when it is answered or refused."""

    def __init__(self, call: Call, release: Callable[[], None]) -> None:
        super().__init__(call)
        self._release = release

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        self._release()
        super().answer(reply, size_bytes_max=size_bytes_max)

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self._release()
        super().refuse(code, message, leader=leader)


class ReadAhead:
    """Passes each write on to `enqueue`, after reading its rows if its weight exceeds `small_events_max`."""

    def __init__(
        self,
        replica: Replica,
        limits: LimitsConfig,
        priority: PaymentPriority,
        small_events_max: int,
        enqueue: Callable[[Call, CheckedRequest, bool], None],
    ) -> None:
        self._replica, self._limits, self._priority, self._enqueue = replica, limits, priority, enqueue
        self._small_events_max, self._loop = small_events_max, asyncio.get_running_loop()
        # The writes of each connection that have not been passed on, in order, and each caller's bytes among them.
        self._waiting: dict[CallerConnection, deque[_WaitingWrite]] = {}
        self._sizes, self._counts = FairShare(), FairShare()
        # The writes that need rows, in the order of their turns. The rows of the first are being read, or are kept.
        self._turns: deque[_WaitingWrite] = deque()

    def submit(self, call: Call, request: CheckedRequest, *, is_single: bool) -> None:
        name, limits = call.caller.name, self._limits
        if call.connection not in self._waiting and not self._may_need_rows(request):
            self._enqueue(call, request, is_single)
        elif self._sizes.has_room(name, request.size_bytes, limits.queue_bytes_max) and self._counts.has_room(
            name, 1, limits.queue_requests_max
        ):
            writes = self._waiting.setdefault(call.connection, deque())
            writes.append(write := _WaitingWrite(call, request, is_single, self._loop.time()))
            self._count(write, 1)
            if len(writes) == 1:
                self._advance(writes)
        else:
            call.refuse(OVERLOADED, "too many writes wait for old transfers to be read; try again later")

    def _may_need_rows(self, request: CheckedRequest) -> bool:
        if request.weight <= self._small_events_max or not self._priority.has_payers or not request.is_transfers:
            return False
        # While history is missing, history_gate.py decides how long a write may wait.
        return self._replica.archive.segments > 0 and not self._replica.archive.is_partial

    def _count(self, write: _WaitingWrite, step: int) -> None:
        self._counts.add(write.call.caller.name, step)
        self._sizes.add(write.call.caller.name, step * write.request.size_bytes)

    def _advance(self, writes: deque[_WaitingWrite]) -> None:
        """Go on with the first write of a connection, and then with the following ones, until one has to wait."""
        while writes:
            write, begun_s = writes[0], self._loop.time()
            connection = write.call.connection
            write.steps = write.steps or self._steps(write)
            step = next(write.steps, _DONE)
            self._priority.charge(connection, self._loop.time() - begun_s)
            if isinstance(step, DiskJob):
                self._replica.jobs.run(step, partial(self._advance, writes))
                return
            if step is not _DONE:
                rest_s = _TURN_INTERVAL_S if step is _NOT_YET else self._priority.rest_s(connection)
                self._loop.call_later(rest_s, self._advance, writes)
                return
            self._count(writes.popleft(), -1)
            if not writes:
                del self._waiting[connection]
            if write.call.is_open:
                self._enqueue(write.call, write.request, write.is_single)

    def _steps(self, write: _WaitingWrite) -> Slices[None]:
        if not self._may_need_rows(write.request):
            return
        ledger, command = self._replica.ledger, command_of(write.call, write.request)
        # An error must not refuse the write. It recurs when the write is applied, where the node deals with it.
        with suppress(StorageError):
            if (yield from ledger.count_sealed(command)) <= _FEW_ROWS_SHARE * self._small_events_max:
                return
            self._turns.append(write)
            write.call = _ReleasingCall(call := write.call, partial(self._release, write))
            while self._turns[0] is not write:
                if self._loop.time() > write.arrived_s + _TURN_WAIT_SHARE * self._limits.request_timeout_s:
                    self._turns.remove(write)
                    write.call = call
                    return
                yield _NOT_YET
            yield from ledger.read_ahead(command)

    def _release(self, write: _WaitingWrite) -> None:
        if self._turns[0] is write:
            self._replica.ledger.forget_read_ahead()
        self._turns.remove(write)

    def refuse_all(self, code: str, message: str) -> None:
        waiting, self._waiting = self._waiting, {}
        for writes in waiting.values():
            while writes:
                self._count(write := writes.popleft(), -1)
                write.call.refuse(code, message)
