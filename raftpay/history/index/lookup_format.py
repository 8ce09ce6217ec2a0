"""Defines and writes a segment's *lookup file*: a second copy of its rows, laid out for reading single rows quickly.

Reading one row takes milliseconds from Parquet and microseconds from this file. The event loop needs that speed when an
old transfer is retried or refunded. Each node builds the file from the segment, and rebuilds it if it is lost.

Rows have a fixed width. Each number is stored minus its column's minimum, in as few bytes as the column's range needs.
If all ids are UUIDs, they take 16 bytes each. Accounts, and the clients that sent the transfers (*callers*), are stored
as numbers instead of names. lookup_reader.py reads the file.
"""

import binascii
import struct
from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np
from msgspec.structs import astuple

from raftpay import native
from raftpay.errors import CorruptionError
from raftpay.history.chain import Manifest
from raftpay.history.columns import (
    CALLERS_VERSION,
    AccountMoves,
    Numbers,
    SegmentColumns,
    TableColumns,
    ends_of,
    extremes_of,
    lengths_of,
    pieces_of,
    sealed_columns,
    utf8_of,
)
from raftpay.history.index.pages import PagedContent, PagedFile, page_multiple
from raftpay.ledger.row import EXPIRY, FIRST_VERSION, NO_LINK, NOTE, TEXT, VERSIONS
from raftpay.storage.disk import DiskFile
from raftpay.storage.snapshots import StateFile

UUID_BYTES: Final = 16
# Readers keep every 512th entry of the file's sorted list of accounts in memory, so a search reads only one part of it.
HEAD_STRIDE: Final = 512
# Each text column has this many hints for locating a row's string. The hints of four columns fit into one page.
MARKS: Final = 128
# In a segment with fewer rows than this, an entry of the index from accounts to rows takes three bytes instead of four.
# Segments in the formats of older releases always use four, so that those releases can read them.
_SHORT_ENTRIES_ROWS: Final = 1 << 23
_MAGIC: Final = b"raftpayL"
_HEAD: Final = struct.Struct("<8sII")
_UUID_CHARACTERS: Final = 36
_DASHES: Final = [8, 13, 18, 23]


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
    # For each text column, optional hints from which a reader estimates where a row's string is, to prefetch it. The
    # column's bytes are cut into `MARKS` equal parts. Each hint (4 bytes) is the row at which one part begins.
    marks: dict[str, bytes] = {}


_decode_header: Final = msgspec.msgpack.Decoder(LookupHeader).decode


