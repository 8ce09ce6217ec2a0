"""Runs the outbox's statements and handlers in sessions of SQLAlchemy. The logic is written once, for a Session."""

import asyncio
import re
import weakref
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import cached_property, lru_cache
from typing import Any, Final

from sqlalchemy import Connection, Engine, MetaData, QueuePool, StaticPool, TextClause, Update, event, text
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, SessionTransaction, scoped_session, sessionmaker
from sqlalchemy.pool import SingletonThreadPool

from raftpay.outbox.entries import OutboxError
from raftpay.outbox.handler_guards import check_only_reads, shielded
from raftpay.outbox.sqlalchemy.sqlite import guard_savepoints, is_autocommitting
from raftpay.outbox.sqlalchemy.tables import entries_table
from raftpay.outbox.store import Rows, in_dialect, sqlite_timeout

_TABLE_NAME: Final = re.compile(r"\braftpay_(?:outbox|state|subscription|balance|position)\b")
# While a handler runs, a list with the only connection on which it may write. The list is emptied afterwards, because
# a task that the handler has started keeps a copy of the context.
_writable: Final[ContextVar[list[Connection] | None]] = ContextVar("raftpay_outbox_handler", default=None)


@event.listens_for(Engine, "before_cursor_execute")
def _refuse_writes_elsewhere(connection: Connection, _cursor: object, statement: str, *_: object) -> None:
    """This listens to all engines, because a handler can reach any of them, through its session or through another."""
    if (writable := _writable.get()) and connection not in writable:
        check_only_reads(statement, f"another connection, of the database {connection.engine.url.database}")


@lru_cache(maxsize=1024)
def _compiled(statement: str, dialect: str, quoted_schema: str | None) -> TextClause:
    statement = in_dialect(statement, dialect)
    if quoted_schema:
        prefix = quoted_schema.replace(":", r"\:")
        statement = _TABLE_NAME.sub(lambda name: f"{prefix}.{name[0]}", statement)
    return text(statement)


class _Sessions:
    """What both adapters do with a Session. `metadata` is the outbox's argument."""

    def __init__(self, sessions: sessionmaker[Any] | async_sessionmaker[Any], metadata: MetaData | None) -> None:
        for bind in (sessions.kw.get("bind"), *(sessions.kw.get("binds") or {}).values()):
            guard_savepoints(bind)
        self._metadata = metadata
        # The engine of the outbox's latest transaction.
        self._engine: Engine | None = None
        # The transactions in which callers have added entries, if those share their connection with the outbox.
        self._shared: weakref.WeakSet[SessionTransaction] = weakref.WeakSet()

    @cached_property
    def _write(self) -> Update:
        """A write to the outbox's table, for which a session picks the right database even if it has replicas."""
        return entries_table(self._metadata).update()

    @property
    def is_sqlite(self) -> bool:
        return self._engine is not None and self._engine.dialect.name == "sqlite"

    def _bind_of(self, session: Session) -> Engine | Connection:
        table: Any = self._write.table
        # SQLAlchemy applies the bind of a declarative base only to mapped classes, and not to its other tables.
        for key, bind in session.binds.items():
            is_base = isinstance(key, type) and not hasattr(key, "__table__")
            if is_base and getattr(key, "metadata", None) is table.metadata and table not in session.binds:
                return bind
        try:
            return session.get_bind(clause=self._write)
        except UnboundExecutionError as error:
            if len(binds := set(session.binds.values())) == 1:
                return binds.pop()
            raise OutboxError(
                f"the session has no database for the outbox. Give it a `bind`, or add the table {table.fullname} of "
                "your MetaData to its `binds`"
            ) from error

    def _connection_of(self, session: Session) -> Connection:
        """Only the outbox's own sessions remember their bind."""
        return session.connection(bind_arguments={"bind": session.info.get(self) or self._bind_of(session)})

    def _execute(self, session: Session, statement: str, values: Mapping[str, object]) -> Rows:
        connection = self._connection_of(session)
        guard_savepoints(connection.engine)
        if is_autocommitting(connection):
            raise OutboxError("found a connection in AUTOCOMMIT mode, expected one with transactions, as by default")
        is_shared = isinstance(connection.engine.pool, StaticPool | SingletonThreadPool)
        if is_shared and self not in session.info and (transaction := session.get_transaction()):
            self._shared.add(transaction)
        schema = connection.schema_for_object(self._write.table)  # type: ignore[arg-type]
        quoted_schema = schema and connection.dialect.identifier_preparer.quote_schema(schema)
        result = connection.execute(_compiled(statement, connection.dialect.name, quoted_schema), values)
        return result.all() if result.returns_rows else []

    @contextmanager
    def _transaction(self, session: Session, busy_s: float | None) -> Iterator[None]:
        bind = session.info[self] = self._bind_of(session)
        self._engine = bind.engine
        with ExitStack() as stack:
            if busy_s is not None and self.is_sqlite:
                # The timeout must be set before the application's BEGIN, and reset before the pool takes it back.
                bind = connection = stack.enter_context(bind.connect()) if isinstance(bind, Engine) else bind
                driver = connection.connection.dbapi_connection
                stack.enter_context(sqlite_timeout(driver, busy_s, lambda: not connection.invalidated))
            stack.enter_context(session.begin())
            session.connection(bind_arguments={"bind": bind})
            yield

    @contextmanager
    def _handling(self, session: Session) -> Iterator[None]:
        connection = self._connection_of(session)
        writable = [connection]
        # A real commit would record the entry with only a part of its handler's work.
        session.commit = connection.commit = session.flush  # type: ignore[method-assign]
        try:
            with _writable.set(writable):
                yield
                session.flush()
        finally:
            writable.clear()
            del session.commit, connection.commit
        if session.dispatch.after_commit:
            # SQLAlchemy has no public way to wrap the listeners of one session.
            listeners: Any = session.dispatch.after_commit.for_modify(session.dispatch)
            listeners.parent_listeners, listeners.listeners = (), deque(map(shielded, listeners))

    def try_join(self) -> None:
        """A caller has to name its session."""

    def check_may_wait(self) -> None:
        """With most pools, the outbox has connections of its own, which do not see the caller's uncommitted entry."""
        if any(transaction.is_active for transaction in self._shared):
            raise OutboxError(
                "the outbox cannot work inside your transaction, which may still be rolled back, because this engine "
                "has only one connection. Call this after your commit, or give your session to `get`"
            )

    def is_short_of_connections(self) -> bool:
        pool = self._engine and self._engine.pool
        return isinstance(pool, QueuePool) and 0 < pool.size() <= pool.checkedout()


