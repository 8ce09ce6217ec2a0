"""Makes sure that a connection has a real transaction, which SQLite's driver begins later than others do."""

from typing import Any

from sqlalchemy import Connection, Engine, event


def _sqlite_of(connection: Connection) -> Any:
    """Return the sqlite3.Connection, which aiosqlite wraps."""
    driver_connection = connection.connection.driver_connection
    return getattr(driver_connection, "_conn", driver_connection)


def is_autocommitting(connection: Connection) -> bool:
    driver_connection = connection.connection.dbapi_connection
    assert driver_connection is not None
    is_set = connection.dialect.detect_autocommit_setting(driver_connection)
    if connection.dialect.name != "sqlite":
        return is_set
    # Many applications turn off the driver's transactions, and send BEGIN themselves.
    sqlite = _sqlite_of(connection)
    return (is_set or sqlite.autocommit is True) and not sqlite.in_transaction


def guard_savepoints(bind: object) -> None:
    """Make the savepoints of an SQLite engine part of a transaction.

    By default the driver begins one only before a write. The release of an earlier savepoint would commit its entry,
    which would then be paid although the application rolls back.
    """
    engine = getattr(bind, "sync_engine", bind)
    is_sqlite = isinstance(engine, Engine) and engine.dialect.name == "sqlite"
    if is_sqlite and not event.contains(engine, "savepoint", _begin_before_savepoint):
        event.listen(engine, "savepoint", _begin_before_savepoint)


def _begin_before_savepoint(connection: Connection, _name: str | None) -> None:
    sqlite = _sqlite_of(connection)
    if not (sqlite.in_transaction or is_autocommitting(connection)):
        connection.exec_driver_sql(f"BEGIN {sqlite.isolation_level}")
