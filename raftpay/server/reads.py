"""Queries take turns: each is answered in slices, and no caller waits for more than one slice of each of the others.

Between two slices the event loop handles messages, heartbeats and payments. An exception in a query ends only that
query: its client is told, and the others are answered.

Linearizable reads on any node: waiting reads share one read barrier of the engine. reads.py then answers them.

A read that arrives during a round waits for the next one, because a round covers only reads that arrived before it
began. So any number of readers causes at most two rounds in flight, and each reader waits for at most two.

A read that may be a little old is answered at once, as long as the last round began recently enough. Only this node's
lease clock measures that, so the time of a suspend counts.
"""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Iterator
from functools import partial
from typing import Final

from raftpay.config import LimitsConfig
from raftpay.errors import RaftError, StorageError
from raftpay.lease_clock import LeaseClock
from raftpay.ledger.slices import DiskJob, RunJob
from raftpay.log import log_line
from raftpay.raft.node import RaftNode
from raftpay.server.calls import OVERLOADED, UNAVAILABLE, Call, CallerConnection, RefusalSender
from raftpay.wire.fair_share import FairShare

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
        self._queues: dict[CallerConnection, deque[PendingQuery]] = {}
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
        queue = self._queues.setdefault(call.connection, deque())
        queue.append((call, steps, is_heavy))
        self.update_counts(call, 1)
        if len(queue) == 1:
            self._start(queue[0])

    def _start(self, query: PendingQuery) -> None:
        call, _, is_heavy = query
        if is_heavy:
            self._heavy[call.caller.name].append(call.connection)
        if not is_heavy or len(self._heavy[call.caller.name]) <= HEAVY_MAX:
            self._make_ready(call.caller.name, call.connection)

    def _make_ready(self, name: str, connection: CallerConnection) -> None:
        if connection in self._queues:
            self._ready.setdefault(name, deque()).append(connection)
            if not self._is_due:
                self._is_due = True
                self._loop.call_soon(self._answer_some)

    def close(self) -> None:
        """Refuse what waits."""
        for queue in self._queues.values():
            for call, _, _ in queue:
                self.update_counts(call, -1)
                if call.is_open:
                    call.refuse(UNAVAILABLE, "this node is stopping, ask another one")
        for table in (self._queues, self._ready, self._heavy):
            table.clear()

    def _answer_some(self) -> None:
        end = self._loop.time() + SLICE_S
        while self._ready:
            connections = self._ready.pop(name := next(iter(self._ready)))
            queue = self._queues[connection := connections.popleft()]
            if connections:
                self._ready[name] = connections
            step = self._run_step(*queue[0][:2])
            if step is _DONE:
                self._finish(queue)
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

    def _finish(self, queue: deque[PendingQuery]) -> None:
        call, _, is_heavy = queue.popleft()
        self.update_counts(call, -1)
        if is_heavy:
            (heavy := self._heavy[call.caller.name]).remove(call.connection)
            if len(heavy) >= HEAVY_MAX:
                self._make_ready(call.caller.name, heavy[HEAVY_MAX - 1])
        if queue:
            self._start(queue[0])
        else:
            del self._queues[call.connection]

    def _run_step(self, call: Call, steps: Iterator[DiskJob | None]) -> object:
        """Do the next step. Returns what it yields, or _DONE if it was the last one."""
        try:
            return next(steps, _DONE)
        except Exception as error:  # noqa: BLE001  a question's outermost frame, where it ends
            self._fail_query(call, error)
            return _DONE

    def _fail_query(self, call: Call, error: Exception) -> None:
        if isinstance(error, StorageError):
            log_line(logger, logging.ERROR, "query failed: corrupt data", error=str(error))
        else:
            logger.error("query failed", exc_info=error)
        if call.is_open:
            call.refuse(UNAVAILABLE, f"{self._name} could not answer this query, ask another node: {error}")


# Waiting requests may be as long together as so many of the longest. Short ones are limited by their number alone.
_LONGEST_MAX: Final = 4
_SHORT_BYTES_MAX: Final = 1024


