"""The format of a ledger snapshot: its messages and their order. writer.py writes them, and loader.py reads them.

A snapshot is a stream of msgpack messages, each preceded by its length (u32, little-endian). The head comes first, then
each table in parts, with the blocks of rows last. Chunk boundaries have no meaning. The storage package detects damaged
bytes with checksums.
"""

import struct
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from raftpay.ledger.results import Refusal
from raftpay.ledger.row import VERSIONS, LedgerRow
from raftpay.ledger.snapshot.digest import HasherState
from raftpay.ledger.types import SETTINGS_VERSION, Access

# A snapshot is written in the oldest version that can hold it, so that older releases can read it. Version 2 has 32-bit
# links and starts at row 0, and version 4 adds the access list to version 3. Version n + 1 has the columns of command
# version n (row.py). Version 5 is the minimum from the first command of version 4 on, and version 6 while there are
# settings.
ACCESS_VERSION: Final = 4
SNAPSHOT_VERSION: Final = max(SETTINGS_VERSION, VERSIONS[-1]) + 1
SNAPSHOT_VERSION_MIN: Final = 2
# Each message holds at most this many rows, which is a few hundred kilobytes.
PART_ROWS: Final = 4096

_LENGTH: Final = struct.Struct("<I")
# No valid message is this large. The limit stops a corrupt length from allocating gigabytes.
_MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024

Item = TypeVar("Item")


class BoundaryHead(Struct, frozen=True, array_like=True):
    """A SegmentBoundary as the snapshot stores it, without its balances."""

    number: int
    block: int
    row: int
    failed: int
    accounts: int
    time: int


class LedgerHead(Struct, frozen=True, array_like=True):
    """The first message of a ledger snapshot, with the counts and totals. `version` comes first in every version."""

    version: int
    # The fields of WindowSizes. The last one exists since snapshot version 3.
    sizes: tuple[int, ...]
    time: int
    # The sum of all amounts ever transferred, as decimal text because it has no upper bound.
    volume: str
    last_timestamp: int
    last_expiry_at: int
    is_out_of_order: bool
    expiries: int
    accounts: int
    # `movements` and `failed` are the numbers that the next row and the next failed id will get.
    movements: int
    failed: int
    # How many old blocks of rows the snapshot leaves out.
    dropped_blocks: int
    # How many holds have ever been placed.
    pendings: int
    # The snapshot's opening balances are those at the first of these segment boundaries.
    boundaries: list[BoundaryHead]
    fold: HasherState


class AccountsPart(Struct, frozen=True, array_like=True, tag=1):
    ids: list[str]
    currencies: list[str]
    references: list[str]
    codes: bytes
    flags: bytes
    guards: bytes
    limits: bytes
    created_at: bytes
    balances: list[bytes]


class BlockHead(Struct, frozen=True, array_like=True, tag=2):
    """Starts a block of rows in the snapshot. The block's rows and failed ids follow in later messages."""

    first: int
    first_slot: int
    first_failed: int


class RowsPart(Struct, frozen=True, array_like=True, tag=3):
    """Holds some rows of the current block, as the columns of RowColumns.texts and RowColumns.columns.

    A numeric column that was added after the first version is stored as empty bytes if all its values are 0.
    """

    texts: list[list[str]]
    columns: list[bytes]


class RunsPart(Struct, frozen=True, array_like=True, tag=11):
    """Holds the newer text columns of the RowsPart that follows, each run-length encoded by `runs_of`."""

    columns: list[tuple[bytes, list[str]]]


class RefusalsPart(Struct, frozen=True, array_like=True, tag=12):
    """Holds some failed ids of the current block with their reasons. It replaces FailedPart since version 5."""

    ids: list[str]
    refusals: list[Refusal]


class Version4Part(Struct, frozen=True, array_like=True, tag=13):
    """Holds the position at which command version 4 began, the number of note rows, and the number of open holds."""

    row: int
    account: int
    notes: int
    open_count: int


class AccountDetailsPart(Struct, frozen=True, array_like=True, tag=14):
    """Holds the account columns that snapshot version 5 added, for the accounts of the preceding AccountsPart."""

    callers: list[str]
    first_metadata: list[str]
    first_rows: bytes


class MetadataPart(Struct, frozen=True, array_like=True, tag=15):
    """Holds (account number, metadata) pairs for accounts whose metadata has changed since they were opened."""

    pairs: list[tuple[int, str]]


