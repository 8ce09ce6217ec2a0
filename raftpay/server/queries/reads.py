"""Runs queries: LinearizableReads decides when a query may be answered, and QueryScheduler shares the time fairly.

A linearizable read waits for a read barrier, which confirms that this node has applied every acknowledged write. All
waiting reads share one barrier, called a round. A round covers only reads that arrived before it began, so later reads
wait for the next one. Each read therefore waits for at most two rounds, however many readers there are.

A read that accepts slightly old data is answered at once if the last round began recently enough. This node's lease
clock measures that age, so time spent suspended counts too.

Queries run in short slices, and callers take turns. Between slices the event loop handles messages, heartbeats and
payments (payment_priority.py). The queries of a connection run in order, except that one with long work steps aside
(`LongWork`). While one waits for pages, the disk also fetches those of the next ones (`PageWait`). An exception in a
query fails only that query.
"""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftpay.config import LimitsConfig
from raftpay.errors import HistoryMissingError, RaftError, StorageError
from raftpay.lease_clock import LeaseClock
from raftpay.ledger.slices import DiskJob, LongWork, PageWait, RunJob
from raftpay.log import log_line
from raftpay.server.payment_priority import SLICE_S, PaymentPriority
from raftpay.server.rpc.calls import OVERLOADED, QUERY_LACKS_HISTORY, UNAVAILABLE, Call, CallerConnection, RefusalSender
from raftpay.wire.fair_share import FairShare

# RaftNode is imported only for type checking, so that the in-memory test ledger needs no server libraries.
if TYPE_CHECKING:
    from raftpay.raft.node import RaftNode

logger = logging.getLogger("raftpay.node")


@dataclass(slots=True)
class PendingQuery:
    """A query that is not answered yet. Iterating over `steps` computes its answer."""

    call: Call
    steps: Iterator[DiskJob | None]
    # Whether it may load more than LIGHT_ROWS_MAX rows.
    is_heavy: bool = False
    # Its arguments for `PageWait.add`, or None if it has no pages to fetch in advance.
    wanted: object = None


_PAUSE_S_MAX: Final = 0.005
LIGHT_ROWS_MAX: Final = 32
# At most this many of a caller's queries with more than LIGHT_ROWS_MAX rows run at the same time.
HEAVY_MAX: Final = 4
# All waiting reads together can be as large as _LONGEST_MAX messages of the maximum size. A read of up to
# _SHORT_BYTES_MAX is exempt from that limit.
_LONGEST_MAX: Final = 4
_SHORT_BYTES_MAX: Final = 1024
# This many queries of a connection can share a wait for pages.
_SHARING_MAX: Final = 64
_DONE: Final = object()


class QueryScheduler:
    """Runs queries a little at a time, taking turns among callers. `name` is this node's name, for error messages.

    `counts` and `sizes` total each caller's unanswered queries. `update_counts` can add queries that wait elsewhere.
    admission.py has a scheduler of its own, whose queries are the checks of writes.
    """

    def __init__(self, name: str, run_job: RunJob, priority: PaymentPriority) -> None:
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
        self._is_due = False
        self.counts = FairShare()
        self.sizes = FairShare()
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
        if call.size_bytes > _SHORT_BYTES_MAX:
            self.sizes.add(call.caller.name, step * call.size_bytes)

    def add(self, call: Call, steps: Iterator[DiskJob | None], *, is_heavy: bool = False) -> None:
        """Queue a query. `steps` computes its answer, and is advanced whenever the call's connection has its turn."""
        self.update_counts(call, 1)
        self.add_counted([PendingQuery(call, steps, is_heavy)])

    def add_counted(self, queries: list[PendingQuery]) -> None:
        """Queue queries that `update_counts` has already counted."""
        for query in queries:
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
        for queue in (*self._queues.values(), *self._long.values()):
            for query in queue:
                self.update_counts(query.call, -1)
                if query.call.is_open:
                    query.call.refuse(UNAVAILABLE, "this node is stopping, ask another one")
        for table in (self._queues, self._long, self._ready, self._heavy):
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


