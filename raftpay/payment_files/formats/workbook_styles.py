"""Reads how a workbook's sheets appear on screen: number formats, strikethrough, and hidden or merged cells.

The calamine library gives only the cells' values, so workbook_process.py gets the rest from here. The formats are xlsx
(ECMA-376), ods (OpenDocument), xlsb ([MS-XLSB]) and xls ([MS-XLS] in a compound file, [MS-CFB]).
"""

import posixpath
import zipfile
from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cache, reduce
from itertools import product
from struct import iter_unpack, unpack_from
from typing import BinaryIO, Final
from xml.parsers import expat

from raftpay.payment_files.formats.cell_display import ERROR, STRUCK, UNCALCULATED, CellStyle, SheetDisplay, styles_of

# An XML event is (name, attributes) for a start tag, ("/" + name, {}) for an end tag, or ("", {"": text}) for text.
_Event = tuple[str, dict[str, str]]

_TRUE: Final = ("1", "true")
_PIECE_BYTES: Final = 1 << 16


class WorkbookPackage:
    """Gives access to the files in a zipped workbook, whatever letter case and slashes their names use."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive
        self._names = {name.replace("\\", "/").lower(): name for name in archive.namelist()}
        # The path of the workbook's main part within the zip file.
        self.book = self.links("").get("officeDocument", "xl/workbook.xml")

    def has(self, name: str) -> bool:
        return name.lower() in self._names

    def read(self, name: str) -> bytes:
        return self._archive.read(self._names[name.lower()]) if self.has(name) else b""

    def links(self, part: str) -> dict[str, str]:
        """Return the paths of the zip members that `part` refers to, keyed by relationship id and by type."""
        folder, name = posixpath.split(part)
        links = {}
        for element, link in self.events(posixpath.join(folder, "_rels", f"{name}.rels")):
            if element == "Relationship":
                path = posixpath.normpath(posixpath.join(folder, link["Target"])).lstrip("/")
                links[link["Id"]] = links[posixpath.basename(link["Type"])] = path if self.has(path) else link["Target"]
        return links

    def events(self, name: str) -> Iterator[_Event]:
        """Stream the XML events of one zip member, with namespace prefixes removed. A missing member yields nothing."""
        if not self.has(name):
            return
        events = list[_Event]()
        parser = expat.ParserCreate()
        local = cache(lambda tag, mark: mark + tag.rpartition(":")[2])
        parser.buffer_text = True
        parser.StartElementHandler = lambda tag, attributes: events.append((local(tag, ""), attributes))
        parser.EndElementHandler = lambda tag: events.append((local(tag, "/"), {}))
        parser.CharacterDataHandler = lambda text: events.append(("", {"": text}))
        with self._archive.open(self._names[name.lower()]) as file:
            piece = file.read(_PIECE_BYTES).lstrip()
            while piece:
                following = file.read(_PIECE_BYTES)
                parser.Parse(piece, not following)
                yield from events
                events.clear()
                piece = following


def read_xlsx(package: WorkbookPackage) -> list[SheetDisplay]:
    links = package.links(package.book)
    book = list(package.events(package.book))
    styles = _xlsx_styles(package.events(links.get("styles", "xl/styles.xml")))
    # A program that cannot calculate formulas stores 0 as their result and sets this flag to request recalculation.
    is_stale = any(name == "calcPr" and found.get("fullCalcOnLoad") in _TRUE for name, found in book)
    ids = [value for name, found in book if name == "sheet" for key, value in found.items() if key.endswith(":id")]
    return [_xlsx_sheet(package.events(links.get(each, "")), styles, is_stale=is_stale) for each in ids]


def _xlsx_styles(events: Iterator[_Event]) -> dict[int, CellStyle]:
    used = []
    codes = {}
    struck = []
    within = ""
    for name, found in events:
        if name.removeprefix("/") in ("numFmts", "fonts", "cellXfs"):
            within = name
        elif (within, name) == ("numFmts", "numFmt"):
            codes[int(found["numFmtId"])] = found.get("formatCode", "")
        elif (within, name) == ("fonts", "font"):
            struck.append(False)
        elif (within, name) == ("fonts", "strike"):
            struck[-1] = found.get("val", "1") in _TRUE
        elif (within, name) == ("cellXfs", "xf"):
            used.append((int(found.get("numFmtId") or 0), int(found.get("fontId") or 0)))
    return styles_of(used, codes, struck)


def _xlsx_sheet(events: Iterator[_Event], styles: dict[int, CellStyle], *, is_stale: bool) -> SheetDisplay:
    display = SheetDisplay()
    row = -1
    column = -1
    for name, found in events:
        if name == "c":
            row, column = _place(found["r"]) if "r" in found else (row, column + 1)
            parts = _parts(events, "/c")
            display.style(row, column, styles.get(int(found.get("s") or 0)) if parts else None)
            value = parts.get("v", "").strip()
            is_missing = not value and not ("is" in parts or ("v" in parts and found.get("t") == "str"))
            if "f" in parts and (is_missing or (is_stale and value == "0")):
                display.flaws[row][column] = UNCALCULATED
        elif name == "row":
            row = int(found.get("r", row + 2)) - 1
            column = -1
            if _is_hidden(found, "ht"):
                display.hidden_rows.add(row)
        elif name == "col" and _is_hidden(found, "width"):
            display.hidden_columns.update(range(int(found["min"]) - 1, int(found["max"])))
        elif name == "mergeCell":
            corners = [_place(each) for each in found["ref"].split(":")]
            display.merge(corners[0][0], corners[-1][0], corners[0][1])
    return display


def _is_hidden(found: dict[str, str], size: str) -> bool:
    return found.get("hidden") in _TRUE or 0 <= float(found.get(size) or 1) < 0.5


def _place(address: str) -> tuple[int, int]:
    letters = address.rstrip("0123456789")
    return int(address[len(letters) :]) - 1, _column(letters)


@cache
def _column(letters: str) -> int:
    return reduce(lambda number, letter: 26 * number + ord(letter) - 64, letters.strip("$").upper(), 0) - 1


def _parts(events: Iterator[_Event], end: str) -> dict[str, str]:
    """Consume the XML events of one cell, up to its closing tag `end`. Return each child element's text by name."""
    parts = dict[str, str]()
    child = ""
    depth = 0
    for name, found in events:
        if not name:
            if depth:
                parts[child] += found[""]
        elif name[0] != "/":
            child = child if depth else name
            depth = depth + 1
            parts.setdefault(child, "")
        elif name == end and not depth:
            break
        else:
            depth -= 1
    return parts


