"""A program that reads a workbook on stdin and writes its visible sheets to stdout, as lines of JSON.

A sheet is its name, then [row number, cells] for each row that is not empty. A number is a list of its digits, so that
it can be told from text. workbook.py runs this file in a process of its own, because the library holds a sheet in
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
from decimal import Decimal
from typing import BinaryIO, Final

MEMORY_BYTES_MAX: Final = 448 * 2**20
CPU_S_MAX: Final = 60
# A spreadsheet keeps and shows so many digits. What a float has beyond them is noise.
_DIGITS: Final = 15
_ERROR: Final = re.compile(rb'(<(?:\w+:)?c [^<>]*\bt=)"e"')


def _cell(value: object) -> str | list[str]:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float):
        shown = f"{value:.{_DIGITS}G}"
        # A longer number has lost its last digits, and keeps the form that says so.
        return [shown if abs(value) >= 10**_DIGITS else f"{Decimal(shown):f}"]
    return value.isoformat() if isinstance(value, datetime.date) else str(value)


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
    for about in book.sheets_metadata:
        if about.typ != SheetTypeEnum.WorkSheet or about.visible != SheetVisibleEnum.Visible:
            continue
        sheet = book.get_sheet_by_name(about.name)
        if sheet.start is None:
            continue
        sys.stdout.write(json.dumps(about.name) + "\n")
        for number, row in enumerate(sheet.iter_rows(), 1):
            if row.count("") < len(row):
                sys.stdout.write(json.dumps([number, [""] * sheet.start[1] + list(map(_cell, row))]) + "\n")


if __name__ == "__main__":
    main()
