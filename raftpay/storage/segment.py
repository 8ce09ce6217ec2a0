"""One segment of the journal: a preallocated file of records, and the positions of its entries in memory.

A segment knows bytes and positions. The journal decides which segment is written, what is synced, and what happens at
its end; recovery judges corrupt ones. directory_watch.py checks that the file is still there.
"""

from array import array
from bisect import bisect_right

from raftpay.errors import DamagedFileError, UnreadableError
from raftpay.storage.disk import ZERO_SLICE_BYTES, Disk, DiskFile
from raftpay.storage.journal_format import REBUILD_ADVICE, SEGMENT_HEADER_BYTES, SegmentHeader, decode_payload

_ZEROS = bytes(ZERO_SLICE_BYTES)
_SHORT_BYTES = 64 * 1024
# The first segment after a reset, until the marks refer to it; opening then gives it its name.
RESET_NAME = "journal/reset.tmp"


def segment_name(number: int) -> str:
    return f"journal/{number:08d}.seg"


def segment_number(name: str) -> int | None:
    """The number in a name of the journal folder, None for other files."""
    stem, dot, suffix = name.partition(".")
    return int(stem) if dot and suffix == "seg" and stem.isascii() and stem.isdigit() else None


def erase(file: DiskFile, start: int, stop: int) -> None:
    """Write zeros over [start, stop). Durable after the next fdatasync."""
    for offset in range(start, stop, ZERO_SLICE_BYTES):
        file.pwrite(_ZEROS[: stop - offset], offset)


class JournalSegment:
    """file, size: the open file and its length, all of it allocated.
    first_index, previous_term: as in its header.
    offsets, terms: byte and term of each entry from first_index on.
    end: the byte after the last record; from here to size everything is zero.
    is_linked: whether the file's name is known to be durable.
    """

    __slots__ = (
        "_salt",
        "end",
        "file",
        "first_index",
        "is_linked",
        "number",
        "offsets",
        "previous_term",
        "size",
        "terms",
    )

    def __init__(self, file: DiskFile, header: SegmentHeader, salt: int, *, is_linked: bool) -> None:
        self.file = file
        self.size = file.size()
        self.number = header.number
        self.first_index = header.first_index
        self.previous_term = header.previous_term
        self.is_linked = is_linked
        self.offsets = array("Q")
        self.terms = array("Q")
        self.end = SEGMENT_HEADER_BYTES
        self._salt = salt

    @property
    def last_index(self) -> int:
        """first_index - 1 while it is empty."""
        return self.first_index + len(self.offsets) - 1

    @property
    def last_term(self) -> int:
        return self.terms[-1] if self.terms else self.previous_term

    @property
    def has_short_entries(self) -> bool:
        """Whether they are so short that writing zeros before them saves more time than it takes."""
        return self.end < _SHORT_BYTES * len(self.offsets)

    def offset_of(self, index: int) -> int:
        """Where the record of index starts, or will start if it is the next one."""
        place = index - self.first_index
        return self.offsets[place] if place < len(self.offsets) else self.end

    def forget_from(self, index: int) -> None:
        """Drop the positions of index and all later entries; the caller erases the bytes."""
        self.end = self.offset_of(index)
        del self.offsets[index - self.first_index :]
        del self.terms[index - self.first_index :]

    def last_fitting(self, first: int, last: int, bytes_max: int) -> int:
        """The last entry whose records, from first on, take no more than bytes_max together; first - 1 if none fits."""
        place = first - self.first_index
        limit = self.offsets[place] + bytes_max
        if self.offset_of(last + 1) <= limit:
            return last
        return self.first_index + bisect_right(self.offsets, limit, place, last + 1 - self.first_index) - 2

    def read(self, first: int, last: int) -> list[bytes]:
        """The payloads of first to last, with a single read. Each is checked.

        Raises DamagedFileError if one is corrupt or cannot be read.
        """
        start = self.offset_of(first)
        try:
            data = self.file.pread(self.offset_of(last + 1) - start, start)
        except UnreadableError as error:
            raise DamagedFileError(self.file.name, str(error)) from error
        payloads = []
        for index in range(first, last + 1):
            place = index - self.first_index
            position = self.offsets[place] - start
            payload = decode_payload(data, position, self._salt, index=index, term=self.terms[place])
            if payload is None:
                raise DamagedFileError(
                    self.file.name,
                    f"{self.file.name}: entry {index} at byte {start + position} is not what was written there "
                    f"(crc, index or term differ). {REBUILD_ADVICE}",
                )
            payloads.append(payload)
        return payloads


def first_segment(disk: Disk, header: SegmentHeader, salt: int, size: int) -> JournalSegment:
    """The first segment of a new journal, durable."""
    preparation = disk.prepare(segment_name(header.number), size)
    file = preparation.take()
    file.pwrite(header.encode(), 0)
    file.fdatasync()
    disk.fsync_folder("journal")
    return JournalSegment(file, header, salt, is_linked=True)
