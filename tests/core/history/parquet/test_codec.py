"""Parquet files as DuckDB finds them: every value, its type, and what lets a query skip row groups."""

import os
import tempfile
from pathlib import Path
from random import Random
from typing import Any

import duckdb
import numpy as np
import pytest

from raftpay.core.history.columns import Numbers, TableColumns, segment_of, tables_of
from raftpay.core.history.parquet.codec import ROW_GROUP_ROWS, parquet_file
from raftpay.core.history.parquet.store import ExpectedRows, memory_file
from raftpay.core.ledger.row import joined_texts
from raftpay.errors import CorruptionError
from tests.core.history.histories import STORE, HistoryMaker

pytestmark = pytest.mark.medium

TRANSFERS = tables_of(1)[0]
ROWS = 2 * ROW_GROUP_ROWS + 77
REFERENCES = ("", "", "rent", "Grüße\n\0", "🪙" * 140)


def numbers(dtype: str, bits: int, dice: np.random.Generator) -> Numbers:
    """Numbers with up to so many bits, of either sign if the type has one, with jumps from one end to the other."""
    limits, drawn = np.iinfo(dtype), dice.integers(0, 2**64, ROWS, np.uint64, endpoint=False)
    found = (drawn >> np.uint64(64 - bits)).astype(dtype) if bits else np.zeros(ROWS, dtype)
    if bits >= limits.bits - 1:
        found[:4] = limits.max, limits.min, limits.min, limits.max
    return found


def columns_of(seed: int) -> TableColumns:
    dice, words = np.random.default_rng(seed), Random(seed)
    widths = {name: words.randrange(8 * np.dtype(dtype).itemsize + 1) for name, dtype in TRANSFERS.numbers.items()}
    widths |= {"debit": 32, "code": 16, "amount": 64, "link": 0, "timestamp": 1}
    texts = {
        "id": joined_texts([[f"{words.getrandbits(40):x}-{row}" for row in range(ROWS)]]),
        "reference": joined_texts([words.choices(REFERENCES, k=ROWS)]),
    }
    cells = {name: numbers(dtype, widths[name], dice) for name, dtype in TRANSFERS.numbers.items()}
    return TableColumns(TRANSFERS, 2**40, texts, cells)


@pytest.fixture
def columns(tmp_path: Path) -> TableColumns:
    found = columns_of(1)
    (tmp_path / "rows.parquet").write_bytes(parquet_file(found, {"said": "it's so"}))
    return found


def query(folder: Path, text: str) -> list[tuple[Any, ...]]:
    return duckdb.connect(":memory:").execute(text.replace("FILE", f"'{folder}/rows.parquet'")).fetchall()


def test_duckdb_reads_every_value(tmp_path: Path, columns: TableColumns) -> None:
    found = list(zip(*query(tmp_path, "SELECT * FROM read_parquet(FILE)"), strict=True))

    assert found[0] == tuple(range(columns.first, columns.last))
    assert [list(texts) for texts in found[1:3]] == [columns.texts[name][:] for name in TRANSFERS.texts]
    for name, cells in zip(TRANSFERS.numbers, found[3:], strict=True):
        assert list(cells) == columns.numbers[name].tolist(), name


def test_the_store_reads_every_value(tmp_path: Path, columns: TableColumns) -> None:
    data = (tmp_path / "rows.parquet").read_bytes()

    found = STORE.decode("a file", data, ExpectedRows(TRANSFERS, columns.first, ROWS))

    assert STORE.about("a file", data) == {"said": "it's so"}
    assert found.texts == columns.texts
    assert all(np.array_equal(found.numbers[name], cells) for name, cells in columns.numbers.items())


