"""Segment files: written by codec.py, read by codec.py or else by DuckDB, which also wrote those of
the first releases. sql.py has the rest of what DuckDB is used for.

DuckDB wants a path, while the disk seam gives bytes; an in-memory file (memfd) is both, or on macOS a temporary file.
DuckDB is loaded on first use, because it takes some 50 MB and a third of a second. It runs on one thread off the event
loop, mostly without holding the interpreter.
"""

# ruff: noqa: S608  (only column names, numbers and quoted texts of our own are put into SQL here)

import ctypes
import os
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from raftpay.errors import CorruptionError
from raftpay.history.columns import PIECE_ROWS, Numbers, TableColumns, TableSchema
from raftpay.history.parquet import codec
from raftpay.history.parquet.codec import ROW_GROUP_ROWS, parquet_file
from raftpay.ledger.row import new_texts

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

_MEMORY_MAX: Final = "512MB"
_MFD_CLOEXEC: Final = 1
SQL_TYPES: Final = {"<i8": "BIGINT", "<i4": "INTEGER", "<u4": "UINTEGER", "<u2": "USMALLINT"}


@dataclass(frozen=True, slots=True)
class ExpectedRows:
    """Which rows a file has."""

    table: TableSchema
    first: int
    count: int


class TableStore(Protocol):
    """Makes files from columns and reads them: ParquetStore, or a simpler one in the simulator.

    data: the bytes of a file. name: the file's, for messages. Reading raises CorruptionError for any other kind of
        file.
    """

    def encode(self, columns: TableColumns, about: dict[str, str]) -> bytes:
        """Returns a file. columns: at least one row. about: the metadata to put into it."""

    def about(self, name: str, data: bytes) -> dict[str, str]:
        """The metadata of the file."""

    def decode(self, name: str, data: bytes, rows: ExpectedRows) -> TableColumns:
        """The rows of the file, which must be `rows`, in order."""

    def rest(self) -> None:
        """Free resources; the store will not be used for a while."""


class ParquetStore:
    """DuckDB, in memory and on one thread. Calls from several threads wait for each other."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._opened: DuckDBPyConnection | None = None

    def _connection(self) -> "DuckDBPyConnection":
        if self._opened is None:
            # No temporary folder for what exceeds memory: nothing here is larger than a segment.
            self._opened = import_module("duckdb").connect(
                ":memory:",
                config={
                    "threads": 1,
                    "memory_limit": _MEMORY_MAX,
                    "temp_directory": "",
                    "autoinstall_known_extensions": False,
                    "autoload_known_extensions": False,
                },
            )
        assert self._opened is not None
        return self._opened

    def encode(self, columns: TableColumns, about: dict[str, str]) -> bytes:
        return parquet_file(columns, about)

    def about(self, name: str, data: bytes) -> dict[str, str]:
        if (footer := codec.own_footer(data)) is not None:
            with suppress(*codec.DECODE_ERRORS):
                return codec.metadata_of(footer)
        with self._reading(name, data) as (connection, path):
            query = f"SELECT decode(key), decode(value) FROM parquet_kv_metadata({quoted(path)})"
            return dict(connection.execute(query).fetchall())

    def decode(self, name: str, data: bytes, rows: ExpectedRows) -> TableColumns:
        table, end = rows.table, rows.first + rows.count
        if (footer := codec.own_footer(data)) is not None:
            try:
                return codec.columns_of(data, footer, table, range(rows.first, end))
            except codec.DECODE_ERRORS as error:
                raise CorruptionError(f"{name}: not readable as part of a segment: {error!r}") from error
        texts: dict[str, list[str]] = {text: new_texts() for text in table.texts}
        with self._reading(name, data) as (connection, path):

            def fetched(names: Iterable[str], span: range) -> dict[str, Numbers]:
                where = f"row >= {span.start} AND row < {span.stop}"
                query = f"SELECT {', '.join(('row', *names))} FROM read_parquet({quoted(path)}) WHERE {where}"
                return _checked(name, connection.execute(query).fetchnumpy(), span)

            found = fetched(table.numbers, range(rows.first, end))
            # Making texts holds the interpreter.
            for start in range(rows.first, end, ROW_GROUP_ROWS):
                some = fetched(table.texts, range(start, min(start + ROW_GROUP_ROWS, end)))
                for text in table.texts:
                    texts[text].extend(some[text].tolist())
        numbers = {number: np.asarray(found[number], dtype) for number, dtype in table.numbers.items()}
        return TableColumns(table, rows.first, texts, numbers)

    def rest(self) -> None:
        """Close the connection: after reading a segment it holds 50 MB, and opening another takes 12 ms."""
        with self._lock:
            if self._opened is None:
                return
            self._opened.close()
            self._opened = None
        _give_back_memory()

    @contextmanager
    def _reading(self, name: str, data: bytes) -> Iterator[tuple["DuckDBPyConnection", str]]:
        """The connection, and a path to the data."""
        with memory_file(data) as path, self._lock:
            try:
                yield self._connection(), path
            except import_module("duckdb").Error as error:
                raise CorruptionError(f"{name}: not readable as part of a segment: {error}") from error


def _give_back_memory() -> None:
    """Return freed memory to the system. glibc would keep most of it, a quarter of what a node uses."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


@contextmanager
def memory_file(data: bytes) -> Iterator[str]:
    """A file with these bytes, in memory if the system allows it: a path for this process."""
    # Not os.memfd_create, which a Python lacks that was built for old systems, as conda's is.
    memfd_create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if memfd_create is None or not os.path.isdir("/proc/self/fd"):
        with tempfile.NamedTemporaryFile(prefix="raftpay-segment-") as file:
            file.write(data)
            file.flush()
            yield file.name
        return
    descriptor = memfd_create(b"segment", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        view = memoryview(data)
        while view:
            view = view[os.write(descriptor, view) :]
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def _checked(name: str, found: dict[str, Numbers], span: range) -> dict[str, Numbers]:
    if not np.array_equal(found["row"], np.arange(span.start, span.stop)):
        raise CorruptionError(f"{name}: does not have the rows {span.start} to {span.stop - 1} in order")
    for column, cells in found.items():
        if isinstance(cells, np.ma.MaskedArray) and cells.mask.any():
            raise CorruptionError(f"{name}: column {column} has a row without a value")
    return found


def rows_of(columns: TableColumns) -> dict[str, Numbers]:
    """The columns as DuckDB reads them, preceded by the row numbers."""
    return {
        "row": np.arange(columns.first, columns.last, dtype=np.int64),
        **{name: _objects(columns.texts[name]) for name in columns.table.texts},
        **{name: columns.numbers[name] for name in columns.table.numbers},
    }


def column_types(table: TableSchema) -> dict[str, str]:
    """The types of the columns in SQL and in the files, in order."""
    return dict.fromkeys(table.texts, "VARCHAR") | {name: SQL_TYPES[dtype] for name, dtype in table.numbers.items()}


def _objects(texts: list[str]) -> NDArray[np.object_]:
    """The texts as an array for DuckDB, built in pieces so that the interpreter is never held for long."""
    made = np.empty(len(texts), np.object_)
    for first in range(0, len(texts), PIECE_ROWS):
        made[first : first + PIECE_ROWS] = texts[first : first + PIECE_ROWS]
    return made


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
