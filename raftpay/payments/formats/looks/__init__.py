"""How the sheets of a workbook are shown, which the library that reads their values does not tell. For cells.py."""

import zipfile
from typing import BinaryIO

from raftpay.payments.formats.looks import binary, markup
from raftpay.payments.formats.looks.sheet import SheetDisplay


def read_displays(file: BinaryIO) -> list[SheetDisplay]:
    """One for each sheet, in the order of the workbook."""
    file.seek(0)
    if file.read(2) != b"PK":
        file.seek(0)
        return binary.read_xls(file.read())
    with zipfile.ZipFile(file) as archive:
        package = markup.WorkbookPackage(archive)
        if package.has("content.xml"):
            return markup.read_ods(package)
        return binary.read_xlsb(package) if package.book.endswith(".bin") else markup.read_xlsx(package)
