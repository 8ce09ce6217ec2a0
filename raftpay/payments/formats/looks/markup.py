"""The looks of workbooks that are zipped XML: xlsx (ECMA-376) and ods (OpenDocument)."""

import posixpath
import zipfile
from collections.abc import Iterator
from functools import cache, reduce
from itertools import product
from typing import Final
from xml.parsers import expat

from raftpay.payments.formats.looks.sheet import ERROR, STRUCK, UNCALCULATED, CellStyle, SheetDisplay, styles_of

# The name of an element that opens, and its attributes; or "/" and the name of one that closes; or "" and {"": text}.
_Event = tuple[str, dict[str, str]]

_TRUE: Final = ("1", "true")
_PIECE_BYTES: Final = 1 << 16


class WorkbookPackage:
    """The parts of a zipped workbook, whatever letter case and slashes its writer used. book: the main part."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive
        self._names = {name.replace("\\", "/").lower(): name for name in archive.namelist()}
        self.book = self.links("").get("officeDocument", "xl/workbook.xml")

    def has(self, name: str) -> bool:
        return name.lower() in self._names

    def read(self, name: str) -> bytes:
        return self._archive.read(self._names[name.lower()]) if self.has(name) else b""

    def links(self, part: str) -> dict[str, str]:
        """The parts that it refers to, by the id of the link and by its type."""
        folder, name = posixpath.split(part)
        links = {}
        for element, link in self.events(posixpath.join(folder, "_rels", f"{name}.rels")):
            if element == "Relationship":
                path = posixpath.normpath(posixpath.join(folder, link["Target"])).lstrip("/")
                links[link["Id"]] = links[posixpath.basename(link["Type"])] = path if self.has(path) else link["Target"]
        return links

    def events(self, name: str) -> Iterator[_Event]:
        """Elements are named without their prefix. A part that is missing has none."""
        if not self.has(name):
            return
        events, parser = list[_Event](), expat.ParserCreate()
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
    links, book = package.links(package.book), list(package.events(package.book))
    styles = _xlsx_styles(package.events(links.get("styles", "xl/styles.xml")))
    # Libraries that cannot calculate store 0 for every formula, and leave the work to whoever opens the file.
    is_stale = any(name == "calcPr" and found.get("fullCalcOnLoad") in _TRUE for name, found in book)
    ids = [value for name, found in book if name == "sheet" for key, value in found.items() if key.endswith(":id")]
    return [_xlsx_sheet(package.events(links.get(each, "")), styles, is_stale=is_stale) for each in ids]


def _xlsx_styles(events: Iterator[_Event]) -> dict[int, CellStyle]:
    used, codes, struck, within = [], {}, [], ""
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
    display, row, column = SheetDisplay(), -1, -1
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
            row, column = int(found.get("r", row + 2)) - 1, -1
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
    """The text of each child of a cell, up to its end."""
    parts, child, depth = dict[str, str](), "", 0
    for name, found in events:
        if not name:
            if depth:
                parts[child] += found[""]
        elif name[0] != "/":
            child, depth = child if depth else name, depth + 1
            parts.setdefault(child, "")
        elif name == end and not depth:
            break
        else:
            depth -= 1
    return parts


def read_ods(package: WorkbookPackage) -> list[SheetDisplay]:
    looks, struck, style, events = list[SheetDisplay](), set[str](), "", package.events("content.xml")
    for name, found in events:
        if name == "style":
            style = found.get("style:name", "")
        elif name == "text-properties" and found.get("style:text-line-through-style", "none") != "none":
            struck.add(style)
        elif name == "table" and "table:name" in found:
            looks.append(_ods_sheet(events, struck))
    return looks


def _ods_sheet(events: Iterator[_Event], struck: set[str]) -> SheetDisplay:
    display, rows, columns, is_hidden, defaults = SheetDisplay(), range(0), range(0), False, dict[int, str]()
    for name, found in events:
        if name == "/table":
            break
        if name == "table-row":
            rows, columns = _following(rows, found.get("table:number-rows-repeated")), range(0)
            is_hidden = found.get("table:visibility", "visible") != "visible"
        elif name == "table-column":
            columns = _following(columns, found.get("table:number-columns-repeated"))
            defaults |= dict.fromkeys(columns, found.get("table:default-cell-style-name", ""))
            display.hidden_columns.update(columns if found.get("table:visibility", "visible") != "visible" else ())
        elif name in ("table-cell", "covered-table-cell"):
            columns = _following(columns, found.get("table:number-columns-repeated"))
            text = _parts(events, f"/{name}").get("p")
            # Empty cells are repeated to the end of the sheet.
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
