"""A run: the part of the index for some consecutive segments, in a file that never changes. This module reads it;
runs.py writes it.

An entry is a fingerprint and an *ordinal*. Ordinals count the rows and then the failed ids of each segment, over the
whole history; a run stores them less its base. The file is made of checked pages (pages.py):

| part | has |
| --- | --- |
| head | what `RunHeader` says, from which the size of each other part follows |
| filter | see bloom_filter.py |
| levels | a B-tree: all entries in order; then the first entry of each of those pages; and so on, up to one page |

Runs belong to this node only and are not part of the state: if missing or corrupt, they are rebuilt from the segments.

Writes runs (runs.py) from the entries of a segment, or by merging other runs. The memory that it needs does not
depend on their size. The same segments and seed give the same bytes, however they were merged.
"""

import re
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import chain, islice
from mmap import mmap
from typing import Final

import msgspec
import numpy as np
from crc32c import crc32c
from numpy.typing import NDArray

from raftpay import native
from raftpay.errors import CorruptionError, StorageError
from raftpay.history.chain import DERIVED_FOLDER, Manifest
from raftpay.history.columns import SegmentColumns
from raftpay.history.index import bloom_filter
from raftpay.history.index.bloom_filter import BLOCK_BYTES, BLOCKS_PER_PAGE, WORDS, FilterShape
from raftpay.history.index.keys import OTHER_KEYS, Bounds, Fingerprints, IndexEntries, KeyHasher, entries_of, widest
from raftpay.history.index.pages import (
    CONTENT_BYTES,
    PAGE_BYTES,
    PageDamagedError,
    PagedContent,
    PagedFile,
    check_pages,
    with_checksums,
)
from raftpay.history.index.read_cache import ReadCache
from raftpay.storage.atomic_files import put_in_place, temporary_name
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk, DiskFile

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
        id_blocks, other_blocks = bloom_filter.blocks_for(head.id_keys, head.other_keys)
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
        sift = native.sealing.sift if native.IS_COMPILED else bloom_filter.sift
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


# A step reads, merges or verifies about so many pages.
STEP_PAGES: Final = 512
_FLUSHED_PAGES_MIN: Final = 32
_NO_ENTRIES: Final = IndexEntries(np.empty(0, np.uint64), np.empty(0, np.uint32))

# Writes pages with these contents, from this number on.
_Write = Callable[[int, NDArray[np.uint8]], None]


def segment_run(hasher: KeyHasher, segment: SegmentColumns, manifest: Manifest) -> tuple[RunHeader, list[IndexEntries]]:
    """The content of the segment's run."""
    entries, bounds = entries_of(hasher, segment)
    hashes, number = entries.hashes, manifest.number
    id_keys = int(np.searchsorted(hashes, np.uint64(OTHER_KEYS)))
    others = hashes[id_keys:]
    other_keys = int(np.count_nonzero(others[1:] != others[:-1])) + bool(len(others))
    base, end = manifest.rows.first + manifest.failed.first, manifest.rows.last + manifest.failed.last
    return RunHeader(
        hasher.seed, number, number, manifest.digest, base, end, len(entries), id_keys, other_keys, bounds
    ), [entries]


def merged_header(heads: Sequence[RunHeader]) -> RunHeader:
    """heads: of consecutive segments, oldest first."""
    first, last = heads[0], heads[-1]
    count, id_keys, other_keys = map(sum, zip(*((it.count, it.id_keys, it.other_keys) for it in heads), strict=True))
    bounds = widest(head.bounds for head in heads)
    return RunHeader(
        first.seed, first.first, last.last, last.digest, first.base, last.end, count, id_keys, other_keys, bounds
    )


