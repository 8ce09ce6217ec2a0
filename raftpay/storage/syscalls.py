"""The file system calls that differ between Linux and macOS. All raise OSError; disk.py maps it."""

import errno
import fcntl
import os
import sys
from contextlib import suppress
from types import BuiltinFunctionType
from typing import Final

# Read errors: the medium failed, or a filesystem with checksums found a wrong one.
UNREADABLE: Final = (errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO))
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)
# The kernel may cache what one write brings as one large page, which each later fsync then goes through.
ZEROS: Final = bytes(128 * 1024)


def sync_file(fd: int) -> None:
    """Make the content of a file durable."""
    if not _try_full_sync(fd):
        getattr(os, "fdatasync", os.fsync)(fd)


def is_sync_plain() -> bool:
    """Whether `sync_file` comes down to Linux's fdatasync: nobody has wrapped that, as local/fault_injection.py does."""
    return sys.platform == "linux" and type(vars(os).get("fdatasync")) is BuiltinFunctionType


def sync_folder(fd: int) -> None:
    """Make the names in a folder durable."""
    if not _try_full_sync(fd):
        os.fsync(fd)


def _try_full_sync(fd: int) -> bool:
    """On macOS fsync leaves the data in the drive's cache; F_FULLFSYNC flushes that too (fsync(2))."""
    # Not getattr: for a missing name a module builds an error, and every commit would pay for that.
    command = vars(fcntl).get("F_FULLFSYNC")
    if command is None:
        return False
    try:
        fcntl.fcntl(fd, command)
    except OSError as error:
        # After a real failure, a second sync that succeeds would prove nothing.
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def allocate(fd: int, size: int) -> None:
    """Make the file at least size bytes long; the new part is allocated and reads as zeros."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(fd, 0, size)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    end = os.fstat(fd).st_size
    while end < size:
        end += os.pwrite(fd, ZEROS[: size - end], end)


def drop_cached(fd: int, size: int, offset: int) -> None:
    """Start writing the dirty pages of a range and evict the clean ones. Only a hint, and only on Linux."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(fd, offset, size, os.POSIX_FADV_DONTNEED)


def advise_random(fd: int) -> None:
    """Turn off reading ahead. Only a hint, and only on Linux."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
