"""Reads a segment's rows from its lookup file (lookup_format.py), by position or by account.

A lookup file is a copy of the segment's rows that is laid out for fast reads. `open_lookup` returns the subclass of
`LookupFile` for the file's layout. Every page that is read is verified by its checksum.

- A *place* is a row's position in the segment, counted from 0.
- A *section* is a named part of the file, such as "rows". The header says where each one is.
- A number is stored minus its column's minimum (`least`), in a field of the fixed-width row.
- The file lists the places of each account's rows, sorted by account. An *entry* is a position in that list.
"""

import struct
from abc import ABC, abstractmethod
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import cached_property
from operator import add
from typing import Any, Final

import numpy as np
from msgspec.structs import astuple
from numpy.typing import NDArray

from raftpay import native
from raftpay.history.columns import BALANCES, CALLERS_VERSION, TRANSFERS, Ints, Numbers, tables_of
from raftpay.history.index.lookup_format import HEAD_STRIDE, UUID_BYTES, LookupField, LookupHeader, read_header
from raftpay.history.index.lookup_records import BLOCK_BYTES, LONG_TEXTS, block_entries, salts_of
from raftpay.history.index.pages import PagedFile
from raftpay.history.index.read_cache import ReadCache
from raftpay.ledger.flags import EXPIRY, NOTE
from raftpay.ledger.results import NO_REFUSAL, Refusal
from raftpay.ledger.row import COLUMNS, NO_LINK, TEXT
from raftpay.storage.disk import DiskFile

# Rows that are at most this many rows apart are fetched with one read, together with the rows between them.
_GAP_ROWS: Final = 256
# Wide rows must also be at most this many bytes apart, and so must strings on average.
_GAP_BYTES: Final = 16 * 1024
# Up to this many rows, plain Python is faster than calling numpy.
_FEW: Final = 16
# Up to this many rows, decoding all columns of each is faster than decoding some columns of all.
_FEW_WHOLE: Final = 3
_TEXT_COLUMNS: Final = [column for column in COLUMNS if column.name in TRANSFERS.texts]
# These sections of the file are stored in row order, so a row's position in them can be estimated.
_BY_ROW: Final = {
    "rows",
    *(column.plural for column in _TEXT_COLUMNS),
    *(f"{column.name}_ends" for column in _TEXT_COLUMNS),
}
# A section with at least this many bytes per row is assumed to be evenly filled, so a row's offset can be estimated.
_DENSE_BYTES: Final = 4
_NO_UUID: Final = "0" * 2 * UUID_BYTES
# A template for formatting many UUIDs at once, and the positions of its digits. The space separates the results.
_UUID_LINE: Final = np.frombuffer(b"00000000-0000-0000-0000-000000000000 ", np.uint8)
_UUID_DIGITS: Final = np.flatnonzero(ord("0") == _UUID_LINE)
_NO_TEXTS: Final[dict[str, Any]] = dict.fromkeys(TRANSFERS.texts, "")
# A field of width 0, which reads as 0 in every row.
_NO_FIELD: Final = LookupField(0, 0, 0)
_NO_FIELDS: Final = dict.fromkeys((*TRANSFERS.numbers, *TRANSFERS.texts, LONG_TEXTS), _NO_FIELD)
_COLUMNS: Final = {column.name: column for column in COLUMNS}
# For each text column stored row by row: its name, the section of its strings, and the section of their end offsets.
_TEXTS: Final = [
    (column.name, column.plural, f"{column.name}_ends") for column in _TEXT_COLUMNS if column.name != "caller"
]
_TWO_ENDS: Final = struct.Struct("<II")
_REFUSAL: Final = struct.Struct("<HH")


def open_lookup(file: DiskFile, read_cache: ReadCache) -> "LookupFile":
    """Return a reader for a lookup file of either layout. Raises CorruptionError if its header is damaged."""
    header, start = read_header(file, header_pages := PagedFile(file))
    pages = PagedFile(file, read_cache)
    # The header was read past the cache. That read found the first page's checksum, which seeds those of all others.
    pages.first_crc = header_pages.first_crc
    return (ColumnarLookup if header.records is None else RowMajorLookup)(pages, header, start)


