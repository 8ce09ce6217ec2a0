"""Group commit: requests that arrive while entries are in flight become the next entry together.

There is one queue, shared by all connections (write_queue.py). The leader gives each command its time here. This module
knows neither sockets nor the meaning of requests: it stores checked bytes and distributes the results of a command to
its calls.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from raftpay.config import COMMAND_OVERHEAD_BYTES_MAX, ClusterConfig
from raftpay.errors import ClockError, DiskFullError, LeadershipLostError, LedgerClosedError, NotLeaderError
from raftpay.ledger import AuditEvent, CreateTransferResult, Results
from raftpay.ledger.records import TransactionResults
from raftpay.ledger.types import SETTINGS_VERSION
from raftpay.log import log_line
from raftpay.replica.epochs import Epoch, EpochChange, encode_epoch_change
from raftpay.replica.replica import Replica
from raftpay.server.calls import (
    DISK_FULL,
    OVERLOADED,
    UNAVAILABLE,
    UNKNOWN,
    UNSUPPORTED,
    Call,
    CallProxy,
    RefusalSender,
)
from raftpay.server.command_time import CommandTime
from raftpay.server.protection import FencePort
from raftpay.server.requests import CheckedRequest, build_command, check_single_request, with_caller
from raftpay.server.write_queue import QueuedWrite, WriteQueue, WriteThrottle

logger = logging.getLogger("raftpay.node")

_request_of: Final = attrgetter("request")
_event_count_of: Final = attrgetter("request.event_count")

# A request is small if a command has room for so many of its size.
SMALL_PER_COMMAND: Final = 8
# So many commands of small requests may go before a large one. Without a limit, steady payments would starve it.
OVERTAKING_MAX: Final = 8

# One more command may be in flight for each such period in a round trip.
ROUND_TRIP_STEP_US: Final = 10_000

STOPPING: Final = "this node is stopping; nothing was written, use another one"
OUT_OF_TURN: Final = (
    "the request that this one is to follow has failed, or was not the last write of this connection. Nothing was "
    "written: send it without `after` once that one has its results"
)
CLOSED: Final = (
    "the ledger is read-only: it was restored from a backup, and may lack payments. Nothing was written. An admin "
    "opens it with `raftpay open`"
)
FOLLOWS: Final = "this is a standby, which takes no payments. Nothing was written: use the cluster that it follows"
TOO_EARLY: Final = (
    "{} cannot be used until every member of the cluster has command version {}, and one still has {}. Nothing was "
    "written: upgrade all nodes (`raftpay status` shows their releases), end a hold with `raftpay upgrade finish`, "
    "then send it again"
)
NO_ROOM: Final = "{}. Nothing was written. Reads go on, and payments resume by themselves once space is freed"
ENDED: Final = "another cluster has taken over this ledger. Nothing was written: use the addresses of its nodes"

# If a clock is set while a timer runs, the timer stays wrong until it fires: check again at least this often.
SWEEP_TIMER_MAX_S: Final = 30.0
# The clock and the event loop's timer may differ slightly: do not spin.
SWEEP_TIMER_MIN_S: Final = 0.005
# A full disk cannot store a sweep.
SWEEP_RETRY_S: Final = 0.25
# Nodes compare their books after commands: if there are none, a sweep follows this long after the last one.
IDLE_SAMPLE_NS: Final = 10 * 10**9
# While books differ and no majority agrees, nobody is answered: check again soon.
DOUBT_SAMPLE_NS: Final = 10**9
# How often to search the queue for requests that have waited too long, instead of once per such request.
EXPIRE_EVERY_S: Final = 0.02
# How often to ask whether requests that write_queue.py holds back may go.
HELD_TIMER_S: Final = 0.02
# A new leader is ready as soon as its first entry is committed: check again soon.
READY_TIMER_S: Final = 0.05


class GroupCommit:
    """The queue in front of the log, and the commands in the log that are not applied yet.

    may_acknowledge: False once another cluster may have taken over the ledger.
    host_refusal: why this node's host cannot take writes, and what to do; "" if it can.
    answered_count: events, since the start. declined: transfers by result, since the sampler last cleared it.
    """

    def __init__(
        self, config: ClusterConfig, replica: Replica, refusals: RefusalSender, fence: FencePort | None
    ) -> None:
        self._commit, self._limits, self._follows = config.commit, config.limits, config.standby
        self._raft = raft = replica.raft
        self._ledger = ledger = replica.ledger
        self._machine = replica.machine
        self._refusals = refusals
        self._loop = asyncio.get_running_loop()
        self._time = CommandTime(ledger, raft.cross_checks.time_ns, self._loop.time)
        # Accepted but not proposed.
        self._queue = WriteQueue(
            size_bytes_max=config.limits.queue_bytes_max,
            small_events_max=config.commit.command_events_max // SMALL_PER_COMMAND,
            requests_max=config.limits.queue_requests_max,
        )
        self.pacing = WriteThrottle(ledger, self._loop.time, self._queue.small_events_max)
        self._held_timer: asyncio.TimerHandle | None = None
        self._proposed_s = 0.0
        # Proposed but not applied, one batch per command, by a running number. A sweep is an empty batch.
        self._in_flight: dict[int, list[QueuedWrite]] = {}
        self._proposed_count = 0
        # Commands of small requests that have gone, in a row, while a large one waited.
        self._overtaking_count = 0
        self._is_closed = False
        # Logged once, not with each refusal.
        self._is_disk_full = False
        self._is_pump_due = False
        # The last command had one request and nothing waited: the next one need not wait for company.
        self._is_lone_caller = False
        self._deadline_timer: asyncio.TimerHandle | None = None
        # Looks whether a sweep is due, at the latest when the ledger's time is _sweep_due.
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._sweep_due = 0
        self._drained: asyncio.Future[None] | None = None
        self.may_acknowledge: Callable[[], bool] = (lambda: True) if fence is None else fence.may_acknowledge
        self._fence = fence
        self.host_refusal: Callable[[], str] = lambda: ""
        self.answered_count = 0
        self.declined: Counter[str] = Counter()
        # Ends the rest that sealing has asked for. Until then so many more events of small requests may pass.
        self._rest_timer: asyncio.TimerHandle | None = None
        self._rest_events = 0
        raft.on_role_change.append(self._role_changed)
        raft.health.refusal = lambda: self.refusal
        replica.sealer.on_behind = self._rest

    @property
    def in_flight_count(self) -> int:
        """Commands in the log that are not applied yet."""
        return len(self._in_flight)

    @property
    def refusal(self) -> str:
        """Why this node takes no payments although it leads an open ledger, and what to do; "" if it does."""
        if not self._raft.is_ready or not self._machine.epoch.is_open:
            return ""
        if why := (self._fence is not None and self._fence.refusal) or self.host_refusal():
            return why
        if lack := self._raft.full_disk_reason:
            return f"{lack}. Free some space, and payments resume by themselves"
        if any(batch and batch[0].deadline < self._loop.time() for batch in self._in_flight.values()):
            return "a majority does not store what it is sent. Look at the logs and disks of the nodes that lag"
        try:
            self._raft.cross_checks.time_ns()
        except ClockError as error:
            return str(error)
        return ""

    def now_ns(self) -> int:
        """Return the time that a command would get now. A node that cannot give one returns its best estimate."""
        if self._raft.is_ready:
            with suppress(ClockError):
                return self._time.now()
        clocks = self._raft.cross_checks.clocks
        return max(self._ledger.time, clocks.agreed_ns or clocks.wall_ns())

    # ---- incoming requests ------------------------------------------------------------------------------------------

    def check_writable(self) -> None:
        """Raise NotLeaderError or LedgerClosedError unless this node may propose. Cheap, because it is called before a
        request is decoded.
        """
        # Requests wait only if it was checked a moment ago, and it is checked again before any of them is proposed.
        if not self._queue.event_count:
            self._check_open()

    def _check_open(self) -> None:
        if not self._raft.is_ready:
            raise NotLeaderError(self._raft.leader)
        if not self._machine.epoch.is_open:
            raise self._closed()
        if self._fence is not None and not self._fence.may_acknowledge():
            why = self._fence.refusal or "the leader is checking that no other cluster has taken over"
            raise LedgerClosedError(f"nothing was written: {why}")
        if why := self.host_refusal():
            raise LedgerClosedError(f"nothing was written: {why}")

    def _closed(self) -> LedgerClosedError:
        if self._machine.epoch.successor:
            return LedgerClosedError(ENDED)
        return LedgerClosedError(CLOSED if self._follows is None or self._machine.epoch.is_copy else FOLLOWS)

    def submit(self, call: Call, request: CheckedRequest, *, is_single: bool = False) -> None:
        """Queue a checked request. Its call is answered with [timestamp, results], or refused.

        is_single: an operator's action, answered with [timestamp, result].
        """
        if self._is_closed:
            call.refuse(UNAVAILABLE, STOPPING)
            return
        limits, request = self._limits, with_caller(request, call.caller.recorded_name)
        if not self._queue.has_room(call, request):
            call.refuse(
                OVERLOADED,
                f"{len(self._queue)} requests of {self._queue.size_bytes} bytes wait already (limits "
                f"queue_requests_max = {limits.queue_requests_max}, queue_bytes_max = {limits.queue_bytes_max}); "
                "try again later",
            )
            return
        self._queue.add(self._timed(call, request, is_single=is_single))
        if self._is_pump_due:
            return
        if self._is_lone_caller and not self._in_flight and not call.connection.sent_several:
            self._pump()
        elif self._has_room():
            # Not at once: everything else that arrives in this turn of the event loop belongs to the same command.
            self._pump_soon()

    def turn(self, call: Call, act: CheckedRequest, after: Epoch) -> None:
        """Log an operator's act with which another epoch begins, in a command of its own.

        after: in closed books also the present epoch. They stay closed then, and no time passes in them.
        """
        self._propose([self._timed(call, act, is_single=True)], self._forked(after))

    def turn_automatically(self, acts: Sequence[AuditEvent], after: Epoch) -> None:
        """The same for acts of this node's own. Nobody learns the outcome: look at the epoch."""
        requests = [check_single_request(act) for act in acts]
        with suppress(NotLeaderError, DiskFullError, ClockError):
            if self._raft.is_ready and all(request.version <= self.version for request in requests):
                command = build_command(self._time.take(len(acts)), requests, version=self.version)
                turn = encode_epoch_change(EpochChange(self._machine.epoch, self._forked(after), command))
                self._raft.propose_then(turn, lambda _results, _error: self._pump_soon())

    def _forked(self, after: Epoch) -> Epoch:
        is_follower = self._machine.epoch.lineage != self._raft.bootstrap_id
        if is_follower and after.fork is None and self.version >= SETTINGS_VERSION:
            # This is the first event that a standby does not have from its origin.
            return replace(after, fork=self._ledger.changes.end)
        return after

    def record(self, act: AuditEvent) -> None:
        """Log an act of this node's own, if it takes writes. Nobody learns the outcome: look at the ledger."""
        request = check_single_request(act)
        with suppress(NotLeaderError, LedgerClosedError, DiskFullError, ClockError):
            self._check_open()
            if request.version <= self.version and not self._is_closed and not self._raft.full_disk_reason:
                command = build_command(self._time.take(1), [request], version=self.version)
                self._raft.propose_then(command, lambda _results, _error: None)

    def sweep(self) -> None:
        """Log a command without requests, unless one is in flight anyway."""
        if not self._in_flight:
            self._propose([])

    def end(self, successor: int) -> None:
        """Close the books for good: the cluster of that founding goes on with them."""
        if self._raft.is_ready and self._machine.epoch.is_open:
            self._propose([], replace(self._machine.epoch, is_open=False, successor=successor))

    def _timed(self, call: Call, request: CheckedRequest, *, is_single: bool) -> QueuedWrite:
        deadline = self._loop.time() + self._limits.request_timeout_s
        if self._deadline_timer is None:
            self._deadline_timer = self._loop.call_at(deadline, self._expire)
        return QueuedWrite(call, request, deadline, is_single)

    # ---- into the log -----------------------------------------------------------------------------------------------

    def _has_room(self) -> bool:
        """Whether another command may be in flight. On a long link it need not wait for a whole round trip."""
        more, timeouts = len(self._in_flight) + 1 - self._commit.commands_in_flight_max, self._raft.timeouts
        return more <= 0 or more * ROUND_TRIP_STEP_US <= max(timeouts.round_trip_us, timeouts.distance_us)

    def _rest(self, seconds: float) -> None:
        """Let requests wait in the queue for so long, except for a few small ones."""
        if self._rest_timer is None and self._raft.is_ready:
            self._rest_events = self._queue.small_events_max
            self._rest_timer = self._loop.call_later(seconds, self._rested)

    def _rested(self) -> None:
        self._rest_timer = None
        self._pump()

    def _look_at_held(self) -> None:
        self._held_timer = None
        self._pump()

    def _pump_soon(self) -> None:
        self._is_pump_due = True
        self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._is_pump_due = False
        try:
            if self._queue.event_count:
                self._propose_waiting()
        except (NotLeaderError, LedgerClosedError) as error:
            self._refuse_queue(error)
        if not self._in_flight:
            self._arm_sweep()
            if self._is_closed:
                self._tell_drained()

    def _propose_waiting(self) -> None:
        """Raises like `check_writable`."""
        queue, events_max = self._queue, self._commit.command_events_max
        queue.held = self.pacing.held(queue)
        if queue.held and self._held_timer is None:
            self._held_timer = self._loop.call_later(HELD_TIMER_S, self._look_at_held)
        while queue.has_due and self._has_room():
            if self._rest_timer is not None:
                if self._rest_events:
                    taken = self._propose_next(queue.take_small, self._rest_events)
                    self._rest_events -= sum(write.request.weight for write in taken)
                return
            may_overtake = self._overtaking_count < OVERTAKING_MAX and queue.has_large
            if may_overtake and self._propose_next(queue.take_small, events_max):
                self._overtaking_count += 1
            else:
                self._overtaking_count = 0
                self._propose_next(queue.take_batch, events_max)

    def _propose_next(self, take: Callable[[int, int], list[QueuedWrite]], events_max: int) -> list[QueuedWrite]:
        """Propose and return what `take` removes from the queue."""
        self._check_open()
        batch, version, lack = [], self.version, self._lack_of_room()
        for write in take(events_max, self._raft.options.entry_bytes_max - COMMAND_OVERHEAD_BYTES_MAX):
            if write.request.version > version:
                write.call.refuse(UNSUPPORTED, TOO_EARLY.format(write.request.feature, write.request.version, version))
            elif lack and not write.request.is_urgent:
                write.call.refuse(DISK_FULL, NO_ROOM.format(lack))
            elif write.request.heavy_kib and (why := self.pacing.complaint(write.request.heavy_kib)):
                write.call.refuse(OVERLOADED, why)
            elif write.request.after is None or write.may_follow:
                batch.append(write)
            else:
                write.call.refuse(UNAVAILABLE, OUT_OF_TURN)
        if batch:
            self._propose(batch, version=version)
        return batch

    def _propose(self, batch: list[QueuedWrite], after: Epoch | None = None, *, version: int = 0) -> bool:
        """Propose the command for these requests, or refuse their calls. Returns whether it was proposed.

        after: the epoch that begins with it. version: `self.version`, if the caller has it.
        """
        # A sweep can wait, unless it is to end a doubt that blocks all reads.
        if not batch and after is None and self._lack_of_room() and not self._raft.cross_checks.divergence.doubt:
            return False
        try:
            # Later than every time in the log: the ledger has applied everything of earlier terms (is_ready), and later
            # times were given here.
            is_still = after is not None and after.is_same(self._machine.epoch)
            time = self._time.take(sum(map(_event_count_of, batch)), is_still=is_still)
            command = build_command(time, [*map(_request_of, batch)], version=version or self.version)
            if after is not None:
                command = encode_epoch_change(EpochChange(self._machine.epoch, after, command))
            self._proposed_count, self._proposed_s = self._proposed_count + 1, self._loop.time()
            self._raft.propose_then(command, partial(self._ended, self._proposed_count))
        except (NotLeaderError, DiskFullError, ClockError) as error:
            self._refuse(batch, error)
            return False
        self._in_flight[self._proposed_count] = batch
        return True

    @property
    def version(self) -> int:
        """Of new commands: the newest that every member can apply. During a rolling upgrade, the oldest member's.

        A node whose release is too old even for the oldest version that the ledger still takes stops by itself and
        says so.
        """
        return max(self._ledger.version_min, min(self._raft.options.command_version, self._raft.command_version))

    def _lack_of_room(self) -> str:
        """Whose disks are too full for a write, or "". Asks another node to lead if that helps."""
        if lack := self._raft.full_disk_reason:
            self._raft.cannot_serve(lack)
            if not self._is_disk_full:
                log_line(logger, logging.WARNING, "disk full, writes are refused until there is room", error=lack)
        elif self._is_disk_full:
            log_line(logger, logging.INFO, "the disk has room again, writes are taken")
        self._is_disk_full = bool(lack)
        return lack

    # ---- out of the log ---------------------------------------------------------------------------------------------

    def _ended(self, number: int, results: object, error: Exception | None) -> None:
        """Called from within the engine. A lone client is answered at once, unless something stands in for its call:
        that might call the engine.
        """
        batch = self._in_flight.get(number, ())
        if len(batch) == 1 and results and not isinstance(batch[0].call, CallProxy):
            self._answer(number, results, None)
        else:
            self._loop.call_soon(self._answer, number, results, error)

    def _answer(self, number: int, results: object, error: Exception | None) -> None:
        batch = self._in_flight.pop(number, None)
        if batch is None:
            return  # An engine that fails while it proposes tells so twice.
        if error is None:
            self._spread(batch, results)
            if batch:
                now_s = self._loop.time()
                self.pacing.ended(batch, now_s - self._proposed_s - self._raft.timeouts.round_trip_us / 1e6)
                self._raft.health.commits.add(now_s - batch[0].deadline + self._limits.request_timeout_s)
        else:
            self._refuse(batch, error)
        self._is_lone_caller = len(batch) == 1 and not self._in_flight and not self._queue.event_count
        # Requests may have arrived meanwhile: read them first.
        if not self._is_pump_due:
            self._pump_soon()

    def _spread(self, batch: list[QueuedWrite], results: object) -> None:
        """Give each call the results of its own request."""
        assert isinstance(results, list), "the machine returns a list of Results"
        if not results:
            # It came too late, or it is a sweep.
            self._refuse(batch, self._closed())
            return
        if not self.may_acknowledge():
            self._refuse(batch, LeadershipLostError("it is in the log, but another cluster may have replaced this one"))
            return
        assert len(results) == len(batch)
        for place, write in enumerate(batch):
            if write.call.is_open:
                result: Results = results[place]
                numbers = result.results
                if isinstance(result, TransactionResults):
                    write.call.answer((result.timestamp, bytes(numbers), result.receipts))
                else:
                    write.call.answer((result.timestamp, numbers[0] if write.is_single else bytes(numbers)))
                self.answered_count += len(numbers)
                if any(numbers) and write.request.is_transfers:
                    self._count_declined(numbers)

    def _count_declined(self, numbers: list[int]) -> None:
        for number, count in Counter(numbers).items():
            if not (result := CreateTransferResult(number)).is_ok:
                self.declined[result.wire_name] += count

    # ---- ends without a result --------------------------------------------------------------------------------------

    def _refuse(self, batch: list[QueuedWrite], error: Exception) -> None:
        for write in batch:
            if write.call.is_open:
                self._refusals.refuse(write.call, error)

    def _refuse_queue(self, error: Exception) -> None:
        self._refuse(self._queue.take_all(), error)

    def _expire(self) -> None:
        """Refuse requests that have waited too long, and set the timer for the next one."""
        self._deadline_timer = None
        now, timeout_s = self._loop.time(), self._limits.request_timeout_s
        due: list[float] = []
        for batch in self._in_flight.values():
            for write in batch:
                if not write.call.is_open:
                    continue
                if write.deadline > now:
                    due.append(write.deadline)
                    continue
                write.call.refuse(
                    UNKNOWN,
                    f"in the log, but not committed within {timeout_s} s (request_timeout_s); it may still be",
                )
        for write in self._queue.take_due(now):
            write.call.refuse(
                UNAVAILABLE, f"waited {timeout_s} s (request_timeout_s) for its place in the log; nothing was written"
            )
        if (next_deadline := self._queue.next_deadline) is not None:
            due.append(next_deadline)
        if due:
            self._deadline_timer = self._loop.call_at(max(min(due), now + EXPIRE_EVERY_S), self._expire)
        self._tell_drained()

    def _role_changed(self, role: str) -> None:
        self._stop_sweeping()
        self._pump()

    # ---- expiry of pending transfers while there are no requests ----------------------------------------------------

    def _arm_sweep(self) -> None:
        """Set a timer for the next expiry, if this node leads and nothing in flight would sweep anyway."""
        if self._is_closed or self._in_flight:
            return
        is_in_doubt = bool(self._raft.cross_checks.divergence.doubt)
        next_sample = self._ledger.time + (DOUBT_SAMPLE_NS if is_in_doubt else IDLE_SAMPLE_NS)
        due = min(self._ledger.next_expiry or next_sample, next_sample)
        if self._sweep_timer is not None and self._sweep_due <= due:
            return  # Each command puts the next sample off: a timer for each would cost more than one too early.
        if self._raft.role != "leader" or not self._machine.epoch.is_open:
            return
        if not self._raft.is_ready and not is_in_doubt:
            self._sweep_in(READY_TIMER_S, due=0)
        elif self._ledger.account_count:
            wait_s = self._time.wait_s(due)
            if wait_s > 0:
                self._sweep_in(min(max(wait_s, SWEEP_TIMER_MIN_S), SWEEP_TIMER_MAX_S), due)
            elif not self._propose([]):
                self._sweep_in(SWEEP_RETRY_S, due)

    def _sweep_in(self, wait_s: float, due: int) -> None:
        self._stop_sweeping()
        self._sweep_due, self._sweep_timer = due, self._loop.call_later(wait_s, self._look_for_sweep)

    def _look_for_sweep(self) -> None:
        self._sweep_timer = None
        self._arm_sweep()

    def _stop_sweeping(self) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None

    # ---- the end ----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Accept no more requests. Accepted ones continue."""
        self._is_closed = True
        self._stop_sweeping()

    async def drain(self, timeout_s: float) -> bool:
        """After `close`, wait until everything queued or in the log is applied. Returns whether that was achieved."""
        self._drained = self._loop.create_future()
        self._tell_drained()
        try:
            async with asyncio.timeout(timeout_s):
                await self._drained
        except TimeoutError:
            return False
        return True

    def abandon(self) -> None:
        """Leave no timer running, and no call without an answer."""
        self._stop_sweeping()
        for timer in (self._deadline_timer, self._rest_timer, self._held_timer):
            if timer is not None:
                timer.cancel()
        for write in self._queue.take_all():
            write.call.refuse(UNAVAILABLE, STOPPING)
        for batch in self._in_flight.values():
            for write in batch:
                if write.call.is_open:
                    write.call.refuse(UNKNOWN, "the node stopped before it was known to be committed")

    def _tell_drained(self) -> None:
        if self._drained is not None and not self._drained.done() and not self._queue and not self._in_flight:
            self._drained.set_result(None)
