"""Keeps a leader that lacks history from logging a write which it could not apply at once.

Entries are applied in order, so one that waited for a segment would stall every payment behind it. Instead, each write
first reads what applying it would read (`Ledger.rehearse`). Most need nothing, and pass without delay. Any other is
refused as not executed, and keeps its ids. The client sends it again, and its segments are fetched first meanwhile.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from raftpay.config import LimitsConfig
from raftpay.errors import HistoryMissingError, StorageError
from raftpay.ledger.command_codec import decode_command, read_command
from raftpay.ledger.slices import DiskJob, Slices
from raftpay.ledger.types import Command
from raftpay.replica.replica import Replica
from raftpay.server.calls import OVERLOADED, UNAVAILABLE, WRITE_LACKS_HISTORY, Call, CallerConnection
from raftpay.server.requests import CheckedRequest, build_command, with_caller

if TYPE_CHECKING:
    from raftpay.native.applying import TransferCommand

_DONE: Final = object()


def command_of(call: Call, request: CheckedRequest) -> "Command | TransferCommand":
    """Return a command with only this request and an arbitrary time, to find out which rows it needs."""
    return read_command(_payload_of(call, request), is_outline=True)


def _payload_of(call: Call, request: CheckedRequest) -> bytes:
    return build_command(1, [replace(with_caller(request, call.caller.recorded_name), encoded_at=None)])


@dataclass(slots=True, eq=False)
class _HeldWrite:
    call: Call
    request: CheckedRequest
    is_single: bool
    # The reads that remain to be tried, or None if they have not begun.
    steps: Slices[None] | None = None


class HistoryGate:
    """Passes each write on to `enqueue` once the node has the history that it needs, or else refuses it."""

    def __init__(
        self, replica: Replica, limits: LimitsConfig, enqueue: Callable[[Call, CheckedRequest, bool], None]
    ) -> None:
        self._replica, self._limits, self._enqueue = replica, limits, enqueue
        self._loop = asyncio.get_running_loop()
        # The writes of each connection that have not passed yet, in order. Only the first is being examined.
        self._held: dict[CallerConnection, deque[_HeldWrite]] = {}
        self._count = self._size_bytes = 0

    @property
    def is_needed(self) -> bool:
        return bool(self._held) or self._replica.archive.is_partial

    def submit(self, call: Call, request: CheckedRequest, *, is_single: bool) -> None:
        writes = self._held.setdefault(call.connection, deque())
        if writes and self._is_full:
            call.refuse(
                OVERLOADED, "too many writes wait for history that this node is still fetching; try again later"
            )
            return
        writes.append(_HeldWrite(call, request, is_single))
        self._count, self._size_bytes = self._count + 1, self._size_bytes + request.size_bytes
        if len(writes) == 1:
            self._advance(writes[0])

    @property
    def _is_full(self) -> bool:
        """Return whether the held writes take half as much room as the queue of writes may."""
        limits = self._limits
        return 2 * self._count > limits.queue_requests_max or 2 * self._size_bytes > limits.queue_bytes_max

    def _advance(self, write: _HeldWrite) -> None:
        """Go on with the first write of a connection, and then with the following ones, until one has to wait."""
        connection = write.call.connection
        writes = self._held.get(connection)
        if not writes or writes[0] is not write:
            return  # The node is stopping, and has refused the write.
        while writes and self._try_decide(writes):
            decided = writes.popleft()
            self._count, self._size_bytes = self._count - 1, self._size_bytes - decided.request.size_bytes
        if not writes:
            self._held.pop(connection, None)

    def _try_decide(self, writes: deque[_HeldWrite]) -> bool:
        """Pass or refuse the first of the writes and return True, or return False if `_advance` is called later."""
        write = writes[0]
        if write.steps is None:
            write.steps = self._replica.ledger.rehearse(decode_command(_payload_of(write.call, write.request)))
        try:
            step = next(write.steps, _DONE)
        except HistoryMissingError as error:
            write.call.refuse(WRITE_LACKS_HISTORY, f"{error}. Nothing was written: send it again, with the same ids")
            return True
        except StorageError as error:
            write.call.refuse(UNAVAILABLE, f"nothing was written, because this node cannot read its history: {error}")
            return True
        if step is _DONE:
            self._enqueue(write.call, write.request, write.is_single)
            return True
        if isinstance(step, DiskJob):
            self._replica.jobs.run(step, partial(self._advance, write))
        else:
            self._loop.call_soon(self._advance, write)
        return False

    def refuse_all(self, code: str, message: str) -> None:
        held, self._held, self._count, self._size_bytes = self._held, {}, 0, 0
        for writes in held.values():
            for write in writes:
                if write.call.is_open:
                    write.call.refuse(code, message)
