"""Writes runs (runs.py) from the entries of a segment, or by merging other runs. The memory that it needs does not
depend on their size. The same segments and seed give the same bytes, however they were merged.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Final

import numpy as np
from numpy.typing import NDArray

from raftpay import native
from raftpay.archive.chain import Manifest
from raftpay.archive.columns import SegmentColumns
from raftpay.archive.index import filters
from raftpay.archive.index.filters import BLOCK_BYTES, BLOCKS_PER_PAGE, WORDS, FilterShape
from raftpay.archive.index.keys import OTHER_KEYS, Fingerprints, IndexEntries, KeyHasher, entries_of, widest
from raftpay.archive.index.pages import (
    CONTENT_BYTES,
    PAGE_BYTES,
    PageDamagedError,
    PagedContent,
    PagedFile,
    check_pages,
    with_checksums,
)
from raftpay.archive.index.runs import OFFSETS_START, PAGE_ENTRIES, RunHeader, RunLayout
from raftpay.errors import StorageError
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk, DiskFile
from raftpay.storage.files import put_in_place, temporary_name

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

    def _window(self) -> filters.Blocks:
        left = self._shape.id_blocks + self._shape.other_blocks - self._first
        return np.zeros((max(0, min(STEP_PAGES, -(-left // BLOCKS_PER_PAGE))) * BLOCKS_PER_PAGE, WORDS + 1), np.uint32)

    def add(self, hashes: Fingerprints) -> None:
        fill = native.sealing.fill if native.IS_COMPILED else filters.fill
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
        blocks[:, WORDS] = filters.checksums(blocks, np.arange(self._first, end, dtype=np.uint64), self._shape.salt)
        pages = np.zeros((len(blocks) // BLOCKS_PER_PAGE, CONTENT_BYTES), np.uint8)
        pages[:, : BLOCKS_PER_PAGE * BLOCK_BYTES] = blocks.view(np.uint8).reshape(len(pages), -1)
        self._write(self._shape.first_page + self._first // BLOCKS_PER_PAGE, pages)
        self._first = end
        self._blocks = self._window()
