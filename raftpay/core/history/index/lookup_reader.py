"""Reads a segment's rows from its lookup file (lookup_format.py), by position or by account.

A lookup file is a copy of the segment's rows that is laid out for fast reads. `open_lookup` returns the subclass of
`LookupFile` for the file's layout. All that is read is verified by a checksum: its own, or that of its page.

- A *place* is a row's position in the segment, counted from 0.
- A row's *record* is the fixed number of bytes in which the file stores it. Its *cells* are the fields of a LedgerRow.
- A *section* is a named part of the file, such as "rows". The header says where each one is.
- The file lists the places of each account's rows, sorted by account. An *entry* is a position in that list.
"""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from raftpay.core.history.columns import BALANCES, CALLERS_VERSION, TRANSFERS, Ints, Numbers, tables_of
from raftpay.core.history.index.bloom_filter import ODD
from raftpay.core.history.index.lookup_format import HEAD_STRIDE, UUID_BYTES, LookupField, LookupHeader, read_header
from raftpay.core.history.index.lookup_records import BLOCK_BYTES, LONG_TEXTS, block_entries, salts_of
from raftpay.core.history.index.pages import CONTENT_BYTES, PAGE_BYTES, PageDamagedError, PagedFile
from raftpay.core.history.index.read_cache import MISSES_MAX, Misses, ReadCache, WouldWaitError
from raftpay.core.ledger.row import COLUMNS, NO_LINK, TEXT, LedgerRow
from raftpay.core.ledger.sealed_history import Balances
from raftpay.core.storage.disk import DiskFile
from raftpay.errors import CorruptionError
from raftpay.model.flags import EXPIRY, NOTE
from raftpay.model.results import NO_REFUSAL, Refusal
from raftpay.support.native import loops

_MASK: Final = 2**64 - 1
_CHECKSUM_BYTES: Final = PAGE_BYTES - CONTENT_BYTES
_CELLS: Final = {name: index for index, name in enumerate(LedgerRow.__struct_fields__)}
_ID: Final = _CELLS["id"]
_CALLER: Final = _CELLS["caller"]
# The text columns that are stored row by row. A row refers to its caller by a number instead.
_TEXT_COLUMNS: Final = [column for column in COLUMNS if column.name in TRANSFERS.texts and column.name != "caller"]
_NO_UUID: Final = b"00000000-0000-0000-0000-000000000000"
# Where the two digits of each byte are in a UUID's text.
_UUID_OFFSETS: Final = bytes([offset for offset, character in enumerate(_NO_UUID) if character == ord("0")][::2])
_DIGITS: Final = b"0123456789abcdef"
# A field of width 0, which reads as 0 in every row.
_NO_FIELD: Final = LookupField(0, 0, 0)
_NO_FIELDS: Final = dict.fromkeys((*TRANSFERS.numbers, *TRANSFERS.texts, LONG_TEXTS), _NO_FIELD)


def open_lookup(file: DiskFile, read_cache: ReadCache) -> "LookupFile":
    """Return a reader for a lookup file of either layout. Raises CorruptionError if its header is damaged."""
    header, start = read_header(file, header_pages := PagedFile(file))
    pages = PagedFile(file, read_cache)
    # The header was read past the cache. That read found the first page's checksum, which seeds those of all others.
    pages.first_crc = header_pages.first_crc
    return (ColumnarLookup if header.records is None else RowMajorLookup)(file, pages, read_cache, header, start)


class Field:
    """A number in each record, which is stored minus its column's minimum. `cell` is its column's index, or -1."""

    def __init__(self, stored: LookupField, cell: int) -> None:
        self.offset = stored.offset
        self.width = stored.width
        self.least = stored.least
        self.cell = cell

    def of(self, record: bytes) -> int:
        return loops.unsigned_at(record, self.offset, self.width) + self.least


