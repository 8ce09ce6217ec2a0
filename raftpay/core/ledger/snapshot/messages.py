"""The format of a ledger snapshot: its messages and their order. writer.py writes them, and loader.py reads them.

A snapshot is a stream of msgpack messages, each preceded by its length (u32, little-endian). The head comes first, then
each table in parts, with the blocks of rows last. The stream may be split into chunks anywhere, even inside a message.
The storage package detects damaged bytes with checksums.

A large ledger keeps its older accounts and holds in table files (account_files.py, hold_files.py). A FilesPart then
names those files, and the other messages leave out what they contain.

A *row* is a transfer, the expiry of a hold, or a note of another event, and a *block* is a few thousand consecutive
rows (row.py). A *failed id* is the id of a refused transfer. A *retained* hold is an open hold whose block has left
memory. A field of type `bytes` usually has one column of numbers, packed little-endian.
"""

import struct
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Annotated, Final

import msgspec
from msgspec import Struct

from raftpay.core.ledger.row import VERSIONS, LedgerRow
from raftpay.core.ledger.snapshot.digest import HasherState
from raftpay.core.ledger.table_files import TableRef
from raftpay.core.ledger.tables.freeze_state import FreezeState
from raftpay.model.results import Refusal
from raftpay.model.types import FREEZE_IDS_VERSION, Access

# A snapshot is written in the oldest format version that fits its content. A ledger from an old backup can
# lack what the later versions require, such as `v4_start`.
# - Version 2 has 32-bit links and starts at row 0. Version 3 has neither limit, and version 4 adds the access list.
# - Version n + 1 has the row columns of command version n (row.py).
# - A ledger needs version 5 once it has applied a command of version 4, and version 6 while it has settings.
# - Version 7 names table files.
# - A ledger needs version 8 once it has been sent a freeze with a direction or a reason.
# - It needs version 9 once it has been sent a freeze or an unfreeze in a command of version 8.
ACCESS_VERSION: Final = 4
SNAPSHOT_VERSION: Final = max(FREEZE_IDS_VERSION, VERSIONS[-1]) + 1
SNAPSHOT_VERSION_MIN: Final = 2
# Each message contains at most this many rows, which is a few hundred kilobytes.
PART_ROWS: Final = 4096

_LENGTH: Final = struct.Struct("<I")
# No valid message is this large. The limit stops a corrupt length from allocating gigabytes.
_MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024


class BoundaryHead(Struct, frozen=True, array_like=True):
    """A SegmentBoundary as the snapshot stores it, without its balances."""

    # A boundary is where one segment of history ends and the next begins. The first five fields count the segments,
    # blocks, rows, failed ids and accounts before it.
    number: int
    block: int
    row: int
    failed: int
    accounts: int
    time: int


class LedgerHead(Struct, frozen=True, array_like=True):
    """The first message of a ledger snapshot, with its counts and totals. `version` must stay the first field."""

    version: int
    # The sizes that all nodes must share (`WindowSizes.replicated`): at how many rows and failed ids a block ends, at
    # how many a segment ends, and the number of the first row. Before snapshot version 3, the last item is absent.
    sizes: tuple[int, ...]
    time: int
    # The sum of all amounts ever transferred, as decimal text because it has no upper bound.
    volume: str
    # The timestamps of the last transfer and the last expiry.
    last_timestamp: int
    last_expiry_at: int
    # True once a transfer was imported with a timestamp before an existing expiry, so the rows' times do not ascend.
    is_out_of_order: bool
    # How many expiries and how many accounts the ledger has, in memory or on disk.
    expiries: int
    accounts: int
    # `movements` is the number that the next row will get, and `failed` the number of the next refused id.
    movements: int
    failed: int
    # How many old blocks of rows the snapshot leaves out.
    dropped_blocks: int
    # How many holds have ever been placed.
    holds: int
    # The boundaries of the history segments in memory. OpeningPart has the balances at the first boundary.
    boundaries: list[BoundaryHead]
    # The running hashes of the state digest (digest.py).
    fold: HasherState


class AccountsPart(Struct, frozen=True, array_like=True, tag=1):
    """Some consecutive accounts as they are now, as columns of `Accounts`. `balances` has the four balance columns."""

    ids: list[str]
    currencies: list[str]
    references: list[str]
    codes: bytes
    flags: bytes
    # For each account, the bits that say what a transfer must check: its limits, and whether it is frozen or closed.
    guards: bytes
    limits: bytes
    created_at: bytes
    balances: list[bytes]


class BlockHead(Struct, frozen=True, array_like=True, tag=2):
    """Starts a block of rows in the snapshot. The block's rows and failed ids follow in later messages."""

    # The numbers of the block's first row, first hold and first refused id, each counted over the whole ledger.
    first: int
    first_hold_number: int
    first_failed: int


class RowsPart(Struct, frozen=True, array_like=True, tag=3):
    """Some rows of the current block, as text columns and packed numeric columns.

    A numeric column that is newer than command version 1 is stored as empty bytes if all its values are 0.
    """

    texts: list[list[str]]
    columns: list[bytes]