def encode_lookup(segment: SegmentColumns, manifest: Manifest, files: list[StateFile]) -> PagedContent:
    """Return the contents of a segment's lookup file: the header, then the sections, each starting on a new page."""
    transfers = segment.transfers
    timestamps = transfers.numbers["timestamp"]
    fields, rows = _pack_rows(transfers)
    parts: dict[str, bytes | memoryview] = {"rows": rows}
    marks: dict[str, bytes] = {}
    uuids = _pack_uuids(transfers.texts["id"], transfers.numbers)
    for column in sealed_columns(segment.version):
        if column.name == "id" and uuids is not None:
            parts["ids"] = uuids
        elif column.name == "caller":
            names, parts["caller_numbers"] = _numbered(transfers.texts["caller"])
            parts["callers"], parts["caller_ends"] = _pack_texts(names)
        elif column.type == TEXT:
            texts, ends = parts[column.plural], parts[f"{column.name}_ends"] = _pack_texts(transfers.texts[column.name])
            if texts:
                firsts = (np.arange(MARKS) * len(texts) // MARKS).astype("<u4")
                marks[column.plural] = np.frombuffer(ends, "<u4").searchsorted(firsts, "right").astype("<u4").tobytes()
    parts["failed"], parts["failed_ends"] = _pack_texts(segment.failed.texts["id"])
    if segment.version >= CALLERS_VERSION:
        parts["failed_callers"], parts["failed_caller_ends"] = _pack_texts(segment.failed.texts["caller"])
        parts["refusals"] = np.column_stack([segment.failed.numbers[name] for name in ("result", "place")]).tobytes()
    parts |= _pack_moves(without_notes(segment.moves, transfers.numbers["flags"]))
    if segment.version >= CALLERS_VERSION and len(transfers) < _SHORT_ENTRIES_ROWS:
        parts["short_entries"] = np.frombuffer(parts.pop("entries"), np.uint8).reshape(-1, 4)[:, :3].tobytes()
    sections: dict[str, LookupSection] = {}
    start = 0
    for name, data in parts.items():
        sections[name] = LookupSection(start, len(data))
        start += page_multiple(len(data))
    header = LookupHeader(
        manifest=manifest,
        files=files,
        time_min=int(timestamps.min()) if len(timestamps) else 1,
        time_max=int(timestamps.max()) if len(timestamps) else 0,
        is_ascending=bool((timestamps[1:] >= timestamps[:-1]).all()),
        has_uuids=uuids is not None,
        row_bytes=sum(field.width for field in fields),
        fields=fields,
        sections=sections,
        marks=marks,
    )
    # Omit the fields that the segment's format version lacks, so that older releases can read the header. The first
    # version has no `version` in the manifest, and versions before CALLERS_VERSION have no `marks`.
    stored_manifest = astuple(manifest)[:-1] if manifest.version == FIRST_VERSION else manifest
    body = msgspec.msgpack.encode(
        (stored_manifest, *astuple(header)[1 : None if segment.version >= CALLERS_VERSION else -1])
    )
    head = _HEAD.pack(_MAGIC, manifest.version, len(body)) + body
    return PagedContent(head, *parts.values())


def read_header(file: DiskFile, pages: PagedFile | None = None) -> tuple[LookupHeader, int]:
    """Return a lookup file's header and the offset of its first section. If given, `pages` is used to read the file.

    Raises CorruptionError if the file is damaged or has an unknown format version. Either way it is then rebuilt.
    """
    pages = pages or PagedFile(file)
    magic, version, length = _HEAD.unpack(pages.read(_HEAD.size, 0))
    if magic != _MAGIC or version not in VERSIONS:
        raise CorruptionError(f"{file.name}: not a lookup file, or one of another version")
    try:
        header = _decode_header(pages.read(length, _HEAD.size))
    except ValueError as error:
        raise CorruptionError(f"{file.name}: the header cannot be decoded: {error}") from error
    return header, page_multiple(_HEAD.size + length)


def _pack_rows(columns: TableColumns) -> tuple[list[LookupField], memoryview]:
    fields: list[LookupField] = []
    offset = 0
    for name in columns.table.numbers if len(columns) else ():
        values = columns.numbers[name]
        least = int(values.min())
        width = ((int(values.max()) - least).bit_length() + 7) // 8
        if not fields:
            width = max(1, width)
        fields.append(LookupField(offset, width, least))
        offset += width
    rows = np.empty((len(columns), offset), np.uint8)
    for field, name in zip(fields, columns.table.numbers, strict=False):
        if not field.width:
            continue
        # The subtraction may wrap around, but its bits are still right when read as an unsigned number.
        differences = np.subtract(columns.numbers[name], field.least, dtype=np.int64).astype("<i8", copy=False)
        (native.sealing.put_cells if native.IS_COMPILED else put_cells)(differences, rows, field.offset, field.width)
    return fields or [LookupField(0, 0, 0) for _ in columns.table.numbers], memoryview(rows.reshape(-1).data)


def put_cells(cells: Numbers, rows: Numbers, offset: int, width: int) -> None:
    """Write the lowest `width` bytes of each 64-bit cell into its row of the byte matrix `rows`, at `offset`."""
    rows[:, offset : offset + width] = cells.view(np.uint8).reshape(-1, 8)[:, :width]


def _pack_texts(texts: Sequence[str]) -> tuple[bytes, bytes]:
    """Return the concatenated strings and their end offsets as bytes. Both are empty if all strings are empty."""
    data = utf8_of(texts)
    return (data, ends_of(texts).astype("<u4").tobytes()) if data else (b"", b"")


def _numbered(texts: Sequence[str]) -> tuple[list[str], bytes]:
    """Dictionary-encode a column: return its distinct strings, and each row's index into that list as bytes.

    The indexes are as narrow as possible, and are empty if all rows have the same string.
    """
    if not len(texts) or len({*extremes_of(texts, slice(0, len(texts)))}) == 1:
        return list(texts[:1]), b""
    known: dict[str, int] = {}
    numbers: list[int] = []
    for piece in pieces_of(texts):
        for text in dict.fromkeys(piece):
            known.setdefault(text, len(known))
        numbers += map(known.__getitem__, piece)
    return list(known), np.array(numbers, np.min_scalar_type(len(known) - 1).newbyteorder("<")).tobytes()


def without_notes(moves: AccountMoves, flags: Numbers) -> AccountMoves:
    """Return the index from accounts to rows without the NOTE rows, which move no money and appear in no statement."""
    is_note = flags == NOTE
    if not is_note.any():
        return moves
    is_kept = ~is_note[moves.entries >> 1]
    return AccountMoves(moves.accounts, moves.entries[is_kept], np.append(0, np.cumsum(is_kept))[moves.starts])


def _pack_uuids(ids: Sequence[str], numbers: dict[str, Numbers]) -> bytes | None:
    """Pack the ids into 16 bytes each, with zeros for rows without an id. Return None unless all ids are UUIDs."""
    flags = numbers["flags"]
    named = (flags != EXPIRY) & ((flags != NOTE) | (numbers["link"] != NO_LINK))
    if not named.any() or (lengths_of(ids) != np.where(named, _UUID_CHARACTERS, 0)).any():
        return None
    return (native.sealing.unhex_uuids if native.IS_COMPILED else unhex_uuids)(utf8_of(ids), named.view(np.uint8))


def unhex_uuids(data: bytes, is_named: Numbers) -> bytes | None:
    """Convert concatenated UUID strings to 16 bytes per row. Rows for which `is_named` is 0 have no id and get zeros.

    Return None unless `data` has exactly one lower-case UUID for each of the other rows.
    """
    count, digits = int(np.count_nonzero(is_named)), data.translate(None, b"-ABCDEF")
    if (len(data), len(digits)) != (_UUID_CHARACTERS * count, 2 * UUID_BYTES * count):
        return None
    if any(data[at::_UUID_CHARACTERS].strip(b"-") for at in _DASHES):
        return None
    packed = np.zeros(len(is_named), f"V{UUID_BYTES}")
    try:
        packed[is_named != 0] = np.frombuffer(binascii.unhexlify(digits), packed.dtype)
    except binascii.Error:
        return None
    return packed.tobytes()


def _pack_moves(moves: AccountMoves) -> dict[str, bytes]:
    """Return the file sections that store the index from accounts to their rows, by section name."""
    return {
        "accounts": moves.accounts.tobytes(),
        "account_heads": moves.accounts[::HEAD_STRIDE].tobytes(),
        "entry_starts": moves.starts.astype("<u4").tobytes(),
        "entries": moves.entries.tobytes(),
    }
