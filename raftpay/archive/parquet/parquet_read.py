"""Reads the files that parquet_file.py writes, several times as fast as DuckDB, which makes an object of each text.
That sets the pace at which a node takes in the history of its peers, and rebuilds its index.

It needs the compiled module, and knows no other kind of Parquet. The caller compares the rows with their digest.
"""

from array import array
from typing import Final

import numpy as np

from raftpay import native, zstd
from raftpay.archive.columns import Ints, TableColumns, TableSchema
from raftpay.archive.parquet.parquet_file import AUTHOR, MAGIC
from raftpay.archive.parquet.thrift import Fields, ThriftReader
from raftpay.ledger.row import new_texts

# What arbitrary bytes can make the code here raise.
DECODE_ERRORS: Final = (
    ValueError,
    LookupError,
    TypeError,
    AttributeError,
    OverflowError,
    RecursionError,
    zstd.ZstdError,
)
_LENGTH_BYTES: Final = 4


def own_footer(data: bytes) -> Fields | None:
    """The metadata of the file; None unless it was written by parquet_file.py, and they are intact."""
    end = len(data) - len(MAGIC) - _LENGTH_BYTES
    if not (native.IS_COMPILED and data.startswith(MAGIC) and data.endswith(MAGIC)):
        return None
    try:
        footer = ThriftReader(data, end - int.from_bytes(data[end : end + _LENGTH_BYTES], "little")).struct()
    except DECODE_ERRORS:
        return None
    return footer if footer.get(6) == AUTHOR else None


def metadata_of(footer: Fields) -> dict[str, str]:
    return {pair[1].decode(): pair[2].decode() for pair in footer[5]}


def columns_of(data: bytes, footer: Fields, table: TableSchema, rows: range) -> TableColumns:
    """Raises one of ERRORS unless the file has these rows."""
    if [column[4].decode() for column in footer[2][1:]] != ["row", *table.texts, *table.numbers]:
        raise ValueError("it has other columns")
    texts = {name: new_texts() for name in table.texts}
    numbers = {name: np.empty(len(rows), dtype) for name, dtype in {"row": "<i8", **table.numbers}.items()}
    done = 0
    for group in footer[4]:
        count = group[3]
        if not 0 < count <= len(rows) - done:
            raise ValueError("it has more rows")
        for name, chunk in zip(("row", *texts, *table.numbers), group[1], strict=True):
            reader = ThriftReader(data, chunk[3][9])
            size = reader.struct()[3]
            page = data[reader.at : reader.at + size]
            if name in texts:
                _add_texts(texts[name], zstd.decompress(page), count)
            elif numbers[name].dtype == np.int64:
                _unpack(page, numbers[name][done : done + count])
            else:
                _unpack(page, cells := np.empty(count, np.int64))
                numbers[name][done : done + count] = cells  # Sums of 32 bits wrap around.
        done += count
    if done != len(rows) or not np.array_equal(numbers.pop("row"), np.arange(rows.start, rows.stop)):
        raise ValueError(f"it does not have the rows {rows.start} to {rows.stop - 1} in order")
    return TableColumns(table, rows.start, texts, numbers)


def _unpack(page: bytes, cells: Ints) -> int:
    """Fills the cells with the numbers at the start of the page. Returns where they end."""
    reader = ThriftReader(page, 0)
    if (reader.varint(), reader.varint(), reader.varint()) != (128, 4, len(cells)):
        raise ValueError("a page has other blocks than expected")
    cells[0] = reader.zigzag()
    return native.sealing.unpack_deltas(page, reader.at, cells)


def _add_texts(texts: list[str], page: bytes, count: int) -> None:
    start = _unpack(page, lengths := np.empty(count, np.int64))
    assert isinstance(texts, native.Texts)
    texts.extend_utf8(page[start:], array("q", np.cumsum(lengths).tobytes()))
