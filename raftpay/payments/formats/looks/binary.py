"""The looks of binary workbooks: xls ([MS-XLS], in a compound file, [MS-CFB]) and xlsb ([MS-XLSB])."""

from collections.abc import Iterator, Sequence
from enum import IntEnum
from struct import iter_unpack, unpack_from
from typing import Final

from raftpay.payments.formats.looks.markup import WorkbookPackage
from raftpay.payments.formats.looks.sheet import ERROR, CellStyle, SheetDisplay, styles_of

_STRIKE: Final = 0x08
_BIFF8: Final = b"\x00\x06"


class _Xls(IntEnum):
    FORMULA = 0x06
    EOF = 0x0A
    FONT = 0x31
    COLUMNS = 0x7D
    SHEET = 0x85
    MANY_RK = 0xBD
    XF = 0xE0
    MERGED = 0xE5
    LABEL = 0xFD
    NUMBER = 0x203
    BOOL_OR_ERROR = 0x205
    ROW = 0x208
    RK = 0x27E
    FORMAT = 0x41E
    BOF = 0x809


class _Xlsb(IntEnum):
    ROW = 0
    # Cells with a value are the records from RK to FORMULA_ERROR.
    RK = 2
    ERROR = 3
    FORMULA_ERROR = 11
    FONT = 43
    FORMAT = 44
    XF = 47
    COLUMNS = 60
    SHEET = 156
    MERGED = 176
    BEGIN_CELL_XFS = 617


def read_xls(data: bytes) -> list[SheetDisplay]:
    stream = _workbook_stream(data)
    used, codes, struck, starts = [], {}, list[bool](), []
    for kind, body in _xls_records(stream, 0):
        if kind == _Xls.SHEET:
            starts.append(unpack_from("<I", body)[0])
        elif kind == _Xls.FONT:
            # No font has the index 4.
            struck += [bool(body[2] & _STRIKE)] * (2 if len(struck) == 3 else 1)
        elif kind == _Xls.XF:
            font, code = unpack_from("<HH", body)
            used.append((code, font))
        elif kind == _Xls.FORMAT and len(body) > 3:
            start, is_wide = (5, body[4:5] == b"\1") if stream[4:6] == _BIFF8 else (3, False)
            codes[unpack_from("<H", body)[0]] = body[start:].decode("utf-16-le" if is_wide else "cp1252", "replace")
    styles = styles_of(used, codes, struck)
    return [_xls_sheet(_xls_records(stream, start), styles) for start in starts]


def _xls_sheet(records: Iterator[tuple[int, bytes]], styles: dict[int, CellStyle]) -> SheetDisplay:
    display = SheetDisplay()
    for kind, body in records:
        if kind in (_Xls.NUMBER, _Xls.RK, _Xls.LABEL, _Xls.FORMULA, _Xls.BOOL_OR_ERROR):
            row, column, style = unpack_from("<HHH", body)
            display.style(row, column, styles.get(style))
            has_failed = kind == _Xls.FORMULA and body[6] == 2 and body[12:14] == b"\xff\xff"
            if has_failed or (kind == _Xls.BOOL_OR_ERROR and body[7]):
                display.flaws[row][column] = ERROR
        elif kind == _Xls.MANY_RK:
            row, first = unpack_from("<HH", body)
            for column, (style,) in enumerate(iter_unpack("<H4x", body[4:-2]), first):
                display.style(row, column, styles.get(style))
        elif kind == _Xls.ROW and body[12] & 0x20:
            display.hidden_rows.add(unpack_from("<H", body)[0])
        elif kind == _Xls.COLUMNS:
            first, last, width, flags = unpack_from("<HHH2xB", body)
            display.hidden_columns.update(range(first, last + 1) if flags & 1 or not width else ())
        elif kind == _Xls.MERGED:
            for area in iter_unpack("<HHH2x", body[2:]):
                display.merge(*area)
    return display


def _xls_records(stream: bytes, at: int) -> Iterator[tuple[int, bytes]]:
    """Those of the sheet that begins here, without the charts in it."""
    depth = 0
    while at + 4 <= len(stream):
        kind, size = unpack_from("<HH", stream, at)
        depth, at = depth + (kind == _Xls.BOF) - (kind == _Xls.EOF), at + 4 + size
        if depth <= 0:
            return
        if depth == 1:
            yield kind, stream[at - size : at]


