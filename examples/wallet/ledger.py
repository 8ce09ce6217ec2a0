"""Connects the wallet to its database and to raftpay."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from raftpay import AsyncClient
from raftpay.outbox.sqlalchemy import AsyncOutbox, add_tables

from .models import Base

add_tables(Base.metadata)
engine = create_async_engine(os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///wallet.db"))
sessions = async_sessionmaker(engine, expire_on_commit=False)
client = AsyncClient.from_env()
# No token may both pay and freeze. A local cluster has no tokens.
controller = AsyncClient.from_env(token=token) if (token := os.environ.get("CONTROLLER_TOKEN")) else client
outbox = AsyncOutbox(sessions, client, controller=controller)


@asynccontextmanager
async def with_worker(_: object) -> AsyncIterator[None]:
    async with client, controller, asyncio.TaskGroup() as tasks:
        worker = tasks.create_task(outbox.run())
        yield
        worker.cancel()
    await outbox.close()
    await engine.dispose()
