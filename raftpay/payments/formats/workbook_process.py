"""A program that reads a workbook on stdin and writes its sheets to stdout, as lines of JSON.

A sheet is an object, then [row number, is hidden, cells] for each row that is not empty. A cell is its text, or else
[is a number, held, shown, flaw]. workbook.py runs this in a process of its own, because the library holds a sheet in
memory as a rectangle: two cells in opposite corners would take all memory, and end the process that reads them.
"""

import contextlib
import datetime
import io
import json
import re
import resource
import sys
import zipfile
from collections.abc import Iterable, Sequence
from decimal import Decimal
from itertools import zip_longest
from typing import BinaryIO, Final

from raftpay.payments.formats.cell_display import ERROR, UNCALCULATED, SheetDisplay
from raftpay.payments.formats.workbook_styles import read_displays

MEMORY_BYTES_MAX: Final = 448 * 2**20
CPU_S_MAX: Final = 60
# A spreadsheet keeps and shows so many digits. What a float has beyond them is noise.
_DIGITS: Final = 15
_ERROR: Final = re.compile(rb'(<(?:\w+:)?c [^<>]*\bt=)"e"')


def _cell(value: object, display: SheetDisplay, row: int, column: int, flaw: str) -> str | tuple[bool, str, str, str]:
    if isinstance(value, bool):
        value = str(value).lower()
    if isinstance(value, int | float):
        held = f"{value:.{_DIGITS}G}"
        if not abs(value) < 10**_DIGITS:
            # A longer number has lost its last digits, and keeps the form that says so.
            return True, held, held, flaw
        held = f"{Decimal(held):f}"
        return True, held, display.shown(row, column, held), flaw
    text = value.isoformat() if isinstance(value, datetime.date) else str(value)
    return (False, text, text, flaw) if flaw else text


def _write_rows(rows: Iterable[Sequence[object]], first_column: int, display: SheetDisplay) -> None:
    """To the library, a formula without a result is an empty cell, which may lie outside of its rectangle."""
    for number, (found, _) in enumerate(zip_longest(rows, range(max(display.flaws, default=-1) + 1))):
        row, flaws = found or (), display.flaws.get(number, {})
        if row.count("") < len(row) or {ERROR, UNCALCULATED} & set(flaws.values()):
            row = [*[""] * first_column, *row, *[""] * (max(flaws, default=0) + 1 - first_column - len(row))]
            cells = [_cell(value, display, number, at, flaws.get(at, "")) for at, value in enumerate(row)]
            sys.stdout.write(json.dumps([number + 1, number in display.hidden_rows, cells]) + "\n")


def _with_errors_as_text(file: BinaryIO) -> BinaryIO:
    """The library reads a cell with #N/A as empty, which would be no overdraft limit, or no hold."""
    if zipfile.is_zipfile(file):
        with zipfile.ZipFile(file) as archive:
            sheets = [name for name in archive.namelist() if name.startswith("xl/worksheets/")]
            if any(b't="e"' in archive.read(name) for name in sheets):
                file = io.BytesIO()
                with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as changed:
                    for name in dict.fromkeys(archive.namelist()):
                        data = archive.read(name)
                        changed.writestr(name, _ERROR.sub(rb'\1"str"', data) if name in sheets else data)
    file.seek(0)
    return file


def main() -> None:
    from python_calamine import CalamineWorkbook, SheetTypeEnum, SheetVisibleEnum  # noqa: PLC0415 - only in this process

    limits = {resource.RLIMIT_AS: MEMORY_BYTES_MAX, resource.RLIMIT_CPU: CPU_S_MAX, resource.RLIMIT_CORE: 0}
    for limit, most in limits.items():
        # A lower limit may be in force already.
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(limit, (most, most))
    book = CalamineWorkbook.from_filelike(_with_errors_as_text(sys.stdin.buffer))
    for about, display in zip(book.sheets_metadata, read_displays(sys.stdin.buffer), strict=True):
        if about.typ != SheetTypeEnum.WorkSheet:
            continue
        if about.visible != SheetVisibleEnum.Visible:
            sys.stdout.write(json.dumps({"name": about.name, "is_hidden": True}) + "\n")
        elif (sheet := book.get_sheet_by_name(about.name)).start is not None:
            sys.stdout.write(json.dumps({"name": about.name, "hidden_columns": list(display.hidden_columns)}) + "\n")
            _write_rows(sheet.iter_rows(), sheet.start[1], display)


if __name__ == "__main__":
    main()
