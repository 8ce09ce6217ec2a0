"""Runs read-only SQL queries over the ledger's whole history, on disk and in memory, for `raftpay sql`.

DuckDB reads the segments' Parquet files in place. That is safe beside a running node, because these files never change.
DuckDB is denied all other files and the network.

It could still overwrite the Parquet files, for instance by a COPY inside a WITH. So each query's syntax tree is checked
first, and may contain only the kinds of node and the table functions listed here.
"""

# ruff: noqa: S608  (only names of columns and of our own files are put into SQL here, and all of it only reads)

import json
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftpay.analytics.sql_times import in_utc
from raftpay.analytics.sql_views import VIEWS, segments_view, views
from raftpay.errors import CorruptionError, QueryError
from raftpay.history.chain import Manifest
from raftpay.history.columns import TABLES, SegmentColumns
from raftpay.history.parquet.store import column_types, quoted, rows_of

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

DAMAGE_ADVICE: Final = (
    "`raftpay check --deep` shows what is corrupt. A running node repairs it with its next scrub; "
    "until then, ask another node"
)
_HINT: Final = f"\nThere are {', '.join(VIEWS)}; `DESCRIBE transfers` names columns"
_MEMORY_MAX: Final = "2GB"
_FETCHED_ROWS: Final = 1024
_INTERRUPTED_EVERY_S: Final = 0.05

# A query may contain only these kinds of syntax node, and may call only these table functions.
_NODES: Final = ("SELECT_NODE", "SET_OPERATION_NODE", "RECURSIVE_CTE_NODE", "CTE_NODE")
_TABLE_FUNCTIONS: Final = ("range", "generate_series", "unnest", "repeat")

Value = Any
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class SqlResult:
    """The result of an SQL query: the column names, and an iterator that fetches the rows on demand."""

    columns: list[str]
    rows: Iterator[tuple[Value, ...]]


def run_sql(root: Path, manifests: Sequence[Manifest], query: str, recent: Sequence[SegmentColumns] = ()) -> SqlResult:
    """Run an SQL query over the sealed segments in the data directory `root` and the `recent` rows in memory.

    Raises QueryError if the query cannot be answered; the message has DuckDB's report, or says what is allowed. Raises
    CorruptionError if a segment's file cannot be read.
    """
    duckdb = import_module("duckdb")
    connection: DuckDBPyConnection = duckdb.connect(
        ":memory:", config={"memory_limit": _MEMORY_MAX, "temp_directory": "", "autoinstall_known_extensions": False}
    )
    files = [str(root / name) for manifest in manifests for name in manifest.file_names]
    try:
        configure_connection(connection)
        # Restrict DuckDB to these files, and lock that setting. This must happen before the query is parsed, because
        # DuckDB 1.4.0 reads files while it parses IMPORT DATABASE.
        connection.execute(f"SET allowed_paths = [{', '.join(map(quoted, files))}]")
        connection.execute("SET enable_external_access = false")
        connection.execute("SET lock_configuration = true")
        tree = _parsed(connection, query)
        load_recent(connection, recent)
        # `in_utc` needs the query's plan as JSON, which DuckDB 2.0 cannot give for Parquet scans. So the views are
        # first created without the files, and are replaced afterwards. The column types are the same either way.
        for view in (*views(root, ()), segments_view(manifests)):
            connection.execute(view)
        exact = _interruptible(connection, lambda: in_utc(connection, query, tree))
        for view in views(root, manifests):
            connection.execute(view)
        return _interruptible(connection, lambda: _answer(connection, exact, files))
    except duckdb.Error as error:
        raise _explained(error, files, _HINT) from error


def _parsed(connection: "DuckDBPyConnection", query: str) -> dict[str, Value]:
    """Return DuckDB's syntax tree of the query. Raises QueryError unless the query is a single read-only SELECT."""
    found = ", ".join(statement.type.name for statement in connection.extract_statements(query))
    if found != "SELECT":
        raise QueryError(f"expected one SELECT, found {found or 'nothing'}: history is read-only")
    tree: dict[str, Value] = json.loads(
        connection.execute("SELECT json_serialize_sql(?::VARCHAR)", [query]).fetchall()[0][0]
    )
    _check_only_reads(tree)
    return tree


def _answer(connection: "DuckDBPyConnection", query: str, files: Sequence[str]) -> SqlResult:
    error, relation = import_module("duckdb").Error, connection.sql(query)
    zoned = [str(kind) == "TIMESTAMP WITH TIME ZONE" for kind in relation.types]
    if not any(zoned):
        cursor = connection.execute(query)
        return SqlResult(_distinct([column[0] for column in cursor.description]), _rows(cursor, error, files))
    # DuckDB 1.4 needs the package pytz to return times with a zone. So fetch them without one, and add UTC in Python.
    columns = (f"#{place}::TIMESTAMP" if is_zoned else f"#{place}" for place, is_zoned in enumerate(zoned, 1))
    cursor = connection.execute(relation.project(", ".join(columns)).sql_query())
    rows = (
        tuple(_as_utc(cell) if is_zoned else cell for cell, is_zoned in zip(row, zoned, strict=True))
        for row in _rows(cursor, error, files)
    )
    return SqlResult(_distinct(relation.columns), rows)


