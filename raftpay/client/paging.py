"""Follows cursors: turns a query that returns pages into an iterator over all items. Used by both clients."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import TypeVar

from msgspec.structs import replace

from raftpay.ledger import AccountQuery, AccountsQuery, HoldsQuery, Page, TransferQuery

Item = TypeVar("Item")
Query = AccountQuery | AccountsQuery | HoldsQuery | TransferQuery


def items_of(fetch: Callable[..., Page[Item]], query: Query, how: Mapping[str, object]) -> Iterator[Item]:
    while True:
        page = fetch(query, **how)
        yield from page.items
        if not page.cursor:
            return
        query = replace(query, cursor=page.cursor)


async def async_items_of(
    fetch: Callable[..., Awaitable[Page[Item]]], query: Query, how: Mapping[str, object]
) -> AsyncIterator[Item]:
    while True:
        page = await fetch(query, **how)
        for item in page.items:
            yield item
        if not page.cursor:
            return
        query = replace(query, cursor=page.cursor)