class LinearizableReads:
    """Reads waiting for a barrier. A round has a time limit, because without a majority it would never end."""

    def __init__(
        self, raft: RaftNode, refusals: RefusalSender, limits: LimitsConfig, run_job: RunJob, clock: LeaseClock
    ) -> None:
        self._raft = raft
        self._refusals = refusals
        self._waiting_max = limits.queue_requests_max
        self._size_bytes_max = _LONGEST_MAX * limits.message_bytes_max
        self._timeout_s = limits.request_timeout_s
        # In order of arrival; the current round covers none of them.
        self._waiting: list[PendingQuery] = []
        # The current round, and the reads that it covers.
        self._round: asyncio.Task[None] | None = None
        self._served: list[PendingQuery] = []
        self._now_s = clock.now_s
        # When the current round began, and the last one that was confirmed: the state is as new as any answer given
        # before that.
        self._begun_s = self._confirmed_s = float("-inf")
        # Reads whose round is confirmed. Entries applied meanwhile only make their answers newer.
        self._due = QueryScheduler(refusals.name, run_job)
        # Rounds since the start; compared with the number of reads it shows how well they share.
        self.round_count = 0

    def submit(
        self,
        call: Call,
        steps: Iterator[DiskJob | None],
        ahead: Iterator[DiskJob | None] | None = None,
        *,
        is_heavy: bool = False,
    ) -> None:
        """Answer the call with these steps once the state is known to be as new as any answer given before.

        ahead: steps that make those quicker and raise nothing. If no other read is there, they run during the round.
        is_heavy: as in reads.py.
        """
        if self._has_room(call):
            self._waiting.append((call, steps, is_heavy))
            self._due.update_counts(call, 1)
            if self._round is None:
                self._start_round()
                if ahead is not None and not self._due.count:
                    self._due.add(call, ahead)

    def submit_local(self, call: Call, steps: Iterator[DiskJob | None], *, is_heavy: bool = False) -> None:
        """Answer the call with these steps from this node's current state."""
        if self._has_room(call):
            self._due.add(call, steps, is_heavy=is_heavy)

    def submit_recent(
        self, call: Call, steps: Iterator[DiskJob | None], *, age_max_s: float, is_heavy: bool = False
    ) -> None:
        """Answer the call at once if this node's state is known to be at most so old, else as `submit` does."""
        age_s = self._now_s() - self._confirmed_s
        if age_s > age_max_s:
            self.submit(call, steps, is_heavy=is_heavy)
            return
        self.submit_local(call, steps, is_heavy=is_heavy)
        # In time for the next reads, so that a steady stream of them never waits.
        if age_s > age_max_s / 2 and self._round is None:
            self._start_round()

    def _has_room(self, call: Call) -> bool:
        name, counts, sizes = call.caller.name, self._due.counts, self._due.sizes
        # There are as many places again for connections that ask nothing else, which a flood must not keep out.
        if not counts.has_room(name, 1, self._waiting_max * (1 if call.connection.in_flight > 1 else 2)):
            call.refuse(OVERLOADED, f"{counts.total} reads are waiting already (queue_requests_max); try again later")
        elif call.size_bytes > _SHORT_BYTES_MAX and not sizes.has_room(name, call.size_bytes, self._size_bytes_max):
            call.refuse(OVERLOADED, f"reads of {sizes.total} bytes are waiting already; try again later")
        return call.is_open

    async def close(self) -> None:
        """End the current round and refuse the waiting reads."""
        if self._round is not None:
            self._round.cancel()
            await asyncio.gather(self._round, return_exceptions=True)
        for call, _, _ in self._waiting:
            call.refuse(UNAVAILABLE, "this node is stopping, ask another one")
        self._waiting.clear()
        self._due.close()

    def _start_round(self) -> None:
        self._served, self._waiting = self._waiting, []
        for call, _, _ in self._served:
            self._due.update_counts(call, -1)
        self.round_count += 1
        self._begun_s = self._now_s()
        self._round = asyncio.create_task(self._confirm(), name="read barrier")
        self._round.add_done_callback(self._confirmed)

    async def _confirm(self) -> None:
        async with asyncio.timeout(self._timeout_s):
            await self._raft.read_barrier()

    def _confirmed(self, task: "asyncio.Task[None]") -> None:
        """Serve the reads of the round, or refuse them; then start the next round."""
        served, self._served, self._round = self._served, [], None
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        match error:
            case None:
                self._confirmed_s = self._begun_s
                for call, steps, is_heavy in served:
                    self._due.add(call, steps, is_heavy=is_heavy)
            case RaftError():
                # A read changes nothing, so a lost one has no unknown outcome: the client just asks another node.
                for call, _, _ in served:
                    self._refusals.refuse_not_leader(call, self._raft.leader)
            case TimeoutError():
                for call, _, _ in served:
                    call.refuse(UNAVAILABLE, f"no majority confirmed the leader within {self._timeout_s} s; try again")
            case asyncio.CancelledError():
                self._waiting = served + self._waiting
                return
            case _:
                raise error
        if self._waiting:
            self._start_round()
