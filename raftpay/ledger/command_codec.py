"""Encodes and decodes the commands in the Raft log. An entry is a version byte followed by a msgpack `Command`.

Most commands only create transfers and transactions. If the compiled extension is available, such a command stays
encoded inside a `TransferCommand`. Only the transfers that the compiled rules cannot handle become Python objects.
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
# `scan_transfers` sets these extra bits in the flags that it returns if any transfer has metadata or a value date.
HAS_METADATA: Final = 1 << 24
HAS_VALUE_DATE: Final = 1 << 25


def read_command(payload: bytes) -> "Command | TransferCommand":
    """Decode the command in a log entry. Raises ValueError or RecursionError if the entry is malformed."""
    return (_try_read(payload) if native.IS_COMPILED else None) or _decoder.decode(memoryview(payload)[1:])


def _try_read(payload: bytes) -> "TransferCommand | None":
    return native.applying.TransferCommand.read(payload, _decode_transfers, _decode_transaction)


def try_compile(request: CreateTransfers | CreateTransactions, time: int) -> "TransferCommand | None":
    """Re-encode a decoded request as a command that the compiled code can apply.

    Returns None without compiled code, for a request repeated after data loss, or if a value cannot be encoded.
    """
    if not native.IS_COMPILED:
        return None
    try:
        payload = b"\0" + msgspec.msgpack.encode(Command(time, [request]))
    except (OverflowError, UnicodeEncodeError):
        return None
    return _try_read(payload)


def try_read_request(encoded: bytes | msgspec.Raw) -> "TransferCommand | None":
    """Parse one encoded request in compiled code, as a command of its own. Return None if only Python can."""
    return _try_read(b"\0\x92\0\x91" + encoded)


def encode_events(events: Sequence[Account | Transfer]) -> bytes:
    """Encode accounts or transfers as a msgpack array. Empty trailing fields are omitted, because a leader of an older
    release rejects fields that it does not know."""
    return _encode(list(map(_trimmed, events)))


def _trimmed(event: object) -> object:
    if isinstance(event, Transfer) and event.value_date is None:
        return astuple(event)[: -2 if event.metadata in (None, {}) else -1]
    return astuple(event)[:-1] if isinstance(event, Account) and event.metadata in (None, {}) else event


def encode_transactions(events: Sequence[Transaction]) -> bytes:
    """Encode transactions as a msgpack array, omitting their legs' empty trailing fields. Raises msgspec's errors."""
    if native.IS_COMPILED and (packed := native.applying.pack_transactions(_encode(events))):
        return packed
    return _encode([(id_, [*map(_trimmed, legs)], *rest) for id_, legs, *rest in map(astuple, events)])


def pack_transfers(transfers: Sequence[Transfer]) -> tuple[bytes, int, int] | None:
    """Encode transfers with compiled code, like `encode_events` but without the array header.

    Returns the bytes, all transfers' flags ORed together, and the last transfer's flags. Returns None if there is no
    compiled code, or if that code cannot confirm that all fields are within their limits. Raises msgspec's errors.
    """
    return native.applying.pack_transfers(_encode(transfers)) if native.IS_COMPILED else None


def scan_transfers(transfers: bytes | memoryview) -> tuple[int, int, int]:
    """Scan encoded transfers without decoding them.

    Returns their count, all their flags ORed together, and the last transfer's flags. A count above 0 proves that the
    array can be decoded and that no field exceeds its limit. A count of 0 proves nothing, so the caller must decode the
    array. The count is always 0 without compiled code.
    """
    return native.applying.scan_transfers(transfers) if native.IS_COMPILED else (0, 0, 0)


def scan_transactions(transactions: bytes | memoryview) -> tuple[int, int]:
    """Scan encoded transactions without decoding them. Return their total weight, and their legs' flags ORed together.

    A weight of 0 means that the caller must decode the array to check it. That is always the result without compiled
    code.
    """
    return native.applying.scan_transactions(transactions) if native.IS_COMPILED else (0, 0)