class BlockingAdapter(_Sessions):
    def __init__(self, sessions: sessionmaker[Any], metadata: MetaData | None) -> None:
        super().__init__(sessions, metadata)
        self._sessions = sessions

    @asynccontextmanager
    async def transaction(self, busy_s: float | None) -> AsyncIterator[Session]:
        with self._sessions() as session, self._transaction(session, busy_s):
            yield session

    @asynccontextmanager
    async def handling(self, tx: Session) -> AsyncIterator[None]:
        with self._handling(tx):
            yield

    async def execute(self, tx: Session, statement: str, values: Mapping[str, object]) -> Rows:
        if not isinstance(tx, Session | scoped_session):
            raise OutboxError(f"found a {type(tx).__name__}, expected the Session of your transaction")
        return self._execute(tx() if isinstance(tx, scoped_session) else tx, statement, values)


class AsyncAdapter(_Sessions):
    def __init__(self, sessions: async_sessionmaker[Any], metadata: MetaData | None) -> None:
        super().__init__(sessions, metadata)
        self._sessions = sessions

    @asynccontextmanager
    async def transaction(self, busy_s: float | None) -> AsyncIterator[AsyncSession]:
        async with self._sessions() as session, _entered(session, self._transaction(session.sync_session, busy_s)):
            yield session

    @asynccontextmanager
    async def handling(self, tx: AsyncSession) -> AsyncIterator[None]:
        try:
            async with _entered(tx, self._handling(tx.sync_session)):
                yield
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            raise RuntimeError("the handler has awaited a task that was cancelled") from error

    async def execute(self, tx: AsyncSession, statement: str, values: Mapping[str, object]) -> Rows:
        if not isinstance(tx, AsyncSession):
            raise OutboxError(f"found a {type(tx).__name__}, expected the AsyncSession of your transaction")
        return await tx.run_sync(self._execute, statement, values)


@asynccontextmanager
async def _entered(session: AsyncSession, scope: AbstractContextManager[None]) -> AsyncIterator[None]:
    """Enter and leave a blocking context manager in the way in which the session runs its own blocking code."""

    async def leave(*error: Any) -> bool | None:
        return await session.run_sync(lambda _: scope.__exit__(*error))

    async with AsyncExitStack() as stack:
        await session.run_sync(lambda _: scope.__enter__())
        stack.push_async_exit(leave)
        yield
