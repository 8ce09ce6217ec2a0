"""Lets payments go before queries in a gateway worker.

A payment needs the event loop about six times on its way through the gateway. If each iteration of the loop serves
dozens of reads, the payment waits for all of them six times. So while writes are arriving:

1. Reads begin at a pace that leaves most of the worker's time free. The pace follows from the processor time that
   recent reads have taken, so it does not depend on how long the nodes take to answer. Tokens take turns, so that one
   token's many reads do not delay the others. The reads of a token begin in order of arrival.
2. Pacing helps only if callers slow down in turn. If a read would have to wait longer than WAIT_S_MAX, they evidently
   do not. Then all reads begin, and none is paced for SUSPENDED_S, so the worker serves as many as it can.

While nobody writes, reads are neither delayed nor timed.
"""

import asyncio
import time
import types
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from math import inf
from typing import Any, Final, TypeVar

# Reads are paced for this long after a write has arrived.
PAYING_S: Final = 0.02
# Paced reads may use this share of the time, as `measure` counts it. They use nearly twice as much in all, because
# small groups of reads cost more outside their handlers.
READ_SHARE: Final = 0.25
WAIT_S_MAX: Final = 0.1
SUSPENDED_S: Final = 10.0
# Waiting reads begin in groups at this interval, so that a group shares its messages to the nodes.
TICK_S: Final = 0.005
# This is about what a request costs outside its handler, for its socket and its HTTP.
HTTP_S: Final = 0.00004
# A read counts with at most this cost, so that one long download does not delay the reads after it.
COST_S_MAX: Final = 0.001
# The weight of the newest read in the average cost.
_WEIGHT: Final = 0.05

Reply = TypeVar("Reply")


class ReadPacer:
    """Decides when the reads of one worker may begin. It must be created on the running loop.

    `processor_s` returns the processor time that the loop's thread has used.
    """

    def __init__(self, processor_s: Callable[[], float] = time.thread_time) -> None:
        self._processor_s, self._loop = processor_s, asyncio.get_running_loop()
        self._pacing_until_s = self._suspended_until_s = -inf
        # The average processor time of a read, and the loop time from which the next read to arrive may begin.
        self._cost_s, self._next_s = HTTP_S, -inf
        # The waiting reads of each token, each with the time by which it must begin. Tokens take turns in this order.
        # A timer is set exactly while there are any.
        self._waiting: dict[str, deque[tuple[float, asyncio.Future[None]]]] = {}
        # The times from which a further read may begin. There are as many as there are waiting reads.
        self._begins_s: deque[float] = deque()

    def note_write(self) -> None:
        if (now_s := self._loop.time()) >= self._suspended_until_s:
            self._pacing_until_s = now_s + PAYING_S

    @property
    def is_pacing(self) -> bool:
        """Whether a read that arrives now must call `wait_turn`, and then run within `measure`."""
        return self._loop.time() < self._pacing_until_s

    async def wait_turn(self, token: str) -> None:
        now_s = self._loop.time()
        # Time that reads have left unused is saved for only one tick, because more would allow a long burst.
        begin_s = max(self._next_s, now_s - TICK_S)
        self._next_s = begin_s + self._cost_s / READ_SHARE
        if begin_s > now_s + WAIT_S_MAX:
            self._pacing_until_s, self._suspended_until_s = -inf, now_s + SUSPENDED_S
        elif self._waiting or begin_s > now_s:
            if not self._waiting:
                self._loop.call_later(TICK_S, self._tick)
            turn: asyncio.Future[None] = self._loop.create_future()
            self._waiting.setdefault(token, deque()).append((now_s + WAIT_S_MAX, turn))
            self._begins_s.append(begin_s)
            await turn

    @types.coroutine
    def measure(self, read: Awaitable[Reply]) -> Generator[Any, None, Reply]:
        """Await a read, and add the processor time of its steps to the average cost."""
        steps, clock, cost_s = _steps_of(read), self._processor_s, HTTP_S
        interruption: BaseException | None = None
        while True:
            begun_s = clock()
            try:
                awaited = steps.send(None) if interruption is None else steps.throw(interruption)
            except StopIteration as end:
                self._cost_s += _WEIGHT * (min(cost_s + clock() - begun_s, COST_S_MAX) - self._cost_s)
                reply: Reply = end.value
                return reply
            finally:
                interruption = None
            cost_s += clock() - begun_s
            try:
                yield awaited
            except BaseException as error:  # noqa: BLE001 - passed on to the read, as `await` would
                interruption = error

    def _tick(self) -> None:
        waiting, begins_s, now_s = self._waiting, self._begins_s, self._loop.time()
        if has_ended := now_s >= self._pacing_until_s:
            self._next_s = -inf
        while waiting and (has_ended or begins_s[0] <= now_s):
            begins_s.popleft()
            self._begin(next(iter(waiting)))
        # A read that other tokens have overtaken for too long begins out of turn.
        for token, reads in list(waiting.items()):
            while reads and reads[0][0] <= now_s:
                begins_s.pop()
                self._begin(token)
        if waiting:
            self._loop.call_later(TICK_S, self._tick)

    def _begin(self, token: str) -> None:
        """Let the token's oldest read begin, and move the token to the end of the line."""
        reads = self._waiting.pop(token)
        if not (turn := reads.popleft()[1]).done():
            turn.set_result(None)
        if reads:
            self._waiting[token] = reads


async def _steps_of(read: Awaitable[Reply]) -> Reply:
    """Return a coroutine, which can be run step by step, for any awaitable."""
    return await read