def _as_utc(cell: Value) -> Value:
    return cell.replace(tzinfo=UTC) if isinstance(cell, datetime) else cell


def configure_connection(connection: "DuckDBPyConnection", *also_off: str) -> None:
    """Make DuckDB's results independent of this machine's time zone, and turn off an optimizer that has a bug.

    In DuckDB 2.0.1, the optimizer `common_subplan` can add up the postings of all accounts under a single account.
    `also_off` names further optimizers to turn off.
    """
    connection.execute("SET TimeZone = 'UTC'")
    connection.execute("SET Calendar = 'gregorian'")
    known = connection.execute("SELECT name FROM duckdb_optimizers()").fetchall()
    wrong = ",".join(name for name in ("common_subplan", *also_off) if (name,) in known)
    connection.execute(f"SET disabled_optimizers = {quoted(wrong)}")


def load_recent(connection: "DuckDBPyConnection", recent: Sequence[SegmentColumns]) -> None:
    """Create the DuckDB tables `recent_…`, and fill them with the segments `recent`, which exist only in memory."""
    for table in TABLES:
        columns = ", ".join(("row BIGINT", *(f"{name} {kind}" for name, kind in column_types(table).items())))
        connection.execute(f"CREATE TABLE recent_{table.name} ({columns})")
        for segment in recent:
            connection.register("rows_to_load", rows_of(segment.tables[table.name]))
            connection.execute(f"INSERT INTO recent_{table.name} BY NAME SELECT * FROM rows_to_load")
            connection.unregister("rows_to_load")


def _interruptible(connection: "DuckDBPyConnection", work: Callable[[], Result]) -> Result:
    """Call a function in another thread, so that Ctrl-C can interrupt it: DuckDB ignores signals while it works."""
    with ThreadPoolExecutor(1) as executor:
        done = executor.submit(work)
        try:
            return done.result()
        except BaseException:
            # Interrupt repeatedly, because DuckDB ignores an interrupt that arrives before the query has started.
            while not done.done():
                connection.interrupt()
                wait([done], timeout=_INTERRUPTED_EVERY_S)
            raise


def _explained(error: Exception, files: Sequence[str], hint: str = "") -> QueryError | CorruptionError:
    """Convert a DuckDB error to CorruptionError if it names one of the segment `files`, or else to QueryError."""
    # Only the first line is searched, because later lines may quote the query, which can contain anything.
    first = str(error).partition("\n")[0]
    if any(file in first for file in files):
        return CorruptionError(f"sealed history cannot be read: {first}. {DAMAGE_ADVICE}")
    if "TIMESTAMP_NS" in first and "WITH TIME ZONE" in first:
        hint = "\nThe ledger's times are in UTC without a zone: add ::TIMESTAMP to the value that has one"
    return QueryError(f"{error}{hint}")


def _check_only_reads(part: Value) -> None:
    """Raise QueryError if this part of a query's syntax tree has a node or table function that is not allowed."""
    if isinstance(part, list):
        for item in part:
            _check_only_reads(item)
    if not isinstance(part, dict):
        return
    if part.get("error") is True:
        raise QueryError(f"this form of query is not supported: {part.get('error_message')}")
    kind = part.get("type")
    if isinstance(kind, str) and kind.endswith("_NODE") and kind not in _NODES:
        raise QueryError(f"only SELECT is allowed, found {kind.split('_')[0]} within it: history is read-only")
    if kind == "TABLE_FUNCTION":
        name = str(part.get("function", {}).get("function_name")).lower()
        if name not in _TABLE_FUNCTIONS:
            raise QueryError(f"the table function {name} is not allowed; use {', '.join(_TABLE_FUNCTIONS)}")
    for item in part.values():
        _check_only_reads(item)


def _rows(cursor: "DuckDBPyConnection", error: type[Exception], files: Sequence[str]) -> Iterator[tuple[Value, ...]]:
    try:
        while rows := _interruptible(cursor, lambda: cursor.fetchmany(_FETCHED_ROWS)):
            yield from rows
    except error as found:
        raise _explained(found, files) from found


def _distinct(names: Sequence[str]) -> list[str]:
    """Make column names unique: a second `id` becomes `id_2`."""
    seen: dict[str, int] = {}
    distinct: list[str] = []
    for name in names:
        seen[name] = seen.get(name, 0) + 1
        distinct.append(name if seen[name] == 1 else f"{name}_{seen[name]}")
    return distinct