class LookupFile(ABC):
    """Reads the lookup file of one segment. Every method raises CorruptionError if the file is damaged.

    `start` is the offset of the file's first section.
    """

    def __init__(self, pages: PagedFile, header: LookupHeader, start: int) -> None:
        self._pages = pages
        self.header = header
        self._start = start
        # The first account of each part of the index from accounts to rows, once they have been read.
        self._heads: Sequence[int] | None = None
        # The client names read so far for the column `caller`, by the number under which the rows refer to them.
        self._caller_names: dict[int, str] = {}
        # A segment's first table has the transfers. The header has a field for each of its number columns.
        stored = dict(zip(tables_of(header.manifest.version)[0].numbers, header.fields, strict=True))
        # A column that was introduced after the segment was written reads as 0 in every row.
        self._fields = _NO_FIELDS | stored | (header.records.fields if header.records else {})
        # For each field, (shift, mask, minimum) with which to extract it from a row that is read as one integer.
        self._bits = {
            name: (8 * field.offset, (1 << 8 * field.width) - 1, field.least) for name, field in self._fields.items()
        }

    def __len__(self) -> int:
        return self.header.manifest.rows.count

    @cached_property
    def compiled(self) -> "native.paging.File":
        """This file as an object for the compiled code in native/paging.pyx, which reads its rows into replies."""
        sections = {name: (self._start + item.start, item.size) for name, item in self.header.sections.items()}
        # Each column is (its field, whether it is a text, the section of its strings, the section of their ends).
        columns = [
            (astuple(self._fields.get(item.name, _NO_FIELD)), item.type == TEXT, item.plural, f"{item.name}_ends")
            for item in COLUMNS
        ]
        columns += [(astuple(self._fields[name]), False, "", "") for name in BALANCES]
        salts = salts_of(self.header.manifest.digest)
        return native.paging.File(self._pages, self.header, columns, astuple(self._fields[LONG_TEXTS]), sections, salts)

    @abstractmethod
    def row(self, place: int) -> dict[str, Any]:
        """Return one row as a dict by column name."""

    def hint_reads(self, places: Sequence[int]) -> None:
        """Ask the disk to prefetch the pages that hold all columns of the rows at `places`."""
        rows = len(self)
        sections = self.header.sections
        # Prefetch only the sections in which `_estimate_offset` can guess a row's offset. They either are evenly
        # filled, or have *marks* in the header, which say what rows are at some points of the section.
        names = []
        for name, section in sections.items():
            is_evenly_filled = section.size > 0 and section.size >= _DENSE_BYTES * rows
            if name in self.header.marks or (name in _BY_ROW and is_evenly_filled):
                names.append(name)
        self._pages.hint_reads(self._estimate_offset(name, place) for name in names for place in places)

    def read_ahead(self, place: int, step: int) -> None:
        """Ask the disk for some hundred rows from `place` on, in the direction `step`.

        This only advises the kernel. So, unlike a read, it may be called without holding `ReadCache.lock`.
        """
        self._pages.read_ahead(self._start + self.header.sections["rows"].start + place * self.header.row_bytes, step)

    def _estimate_offset(self, name: str, place: int) -> int:
        """Estimate the file offset of the row's value in the section `name`, assuming that values are evenly spread."""
        section = self.header.sections[name]
        # The marks cut the section into equal parts, and give the first row of each. Without marks there is one part.
        # The offset is interpolated within the row's part.
        marks = memoryview(self.header.marks.get(name, bytes(4))).cast("I")
        part = max(0, bisect_right(marks, place) - 1)
        first = marks[part]
        end = marks[part + 1] if part + 1 < len(marks) else len(self)
        share = (part + max(0, place - first) / max(1, end - first)) / len(marks)
        return self._start + section.start + int(section.size * share)

    # ---- Number columns

    def columns(self, places: Sequence[int], names: Sequence[str]) -> dict[str, Ints]:
        """Return the named number columns for the rows at `places`, which may ascend or descend."""
        return self._columns_in(self._rows(places), names)

    def _columns_in(self, rows: NDArray[np.uint8], names: Sequence[str]) -> dict[str, Ints]:
        """Decode the named number columns from a matrix with the bytes of one row in each line."""
        columns: dict[str, Ints] = {}
        for name in names:
            field = self._fields[name]
            if not field.width:
                columns[name] = np.full(len(rows), field.least, np.int64)
                continue
            padded = np.zeros((len(rows), 8), np.uint8)
            padded[:, : field.width] = rows[:, field.offset : field.offset + field.width]
            columns[name] = padded.view("<i8").reshape(-1) + np.int64(field.least)
        return columns

    def tuples(self, places: Sequence[int], names: Sequence[str]) -> list[tuple[int, ...]]:
        """Return the named number columns for the rows at `places`, as one tuple per row."""
        if len(places) > _FEW:
            columns = self.columns(places, names)
            return list(zip(*(columns[name].tolist() for name in names), strict=True))
        bits = [self._bits[name] for name in names]
        width = self.header.row_bytes
        tuples: list[tuple[int, ...]] = []
        for place in places:
            row = int.from_bytes(self._read("rows", place * width, width), "little")
            tuples.append(tuple([(row >> shift & mask) + least for shift, mask, least in bits]))
        return tuples

    def number(self, name: str, place: int) -> int:
        """Return the value of the number column `name` in the row at `place`."""
        field: LookupField = self._fields[name]
        data = self._read("rows", place * self.header.row_bytes + field.offset, field.width)
        return int.from_bytes(data, "little") + field.least

    def _rows(self, places: Sequence[int]) -> NDArray[np.uint8]:
        """Return a matrix with the bytes of the row at each place. Rows that lie close together share a read."""
        width = self.header.row_bytes
        if isinstance(places, range) and abs(places.step) == 1:
            whole = np.frombuffer(self._span(places[0], places[-1]) if places else b"", np.uint8)
            whole = whole.reshape(len(places), width)
            return whole[:: places.step]
        parts = [
            np.frombuffer(self._span(cluster[0], cluster[-1]), np.uint8).reshape(-1, width)[
                np.asarray(cluster) - min(cluster[0], cluster[-1])
            ]
            for cluster in _clusters(places, min(_GAP_ROWS, _GAP_BYTES // max(1, width)))
        ]
        return np.concatenate(parts) if parts else np.empty((0, width), np.uint8)

    def _span(self, place: int, other_place: int) -> bytes:
        """Return the bytes of all rows between the two positions, inclusive."""
        first = min(place, other_place)
        last = max(place, other_place)
        width = self.header.row_bytes
        return self._read("rows", first * width, (last + 1 - first) * width)

    # ---- Text columns

    def id(self, place: int) -> str:
        """Return the id of the row at `place`, or "" if it has none, like the expiry of a hold."""
        return self.ids((place,))[0]

    def ids(self, places: Sequence[int]) -> list[str]:
        """Return the ids of the rows at `places`, which may ascend or descend."""
        return self.texts(places, ("id",))["id"]

    @abstractmethod
    def texts(self, places: Sequence[int], names: Sequence[str]) -> dict[str, list[str]]:
        """Return the named text columns for the rows at `places`, which may ascend or descend."""

    @abstractmethod
    def lack_reference(self, places: Sequence[int]) -> NDArray[np.bool_]:
        """Return, for each row at `places` (ascending or descending), whether its reference is empty."""

    def _callers_numbered(self, numbers: Sequence[int]) -> list[str]:
        """Return the names of the callers with these numbers, reading those that are not cached yet."""
        names = self._caller_names
        if unread := sorted(set(numbers) - names.keys()):
            names.update(zip(unread, self._texts("callers", "caller_ends", unread), strict=True))
        return [names[number] for number in numbers]

    def failed_id(self, place: int) -> str:
        """Return the id at position `place` in the segment's table of refused transfers."""
        return self._texts("failed", "failed_ends", (place,))[0]

    def refusal(self, place: int) -> Refusal:
        """Return why the ledger refused the id at position `place` in the segment's table of refused transfers."""
        if self.header.manifest.version < CALLERS_VERSION:
            return NO_REFUSAL
        result, leg = _REFUSAL.unpack(self._read("refusals", place * _REFUSAL.size, _REFUSAL.size))
        return Refusal(result, leg, self._texts("failed_callers", "failed_caller_ends", (place,))[0])

    def _texts(self, section: str, ends: str, places: Sequence[int]) -> list[str]:
        """Return the strings at `places` of a text column.

        The section `section` has the concatenated strings, and the section `ends` the 4-byte offset at which each ends.
        """
        if not self.header.sections[section].size:
            return [""] * len(places)
        # This shortcut reads the previous string's end too, so it cannot serve place 0.
        if len(places) == 1 and places[0]:
            start, end = _TWO_ENDS.unpack(self._read(ends, 4 * places[0] - 4, 8))
            return [self._read(section, start, end - start).decode()]
        texts: list[str] = []
        for cluster in _clusters(places):
            first = min(cluster[0], cluster[-1])
            last = max(cluster[0], cluster[-1])
            # A string starts where the previous one ends, so one more end offset is read, except at the first row.
            data = self._read(ends, 4 * max(0, first - 1), 4 * (last + 1 - max(0, first - 1)))
            borders = struct.unpack(f"<{len(data) // 4}I", data)
            borders = borders if first else (0, *borders)
            spans = [(borders[place - first], borders[place - first + 1]) for place in cluster]
            base = borders[0]
            if borders[-1] - base > len(cluster) * _GAP_BYTES:
                texts += [self._read(section, start, end - start).decode() for start, end in spans]
            else:
                whole = self._read(section, base, borders[-1] - base)
                texts += [whole[start - base : end - base].decode() for start, end in spans]
        return texts

    # ---- Rows by account

    @abstractmethod
    def moved(self) -> Numbers:
        """Return the numbers of the accounts that have rows in this segment."""

    @abstractmethod
    def entries(self, account: int) -> range:
        """Return the range of the account's entries in the index from accounts to rows, which may be empty."""

    @abstractmethod
    def entry_places(self, entries: range) -> list[int]:
        """Return the row position for each of these `entries` of the index from accounts to rows, in the same order."""

    def entries_between(self, entries: range, first: int, last: int) -> range:
        """Narrow an account's range of entries to those whose rows are at the positions [first, last)."""

        def place_at(entry: int) -> int:
            return self.entry_places(range(entry, entry + 1))[0]

        start = bisect_left(entries, first, key=place_at) if first > 0 else 0
        end = bisect_left(entries, last, key=place_at) if last < len(self) else len(entries)
        return entries[start:end]

    def _read_heads(self, section: str) -> Sequence[int]:
        return array("I", np.frombuffer(self._read(section, 0, self.header.sections[section].size), "<u4").tolist())

    def close(self) -> None:
        if "compiled" in vars(self):
            # The cached property has been built. Keep the compiled code from reading through the closed descriptor.
            self.compiled.descriptor = -1
        self._pages.close()

    def _read(self, section: str, offset: int, size: int) -> bytes:
        bounds = self.header.sections[section]
        assert offset + size <= bounds.size, (section, offset, size, bounds)
        return self._pages.read(size, self._start + bounds.start + offset) if size else b""


class ColumnarLookup(LookupFile):
    """Reads a lookup file in the layout of releases before 0.5.0, in which each text column has its own sections."""

    def __init__(self, pages: PagedFile, header: LookupHeader, start: int) -> None:
        super().__init__(pages, header, start)
        # `_varying` has (name, section, file offset of the end offsets) for each text column that is not all empty.
        self._varying = [
            (name, plural, start + header.sections[ends].start)
            for name, plural, ends in _TEXTS
            if ends in header.sections and header.sections[ends].size
        ]

    def row(self, place: int) -> dict[str, Any]:
        header = self.header
        start = self._start
        sections = header.sections
        has_callers = header.manifest.version >= CALLERS_VERSION
        # Without caller numbers, all rows have the same caller. Its name is read once.
        needs_sole_caller = has_callers and not self._caller_names and not sections["caller_numbers"].size

        # First read all that has a known offset, in one batch. `pieces` returns it in the order of `spans`.
        width = header.row_bytes
        spans = [(width, start + sections["rows"].start + place * width)]
        if header.has_uuids:
            spans.append((UUID_BYTES, start + sections["ids"].start + place * UUID_BYTES))
        # For each string, read the previous row's end offset (its start) and its own. Row 0 starts at 0.
        spans += [(8, ends + 4 * place - 4) if place else (4, ends) for _, _, ends in self._varying]
        if needs_sole_caller:
            spans.append((sections["callers"].size, start + sections["callers"].start))
        # Also touch the pages that probably have the strings, so that the second read needs no disk.
        spans += [(1, self._estimate_offset(name, place)) for name in header.marks]
        pieces = iter(self._pages.pieces(spans))

        row = int.from_bytes(next(pieces), "little")
        cells = _NO_TEXTS.copy()
        for name in TRANSFERS.numbers:
            shift, mask, least = self._bits[name]
            cells[name] = (row >> shift & mask) + least
        if header.has_uuids:
            digits = next(pieces).hex()
            cells["id"] = "" if digits == _NO_UUID and self._has_no_id(place) else _uuid_of(digits)
        text_spans = []
        for _, plural, _ in self._varying:
            first, last = _TWO_ENDS.unpack(next(pieces).rjust(_TWO_ENDS.size, b"\0"))
            text_spans.append((last - first, start + sections[plural].start + first))
        if needs_sole_caller:
            self._caller_names[0] = next(pieces).decode()

        # Then read the strings, whose offsets are known now.
        for index, text in enumerate(self._pages.pieces(text_spans)):
            cells[self._varying[index][0]] = text.decode()
        if has_callers:
            cells["caller"] = self._callers((place,))[0] if sections["caller_numbers"].size else self._caller_names[0]
        return cells

    def _ids(self, places: Sequence[int]) -> list[str]:
        if not self.header.has_uuids:
            return self._texts("ids", "id_ends", places)
        ids: list[str] = []
        for cluster in _clusters(places):
            first = min(cluster[0], cluster[-1])
            last = max(cluster[0], cluster[-1])
            digits = self._read("ids", first * UUID_BYTES, (last + 1 - first) * UUID_BYTES).hex()
            if len(cluster) > _FEW and _NO_UUID not in digits:
                ids += _uuids_of(digits, np.asarray(cluster) - first)
                continue
            for place in cluster:
                text = digits[32 * (place - first) : 32 * (place - first) + 32]
                if text == _NO_UUID and self._has_no_id(place):
                    ids.append("")
                else:
                    ids.append(_uuid_of(text))
        return ids

    def _has_no_id(self, place: int) -> bool:
        """Return whether the row is an expiry or a change to an account. Its zeros are then not the all-zero UUID."""
        flags = self.number("flags", place)
        return flags == EXPIRY or (flags == NOTE and self.number("link", place) == NO_LINK)

    def texts(self, places: Sequence[int], names: Sequence[str]) -> dict[str, list[str]]:
        return {name: self._column(name, places) for name in names}

    def _column(self, name: str, places: Sequence[int]) -> list[str]:
        column = _COLUMNS[name]
        if column.since > self.header.manifest.version:
            return [""] * len(places)
        if name == "id":
            return self._ids(places)
        if name == "caller":
            return self._callers(places)
        return self._texts(column.plural, f"{name}_ends", places)

    def _callers(self, places: Sequence[int]) -> list[str]:
        # If all rows have the same caller, the section of numbers is empty, and each row has caller 0.
        numbers: list[int] = [0] * len(places)
        if width := self.header.sections["caller_numbers"].size // len(self):
            numbers = []
            for cluster in _clusters(places):
                first = min(cluster[0], cluster[-1])
                last = max(cluster[0], cluster[-1])
                cells = self._read("caller_numbers", first * width, (last + 1 - first) * width)
                numbers += np.frombuffer(cells, f"<u{width}")[np.asarray(cluster) - first].tolist()
        return self._callers_numbered(numbers)

    def lack_reference(self, places: Sequence[int]) -> NDArray[np.bool_]:
        if not len(places) or not self.header.sections["reference_ends"].size:
            return np.ones(len(places), dtype=bool)
        first = min(places[0], places[-1])
        last = max(places[0], places[-1])
        ends = np.frombuffer(self._read("reference_ends", 4 * first, 4 * (last + 1 - first)), "<u4").astype(np.int64)
        start = int.from_bytes(self._read("reference_ends", 4 * first - 4, 4), "little") if first else 0
        is_empty: NDArray[np.bool_] = np.diff(ends, prepend=start)[np.asarray(places) - first] == 0
        return is_empty

    def moved(self) -> Numbers:
        accounts, starts = (
            np.frombuffer(self._read(name, 0, self.header.sections[name].size), "<u4")
            for name in ("accounts", "entry_starts")
        )
        # An account that occurs only in notes is listed, but has no entries.
        return accounts.compress(starts[:-1] < starts[1:])

    def entries(self, account: int) -> range:
        if self._heads is None:
            self._heads = self._read_heads("account_heads")
        # The heads tell which block of the sorted accounts to read.
        block = bisect_right(self._heads, account) - 1
        if block < 0:
            return range(0)
        count = self.header.sections["accounts"].size // 4
        first = block * HEAD_STRIDE
        accounts = np.frombuffer(self._read("accounts", first * 4, 4 * min(HEAD_STRIDE, count - first)), "<u4")
        place = int(np.searchsorted(accounts, account))
        if place == len(accounts) or accounts[place] != account:
            return range(0)
        start, end = _TWO_ENDS.unpack(self._read("entry_starts", (first + place) * 4, 8))
        return range(start, end)

    def entry_places(self, entries: range) -> list[int]:
        first = min(entries[0], entries[-1])
        last = max(entries[0], entries[-1]) + 1
        section, width = ("entries", 4) if "entries" in self.header.sections else ("short_entries", 3)
        data = self._read(section, first * width, (last - first) * width)
        # A stored entry is 2 * the row's place, plus 1 on the credit side.
        return [int.from_bytes(data[offset : offset + width], "little") >> 1 for offset in range(0, len(data), width)][
            :: entries.step
        ]


class RowMajorLookup(LookupFile):
    """Reads a lookup file whose rows include their texts (lookup_records.py).

    Its index from accounts to rows is the *directory*, in which each entry is `account << place_bits | place`.

    This class verifies whole pages. The checksums of the single rows are for compiled code, which reads no whole page.
    """

    def __init__(self, pages: PagedFile, header: LookupHeader, start: int) -> None:
        super().__init__(pages, header, start)
        assert header.records is not None
        self._layout = header.records
        self._block_entries = block_entries(header.records.entry_bytes)
        # The text columns that are stored with each row, in the order of their bytes, without those that are all empty.
        self._stored = [name for name, _, _ in _TEXTS if name in header.records.fields]

    def row(self, place: int) -> dict[str, Any]:
        data = self._span(place, place)
        row = int.from_bytes(data[: self._layout.texts_offset], "little")
        numbers = {name: (row >> shift & mask) + least for name, (shift, mask, least) in self._bits.items()}
        cells = numbers | _NO_TEXTS
        start = self._layout.texts_offset
        size = sum(map(numbers.__getitem__, self._stored))
        if size > self._layout.texts_bytes:
            # The strings do not fit into the row, which has their offset in another section instead.
            data = self._read(LONG_TEXTS, numbers[LONG_TEXTS], size)
            start = 0
        for name in self._stored:
            text = data[start : start + numbers[name]]
            start = start + numbers[name]
            if name == "id" and text and self.header.has_uuids:
                cells[name] = _uuid_of(text.hex())
            else:
                cells[name] = text.decode()
        if "caller" in self._layout.fields:
            cells["caller"] = self._callers_numbered((numbers["caller"],))[0]
        return cells

    def texts(self, places: Sequence[int], names: Sequence[str]) -> dict[str, list[str]]:
        if len(places) <= _FEW_WHOLE:
            rows = [self.row(place) for place in places]
            return {name: [row[name] for row in rows] for name in names}
        packed = self._rows(places)
        texts = {name: [""] * len(places) for name in names}
        numbers = {name: cells.tolist() for name, cells in self._columns_in(packed, [*self._layout.fields]).items()}
        data, starts = self._with_long_texts(packed, numbers)
        # A row's strings follow one another in the order of `_stored`, and `numbers` has their lengths.
        for name in self._stored:
            ends = [*map(add, starts, numbers[name])]
            if name == "id" and name in texts and self.header.has_uuids:
                texts[name] = _uuids_between(data, starts, ends)
            elif name in texts:
                texts[name] = [data[start:end].decode() for start, end in zip(starts, ends, strict=True)]
            starts = ends
        if "caller" in texts and "caller" in numbers:
            texts["caller"] = self._callers_numbered(numbers["caller"])
        return texts

    def _with_long_texts(self, rows: NDArray[np.uint8], numbers: dict[str, list[int]]) -> tuple[bytes, list[int]]:
        """Return the bytes of the rows followed by their long texts, and the offset of each row's first text."""
        parts = [rows.tobytes()]
        end = rows.size
        starts = [*range(self._layout.texts_offset, end, self.header.row_bytes)]
        if LONG_TEXTS in numbers:
            for index, size in enumerate(map(sum, zip(*map(numbers.__getitem__, self._stored), strict=True))):
                if size > self._layout.texts_bytes:
                    parts.append(self._read(LONG_TEXTS, numbers[LONG_TEXTS][index], size))
                    starts[index] = end
                    end = end + size
        return b"".join(parts), starts

    def lack_reference(self, places: Sequence[int]) -> NDArray[np.bool_]:
        # In this layout, the field of a text column has the size of the row's text.
        is_empty: NDArray[np.bool_] = self.columns(places, ("reference",))["reference"] == 0
        return is_empty

    def moved(self) -> Numbers:
        data = self._read("directory", 0, self.header.sections["directory"].size)
        width = self._layout.entry_bytes
        blocks = np.frombuffer(data, np.uint8).reshape(-1, BLOCK_BYTES)[:, : self._block_entries * width]
        padded = np.zeros((self._layout.entries, 8), np.uint8)
        padded[:, :width] = blocks.reshape(-1, width)[: len(padded)]
        accounts = padded.view("<i8").reshape(-1) >> self._layout.place_bits
        return accounts.compress(np.diff(accounts, prepend=-1) != 0)

    def entries(self, account: int) -> range:
        return range(self._count_before(account), self._count_before(account + 1))

    def _count_before(self, account: int) -> int:
        """Return how many entries of the directory belong to accounts with lower numbers."""
        if self._heads is None:
            self._heads = self._read_heads("heads")
        if (block := bisect_left(self._heads, account) - 1) < 0:
            return 0
        first = block * self._block_entries
        width = self._layout.entry_bytes
        data = self._read("directory", block * BLOCK_BYTES, BLOCK_BYTES)
        starts = range(0, width * min(self._block_entries, self._layout.entries - first), width)
        least = account << self._layout.place_bits
        return first + bisect_left(
            starts, least, key=lambda offset: int.from_bytes(data[offset : offset + width], "little")
        )

    def entry_places(self, entries: range) -> list[int]:
        count = self._block_entries
        width = self._layout.entry_bytes
        mask = (1 << self._layout.place_bits) - 1
        first, last = sorted((entries[0] // count, entries[-1] // count))
        data = self._read("directory", first * BLOCK_BYTES, (last + 1 - first) * BLOCK_BYTES)
        starts = ((entry // count - first) * BLOCK_BYTES + entry % count * width for entry in entries)
        return [int.from_bytes(data[offset : offset + width], "little") & mask for offset in starts]


def _uuids_between(data: bytes, starts: list[int], ends: list[int]) -> list[str]:
    """Return the UUIDs that are packed at these offsets of `data`, with "" for each empty range."""
    packed = [data[start:end] for start, end in zip(starts, ends, strict=True)]
    if all(packed):
        return _uuids_of(b"".join(packed).hex(), np.arange(len(packed)))
    return [_uuid_of(uuid.hex()) if uuid else "" for uuid in packed]


def _uuid_of(digits: str) -> str:
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def _uuids_of(digits: str, places: Ints) -> list[str]:
    """Return the ids at the indexes `places` as UUID strings. `digits` has 32 hexadecimal digits for each id."""
    lines = np.tile(_UUID_LINE, (len(places), 1))
    lines[:, _UUID_DIGITS] = np.frombuffer(digits.encode(), np.uint8).reshape(-1, 2 * UUID_BYTES)[places]
    return lines.tobytes().decode().split()


def _clusters(places: Sequence[int], gap: int = _GAP_ROWS) -> Iterator[Sequence[int]]:
    """Split row positions into groups that are close enough together to be read at once."""
    if isinstance(places, range) and places and abs(places.step) == 1:
        yield places
        return
    start = 0
    for end in range(1, len(places) + 1):
        if end == len(places) or abs(places[end] - places[end - 1]) > gap:
            yield places[start:end]
            start = end
