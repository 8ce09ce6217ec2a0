"""What a node keeps in memory of each sealed segment: some 400 bytes, or 3 for every 1,000 rows.

A start must not open a file for each segment. So this knowledge is also written to a *catalog* whenever the archive
lists the files of some segments. Catalogs are derived: without one, a start reads the lookup files of its segments.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final, overload

import msgspec

from raftpay.errors import CorruptionError
from raftpay.history.chain import Manifest
from raftpay.history.files import try_open_derived
from raftpay.history.index.lookup_format import LookupHeader
from raftpay.history.index.pages import CONTENT_BYTES, PAGE_BYTES, PagedContent, PagedFile
from raftpay.storage.disk import Disk
from raftpay.storage.snapshots import StateFile

_START: Final = b"raftpayC\1\0\0\0"
_LENGTH_BYTES: Final = 4


class SegmentSummary(msgspec.Struct, frozen=True, array_like=True):
    """A segment, and its files as they are on this disk."""

    manifest: Manifest
    files: list[StateFile]


_decode: Final = msgspec.msgpack.Decoder(SegmentSummary).decode


class SegmentSummaries(Sequence[SegmentSummary]):
    """Kept encoded, which takes a fifth of the memory."""

    def __init__(self) -> None:
        self.encoded: list[bytes] = []

    def __len__(self) -> int:
        return len(self.encoded)

    @overload
    def __getitem__(self, number: int) -> SegmentSummary: ...
    @overload
    def __getitem__(self, number: slice) -> list[SegmentSummary]: ...
    def __getitem__(self, number: int | slice) -> SegmentSummary | list[SegmentSummary]:
        return [*map(_decode, self.encoded[number])] if isinstance(number, slice) else _decode(self.encoded[number])


class Catalog(msgspec.Struct, frozen=True, array_like=True):
    """A part of `SealedSegments`. listed: the list of the files of these segments."""

    listed: StateFile
    summaries: list[bytes]
    columns: list[bytes]

    def encode(self) -> PagedContent:
        body = msgspec.msgpack.encode(self)
        return PagedContent(_START + len(body).to_bytes(_LENGTH_BYTES, "little") + body)

    def manifest(self, place: int) -> Manifest:
        return _decode(self.summaries[place]).manifest


def read_catalog(disk: Disk, name: str) -> Catalog | None:
    """None if it is missing, corrupt or of another version."""
    if (file := try_open_derived(disk, name)) is None:
        return None
    try:
        data = PagedFile(file).read(file.size() // PAGE_BYTES * CONTENT_BYTES, 0)
    except CorruptionError:
        return None
    finally:
        file.close()
    start = len(_START) + _LENGTH_BYTES
    end = start + int.from_bytes(data[len(_START) : start], "little")
    is_whole = data.startswith(_START) and end <= len(data)
    return msgspec.msgpack.decode(data[start:end], type=Catalog) if is_whole else None


class SealedSegments:
    """All sealed segments, by number. One thread appends while others read: a segment counts once it is in `headers`.

    firsts, ends: its rows are [first, end). bases: its first ordinal (runs.py). account_ends: how many accounts were
        opened until its end. time_mins: the earliest time of its rows. time_ends: the latest of any row until its end.
    """

    def __init__(self) -> None:
        self.headers = SegmentSummaries()
        self._columns = tuple(array("q") for _ in range(6))
        self.firsts, self.ends, self.bases, self.account_ends, self.time_mins, self.time_ends = self._columns

    def __len__(self) -> int:
        return len(self.headers)

    def append(self, header: LookupHeader) -> None:
        manifest = header.manifest
        rows, time_end = manifest.rows, max(header.time_max, self.time_ends[-1] if self.time_ends else 0)
        base = rows.first + manifest.failed.first
        cells = (rows.first, rows.last, base, manifest.accounts.last, header.time_min, time_end)
        for column, cell in zip(self._columns, cells, strict=True):
            column.append(cell)
        self.headers.encoded.append(_encoded(manifest, header.files))

    def replace_files(self, manifest: Manifest, files: list[StateFile]) -> None:
        self.headers.encoded[manifest.number] = _encoded(manifest, files)

    def catalog(self, part: slice, listed: StateFile) -> Catalog:
        return Catalog(listed, self.headers.encoded[part], [column[part].tobytes() for column in self._columns])

    def extend(self, catalog: Catalog) -> None:
        for column, cells in zip(self._columns, catalog.columns, strict=True):
            column.frombytes(cells)
        self.headers.encoded += catalog.summaries

    @property
    def end(self) -> int:
        """The number after the last sealed row."""
        return self.ends[len(self) - 1] if self else 0

    def segment_of_row(self, row: int) -> int:
        """The number of the segment that has the row; 0 for rows before the first segment."""
        return max(0, bisect_right(self.firsts, row, hi=len(self)) - 1)

    def first_until(self, time: int) -> int:
        """The number of the first segment with a row at or after this time; that of the next one if there is none."""
        return bisect_left(self.time_ends, time, hi=len(self))

    def ordinal_of(self, row: int) -> int:
        number = self.segment_of_row(row)
        return self.bases[number] + row - self.firsts[number]

    def place_of(self, ordinal: int) -> tuple[int, int]:
        """The number of its segment, and its place among the rows and failed ids there."""
        number = bisect_right(self.bases, ordinal, hi=len(self)) - 1
        return number, ordinal - self.bases[number]

    @property
    def ordinals(self) -> range:
        """Those of all segments."""
        if not self:
            return range(0)
        last = self.headers[-1].manifest
        return range(self.bases[0], last.rows.last + last.failed.last)


def _encoded(manifest: Manifest, files: list[StateFile]) -> bytes:
    # A copy, because the encoder's result may keep the room that it has reserved.
    return bytes(memoryview(msgspec.msgpack.encode(SegmentSummary(manifest, files))))
