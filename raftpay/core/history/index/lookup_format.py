"""Defines and writes a segment's *lookup file*: a second copy of its rows, laid out for reading single rows quickly.

Reading one row takes milliseconds from Parquet and microseconds from this file. The event loop needs that speed when an
old transfer is retried or refunded. Each node builds the file from the segment, and rebuilds it if it is lost.

Rows have a fixed width. Each number is stored minus its column's minimum, in as few bytes as the column's range needs.
If all ids are UUIDs, they take 16 bytes each. Accounts, and the clients that sent the transfers (*callers*), are stored
as numbers instead of names. lookup_reader.py reads the file, which has one of two layouts:

- The *row-major* layout keeps a row's texts with its numbers, so that one read gets the whole row (lookup_records.py).
- The *columnar* layout has sections for each text column. A disk may have such files, which are read
  but never written or converted.

A file is a `LookupHeader` followed by named *sections*, in checksummed pages (pages.py). Besides the rows, the sections
have the segment's refused ids, and an index from each account to its rows. A row-major file calls that index its
*directory*, and lists each row there under both its accounts, unless the row is a note. A *place* is a row's position
in a segment.
"""

import struct
from collections.abc import Mapping
from typing import Final

import msgspec
import numpy as np
from msgspec.structs import astuple

from raftpay.core.history.chain import Manifest
from raftpay.core.history.column_loops import try_unhex_uuids
from raftpay.core.history.columns import (
    CALLERS_VERSION,
    AccountMoves,
    Numbers,
    SegmentColumns,
    pieces_of,
    sizes_of,
)
from raftpay.core.history.index import lookup_records
from raftpay.core.history.index.key_loops import UUID_LENGTH
from raftpay.core.history.index.pages import PagedContent, PagedFile, page_multiple
from raftpay.core.history.memory import make_room_for
from raftpay.core.ledger.row import FIRST_VERSION, NO_LINK, VERSIONS, joined_texts
from raftpay.core.storage.disk import DiskFile
from raftpay.core.storage.snapshots import StateFile
from raftpay.errors import CorruptionError
from raftpay.model.flags import EXPIRY, NOTE
from raftpay.support.native.cells import TextColumn

UUID_BYTES: Final = 16
# Readers keep every 512th entry of a columnar file's sorted accounts in memory, so a search reads only one part.
HEAD_STRIDE: Final = 512
_COLUMNAR_MAGIC: Final = b"raftpayL"
_ROW_MAJOR_MAGIC: Final = b"raftpayR"
# A file begins with its magic, the segment's format version, and the length of the encoded header.
_HEAD: Final = struct.Struct("<8sII")


class LookupSection(msgspec.Struct, frozen=True, array_like=True):
    """A range of bytes in a lookup file. `start` is counted from the end of the header."""

    start: int
    size: int


class LookupField(msgspec.Struct, frozen=True, array_like=True):
    """The position of one number column within a fixed-width row.

    The row stores the value minus `least`, little-endian, in `width` bytes. The width is 0 if all values are equal.
    """

    offset: int
    width: int
    least: int


class RecordLayout(msgspec.Struct, frozen=True, array_like=True):
    """What the header of a row-major file says about its rows and its directory (lookup_records.py)."""

    # By the name of each text column, the field with the size of the row's text. For `caller` it has the caller's
    # number instead. The field `long_texts` says where the row's texts begin in that section, if they are there.
    fields: dict[str, LookupField]
    # A row's texts are at this offset in the row if they have at most `texts_bytes` bytes together.
    texts_offset: int
    texts_bytes: int
    # The directory has `entries` entries of `entry_bytes` bytes. Each is an account << `place_bits` | a row's place.
    entries: int
    entry_bytes: int
    place_bits: int


class LookupHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of a lookup file, which describes the segment and says where the file's sections are."""

    manifest: Manifest
    # The segment's Parquet files, as they were when this lookup file was written.
    files: list[StateFile]
    # The earliest and the latest time of the rows. The minimum exceeds the maximum if there are no rows.
    time_min: int
    time_max: int
    # Whether no row has an earlier time than the row before it.
    is_ascending: bool
    # Whether all ids are UUIDs in canonical form, and are therefore stored as 16 bytes each.
    has_uuids: bool
    row_bytes: int
    fields: list[LookupField]
    sections: dict[str, LookupSection]
    # A columnar file may have hints for estimating where a row's strings are. Nothing reads them.
    marks: dict[str, bytes] = {}
    # This is None in a columnar file.
    records: RecordLayout | None = None


class _Body(msgspec.Struct, frozen=True):
    """The sections of a lookup file by name, and the fields of its header that describe its rows."""

    parts: dict[str, bytes | memoryview]
    row_bytes: int
    fields: list[LookupField]
    records: RecordLayout


