"""What a read found missing in the kernel's page cache, and how a thread waits for that without holding a lock.

A file may be closed during a wait, which may then read any bytes. That does no harm, because they are kept for that
file object alone, and nobody reads a closed one. A wait reports no error either: the read meets it again.
"""

from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftpay import native
from raftpay.storage.disk import RealFile
from raftpay.storage.syscalls import ADVISED_BYTES_MAX, advise_needed

# If the pieces of a file are closer than this on average, it is faster to read all that lies between them too. A
# cloud's volume transfers about 40 kB in the time that it charges for one operation.
_DENSE_GAP_BYTES: Final = 32 << 10
# More pieces than this keep the disk busy by themselves.
_FEW_PIECES: Final = 32


class Uncached(NamedTuple):
    """Pieces of an open file, of which at least one is not in the page cache."""

    file: RealFile
    offsets: tuple[int, ...]
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Unopened:
    """A file that is not open. `open_and_close` brings all that opening it reads into the kernel's caches."""

    name: str
    open_and_close: Callable[[], None] = field(compare=False)


Miss = Uncached | Unopened


def fetch(misses: Sequence[Uncached]) -> list[bytes | None]:
    """Ask the disk for all that was missed, and then wait for the bytes of each miss."""
    for miss in misses:
        for offset, size_bytes in _requests_for(miss):
            advise_needed(miss.file.fileno(), size_bytes, offset)
    return [*map(_try_read, misses)]


def _try_read(miss: Uncached) -> bytes | None:
    """Return None if the read fails, or if the file system would report every other page as a miss too."""
    descriptor = miss.file.fileno()
    offsets = array("q", miss.offsets)
    data = native.sealing.gather(descriptor, offsets, miss.size_bytes, may_wait=True)
    is_seen_cached = native.sealing.gather(descriptor, offsets[-1:], 1, may_wait=False) is not None
    return data if is_seen_cached else None


def _requests_for(miss: Uncached) -> list[tuple[int, int]]:
    """Return the offsets and sizes to ask for in advance. The read that missed has asked for its first piece."""
    if len(miss.offsets) <= _FEW_PIECES:
        return [(offset, miss.size_bytes) for offset in miss.offsets[1:]]
    first = min(miss.offsets)
    end = max(miss.offsets) + miss.size_bytes
    if end - first > len(miss.offsets) * _DENSE_GAP_BYTES:
        return []
    return [(offset, min(ADVISED_BYTES_MAX, end - offset)) for offset in range(first, end, ADVISED_BYTES_MAX)]