def merged_entries(disk: Disk, runs: dict[str, RunHeader]) -> Iterator[IndexEntries]:
    """The entries of the runs in these files, which are in order. Raises PageDamagedError."""
    base = next(iter(runs.values())).base
    with ExitStack() as opened:
        sources = []
        for name, head in runs.items():
            if not disk.exists(name):
                raise PageDamagedError(name, 0)
            sources.append(_MergeInput(opened.enter_context(closing(disk.open(name))), head, base))
        while sources := [source for source in sources if source.refill(STEP_PAGES // len(runs))]:
            # All entries up to the least of the last ones have been read. Of equal ones, older runs come first.
            limit, owner = min((source.held.hashes[-1], place) for place, source in enumerate(sources))
            entries = _joined([source.take(limit, is_included=at <= owner) for at, source in enumerate(sources)])
            order = np.argsort(entries.hashes, kind="stable")
            yield IndexEntries(entries.hashes[order], entries.offsets[order])


def _joined(parts: Sequence[IndexEntries]) -> IndexEntries:
    return IndexEntries(
        np.concatenate([part.hashes for part in parts]), np.concatenate([part.offsets for part in parts])
    )


class _MergeInput:
    """A run that is being merged. held: entries that were read and not taken, with offsets from the new base."""

    def __init__(self, file: DiskFile, head: RunHeader, base: int) -> None:
        self._pages, self._shift = PagedFile(file, start=head.encode()), np.uint32(head.base - base)
        self._page, self._left = (RunLayout(head).levels or [(0, 0)])[0]
        self.held = _NO_ENTRIES

    def refill(self, pages: int) -> bool:
        """Hold about so many pages. Returns whether it has entries."""
        count = min(self._left, (max(1, pages) - len(self.held) // PAGE_ENTRIES) * PAGE_ENTRIES)
        if count > 0:
            pages = -(-count // PAGE_ENTRIES)
            data = self._pages.read(pages * CONTENT_BYTES, self._page * CONTENT_BYTES)
            rows = np.frombuffer(data, np.uint8).reshape(pages, CONTENT_BYTES)
            hashes = rows[:, :OFFSETS_START].copy().view(np.uint64).reshape(-1)
            offsets = rows[:, OFFSETS_START:].copy().view(np.uint32).reshape(-1)
            self.held = _joined((self.held, IndexEntries(hashes[:count], offsets[:count] + self._shift)))
            self._page, self._left = self._page + pages, self._left - count
        return len(self.held) > 0

    def take(self, limit: np.uint64, *, is_included: bool) -> IndexEntries:
        count = int(np.searchsorted(self.held.hashes, limit, "right" if is_included else "left"))
        taken, self.held = self.held[:count], self.held[count:]
        return taken


def publish_run(disk: Disk, name: str, head: RunHeader, parts: Iterable[IndexEntries]) -> Steps:
    """Write the run, read it back, and only then give it this name. Raises as `write_file`, and CorruptionError."""
    temporary = temporary_name(name)
    if disk.exists(temporary):
        disk.remove(temporary)
    file = disk.create(temporary)
    try:
        yield from write_run(file, head, parts)
        file.fdatasync()
        yield from check_pages(file, STEP_PAGES)
        if file.size() != RunLayout(head).pages * PAGE_BYTES:
            raise PageDamagedError(temporary, file.size() // PAGE_BYTES)
    except StorageError:
        with suppress(StorageError):
            disk.remove(temporary)
        raise
    finally:
        file.close()
    put_in_place(disk, temporary, name)


def write_run(file: DiskFile, head: RunHeader, parts: Iterable[IndexEntries]) -> Steps:
    """Write the run into an empty file, a step for each part of its entries."""
    layout, start = RunLayout(head), head.encode()
    file.pwrite(b"".join(PagedContent(start)), 0)

    def write(number: int, pages: NDArray[np.uint8]) -> None:
        if len(pages):
            file.pwrite(with_checksums(pages, number, start), number * PAGE_BYTES)
        if len(pages) >= _FLUSHED_PAGES_MIN:
            file.begin_flush(len(pages) * PAGE_BYTES, number * PAGE_BYTES)

    bloom, levels = _FilterWriter(layout.filter, write), [_LevelWriter(*level, write) for level in layout.levels]
    for entries in parts:
        bloom.add(entries.hashes)
        rising = entries
        for level in levels:
            rising = level.add(rising)
        yield
    bloom.finish()
    assert not any(level.left for level in levels), "the run has fewer entries than its head says"


class _LevelWriter:
    """page: the next one to write. left: how many entries are not written yet."""

    def __init__(self, page: int, count: int, write: _Write) -> None:
        self._page, self.left, self._write = page, count, write
        self._held = _NO_ENTRIES

    def add(self, entries: IndexEntries) -> IndexEntries:
        """Returns the first entry of each page that is complete now."""
        held = _joined((self._held, entries)) if len(self._held) else entries
        assert len(held) <= self.left, "the run has more entries than its head says"
        count = len(held) if len(held) == self.left else len(held) - len(held) % PAGE_ENTRIES
        pages = np.zeros((-(-count // PAGE_ENTRIES), CONTENT_BYTES), np.uint8)
        for column, start in ((held.hashes, 0), (held.offsets, OFFSETS_START)):
            cells = np.zeros((len(pages), PAGE_ENTRIES), column.dtype)
            cells.reshape(-1)[:count] = column[:count]
            pages[:, start : start + PAGE_ENTRIES * column.itemsize] = cells.view(np.uint8)
        self._write(self._page, pages)
        self._page, self.left, self._held = self._page + len(pages), self.left - count, _joined((held[count:],))
        return held[:count:PAGE_ENTRIES]


class _FilterWriter:
    """Fills the filter a window of pages at a time. first: the number of the window's first block."""

    def __init__(self, shape: FilterShape, write: _Write) -> None:
        self._shape, self._write = shape, write
        self._first = 0
        self._blocks = self._window()

    def _window(self) -> bloom_filter.Blocks:
        left = self._shape.id_blocks + self._shape.other_blocks - self._first
        return np.zeros((max(0, min(STEP_PAGES, -(-left // BLOCKS_PER_PAGE))) * BLOCKS_PER_PAGE, WORDS + 1), np.uint32)

    def add(self, hashes: Fingerprints) -> None:
        fill = native.sealing.fill if native.IS_COMPILED else bloom_filter.fill
        while len(hashes):
            end = self._first + len(self._blocks)
            count = bisect_left(hashes, end, key=lambda fingerprint: self._shape.block_of(int(fingerprint)))
            fill(self._blocks, self._first, hashes[:count], (*self._shape,))
            hashes = hashes[count:]
            if len(hashes):
                self._flush()

    def finish(self) -> None:
        while len(self._blocks):
            self._flush()

    def _flush(self) -> None:
        blocks, end = self._blocks, self._first + len(self._blocks)
        blocks[:, WORDS] = bloom_filter.checksums(
            blocks, np.arange(self._first, end, dtype=np.uint64), self._shape.salt
        )
        pages = np.zeros((len(blocks) // BLOCKS_PER_PAGE, CONTENT_BYTES), np.uint8)
        pages[:, : BLOCKS_PER_PAGE * BLOCK_BYTES] = blocks.view(np.uint8).reshape(len(pages), -1)
        self._write(self._shape.first_page + self._first // BLOCKS_PER_PAGE, pages)
        self._first = end
        self._blocks = self._window()