_decode_header: Final = msgspec.msgpack.Decoder(LookupHeader).decode


def encode_lookup(segment: SegmentColumns, manifest: Manifest, files: list[StateFile]) -> PagedContent:
    """Return the contents of a segment's lookup file: the header, then the sections, each starting on a new page."""
    # Before the work on a segment with much text, return freed memory to the system, to lower the node's peak.
    make_room_for(segment)
    transfers = segment.transfers
    timestamps = transfers.numbers["timestamp"]
    uuids = _pack_uuids(transfers.texts["id"], transfers.numbers)
    body = _row_major_body(segment, uuids, manifest.digest)
    sections: dict[str, LookupSection] = {}
    start = 0
    for name, data in body.parts.items():
        sections[name] = LookupSection(start, len(data))
        start += page_multiple(len(data))
    header = LookupHeader(
        manifest=manifest,
        files=files,
        time_min=int(timestamps.min()) if len(timestamps) else 1,
        time_max=int(timestamps.max()) if len(timestamps) else 0,
        is_ascending=bool((timestamps[1:] >= timestamps[:-1]).all()),
        has_uuids=uuids is not None,
        row_bytes=body.row_bytes,
        fields=body.fields,
        sections=sections,
        records=body.records,
    )
    # A manifest of the first version is stored without its field `version`.
    stored_manifest = astuple(manifest)[:-1] if manifest.version == FIRST_VERSION else manifest
    encoded = msgspec.msgpack.encode((stored_manifest, *astuple(header)[1:]))
    head = _HEAD.pack(_ROW_MAJOR_MAGIC, manifest.version, len(encoded)) + encoded
    return PagedContent(head, *body.parts.values())


def _row_major_body(segment: SegmentColumns, uuids: memoryview | None, digest: bytes) -> _Body:
    """Return the sections of a row-major file. `digest` is the segment's, and seeds the records' checksums."""
    transfers = segment.transfers
    parts = dict[str, bytes | memoryview]()
    numbers = {name: transfers.numbers[name] for name in transfers.table.numbers}
    # For each text column that is not all empty, `texts` gets its bytes and each row's size, and the size also becomes
    # a number column. `text_totals` has the bytes of all texts of each row.
    texts = list[tuple[memoryview, Numbers]]()
    text_totals = np.zeros(len(transfers), np.int64)
    for name in transfers.table.texts:
        if name == "caller":
            names, numbers[name] = _dictionary_encode(transfers.texts[name])
            parts["callers"], parts["caller_ends"] = _pack_texts(names)
            continue
        if name == "id" and uuids is not None:
            data = uuids
            sizes = _have_ids(transfers.numbers) * np.int64(UUID_BYTES)
        elif data := transfers.texts[name].utf8_view():
            sizes = sizes_of(transfers.texts[name])
        else:
            continue
        numbers[name] = sizes
        text_totals += sizes
        texts.append((data, sizes))
    texts_bytes = lookup_records.choose_texts_bytes(text_totals)
    if (is_long := text_totals > texts_bytes).any():
        # One more number column has the offset of each row's texts in the section of long texts.
        numbers[lookup_records.LONG_TEXTS] = np.cumsum(text_totals * is_long) - text_totals * is_long
    fields, texts_offset = _fields_of(numbers)
    rows = lookup_records.new_records(len(transfers), texts_offset + texts_bytes)
    _put_numbers(rows, numbers, fields)
    parts[lookup_records.LONG_TEXTS] = lookup_records.put_texts(rows, texts_offset, texts_bytes, texts, text_totals)
    row_salt, directory_salt = lookup_records.salts_of(digest)
    parts["rows"] = lookup_records.with_checksums(rows, row_salt)
    moves = without_notes(segment.moves, transfers.numbers["flags"])
    place_bits = len(transfers).bit_length()
    blocks, parts["heads"], entry_bytes = lookup_records.pack_directory(moves, place_bits)
    parts["directory"] = lookup_records.with_checksums(blocks, directory_salt)
    # The header lists the table's own number columns by position. The added ones stay in `fields`, by name.
    number_fields = [fields.pop(name) for name in transfers.table.numbers]
    layout = RecordLayout(fields, texts_offset, texts_bytes, len(moves.entries), entry_bytes, place_bits)
    return _Body({**parts, **_pack_failed(segment)}, rows.shape[1], number_fields, records=layout)


def _pack_failed(segment: SegmentColumns) -> dict[str, bytes]:
    """Return the file sections that store the segment's refused ids, by section name."""
    parts = dict[str, bytes]()
    parts["failed"], parts["failed_ends"] = _pack_texts(segment.failed.texts["id"])
    if segment.version >= CALLERS_VERSION:
        parts["failed_callers"], parts["failed_caller_ends"] = _pack_texts(segment.failed.texts["caller"])
        parts["refusals"] = np.column_stack([segment.failed.numbers[name] for name in ("result", "place")]).tobytes()
    return parts


