"""Queries take turns: each is answered in slices, and no caller waits for more than one slice of each of the others.

Between two slices the event loop handles messages, heartbeats and payments. An exception in a query ends only that
query: its client is told, and the others are answered.
"""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Iterator
from functools import partial
from typing import Final

from raftpay.errors import StorageError
from raftpay.ledger.slices import DiskJob, RunJob
from raftpay.log import log_line
from raftpay.service.calls import UNAVAILABLE, Call, CallerConnection
from raftpay.service.shares import FairShare

logger = logging.getLogger("raftpay.node")

# A call, the steps that answer it, and whether they are heavy: they may hold more than LIGHT_ROWS_MAX rows.
PendingQuery = tuple[Call, Iterator[DiskJob | None], bool]

# How long queries may block the event loop in one go, not counting the current step.
SLICE_S: Final = 0.002
_PAUSE_S_MAX: Final = 0.005
LIGHT_ROWS_MAX: Final = 32
# So many heavy queries of one caller are under way at once.
HEAVY_MAX: Final = 4
_DONE: Final = object()


class QueryScheduler:
    """Queries that may be answered now. name: this node's.

    counts, sizes: of those that are not answered yet, and of those that somebody has announced with `update_counts`.
    """

    def __init__(self, name: str, run_job: RunJob) -> None:
        self._name, self._run_job = name, run_job
        self._loop = asyncio.get_running_loop()
        # Per connection, in order of arrival.
        self._lines: dict[CallerConnection, deque[PendingQuery]] = {}
        # By caller, the connections whose first query can go on. The first one of the first caller is next.
        self._ready: dict[str, deque[CallerConnection]] = {}
        # By caller, the connections whose first query is heavy. The first HEAVY_MAX are under way.
        self._heavy: defaultdict[str, deque[CallerConnection]] = defaultdict(deque)
        self._is_due = False
        self.counts, self.sizes = FairShare(), FairShare()

    @property
    def count(self) -> int:
        return self.counts.total

    def update_counts(self, call: Call, step: int) -> None:
        """step: 1 or -1."""
        self.counts.add(call.caller.name, step)
        self.sizes.add(call.caller.name, step * call.size_bytes)

    def add(self, call: Call, steps: Iterator[DiskJob | None], *, is_heavy: bool = False) -> None:
        """Answer the call with these steps when it is its connection's turn."""
        line = self._lines.setdefault(call.connection, deque())
        line.append((call, steps, is_heavy))
        self.update_counts(call, 1)
        if len(line) == 1:
            self._start(line[0])

    def _start(self, question: PendingQuery) -> None:
        call, _, is_heavy = question
        if is_heavy:
            self._heavy[call.caller.name].append(call.connection)
        if not is_heavy or len(self._heavy[call.caller.name]) <= HEAVY_MAX:
            self._make_ready(call.caller.name, call.connection)

    def _make_ready(self, name: str, connection: CallerConnection) -> None:
        if connection in self._lines:
            self._ready.setdefault(name, deque()).append(connection)
            if not self._is_due:
                self._is_due = True
                self._loop.call_soon(self._answer_some)

    def close(self) -> None:
        """Refuse what waits."""
        for line in self._lines.values():
            for call, _, _ in line:
                self.update_counts(call, -1)
                if call.is_open:
                    call.refuse(UNAVAILABLE, "this node is stopping, ask another one")
        for table in (self._lines, self._ready, self._heavy):
            table.clear()

    def _answer_some(self) -> None:
        end = self._loop.time() + SLICE_S
        while self._ready:
            connections = self._ready.pop(name := next(iter(self._ready)))
            line = self._lines[connection := connections.popleft()]
            if connections:
                self._ready[name] = connections
            step = self._go_on(*line[0][:2])
            if step is _DONE:
                self._finish(line)
            elif isinstance(step, DiskJob):
                self._run_job(step, partial(self._make_ready, name, connection))
            else:
                self._make_ready(name, connection)
            if self._loop.time() >= end:
                break
        self._is_due = bool(self._ready)
        if self._is_due:
            # A slice that could not be short is followed by a pause, in which payments have the loop.
            if (over_s := self._loop.time() - end) > SLICE_S:
                self._loop.call_later(min(over_s, _PAUSE_S_MAX), self._answer_some)
            else:
                self._loop.call_soon(self._answer_some)

    def _finish(self, line: deque[PendingQuery]) -> None:
        call, _, is_heavy = line.popleft()
        self.update_counts(call, -1)
        if is_heavy:
            (heavy := self._heavy[call.caller.name]).remove(call.connection)
            if len(heavy) >= HEAVY_MAX:
                self._make_ready(call.caller.name, heavy[HEAVY_MAX - 1])
        if line:
            self._start(line[0])
        else:
            del self._lines[call.connection]

    def _go_on(self, call: Call, steps: Iterator[DiskJob | None]) -> object:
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
