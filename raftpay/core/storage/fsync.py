"""Runs the journal's fsyncs off the event loop, one at a time, and never after one has failed.

`Journal.begin_sync` creates a `SyncJob`, which does not touch the journal's own state. `SyncThread` runs the job and
reports the result on the loop. A job syncs the journal's files that have new entries. It then records the last entry's
index in the *mirror*, a small file of metadata by which a start notices lost entries (superblock_mirror.py). If the
mirror gets a copy of the entries instead, the disk writes both files at the same time (tail_copy.py).
"""

__lazy_modules__ = ["asyncio"]

import asyncio
import queue
import threading
import time
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from raftpay.core.storage.disk import Disk
from raftpay.core.storage.journal_file import JournalFile
from raftpay.core.storage.superblock_mirror import MirrorWrite
from raftpay.errors import DiskFullError, StorageError

_is_name_durable: Final = attrgetter("is_name_durable")


class SyncGate:
    """Lets one fsync run at a time, and refuses all fsyncs after one has failed.

    The kernel reports a lost write only once and then marks the page clean, so a later successful fsync proves nothing.
    """

    __slots__ = ("failure", "lock")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        # The error of the first fsync that failed.
        self.failure: StorageError | None = None


class SyncJob:
    """A set of fsyncs that make the journal's entries durable up to `index`, and record that in the mirror."""

    __slots__ = (
        "_disk",
        "_gate",
        "files",
        "index",
        "is_done",
        "is_mirrored",
        "mirror_write",
        "syncs_folder",
        "took_s",
    )

    def __init__(self, disk: Disk, gate: SyncGate, files: Sequence[JournalFile], mirror_write: MirrorWrite) -> None:
        self._disk = disk
        self._gate = gate
        # The last entry that this job makes durable. A truncation during the job lowers it.
        self.index = mirror_write.slot.synced_index
        self.mirror_write = mirror_write
        # False if the mirror could not be written. The journal then tries that itself, with space from its reserve.
        self.is_mirrored = False
        self.files = files
        # True if a journal file is new, so that the journal's folder must be fsynced too.
        self.syncs_folder = not all(map(_is_name_durable, files))
        self.is_done = False
        # The duration of the job, which the thread that runs it fills in.
        self.took_s = 0.0

    def run(self) -> None:
        """Do the fsyncs, in any thread. Raises StorageError, which `Journal.complete_sync` will then raise too."""
        with self._gate.lock:
            if self._gate.failure is not None:
                raise StorageError(f"no fsync after a failed one: {self._gate.failure}") from self._gate.failure
            write = self.mirror_write
            try:
                if write.is_copy and self._try_write_mirror():
                    write.file.begin_flush(len(write.data), write.offset, keeps_cached=True)
                for journal_file in self.files:
                    journal_file.file.fdatasync()
                if self.syncs_folder:
                    self._disk.fsync_folder("journal")
                self._sync_mirror()
            except StorageError as error:
                self._gate.failure = error
                raise
        self.is_done = True

    def _sync_mirror(self) -> None:
        if self.is_mirrored or self._try_write_mirror():
            self.mirror_write.file.fdatasync()

    def _try_write_mirror(self) -> bool:
        try:
            self.mirror_write.file.pwrite(self.mirror_write.data, self.mirror_write.offset)
        except DiskFullError:
            return False
        self.is_mirrored = True
        return True


class SyncThread:
    """Runs the journal's fsync jobs in a thread, and calls `done(job, error)` on the event loop after each.

    Submit the next job only after `done` was called for the previous one.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, done: Callable[[SyncJob, StorageError | None], None]) -> None:
        self._loop = loop
        self._done = done
        self._jobs: queue.SimpleQueue[SyncJob | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="raftpay fsync", daemon=True)
        self._thread.start()

    def submit(self, job: SyncJob) -> None:
        self._jobs.put(job)

    def stop(self) -> None:
        """Wait for the running fsync and end the thread. Later jobs are not run. Call this off the event loop."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            error: StorageError | None = None
            begun_s = time.monotonic()
            try:
                job.run()
            except StorageError as failure:
                error = failure
            job.took_s = time.monotonic() - begun_s
            self._loop.call_soon_threadsafe(self._done, job, error)
