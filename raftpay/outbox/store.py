"""Runs the statements of statements.py through an adapter, and reads the outbox's state."""

import logging
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from inspect import isawaitable
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from raftpay.outbox import statements
from raftpay.outbox.entries import OutboxEntry, OutboxError

type Rows = Sequence[Sequence[Any]]

log: Final = logging.getLogger("raftpay.outbox")


class SqlAdapter[Tx](Protocol):
    """What the outbox needs from a database library. `Tx` is what handlers get, such as a session."""

    def transaction(self) -> AbstractAsyncContextManager[Tx]:
        """Begin an outermost transaction. It must see no uncommitted row, and no handler may commit it early."""

    async def execute(self, tx: Tx, statement: str, values: Mapping[str, object]) -> Rows:
        """Run a statement with `:name` parameters, and return its rows. Raises OutboxError outside a transaction."""

    def check_may_wait(self) -> None:
        """Raise OutboxError if the caller is known to be inside a transaction of its own."""


class OutboxState(Struct, frozen=True):
    """The row of raftpay_state.

    ledger_id: the ledger that this outbox belongs to. lineage: the only lineage in which it sends.
    compared_lineage: the lineage for which the rows that a loss may include are marked as missing.
    ancestry: the losses before `lineage` as JSON, each with the lineage that it ended, and its time.
    pause: why nothing may be sent, or "".
    cursor: the position in the ledger's events, or "" before the first read.
    forks: the losses that the reader of events has seen as JSON, each with its last surviving cursor and sequence.
    pruned_until: the latest ledger time of any pruned row.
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


async def result_of[T](value: T | Awaitable[T]) -> T:
    """Return the result of a call to a client or a handler, whether that blocks or must be awaited."""
    return await value if isawaitable(value) else value


def json_text(value: object) -> str:
    return msgspec.json.encode(value).decode()


def in_dialect(statement: str, dialect: str) -> str:
    if dialect not in ("postgresql", "sqlite"):
        raise OutboxError(f"found a database of the kind {dialect}, expected PostgreSQL or SQLite")
    return statements.for_sqlite(statement) if dialect == "sqlite" else statement


class OutboxStore[Tx]:
    def __init__(self, adapter: SqlAdapter[Tx]) -> None:
        self._adapter = adapter
        self.transaction = adapter.transaction
        self.check_may_wait = adapter.check_may_wait

    async def execute(self, tx: Tx, statement: str, **values: object) -> Rows:
        if "rows" in values:
            values["rows"] = json_text(values["rows"])
        return await self._adapter.execute(tx, statement, values)

    async def run(self, statement: str, **values: object) -> Rows:
        """Run a statement in a transaction of its own."""
        async with self.transaction() as tx:
            return await self.execute(tx, statement, **values)

    async def try_state(self) -> OutboxState | None:
        """Return the state, or None if the outbox has never reached a ledger."""
        if not (rows := await self.run(statements.STATE)):
            return None
        state = OutboxState(*rows[0])
        if state.version != statements.VERSION:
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
        f"entry {number} is not in the database. Its transaction has not been committed yet or was rolled back, or "
        "the entry is so old that it was pruned"
    )
