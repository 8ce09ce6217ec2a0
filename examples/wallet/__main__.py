"""Creates the wallet's tables and its own accounts. It is safe to run again."""

import asyncio

from .books import house_accounts
from .ledger import client, engine
from .models import Base


async def set_up() -> None:
    async with client, engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
        (await client.create_accounts(house_accounts())).raise_for_refusal()
    await engine.dispose()


if __name__ == "__main__":
    asyncio.run(set_up())
