"""The part of the journal that may run in another thread: fsyncs, one at a time, and none after a failed one.

Created by `Journal.begin_sync`; nothing here touches the journal's own state.
"""

import threading
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from raftpay.errors import StorageError
from raftpay.storage.disk import Disk
from raftpay.storage.segment import JournalSegment

_is_linked: Final = attrgetter("is_linked")


class SyncGate:
    """lock: held during an fsync. failure: the error of the first failed fsync; nothing is synced after it.

    The kernel reports a lost write only once, to one caller, and then calls the page clean: a second fsync that
    succeeds proves nothing.
    """

    __slots__ = ("failure", "lock")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.failure: StorageError | None = None


class SyncJob:
    """The fsyncs that make entries up to `index` durable.

    index: lowered by the journal if it is truncated below meanwhile. segments: those to sync. is_linking: whether their
        folder is synced too. is_done: whether `run` succeeded. took_s: set by whoever runs it.
    """

    __slots__ = ("_disk", "_gate", "index", "is_done", "is_linking", "segments", "took_s")

    def __init__(self, disk: Disk, gate: SyncGate, index: int, segments: Sequence[JournalSegment]) -> None:
        self._disk = disk
        self._gate = gate
        self.index = index
        self.segments = segments
        self.is_linking = not all(map(_is_linked, segments))
        self.is_done = False
        self.took_s = 0.0

    def run(self) -> None:
        """Do the fsyncs, in any thread. Raises StorageError, as `Journal.complete_sync` will afterwards."""
        with self._gate.lock:
            if self._gate.failure is not None:
                raise StorageError(f"no fsync after a failed one: {self._gate.failure}") from self._gate.failure
            try:
                for segment in self.segments:
                    segment.file.fdatasync()
                if self.is_linking:
                    self._disk.fsync_folder("journal")
            except StorageError as error:
                self._gate.failure = error
                raise
        self.is_done = True
