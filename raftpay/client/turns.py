"""Checks and encodes together the single events or ids that reach a gateway in one turn of its event loop.

Each call still gets its own bytes, and the result that it would get alone. So it can be retried or refused on its own.
"""

from collections.abc import Callable
from contextlib import suppress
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
    # Whatever fails here is tried again below, where an error reaches only the call that caused it.
    with suppress(Exception):
        if len(items) > 1 and (batches := _split(encode(items)[0], items)):
            return [*batches]
    return [_encode_alone(encode, item) for item in items]


def _split(together: EventBatch, items: list[Any]) -> list[EventBatch] | None:
    """Return a batch for each of the items that were encoded together, or None if one of them is not ordinary."""
    if together.count < len(items) or together.is_alone or any(getattr(item, "flags", 0) & LINKED for item in items):
        return None
    more = [item.weight - 1 if type(item) is Transaction else 0 for item in items]
    if together.more != sum(more):
        # An event continues a hold, and only its own batch can say which.
        return None
    parts = _PARTS.decode(join_events([together.body], together.count))
    return [EventBatch(bytes(part), 1, False, extra) for part, extra in zip(parts, more, strict=True)]


def _encode_alone(encode: Encode, item: object) -> EventBatch | Exception:
    try:
        return encode([item])[0]
    except Exception as error:  # noqa: BLE001  an error must fail only its own call
        # A traceback would put all calls of the turn into a reference cycle.
        error.__cause__ = error.__context__ = None
        return error.with_traceback(None)
