"""A workbook (xlsx, xlsb, xls, ods) as a table. cells.py reads it, within limits, into a temporary file."""

import subprocess
import sys
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from typing import BinaryIO, Final

import msgspec

from raftpay.errors import ConfigError
from raftpay.payments.formats import cells
from raftpay.payments.formats.columns import find_header
from raftpay.payments.formats.records import Record
from raftpay.payments.formats.survey import Number
from raftpay.payments.formats.table import Table
from raftpay.payments.kept import Copy
from raftpay.payments.options import PayOptions

UNPACKED_BYTES_MAX: Final = 256 * 2**20

_ZIP: Final = b"PK\x03\x04"
_OLE: Final = b"\xd0\xcf\x11\xe0"
_ROW: Final = msgspec.json.Decoder(tuple[int, list[str | tuple[str]]])


def is_workbook(head: bytes) -> bool:
    return head.startswith((_ZIP, _OLE))


@dataclass(frozen=True, slots=True)
class _Sheet:
    """start: where its rows begin in the file."""

    file: BinaryIO
    start: int

    def __iter__(self) -> Iterator[Record]:
        position = self.start
        while self.file.seek(position) and (data := self.file.readline()).startswith(b"["):
            position += len(data)
            line, row = _ROW.decode(data)
            fields = [cell if isinstance(cell, str) else Number(cell[0]) for cell in row]
            if "".join(fields).strip():
                yield Record(line, fields)


def open_workbook(copy: Copy, options: PayOptions) -> Table:
    """The one sheet that has a table. Raises ConfigError."""
    sheets, wanted = _sheets(copy, str(options.path)), options.layout.sheet
    if wanted and wanted not in sheets:
        raise ConfigError(f"{options.path} has no sheet {wanted!r} with cells; it has {', '.join(map(repr, sheets))}")
    names = [wanted] if wanted else [name for name, sheet in sheets.items() if find_header([sheet], options).is_likely]
    if len(names) > 1:
        raise ConfigError(
            f"{options.path} has tables in the sheets {', '.join(map(repr, names))}: name one with --sheet"
        )
    if not sheets:
        raise ConfigError(f"{options.path} is empty: no visible sheet has a cell")
    name = names[0] if names else next(iter(sheets))
    table = Table(copy, options, [sheets[name]])
    table.understood.insert(0, f"workbook, sheet {name!r}" + (f" of {len(sheets)}" if len(sheets) > 1 else ""))
    return table


def _sheets(copy: Copy, name: str) -> dict[str, _Sheet]:
    size = _unpacked_size(copy, name)
    if size > UNPACKED_BYTES_MAX:
        raise ConfigError(
            f"{name} has {size:,} bytes when unpacked, and a workbook may have {UNPACKED_BYTES_MAX >> 20} MiB: "
            "save it as CSV"
        )
    rows = copy.scratch()
    done = subprocess.run(
        [sys.executable, "-P", cells.__file__], stdin=copy.file, stdout=rows, stderr=subprocess.PIPE, check=False
    )
    if done.returncode:
        cause = done.stderr.decode(errors="replace").strip().rpartition("\n")[2][:200]
        if done.returncode < 0 or "MemoryError" in cause:
            cause = f"it needs more than {cells.MEMORY_BYTES_MAX >> 20} MiB of memory or {cells.CPU_S_MAX} s"
        raise ConfigError(f"{name} cannot be read as a workbook ({cause}): save it as CSV, or without a password")
    rows.seek(0)
    return {msgspec.json.decode(line): _Sheet(rows, rows.tell()) for line in rows if line.startswith(b'"')}


def _unpacked_size(copy: Copy, name: str) -> int:
    """As the file declares it. If that is a lie, the limits of cells.py apply."""
    if copy.size > UNPACKED_BYTES_MAX or copy.file.read(len(_ZIP)) != _ZIP:
        return copy.size
    try:
        with zipfile.ZipFile(copy.file) as archive:
            return sum(member.file_size for member in archive.infolist())
    except (zipfile.BadZipFile, ValueError, NotImplementedError, OSError) as error:
        raise ConfigError(f"{name} starts like a workbook, but is damaged or truncated: {error}") from error
