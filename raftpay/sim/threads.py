"""Replaces the two threads of a node: their work takes simulated time, and the node may end in the middle of it."""

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftpay.errors import StorageError
from raftpay.sim.loop import NodeLoop, SimScheduler
from raftpay.storage.background import Steps, StepsDone
from raftpay.storage.journal import SyncJob
from raftpay.storage.sim_disk import PowerLossError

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
