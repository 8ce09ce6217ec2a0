"""Queries take turns: each is answered in slices, and no client waits for more than one slice of each of the others.

Between two slices the event loop handles messages, heartbeats and payments. An exception in a query ends only that
query: its client is told, and the others are answered.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import Final

from raftpay.errors import StorageError
from raftpay.ledger.slices import Job, RunJob
from raftpay.log import log_line
from raftpay.service.calls import UNAVAILABLE, Call, Outlet

logger = logging.getLogger("raftpay.node")

# A call, and the steps that answer it.
Question = tuple[Call, Iterator[Job | None]]

# How long queries may block the event loop in one go, not counting the current step.
SLICE_S: Final = 0.002
_DONE: Final = object()


class Questions:
    """Queries that may be answered now. name: this node's."""

    def __init__(self, name: str, run_job: RunJob) -> None:
        self._name, self._run_job = name, run_job
        self._loop = asyncio.get_running_loop()
        # Per connection, in order of arrival. The first connection is next.
        self._lines: dict[Outlet, deque[Question]] = {}
        # The same for connections whose first query waits for a read.
        self._waiting: dict[Outlet, deque[Question]] = {}
        self.count = self.size_bytes = 0

    def add(self, call: Call, steps: Iterator[Job | None]) -> None:
        """Answer the call with these steps when it is its connection's turn."""
        (self._waiting.get(call.outlet) or self._line_of(call.outlet)).append((call, steps))
        self.count += 1
        self.size_bytes += call.size_bytes

    def _line_of(self, outlet: Outlet) -> deque[Question]:
        if not self._lines:
            self._loop.call_soon(self._answer_some)
        return self._lines.setdefault(outlet, deque())

    def _has_read(self, outlet: Outlet) -> None:
        if outlet in self._waiting:
            self._line_of(outlet).extend(self._waiting.pop(outlet))

    def close(self) -> None:
        """Refuse what waits."""
        for line in (*self._lines.values(), *self._waiting.values()):
            for call, _ in line:
                if call.is_open:
                    call.refuse(UNAVAILABLE, "this node is stopping, ask another one")
        self._lines.clear()
        self._waiting.clear()
        self.count = self.size_bytes = 0

    def _answer_some(self) -> None:
        end = self._loop.time() + SLICE_S
        while self._lines:
            outlet = next(iter(self._lines))
            line = self._lines.pop(outlet)
            step = self._go_on(*line[0])
            if step is _DONE:
                self.size_bytes -= line.popleft()[0].size_bytes
                self.count -= 1
            if isinstance(step, Job):
                self._waiting[outlet] = line
                self._run_job(step, partial(self._has_read, outlet))
            elif line:
                self._lines[outlet] = line
            if self._loop.time() >= end:
                break
        if self._lines:
            self._loop.call_soon(self._answer_some)

    def _go_on(self, call: Call, steps: Iterator[Job | None]) -> object:
        """Do the next step. Returns what it yields, or _DONE if it was the last one."""
        try:
            return next(steps, _DONE)
        except Exception as error:  # noqa: BLE001  a question's outermost frame, where it ends
            self._give_up(call, error)
            return _DONE

    def _give_up(self, call: Call, error: Exception) -> None:
        if isinstance(error, StorageError):
            log_line(logger, logging.ERROR, "query failed: corrupt data", error=str(error))
        else:
            logger.error("query failed", exc_info=error)
        if call.is_open:
            call.refuse(UNAVAILABLE, f"{self._name} could not answer this query, ask another node: {error}")