class RunsPart(Struct, frozen=True, array_like=True, tag=11):
    """The run-length encoded text columns, added after command version 1, for the rows in the next RowsPart."""

    # For each column, the packed lengths of its runs of equal texts, and the text of each run.
    columns: list[tuple[bytes, list[str]]]


class RefusalsPart(Struct, frozen=True, array_like=True, tag=12):
    """Some refused ids of the current block, with their reasons. It replaces FailedPart since snapshot version 5."""

    ids: list[str]
    refusals: list[Refusal]


class Version4Part(Struct, frozen=True, array_like=True, tag=13):
    """The row and account numbers at which command version 4 began, and the counts of NOTE rows and open holds."""

    row: int
    account: int
    notes: int
    open_count: int


class AccountDetailsPart(Struct, frozen=True, array_like=True, tag=14):
    """The account columns that snapshot version 5 added, for the accounts of the preceding AccountsPart."""

    callers: list[str]
    first_metadata: list[str]
    # For each account, how many rows the ledger had when the account was opened.
    first_rows: bytes


class MetadataPart(Struct, frozen=True, array_like=True, tag=15):
    """(account number, metadata) pairs for accounts whose metadata has changed since they were opened."""

    pairs: list[tuple[int, str]]


class FreezeReasonsPart(Struct, frozen=True, array_like=True, tag=19):
    """(account number, reason) pairs for frozen accounts, also for those that are in table files."""

    pairs: list[tuple[int, str]]


class FreezesPart(Struct, frozen=True, array_like=True, tag=20):
    """(account number, state) pairs for accounts that were frozen or unfrozen since command version 8."""

    pairs: list[tuple[int, FreezeState]]


class FailedPart(Struct, frozen=True, array_like=True, tag=4):
    """Some refused ids of the current block, without reasons. Only snapshots before version 5 have this message."""

    ids: list[str]


class StatusesPart(Struct, frozen=True, array_like=True, tag=5):
    """The statuses of a range of holds, one byte each.

    Since snapshot version 5, it omits the holds whose rows are on disk, because only open ones are kept from there.
    """

    statuses: bytes


class RetainedHoldsPart(Struct, frozen=True, array_like=True, tag=6):
    """Some open holds whose blocks of transfer rows are only on disk. Each has the fields of the snapshot's version."""

    movements: list[LedgerRow]


class OpeningPart(Struct, frozen=True, array_like=True, tag=7):
    """The balances of a range of accounts at the start of the snapshot's oldest segment of history."""

    balances: list[bytes]


class FirstLimitsPart(Struct, frozen=True, array_like=True, tag=8):
    """(account number, original overdraft limit) pairs for accounts whose limit has been changed."""

    pairs: list[tuple[int, int]]


class ReversedPart(Struct, frozen=True, array_like=True, tag=9):
    """(row number, refunded amount) pairs. Snapshots since version 5 omit them, and the loader recomputes them."""

    pairs: list[tuple[int, int]]


class AccessPart(Struct, frozen=True, array_like=True, tag=10):
    entries: list[Access]


class SettingsPart(Struct, frozen=True, array_like=True, tag=16):
    pairs: list[tuple[str, bytes]]


class StoredGroup(Struct, frozen=True, array_like=True):
    """The table files of one full group of accounts. A group is a fixed number of consecutive accounts.

    `columns` has the columns that never change, and `details` the references and the first metadata. `base` has the
    values that do change, such as the balances, as they were when that file was written.
    """

    columns: TableRef
    details: TableRef
    base: TableRef
    # The serial numbers of the change files that have later values of this group than its base, oldest first.
    changes: tuple[int, ...]


class HoldsFile(Struct, frozen=True, array_like=True):
    """A table file with `count` holds, and which of them are still open.

    `open_bits` is a big-endian number with one bit for each hold, set if it is open. The last hold has the lowest bit.
    """

    ref: TableRef
    count: int
    open_bits: bytes


class FilesPart(Struct, frozen=True, array_like=True, tag=17):
    """The table files with the oldest accounts and the oldest retained holds. It comes before all other accounts."""

    # The number of accounts in each group.
    group_accounts: Annotated[int, msgspec.Meta(ge=1)]
    groups: list[StoredGroup]
    # The change files, by serial number.
    changes: dict[int, TableRef]
    holds: list[HoldsFile]
    # The metadata of new accounts counts towards the size at which a segment ends. This is the account number up to
    # which it has been added up for the current segment, and the sum in bytes. Adding it up again would read the files.
    measured: tuple[int, int]


class ReplayedPart(Struct, frozen=True, array_like=True, tag=18):
    """A hash of the current balances in one group of accounts, with which the loader checks its result.

    Table files have only the balances from before the snapshot's rows, so the loader replays the rows and compares.
    `accounts` has the packed numbers of the hashed accounts, which include every account that the rows change. None
    means the whole group.
    """

    group: int
    accounts: bytes | None
    digest: bytes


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
    | FilesPart
    | ReplayedPart
    | FreezeReasonsPart
    | FreezesPart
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
    # `join` releases the GIL while it copies a long message, and `+` does not.
    return b"".join((_LENGTH.pack(len(body)), body))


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


def in_parts[Item](items: Iterable[Item]) -> Iterator[list[Item]]:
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
