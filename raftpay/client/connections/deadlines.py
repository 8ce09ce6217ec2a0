"""The client's time limits: one timer for the deadlines of many calls, and a timeout for connecting to a node."""

import asyncio
from collections.abc import Callable
from math import inf
from types import TracebackType
from typing import Final

# Scan for calls past their deadline at most this often, because there may be very many calls.
EXPIRE_EVERY_S: Final = 0.01
# A NodeTimeout runs out in this many steps. On a very busy event loop, each turn uses up one step. So there must be
# more steps than the turns that it takes to connect.
_STEP_COUNT: Final = 16


class DeadlineTimer:
    """Calls `expire` when the earliest deadline is reached. It must be created on the running loop.

    A timer for each call would slow the client down.
    `expire` gets the loop time, ends the calls that are due by then, and returns the next deadline, or else `inf`.
    """

    def __init__(self, expire: Callable[[float], float]) -> None:
        self._expire = expire
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        # The earliest deadline so far. Any deadline is earlier than `inf`.
        self._due_s = inf

    def add(self, ends_s: float) -> None:
        """Make sure that the timer fires at the loop time `ends_s`, or earlier."""
        if ends_s < self._due_s:
            self._cancel()
            self._timer = self._loop.call_at(ends_s, self._fire)
            self._due_s = ends_s

    def close(self) -> None:
        self._cancel()
        self._expire = lambda _: inf  # Break the reference cycle with the timer's owner.

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._due_s = inf

    def _fire(self) -> None:
        # A timer may fire slightly early, so treat its due time as reached.
        now_s = max(self._loop.time(), self._due_s)
        self._timer = None
        self._due_s = inf
        next_deadline_s = self._expire(now_s)
        self.add(max(next_deadline_s, self._loop.time() + EXPIRE_EVERY_S))


class NodeTimeout:
    """Like `asyncio.timeout`, but it does not blame the node for time in which this process was stalled.

    It counts down in short steps, each with its own timer. A stall, such as a garbage collection, uses up only one
    step, however long it lasts.
    """

    def __init__(self, seconds: float) -> None:
        self._steps_left = _STEP_COUNT
        self._step_s = seconds / _STEP_COUNT
        self._timeout = asyncio.timeout(None)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._count_down()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(kind, error, trace)

    def _count_down(self) -> None:
        loop = asyncio.get_running_loop()
        if self._steps_left:
            self._steps_left -= 1
            self._timer = loop.call_later(self._step_s, self._count_down)
        else:
            self._timeout.reschedule(loop.time())  # Time out now.
