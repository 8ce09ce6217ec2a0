"""The part of the journal that may run in another thread: fsyncs, one at a time, and none after a failed one.

Created by `Journal.begin_sync`; nothing here touches the journal's own state.

Runs the journal's fsyncs off the event loop, one at a time, and reports each on the loop.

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
from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

from raftpay import native
from raftpay.errors import StorageError
from raftpay.storage import syscalls
from raftpay.storage.disk import Disk, RealFile, storage_error
from raftpay.storage.segment import JournalSegment

_is_linked: Final = attrgetter("is_linked")


class SyncGate:
    """Lets one fsync through at a time. failure: the error of the first failed one; nothing is synced after it.

    wait: set while compiled code has a job, which holds no lock. It returns when that job has been taken back.

    The kernel reports a lost write only once, to one caller, and then calls the page clean: a second fsync that
    succeeds proves nothing.
    """

    __slots__ = ("_lock", "failure", "wait")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.failure: StorageError | None = None
        self.wait: Callable[[], None] | None = None

    def shut(self) -> "threading.Lock":
        """No other fsync runs within a `with` of this."""
        if self.wait is not None:
            self.wait()
        return self._lock


class SyncJob:
    """The fsyncs that make entries up to `index` durable.

    index: lowered by the journal if it is truncated below meanwhile. segments: those to sync. syncs_folder: whether their
        folder is synced too. is_done: whether `run` succeeded. took_s: set by whoever runs it.
    """

    __slots__ = ("_disk", "_gate", "index", "is_done", "segments", "syncs_folder", "took_s")

    def __init__(self, disk: Disk, gate: SyncGate, index: int, segments: Sequence[JournalSegment]) -> None:
        self._disk = disk
        self._gate = gate
        self.index = index
        self.segments = segments
        self.syncs_folder = not all(map(_is_linked, segments))
        self.is_done = False
        self.took_s = 0.0

    def run(self) -> None:
        """Do the fsyncs, in any thread. Raises StorageError, as `Journal.complete_sync` will afterwards."""
        with self._gate.shut():
            if self._gate.failure is not None:
                raise StorageError(f"no fsync after a failed one: {self._gate.failure}") from self._gate.failure
            try:
                for segment in self.segments:
                    segment.file.fdatasync()
                if self.syncs_folder:
                    self._disk.fsync_folder("journal")
            except StorageError as error:
                self._gate.failure = error
                raise
        self.is_done = True

    def try_hand_over(self, wait: Callable[[], None]) -> int | None:
        """In place of `run`, in the journal's thread: the descriptor, if all there is to do is one fdatasync of it.

        Whoever does that calls `take_back` in the same thread. wait: as of `SyncGate`.
        """
        file = self.segments[0].file
        is_usual = len(self.segments) == 1 and not self.syncs_folder and self._gate.failure is None
        if not (is_usual and type(file) is RealFile and syscalls.is_sync_plain()):
            return None
        self._gate.wait = wait
        return file.fileno()

    def take_back(self, error_number: int) -> StorageError | None:
        """Returns what `run` would have raised. error_number: the errno of the fdatasync, or 0."""
        self._gate.wait, self.is_done = None, not error_number
        if error_number:
            error = OSError(error_number, os.strerror(error_number))
            self._gate.failure = storage_error(error, f"syncing {self.segments[0].file.name}")
        return self._gate.failure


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