def read_header(file: DiskFile, pages: PagedFile | None = None) -> tuple[LookupHeader, int]:
    """Return a lookup file's header and the offset of its first section. If given, `pages` is used to read the file.

    Raises CorruptionError if the file is damaged or has an unknown format version. Either way it is then rebuilt.
    """
    pages = pages or PagedFile(file)
    magic, version, length = _HEAD.unpack(pages.read(_HEAD.size, 0))
    if magic not in (_COLUMNAR_MAGIC, _ROW_MAJOR_MAGIC) or version not in VERSIONS:
        raise CorruptionError(f"{file.name}: not a lookup file, or one of another version")
    try:
        header = _decode_header(pages.read(length, _HEAD.size))
    except ValueError as error:
        raise CorruptionError(f"{file.name}: the header cannot be decoded: {error}") from error
    return header, page_multiple(_HEAD.size + length)


def _fields_of(columns: Mapping[str, Numbers]) -> tuple[dict[str, LookupField], int]:
    """Return the position of each of these columns within a row, and the number of bytes that they take together."""
    fields = dict[str, LookupField]()
    offset = 0
    for name, values in columns.items():
        least = width = 0
        if len(values):
            least = int(values.min())
            # The first column takes at least one byte, so that a row is never empty.
            width = max(((int(values.max()) - least).bit_length() + 7) // 8, 0 if fields else 1)
        fields[name] = LookupField(offset, width, least)
        offset += width
    return fields, offset


def _put_numbers(rows: Numbers, columns: Mapping[str, Numbers], fields: Mapping[str, LookupField]) -> None:
    """Write the numbers into the empty rows. `fields` must ascend by offset, and a row have 3 bytes after them."""
    for name, field in fields.items():
        if field.width:
            # A field of 3, 5, 6 or 7 bytes is written as a wider number, whose zeros the next field overwrites.
            dtype = f"<u{1 << (field.width - 1).bit_length()}"
            cells: Numbers = np.ndarray(len(rows), dtype, rows, field.offset, (rows.shape[1],))
            # The subtraction may wrap around, but its bits are still right when read as an unsigned number.
            np.subtract(columns[name], field.least, out=cells, dtype=np.int64, casting="unsafe")


def _pack_texts(texts: TextColumn) -> tuple[bytes, bytes]:
    """Return the concatenated strings and their end offsets as bytes. Both are empty if all strings are empty."""
    data = texts.utf8()
    return (data, np.asarray(texts.ends(), "<u4").tobytes()) if data else (b"", b"")


def _dictionary_encode(texts: TextColumn) -> tuple[TextColumn, Numbers]:
    """Return a column's distinct strings, and each row's index into that list, in the narrowest integer type."""
    # If the smallest string equals the largest, all rows have the same one.
    if not len(texts) or len({*texts.extremes(0, len(texts))}) == 1:
        return joined_texts([texts[:1]]), np.zeros(len(texts), np.uint8)
    number_of: dict[str, int] = {}
    numbers: list[int] = []
    for piece in pieces_of(texts):
        for text in dict.fromkeys(piece):
            number_of.setdefault(text, len(number_of))
        numbers += map(number_of.__getitem__, piece)
    return joined_texts([[*number_of]]), np.array(numbers, np.min_scalar_type(len(number_of) - 1).newbyteorder("<"))


def without_notes(moves: AccountMoves, flags: Numbers) -> AccountMoves:
    """Return the index from accounts to rows without the NOTE rows, which move no money and appear in no statement."""
    is_note = flags == NOTE
    if not is_note.any():
        return moves
    # An entry is 2 * the row's position, plus 1 on the credit side.
    is_kept = ~is_note[moves.entries >> 1]
    return AccountMoves(moves.accounts, moves.entries[is_kept], np.append(0, np.cumsum(is_kept))[moves.starts])


def _have_ids(numbers: dict[str, Numbers]) -> Numbers:
    """Return for each row whether it has an id. Expiries and notes without a link have none."""
    has_id: Numbers = (numbers["flags"] != EXPIRY) & ((numbers["flags"] != NOTE) | (numbers["link"] != NO_LINK))
    return has_id


def _pack_uuids(ids: TextColumn, numbers: dict[str, Numbers]) -> memoryview | None:
    """Pack the ids of the rows that have one into 16 bytes each. Return None unless all are UUIDs in lower case."""
    has_id = _have_ids(numbers)
    texts = ids.utf8_view()
    count = int(np.count_nonzero(has_id))
    if not count or len(texts) != count * UUID_LENGTH or (sizes_of(ids) != has_id * UUID_LENGTH).any():
        return None
    packed = np.empty(count * UUID_BYTES, np.uint8).data
    return packed if try_unhex_uuids(texts, packed) else None
