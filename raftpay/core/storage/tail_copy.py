"""A copy of the journal's newest records, with which a sync waits for the disk once instead of twice.

The *mirror* (superblock_mirror.py) must never name an entry that a power failure can tear, or the next start would
take the torn entry for a lost one. So it is written after the entries are durable, unless it holds a copy of them. Both
files can then be written at the same time, and a power failure leaves one of these states:

| the copy | the records in their file | the next start |
| --- | --- | --- |
| whole | whole | keeps them |
| whole | torn or missing | completes them from the copy |
| torn or missing | whole | keeps them, although they were not acknowledged |
| torn or missing | torn or missing | erases them as a torn tail, because they were not acknowledged |

A copy has these little-endian fields. The crc covers all that follows it, and is seeded with the journal's salt.

    crc u32, length of the records u32, the numbers of `TailCopy` as u64 each, the records as they are in the file
"""

import struct
from contextlib import closing, suppress
from typing import Final

import msgspec
from crc32c import crc32c

from raftpay.core.storage.disk import Disk, DiskFile
from raftpay.core.storage.journal_damage import is_partly_written
from raftpay.core.storage.journal_file import journal_file_name
from raftpay.core.storage.journal_format import RECORD_HEADER_BYTES, decode_header, find_headers
from raftpay.errors import UnreadableError

_CRC: Final = struct.Struct("<I")
_FIELDS: Final = struct.Struct("<I8Q")
# A cloud's volume writes this much in about the time of its smallest write. A larger copy would cost bandwidth.
COPY_BYTES_MAX: Final = 32 * 1024
RECORDS_BYTES_MAX: Final = COPY_BYTES_MAX - _CRC.size - _FIELDS.size


class TailCopy(msgspec.Struct, frozen=True, gc=False):
    """The records that one sync makes durable. They follow a synced record in the same journal file."""

    # The superblock's sequence number. Each start, truncation, compaction and reset raises it, which voids the copy.
    sequence: int
    # These three replace the superblock's fields of the same names.
    synced_index: int
    synced_term: int
    committed_index: int
    # The number of the records' journal file, and their offset there.
    journal_file: int
    offset: int
    # The synced record before them, by which the journal file is told from an older version of it.
    previous_offset: int
    previous_term: int
    records: bytes

    def encode(self, salt: int) -> bytes:
        body = _FIELDS.pack(len(self.records), *msgspec.structs.astuple(self)[:-1]) + self.records
        return _CRC.pack(crc32c(body, salt)) + body


def decode_tail_copy(data: bytes, salt: int) -> TailCopy | None:
    """Decode the copy at the start of `data`, or return None if there is none, or it is torn or corrupt."""
    start = _CRC.size + _FIELDS.size
    if len(data) < start:
        return None
    length, *values = _FIELDS.unpack_from(data, _CRC.size)
    if not length or _CRC.unpack_from(data)[0] != crc32c(data[_CRC.size : start + length], salt):
        return None
    values.append(data[start : start + length])
    return TailCopy(*values)


def complete_tail(disk: Disk, copy: TailCopy, salt: int) -> bool:
    """Make the copy's records durable in their journal file. Return whether a part of them was missing there.

    A file whose state no power failure explains is left as it is, for the recovery to report as corrupt.
    """
    name = journal_file_name(copy.journal_file)
    if not disk.exists(name):
        return False
    with closing(disk.open(name)) as file, suppress(UnreadableError):
        stored = file.pread(len(copy.records), copy.offset)
        is_whole = stored == copy.records
        if is_whole or (is_partly_written(stored, copy.records) and _is_same_version(file, stored, copy, salt)):
            # Even whole records are written again, because they may exist only in the page cache.
            file.pwrite(copy.records, copy.offset)
            file.fdatasync()
            return not is_whole
    return False


def _is_same_version(file: DiskFile, stored: bytes, copy: TailCopy, salt: int) -> bool:
    """Return whether the journal file has the header of one of the copy's entries, or of the entry before them.

    By log matching, the file is then no older version. `stored` is what it has of the copy's records.
    """
    if any(find_headers(stored, 0, salt)):
        return True
    previous = decode_header(file.pread(RECORD_HEADER_BYTES, copy.previous_offset), 0, salt)
    first = decode_header(copy.records, 0, salt)
    if previous is None or first is None:
        return False
    return previous.index + 1 == first.index and previous.term == copy.previous_term
