"""A run: the part of the index for some consecutive segments, in a file that never changes. This module reads it;
run_writing.py writes it.

An entry is a fingerprint and an *ordinal*. Ordinals count the rows and then the failed ids of each segment, over the
whole history; a run stores them less its base. The file is made of checked pages (pages.py):

| part | has |
| --- | --- |
| head | what `RunHeader` says, from which the size of each other part follows |
| filter | see filters.py |
| levels | a B-tree: all entries in order; then the first entry of each of those pages; and so on, up to one page |

Runs belong to this node only and are not part of the state: if missing or corrupt, they are rebuilt from the segments.
"""

import re
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from mmap import mmap
from typing import Final

import msgspec
from crc32c import crc32c

from raftpay import native
from raftpay.archive.chain import DERIVED_FOLDER
from raftpay.archive.index import filters
from raftpay.archive.index.filters import BLOCK_BYTES, BLOCKS_PER_PAGE, FilterShape
from raftpay.archive.index.keys import Bounds
from raftpay.archive.index.pages import CONTENT_BYTES, PageDamagedError, PagedFile
from raftpay.archive.index.reading import ReadCache
from raftpay.errors import CorruptionError
from raftpay.storage.disk import DiskFile

FORMAT_VERSION: Final = 4
# A page has so many fingerprints of 8 bytes, then as many offsets of 4.
PAGE_ENTRIES: Final = CONTENT_BYTES // 12
OFFSETS_START: Final = 8 * PAGE_ENTRIES
# Offsets have 32 bits.
ORDINALS_MAX: Final = 2**32 - 1
IDS: Final = "ids"
_NAME: Final = re.compile(rf"{DERIVED_FOLDER}/([a-z]+)-([0-9]{{8,}})-([0-9]{{8,}})\.run")
_MAGIC: Final = b"raftpayI"
_START: Final = struct.Struct("<8sII")
# Whoever asks for so many keys at once will soon need the whole filter, which is then read in pieces of so many pages.
_MANY_KEYS: Final = 128
_LOADED_PAGES: Final = 128


def run_name(segments: range, prefix: str = IDS) -> str:
    return f"{DERIVED_FOLDER}/{prefix}-{segments[0]:08d}-{segments[-1]:08d}.run"


def segments_of(name: str, prefix: str = IDS) -> range | None:
    """The segments that a file with this name covers; None for another kind of file."""
    match = _NAME.fullmatch(name)
    return None if match is None or match[1] != prefix else range(int(match[2]), int(match[3]) + 1)


class RunHeader(msgspec.Struct, frozen=True, array_like=True):
    """seed: of the fingerprints. first, last: its segments. digest: the last one's, which reveals another history.

    base, end: its ordinals are in [base, end). count: of its entries.
    id_keys, other_keys: at most so many different fingerprints. bounds: of its ids.
    """

    seed: int
    first: int
    last: int
    digest: bytes
    base: int
    end: int
    count: int
    id_keys: int
    other_keys: int
    bounds: Bounds

    def encode(self) -> bytes:
        body = msgspec.msgpack.encode(self)
        return _START.pack(_MAGIC, FORMAT_VERSION, len(body)) + body


def read_run_header(file: DiskFile) -> RunHeader:
    """Raises CorruptionError, also for another version: such a file is rebuilt like a corrupt one."""
    pages = PagedFile(file)
    magic, version, length = _START.unpack(pages.read(_START.size, 0))
    if magic != _MAGIC or version != FORMAT_VERSION:
        raise CorruptionError(f"{file.name}: not a run of the index, or one of another version")
    return msgspec.msgpack.decode(pages.read(length, _START.size), type=RunHeader)


