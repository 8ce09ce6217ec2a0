"""Runs the statements of statements.py through an adapter, and reads the outbox's state."""

import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from contextvars import ContextVar
from inspect import isawaitable
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from raftpay.outbox import statements
from raftpay.outbox.entries import OutboxEntry, OutboxError

type Rows = Sequence[Sequence[Any]]

log: Final = logging.getLogger("raftpay.outbox")
# How long a statement waits for a lock in PostgreSQL, unless its transaction has another limit.
LOCK_WAIT_S: Final = 2.0
# A caller whose time is up still gets this long to record what has happened.
_TIME_LEFT_S_MIN: Final = 0.02
# Inside `wait`, the monotonic time at which it must return.
caller_ends_s: Final[ContextVar[float | None]] = ContextVar("raftpay_outbox_wait", default=None)


class SqlAdapter[Tx](Protocol):
    """What the outbox needs from a database library. `Tx` is what handlers get, such as a session."""

    @property
    def is_sqlite(self) -> bool:
        """This is known once a transaction has begun."""

    def transaction(self, busy_s: float | None) -> AbstractAsyncContextManager[Tx]:
        """Begin an outermost transaction, which sees no uncommitted row. Give `busy_s` to `sqlite_timeout`."""

    def handling(self, tx: Tx) -> AbstractAsyncContextManager[None]:
        """Surround a handler. It cannot commit early or write elsewhere, and its callbacks fail one by one."""

    async def execute(self, tx: Tx, statement: str, values: Mapping[str, object]) -> Rows:
        """Run a statement with `:name` parameters, and return its rows. Raises OutboxError outside a transaction."""

    def try_join(self) -> Tx | None:
        """Return the caller's own transaction, if the library has an implicit one and that is open."""

    def check_may_wait(self) -> None:
        """Raise OutboxError if the outbox's own transactions would see what the caller has not committed."""

    def is_short_of_connections(self) -> bool:
        """Return whether callers who wait may be keeping connections that others need."""


class OutboxState(Struct, frozen=True):
    """The row of raftpay_state.

    ledger_id: the ledger that this outbox belongs to. lineage: the only lineage in which it sends.
    compared_lineage: the lineage for which the rows that a loss may include are marked as missing.
    ancestry: the losses before `lineage` as JSON, each with the lineage that it ended, and its time.
    pause: why nothing may be sent, or "".
    cursor: the position in the ledger's events, or "" before the first read.
    forks: the losses that the reader of events has seen as JSON, each with its last surviving cursor and sequence.
    pruned_until: the latest ledger time of any pruned row.
    stalled: why no events are copied, or "".
    sender: the random name under which this outbox takes turns with others after a loss, or "" before the first.
    decision: what `resolve_loss` has been told during this pause as JSON (giving_up.py), or "".
    balances_error: why the table of balances is not kept up to date, or "".
    """

    version: int
    ledger_id: str
    lineage: str
    compared_lineage: str
    ancestry: str
    pause: str
    cursor: str
    forks: str
    pruned_until: int
    stalled: str
    sender: str
    decision: str
    balances_error: str


async def result_of[T](value: T | Awaitable[T]) -> T:
    """Return the result of a call to a client or a handler, whether that blocks or must be awaited."""
    return await value if isawaitable(value) else value


def json_text(value: object) -> str:
    return msgspec.json.encode(value).decode()


def in_dialect(statement: str, dialect: str) -> str:
    if dialect not in ("postgresql", "sqlite"):
        raise OutboxError(f"found a database of the kind {dialect}, expected PostgreSQL or SQLite")
    return statements.for_sqlite(statement) if dialect == "sqlite" else statement


@contextmanager
def sqlite_timeout(connection: Any, busy_s: float, is_open: Callable[[], bool]) -> Iterator[None]:
    """Let a connection of SQLite's driver wait this long for a lock, and then give it its own setting back."""
    cursor = connection.cursor()
    cursor.execute("PRAGMA busy_timeout")
    ((own_ms,),) = cursor.fetchall()
    cursor.execute(f"PRAGMA busy_timeout = {_milliseconds(busy_s)}")
    try:
        yield
    finally:
        if is_open():
            cursor.execute(f"PRAGMA busy_timeout = {own_ms}")
            cursor.close()


def _milliseconds(seconds: float) -> int:
    """Both databases take an integer of 32 bits, and to PostgreSQL 0 would mean no limit."""
    return math.ceil(min(1000 * seconds, 2**31 - 1))


class OutboxStore[Tx]:
    def __init__(self, adapter: SqlAdapter[Tx]) -> None:
        self.adapter = adapter

    @asynccontextmanager
    async def transaction(self, lock_wait_s: float = LOCK_WAIT_S) -> AsyncIterator[Tx]:
        """Begin a transaction in which no wait for a lock outlasts a caller of `wait`.

        `lock_wait_s` is a further limit in PostgreSQL. SQLite has one lock for everything, so nothing could be done
        instead of waiting for it.
        """
        ends_s = caller_ends_s.get()
        left_s = None if ends_s is None else max(ends_s - time.monotonic(), _TIME_LEFT_S_MIN)
        async with self.adapter.transaction(left_s) as tx:
            if not self.adapter.is_sqlite:
                limit_ms = _milliseconds(min(lock_wait_s, left_s or math.inf))
                await self.execute(tx, statements.LIMIT_LOCK_WAITS, milliseconds=str(limit_ms))
            yield tx

    async def execute(self, tx: Tx, statement: str, **values: object) -> Rows:
        if "rows" in values:
            values["rows"] = json_text(values["rows"])
        return await self.adapter.execute(tx, statement, values | {"now": time.time_ns()})

    async def run_handler[Subject](self, tx: Tx, handler: Callable[[Tx, Subject], object], subject: Subject) -> None:
        async with self.adapter.handling(tx):
            await result_of(handler(tx, subject))
        # If the handler has caught an error of PostgreSQL, the commit would roll back without raising. This raises.
        await self.execute(tx, statements.PROBE)

    async def run(self, statement: str, **values: object) -> Rows:
        """Run a statement in a transaction of its own."""
        async with self.transaction() as tx:
            return await self.execute(tx, statement, **values)

    async def try_state(self) -> OutboxState | None:
        """Return the state, or None if the outbox has never reached a ledger."""
        if not (rows := await self.run(statements.STATE)):
            return None
        state = OutboxState(*rows[0])
        if state.version > statements.VERSION:
            raise OutboxError(
                f"the outbox's tables have version {state.version}, and this release of raftpay knows only version "
                f"{statements.VERSION}. Upgrade raftpay in this program"
            )
        return state

    async def entry(self, number: int) -> OutboxEntry:
        if not (rows := await self.run(statements.ONE, number=number)):
            raise absent_error(number)
        return OutboxEntry(*rows[0])


def absent_error(number: int) -> OutboxError:
    return OutboxError(
        f"entry {number} is not in the database. Its transaction has not been committed yet, or was rolled back"
    )
