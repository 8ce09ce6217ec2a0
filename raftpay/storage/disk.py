"""The seam to the disk: what this package needs from folders and files, and the real implementation.

Journal, hard state and data directory know only `Disk` and `DiskFile`; `SimDisk` (lab/sim/disk.py) is the other
implementation. This module knows no records, entries or segments. Errors of the operating system are mapped here:
`ENOSPC` and `EDQUOT` become DiskFullError, a failed read UnreadableError, a missing file and everything else
StorageError; nothing above sees an OSError. File names are relative to the root, with `/` between folders.

Callers may rely on this, and no more:
- `pwrite` is durable after a later `fdatasync` of the file; until then any subset of its sectors may be lost. A sector
  is atomic.
- a created, renamed or removed name is durable after `fsync_folder` of its folder.
- a preallocated range reads as zeros. Writing to it finds space, except on a copy-on-write file system.
"""

import errno
import os
import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, Protocol

from raftpay.errors import DiskFullError, StorageError, UnreadableError
from raftpay.storage import syscalls
from raftpay.storage.ownership import inherit_owner

SECTOR_BYTES = 512
# The unit in which the kernel caches, reads and drops data.
PAGE_BYTES = 4096
# Zeros are written and synced in slices, so that the journal's own fdatasync never waits for much more than one.
ZERO_SLICE_BYTES = 1 << 20


class DiskFile(Protocol):
    """An open file. One thread writes; `fdatasync` may run in another at the same time."""

    @property
    def name(self) -> str: ...

    def pread(self, size: int, offset: int) -> bytes:
        """Up to size bytes; fewer only at the end of the file. Raises UnreadableError if any of them cannot be read."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of data. After an error any part of it may be written."""

    def preallocate(self, size: int) -> None:
        """Make the file at least size bytes long, all of it allocated on disk; new parts read as zeros."""

    def begin_flush(self, size: int, offset: int) -> None:
        """Let the disk begin with what was written there. Promises nothing; may block while the disk is busy."""

    def fdatasync(self) -> None: ...

    def truncate(self, size: int) -> None: ...

    def size(self) -> int: ...

    def close(self) -> None: ...


class Preallocation(Protocol):
    """A file of zeros being created in another thread, under its final name."""

    def take(self) -> DiskFile:
        """The file, without waiting: what is not zero-filled yet is only allocated. Raises the error of its
        creation.
        """

    def is_linked(self) -> bool:
        """Whether the name is known to be durable. Call it after `take`."""

    def cancel(self) -> None:
        """Stop, close and remove the file. The removal is not fsynced."""


class Disk(Protocol):
    """A folder tree that belongs to one node."""

    def open(self, name: str) -> DiskFile: ...

    def open_uncached(self, name: str) -> DiskFile:
        """For reading only: the data on the medium, not the kernel's cached copy, if the system allows it."""

    def create(self, name: str) -> DiskFile:
        """A new empty file. Fails if the file exists."""

    def exists(self, name: str) -> bool: ...

    def list(self, folder: str = "") -> list[str]:
        """The names in the folder, without its path, sorted; a missing folder is empty."""

    def make_folder(self, folder: str) -> None:
        """Create it and fsync its parent; nothing if it exists."""

    def rename(self, old: str, new: str) -> None: ...

    def remove(self, name: str) -> None: ...

    def fsync_folder(self, folder: str = "") -> None: ...

    def free_bytes(self) -> int: ...

    def prepare(self, name: str, size: int, *, is_filled: bool = True) -> Preallocation:
        """is_filled: the zeros are written, too, which makes later fsyncs of small writes quicker."""

    def discard(self, files: Sequence[DiskFile]) -> Callable[[], None]:
        """Close and remove files that are no longer needed, in another thread; not fsynced.

        Returns a function that waits until this is done. Errors are ignored: leftover files must do no harm.
        """

    def random_u32(self) -> int:
        """Unpredictable for others; a simulated disk draws it from its seed."""


