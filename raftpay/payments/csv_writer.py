"""The one writer of CSV files. Users' text stays text in a spreadsheet, and `unescape_cell` gives it back unchanged.

A spreadsheet runs a cell that starts with = + - or @ as a formula, also after blanks. Such a cell gets a leading
apostrophe, the spreadsheets' own mark for text. Control characters could end a row or drive a terminal: a cell that has
any gets the apostrophe too, and each is written as its picture, such as ␊ for a line feed.
"""

import csv
import re
from collections.abc import Iterable
from typing import Final, TextIO

# How a spreadsheet saves a number that it has rounded. `pay` takes that for damage, unless it is marked as text.
SCIENTIFIC: Final = re.compile(r" *[0-9](?:[.,][0-9]+)?[Ee]\+[0-9]{2,3} *")

_CONTROLS: Final = "\x00-\x1f\x7f-\x9f"
# Unicode has pictures only for the first 33 control characters. The others follow the escape, as does a real picture.
_ESCAPE: Final = "\u2426"
_PICTURES: Final = "\u2400-\u2426"
_SIGNS: Final = "=+\\-@\uff1d\uff0b\uff0d\uff20"
_RISKY: Final = re.compile(rf"\A'*\s*[{_SIGNS}]|[{_CONTROLS}]|\A'.*[{_PICTURES}]|\A'*{SCIENTIFIC.pattern}\Z", re.DOTALL)
_HIDDEN: Final = re.compile(f"[{_CONTROLS}{_PICTURES}]")
_SHOWN: Final = re.compile(f"{_ESCAPE}[0-9a-f]{{4}}|[\u2400-\u241f]")
_NUMBER: Final = re.compile(r"-[0-9]+(\.[0-9]+)?")
# Where the list separator is a semicolon, a spreadsheet starts a new cell after one, whatever the quotes say.
_AFTER_SEMICOLON: Final = re.compile(rf";(?=[\s\"]*[{_SIGNS}])")


def escape_cell(cell: str) -> str:
    """The cell as it is written. A negative number is no formula, and stays a number."""
    if not (_RISKY.search(cell) or _AFTER_SEMICOLON.search(cell)) or _NUMBER.fullmatch(cell):
        return cell
    return "'" + _AFTER_SEMICOLON.sub(f"{_ESCAPE}003b", _HIDDEN.sub(_picture, cell))


def unescape_cell(cell: str) -> str:
    """The reverse of `escape_cell`. A cell that `escape_cell` cannot have written, such as 't Hooft, is returned as it is."""
    if not cell.startswith("'"):
        return cell
    meant = _SHOWN.sub(_character, cell[1:])
    return meant if escape_cell(meant) == cell else cell


def _picture(found: re.Match[str]) -> str:
    number = ord(found[0])
    return chr(0x2400 + number) if number < 0x20 else f"{_ESCAPE}{number:04x}"


def _character(found: re.Match[str]) -> str:
    return chr(int(found[0][1:], 16) if found[0][0] == _ESCAPE else ord(found[0]) - 0x2400)


class CsvWriter:
    """As `csv.writer`, for a file opened with newline="". None is an empty cell."""

    def __init__(self, file: TextIO, *, line_end: str = "\r\n") -> None:
        self._writer = csv.writer(file, lineterminator=line_end)

    def writerow(self, cells: Iterable[object]) -> None:
        self._writer.writerow([escape_cell(cell) if isinstance(cell, str) else cell for cell in cells])

    def writerows(self, rows: Iterable[Iterable[object]]) -> None:
        for cells in rows:
            self.writerow(cells)
