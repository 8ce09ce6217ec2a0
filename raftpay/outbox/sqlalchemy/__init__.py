"""The outbox for SQLAlchemy. `add` takes a session, and handlers get one."""

from typing import Any, Unpack

from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from raftpay import AsyncClient, Client
from raftpay.outbox.api import AsyncOutboxBase, OutboxBase, OutboxOptions
from raftpay.outbox.entries import OutboxError
from raftpay.outbox.sqlalchemy.adapter import AsyncAdapter, BlockingAdapter
from raftpay.outbox.sqlalchemy.tables import OutboxTables, add_tables

__all__ = ["AsyncOutbox", "Outbox", "OutboxTables", "add_tables"]


class Outbox(OutboxBase[Session]):
    """A blocking outbox in the database of `sessions`. All threads can share it.

    client: the client that pays. By default, the outbox calls `from_env` when it first needs one.
    controller: a client that may freeze accounts, if you add a `Freeze`.
    metadata: the one that you gave to `add_tables`. It is needed only if you have done that for several schemas.
    """

    def __init__(
        self,
        sessions: sessionmaker[Any],
        client: Client | None = None,
        *,
        controller: Client | None = None,
        metadata: MetaData | None = None,
        **options: Unpack[OutboxOptions],
    ) -> None:
        if not isinstance(sessions, sessionmaker):
            raise OutboxError(f"found a {type(sessions).__name__}, expected a sessionmaker. Async needs AsyncOutbox")
        super().__init__(BlockingAdapter(sessions, metadata), client, controller, options)


class AsyncOutbox(AsyncOutboxBase[AsyncSession]):
    """An outbox for asyncio, in the database of `sessions`.

    client: the client that pays. By default, the outbox calls `from_env` when it first needs one.
    controller: a client that may freeze accounts, if you add a `Freeze`.
    metadata: the one that you gave to `add_tables`. It is needed only if you have done that for several schemas.
    """

    def __init__(
        self,
        sessions: async_sessionmaker[Any],
        client: AsyncClient | None = None,
        *,
        controller: AsyncClient | None = None,
        metadata: MetaData | None = None,
        **options: Unpack[OutboxOptions],
    ) -> None:
        if not isinstance(sessions, async_sessionmaker):
            raise OutboxError(f"found a {type(sessions).__name__}, expected an async_sessionmaker")
        super().__init__(AsyncAdapter(sessions, metadata), client, controller, options)