class LinearizableReads:
    """Holds reads until a read barrier confirms that this node's state is current, then passes them on to run.

    Each barrier has a timeout, because without a majority it would never complete.
    """

    def __init__(
        self,
        raft: "RaftNode",
        refusals: RefusalSender,
        limits: LimitsConfig,
        run_job: RunJob,
        clock: LeaseClock,
        *,
        priority: PaymentPriority,
    ) -> None:
        self._raft = raft
        self._refusals = refusals
        self._waiting_max = limits.queue_requests_max
        self._size_bytes_max = _LONGEST_MAX * limits.message_bytes_max
        self._timeout_s = limits.request_timeout_s
        # These reads arrived after the current barrier began, so they wait for the next one.
        self._waiting: list[PendingQuery] = []
        self._loop = asyncio.get_running_loop()
        # `_round` is the read barrier in progress, or the callback that is about to begin one. `_served` has the reads
        # that wait for that barrier.
        self._round: asyncio.Future[object] | asyncio.Handle | None = None
        self._served: list[PendingQuery] = []
        # True if the last barrier served a single read. The next one then begins without waiting for others.
        self._is_lone_reader = False
        # One timer watches barrier after barrier, because setting one for each would be a good part of a read's cost.
        self._timer: asyncio.TimerHandle | None = None
        self._deadline_s = 0.0
        self._now_s = clock.now_s
        # When the current read barrier began, and when the last successful one began. This node has applied every write
        # that was acknowledged before `_confirmed_s`.
        self._begun_s = self._confirmed_s = float("-inf")
        # The scheduler runs the reads once they are confirmed. A delay there is safe: it only makes an answer newer.
        self._scheduler = QueryScheduler(refusals.name, run_job, priority)
        # The number of read barriers so far. Each confirms the leader once for all waiting reads.
        self.round_count = 0

    @property
    def slice_count(self) -> int:
        """The number of slices of time so far in which queries have run. Nothing else happens during one."""
        return self._scheduler.slice_count

    def submit(
        self,
        call: Call,
        steps: Iterator[DiskJob | None],
        ahead: Iterator[DiskJob | None] | None = None,
        *,
        is_heavy: bool = False,
        wanted: object = None,
    ) -> None:
        """Run `steps` to answer the call, once this node has applied every write acknowledged before the call.

        `ahead` prefetches data for `steps` and must not raise. It runs during the wait if no other read is active.
        `is_heavy` and `wanted` are explained at PendingQuery.
        """
        if self._try_admit(call):
            self._waiting.append(PendingQuery(call, steps, is_heavy, wanted))
            self._scheduler.update_counts(call, 1)
            if self._round is None:
                if self._is_lone_reader and not call.connection.sent_several:
                    self._begin_round()
                else:
                    self._start_round()
                if ahead is not None and self._scheduler.count == 1:
                    self._scheduler.add(call, ahead)

    def submit_local(
        self, call: Call, steps: Iterator[DiskJob | None], *, is_heavy: bool = False, wanted: object = None
    ) -> None:
        """Run `steps` to answer the call from this node's current state, which may be stale."""
        if self._try_admit(call):
            self._scheduler.update_counts(call, 1)
            self._scheduler.add_counted([PendingQuery(call, steps, is_heavy, wanted)])

    def submit_recent(
        self,
        call: Call,
        steps: Iterator[DiskJob | None],
        *,
        age_max_s: float,
        is_heavy: bool = False,
        wanted: object = None,
    ) -> None:
        """Answer at once if this node's state is at most `age_max_s` old. Otherwise wait for a read barrier."""
        age_s = self._now_s() - self._confirmed_s
        if age_s > age_max_s:
            self.submit(call, steps, is_heavy=is_heavy, wanted=wanted)
            return
        self.submit_local(call, steps, is_heavy=is_heavy, wanted=wanted)
        # Confirm the state again before it gets too old, so that a steady stream of these reads never has to wait.
        if age_s > age_max_s / 2 and self._round is None:
            self._start_round()

    def _try_admit(self, call: Call) -> bool:
        name = call.caller.name
        counts = self._scheduler.counts
        sizes = self._scheduler.sizes
        # Limit the waiting reads. A connection's only request gets twice the limit, so a flood cannot lock it out.
        if not counts.has_room(name, 1, self._waiting_max * (1 if call.connection.in_flight > 1 else 2)):
            call.refuse(OVERLOADED, f"{counts.total} reads are waiting already (queue_requests_max); try again later")
        elif call.size_bytes > _SHORT_BYTES_MAX and not sizes.has_room(name, call.size_bytes, self._size_bytes_max):
            call.refuse(OVERLOADED, f"reads of {sizes.total} bytes are waiting already; try again later")
        return call.is_open

    def close(self) -> None:
        for pending in (self._round, self._timer):
            if pending is not None:
                pending.cancel()
        waiting = self._served + self._waiting
        self._served = []
        self._waiting = []
        self._round = None
        for call in self._given_up(waiting):
            call.refuse(UNAVAILABLE, "this node is stopping, ask another one")
        self._scheduler.close()

    def _start_round(self) -> None:
        # Begin in the next iteration of the event loop, so that the reads that arrive together share one barrier.
        self._round = self._loop.call_soon(self._begin_round)

    def _begin_round(self) -> None:
        self._served += self._waiting
        self._waiting = []
        self.round_count += 1
        self._begun_s = self._now_s()
        self._round = barrier = self._raft.read_barrier()
        barrier.add_done_callback(self._confirmed)
        self._deadline_s = self._loop.time() + self._timeout_s
        if self._timer is None:
            self._timer = self._loop.call_at(self._deadline_s, self._on_timer, self.round_count)

    def _on_timer(self, watched_round: int) -> None:
        self._timer = None
        if not isinstance(self._round, asyncio.Future):
            return
        if watched_round == self.round_count:
            self._round.cancel()
        else:
            self._timer = self._loop.call_at(self._deadline_s, self._on_timer, self.round_count)

    def _confirmed(self, barrier: "asyncio.Future[object]") -> None:
        """Run or refuse the reads of the finished read barrier, then start the next barrier if reads are waiting."""
        error = TimeoutError() if barrier.cancelled() else barrier.exception()
        if barrier is not self._round:
            return  # The node is stopping.
        served = self._served
        self._served = []
        self._round = None
        self._is_lone_reader = len(served) == 1 and not self._waiting
        match error:
            case None:
                self._confirmed_s = self._begun_s
                self._scheduler.add_counted(served)
            case RaftError():
                # Send the client to another node. A read changes nothing, so repeating it is always safe.
                for call in self._given_up(served):
                    self._refusals.refuse_not_leader(call, self._raft.leader)
            case TimeoutError():
                for call in self._given_up(served):
                    call.refuse(UNAVAILABLE, f"no majority confirmed the leader within {self._timeout_s} s; try again")
            case _:
                raise error
        if self._waiting and self._round is None:
            self._begin_round()

    def _given_up(self, queries: list[PendingQuery]) -> list[Call]:
        """Stop counting these queries as unanswered, and return their calls."""
        for query in queries:
            self._scheduler.update_counts(query.call, -1)
        return [query.call for query in queries]
