"""The Bloom filter in each index file, which rules out nearly all keys that are not in that file.

A key sets eight bits in one block of 64 bytes. The last 32-bit word of a block is a checksum of its content and
position, so a block can be read and verified alone. A checksum is never 0, so 0 marks a cached block as not yet read.

A key is given by its *fingerprint*, a 64-bit hash whose highest bit is 0 for a transfer's id and 1 for any other key
(keys.py). The blocks are ordered by fingerprint. So those for ids come first, and only those are cached. runs.py calls
`fill` when it writes an index file, and `sift` when it searches one.

native/indexes/keys_and_filters.pxi has a compiled version of `sift`, which is used if it was built.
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
# The 32-bit words of a block that hold the filter's bits. The sixteenth is the checksum.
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
        # The highest bit chooses the blocks of ids or those of other keys. The next 32 bits, read as a fraction of
        # 2**32, choose one of these blocks.
        fraction = fingerprint >> 31 & 0xFFFFFFFF
        return (
            self.id_blocks + (fraction * self.other_blocks >> 32)
            if fingerprint >> 63
            else fraction * self.id_blocks >> 32
        )


def blocks_for(id_keys: int, other_keys: int) -> tuple[int, int]:
    """Return the numbers of blocks for this many ids, and for this many other keys."""
    per_block = _IDS_PER_BLOCK_OF_SMALL if id_keys <= _SMALL_IDS_MAX else _IDS_PER_BLOCK
    return id_keys // per_block + 1, other_keys // _OTHER_KEYS_PER_BLOCK + 1


def _bits_of(fingerprint: int) -> int:
    """Return a mask of the bits that a key sets in its block."""
    bits = 0
    for _ in range(_BITS_PER_KEY):
        fingerprint = fingerprint * ODD & MASK
        # Scale the product's upper 32 bits to a position among the block's 32 * WORDS bits.
        bits |= 1 << ((fingerprint >> 32) * 32 * WORDS >> 32)
    return bits


def fill(blocks: Blocks, first: int, hashes: Fingerprints, shape: FilterShape) -> None:
    """Set the Bloom filter bits for `hashes` in `blocks`, a part of the filter that begins at block number `first`.

    This computes `block_of` and `_bits_of` for all keys at once.
    """
    id_blocks = np.uint64(shape.id_blocks)
    other_blocks = np.uint64(shape.other_blocks)
    fractions = hashes >> 31 & 0xFFFFFFFF
    state = hashes.copy()
    numbers = np.where(hashes >> 63, id_blocks + (fractions * other_blocks >> 32), fractions * id_blocks >> 32)
    # `bits` has one item for each bit of `blocks`, and `starts` has the position there of each key's block.
    starts = (numbers.view(np.int64) - first) * 8 * BLOCK_BYTES
    bits = np.zeros(len(blocks) * 8 * BLOCK_BYTES, np.bool_)
    for _ in range(_BITS_PER_KEY):
        state *= np.uint64(ODD)
        bits[starts + ((state >> 32) * (32 * WORDS) >> 32).view(np.int64)] = True
    blocks |= np.packbits(bits, bitorder="little").view("<u4").reshape(blocks.shape)


def checksums(blocks: Blocks, numbers: NDArray[np.uint64], salt: int) -> NDArray[np.uint32]:
    """Return the checksum of each block, given the blocks' `numbers` within the filter."""
    totals = blocks[:, :WORDS].astype(np.uint64) @ _FACTORS + (numbers + np.uint64(salt)) * np.uint64(ODD)
    result: NDArray[np.uint32] = np.maximum(totals >> 32, 1).astype(np.uint32)
    return result


def sift(
    hashes: "array[int]",
    places: "array[int]",
    described: tuple[int, int, int, int],
    memory: mmap | None,
    read: Callable[["array[int]"], bytes],
) -> "array[int] | None":
    """Return those `places` (indexes into `hashes`) that pass the Bloom filter, in any order; None if it is corrupt.

    `described` is a FilterShape as a plain tuple. `memory` caches as many of the filter's first blocks as fit. `read`
    returns the blocks at given offsets of the file.
    """
    shape = FilterShape(*described)
    cache = bytearray() if memory is None else memory
    numbers = [shape.block_of(hashes[place]) for place in places]
    blocks = {number: cache[number * BLOCK_BYTES : (number + 1) * BLOCK_BYTES] for number in numbers}
    # A block whose checksum is 0 or absent is not cached, and must be read.
    if unread := [number for number, block in blocks.items() if not any(block[4 * WORDS :])]:
        locations = (divmod(number, BLOCKS_PER_PAGE) for number in unread)
        data = read(
            array("q", ((shape.first_page + page) * PAGE_BYTES + index * BLOCK_BYTES for page, index in locations))
        )
        words = np.frombuffer(data, "<u4").reshape(len(unread), WORDS + 1)
        if (checksums(words, np.array(unread, np.uint64), shape.salt) != words[:, WORDS]).any():
            return None
        for index, number in enumerate(unread):
            blocks[number] = data[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]
            if number * BLOCK_BYTES < len(cache):
                cache[number * BLOCK_BYTES : (number + 1) * BLOCK_BYTES] = blocks[number]
    # A key passes if its block has all of the key's bits set.
    candidates = zip(places, numbers, strict=True)
    return array(
        "q",
        (
            index
            for index, block_number in candidates
            if not _bits_of(hashes[index]) & ~int.from_bytes(blocks[block_number], "little")
        ),
    )
