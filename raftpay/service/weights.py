"""What a batch will cost, read from the headers in its bytes before its events become objects. Called by requests.py.

For bytes that are no array of arrays, each function raises as msgspec does.
"""

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import Any, Final

from msgspec import Raw, Struct, defstruct, msgpack

from raftpay.config import KIB
from raftpay.errors import TooLargeError
from raftpay.ledger.types import BATCH_EVENTS_MAX, CONDITIONS_MAX, LEGS_MAX, METADATA_PAIRS_MAX, Transaction, Transfer

# Pairs of metadata and conditions in one request. No valid one has more.
ITEMS_MAX: Final = BATCH_EVENTS_MAX * (2 * METADATA_PAIRS_MAX + CONDITIONS_MAX)
# An event without metadata is shorter.
_USUAL_EVENT_BYTES: Final = 512
_metadata_of: Final = attrgetter("metadata")

_Encoded = bytes | memoryview | Raw


def heavy_kib(stored_bytes: int, event_count: int) -> int:
    """As in CheckedRequest."""
    return stored_bytes // KIB if stored_bytes > event_count * _USUAL_EVENT_BYTES else 0


def copied_bytes(transactions: _Encoded) -> int:
    """The metadata that their legs inherit, unless it is little. A reversal may have any number of legs."""
    outlines = _outlines(transactions, Transaction) if len(transactions) > _USUAL_EVENT_BYTES else []
    if max(map(len, map(_metadata_of, outlines)), default=0) <= _USUAL_EVENT_BYTES // 2:
        return 0
    return sum(len(one.metadata) * (_length(one.legs) or LEGS_MAX) for one in outlines)


def check_pairs(events: _Encoded, kind: type[Struct]) -> None:
    """Raises TooLargeError for accounts or transfers that would take too long to decode."""
    if len(events) > 2 * ITEMS_MAX:
        _check_items(_pairs_in(events, kind))


def check_legs(transactions: _Encoded) -> None:
    """The same for transactions."""
    if len(transactions) > 2 * ITEMS_MAX:
        outlines = _outlines(transactions, Transaction)
        if (legs := sum(_length(one.legs) for one in outlines)) > BATCH_EVENTS_MAX:
            raise TooLargeError(f"events: found {legs} legs, expected at most {BATCH_EVENTS_MAX} in one request")
        own = sum(_length(one.conditions) + _length(one.metadata) for one in outlines)
        _check_items(own + sum(_pairs_in(one.legs, Transfer) for one in outlines if _length(one.legs)))


def check_rows(event_count: int, successors: int) -> None:
    """Raises TooLargeError if a request may enter more rows than a batch has events. Each row can inherit the most
    metadata: more rows would outgrow a node's memory, and as one chain the page of events that a client takes.
    """
    if event_count + successors > BATCH_EVENTS_MAX:
        twice = f". The {successors} with ADJUST or KEEP_REST count twice" if successors else ""
        raise TooLargeError(
            f"events: found {event_count + successors} rows, expected at most {BATCH_EVENTS_MAX} in one request{twice}"
        )


def _check_items(count: int) -> None:
    if count > ITEMS_MAX:
        raise TooLargeError(
            f"events: found {count} pairs of metadata and conditions, expected at most {ITEMS_MAX} in one request"
        )


def _pairs_in(events: _Encoded, kind: type[Struct]) -> int:
    return sum(_length(one.metadata) for one in _outlines(events, kind))


def _outlines(events: _Encoded, kind: type[Struct]) -> list[Any]:  # Any: the fields of the kind, each still encoded
    return _outline_decoder(kind)(events)


@cache
def _outline_decoder(kind: type[Struct]) -> Callable[[_Encoded], list[Any]]:
    fields = [(name, Raw, Raw(b"\xc0")) for name in kind.__struct_fields__]
    outline = defstruct("Outline", fields, array_like=True, gc=False)
    return msgpack.Decoder(list[outline]).decode  # type: ignore[valid-type]  # made at run time


def _length(value: Raw) -> int:
    """Of a msgpack array or map; 0 for anything else."""
    data = memoryview(value)
    if 0xDC <= data[0] <= 0xDF:
        return int.from_bytes(data[1 : 5 if data[0] % 2 else 3])
    return data[0] & 0x0F if 0x80 <= data[0] <= 0x9F else 0
