"""Checks and encodes together the single events or ids that reach a gateway in one turn of its event loop.

Each call still gets its own bytes, and the result that it would get alone. So it can be retried or refused on its own.
"""

from collections.abc import Callable
from typing import Any, Final

from msgspec import Raw, msgpack

from raftpay.client.arguments import EventBatch, join_events
from raftpay.ledger import Transaction
from raftpay.ledger.rules.batches import LINKED

# Checks and encodes a list of events or ids, as a client call does.
Encode = Callable[[list[Any]], list[EventBatch]]

_PARTS: Final = msgpack.Decoder(list[Raw])


def encode_each(encode: Encode, items: list[Any]) -> list[EventBatch | Exception]:
    """Return for each item what `encode` returns or raises for that item alone. Ordinary items need only one call."""
    together = _attempt(encode, items)
    if len(items) == 1:
        return [together]
    if isinstance(together, EventBatch) and together.count == len(items) and not together.is_alone:
        more = [item.weight - 1 if type(item) is Transaction else 0 for item in items]
        # A greater sum comes from an event that continues a hold, and a LINKED event needs a request of its own.
        if together.more == sum(more) and not any(getattr(item, "flags", 0) & LINKED for item in items):
            parts = _PARTS.decode(join_events([together.body], together.count))
            return [EventBatch(bytes(part), 1, False, extra) for part, extra in zip(parts, more, strict=True)]
    return [_attempt(encode, [item]) for item in items]


def _attempt(encode: Encode, items: list[Any]) -> EventBatch | Exception:
    try:
        return encode(items)[0]
    except Exception as error:  # noqa: BLE001  an error must fail only its own call
        return error
