"""Helpers that complete or cancel asyncio futures and tasks, and are safe to call on those that are already done."""

import asyncio
from typing import Any


def resolve[T](future: asyncio.Future[T], result: T) -> None:
    """Set the future's result, unless it is already done, for example because its waiter was cancelled."""
    if not future.done():
        future.set_result(result)


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks, skipping any None, and wait until they have ended. Their errors are dropped."""
    existing = [task for task in tasks if task is not None]
    for task in existing:
        task.cancel()
    await asyncio.gather(*existing, return_exceptions=True)
