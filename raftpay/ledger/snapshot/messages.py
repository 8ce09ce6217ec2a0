"""The format of an image: its messages and their order. writer.py writes them, loader.py reads them.

An image is a stream of msgpack messages, each after its length (u32, little-endian): the head, then each table in
parts, in the order of the classes below, except that blocks come last. Chunk boundaries have no meaning. Detecting
damaged bytes is up to storage/ (crc).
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

# Version 2 has 32-bit links and starts at row 0. Version 4 has an access list; an image without one is written as
# version 3, so that older releases can read it. In the same way, version n + 1 has the columns of command version n
# (row.py), and is written only if a row needs them. Version 5 is written from the switch to command version 4 on.
# Version 6 is written while there are settings.
ACCESS_VERSION: Final = 4
SNAPSHOT_VERSION: Final = max(SETTINGS_VERSION, VERSIONS[-1]) + 1
SNAPSHOT_VERSION_MIN: Final = 2
# Rows per message: a few hundred kilobytes.
PART_ROWS: Final = 4096

_LENGTH: Final = struct.Struct("<I")
# Larger than any message written here, so that a corrupt length does not allocate gigabytes.
_MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024

Item = TypeVar("Item")


class BoundaryHead(Struct, frozen=True, array_like=True):
    """A Cut without its balances."""

    number: int
    block: int
    row: int
    failed: int
    accounts: int
    time: int


class LedgerHead(Struct, frozen=True, array_like=True):
    """What is known before any row. version is the first field in every version of this format.

    sizes: the fields of WindowSizes; the last one exists since version 3.
    volume: in decimal, because it has no upper bound.
    movements, failed: the numbers after the last row and the last failed id.
    dropped_blocks: how many blocks the image leaves out.
    pendings: the number of slots.
    cuts: the first is the one of the opening balances.
    """

    version: int
    sizes: tuple[int, ...]
    time: int
    volume: str
    last_timestamp: int
    last_expiry_at: int
    is_out_of_order: bool
    expiries: int
    accounts: int
    movements: int
    failed: int
    dropped_blocks: int
    pendings: int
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
    """Where the next block starts; its movements and failed ids follow."""

    first: int
    first_slot: int
    first_failed: int


class RowsPart(Struct, frozen=True, array_like=True, tag=3):
    """Some rows of the block, in the order of Cells.texts and Cells.columns. A later column of zeros is empty."""

    texts: list[list[str]]
    columns: list[bytes]


class RunsPart(Struct, frozen=True, array_like=True, tag=11):
    """The columns of texts that later versions add, for the RowsPart that follows. Each as digest.runs_of it."""

    columns: list[tuple[bytes, list[str]]]


class RefusalsPart(Struct, frozen=True, array_like=True, tag=12):
    """In place of a FailedPart, since version 5."""

    ids: list[str]
    refusals: list[Refusal]


class Version4Part(Struct, frozen=True, array_like=True, tag=13):
    """Books.switch, Movements.notes and Pendings.open_count."""

    row: int
    account: int
    notes: int
    open_count: int


class AccountDetailsPart(Struct, frozen=True, array_like=True, tag=14):
    """What version 5 adds to the AccountsPart before it."""

    callers: list[str]
    first_metadata: list[str]
    first_rows: bytes


class MetadataPart(Struct, frozen=True, array_like=True, tag=15):
    """Some pairs of Accounts.changed_metadata."""

    pairs: list[tuple[int, str]]


class FailedPart(Struct, frozen=True, array_like=True, tag=4):
    ids: list[str]


class StatusesPart(Struct, frozen=True, array_like=True, tag=5):
    """A part of Pendings.statuses. Since version 5 only those of the blocks: the remains are open."""

    statuses: bytes


class RetainedHoldsPart(Struct, frozen=True, array_like=True, tag=6):
    """Some of the open pending transfers of dropped blocks, each with the fields of the image's version."""

    movements: list[LedgerRow]


class OpeningPart(Struct, frozen=True, array_like=True, tag=7):
    """Some of the balances at the first cut."""

    balances: list[bytes]


class FirstLimitsPart(Struct, frozen=True, array_like=True, tag=8):
    """Some pairs of Accounts.first_limits."""

    pairs: list[tuple[int, int]]


class ReversedPart(Struct, frozen=True, array_like=True, tag=9):
    """Some pairs of Movements.reversed_amounts. Since version 5 they follow from the blocks."""

    pairs: list[tuple[int, int]]


class AccessPart(Struct, frozen=True, array_like=True, tag=10):
    """A part of Books.access."""

    entries: list[Access]


class SettingsPart(Struct, frozen=True, array_like=True, tag=16):
    """Some pairs of Settings.values."""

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
    """This release does not know the image's version, `found`."""

    def __init__(self, found: int) -> None:
        super().__init__(
            f"the ledger snapshot has version {found}, this release knows {SNAPSHOT_VERSION_MIN} to {SNAPSHOT_VERSION}"
        )
        self.found = found


def packed_message(content: Struct) -> bytes:
    body = _encoder.encode(content)
    return _LENGTH.pack(len(body)) + body


def read_ledger_snapshot(chunks: Iterable[bytes]) -> tuple[LedgerHead, Iterator[LedgerPart]]:
    """The head and an iterator over the parts. Raises LedgerSnapshotVersionError, and ValueError for bytes that are no image."""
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
    """The row ranges of the parts of a table with `count` rows."""
    return ((first, min(first + PART_ROWS, count)) for first in range(0, count, PART_ROWS))


def in_parts(items: Iterable[Item]) -> Iterator[list[Item]]:
    rest = iter(items)
    while part := list(islice(rest, PART_ROWS)):
        yield part


def _messages(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """The messages of the stream, whatever its chunks."""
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
