"""Runs queries in short slices, in which callers take turns. Payments pass between slices (payment_priority.py).

The queries of a connection run in order, except that one with long work steps aside (`LongWork`), as does a lookup of
a few balances that needs the disk. While another query waits for pages, the disk also fetches those of the next ones
(`PageWait`). An exception in a query fails only that query.
"""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from raftpay.errors import HistoryMissingError, StorageError
from raftpay.ledger.slices import DiskJob, LongWork, PageWait, RunJob
from raftpay.log import log_line
from raftpay.server.load.payment_priority import SLICE_S, PaymentPriority
from raftpay.server.rpc.calls import QUERY_LACKS_HISTORY, UNAVAILABLE, Call, CallerConnection
from raftpay.wire.fair_share import FairShare

logger = logging.getLogger("raftpay.node")


@dataclass(slots=True, eq=False)
class PendingQuery:
    """A query that is not answered yet. Iterating over `steps` computes its answer."""

    call: Call
    steps: Iterator[DiskJob | None]
    # Whether it may load more than LIGHT_ROWS_MAX rows.
    is_heavy: bool = False
    # Its arguments for `PageWait.add`, or None if it has no pages to fetch in advance.
    wanted: object = None
    # Whether it looks up current balances.
    is_balance: bool = False


_PAUSE_S_MAX: Final = 0.005
LIGHT_ROWS_MAX: Final = 32
# At most this many of a caller's queries with more than LIGHT_ROWS_MAX rows run at the same time.
HEAVY_MAX: Final = 4
# A request of up to this size does not count towards `sizes`.
SHORT_BYTES_MAX: Final = 1024
# This many queries of a connection can share a wait for pages.
_SHARING_MAX: Final = 64
# This many lookups of balances can wait for the disk outside their queues.
_WAITING_ASIDE_MAX: Final = 32
_DONE: Final = object()


