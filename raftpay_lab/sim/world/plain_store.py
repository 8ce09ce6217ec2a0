"""A stand-in for the Parquet store, a hundred times faster, for simulations and tests that are not about Parquet."""

import msgspec
import numpy as np
from crc32c import crc32c

from raftpay.errors import CorruptionError
from raftpay.history.columns import TableColumns
from raftpay.history.parquet.store import ExpectedRows


class _File(msgspec.Struct, frozen=True, array_like=True):
    about: dict[str, str]
    first: int
    texts: dict[str, list[str]]
    numbers: dict[str, bytes]
    padding: bytes


class PlainStore:
    """A `TableStore` that encodes a segment's columns as msgpack with a crc.

    Stores with different `padding_bytes` write the same rows in other bytes, as different compression libraries do.
    """

    def __init__(self, padding_bytes: int = 0) -> None:
        self._padding = bytes(padding_bytes)

    def encode(self, columns: TableColumns, about: dict[str, str]) -> bytes:
        numbers = {name: column.tobytes() for name, column in columns.numbers.items()}
        texts = {name: list(column) for name, column in columns.texts.items()}
        body = msgspec.msgpack.encode(_File(about, columns.first, texts, numbers, self._padding))
        return crc32c(body).to_bytes(4, "little") + body

    def about(self, name: str, data: bytes) -> dict[str, str]:
        return _read(name, data).about

    def decode(self, name: str, data: bytes, rows: ExpectedRows) -> TableColumns:
        file = _read(name, data)
        table = rows.table
        numbers = {number: np.frombuffer(file.numbers[number], dtype) for number, dtype in table.numbers.items()}
        found = TableColumns(table, file.first, file.texts, numbers)
        if (found.first, len(found)) != (rows.first, rows.count):
            raise CorruptionError(f"{name}: has {len(found)} rows from {found.first} on, expected {rows}", files=[name])
        return found

    def rest(self) -> None:
        """Do nothing, because this store holds no resources."""


def have_same_rows(one: bytes, other: bytes) -> bool:
    """Return whether both files are intact, and differ at most in their padding."""
    try:
        first, second = (msgspec.structs.replace(_read("", data), padding=b"") for data in (one, other))
    except CorruptionError:
        return False
    return first == second


def _read(name: str, data: bytes) -> _File:
    if len(data) < 4 or crc32c(data[4:]) != int.from_bytes(data[:4], "little"):
        raise CorruptionError(f"{name}: the crc is wrong", files=[name])
    return msgspec.msgpack.decode(data[4:], type=_File)
