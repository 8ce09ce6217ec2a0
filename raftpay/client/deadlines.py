"""Enforces the deadlines of many calls with one timer, because a timer for each call would slow the client down."""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

# Scan for calls past their deadline at most this often, because there may be very many calls.
EXPIRE_EVERY_S: Final = 0.01


class DeadlineTimer:
    """Calls `expire` when the earliest deadline is reached. It must be created on the running loop.

    `expire` gets the loop time, ends the calls that are due by then, and returns the next deadline, or else `inf`.
    """

    def __init__(self, expire: Callable[[float], float]) -> None:
        self._expire = expire
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = inf

    def add(self, ends_s: float) -> None:
        """Make sure that the timer fires at the loop time `ends_s`, or earlier."""
        if ends_s < self._due_s:
            self.cancel()
            self._timer = self._loop.call_at(ends_s, self._fire)
            self._due_s = ends_s

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._due_s = inf

    def _fire(self) -> None:
        # A timer may fire slightly early, so treat its due time as reached.
        now_s = max(self._loop.time(), self._due_s)
        self._timer = None
        self._due_s = inf
        self.add(max(self._expire(now_s), self._loop.time() + EXPIRE_EVERY_S))