class QueryScheduler:
    """Runs queries a little at a time, taking turns among callers. `name` is this node's name, for error messages.

    `counts` and `sizes` total each caller's unanswered queries. `update_counts` can add queries that wait elsewhere.
    A scheduler shares those totals with `counted_with`.

    admission.py has a scheduler of its own, whose queries are the checks of writes.
    """

    def __init__(
        self, name: str, run_job: RunJob, priority: PaymentPriority, *, counted_with: "QueryScheduler | None" = None
    ) -> None:
        self._name = name
        self._run_job = run_job
        self._priority = priority
        self._loop = asyncio.get_running_loop()
        self._now_s = priority.now_s
        # The queries of each connection, in order of arrival.
        self._queues: dict[CallerConnection, deque[PendingQuery]] = {}
        # For each caller, the connections whose next query can run. Callers and connections take turns in this order.
        self._ready: dict[str, deque[CallerConnection]] = {}
        # For each caller, the connections whose next query may load many rows. Only the first HEAVY_MAX of them run.
        self._heavy: defaultdict[str, deque[CallerConnection]] = defaultdict(deque)
        # For each kind of long work, the queries that have left their connection's queue for it. Only the first runs.
        self._long: defaultdict[LongWork, deque[PendingQuery]] = defaultdict(deque)
        self._waiting_aside: list[PendingQuery] = []
        self._is_due = False
        self.counts: FairShare = FairShare() if counted_with is None else counted_with.counts
        self.sizes: FairShare = FairShare() if counted_with is None else counted_with.sizes
        # How often queries were interrupted to give the event loop back. The ledger can change at each interruption.
        self.interruption_count = 0
        self.slice_count = 0

    @property
    def count(self) -> int:
        return self.counts.total

    def has_work_of(self, connection: CallerConnection) -> bool:
        return connection in self._queues

    def update_counts(self, call: Call, step: int) -> None:
        """Add the call to its caller's totals of unanswered queries (`step` 1), or remove it (`step` -1)."""
        self.counts.add(call.caller.name, step)
        if call.size_bytes > SHORT_BYTES_MAX:
            self.sizes.add(call.caller.name, step * call.size_bytes)

    def add(self, call: Call, steps: Iterator[DiskJob | None], *, is_heavy: bool = False) -> None:
        """Queue a query. `steps` computes its answer, and is advanced whenever the call's connection has its turn."""
        self.update_counts(call, 1)
        self.add_counted(PendingQuery(call, steps, is_heavy))

    def add_counted(self, query: PendingQuery) -> None:
        """Queue a query that `update_counts` has already counted."""
        if (queue := self._queues.get(query.call.connection)) is not None:
            queue.append(query)
        else:
            self._queues[query.call.connection] = deque((query,))
            self._start(query)

    def _start(self, query: PendingQuery) -> None:
        call = query.call
        if query.is_heavy:
            self._heavy[call.caller.name].append(call.connection)
        if not query.is_heavy or len(self._heavy[call.caller.name]) <= HEAVY_MAX:
            self._make_ready(call.caller.name, call.connection)

    def _make_ready(self, name: str, connection: CallerConnection) -> None:
        if connection in self._queues:
            self._ready.setdefault(name, deque()).append(connection)
            if not self._is_due:
                self._is_due = True
                self._loop.call_soon(self._answer_some)

    def close(self) -> None:
        for queue in (*self._queues.values(), *self._long.values(), self._waiting_aside):
            for query in queue:
                self.update_counts(query.call, -1)
                if query.call.is_open:
                    query.call.refuse(UNAVAILABLE, "this node is stopping, ask another one")
        for table in (self._queues, self._long, self._ready, self._heavy, self._waiting_aside):
            table.clear()

    def _answer_some(self) -> None:
        now_s = self._now_s()
        end = now_s + self._priority.slice_s
        self.slice_count += 1
        while self._ready:
            connections = self._ready.pop(name := next(iter(self._ready)))
            queue = self._queues[connection := connections.popleft()]
            if connections:
                self._ready[name] = connections
            if rest_s := self._priority.rest_s(connection):
                self._loop.call_later(rest_s, self._make_ready, name, connection)
                continue
            step = self._run_step(queue[0])
            # While nobody else waits for a turn, go straight on from one light query of the connection to its next.
            while step is _DONE and not self._ready and _are_light(queue, name) and self._now_s() < end:
                self.update_counts(queue.popleft().call, -1)
                step = self._run_step(queue[0])
            if step is _DONE:
                self._finish(queue)
            elif isinstance(step, LongWork):
                self._set_aside(step, queue[0])
                self._finish(queue)
            elif isinstance(step, DiskJob) and self._try_wait_aside(step, queue[0]):
                self._finish(queue)
            elif isinstance(step, DiskJob):
                if isinstance(step, PageWait):
                    self._share(step, queue, end)
                self._run_job(step, partial(self._make_ready, name, connection))
            else:
                self._make_ready(name, connection)
            begun_s = now_s
            now_s = self._now_s()
            self._priority.charge(connection, now_s - begun_s)
            if now_s >= end:
                break
        self._is_due = bool(self._ready)
        if self._is_due:
            self.interruption_count += 1
            # If the queries ran much longer than SLICE_S, pause briefly so that payments get the event loop.
            if (over_s := self._now_s() - end) > SLICE_S:
                self._loop.call_later(min(over_s, _PAUSE_S_MAX), self._answer_some)
            else:
                self._loop.call_soon(self._answer_some)

    def _try_wait_aside(self, job: DiskJob, query: PendingQuery) -> bool:
        """Run the job of a light lookup of balances, and queue the lookup anew after it. Return False for others."""

        def resume() -> None:
            if query in self._waiting_aside:
                self._waiting_aside.remove(query)
                self.add_counted(query)

        if not query.is_balance or query.is_heavy or len(self._waiting_aside) >= _WAITING_ASIDE_MAX:
            return False
        self._waiting_aside.append(query)
        self.update_counts(query.call, 1)
        self._run_job(job, resume)
        return True

    def _share(self, wait: PageWait, queue: deque[PendingQuery], end_s: float) -> None:
        for query in islice(queue, 1, _SHARING_MAX):
            if self._now_s() >= end_s:
                return
            if query.wanted is not None and not wait.add(query.wanted):
                query.wanted = None

    def _finish(self, queue: deque[PendingQuery]) -> None:
        query = queue.popleft()
        call = query.call
        self.update_counts(call, -1)
        if query.is_heavy:
            (heavy := self._heavy[call.caller.name]).remove(call.connection)
            if len(heavy) >= HEAVY_MAX:
                self._make_ready(call.caller.name, heavy[HEAVY_MAX - 1])
        if queue:
            self._start(queue[0])
        else:
            del self._queues[call.connection]

    def _set_aside(self, work: LongWork, query: PendingQuery) -> None:
        self._long[work].append(query)
        self.update_counts(query.call, 1)
        self.interruption_count += 1
        if len(self._long[work]) == 1:
            self._loop.call_soon(self._run_long, work)

    def _run_long(self, work: LongWork) -> None:
        """Run the queries that wait for this kind of work, for one slice of time or until one needs the disk."""
        end = self._now_s() + self._priority.slice_s
        self.slice_count += 1
        while queue := self._long.get(work):
            step = self._run_step(queue[0])
            if isinstance(step, DiskJob):
                self._run_job(step, partial(self._run_long, work))
                return
            if step is _DONE or step not in (None, work):
                query = queue.popleft()
                self.update_counts(query.call, -1)
                if isinstance(step, LongWork):
                    self._set_aside(step, query)
            if queue and self._now_s() >= end:
                self.interruption_count += 1
                self._loop.call_soon(self._run_long, work)
                return

    def _run_step(self, query: PendingQuery) -> object:
        """Run the next step of a query. Return what the step yields, or _DONE if the query has finished or failed."""
        try:
            return next(query.steps, _DONE)
        except Exception as error:  # noqa: BLE001  an error must fail only this query
            self._fail_query(query.call, error)
            return _DONE

    def _fail_query(self, call: Call, error: Exception) -> None:
        if isinstance(error, HistoryMissingError):
            if call.is_open:
                call.refuse(QUERY_LACKS_HISTORY, f"{error}. Ask another node, or try again")
            return
        if isinstance(error, StorageError):
            found = error.found
            log_line(logger, logging.ERROR, "query failed: corrupt data", error=found)
        else:
            found = str(error)
            logger.error("query failed", exc_info=error)
        if call.is_open:
            call.refuse(UNAVAILABLE, f"{self._name} could not answer this query, ask another node: {found}")


def _are_light(queue: deque[PendingQuery], name: str) -> bool:
    """Return whether the first two queries of a connection are light, and the second is still of the caller `name`."""
    return len(queue) > 1 and not queue[0].is_heavy and not queue[1].is_heavy and queue[1].call.caller.name == name
