"""The part of the journal that may run in another thread: fsyncs, one at a time, and none after a failed one.

Created by `Journal.begin_sync`; nothing here touches the journal's own state.
"""

import os
import threading
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from raftpay.errors import StorageError
from raftpay.storage import system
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
        if not (is_usual and type(file) is RealFile and system.is_sync_plain()):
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
