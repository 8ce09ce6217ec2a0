"""Reads of derived files that never block the event loop, and the cache that they share.

A piece of work is first tried where it is asked for, with what this cache and the kernel's have. If it would have to
wait for the disk, it is given up, and done again as a job (ledger/slices.py). So work must change nothing before its
last read. One piece runs at a time: its lock guards the cache and the open files.
"""

import threading
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

from raftpay import native
from raftpay.history.files import try_open_derived
from raftpay.ledger.slices import Answer, Slices, as_disk_job
from raftpay.storage.disk import PAGE_BYTES, Disk, DiskFile, RealFile

CACHE_BYTES: Final = 32 << 20
# The rest is for the filters of the index, which save more reads for their size.
_SHARE_OF_PAGES: Final = 1 / 8

Place = TypeVar("Place")


class _WouldWaitError(Exception):
    """The data is in no cache."""


class ReadCache:
    """cache_bytes: for pages and filters together. filter_bytes_max: the part of the filters.

    lock: hold it, off the event loop, to close a file that work may use. may_wait: the running work is a job.
    """

    def __init__(self, cache_bytes: int = CACHE_BYTES) -> None:
        self._pages_max = max(1, int(cache_bytes * _SHARE_OF_PAGES) // PAGE_BYTES)
        self.filter_bytes_max = max(0, cache_bytes - self._pages_max * PAGE_BYTES)
        self._pages: OrderedDict[tuple[object, object], Any] = OrderedDict()  # Any: what its owner has read
        self.lock = threading.Lock()
        self.may_wait = True

    def do(self, work: Callable[[], Answer]) -> Slices[Answer]:
        """What the work returns or raises."""
        if self.lock.acquire(blocking=False):
            self.may_wait = False
            try:
                return work()
            except _WouldWaitError:
                pass
            finally:
                self.may_wait = True
                self.lock.release()

        def in_turn() -> Answer:
            with self.lock:
                return work()

        return (yield from as_disk_job(in_turn))

    # ---- for the work

    def before_waiting(self) -> None:
        """Call it before anything slow that this class does not do."""
        if not self.may_wait:
            raise _WouldWaitError

    def open(self, disk: Disk, name: str) -> DiskFile | None:
        """None if there is no such file."""
        self.before_waiting()
        file = try_open_derived(disk, name)
        if isinstance(file, RealFile):
            file.expect_random_reads()
        return file

    def pread(self, file: DiskFile, size: int, offset: int) -> bytes:
        """As `DiskFile.pread`."""
        if self.may_wait:
            return file.pread(size, offset)
        return self.gather(file, array("q", (offset,)), size)

    def gather(self, file: DiskFile, offsets: "array[int]", size: int) -> bytes:
        """The same from each offset."""
        if native.IS_COMPILED and isinstance(file, RealFile):
            data = native.sealing.gather(file.fileno(), offsets, size, self.may_wait)
            if data is not None:
                return data
        self.before_waiting()
        return b"".join([file.pread(size, offset) for offset in offsets])

    def read_ahead(self, file: DiskFile, offsets: Iterable[int]) -> None:
        """Have the disk read these pages all at once, not one by one as they are needed."""
        if self.may_wait and native.IS_COMPILED and isinstance(file, RealFile):
            native.sealing.gather(file.fileno(), array("q", offsets), 1, self.may_wait)

    def page(self, owner: object, place: Place, read: Callable[[Place], Answer]) -> Answer:
        """A page from the cache, or else from `read`. owner: stands for the file while it is open."""
        key = owner, place
        found: Answer | None = self._pages.get(key)
        if found is not None:
            self._pages.move_to_end(key)
            return found
        found = self._pages[key] = read(place)
        if len(self._pages) > self._pages_max:
            self._pages.popitem(last=False)
        return found
