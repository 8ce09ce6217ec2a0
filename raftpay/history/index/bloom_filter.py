"""The Bloom filter in each index file, which rules out nearly all keys that are not in that file.

A key sets eight bits in one block of 64 bytes. The last 32-bit word of a block is a checksum of its content and
position, so a block can be read and verified alone. A checksum is never 0, so 0 marks a cached block as not yet read.

The blocks are ordered by key hash. Those for transfer ids come first, and only those are cached.

native/indexes/keys_and_filters.pxi has compiled versions of `fill` and `sift`, which are used if they were built.
"""

from array import array
from collections.abc import Callable
from mmap import mmap
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftpay.history.index.keys import MASK, Fingerprints
from raftpay.history.index.pages import CONTENT_BYTES, PAGE_BYTES

BLOCK_BYTES: Final = 64
BLOCKS_PER_PAGE: Final = CONTENT_BYTES // BLOCK_BYTES
# A false positive costs a thousand times as much as a filter test. Files with at most this many ids are numerous but
# small, so they can afford a false positive rate of 1 in 10,000. Larger files save space with a rate of 1 in 700.
_SMALL_IDS_MAX: Final = 1 << 22
_IDS_PER_BLOCK_OF_SMALL: Final = 20
_IDS_PER_BLOCK: Final = 32
# Keys other than ids are seldom searched for, so a false positive rate of 1 in 25 is acceptable.
_OTHER_KEYS_PER_BLOCK: Final = 64
WORDS: Final = 15
_BITS_PER_KEY: Final = 8
# The multiplier that spreads a key's bits, and that the checksums of blocks and of lookup records use.
ODD: Final = 0x9E3779B97F4A7C15
_FACTORS: Final = np.array([pow(ODD, power + 2, 2**64) for power in range(WORDS)], np.uint64)

Blocks = NDArray[np.uint32]


class FilterShape(NamedTuple):
    """The size and position of the Bloom filter within an index file."""

    id_blocks: int
    other_blocks: int
    first_page: int
    # Seeds the checksums of the blocks, and differs from file to file.
    salt: int

    def block_of(self, fingerprint: int) -> int:
        share = fingerprint >> 31 & 0xFFFFFFFF
        return self.id_blocks + (share * self.other_blocks >> 32) if fingerprint >> 63 else share * self.id_blocks >> 32


def blocks_for(id_keys: int, other_keys: int) -> tuple[int, int]:
    per_block = _IDS_PER_BLOCK_OF_SMALL if id_keys <= _SMALL_IDS_MAX else _IDS_PER_BLOCK
    return id_keys // per_block + 1, other_keys // _OTHER_KEYS_PER_BLOCK + 1


def _bits_of(fingerprint: int) -> int:
    bits = 0
    for _ in range(_BITS_PER_KEY):
        fingerprint = fingerprint * ODD & MASK
        bits |= 1 << ((fingerprint >> 32) * 32 * WORDS >> 32)
    return bits


def fill(blocks: Blocks, first: int, hashes: Fingerprints, shape: tuple[int, int, int, int]) -> None:
    """Set the Bloom filter bits for `hashes` in `blocks`, a part of the filter that begins at block number `first`."""
    id_blocks = np.uint64(shape[0])
    other_blocks = np.uint64(shape[1])
    shares = hashes >> 31 & 0xFFFFFFFF
    state = hashes.copy()
    numbers = np.where(hashes >> 63, id_blocks + (shares * other_blocks >> 32), shares * id_blocks >> 32)
    starts = (numbers.view(np.int64) - first) * 8 * BLOCK_BYTES
    bits = np.zeros(len(blocks) * 8 * BLOCK_BYTES, np.bool_)
    for _ in range(_BITS_PER_KEY):
        state *= np.uint64(ODD)
        bits[starts + ((state >> 32) * (32 * WORDS) >> 32).view(np.int64)] = True
    blocks |= np.packbits(bits, bitorder="little").view("<u4").reshape(blocks.shape)


def checksums(blocks: Blocks, numbers: NDArray[np.uint64], salt: int) -> NDArray[np.uint32]:
    totals = blocks[:, :WORDS].astype(np.uint64) @ _FACTORS + (numbers + np.uint64(salt)) * np.uint64(ODD)
    found: NDArray[np.uint32] = np.maximum(totals >> 32, 1).astype(np.uint32)
    return found


def sift(
    hashes: "array[int]",
    places: "array[int]",
    described: tuple[int, int, int, int],
    memory: mmap | None,
    read: Callable[["array[int]"], bytes],
) -> "array[int] | None":
    """Return those `places` (indexes into `hashes`) that pass the Bloom filter, in any order; None if it is corrupt.

    `memory` caches as many of the filter's first blocks as fit. `read` returns the blocks at given offsets of the file.
    """
    shape = FilterShape(*described)
    held = bytearray() if memory is None else memory
    numbers = [shape.block_of(hashes[place]) for place in places]
    blocks = {number: held[number * BLOCK_BYTES : (number + 1) * BLOCK_BYTES] for number in numbers}
    if unknown := [number for number, block in blocks.items() if not any(block[4 * WORDS :])]:
        spots = (divmod(number, BLOCKS_PER_PAGE) for number in unknown)
        data = read(array("q", ((shape.first_page + page) * PAGE_BYTES + at * BLOCK_BYTES for page, at in spots)))
        words = np.frombuffer(data, "<u4").reshape(len(unknown), WORDS + 1)
        if (checksums(words, np.array(unknown, np.uint64), shape.salt) != words[:, WORDS]).any():
            return None
        for at, number in enumerate(unknown):
            blocks[number] = data[at * BLOCK_BYTES : (at + 1) * BLOCK_BYTES]
            if number * BLOCK_BYTES < len(held):
                held[number * BLOCK_BYTES : (number + 1) * BLOCK_BYTES] = blocks[number]
    asked = zip(places, numbers, strict=True)
    return array("q", (at for at, of in asked if not _bits_of(hashes[at]) & ~int.from_bytes(blocks[of], "little")))
