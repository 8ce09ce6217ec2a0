"""Rereads data on disk, to find corruption before the data is needed.

The work comes in steps, for a thread off the owner's: journal segments here, snapshots in snapshots.py, sealed history
in history/verification.py. Each step reads and checks one piece, small enough not to hold the interpreter for long. This
module makes no judgement: a file may have been removed or truncated meanwhile; its owner knows, and is asked.
"""

from array import array
from dataclasses import dataclass, field

from raftpay.errors import CorruptionError
from raftpay.storage.background import STEP_BYTES, Steps
from raftpay.storage.disk import DiskFile
from raftpay.storage.journal_format import SEGMENT_HEADER_BYTES, SegmentHeader, decode_segment_header
from raftpay.storage.segment import JournalSegment
from raftpay.storage.snapshots import OpenFile


@dataclass(frozen=True, slots=True)
class ExpectedSegment:
    """What a segment of the journal must have.

    offsets, terms: of the entries from the header's first_index on. end: the byte after the last one.
    has_end: whether everything after it must be zero, because these are all its entries and no more will be written to
        it.
    """

    name: str
    header: SegmentHeader
    salt: int
    offsets: "array[int]"
    terms: "array[int]"
    end: int
    has_end: bool


@dataclass(slots=True)
class SegmentDamage:
    """Damage found in a segment. entries: their indexes. has_bad_header: whether the header is corrupt. dirty: ranges
    that must be zero but are not, each at most STEP_BYTES long.
    """

    entries: list[int] = field(default_factory=list)
    has_bad_header: bool = False
    dirty: list[tuple[int, int]] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.entries or self.has_bad_header or self.dirty)

    def __str__(self) -> str:
        parts = ["the header"] if self.has_bad_header else []
        if self.entries:
            parts.append(f"{len(self.entries)} entries, from entry {self.entries[0]} to {self.entries[-1]}")
        if self.dirty:
            parts.append(f"bytes after byte {self.dirty[0][0]} that must be zero")
        return ", ".join(parts)


def check_segment(reading: ExpectedSegment, open_file: OpenFile, damage: SegmentDamage) -> Steps:
    """Read a segment and record what is wrong. Raises StorageError if it cannot be opened."""
    file = open_file(reading.name)
    try:
        segment = JournalSegment(file, reading.header, reading.salt, is_linked=True)
        segment.offsets, segment.terms, segment.end = reading.offsets, reading.terms, reading.end
        damage.has_bad_header = not _has_header(file, reading)
        index = segment.first_index
        while index <= segment.last_index:
            yield
            last = max(index, segment.last_fitting(index, segment.last_index, STEP_BYTES))
            damage.entries += _damaged(segment, index, last)
            index = last + 1
        for start in range(segment.end, segment.size if reading.has_end else 0, STEP_BYTES):
            yield
            stop = min(start + STEP_BYTES, segment.size)
            if not _is_zero(file, start, stop):
                damage.dirty.append((start, stop))
    finally:
        file.close()


def _has_header(file: DiskFile, reading: ExpectedSegment) -> bool:
    try:
        data = file.pread(SEGMENT_HEADER_BYTES, 0)
        return decode_segment_header(data, reading.name, reading.header.cluster) == reading.header
    except CorruptionError:
        return False


def _damaged(segment: JournalSegment, first: int, last: int) -> list[int]:
    """The corrupt ones among the entries: reads all at once, and one by one if that fails."""
    try:
        segment.read(first, last)
    except CorruptionError:
        if first == last:
            return [first]
        return [index for each in range(first, last + 1) for index in _damaged(segment, each, each)]
    return []


def _is_zero(file: DiskFile, start: int, stop: int) -> bool:
    try:
        return not any(file.pread(stop - start, start))
    except CorruptionError:
        return False
