"""Commands as they are in the log: a version byte, then the msgpack of a `Command`.

Most commands only create transfers and transactions. Where compiled code is available, such a command stays as it is
(`TransferCommand`): only its rare transfers are ever decoded.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import astuple

from raftpay import native
from raftpay.ledger.types import Account, Command, CreateTransactions, CreateTransfers, Transaction, Transfer

if TYPE_CHECKING:
    from raftpay.native.applying import TransferCommand

_decoder: Final = msgspec.msgpack.Decoder(Command)
_decode_transfers: Final = msgspec.msgpack.Decoder(list[Transfer]).decode
_decode_transaction: Final = msgspec.msgpack.Decoder(Transaction).decode
_encode: Final = msgspec.msgpack.Encoder().encode
# No flags of a transfer: `scan_transfers` adds them if one has that field.
HAS_METADATA: Final = 1 << 24
HAS_VALUE_DATE: Final = 1 << 25


def read_command(payload: bytes) -> "Command | TransferCommand":
    """The command of a log entry. Raises ValueError or RecursionError if it cannot be decoded."""
    return (_try_read(payload) if native.IS_COMPILED else None) or _decoder.decode(memoryview(payload)[1:])


def _try_read(payload: bytes) -> "TransferCommand | None":
    return native.applying.TransferCommand.read(payload, _decode_transfers, _decode_transaction)


def try_compile(request: CreateTransfers | CreateTransactions, time: int) -> "TransferCommand | None":
    """A decoded request as a command of its own for compiled code, if there is any and a log could hold the request."""
    if not native.IS_COMPILED:
        return None
    try:
        payload = b"\0" + msgspec.msgpack.encode(Command(time, [request]))
    except (OverflowError, UnicodeEncodeError):
        return None
    return _try_read(payload)


def encode_events(events: Sequence[Account | Transfer]) -> bytes:
    """Events of one kind as a msgpack array, without empty later fields, which an older leader rejects."""
    return _encode(list(map(_trimmed, events)))


def _trimmed(event: object) -> object:
    if isinstance(event, Transfer) and event.value_date is None:
        return astuple(event)[: -2 if event.metadata in (None, {}) else -1]
    return astuple(event)[:-1] if isinstance(event, Account) and event.metadata in (None, {}) else event


def encode_transactions(events: Sequence[Transaction]) -> bytes:
    """The same for transactions and their legs. Raises as msgspec."""
    if native.IS_COMPILED and (packed := native.applying.pack_transactions(_encode(events))):
        return packed
    return _encode([(id_, [*map(_trimmed, legs)], *rest) for id_, legs, *rest in map(astuple, events)])


def pack_transfers(transfers: Sequence[Transfer]) -> tuple[bytes, int, int] | None:
    """`encode_events` without the head of the array, all flags together, and those of the last one. Raises as msgspec.

    None where `scan_transfers` would say 0.
    """
    return native.applying.pack_transfers(_encode(transfers)) if native.IS_COMPILED else None


def scan_transfers(transfers: bytes | memoryview) -> tuple[int, int, int]:
    """Of a msgpack array: how many it has, all their flags together, and the flags of the last one.

    A count above 0 means that it can be decoded and that no field exceeds its limit. 0 means nothing: decode it to see.
    It is always 0 without compiled code.
    """
    return native.applying.scan_transfers(transfers) if native.IS_COMPILED else (0, 0, 0)


def scan_transactions(transactions: bytes | memoryview) -> tuple[int, int]:
    """How many legs they have, and all their flags, as in scan_transfers. The count is also 0 if any has conditions."""
    return native.applying.scan_transactions(transactions) if native.IS_COMPILED else (0, 0)
