"""Bytes in pages with a crc each, so that a small part of a large file can be read and verified.

Each page of 4096 bytes ends with the crc32c of the rest. The crc is seeded with the page number and the crc of the
first page, which identifies the file: a corrupt page, or one in the wrong place or the wrong file, is detected on
reading. Offsets do not count the crcs. This module does not know what the bytes mean; lookup_format.py and runs.py use it.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
from crc32c import crc32c
from numpy.typing import NDArray

from raftpay import native
from raftpay.errors import CorruptionError
from raftpay.history.index.read_cache import ReadCache
from raftpay.storage.background import Steps
from raftpay.storage.disk import DiskFile, RealFile

PAGE_BYTES: Final = 4096
_CRC: Final = struct.Struct("<I")
CONTENT_BYTES: Final = PAGE_BYTES - _CRC.size
_PART_PAGES: Final = 256
_STEP_PAGES: Final = 64


class PagedContent:
    """The sections as pages. Each section starts on a new page, and its last page is padded with zeros.

    Iterating yields parts of about a megabyte, computed anew each time.
    """

    def __init__(self, *sections: bytes | memoryview) -> None:
        self._sections = [memoryview(section) for section in sections]

    def __iter__(self) -> Iterator[bytes]:
        number = first_crc = 0
        for section in self._sections:
            if section and not number:
                first_crc = _first_crc_of(bytes(section[:CONTENT_BYTES]))
            for start in range(0, len(section), _PART_PAGES * CONTENT_BYTES):
                part = section[start : start + _PART_PAGES * CONTENT_BYTES]
                pages = _paged(part, number, first_crc)
                number += len(pages) // PAGE_BYTES
                yield pages


def _paged(content: memoryview, first: int, first_crc: int) -> bytes:
    """The pages with this content, the last one padded. first: the number of the first of them."""
    if native.IS_COMPILED:
        return native.sealing.paged(content, first, first_crc)
    starts = range(0, len(content), CONTENT_BYTES)
    padded = (bytes(content[start : start + CONTENT_BYTES]).ljust(CONTENT_BYTES, b"\0") for start in starts)
    return b"".join([one + _CRC.pack(_crc_of(one, number, first_crc)) for number, one in enumerate(padded, first)])


def _crc_of(content: bytes | memoryview, number: int, first_crc: int) -> int:
    """first_crc: the crc of the first page, which itself is seeded with 0."""
    return crc32c(content, (first_crc + number) & 0xFFFFFFFF if number else 0)


def _first_crc_of(start: bytes) -> int:
    """Of a file that begins with this section."""
    return crc32c(start[:CONTENT_BYTES].ljust(CONTENT_BYTES, b"\0"))


def with_checksums(contents: NDArray[np.uint8], first: int, start: bytes) -> bytes:
    """A page for each row. first: the number of the first page, above 0. start: the file's first section."""
    view = memoryview(contents.reshape(-1).data)
    return _paged(view, first, _first_crc_of(start))


