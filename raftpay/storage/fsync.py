"""Runs the journal's fsyncs off the event loop, one at a time, and never after one has failed.

`Journal.begin_sync` creates a `SyncJob`, which does not touch the journal's own state. `SyncThread` runs the job and
reports the result on the loop.

Every commit waits for an fsync on two nodes, and a Python thread must wait for the GIL both before and after that call.
To avoid this delay, the thread runs compiled code if the extension is available. That code reads an order from one
pipe, syncs a segment, writes and syncs the superblock's mirror, and writes the result to another pipe. A job that
covers a new segment runs in Python.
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
from raftpay.errors import DiskFullError, StorageError
from raftpay.storage import syscalls
from raftpay.storage.disk import Disk, RealFile, storage_error
from raftpay.storage.segment import JournalSegment
from raftpay.storage.superblock_mirror import MirrorWrite

_is_linked: Final = attrgetter("is_linked")
# An order has the descriptors of the segment and the mirror, and the offset, length and bytes to write there.
_ORDER: Final = struct.Struct("qqqq128s")
# An outcome has the number of the step that failed, its errno (0 if none did), and the duration in nanoseconds.
_OUTCOME: Final = struct.Struct("qqq")
_SEGMENT_SYNC, _MIRROR_WRITE, _MIRROR_SYNC = range(3)
_RETURN: Final = _ORDER.pack(-1, 0, 0, 0, b"")


class SyncGate:
    """Lets one fsync run at a time, and refuses all fsyncs after one has failed.

    The kernel reports a lost write only once and then marks the page clean, so a later successful fsync proves nothing.
    """

    __slots__ = ("_lock", "failure", "wait")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The error of the first fsync that failed.
        self.failure: StorageError | None = None
        # Compiled code runs an fsync without taking the lock. During such an fsync, this function waits for its end.
        self.wait: Callable[[], None] | None = None

    def shut(self) -> "threading.Lock":
        """Return the lock that excludes all other fsyncs, after waiting for any fsync that compiled code is running."""
        if self.wait is not None:
            self.wait()
        return self._lock


class SyncJob:
    """A set of fsyncs that together make the journal's entries durable up to `index`, and then `mark`."""

    __slots__ = ("_disk", "_gate", "index", "is_done", "is_marked", "mark", "segments", "syncs_folder", "took_s")

    def __init__(self, disk: Disk, gate: SyncGate, segments: Sequence[JournalSegment], mark: MirrorWrite) -> None:
        self._disk = disk
        self._gate = gate
        # The last entry that this job makes durable. A truncation during the job lowers it.
        self.index = mark.slot.synced_index
        self.mark = mark
        # False if `mark` could not be written. The journal then tries that itself, with space from its reserve.
        self.is_marked = False
        self.segments = segments
        # True if a segment is new, so that the journal's folder must be fsynced too.
        self.syncs_folder = not all(map(_is_linked, segments))
        self.is_done = False
        # The duration of the job, which the thread that runs it fills in.
        self.took_s = 0.0

    def run(self) -> None:
        """Do the fsyncs, in any thread. Raises StorageError, which `Journal.complete_sync` will then raise too."""
        with self._gate.shut():
            if self._gate.failure is not None:
                raise StorageError(f"no fsync after a failed one: {self._gate.failure}") from self._gate.failure
            try:
                for segment in self.segments:
                    segment.file.fdatasync()
                if self.syncs_folder:
                    self._disk.fsync_folder("journal")
                self._write_mark()
            except StorageError as error:
                self._gate.failure = error
                raise
        self.is_done = True

    def _write_mark(self) -> None:
        try:
            self.mark.file.pwrite(self.mark.data, self.mark.offset)
        except DiskFullError:
            return
        self.mark.file.fdatasync()
        self.is_marked = True

    def try_hand_over(self, wait: Callable[[], None]) -> bytes | None:
        """Return the order with which compiled code can run this job, or None if it cannot.

        After an order is returned, call `take_back` with the result instead of calling `run`. Make both calls in the
        journal's thread. `wait` must block until `take_back` has been called.
        """
        file = self.segments[0].file
        mark = self.mark
        is_usual = len(self.segments) == 1 and not self.syncs_folder and self._gate.failure is None
        if not (is_usual and type(file) is RealFile and type(mark.file) is RealFile and syscalls.is_sync_plain()):
            return None
        self._gate.wait = wait
        return _ORDER.pack(file.fileno(), mark.file.fileno(), mark.offset, len(mark.data), mark.data)

    def take_back(self, step: int, error_number: int) -> StorageError | None:
        """Finish a job that compiled code has run up to `step`, which gave this errno or 0. Return any error."""
        self._gate.wait = None
        self.is_marked = not error_number
        self.is_done = self.is_marked or step == _MIRROR_WRITE
        if not self.is_done:
            file = self.segments[0].file if step == _SEGMENT_SYNC else self.mark.file
            error = OSError(error_number, os.strerror(error_number))
            self._gate.failure = storage_error(error, f"syncing {file.name}")
        return self._gate.failure


class SyncThread:
    """Runs the journal's fsync jobs in a thread, and calls `done(job, error)` on the event loop after each.

    Submit the next job only after `done` was called for the previous one.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, done: Callable[[SyncJob, StorageError | None], None]) -> None:
        self._loop = loop
        self._done = done
        self._jobs: queue.SimpleQueue[SyncJob | None] = queue.SimpleQueue()
        # The job that compiled code is running, if any.
        self._ordered: SyncJob | None = None
        # This lock guards the pipes against `stop`, which runs in another thread.
        self._lock = threading.Lock()
        self._has_pipes = self._is_compiled = native.IS_COMPILED
        if self._has_pipes:
            (self._orders_out, self._orders) = os.pipe()
            (self._outcomes, self._outcomes_in) = os.pipe()
            loop.add_reader(self._outcomes, self._report)
            # `add_reader` under uvloop makes the pipe non-blocking, but `_wait` needs to block on it.
            os.set_blocking(self._outcomes, True)
        self._thread = threading.Thread(target=self._run, name="raftpay fsync", daemon=True)
        self._thread.start()

    def submit(self, job: SyncJob | None) -> None:
        """Queue a job for the thread. None tells the thread to end."""
        with self._lock:
            if self._has_pipes and job is not None and (order := job.try_hand_over(self._wait)) is not None:
                self._ordered = job
                os.write(self._orders, order)
                return
            self._jobs.put(job)
            if self._has_pipes:
                os.write(self._orders, _RETURN)
                self._has_pipes = job is not None

    def stop(self) -> None:
        """Wait for the running fsync and end the thread. Later jobs are not run. Call this off the event loop."""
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
        """Wait for compiled code to finish the job, and return its error or None."""
        step, error_number, took_ns = _OUTCOME.unpack(os.read(self._outcomes, _OUTCOME.size))
        self._ordered = None
        job.took_s = took_ns / 1e9
        return job.take_back(step, error_number)

    def _report(self) -> None:
        if (job := self._ordered) is not None:
            self._done(job, self._take_outcome(job))

    def _wait(self) -> None:
        """Block until the running fsync has ended, because the journal is about to change or close its files."""
        job = self._ordered
        assert job is not None
        error = self._take_outcome(job)
        with suppress(RuntimeError):  # The event loop may be closed already when the journal is closed.
            self._loop.call_soon(self._done, job, error)

    def _run(self) -> None:
        while True:
            if self._is_compiled:
                native.syncing.serve_syncs(self._orders_out, self._outcomes_in)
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