def read_ods(package: WorkbookPackage) -> list[SheetDisplay]:
    looks = list[SheetDisplay]()
    struck = set[str]()
    style = ""
    events = package.events("content.xml")
    for name, found in events:
        if name == "style":
            style = found.get("style:name", "")
        elif name == "text-properties" and found.get("style:text-line-through-style", "none") != "none":
            struck.add(style)
        elif name == "table" and "table:name" in found:
            looks.append(_ods_sheet(events, struck))
    return looks


def _ods_sheet(events: Iterator[_Event], struck: set[str]) -> SheetDisplay:
    display = SheetDisplay()
    rows = range(0)
    columns = range(0)
    is_hidden = False
    defaults = dict[int, str]()
    for name, found in events:
        if name == "/table":
            break
        if name == "table-row":
            rows = _following(rows, found.get("table:number-rows-repeated"))
            columns = range(0)
            is_hidden = found.get("table:visibility", "visible") != "visible"
        elif name == "table-column":
            columns = _following(columns, found.get("table:number-columns-repeated"))
            defaults |= dict.fromkeys(columns, found.get("table:default-cell-style-name", ""))
            display.hidden_columns.update(columns if found.get("table:visibility", "visible") != "visible" else ())
        elif name in ("table-cell", "covered-table-cell"):
            columns = _following(columns, found.get("table:number-columns-repeated"))
            text = _parts(events, f"/{name}").get("p")
            # Skip empty cells, because ods files repeat them to the very end of the sheet.
            if text or "office:value-type" in found or "table:formula" in found:
                display.hidden_rows.update(rows if is_hidden else ())
                for row, column in product(rows, columns):
                    if found.get("table:style-name", defaults.get(column)) in struck:
                        display.flaws[row][column] = STRUCK
                    _ods_cell(display, (row, column), found, text)
    return display


