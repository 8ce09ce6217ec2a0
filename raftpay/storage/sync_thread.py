"""Runs the journal's fsyncs off the event loop, one at a time, and reports each on the loop.

Every commit waits for these on two nodes, and a Python thread must get the interpreter's lock both before and after. So
where compiled code is available, the thread waits there: it takes the usual job, one fdatasync, from one pipe, and puts
the outcome into another. It returns to Python for any other job.
"""

import asyncio
import os
import queue
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftpay import native
from raftpay.errors import StorageError
from raftpay.storage.sync_job import SyncJob

_ORDER: Final = struct.Struct("q")
_OUTCOME: Final = struct.Struct("qq")
_RETURN: Final = _ORDER.pack(-1)


class SyncThread:
    """done: called on the loop with each job and its error, or None. Only then may the next job be submitted."""

    def __init__(self, loop: asyncio.AbstractEventLoop, done: Callable[[SyncJob, StorageError | None], None]) -> None:
        self._loop, self._done = loop, done
        self._jobs: queue.SimpleQueue[SyncJob | None] = queue.SimpleQueue()
        # The job that compiled code has.
        self._ordered: SyncJob | None = None
        # Guards the pipes against `stop`, which runs in another thread.
        self._lock = threading.Lock()
        self._has_pipes = self._is_compiled = native.IS_COMPILED
        if self._has_pipes:
            (self._orders_out, self._orders), (self._outcomes, self._outcomes_in) = os.pipe(), os.pipe()
            loop.add_reader(self._outcomes, self._report)
            os.set_blocking(self._outcomes, True)  # `_wait` needs that, and uvloop has just turned it off.
        self._thread = threading.Thread(target=self._run, name="raftpay fsync", daemon=True)
        self._thread.start()

    def submit(self, job: SyncJob | None) -> None:
        """None: the thread is to end."""
        with self._lock:
            if self._has_pipes and job is not None and (descriptor := job.try_hand_over(self._wait)) is not None:
                self._ordered = job
                os.write(self._orders, _ORDER.pack(descriptor))
                return
            self._jobs.put(job)
            if self._has_pipes:
                os.write(self._orders, _RETURN)
                self._has_pipes = job is not None

    def stop(self) -> None:
        """Wait for the running fsync. Later jobs are not run. Call it off the loop."""
        had_pipes = self._has_pipes
        self.submit(None)
        self._thread.join()
        if had_pipes:
            self._loop.call_soon_threadsafe(self._close_pipes)

    def _close_pipes(self) -> None:
        self._loop.remove_reader(self._outcomes)
        self._report()
        for end in (self._orders_out, self._orders, self._outcomes, self._outcomes_in):
            os.close(end)

    def _take_outcome(self, job: SyncJob) -> StorageError | None:
        """Blocks until it is there."""
        error_number, took_ns = _OUTCOME.unpack(os.read(self._outcomes, _OUTCOME.size))
        self._ordered, job.took_s = None, took_ns / 1e9
        return job.take_back(error_number)

    def _report(self) -> None:
        if (job := self._ordered) is not None:
            self._done(job, self._take_outcome(job))

    def _wait(self) -> None:
        """The journal needs its files now."""
        job = self._ordered
        assert job is not None
        error = self._take_outcome(job)
        with suppress(RuntimeError):  # A journal may be closed after its loop.
            self._loop.call_soon(self._done, job, error)

    def _run(self) -> None:
        while True:
            if self._is_compiled:
                native.sealing.serve_syncs(self._orders_out, self._outcomes_in)
            if (job := self._jobs.get()) is None:
                return
            error: StorageError | None = None
            begun_s = time.monotonic()
            try:
                job.run()
            except StorageError as failure:
                error = failure
            job.took_s = time.monotonic() - begun_s
            self._loop.call_soon_threadsafe(self._done, job, error)
