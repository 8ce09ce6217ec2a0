"""Packs the rows and the directory of a row-major lookup file (lookup_format.py).

A lookup file is a copy of a segment's rows for fast reads. In the row-major layout, each row's texts lie next to its
numbers. lookup_format.py calls this module to write such a file.

Rows and directory are arrays of *records* of one width. A record ends with its own checksum, so it can be read and
verified without the rest of its page.

- A row has its numbers, the sizes of its texts, and then the texts themselves. Every row of a file has the same room
  for texts. The texts of a row that needs more are in the section `long_texts`, and cost a second read.
- The *directory* lists each row under both its accounts, sorted by account and then by row. Its records are blocks of
  such entries. The section `heads` has the first account of each block, and readers keep it in memory.

native/queries/records.pxi has a compiled version of `copy_texts`, and verifies the checksums too.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from raftpay import native
from raftpay.history.columns import PIECE_ROWS, AccountMoves, Ints, Numbers
from raftpay.history.index.bloom_filter import ODD

LONG_TEXTS: Final = "long_texts"
BLOCK_BYTES: Final = 512
_CHECKSUM_BYTES: Final = 4
# A row has room for at most this many bytes of texts, because a scan over the numbers of many rows reads them too.
TEXTS_BYTES_MAX: Final = 256
# On average, at most this many bytes of that room stay unused in each row.
_UNUSED_BYTES_MAX: Final = 32


def salts_of(digest: bytes) -> tuple[int, int]:
    """Return the numbers that seed the checksums of the rows and of the directory, given the segment's digest."""
    return int.from_bytes(digest[:8], "little"), int.from_bytes(digest[8:16], "little")


def block_entries(entry_bytes: int) -> int:
    """Return how many entries of this size fit into a block of the directory."""
    return (BLOCK_BYTES - _CHECKSUM_BYTES) // entry_bytes


def choose_texts_bytes(totals: Ints) -> int:
    """Return how many bytes each row reserves for its texts. `totals` has the number that each row needs.

    The result is the largest size that some row needs, within the limits TEXTS_BYTES_MAX and _UNUSED_BYTES_MAX.
    """
    # For each possible room, `counts` has the number of rows that need exactly that much. `unused` has the bytes that
    # all rows together would leave empty. A row whose texts do not fit leaves all of its room empty.
    counts = np.bincount(np.minimum(totals, TEXTS_BYTES_MAX + 1), minlength=TEXTS_BYTES_MAX + 1)[: TEXTS_BYTES_MAX + 1]
    rooms = np.arange(TEXTS_BYTES_MAX + 1)
    unused = rooms * len(totals) - np.cumsum(rooms * counts)
    return int(rooms[(counts > 0) & (unused <= _UNUSED_BYTES_MAX * len(totals))].max(initial=0))


def new_records(count: int, size: int) -> Numbers:
    """Return a matrix of zero bytes for `count` records with `size` bytes of content, padded to 32-bit words."""
    return np.zeros((count, size + -size % 4 + _CHECKSUM_BYTES), np.uint8)


def put_texts(rows: Numbers, offset: int, room: int, columns: Sequence[tuple[bytes, Ints]], totals: Ints) -> memoryview:
    """Write each row's texts into it at `offset` if they fit into `room` bytes, and return those of the other rows.

    A column is its concatenated texts and the size of each. `totals` has the sum of each row's sizes.
    """
    is_long = totals > room
    long_sizes = totals * is_long
    long_texts = np.empty(int(long_sizes.sum()), np.uint8)
    # For each row, where its next text goes. A value n >= 0 is an offset in `rows`. A negative value ~n stands for the
    # offset n in `long_texts`.
    targets = np.where(is_long, ~(np.cumsum(long_sizes) - long_sizes), np.arange(len(rows)) * rows.shape[1] + offset)
    for data, sizes in columns:
        copy = native.paging.copy_texts if native.IS_COMPILED else copy_texts
        copy(data, sizes, targets, rows.reshape(-1), long_texts)
    return memoryview(long_texts.data)


def copy_texts(data: bytes, sizes: Ints, targets: Ints, rows: Numbers, long_texts: Numbers) -> None:
    """Copy each of the concatenated texts in `data` to its target, and move the target past it.

    A target n >= 0 is an offset in `rows`, and a negative target ~n is the offset n in `long_texts`.
    """
    start = 0
    short = rows.data
    long = long_texts.data
    for size, target in zip(sizes.tolist(), targets.tolist(), strict=True):
        if target >= 0:
            short[target : target + size] = data[start : start + size]
        else:
            long[~target : ~target + size] = data[start : start + size]
        start += size
    targets += np.where(targets >= 0, sizes, -sizes)


def pack_directory(moves: AccountMoves, place_bits: int) -> tuple[Numbers, bytes, int]:
    """Return the blocks of the directory without their checksums, their heads, and the size of an entry in bytes.

    An entry is an account's number, followed by `place_bits` bits with the row's position in the segment. The *heads*
    are the first account of each block.
    """
    accounts = np.repeat(moves.accounts.astype("<i8"), np.diff(moves.starts))
    entry_bytes = max(1, (int(accounts.max(initial=0)).bit_length() + place_bits + 7) // 8)
    count = block_entries(entry_bytes)
    blocks = new_records(-(-len(accounts) // count), BLOCK_BYTES - _CHECKSUM_BYTES)
    keys = np.zeros(len(blocks) * count, "<i8")
    # The lowest bit of `moves.entries` tells debit from credit, and is dropped.
    keys[: len(accounts)] = accounts << place_bits | moves.entries >> 1
    # This view of the keys' low bytes lets numpy copy an entry as one item.
    entries = np.ndarray((len(blocks), count), f"V{entry_bytes}", keys, 0, (8 * count, 8))
    blocks[:, : count * entry_bytes].view(entries.dtype)[:] = entries
    return blocks, accounts[::count].astype("<u4").tobytes(), entry_bytes


def with_checksums(records: Numbers, salt: int) -> memoryview:
    """Fill in the checksum of each record in the matrix, and return the bytes of all records."""
    _put_checksums(records.view("<u4"), salt)
    return memoryview(records.reshape(-1).data)


def _put_checksums(records: Numbers, salt: int) -> None:
    """Set the last word of each record to a weighted sum of its other words and of its number plus `salt`."""
    # ODD is an odd 64-bit constant, so its powers are odd too. The sum wraps around at 64 bits, and its upper half is
    # the checksum.
    factors = np.array([pow(ODD, power + 2, 2**64) for power in range(records.shape[1] - 1)], np.uint64)
    for first in range(0, len(records), PIECE_ROWS):
        piece = records[first : first + PIECE_ROWS]
        seeds = (np.arange(first, first + len(piece), dtype=np.uint64) + np.uint64(salt)) * np.uint64(ODD)
        piece[:, -1] = (piece[:, :-1].astype(np.uint64) @ factors + seeds) >> 32