def _following(before: range, count: str | None) -> range:
    return range(before.stop, before.stop + int(count or 1))


def _ods_cell(display: SheetDisplay, place: tuple[int, int], found: dict[str, str], text: str | None) -> None:
    row, column = place
    if text is not None and found.get("office:value", text) != text:
        display.texts[column][row] = text.strip()
    if found.get("calcext:value-type") == "error":
        display.flaws[row][column] = ERROR
    elif "table:formula" in found and text is None and not any(key.endswith("value") for key in found):
        display.flaws[row][column] = UNCALCULATED
    display.merge(row, row + int(found.get("table:number-rows-spanned", 1)) - 1, column)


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
    # The record types from RK to FORMULA_ERROR are the cells that have a value.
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
    used = []
    codes = {}
    struck = list[bool]()
    starts = []
    for kind, body in _xls_records(stream, 0):
        if kind == _Xls.SHEET:
            starts.append(unpack_from("<I", body)[0])
        elif kind == _Xls.FONT:
            # The xls format skips the font index 4, so the fourth font is entered twice.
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
    """Yield the (type, body) records of the sheet that begins at offset `at`, leaving out embedded charts."""
    depth = 0
    while at + 4 <= len(stream):
        kind, size = unpack_from("<HH", stream, at)
        depth = depth + (kind == _Xls.BOF) - (kind == _Xls.EOF)
        at = at + 4 + size
        if depth <= 0:
            return
        if depth == 1:
            yield kind, stream[at - size : at]


def _workbook_stream(data: bytes) -> bytes:
    shift, directory, small_max, small_table, more, more_count = unpack_from("<30xH16xI4xII4xII", data)
    size = 1 << shift
    sectors = data[size:]
    table_at = _numbers(data[76:512])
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
    """Concatenate the chain of sectors that begins at `at`, where `table` gives each sector's successor.

    A circular chain is cut off at the length of the table.
    """
    parts: list[bytes] = []
    while max(at, len(parts)) < len(table):
        parts.append(sectors[at * size : (at + 1) * size])
        at = table[at]
    return b"".join(parts)


def read_xlsb(package: WorkbookPackage) -> list[SheetDisplay]:
    links = package.links(package.book)
    used = list[tuple[int, int]]()
    codes = {}
    struck = []
    for kind, body in _xlsb_records(package.read(links.get("styles", ""))):
        if kind == _Xlsb.FONT:
            struck.append(bool(body[2] & _STRIKE))
        elif kind == _Xlsb.FORMAT:
            codes[unpack_from("<H", body)[0]] = _wide(body, 2)
        elif kind == _Xlsb.BEGIN_CELL_XFS:
            # Only the styles from here on are cell styles. Discard the earlier ones, which define named styles.
            used.clear()
        elif kind == _Xlsb.XF:
            used.append(unpack_from("<2xHH", body))
    styles = styles_of(used, codes, struck)
    ids = [_wide(body, 8) for kind, body in _xlsb_records(package.read(package.book)) if kind == _Xlsb.SHEET]
    return [_xlsb_sheet(package.read(links[each]), styles) for each in ids if each in links]


def _xlsb_sheet(data: bytes, styles: dict[int, CellStyle]) -> SheetDisplay:
    display = SheetDisplay()
    row = 0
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
        number = number | (data[at] & 0x7F) << shift
        shift = shift + 7
        at = at + 1
    return number | (data[at] & 0x7F) << shift, at + 1


def _wide(body: bytes, at: int) -> str:
    return body[at + 4 : at + 4 + 2 * unpack_from("<I", body, at)[0]].decode("utf-16-le", "replace")


def read_displays(file: BinaryIO) -> list[SheetDisplay]:
    """Return the display information of each sheet, in the order of the workbook."""
    file.seek(0)
    if file.read(2) != b"PK":
        file.seek(0)
        return read_xls(file.read())
    with zipfile.ZipFile(file) as archive:
        package = WorkbookPackage(archive)
        if package.has("content.xml"):
            return read_ods(package)
        return read_xlsb(package) if package.book.endswith(".bin") else read_xlsx(package)
