"""Runs the journal's fsyncs off the event loop, one at a time, and never after one has failed.

`Journal.begin_sync` creates a `SyncJob`, which does not touch the journal's own state. `SyncThread` runs the job and
reports the result on the loop. A job syncs the journal's files (*segments*) that have new entries. It then records the
last entry's index in the *mirror*, a small file of metadata by which a start notices lost entries
(superblock_mirror.py).

Every commit waits for an fsync on two nodes, and a Python thread must wait for the GIL both before and after that call.
To avoid this delay, the thread runs compiled code if the extension is available. That code reads a request from one
pipe, syncs a segment, writes and syncs the mirror, and writes the result to another pipe. A job that covers a new
segment runs in Python.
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

_is_name_durable: Final = attrgetter("is_name_durable")
# A request has the descriptors of the segment and the mirror, and the offset, length and bytes to write to the mirror.
# native/syncing.pyx reads it as the struct `sync_order`.
_ORDER: Final = struct.Struct("qqqq128s")
# An outcome has the number of the step that failed, its errno (0 if none did), and the duration in nanoseconds.
_OUTCOME: Final = struct.Struct("qqq")
_SEGMENT_SYNC, _MIRROR_WRITE, _MIRROR_SYNC = range(3)
# This request makes the compiled code return, so that the thread takes the next job from its queue.
_RETURN_TO_PYTHON: Final = _ORDER.pack(-1, 0, 0, 0, b"")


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

    def exclusive(self) -> "threading.Lock":
        """Return the lock that excludes all other fsyncs, after waiting for any fsync that compiled code is running."""
        if self.wait is not None:
            self.wait()
        return self._lock


class SyncJob:
    """A set of fsyncs that make the journal's entries durable up to `index`, and then record that in the mirror."""

    __slots__ = (
        "_disk",
        "_gate",
        "index",
        "is_done",
        "is_mirrored",
        "mirror_write",
        "segments",
        "syncs_folder",
        "took_s",
    )

    def __init__(
        self, disk: Disk, gate: SyncGate, segments: Sequence[JournalSegment], mirror_write: MirrorWrite
    ) -> None:
        self._disk = disk
        self._gate = gate
        # The last entry that this job makes durable. A truncation during the job lowers it.
        self.index = mirror_write.slot.synced_index
        self.mirror_write = mirror_write
        # False if the mirror could not be written. The journal then tries that itself, with space from its reserve.
        self.is_mirrored = False
        self.segments = segments
        # True if a segment is new, so that the journal's folder must be fsynced too.
        self.syncs_folder = not all(map(_is_name_durable, segments))
        self.is_done = False
        # The duration of the job, which the thread that runs it fills in.
        self.took_s = 0.0

    def run(self) -> None:
        """Do the fsyncs, in any thread. Raises StorageError, which `Journal.complete_sync` will then raise too."""
        with self._gate.exclusive():
            if self._gate.failure is not None:
                raise StorageError(f"no fsync after a failed one: {self._gate.failure}") from self._gate.failure
            try:
                for segment in self.segments:
                    segment.file.fdatasync()
                if self.syncs_folder:
                    self._disk.fsync_folder("journal")
                self._write_mirror()
            except StorageError as error:
                self._gate.failure = error
                raise
        self.is_done = True

    def _write_mirror(self) -> None:
        try:
            self.mirror_write.file.pwrite(self.mirror_write.data, self.mirror_write.offset)
        except DiskFullError:
            return
        self.mirror_write.file.fdatasync()
        self.is_mirrored = True

    def try_begin_compiled(self, wait: Callable[[], None]) -> bytes | None:
        """Return the request with which compiled code can run this job, or None if it cannot.

        After a request is returned, call `end_compiled` with the result instead of calling `run`. Make both calls in
        the journal's thread. `wait` must block until `end_compiled` has been called.
        """
        file = self.segments[0].file
        write = self.mirror_write
        is_usual = len(self.segments) == 1 and not self.syncs_folder and self._gate.failure is None
        if not is_usual or not syscalls.is_sync_plain():
            return None
        if type(file) is not RealFile or type(write.file) is not RealFile:
            return None  # Compiled code would bypass the methods of a subclass or a simulated file.
        self._gate.wait = wait
        return _ORDER.pack(file.fileno(), write.file.fileno(), write.offset, len(write.data), write.data)

    def end_compiled(self, step: int, error_number: int) -> StorageError | None:
        """Finish a job that compiled code has run up to `step`, which gave this errno or 0. Return any error."""
        self._gate.wait = None
        self.is_mirrored = error_number == 0
        # If only writing the mirror has failed, the entries are durable, and the journal repeats that write.
        self.is_done = self.is_mirrored or step == _MIRROR_WRITE
        if not self.is_done:
            file = self.segments[0].file if step == _SEGMENT_SYNC else self.mirror_write.file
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
        self._compiled_job: SyncJob | None = None
        # This lock guards the pipes against `stop`, which runs in another thread.
        self._lock = threading.Lock()
        self._is_compiled = native.IS_COMPILED
        # True while the pipes to the compiled code are in use, which is until that code has been told to end.
        self._has_pipes = self._is_compiled
        if self._has_pipes:
            self._requests_read_fd, self._requests_write_fd = os.pipe()
            self._outcomes_read_fd, self._outcomes_write_fd = os.pipe()
            loop.add_reader(self._outcomes_read_fd, self._report)
            # `add_reader` under uvloop makes the pipe non-blocking, but `_wait` needs to block on it.
            os.set_blocking(self._outcomes_read_fd, True)
        self._thread = threading.Thread(target=self._run, name="raftpay fsync", daemon=True)
        self._thread.start()

    def submit(self, job: SyncJob | None) -> None:
        """Queue a job for the thread. None tells the thread to end."""
        with self._lock:
            if self._has_pipes and job is not None and (request := job.try_begin_compiled(self._wait)) is not None:
                self._compiled_job = job
                os.write(self._requests_write_fd, request)
                return
            self._jobs.put(job)
            if self._has_pipes:
                os.write(self._requests_write_fd, _RETURN_TO_PYTHON)
                if job is None:
                    self._has_pipes = False

    def stop(self) -> None:
        """Wait for the running fsync and end the thread. Later jobs are not run. Call this off the event loop."""
        had_pipes = self._has_pipes
        self.submit(None)
        self._thread.join()
        if had_pipes:
            self._loop.call_soon_threadsafe(self._close_pipes)

    def _close_pipes(self) -> None:
        self._loop.remove_reader(self._outcomes_read_fd)
        self._report()
        for descriptor in (
            self._requests_read_fd,
            self._requests_write_fd,
            self._outcomes_read_fd,
            self._outcomes_write_fd,
        ):
            os.close(descriptor)

    def _take_outcome(self, job: SyncJob) -> StorageError | None:
        """Wait for compiled code to finish the job, and return its error or None."""
        step, error_number, took_ns = _OUTCOME.unpack(os.read(self._outcomes_read_fd, _OUTCOME.size))
        self._compiled_job = None
        job.took_s = took_ns / 1e9
        return job.end_compiled(step, error_number)

    def _report(self) -> None:
        """Pass the outcome of the job that compiled code has run to `done`, unless `_wait` has taken it already."""
        if (job := self._compiled_job) is not None:
            self._done(job, self._take_outcome(job))

    def _wait(self) -> None:
        """Block until the running fsync has ended, because the journal is about to change or close its files."""
        job = self._compiled_job
        assert job is not None
        error = self._take_outcome(job)
        with suppress(RuntimeError):  # The event loop may be closed already when the journal is closed.
            self._loop.call_soon(self._done, job, error)

    def _run(self) -> None:
        while True:
            if self._is_compiled:
                # This call serves requests from the pipe until it reads _RETURN_TO_PYTHON.
                native.syncing.serve_syncs(self._requests_read_fd, self._outcomes_write_fd)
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