class LookupFile:
    """Reads the lookup file of one segment. Every method raises CorruptionError if the file is damaged.

    `start` is the offset of the file's first section.
    """

    def __init__(
        self, file: DiskFile, pages: PagedFile, read_cache: ReadCache, header: LookupHeader, start: int
    ) -> None:
        self._file = file
        self._pages = pages
        self._read_cache = read_cache
        self.header = header
        self._start = start
        # The segment has `count` rows, from the number `first` on.
        self.first = header.manifest.rows.first
        self.count = header.manifest.rows.count
        self._row_bytes = header.row_bytes
        self.check(0 <= self._row_bytes <= CONTENT_BYTES)
        self._has_uuids = header.has_uuids
        self._uuid_text = bytearray(_NO_UUID)
        # The first account of each part of the index from accounts to rows, once they have been read.
        self._heads: bytes | None = None
        # The client names read so far for the column `caller`, by the number under which the rows refer to them.
        self._caller_names: dict[int, str] = {}
        # A segment's first table has the transfers. The header has a field for each of its number columns. A column
        # that was introduced after the segment was written reads as 0 in every row.
        numbers = dict(zip(tables_of(header.manifest.version)[0].numbers, header.fields, strict=True))
        stored = _NO_FIELDS | numbers | (header.records.fields if header.records else {})
        self._fields = {name: Field(field, _CELLS.get(name, -1)) for name, field in stored.items()}
        self._balances = [self._fields[name] for name in BALANCES]
        # Most columns are the same in all rows. `_constants` has their cells, and `_varying` the other numbers.
        self._constants: list[Any] = [0]
        self._varying: list[Field] = []
        for column in COLUMNS:
            self._constants.append("" if column.type == TEXT else stored[column.name].least)
            if column.type != TEXT and stored[column.name].width:
                self._varying.append(self._fields[column.name])

    def __len__(self) -> int:
        return self.count

    def close(self) -> None:
        self._pages.close()

    def check(self, is_sound: bool) -> None:
        """Report the file as damaged if its numbers contradict each other, although their checksums are right."""
        if not is_sound:
            raise self._pages.damage()

    def read_ahead(self, place: int, step: int) -> None:
        """Ask the disk for some hundred rows from `place` on, in the direction `step`.

        This only advises the kernel. So, unlike a read, it may be called without holding `ReadCache.lock`.
        """
        self._pages.read_ahead(self._start + self.header.sections["rows"].start + place * self._row_bytes, step)

    # ---- Rows

    def record(self, place: int) -> bytes:
        return self._read("rows", place * self._row_bytes, self._row_bytes)

    def records(self, places: Sequence[int]) -> list[bytes]:
        """Return the records at `places`. A range of consecutive ones, in either direction, takes a single read."""
        if not (isinstance(places, range) and places):
            return self._read_cache.each(self.record, places)
        data = self._span(places)
        width = self._row_bytes
        return [data[start : start + width] for start in range(0, len(data), width)][:: places.step]

    def cells(self, place: int, record: bytes) -> list[Any]:
        """Return the fields of the row with this record. Its `target_id` is "", because the file does not store it."""
        cells = self._constants[:]
        cells[0] = self.first + place
        for field in self._varying:
            cells[field.cell] = field.of(record)
        self._set_texts(cells, place, record)
        return cells

    def _set_texts(self, cells: list[Any], place: int, record: bytes) -> None:
        raise NotImplementedError

    def id(self, place: int) -> str:
        """Return the id of the row at `place`, or "" if it has none, like the expiry of a hold."""
        id_: str = self.cells(place, self.record(place))[_ID]
        return id_

    def _uuid_of(self, data: bytes, start: int) -> str:
        """Spell out the UUID whose 16 bytes begin at `start`. All reads hold one lock, so they can share the buffer."""
        text = self._uuid_text
        for index in range(UUID_BYTES):
            byte = data[start + index]
            offset = _UUID_OFFSETS[index]
            text[offset] = _DIGITS[byte >> 4]
            text[offset + 1] = _DIGITS[byte & 15]
        return text.decode("ascii")

    def number(self, name: str, record: bytes) -> int:
        """Return a row's value in the number column `name`."""
        field = self._fields[name]
        return field.of(record)

    def balances(self, record: bytes, is_debit: bool) -> Balances:
        """Return the four balances that the row's debit account, or else its credit account, had right after it."""
        first = 0 if is_debit else 4
        return (
            self._balance(first, record),
            self._balance(first + 1, record),
            self._balance(first + 2, record),
            self._balance(first + 3, record),
        )

    def _balance(self, index: int, record: bytes) -> int:
        field = self._balances[index]
        return field.of(record)

    def _caller(self, number: int) -> str:
        name = self._caller_names.get(number)
        if name is None:
            name = self._caller_names[number] = self._text("callers", "caller_ends", number)
        return name

    # ---- Columns of many rows

    def columns(self, places: range, names: Sequence[str]) -> dict[str, Ints]:
        """Return the named number columns of consecutive rows, which may ascend or descend."""
        rows = np.frombuffer(self._span(places), np.uint8).reshape(len(places), self._row_bytes)[:: places.step]
        columns: dict[str, Ints] = {}
        for name in names:
            field = self._fields[name]
            padded = np.zeros((len(rows), 8), np.uint8)
            padded[:, : field.width] = rows[:, field.offset : field.offset + field.width]
            columns[name] = padded.view("<i8").reshape(-1) + np.int64(field.least)
        return columns

    def lack_reference(self, places: range) -> NDArray[np.bool_]:
        """Return for each of some consecutive rows whether its reference is empty."""
        raise NotImplementedError

    def _span(self, places: range) -> bytes:
        """Return the records of consecutive rows, in ascending order."""
        first = min(places[0], places[-1]) if places else 0
        return self._read("rows", first * self._row_bytes, len(places) * self._row_bytes)

    # ---- Refused transfers

    def failed_id(self, place: int) -> str:
        """Return the id at position `place` in the segment's table of refused transfers."""
        return self._text("failed", "failed_ends", place)

    def refusal(self, place: int) -> Refusal:
        """Return why the ledger refused the id at position `place` in the segment's table of refused transfers."""
        if self.header.manifest.version < CALLERS_VERSION:
            return NO_REFUSAL
        result = self._item("refusals", 2 * place, 2)
        leg = self._item("refusals", 2 * place + 1, 2)
        return Refusal(result, leg, self._text("failed_callers", "failed_caller_ends", place))

    # ---- Rows by account

    def moved(self) -> Numbers:
        """Return the numbers of the accounts that have rows in this segment."""
        raise NotImplementedError

    def entries(self, account: int, first: int, last: int) -> tuple[int, int]:
        """Return the start and the end of the account's entries for the rows with the numbers [first, last)."""
        start, end = self._all_entries(account)
        if first > self.first:
            start = self._first_entry_from(start, end, first - self.first)
        if last < self.first + self.count:
            end = self._first_entry_from(start, end, last - self.first)
        return start, end

    def _all_entries(self, account: int) -> tuple[int, int]:
        raise NotImplementedError

    def place_of(self, entry: int) -> int:
        raise NotImplementedError

    def _first_entry_from(self, start: int, end: int, place: int) -> int:
        while start < end:
            middle = (start + end) // 2
            if self.place_of(middle) < place:
                start = middle + 1
            else:
                end = middle
        return start

    def _count_heads_below(self, section: str, account: int) -> int:
        if self._heads is None:
            self._heads = self._section(section)
        return _count_below(self._heads, len(self._heads) // 4, 4, account)

    # ---- Sections, which are read in whole pages

    def _read(self, section: str, offset: int, size: int) -> bytes:
        bounds = self.header.sections[section]
        self.check(offset >= 0 and 0 <= size <= bounds.size - offset)
        data: bytes = self._pages.read(size, self._start + bounds.start + offset)
        return data

    def _section(self, section: str) -> bytes:
        return self._read(section, 0, self.header.sections[section].size)

    def _item(self, section: str, index: int, width: int) -> int:
        """Return one number of a section that is an array."""
        return loops.unsigned_at(self._read(section, index * width, width), 0, width)

    def _text(self, section: str, ends: str, index: int) -> str:
        """Return one of the strings that are concatenated in `section`. The section `ends` says where each ends."""
        if not self.header.sections[section].size:
            return ""
        bounds = self._read(ends, 4 * index - 4, 8) if index else bytes(4) + self._read(ends, 0, 4)
        start = loops.unsigned_at(bounds, 0, 4)
        end = loops.unsigned_at(bounds, 4, 4)
        return "" if start == end else self._read(section, start, end - start).decode()


class RowMajorLookup(LookupFile):
    """Reads a lookup file whose records include their texts and a checksum (lookup_records.py).

    Its index from accounts to rows is the *directory*, in which each entry is `account << place_bits | place`.
    """

    def __init__(
        self, file: DiskFile, pages: PagedFile, read_cache: ReadCache, header: LookupHeader, start: int
    ) -> None:
        LookupFile.__init__(self, file, pages, read_cache, header, start)
        layout = header.records
        assert layout is not None
        self._rows_start = start + header.sections["rows"].start
        self._directory_start = start + header.sections["directory"].start
        self._row_salt, self._directory_salt = salts_of(header.manifest.digest)
        self._texts_offset = layout.texts_offset
        self._texts_bytes = layout.texts_bytes
        self._entry_count = layout.entries
        self._entry_bytes = layout.entry_bytes
        self._place_bits = layout.place_bits
        self.check(1 <= self._entry_bytes <= 8 and 0 <= self._place_bits <= 32)
        self._block_entries = block_entries(layout.entry_bytes)
        # The sizes of a row's texts, in the order of their bytes. A column that is all empty has none.
        self._sizes = [self._fields[column.name] for column in _TEXT_COLUMNS if column.name in layout.fields]
        self._long_start = self._fields[LONG_TEXTS]
        self._caller_number = self._fields["caller"] if "caller" in layout.fields else None
        # This identifies the file in the cache of directories, without keeping it alive.
        self._owner = object()

    def record(self, place: int) -> bytes:
        self.check(0 <= place < self.count)
        return self._checked(self._rows_start, place, self._row_bytes, self._row_salt)

    def _checked(self, start: int, number: int, size: int, salt: int) -> bytes:
        """Read one record of the section at `start`, without the rest of its page, and verify its own checksum."""
        page = (start + number * size) // CONTENT_BYTES
        offset = (start + number * size) % CONTENT_BYTES
        # If the record goes on in the next page, the checksum of its first page lies in the middle of it.
        room = CONTENT_BYTES - offset
        gap = _CHECKSUM_BYTES if size > room else 0
        try:
            data = self._read_cache.read_piece(
                self._file, self._pages.descriptor, size + gap, page * PAGE_BYTES + offset
            )
        except CorruptionError as error:
            raise PageDamagedError(self._file.name, page) from error
        if gap:
            data = data[:room] + data[room + gap :]
        if len(data) != size or _checksum(data, salt + number) != loops.unsigned_at(data, size - 4, 4):
            raise PageDamagedError(self._file.name, page)
        return data

    def _set_texts(self, cells: list[Any], place: int, record: bytes) -> None:
        total = 0
        for field in self._sizes:
            total += field.of(record)
        data = record
        start = self._texts_offset
        if total > self._texts_bytes:
            # The strings do not fit into the row, which has their offset in another section instead.
            data = self._read(LONG_TEXTS, self._long_start.of(record), total)
            start = 0
        for field in self._sizes:
            end = start + field.of(record)
            if end > start:
                is_uuid = field.cell == _ID and self._has_uuids
                cells[field.cell] = self._uuid_of(data, start) if is_uuid else data[start:end].decode()
            start = end
        if self._caller_number is not None:
            cells[_CALLER] = self._caller(self._caller_number.of(record))

    def lack_reference(self, places: range) -> NDArray[np.bool_]:
        # In this layout, the field of a text column has the size of the row's text.
        is_empty: NDArray[np.bool_] = self.columns(places, ("reference",))["reference"] == 0
        return is_empty

    def moved(self) -> Numbers:
        width = self._entry_bytes
        blocks = np.frombuffer(self._section("directory"), np.uint8).reshape(-1, BLOCK_BYTES)
        padded = np.zeros((self._entry_count, 8), np.uint8)
        padded[:, :width] = blocks[:, : self._block_entries * width].reshape(-1, width)[: len(padded)]
        accounts = padded.view("<i8").reshape(-1) >> self._place_bits
        return accounts.compress(np.diff(accounts, prepend=-1) != 0)

    def _all_entries(self, account: int) -> tuple[int, int]:
        return self._count_before(account), self._count_before(account + 1)

    def _count_before(self, account: int) -> int:
        """Return how many entries of the directory belong to accounts with lower numbers."""
        number = self._count_heads_below("heads", account) - 1
        if number < 0:
            return 0
        first = number * self._block_entries
        count = min(self._block_entries, self._entry_count - first)
        return first + _count_below(self._block(number), count, self._entry_bytes, account << self._place_bits)

    def place_of(self, entry: int) -> int:
        block = self._block(entry // self._block_entries)
        stored = loops.unsigned_at(block, entry % self._block_entries * self._entry_bytes, self._entry_bytes)
        return stored & ~(_MASK << self._place_bits)

    def _block(self, number: int) -> bytes:
        """Return a block of the directory, through the cache."""
        slots = self._read_cache.directory_slots
        # A row has two entries, so the blocks of consecutive segments get consecutive slots.
        slot = (2 * self.first // self._block_entries + number) % len(slots)
        owner, cached_number, block = slots[slot]
        if owner is not self._owner or cached_number != number:
            block = self._checked(self._directory_start, number, BLOCK_BYTES, self._directory_salt)
            slots[slot] = self._owner, number, block
        return block


class ColumnarLookup(LookupFile):
    """Reads a lookup file in which each text column has its own sections."""

    def __init__(
        self, file: DiskFile, pages: PagedFile, read_cache: ReadCache, header: LookupHeader, start: int
    ) -> None:
        LookupFile.__init__(self, file, pages, read_cache, header, start)
        # The cell, the section and the section of ends of each text column that is not empty in all rows.
        self._texts = [
            (_CELLS[column.name], column.plural, f"{column.name}_ends")
            for column in COLUMNS
            if column.name in TRANSFERS.texts
            and column.since <= header.manifest.version
            and header.sections[column.plural].size
        ]

    def _set_texts(self, cells: list[Any], place: int, record: bytes) -> None:
        # Go on after a miss, so that the disk fetches the pages of all texts at once.
        misses = Misses(MISSES_MAX)
        for cell, section, ends in self._texts:
            try:
                if cell == _ID:
                    cells[cell] = self._id(place, record)
                elif cell == _CALLER:
                    # If all rows have the same caller, the section of numbers is empty, and each row has caller 0.
                    width = self.header.sections["caller_numbers"].size // self.count
                    cells[cell] = self._caller(self._item("caller_numbers", place, width))
                else:
                    cells[cell] = self._text(section, ends, place)
            except WouldWaitError as error:
                misses.add(error)
        misses.check()

    def id(self, place: int) -> str:
        return self._id(place, self.record(place))

    def _id(self, place: int, record: bytes) -> str:
        # An expiry and a note without a link have no id. Their zeros are not the all-zero UUID.
        flags = self.number("flags", record)
        if flags == EXPIRY or (flags == NOTE and self.number("link", record) == NO_LINK):
            return ""
        if self._has_uuids:
            return self._uuid_of(self._read("ids", place * UUID_BYTES, UUID_BYTES), 0)
        return self._text("ids", "id_ends", place)

    def lack_reference(self, places: range) -> NDArray[np.bool_]:
        if not places or not self.header.sections["reference_ends"].size:
            return np.ones(len(places), dtype=bool)
        first = min(places[0], places[-1])
        ends = np.frombuffer(self._read("reference_ends", 4 * first, 4 * len(places)), "<u4").astype(np.int64)
        start = self._item("reference_ends", first - 1, 4) if first else 0
        is_empty: NDArray[np.bool_] = np.diff(ends, prepend=start)[:: places.step] == 0
        return is_empty

    def moved(self) -> Numbers:
        starts = np.frombuffer(self._section("entry_starts"), "<u4")
        # An account that occurs only in notes is listed, but has no entries.
        return np.frombuffer(self._section("accounts"), "<u4").compress(starts[:-1] < starts[1:])

    def _all_entries(self, account: int) -> tuple[int, int]:
        # The heads tell which part of the sorted accounts to read.
        first = (self._count_heads_below("account_heads", account + 1) - 1) * HEAD_STRIDE
        if first < 0:
            return 0, 0
        count = min(HEAD_STRIDE, self.header.sections["accounts"].size // 4 - first)
        accounts = self._read("accounts", 4 * first, 4 * count)
        start = self._item("entry_starts", first + _count_below(accounts, count, 4, account), 4)
        return start, self._item("entry_starts", first + _count_below(accounts, count, 4, account + 1), 4)

    def place_of(self, entry: int) -> int:
        # A stored entry is 2 * the row's place, plus 1 on the credit side.
        if "entries" in self.header.sections:
            return self._item("entries", entry, 4) >> 1
        return self._item("short_entries", entry, 3) >> 1


def _checksum(record: bytes, seed: int) -> int:
    """Return the checksum of a record's 32-bit words but the last. lookup_records.py defines and writes it."""
    total = 0
    for offset in range(len(record) - 8, -1, -4):
        total = (total + loops.unsigned_at(record, offset, 4)) * ODD & _MASK
    return ((total + seed) * ODD & _MASK) >> 32


def _count_below(data: bytes, count: int, width: int, key: int) -> int:
    """Return how many of the first `count` ascending numbers of `width` bytes in `data` are less than `key`."""
    low = 0
    while low < count:
        middle = (low + count) // 2
        if loops.unsigned_at(data, middle * width, width) < key:
            low = middle + 1
        else:
            count = middle
    return low