def storage_error(error: OSError, doing: str) -> StorageError:
    """Maps an error of the operating system to one of ours."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return DiskFullError(f"{doing}: the disk is full ({error.strerror}). Free some space; it continues by itself")
    return StorageError(f"{doing}: {error.strerror or error}")


def unreadable_error(name: str, offset: int, reason: str) -> UnreadableError:
    """The data written at this byte of the file cannot be read."""
    return UnreadableError(
        f"reading {name} at byte {offset}: {reason}: the disk cannot read what was written there. Replace it, "
        "then rebuild this node from its peers"
    )


class RealFile:
    """A file of the operating system."""

    __slots__ = ("_fd", "name")

    # By this process, to all files. Not locked: two threads may lose a write, which a measurement can bear.
    written_bytes: ClassVar[int] = 0

    def __init__(self, fd: int, name: str) -> None:
        self._fd = fd
        self.name = name

    def pread(self, size: int, offset: int) -> bytes:
        done = 0
        try:
            data = os.pread(self._fd, size, offset)
            if len(data) == size or not data:
                return data
            parts = [data]
            # The kernel stops before an unreadable sector; the error comes with the next call.
            while data and (done := sum(map(len, parts))) < size:
                data = os.pread(self._fd, size - done, offset + done)
                parts.append(data)
            return b"".join(parts)
        except OSError as error:
            if error.errno in syscalls.UNREADABLE:
                raise unreadable_error(self.name, offset + done, str(error.strerror)) from error
            raise storage_error(error, f"reading {self.name} at byte {offset}") from error

    def pwrite(self, data: bytes, offset: int) -> None:
        try:
            done = os.pwrite(self._fd, data, offset)
            while done < len(data):
                done += os.pwrite(self._fd, memoryview(data)[done:], offset + done)
        except OSError as error:
            raise storage_error(error, f"writing {self.name} at byte {offset}") from error
        RealFile.written_bytes += len(data)

    def preallocate(self, size: int) -> None:
        try:
            syscalls.allocate(self._fd, size)
        except OSError as error:
            raise storage_error(error, f"allocating {size} bytes for {self.name}") from error

    def begin_flush(self, size: int, offset: int) -> None:
        # On Linux this starts writing dirty pages. The next fdatasync reports any error.
        syscalls.drop_cached(self._fd, size, offset)

    def fdatasync(self) -> None:
        try:
            syscalls.sync_file(self._fd)
        except OSError as error:
            raise storage_error(error, f"syncing {self.name}") from error

    def truncate(self, size: int) -> None:
        try:
            os.ftruncate(self._fd, size)
        except OSError as error:
            raise storage_error(error, f"truncating {self.name} to {size} bytes") from error

    def size(self) -> int:
        try:
            return os.fstat(self._fd).st_size
        except OSError as error:
            raise storage_error(error, f"reading the size of {self.name}") from error

    def fileno(self) -> int:
        return self._fd

    def expect_random_reads(self) -> None:
        """The kernel is to read only the pages that are asked for."""
        syscalls.advise_random(self._fd)

    def is_at(self, path: str) -> bool:
        """Whether the path still leads to this very file."""
        try:
            return os.path.samestat(os.fstat(self._fd), os.stat(path))
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError as error:
            raise storage_error(error, f"looking for {path}") from error

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


class UncachedFile(RealFile):
    """Reads from the medium, not from the kernel's cache. Cached pages are dropped before each read, because the cache
    would hide a corrupt sector; and after it, because a pass over a long history must not evict the node's working set.
    The kernel keeps pages that are waiting to be written.
    """

    __slots__ = ()

    def pread(self, size: int, offset: int) -> bytes:
        self._drop(size, offset)
        data = super().pread(size, offset)
        self._drop(size, offset)
        return data

    def _drop(self, size: int, offset: int) -> None:
        start, stop = offset - offset % PAGE_BYTES, -(-(offset + size) // PAGE_BYTES) * PAGE_BYTES
        syscalls.drop_cached(self._fd, stop - start, start)


class RealDisk:
    """A folder of the operating system.

    root: an existing folder. Only files below it are touched. What root creates gets its owner as in ownership.py.
    """

    def __init__(self, root: Path) -> None:
        self.root = root

    def path_of(self, name: str) -> str:
        """Joining paths with pathlib costs more than the `stat` that follows, and a node makes dozens a second."""
        return f"{self.root}/{name}"

    def open(self, name: str) -> RealFile:
        try:
            return RealFile(os.open(self.path_of(name), os.O_RDWR | os.O_CLOEXEC), name)
        except OSError as error:
            raise storage_error(error, f"opening {name} in {self.root}") from error

    def open_uncached(self, name: str) -> UncachedFile:
        try:
            return UncachedFile(os.open(self.root / name, os.O_RDONLY | os.O_CLOEXEC), name)
        except OSError as error:
            raise storage_error(error, f"opening {name} in {self.root}") from error

    def create(self, name: str) -> RealFile:
        try:
            fd = os.open(self.root / name, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise storage_error(error, f"creating {name} in {self.root}") from error
        inherit_owner(fd, (self.root / name).parent)
        return RealFile(fd, name)

    def exists(self, name: str) -> bool:
        try:
            os.stat(self.path_of(name))
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError as error:
            raise storage_error(error, f"looking for {name} in {self.root}") from error
        return True

    def list(self, folder: str = "") -> list[str]:
        try:
            return sorted(os.listdir(self.root / folder))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise storage_error(error, f"listing {self.root / folder}") from error

    def make_folder(self, folder: str) -> None:
        path = self.root / folder
        try:
            if not path.is_dir():
                path.mkdir(mode=0o700, exist_ok=True)
                inherit_owner(path, path.parent)
        except OSError as error:
            raise storage_error(error, f"making the folder {path}") from error
        self.fsync_folder(os.path.dirname(folder))

    def rename(self, old: str, new: str) -> None:
        try:
            os.rename(self.root / old, self.root / new)
        except OSError as error:
            raise storage_error(error, f"renaming {old} to {new} in {self.root}") from error

    def remove(self, name: str) -> None:
        try:
            os.unlink(self.root / name)
        except OSError as error:
            raise storage_error(error, f"removing {name} from {self.root}") from error

    def fsync_folder(self, folder: str = "") -> None:
        try:
            fd = os.open(self.root / folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                syscalls.sync_folder(fd)
            finally:
                os.close(fd)
        except OSError as error:
            raise storage_error(error, f"syncing the folder {self.root / folder}") from error

    def free_bytes(self) -> int:
        try:
            status = os.statvfs(self.root)
        except OSError as error:
            raise storage_error(error, f"reading the free space of {self.root}") from error
        return status.f_bavail * status.f_frsize

    def prepare(self, name: str, size: int, *, is_filled: bool = True) -> "RealPreallocation":
        return RealPreallocation(self, name, size, is_filled=is_filled)

    def discard(self, files: Sequence[DiskFile]) -> Callable[[], None]:
        # Freeing 64 MiB takes the filesystem some 10 ms, at the last close.
        thread = threading.Thread(target=self._discard, args=(files,), name="discard segments", daemon=True)
        thread.start()
        return thread.join

    def _discard(self, files: Sequence[DiskFile]) -> None:
        for file in files:
            with suppress(StorageError):
                self.remove(file.name)
            file.close()

    def random_u32(self) -> int:
        return secrets.randbits(32)


class RealPreallocation:
    """A thread that allocates a file and fills it with zeros.

    The filesystem marks allocated blocks as unwritten, and the first write to each must journal the change of that
    mark. Zero-filled blocks make a 4 KiB fdatasync some 40 % cheaper (0.13 instead of 0.2 ms, measured). The file is
    usable at any time after its allocation, so `take` interrupts the filling and waits for one slice at most.
    """

    def __init__(self, disk: RealDisk, name: str, size: int, *, is_filled: bool) -> None:
        self._disk = disk
        self._name = name
        self._size = size
        self._filled_bytes = size if is_filled else 0
        self._file: RealFile | None = None
        self._error: StorageError | None = None
        self._is_linked = False
        self._is_wanted = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"prepare {name}", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            file = self._file = self._disk.create(self._name)
            file.preallocate(self._size)
            for offset in range(0, self._filled_bytes, ZERO_SLICE_BYTES):
                if self._is_wanted.is_set():
                    return
                for start in range(offset, min(offset + ZERO_SLICE_BYTES, self._size), len(syscalls.ZEROS)):
                    file.pwrite(syscalls.ZEROS[: self._size - start], start)
                file.fdatasync()
            self._disk.fsync_folder(os.path.dirname(self._name))
            self._is_linked = True
        except StorageError as error:
            self._error = error

    def take(self) -> RealFile:
        self._is_wanted.set()
        self._thread.join()
        if self._error is not None:
            self.cancel()
            raise self._error
        assert self._file is not None
        return self._file

    def is_linked(self) -> bool:
        return self._is_linked

    def cancel(self) -> None:
        self._is_wanted.set()
        self._thread.join()
        if self._file is not None:
            self._file.close()
            self._file = None
            self._disk.remove(self._name)
