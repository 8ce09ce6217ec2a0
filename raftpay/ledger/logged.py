"""Commands as they are in the log: a version byte, then the msgpack of a `Command`.

Most commands only create ordinary transfers. Where compiled code is available, such a command stays as it is
(`PlainCommand`), and is decoded only if the ledger finds that it needs more than that.
"""

from typing import TYPE_CHECKING, Final

import msgspec

from raftpay import native
from raftpay.ledger.types import Command

if TYPE_CHECKING:
    from raftpay.native.plain import PlainCommand

_decoder: Final = msgspec.msgpack.Decoder(Command)


def read_command(payload: bytes) -> "Command | PlainCommand":
    """The command of a log entry. Raises ValueError or RecursionError if it cannot be decoded."""
    return (native.PlainCommand.read(payload) if native.IS_COMPILED else None) or decode_command(payload)


def count_plain(transfers: bytes | memoryview) -> int:
    """How many a msgpack array has, if it is known without decoding them that all are well formed and have no flags.

    Otherwise 0, as always without compiled code.
    """
    return native.plain.count_plain(transfers) if native.IS_COMPILED else 0


def decode_command(payload: bytes) -> Command:
    """The same, decoded in any case."""
    return _decoder.decode(memoryview(payload)[1:])