def test_a_changed_byte_gives_rows_or_is_called_corrupt() -> None:
    """Other rows are found out by their digest."""
    columns, dice, refused = segment_of(HistoryMaker(Random(1)).segment(150)).transfers, Random(2), 0
    data = parquet_file(columns, {"said": "so"})
    for _ in range(300):
        changed = bytearray(data)
        changed[dice.randrange(len(data))] = dice.choice((0, 255, dice.randrange(256)))
        try:
            assert len(STORE.decode("a file", bytes(changed), ExpectedRows(TRANSFERS, 0, 150))) == 150
        except CorruptionError:
            refused += 1

    assert refused


@pytest.mark.parametrize(
    ("written", "flipped"),
    [(b"\x18\x02id%\x00", b"\x18\x02id$\x00"), (b"\x18\x02id%\x00", b"\x18\x02Id%\x00")],
    ids=["type", "name"],
)
def test_duckdb_calls_a_column_of_another_type_or_name_corrupt(
    monkeypatch: pytest.MonkeyPatch, written: bytes, flipped: bytes
) -> None:
    monkeypatch.setattr("raftpay.core.history.parquet.codec.own_footer", lambda _: None)
    columns = segment_of(HistoryMaker(Random(1)).segment(10)).transfers
    data = parquet_file(columns, {"said": "so"}).replace(written, flipped)

    with pytest.raises(CorruptionError, match=r"^file: .*column"):
        STORE.decode("file", data, ExpectedRows(columns.table, columns.first, len(columns)))


def test_the_columns_have_the_types_of_the_table(tmp_path: Path, columns: TableColumns) -> None:
    types = {name: kind for name, kind, *_ in query(tmp_path, "DESCRIBE SELECT * FROM read_parquet(FILE)")}

    assert list(types) == ["row", *columns.texts, *columns.numbers]
    assert [types[name] for name in ("row", "id", "debit", "code", "amount")] == [
        "BIGINT",
        "VARCHAR",
        "UINTEGER",
        "USMALLINT",
        "BIGINT",
    ]


def test_each_row_group_has_the_least_and_the_greatest_value_of_each_column(
    tmp_path: Path, columns: TableColumns
) -> None:
    found = query(
        tmp_path,
        "SELECT path_in_schema, row_group_id, stats_min_value, stats_max_value, stats_null_count "
        "FROM parquet_metadata(FILE) WHERE path_in_schema != 'row'",
    )

    assert len(found) == 3 * (len(TRANSFERS.texts) + len(TRANSFERS.numbers))
    for name, group, least, greatest, nulls in found:
        rows = slice(group * ROW_GROUP_ROWS, (group + 1) * ROW_GROUP_ROWS)
        cells = columns.texts[name][rows] if name in columns.texts else columns.numbers[name][rows].tolist()
        assert (least, greatest, nulls) == (str(min(cells)), str(max(cells)), 0), name


def test_the_metadata_are_what_the_format_asks_of_a_writer(tmp_path: Path, columns: TableColumns) -> None:
    meanings = dict(query(tmp_path, "SELECT name, logical_type FROM parquet_schema(FILE)"))
    ((author, version),) = query(tmp_path, "SELECT created_by, format_version FROM parquet_file_metadata(FILE)")

    assert meanings["id"] == "StringType()"
    assert all(meanings[name].startswith("IntType(") and "isSigned=0" in meanings[name] for name in ("debit", "code"))
    assert (author.split()[:2], version) == (["raftpay", "version"], 1)
    assert query(tmp_path, "SELECT DISTINCT coalesce(file_offset, 0) FROM parquet_metadata(FILE)") == [(0,)]


@pytest.mark.fast
def test_without_proc_duckdb_gets_a_temporary_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux may have no /proc, as in a chroot."""
    is_folder = os.path.isdir
    monkeypatch.setattr(os.path, "isdir", lambda path: not str(path).startswith("/proc") and is_folder(path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    with memory_file(b"content") as path:
        assert (Path(path).parent, Path(path).read_bytes()) == (tmp_path, b"content")

    assert not [*tmp_path.iterdir()]
