"""Shares a limit among callers by their names, so that a caller gains nothing by opening more connections.

Shares the event loop among callers. Reading, checking and starting requests takes time, and a caller may have a
thousand connections. So each caller has a budget for each turn of the loop, after which its connections wait in line.
"""

import asyncio
from collections.abc import Callable
from typing import Final


class FairShare:
    """A caller alone may use the whole limit. Others can then still take an equal share, up to twice the limit."""

    def __init__(self) -> None:
        self.total = 0
        self._used: dict[str, int] = {}

    def add(self, name: str, amount: int) -> None:
        """amount: negative to give it back."""
        self.total += amount
        if used := self._used.pop(name, 0) + amount:
            self._used[name] = used

    def has_room(self, name: str, amount: int, limit: int) -> bool:
        if self.total + amount <= limit:
            return True
        callers = len(self._used) + (name not in self._used)
        return self.total + amount <= 2 * limit and (self._used.get(name, 0) + amount) * callers <= limit


# Not counting the request that exceeds it.
TURN_BUDGET_S: Final = 0.01


class LoopTimeBudget:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # By caller: the time that it has used in this turn, and what continues each of its waiting connections.
        self._used_s: dict[str, float] = {}
        self._waiting: dict[str, dict[Callable[[], None], None]] = {}

    def charge(self, name: str, begun_s: float) -> None:
        """The caller has had the loop since then."""
        if (took_s := self._loop.time() - begun_s) > 0:
            if not self._used_s:
                self._loop.call_soon(self._next_turn)
            self._used_s[name] = self._used_s.get(name, 0.0) + took_s

    def has_time(self, name: str) -> bool:
        return self._used_s.get(name, 0.0) < TURN_BUDGET_S

    def try_start(self, name: str, resume: Callable[[], None]) -> bool:
        """Whether the caller has time left. If not, go_on is called when it has."""
        if self.has_time(name):
            return True
        self._waiting.setdefault(name, {})[resume] = None
        return False

    def _next_turn(self) -> None:
        # What a long request has overdrawn is paid back in turns, which others then have for themselves.
        self._used_s = {name: used_s - TURN_BUDGET_S for name, used_s in self._used_s.items() if used_s > TURN_BUDGET_S}
        if self._used_s:
            self._loop.call_soon(self._next_turn)
        for name, waiting in list(self._waiting.items()):
            while waiting and self.has_time(name):
                del waiting[resume := next(iter(waiting))]
                resume()
            if not waiting:
                del self._waiting[name]
