"""Ends asyncio's futures and tasks, which may have ended already."""

import asyncio
from typing import Any, TypeVar

T = TypeVar("T")


def resolve(future: asyncio.Future[T], result: T) -> None:
    """Set the result, unless the future has one or its caller has given up."""
    if not future.done():
        future.set_result(result)


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks that exist, and wait until they have ended. Their errors are dropped."""
    existing = [task for task in tasks if task is not None]
    for task in existing:
        task.cancel()
    await asyncio.gather(*existing, return_exceptions=True)
