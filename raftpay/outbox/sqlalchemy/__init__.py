"""The outbox for SQLAlchemy. `add` takes a session, and handlers get one."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import cache
from typing import Any, Final, Unpack

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    Connection,
    Engine,
    Index,
    Integer,
    MetaData,
    Table,
    Text,
    event,
    text,
)
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from raftpay import AsyncClient, Client
from raftpay.outbox.api import AsyncOutboxBase, OutboxBase, OutboxOptions
from raftpay.outbox.entries import OutboxError
from raftpay.outbox.store import Rows, in_dialect

_compiled: Final = cache(text)


def add_tables(metadata: MetaData) -> None:
    """Declare the outbox's two tables beside yours, so that `create_all` or Alembic makes them."""

    def index(name: str, *columns: str, where: str) -> Index:
        return Index(f"raftpay_outbox_{name}", *columns, postgresql_where=text(where), sqlite_where=text(where))

    def required(kind: Any, *names: str) -> list[Column[Any]]:
        return [Column(name, kind, nullable=False) for name in names]

    Table(
        "raftpay_outbox",
        metadata,
        Column("number", BigInteger().with_variant(Integer, "sqlite"), primary_key=True),
        *required(Text, "key", "kind", "request_id", "body", "handler", "data", "state", "result", "error"),
        *required(BigInteger, "attempts", "added_at", "ledger_time"),
        *required(Boolean, "is_blocking", "is_missing"),
        *(Column(name, BigInteger) for name in ("due_at", "answered_at", "needs", "sequence")),
        *(Column(name, Text) for name in ("lineage", "as_paid", "traceparent")),
        index("due", "due_at", where="due_at IS NOT NULL"),
        index("key", "key", "number", where="answered_at IS NULL"),
        index("answered", "answered_at", where="answered_at IS NOT NULL"),
        index("failing", "number", where="error > ''"),
        index("missing", "ledger_time", "number", where="is_missing"),
        sqlite_autoincrement=True,
    )
    Table(
        "raftpay_state",
        metadata,
        Column("id", Integer, primary_key=True, autoincrement=False),
        *required(Integer, "version"),
        *required(Text, "ledger_id", "lineage", "compared_lineage", "ancestry", "pause", "cursor", "forks"),
        *required(BigInteger, "pruned_until"),
    )


def _execute(session: Session, statement: str, values: Mapping[str, object]) -> Rows:
    connection = session.connection()
    _guard_savepoints(connection.engine)
    if _is_autocommitting(connection):
        raise OutboxError("found a connection in AUTOCOMMIT mode, expected one with transactions, as by default")
    result = connection.execute(_compiled(in_dialect(statement, connection.dialect.name)), values)
    return result.all() if result.returns_rows else []


def _sqlite_of(connection: Connection) -> Any:
    """Return the sqlite3.Connection, which aiosqlite wraps."""
    driver_connection = connection.connection.driver_connection
    return getattr(driver_connection, "_conn", driver_connection)


def _is_autocommitting(connection: Connection) -> bool:
    driver_connection = connection.connection.dbapi_connection
    assert driver_connection is not None
    is_set = connection.dialect.detect_autocommit_setting(driver_connection)
    if connection.dialect.name != "sqlite":
        return is_set
    # Many applications turn off the driver's transactions, and send BEGIN themselves.
    sqlite = _sqlite_of(connection)
    return (is_set or sqlite.autocommit is True) and not sqlite.in_transaction


def _guard_savepoints(bind: object) -> None:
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
    if not (sqlite.in_transaction or _is_autocommitting(connection)):
        connection.exec_driver_sql(f"BEGIN {sqlite.isolation_level}")


def _keep_open(session: Session) -> None:
    """Make a handler's `commit` only flush. It would otherwise commit other entries without their handlers' work."""
    session.commit = session.flush  # type: ignore[method-assign]


class _Adapter:
    def __init__(self, sessions: sessionmaker[Any]) -> None:
        self._sessions = sessions

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Session]:
        with self._sessions.begin() as session:
            _keep_open(session)
            try:
                yield session
            finally:
                del session.commit

    async def execute(self, tx: Session, statement: str, values: Mapping[str, object]) -> Rows:
        if not isinstance(tx, Session | scoped_session):
            raise OutboxError(f"found a {type(tx).__name__}, expected the Session of your transaction")
        return _execute(tx, statement, values)

    def check_may_wait(self) -> None:
        """The outbox has sessions of its own, which do not see the caller's uncommitted entry."""


class _AsyncAdapter:
    def __init__(self, sessions: async_sessionmaker[Any]) -> None:
        self._sessions = sessions

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[AsyncSession]:
        async with self._sessions.begin() as session:
            _keep_open(session.sync_session)
            try:
                yield session
            finally:
                del session.sync_session.commit

    async def execute(self, tx: AsyncSession, statement: str, values: Mapping[str, object]) -> Rows:
        if not isinstance(tx, AsyncSession):
            raise OutboxError(f"found a {type(tx).__name__}, expected the AsyncSession of your transaction")
        return await tx.run_sync(_execute, statement, values)

    def check_may_wait(self) -> None:
        """The outbox has sessions of its own, which do not see the caller's uncommitted entry."""


class Outbox(OutboxBase[Session]):
    """A blocking outbox in the database of `sessions`. All threads can share it.

    client: the client that pays. By default, the outbox calls `from_env` when it first needs one.
    controller: a client that may freeze accounts, if you add a `Freeze`.
    """

    def __init__(
        self,
        sessions: sessionmaker[Any],
        client: Client | None = None,
        *,
        controller: Client | None = None,
        **options: Unpack[OutboxOptions],
    ) -> None:
        if not isinstance(sessions, sessionmaker):
            raise OutboxError(f"found a {type(sessions).__name__}, expected a sessionmaker. Async needs AsyncOutbox")
        _guard_savepoints(sessions.kw.get("bind"))
        super().__init__(_Adapter(sessions), client, controller, options)


class AsyncOutbox(AsyncOutboxBase[AsyncSession]):
    """An outbox for asyncio, in the database of `sessions`.

    client: the client that pays. By default, the outbox calls `from_env` when it first needs one.
    controller: a client that may freeze accounts, if you add a `Freeze`.
    """

    def __init__(
        self,
        sessions: async_sessionmaker[Any],
        client: AsyncClient | None = None,
        *,
        controller: AsyncClient | None = None,
        **options: Unpack[OutboxOptions],
    ) -> None:
        if not isinstance(sessions, async_sessionmaker):
            raise OutboxError(f"found a {type(sessions).__name__}, expected an async_sessionmaker")
        _guard_savepoints(sessions.kw.get("bind"))
        super().__init__(_AsyncAdapter(sessions), client, controller, options)
