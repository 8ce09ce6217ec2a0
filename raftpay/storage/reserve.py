"""The reserve: a file that holds disk space for what a node must still write when its disk is full.

That is its term and vote (files.py), and the entries without which no leader could answer reads (room.py). The space is
released in small pieces, because whatever has filled the disk may take the rest of a piece.
"""

from contextlib import closing

from raftpay.errors import DiskFullError
from raftpay.storage.disk import Disk

RESERVE_NAME = "reserve"


def try_refill_reserve(disk: Disk, size_bytes: int) -> bool:
    """Whether the reserve has this size, after restoring it if there is space for all of it."""
    lacking = size_bytes - reserved_bytes(disk)
    if lacking <= 0:
        return True
    if disk.free_bytes() < lacking:
        return False
    try:
        with closing(disk.open(RESERVE_NAME) if disk.exists(RESERVE_NAME) else disk.create(RESERVE_NAME)) as file:
            file.preallocate(size_bytes)
    except DiskFullError:
        return False
    return True


def reserved_bytes(disk: Disk) -> int:
    if not disk.exists(RESERVE_NAME):
        return 0
    with closing(disk.open(RESERVE_NAME)) as file:
        return file.size()


def release_reserve(disk: Disk, size_bytes: int) -> None:
    """Free so much of an existing reserve, or all that is left."""
    with closing(disk.open(RESERVE_NAME)) as file:
        file.truncate(max(0, file.size() - size_bytes))