class RunLayout:
    """Where the parts of a run are. levels: the first page and the number of entries of each, from the leaves up."""

    def __init__(self, head: RunHeader) -> None:
        encoded = head.encode()
        page = -(-len(encoded) // CONTENT_BYTES)
        id_blocks, other_blocks = filters.blocks_for(head.id_keys, head.other_keys)
        self.filter = FilterShape(id_blocks, other_blocks, page, crc32c(encoded))
        page += -(-(id_blocks + other_blocks) // BLOCKS_PER_PAGE)
        self.levels: list[tuple[int, int]] = []
        count = head.count
        while count:
            self.levels.append((page, count))
            pages = -(-count // PAGE_ENTRIES)
            page, count = page + pages, pages if pages > 1 else 0
        self.pages = page


class IndexRun:
    """Reads a run, within `ReadCache.do`. Raises PageDamagedError if the file is missing or differs from what was
    written. open_file: returns it, or None.

    memory: for the blocks of the filter that have been read, if the cache has room for them.
    has_bad_filter: whether a block was found corrupt. Its keys may then all be in the run, which is no error.
    """

    def __init__(
        self, head: RunHeader, read_cache: ReadCache, open_file: Callable[[str], DiskFile | None], prefix: str = IDS
    ) -> None:
        self.head, self.layout = head, RunLayout(head)
        self.segments = range(head.first, head.last + 1)
        self.name = run_name(self.segments, prefix)
        self.memory: mmap | None = None
        self._loaded_pages = 0
        self.has_bad_filter = False
        self._read_cache, self._open_file = read_cache, open_file
        self._opened: tuple[DiskFile, PagedFile] | None = None
        # Stands for it in the cache, without keeping its filter in memory.
        self._owner = object()
        self._shape = (*self.layout.filter,)

    @property
    def filter_bytes(self) -> int:
        """What `memory` would take."""
        return self.layout.filter.id_blocks * BLOCK_BYTES

    def close(self) -> None:
        """The next read opens the file again."""
        opened, self._opened = self._opened, None
        if opened is not None:
            opened[0].close()

    def _open(self) -> tuple[DiskFile, PagedFile]:
        if self._opened is None:
            file = self._open_file(self.name)
            if file is None:
                raise PageDamagedError(self.name, 0)
            self._opened = file, PagedFile(file, self._read_cache, start=self.head.encode())
        return self._opened

    def sift(self, hashes: "array[int]", places: "array[int]") -> "array[int]":
        """Those of the places whose fingerprints may be in the run, in any order."""
        if len(places) >= _MANY_KEYS and not self.has_bad_filter:
            self._load_more()
        sift = native.sealing.sift if native.IS_COMPILED else filters.sift
        found = sift(hashes, places, self._shape, self.memory, self._blocks)
        self.has_bad_filter |= found is None
        return places if found is None else found

    def _load_more(self) -> None:
        memory, size = self.memory, BLOCKS_PER_PAGE * BLOCK_BYTES
        start = self._loaded_pages * size
        if memory is None or start >= len(memory):
            return
        count = min(_LOADED_PAGES, -(-(len(memory) - start) // size))
        try:
            data = memoryview(self._open()[1].pages(self.layout.filter.first_page + self._loaded_pages, count))
        except CorruptionError:
            self.has_bad_filter = True
            return
        blocks = b"".join([data[at : at + size] for at in range(0, len(data), CONTENT_BYTES)])[: len(memory) - start]
        memory[start : start + len(blocks)] = blocks
        self._loaded_pages += count

    def _blocks(self, offsets: "array[int]") -> bytes:
        try:
            data = self._read_cache.gather(self._open()[0], offsets, BLOCK_BYTES)
        except CorruptionError:
            data = b""
        # Zeros are no block.
        return data if len(data) == len(offsets) * BLOCK_BYTES else bytes(len(offsets) * BLOCK_BYTES)

    def read_ahead(self, fingerprints: Iterable[int]) -> None:
        """Prepares `ordinals` of these."""
        if self._read_cache.may_wait and len(self.layout.levels) > 1:
            leaves = (self.layout.levels[0][0] + self._place_of(one, 0, lowest=1) for one in fingerprints)
            self._open()[1].read_ahead([leaf * CONTENT_BYTES for leaf in leaves])

    def few(self, hashes: "array[int]", count_max: int, *, is_sifted: bool) -> list[int] | None:
        """All ordinals that these fingerprints lead to, or else one more than so many. None if this work may not wait,
        and a page is corrupt or still being read. is_sifted: ask the filter first.
        """
        pages, base = self._open()[1], self.head.base
        if pages.descriptor is not None:
            shape, may_wait = self._shape if is_sifted else None, self._read_cache.may_wait
            offsets = native.sealing.probe(
                pages.descriptor, pages.first_crc or 0, shape, self.layout.levels, hashes, count_max, may_wait
            )
            if offsets is not None:
                return [base + offset for offset in offsets]
            if not may_wait:
                return None
        places, among = array("q", range(len(hashes))), range(base, self.head.end)
        passed = sorted(self.sift(hashes, places)) if is_sifted else places
        return [*islice(chain.from_iterable(self.ordinals(hashes[at], among) for at in passed), count_max + 1)]

    def ordinals(self, fingerprint: int, among: range) -> Iterator[int]:
        """The ordinals among these that the fingerprint leads to, in their order: ascending or descending."""
        head = self.head
        if not head.count:
            return
        place = self._place_of(fingerprint, among.start + (among.step < 0) - head.base) - (among.step < 0)
        while 0 <= place < head.count:
            number, at = divmod(place, PAGE_ENTRIES)
            hashes, offsets = self._page(0, number)
            while 0 <= at < len(hashes):
                if hashes[at] != fingerprint or head.base + offsets[at] not in among:
                    return
                yield head.base + offsets[at]
                at += among.step
            place = number * PAGE_ENTRIES + at

    def entries(self, keys: range) -> Iterator[tuple[int, int]]:
        """Those whose fingerprints are among these, in their order: ascending or descending."""
        place = self._place_of(keys.start + (keys.step < 0), 0) - (keys.step < 0)
        while 0 <= place < self.head.count:
            number, at = divmod(place, PAGE_ENTRIES)
            hashes, offsets = self._page(0, number)
            if hashes[at] not in keys:
                return
            yield hashes[at], offsets[at]
            place += keys.step

    def _place_of(self, fingerprint: int, offset: int, *, lowest: int = 0) -> int:
        """How many entries are less than this one. lowest: 1 for the number of the page where it would be."""
        place = 0
        for level in range(len(self.layout.levels) - 1, lowest - 1, -1):
            hashes, offsets = self._page(level, place)
            at = bisect_left(hashes, fingerprint)
            if at < len(hashes) and hashes[at] == fingerprint:
                at = bisect_left(offsets, offset, at, bisect_right(hashes, fingerprint, at))
            place = place * PAGE_ENTRIES + (max(0, at - 1) if level else at)
        return place

    def _page(self, level: int, number: int) -> tuple[memoryview, memoryview]:
        """Its fingerprints and its offsets."""
        return self._read_cache.page(self._owner, (level, number), self._read_page)

    def _read_page(self, place: tuple[int, int]) -> tuple[memoryview, memoryview]:
        first, count = self.layout.levels[place[0]]
        view = memoryview(self._open()[1].pages(first + place[1]))
        count = min(PAGE_ENTRIES, count - place[1] * PAGE_ENTRIES)
        return view[: 8 * count].cast("Q"), view[OFFSETS_START : OFFSETS_START + 4 * count].cast("I")
