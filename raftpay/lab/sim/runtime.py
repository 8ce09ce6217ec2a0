"""Simulated time: one schedule for all, and an asyncio loop on it for each node.

RaftNode and GroupCommit run on a NodeLoop as on a real loop. An event from outside is delivered to a node's loop and
runs as one iteration, with all the callbacks that it schedules with call_soon. An iteration takes time, so events that
arrive meanwhile are handled together afterwards; a paused node handles nothing until it resumes. This module knows no
Raft rules, messages or faults.

Replaces the two threads of a node: their work takes simulated time, and the node may end in the middle of it.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from functools import partial
from heapq import heappop, heappush
from types import CoroutineType
from typing import Any, Final

import msgspec

from raftpay.errors import StorageError
from raftpay.lab.sim.disk import PowerLossError
from raftpay.storage.background import Steps, StepsDone
from raftpay.storage.journal import SyncJob

# The cost of a loop iteration.
ITERATION_S: Final = 0.00005
# Finished tasks are forgotten once there are so many.
TASKS_KEPT: Final = 64
# Check whether a run is over only every so many events: checking after each would take a twentieth of the run.
CHECK_EVERY: Final = 16

Callback = Callable[..., object]


class SimScheduler:
    """Simulated seconds, and the events in them. Events of one moment run in the order in which they were scheduled.

    running: the loop whose iteration it is, so that the engines' shared clock asks the right node. entered: the loop
        that asyncio takes for the running one, that of the latest iteration.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.running: NodeLoop | None = None
        self.entered: NodeLoop | None = None
        self._heap: list[tuple[float, int, Callback, tuple[object, ...]]] = []
        self._count = 0

    @property
    def moment_s(self) -> float:
        """The time for the code that is running: a stall within its iteration has passed, for all else it has not."""
        return self.now_s if self.running is None else self.now_s + self.running.spent_s

    def at(self, when_s: float, act: Callback, *args: object) -> None:
        self._count += 1
        now_s = self.now_s
        heappush(self._heap, (when_s if when_s > now_s else now_s, self._count, act, args))

    def after(self, delay_s: float, act: Callback, *args: object) -> None:
        self._count += 1
        heappush(self._heap, (self.now_s + delay_s if delay_s > 0.0 else self.now_s, self._count, act, args))

    def run_until(self, end_s: float, is_over: Callable[[], bool]) -> None:
        """Run events until then, or until it is over, which is checked before the first and every CHECK_EVERY."""
        heap, left = self._heap, 0
        while heap and heap[0][0] <= end_s:
            if left == 0:
                if is_over():
                    return
                left = CHECK_EVERY
            left -= 1
            self.now_s, _, act, args = heappop(heap)
            act(*args)
        if not is_over():
            self.now_s = max(self.now_s, end_s)

    def enter(self, loop: "NodeLoop | None") -> None:
        """Make asyncio take this loop for the running one. Called rarely: it costs a system call."""
        if loop is not self.entered:
            self.entered = loop
            asyncio._set_running_loop(loop)

    def engine_clock(self) -> float:
        """The engines' clock: that of the node whose iteration it is."""
        loop = self.running
        if loop is None:
            return self.now_s
        if loop.stalls is not None:
            return loop.time()
        # loop.time(), without the call: the engines read the clock twenty thousand times a run.
        return loop.offset_s + (self.now_s + loop.spent_s) * loop.rate


class SimHandle(msgspec.Struct, eq=False):
    """A scheduled callback, with the part of asyncio's handle that is used. A Struct, because a run makes ten thousand.

    callback: None once it is cancelled.
    """

    callback: Callback | None
    args: tuple[Any, ...]

    def cancel(self) -> None:
        self.callback, self.args = None, ()

    def run(self) -> None:
        if self.callback is not None:
            self.callback(*self.args)


