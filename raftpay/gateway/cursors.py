"""Binds the cursor of a list to its query, so that a cursor with other filters is refused.

The ledger's cursor is only a position. With another query it would continue another list, without any error. So `next`
begins with a checksum of the route, the id and the filters, which the request for the next page must match.
"""

import re
import zlib
from collections.abc import Awaitable, Callable
from functools import cache, wraps
from typing import Any, Final

import msgspec
from msgspec import structs

from raftpay.gateway.problems import problem

_BOUND_CURSOR: Final = re.compile(r"q([0-9a-f]{8})-(.+)", re.DOTALL)
# These may change from page to page. A cursor includes the `position` of its first page.
_NO_FILTERS: Final = ("cursor", "limit", "position")
_encode: Final = msgspec.msgpack.Encoder().encode


def with_bound_cursor(handler: Callable[..., Awaitable[Any]], path: str) -> Callable[..., Awaitable[Any]]:
    """Wrap the handler of a list, whose query has a `cursor` and whose reply has a `next`."""

    @wraps(handler)
    async def handle(call: Any, query: Any) -> Any:
        if query.cursor:
            if not (bound := _BOUND_CURSOR.fullmatch(query.cursor)):
                raise problem("field", "cursor: expected the `next` of the previous page", field="cursor")
            if bound[1] != _checksum(path, call.id, query):
                raise problem(
                    "field",
                    "cursor: found that of another query. Send it with the same path and the same parameters as the "
                    "first page. Only `limit` may change",
                    field="cursor",
                )
            query = structs.replace(query, cursor=bound[2])
        page = await handler(call, query)
        if page.next is not None:
            page.next = f"q{_checksum(path, call.id, query)}-{page.next}"
        return page

    return handle


def _checksum(path: str, id_: str, query: msgspec.Struct) -> str:
    """Return a checksum of what selects the list. Defaults do not count, so a route can gain a parameter."""
    filters = [
        (name, value) for name, default in _filters_of(type(query)) if (value := getattr(query, name)) != default
    ]
    return zlib.crc32(_encode([path, id_, filters])).to_bytes(4).hex()


@cache
def _filters_of(kind: type[msgspec.Struct]) -> list[tuple[str, object]]:
    """Return the name and the default of each filter in this kind of query, ordered by name."""
    return sorted(item for item in structs.asdict(kind()).items() if item[0] not in _NO_FILTERS)
