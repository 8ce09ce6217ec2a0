"""Extracts the workbook from an xls file, which is a compound file ([MS-CFB]): a small FAT file system.

A header is followed by sectors of equal size. The allocation table (FAT) gives the successor of each sector, so a chain
of sectors forms a stream. A directory names the streams. Short streams are packed into one "mini stream", which has
smaller sectors and a table of its own.

For example, if a stream starts at sector 3, and the FAT has 7 at index 3 and an end marker at index 7, the stream
consists of the sectors 3 and 7. workbook_styles.py reads the records in the stream named "Workbook".
"""

from collections.abc import Sequence
from struct import unpack_from
from typing import Final, NamedTuple

# The `struct` format of the fields of `_Header`. "30x" skips 30 bytes.
_HEADER_LAYOUT: Final = "<30xH16xI4xII4xII"
# The rest of the header lists the first sectors of the FAT. A chain of "DIFAT" sectors lists any further ones.
_FAT_LIST: Final = slice(76, 512)
# A directory entry has a name at offset 0, the stream's first sector at 116, and the stream's size at 120.
_ENTRY_LAYOUT: Final = "<64s52xII"
_ENTRY_BYTES: Final = 128
_MINI_SECTOR_BYTES: Final = 64


class _Header(NamedTuple):
    sector_shift: int  # Offset 30. A sector has 2 to the power of this many bytes.
    directory_start: int  # Offset 48.
    mini_cutoff_bytes: int  # Offset 56. A shorter stream is in the mini stream.
    mini_fat_start: int  # Offset 60.
    difat_start: int  # Offset 68.
    difat_count: int  # Offset 72.


def workbook_stream(data: bytes) -> bytes:
    """Return the workbook's stream, given the bytes of a whole xls file."""
    header = _Header(*unpack_from(_HEADER_LAYOUT, data))
    sector_bytes = 1 << header.sector_shift
    sectors = data[sector_bytes:]  # The header takes the room of one sector before sector 0.

    # Collect the numbers of the sectors that hold the FAT. An unused entry points beyond the file, and adds no bytes.
    fat_sectors = _numbers(data[_FAT_LIST])
    difat_sector = header.difat_start
    for _ in range(min(header.difat_count, len(sectors) // sector_bytes)):
        # The last number in a DIFAT sector is that of the next one.
        if numbers := _numbers(_sector(sectors, sector_bytes, difat_sector)):
            difat_sector = numbers.pop()
            fat_sectors += numbers
    fat = _numbers(b"".join(_sector(sectors, sector_bytes, number) for number in fat_sectors))

    def stream_at(start: int) -> bytes:
        return _chain(sectors, sector_bytes, fat, start)

    directory = stream_at(header.directory_start)
    # Maps each stream's name to its first sector and its size in bytes.
    streams = dict[str, tuple[int, int]]()
    for offset in range(0, len(directory) - _ENTRY_BYTES + 1, _ENTRY_BYTES):
        name, start, size = unpack_from(_ENTRY_LAYOUT, directory, offset)
        streams.setdefault(name.decode("utf-16-le", "replace").partition("\0")[0].lower(), (start, size))
    # Before Excel 97, the stream was named "Book".
    start, size = streams.get("workbook") or streams["book"]
    if size >= header.mini_cutoff_bytes:
        return stream_at(start)[:size]
    # The directory's first entry describes the mini stream.
    _, mini_start, _ = unpack_from(_ENTRY_LAYOUT, directory)
    mini_fat = _numbers(stream_at(header.mini_fat_start))
    return _chain(stream_at(mini_start), _MINI_SECTOR_BYTES, mini_fat, start)[:size]


def _numbers(data: bytes) -> list[int]:
    """Decode an array of 32-bit sector numbers."""
    return list(unpack_from(f"<{len(data) // 4}I", data))


def _sector(sectors: bytes, sector_bytes: int, number: int) -> bytes:
    return sectors[number * sector_bytes : (number + 1) * sector_bytes]


def _chain(sectors: bytes, sector_bytes: int, fat: Sequence[int], number: int) -> bytes:
    """Concatenate the sectors from `number` on. A number beyond the FAT ends the chain, and a circle is cut off."""
    parts: list[bytes] = []
    while number < len(fat) and len(parts) < len(fat):
        parts.append(_sector(sectors, sector_bytes, number))
        number = fat[number]
    return b"".join(parts)