class NodeLoop(asyncio.AbstractEventLoop):  # the part of it that RaftNode and GroupCommit use
    """The loop of one life of one node.

    rate, offset_s: relate its monotonic clock to simulated seconds. after_iteration: called after each iteration; set by the
        owner. has_crashed: the process has ended within the current iteration.
    """

    def __init__(
        self,
        schedule: SimScheduler,
        *,
        rate: float,
        offset_s: float,
    ) -> None:
        self._schedule = schedule
        self.rate, self.offset_s = rate, offset_s
        self.after_iteration: Callable[[], None] = lambda: None
        self._ready: deque[SimHandle] = deque()
        # Events from outside, waiting for their iteration.
        self._inbox: deque[tuple[Callback, tuple[object, ...]]] = deque()
        self._busy_until_s = 0.0
        self._is_wake_due = False
        # Time that has passed within the current iteration.
        self.spent_s = 0.0
        # Number of the clock reading after which the node stalls, and for how long.
        self.stalls: tuple[int, float] | None = None
        self._tasks: list[asyncio.Task[Any]] = []
        # The seconds that the monotonic clock has missed in suspends, and the part that the boot clock missed.
        self.suspended_s = self._boot_missed_s = 0.0
        # Suspends may overlap. Timers that come due meanwhile are scheduled again when the last one ends.
        self._suspend_count, self._suspended_at_s = 0, 0.0
        self._held_timers: list[tuple[SimHandle, float]] = []
        self.is_paused = False
        self.is_dead = False
        self.has_crashed = False

    # ---- from outside

    def deliver(self, act: Callback, *args: object) -> None:
        """Run something on this loop, now or as soon as it has time."""
        schedule = self._schedule
        assert schedule.running is not self, "code on a loop uses call_soon"
        if self.is_dead:
            return
        if self.is_paused or self._inbox or schedule.now_s < self._busy_until_s:
            self._inbox.append((act, args))
            self._arm()
            return
        ready, schedule.running = self._ready, self
        if schedule.entered is not self:
            schedule.enter(self)
        try:
            act(*args)
            while ready and not self.has_crashed:
                handle = ready.popleft()
                if handle.callback is not None:
                    handle.callback(*handle.args)
        except Exception:
            # If power loss or a kill interrupted a write, the rest of the iteration never happened; the owner ends this
            # life.
            if not self.has_crashed:
                raise
        finally:
            schedule.running = None
            self._busy_until_s = schedule.now_s + ITERATION_S + self.spent_s
            self.spent_s = 0.0
        self.after_iteration()

    @property
    def busy_s(self) -> float:
        """How long it takes until the next iteration can begin."""
        return max(0.0, self._busy_until_s - self._schedule.now_s)

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = self._suspend_count > 0
        self._arm()

    def suspend(self, *, stops_boot_clock: bool) -> Callable[[], None]:
        """Pause the process, and stop its monotonic clock and its timers. Returns the function that ends this."""
        if not self._suspend_count:
            self._suspended_at_s = max(self._schedule.now_s, self._busy_until_s)
        self._suspend_count += 1
        self.pause()

        def end() -> None:
            self._suspend_count -= 1
            if self._suspend_count:
                return
            missed_s = max(0.0, self._schedule.now_s - self._suspended_at_s)
            self.offset_s -= missed_s * self.rate
            self.suspended_s += missed_s
            self._boot_missed_s += missed_s if stops_boot_clock else 0.0
            for handle, when in self._held_timers:
                self._set_timer(handle, when)
            self._held_timers.clear()
            self.resume()

        return end

    def boot_clock_ns(self) -> int:
        """Read this machine's CLOCK_BOOTTIME."""
        return int((self.time() + (self.suspended_s - self._boot_missed_s) * self.rate) * 1e9)

    def die(self) -> None:
        self.is_dead = True
        self._inbox.clear()
        self._ready.clear()
        while self._tasks:  # Ending tasks may start others.
            task = self._tasks.pop(0)
            coroutine = task.get_coro()
            if not task.done() and isinstance(coroutine, CoroutineType) and not coroutine.cr_running:
                coroutine.close()

    def stall(self, readings: int, seconds: float) -> None:
        """Stall the process at its n-th next clock reading, in the middle of whatever it is doing."""
        self.stalls = (readings, seconds)

    def spend(self, seconds: float) -> None:
        """Make the current iteration take longer."""
        self.spent_s += seconds

    def _arm(self) -> None:
        if self._inbox and not self._is_wake_due and not self.is_paused:
            self._is_wake_due = True
            self._schedule.at(self._busy_until_s, self._wake)

    def _wake(self) -> None:
        self._is_wake_due = False
        if self.is_dead or self.is_paused or not self._inbox:
            return
        if self._schedule.now_s < self._busy_until_s:
            self._arm()
            return
        acts = list(self._inbox)
        self._inbox.clear()
        self.deliver(_do_all, acts)

    # ---- the interface that asyncio and the node's code use

    def time(self) -> float:
        if self.stalls is not None:
            readings, seconds = self.stalls
            self.stalls = (readings - 1, seconds) if readings > 1 else None
            if readings <= 1:
                self.spent_s += seconds
        return self.offset_s + (self._schedule.now_s + self.spent_s) * self.rate

    def reading(self) -> float:
        """The clock's value without counting as a reading for `stall`: for observers."""
        return self.offset_s + (self._schedule.now_s + self.spent_s) * self.rate

    # asyncio's declarations are wider than what is used here, and abstract for what is never called.
    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> SimHandle:  # type: ignore[override]  # fewer type variables
        handle = SimHandle(callback, args)
        self._ready.append(handle)
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> SimHandle:  # type: ignore[override]  # fewer type variables
        handle = SimHandle(callback, args)
        self._set_timer(handle, when)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> SimHandle:  # type: ignore[override]  # fewer type variables
        handle = SimHandle(callback, args)
        self._set_timer(handle, self.time() + delay)
        return handle

    def _set_timer(self, handle: SimHandle, when: float) -> None:
        self._schedule.at((when - self.offset_s) / self.rate, self._due, handle, when)

    def _due(self, handle: SimHandle, when: float) -> None:
        if handle.callback is None:
            return
        if self._suspend_count:
            self._held_timers.append((handle, when))
        elif self.suspended_s and (when - self.offset_s) / self.rate > self._schedule.now_s:
            self._set_timer(handle, when)
        else:
            self.deliver(handle.run)

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **kwargs: Any) -> "asyncio.Task[Any]":  # type: ignore[override]  # asyncio also takes generators
        task = asyncio.Task(coro, loop=self, name=kwargs.get("name"))
        if len(self._tasks) >= TASKS_KEPT:
            self._tasks = [kept for kept in self._tasks if not kept.done()]
        self._tasks.append(task)
        return task

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self.is_dead

    def is_closed(self) -> bool:
        return self.is_dead

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Futures that die with their node are expected; anything else is a bug of ours."""
        if not self.is_dead and context.get("exception") is not None:
            raise AssertionError(f"unhandled on a simulated loop: {context}")


def _do_all(acts: Iterable[tuple[Callback, tuple[object, ...]]]) -> None:
    for act, args in acts:
        act(*args)


# The duration of one step of writing or checking a snapshot.
STEP_S: Final = (0.0001, 0.004)


@dataclass(frozen=True, slots=True)
class ThreadHost:
    """Where the threads of one life run. on_crash: called when the process ends within their work."""

    schedule: SimScheduler
    rng: random.Random
    loop: NodeLoop
    on_crash: Callable[[], None]


class SimSyncs:
    """Replaces the fsync thread: at some moment the data is on disk, later the node is told."""

    def __init__(
        self,
        host: ThreadHost,
        lasts_s: Callable[[], tuple[float, float]],
        done: Callable[[SyncJob, StorageError | None], None],
    ) -> None:
        self._host, self._lasts_s, self._done = host, lasts_s, done

    def submit(self, job: SyncJob) -> None:
        rng = self._host.rng
        job.took_s = lasts_s = rng.uniform(*self._lasts_s())
        # Data written after that moment is not on disk when the fsync ends.
        synced_s = rng.random() * lasts_s
        self._host.schedule.after(synced_s, self._run, job, lasts_s - synced_s)

    def stop(self) -> None:
        """Nothing runs on."""

    def _run(self, job: SyncJob, left_s: float) -> None:
        host = self._host
        if host.loop.is_dead:
            return
        error: StorageError | None = None
        try:
            job.run()
        except StorageError as failure:
            error = failure
        except PowerLossError:
            host.on_crash()
            return
        host.schedule.after(left_s + host.rng.uniform(0.0, 0.0003), host.loop.deliver, self._done, job, error)


class SimSteps:
    """Replaces a thread for long work: each step takes a while, and the node may end between any two.

    lasts_s: returns the duration of the next step.
    """

    def __init__(self, host: ThreadHost, lasts_s: Callable[[], float] | None = None) -> None:
        self._host, self._lasts_s = host, lasts_s or partial(host.rng.uniform, *STEP_S)
        self._series: deque[tuple[Steps, StepsDone]] = deque()

    def submit(self, steps: Steps, done: StepsDone) -> None:
        self._series.append((steps, done))
        if len(self._series) == 1:
            self._later()

    def stop(self) -> None:
        """Nothing runs on."""

    def leave(self) -> None:
        """Nothing runs on."""

    def _later(self) -> None:
        self._host.schedule.after(self._lasts_s(), self._step)

    def _step(self) -> None:
        if self._host.loop.is_dead:
            return
        steps, done = self._series[0]
        try:
            next(steps)
        except StopIteration:
            self._end(done, None)
        except StorageError as failure:
            self._end(done, failure)
        except PowerLossError:
            self._host.on_crash()
        else:
            self._later()

    def _end(self, done: StepsDone, error: StorageError | None) -> None:
        self._series.popleft()
        if self._series:
            self._later()
        # `done` may submit the next series, which starts by itself if none is waiting.
        self._host.loop.deliver(done, error)
