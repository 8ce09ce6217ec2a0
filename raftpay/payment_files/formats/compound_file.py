"""Extracts the workbook from an xls file, which is a compound file ([MS-CFB]): a small FAT file system.

The allocation table (FAT) gives the successor of each sector, so a chain of sectors forms a stream. Short streams are
packed into one "mini stream", with a table of its own. Exporters often misstate the counts, so few of them are used.
"""

from struct import iter_unpack, unpack_from


def workbook_stream(data: bytes) -> bytes:
    """Return the workbook's stream, given the bytes of a whole xls file."""
    shift, directory_start, mini_cutoff, mini_fat_start, next_list, list_count = unpack_from("<30xH16xI4xII4xII", data)
    # The header takes the room of one sector. It lists the first sectors of the FAT, and a chain lists the others.
    sectors = _cut(data, 1 << shift)[1:]
    fat_sectors = _numbers(data[76:512])
    for _ in range(min(list_count, len(sectors))):
        if next_list < len(sectors):
            *listed, next_list = _numbers(sectors[next_list])
            fat_sectors += listed
    fat = _numbers(b"".join(sectors[number] for number in fat_sectors if number < len(sectors)))
    mini_start, start, size = _find_workbook(_chain(sectors, fat, directory_start))
    if size < mini_cutoff:
        sectors, fat = _cut(_chain(sectors, fat, mini_start), 64), _numbers(_chain(sectors, fat, mini_fat_start))
    return _chain(sectors, fat, start)[:size]


def _find_workbook(directory: bytes) -> tuple[int, int, int]:
    """Return the first sector of the mini stream, and the first sector and the size of the workbook."""
    # An entry has a name, two siblings, a child, a first sector and a size. The first one is the root and mini stream.
    entries = list(iter_unpack("<64s4x3I36xII4x", directory[: len(directory) // 128 * 128]))
    # The root's children come first, since an embedded object may be a workbook too.
    top = [number for number in entries[0][3:4] if number < len(entries)]
    for number in top:
        top += [sibling for sibling in entries[number][1:3] if sibling < len(entries) and sibling not in top]
    names = [entry[0].decode("utf-16-le", "replace").partition("\0")[0].lower() for entry in entries]
    # Before Excel 97, the stream was named "Book".
    streams = [number for number, name in enumerate(names) if name in ("workbook", "book")]
    *_, start, size = entries[min(streams, key=lambda number: (number not in top, names[number] == "book"))]
    return entries[0][4], start, size


def _cut(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]


def _numbers(data: bytes) -> list[int]:
    return list(unpack_from(f"<{len(data) // 4}I", data))


def _chain(sectors: list[bytes], fat: list[int], number: int) -> bytes:
    """Concatenate the sectors from `number` on. A number beyond the FAT ends the chain, and a circle is cut off."""
    parts: list[bytes] = []
    while number < min(len(fat), len(sectors)) and len(parts) < len(fat):
        parts.append(sectors[number])
        number = fat[number]
    return b"".join(parts)