def _workbook_stream(data: bytes) -> bytes:
    shift, directory, small_max, small_table, more, more_count = unpack_from("<30xH16xI4xII4xII", data)
    size = 1 << shift
    sectors, table_at = data[size:], _numbers(data[76:512])
    for _ in range(min(more_count, len(sectors) // size)):
        *some, more = _numbers(sectors[more * size : (more + 1) * size]) or [more]
        table_at += some
    table = _numbers(b"".join(sectors[at * size : (at + 1) * size] for at in table_at))
    listed = _chain(sectors, size, table, directory)
    entries = [unpack_from("<64s52xII", listed, at) for at in range(0, len(listed) - 127, 128)]
    named = {name.decode("utf-16-le", "replace").partition("\0")[0].lower(): rest for name, *rest in reversed(entries)}
    start, length = named.get("workbook") or named["book"]
    if length >= small_max:
        return _chain(sectors, size, table, start)[:length]
    small = _chain(sectors, size, table, entries[0][1])
    return _chain(small, 64, _numbers(_chain(sectors, size, table, small_table)), start)[:length]


def _numbers(data: bytes) -> list[int]:
    return list(unpack_from(f"<{len(data) // 4}I", data))


def _chain(sectors: bytes, size: int, table: Sequence[int], at: int) -> bytes:
    """table: the next sector of each. A chain that runs in a circle ends at the length of the table."""
    parts: list[bytes] = []
    while max(at, len(parts)) < len(table):
        parts.append(sectors[at * size : (at + 1) * size])
        at = table[at]
    return b"".join(parts)


def read_xlsb(package: WorkbookPackage) -> list[SheetDisplay]:
    links, used, codes, struck = package.links(package.book), list[tuple[int, int]](), {}, []
    for kind, body in _xlsb_records(package.read(links.get("styles", ""))):
        if kind == _Xlsb.FONT:
            struck.append(bool(body[2] & _STRIKE))
        elif kind == _Xlsb.FORMAT:
            codes[unpack_from("<H", body)[0]] = _wide(body, 2)
        elif kind == _Xlsb.BEGIN_CELL_XFS:
            # Those before are of named styles.
            used.clear()
        elif kind == _Xlsb.XF:
            used.append(unpack_from("<2xHH", body))
    styles = styles_of(used, codes, struck)
    ids = [_wide(body, 8) for kind, body in _xlsb_records(package.read(package.book)) if kind == _Xlsb.SHEET]
    return [_xlsb_sheet(package.read(links[each]), styles) for each in ids if each in links]


def _xlsb_sheet(data: bytes, styles: dict[int, CellStyle]) -> SheetDisplay:
    display, row = SheetDisplay(), 0
    for kind, body in _xlsb_records(data):
        if _Xlsb.RK <= kind <= _Xlsb.FORMULA_ERROR:
            column, style = unpack_from("<II", body)
            display.style(row, column, styles.get(style & 0xFFFFFF))
            if kind in (_Xlsb.ERROR, _Xlsb.FORMULA_ERROR):
                display.flaws[row][column] = ERROR
        elif kind == _Xlsb.ROW:
            row, flags = unpack_from("<I7xB", body)
            display.hidden_rows.update([row] if flags & 0x10 else [])
        elif kind == _Xlsb.COLUMNS:
            first, last, width, flags = unpack_from("<III4xB", body)
            display.hidden_columns.update(range(first, last + 1) if flags & 1 or not width else ())
        elif kind == _Xlsb.MERGED:
            display.merge(*unpack_from("<III", body))
    return display


def _xlsb_records(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at < len(data):
        kind, at = _varint(data, at)
        size, at = _varint(data, at)
        yield kind, data[at : at + size]
        at += size


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while data[at] & 0x80 and shift < 21:
        number, shift, at = number | (data[at] & 0x7F) << shift, shift + 7, at + 1
    return number | (data[at] & 0x7F) << shift, at + 1


def _wide(body: bytes, at: int) -> str:
    return body[at + 4 : at + 4 + 2 * unpack_from("<I", body, at)[0]].decode("utf-16-le", "replace")
