"""Caches pages of lookup and index files, and runs reads of them without ever blocking the event loop.

`ReadCache.do` first runs a function on the calling thread, using only data in this cache or the kernel's page cache. If
the function would have to wait for the disk, it is aborted and run again from the start on a background thread. So it
must have no side effects before its last read. A lock lets only one such function run at a time.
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

CACHE_BYTES: Final = 48 << 20
# The directories of the newest lookup files get this much of the cache, or what it has beyond _OTHER_BYTES_MIN. They
# come last, because they save only reads from the kernel's cache.
_DIRECTORY_BYTES_MAX: Final = 16 << 20
_OTHER_BYTES_MIN: Final = 32 << 20
# The share of the remainder for file pages. The rest is for Bloom filters, which save more disk reads per byte.
_SHARE_OF_PAGES: Final = 1 / 8

Place = TypeVar("Place")


class _WouldWaitError(Exception):
    """Aborts a read on the event loop because the data is not cached, so that it can be repeated in the background."""


class ReadCache:
    """Caches pages of lookup and index files, and reads those files without ever blocking the event loop.

    `cache_bytes` is the memory for pages, Bloom filters and the directories that compiled code caches.
    """

    def __init__(self, cache_bytes: int = CACHE_BYTES) -> None:
        self.directory_bytes_max = max(0, min(_DIRECTORY_BYTES_MAX, cache_bytes - _OTHER_BYTES_MIN))
        cache_bytes -= self.directory_bytes_max
        self._pages_max = max(1, int(cache_bytes * _SHARE_OF_PAGES) // PAGE_BYTES)
        self.filter_bytes_max = max(0, cache_bytes - self._pages_max * PAGE_BYTES)
        self._pages: OrderedDict[tuple[object, object], Any] = OrderedDict()
        # Every read holds this lock. Take it before closing a file that reads use, but never on the event loop.
        self.lock = threading.Lock()
        # False while a read runs on the event loop, where it must not wait for the disk.
        self.may_wait = True

    def do(self, work: Callable[[], Answer]) -> Slices[Answer]:
        """Run `work` at once if all its data is cached, or else as a background job, and return its result."""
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

    # ---- Methods that may be called only from the `work` passed to `do`

    def before_waiting(self) -> None:
        """Call this before anything slow. On the event loop it aborts the read, which `do` repeats on a thread."""
        if not self.may_wait:
            raise _WouldWaitError

    def open(self, disk: Disk, name: str) -> DiskFile | None:
        """Open a file for random reads. Return None if it is missing or unreadable."""
        self.before_waiting()
        file = try_open_derived(disk, name)
        if isinstance(file, RealFile):
            file.expect_random_reads()
        return file

    def pread(self, file: DiskFile, size: int, offset: int) -> bytes:
        """Read like `DiskFile.pread`. On the event loop, abort unless the kernel has cached the data."""
        if self.may_wait:
            return file.pread(size, offset)
        return self.gather(file, array("q", (offset,)), size)

    def gather(self, file: DiskFile, offsets: "array[int]", size: int) -> bytes:
        """Read and join `size` bytes from each offset. On the event loop, abort unless the kernel has them cached."""
        if native.IS_COMPILED and isinstance(file, RealFile):
            data = native.sealing.gather(file.fileno(), offsets, size, self.may_wait)
            if data is not None:
                return data
        self.before_waiting()
        return b"".join([file.pread(size, offset) for offset in offsets])

    def hint_reads(self, file: DiskFile, offsets: Iterable[int]) -> None:
        """Prefetch the pages at these offsets in one batch. This does nothing on the event loop."""
        if self.may_wait and native.IS_COMPILED and isinstance(file, RealFile):
            native.sealing.gather(file.fileno(), array("q", offsets), 1, self.may_wait)

    def page(self, owner: object, place: Place, read: Callable[[Place], Answer]) -> Answer:
        """Return a page from the cache, calling `read` on a miss. `owner` identifies the open file."""
        key = owner, place
        found: Answer | None = self._pages.get(key)
        if found is not None:
            self._pages.move_to_end(key)
            return found
        found = self._pages[key] = read(place)
        if len(self._pages) > self._pages_max:
            self._pages.popitem(last=False)
        return found