def page_multiple(size: int) -> int:
    """The content size, in bytes, of the pages needed for `size` bytes."""
    return -(-size // CONTENT_BYTES) * CONTENT_BYTES


class PageDamagedError(CorruptionError):
    """A page is corrupt or unreadable. name: the file, which can be rebuilt from a segment."""

    def __init__(self, name: str, number: int) -> None:
        super().__init__(f"{name}: the page at byte {number * PAGE_BYTES} is corrupt or unreadable")
        self.name = name


def check_pages(file: DiskFile, step_pages: int = _STEP_PAGES) -> Steps:
    """Read and verify all pages, in steps. Raises PageDamagedError."""
    pages = PagedFile(file)
    count, rest = divmod(file.size(), PAGE_BYTES)
    for first in range(0, count, step_pages):
        step = min(step_pages, count - first)
        pages.read(step * CONTENT_BYTES, first * CONTENT_BYTES)
        yield
    if rest:
        raise PageDamagedError(file.name, count)


class PagedFile:
    """Reads what `PagedContent` wrote; raises PageDamagedError. Single pages go through the cache of `reading`.

    start: the file's first section, if it is known. The pages of any other file are then corrupt.
    first_crc: the crc of the first page, once known. descriptor: if compiled code can read the file.
    """

    def __init__(self, file: DiskFile, read_cache: ReadCache | None = None, *, start: bytes | None = None) -> None:
        self._file, self._read_cache, self._owner = file, read_cache or ReadCache(0), object()
        self.descriptor = file.fileno() if native.IS_COMPILED and isinstance(file, RealFile) else None
        self.first_crc = None if start is None else _first_crc_of(start)

    def read(self, size: int, offset: int) -> bytes:
        if not size:
            return b""
        first, start = divmod(offset, CONTENT_BYTES)
        if start + size <= CONTENT_BYTES:
            return self._read_cache.page(self._owner, first, self.pages)[start : start + size]
        count = -(-(start + size) // CONTENT_BYTES)
        return self.pages(first, count)[start : start + size]

    def pieces(self, spans: list[tuple[int, int]]) -> list[bytes]:
        """What `read` gives for each size and offset, past the cache. The disk reads them all at once."""
        if self.first_crc is None:
            self.pages(0)
        if self.descriptor is not None:
            found = native.sealing.pieces(self.descriptor, self.first_crc or 0, spans, self._read_cache.may_wait)
            if found is not None:
                return found
            self._read_cache.before_waiting()
        numbers: list[int] = []
        cuts: list[slice] = []
        for size, offset in spans:
            start = len(numbers) * CONTENT_BYTES + offset % CONTENT_BYTES
            cuts.append(slice(start, start + size))
            if size:
                numbers += range(offset // CONTENT_BYTES, (offset + size - 1) // CONTENT_BYTES + 1)
        offsets = array("q", [number * PAGE_BYTES for number in numbers])
        data = memoryview(self._read_cache.gather(self._file, offsets, PAGE_BYTES))
        content = b"".join([self._content(data, place, number) for place, number in enumerate(numbers)])
        return [content[cut] for cut in cuts]

    def _content(self, data: memoryview, place: int, number: int) -> memoryview:
        """Of the page at this place in the data, which has that number in the file."""
        start = place * PAGE_BYTES
        content, crc = data[start : start + CONTENT_BYTES], data[start + CONTENT_BYTES : start + PAGE_BYTES]
        if crc != _CRC.pack(_crc_of(content, number, self.first_crc or 0)):
            raise PageDamagedError(self._file.name, number)
        return content

    def read_ahead(self, offsets: Iterable[int]) -> None:
        self._read_cache.read_ahead(self._file, (offset // CONTENT_BYTES * PAGE_BYTES for offset in offsets))

    def pages(self, first: int, count: int = 1) -> bytes:
        """Their content, past the cache."""
        if self.first_crc is None and first > 0:
            self.pages(0, 1)
        try:
            data = self._read_cache.pread(self._file, count * PAGE_BYTES, first * PAGE_BYTES)
        except CorruptionError as error:
            raise PageDamagedError(self._file.name, first) from error
        if native.IS_COMPILED and first and len(data) == count * PAGE_BYTES:
            content = native.sealing.content_of(data, first, self.first_crc or 0)
            if content is not None:
                return content
        view, parts = memoryview(data), []
        for place in range(count):
            parts.append(self._content(view, place, first + place))
            if first + place == 0:
                self.first_crc = _CRC.unpack_from(view, CONTENT_BYTES)[0]
        return parts[0].tobytes() if count == 1 else b"".join(parts)

    def damage(self) -> PageDamagedError:
        """For pages that have the right crcs, and contradict each other."""
        return PageDamagedError(self._file.name, 0)

    def close(self) -> None:
        self.descriptor = None
        self._file.close()