class FailedPart(Struct, frozen=True, array_like=True, tag=4):
    ids: list[str]


class StatusesPart(Struct, frozen=True, array_like=True, tag=5):
    """Holds some statuses of holds. Since version 5, the holds of dropped blocks are omitted, as all are open."""

    statuses: bytes


class RetainedHoldsPart(Struct, frozen=True, array_like=True, tag=6):
    """Holds some open holds from blocks that have left memory, each with the fields of the snapshot's version."""

    movements: list[LedgerRow]


class OpeningPart(Struct, frozen=True, array_like=True, tag=7):
    """Holds the balances that some accounts had at the snapshot's first segment boundary."""

    balances: list[bytes]


class FirstLimitsPart(Struct, frozen=True, array_like=True, tag=8):
    """Holds (account number, original overdraft limit) pairs for accounts whose limit has been changed."""

    pairs: list[tuple[int, int]]


class ReversedPart(Struct, frozen=True, array_like=True, tag=9):
    """Holds (row number, refunded amount) pairs. Since version 5 they are derived from the blocks instead."""

    pairs: list[tuple[int, int]]


class AccessPart(Struct, frozen=True, array_like=True, tag=10):
    """Holds some entries of the access list."""

    entries: list[Access]


class SettingsPart(Struct, frozen=True, array_like=True, tag=16):
    """Holds some (key, value) pairs of the replicated settings."""

    pairs: list[tuple[str, bytes]]


LedgerPart = (
    AccessPart
    | AccountsPart
    | BlockHead
    | RowsPart
    | FailedPart
    | StatusesPart
    | RetainedHoldsPart
    | OpeningPart
    | FirstLimitsPart
    | ReversedPart
    | RunsPart
    | RefusalsPart
    | Version4Part
    | AccountDetailsPart
    | MetadataPart
    | SettingsPart
)

_encoder: Final = msgspec.msgpack.Encoder()
_version_decoder: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_int_decoder: Final = msgspec.msgpack.Decoder(int)
_head_decoder: Final = msgspec.msgpack.Decoder(LedgerHead)
_part_decoder: Final = msgspec.msgpack.Decoder(LedgerPart)


class LedgerSnapshotVersionError(ValueError):
    """Raised when a snapshot has a format version, `found`, that this release cannot read."""

    def __init__(self, found: int) -> None:
        super().__init__(
            f"the ledger snapshot has version {found}, this release knows {SNAPSHOT_VERSION_MIN} to {SNAPSHOT_VERSION}"
        )
        self.found = found


def packed_message(content: Struct) -> bytes:
    body = _encoder.encode(content)
    return _LENGTH.pack(len(body)) + body


def read_ledger_snapshot(chunks: Iterable[bytes]) -> tuple[LedgerHead, Iterator[LedgerPart]]:
    """Return the head of a snapshot and an iterator over its other messages.

    Raises LedgerSnapshotVersionError for an unknown version, and ValueError if the bytes are not a snapshot.
    """
    messages = _messages(chunks)
    first = next(messages, None)
    if first is None:
        raise ValueError("the ledger snapshot is empty")
    parts = _version_decoder.decode(first)
    version = _int_decoder.decode(parts[0]) if parts else 0
    if not SNAPSHOT_VERSION_MIN <= version <= SNAPSHOT_VERSION:
        raise LedgerSnapshotVersionError(version)
    return _head_decoder.decode(first), map(_part_decoder.decode, messages)


def spans(count: int) -> Iterator[tuple[int, int]]:
    """Split a table of `count` rows into (first, last) ranges that each fit in one snapshot message."""
    return ((first, min(first + PART_ROWS, count)) for first in range(0, count, PART_ROWS))


def in_parts(items: Iterable[Item]) -> Iterator[list[Item]]:
    rest = iter(items)
    while part := list(islice(rest, PART_ROWS)):
        yield part


def _messages(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the length-prefixed messages of the stream, wherever its chunks happen to be split."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        start = 0
        while len(buffer) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer, start)
            if length > _MESSAGE_BYTES_MAX:
                raise ValueError(
                    f"a message of the ledger snapshot claims {length} bytes, at most {_MESSAGE_BYTES_MAX} are allowed"
                )
            end = start + _LENGTH.size + length
            if len(buffer) < end:
                break
            yield bytes(buffer[start + _LENGTH.size : end])
            start = end
        del buffer[:start]
    if buffer:
        raise ValueError(f"the ledger snapshot is truncated: it ends {len(buffer)} bytes into a message")
