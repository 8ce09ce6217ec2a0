"""The same payments in other bytes are the same file: saved again in another dialect, or as a workbook.

The first file with some payments is recorded under their digest. A later one takes its place in the register: its
digest of bytes, and for each payment the number of the line that it had there. So it sends the very same ids.

Six bytes for each payment of a file: enough to tell whether two files overlap without reading either. Pure.

A sketch is kept in the register, so this is a format. It only selects the files that overlap.py compares exactly.
"""

import base64
import sys
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import compress
from typing import Final, Self
from zlib import crc32

from raftpay.ledger import Transfer, TransferRecord

_DIGEST_BYTES: Final = 16
# The line of the first payment, below a header.
_FIRST_LINE: Final = 2


class FileFingerprint:
    """The digest of a file's payments, in their order, and the lines on which they are."""

    def __init__(self) -> None:
        self._hash = blake2b(digest_size=_DIGEST_BYTES)
        # For each payment that is not on the line after the one before: how many came before it, and its line.
        self._jumps = array("Q")
        self._next = _FIRST_LINE
        self.count = 0

    def see(self, lines: Iterable[int], contents: Sequence[bytes]) -> None:
        """contents: self-delimiting, as msgpack is."""
        self._hash.update(b"".join(contents))
        for before, line in enumerate(lines, self.count):
            if line != self._next:
                self._jumps.extend((before, line))
            self._next = line + 1
        self.count += len(contents)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    @property
    def jumps(self) -> Iterable[int]:
        return self._jumps


@dataclass(frozen=True, slots=True)
class OriginalFile:
    """The first file that had some payments. content, lines: as of Run. jumps: as of Fingerprint."""

    content: str
    lines: int
    jumps: "array[int]"

    def numbers(self) -> Iterator[int]:
        """The line of each of its payments."""
        line, seen = _FIRST_LINE, 0
        for before, following in zip(self.jumps[::2], self.jumps[1::2], strict=True):
            yield from range(line, line + before - seen)
            line, seen = following, before
        yield from range(line, self.lines + 1)


_KEY_BYTES, _TAG_BYTES = 4, 2
# A set takes 20 times the memory of an array, so a long file is compared in parts.
_PART_KEYS_MIN: Final = 150_000
_PARTS_MAX: Final = 8


def normal_reference(reference: str) -> str:
    """What a spreadsheet leaves of a reference."""
    return reference.strip().lstrip("0").lower()


@dataclass(frozen=True, slots=True)
class Sketch:
    """For each payment in order. keys: a checksum of its payer, payee and amount. tags: one of its reference."""

    keys: "array[int]" = field(default_factory=lambda: array("I"))
    tags: "array[int]" = field(default_factory=lambda: array("H"))

    def add(self, payments: Sequence[Transfer | TransferRecord]) -> Self:
        self.keys.extend([crc32(f"{one.debit_account} {one.credit_account} {one.amount}".encode()) for one in payments])
        self.tags.extend([crc32(normal_reference(one.reference).encode()) & 0xFFFF for one in payments])
        return self

    def shared_with(self, others: Iterable["Sketch"]) -> set[int]:
        """The keys that one of the others has too."""
        shared, theirs = set[int](), [other.keys for other in others]
        step = max(_PART_KEYS_MIN, len(self.keys) // _PARTS_MAX + 1)
        for start in range(0, len(self.keys) if theirs else 0, step):
            shared.update(*map(set(self.keys[start : start + step]).intersection, theirs))
        return shared

    def count(self, keys: set[int]) -> tuple[Counter[int], Counter[tuple[int, int]]]:
        """How many payments have each of these keys, and each of them with each tag."""
        chosen = bytes(map(keys.__contains__, self.keys))
        own = list(compress(self.keys, chosen))
        return Counter(own), Counter(zip(own, compress(self.tags, chosen), strict=True))

    def encode(self) -> str:
        return base64.b64encode(_swapped(self.keys).tobytes() + _swapped(self.tags).tobytes()).decode()

    @classmethod
    def decode(cls, text: str) -> Self:
        data = base64.b64decode(text)
        border = len(data) // (_KEY_BYTES + _TAG_BYTES) * _KEY_BYTES
        return cls(_swapped(array("I", data[:border])), _swapped(array("H", data[border:])))


def _swapped(numbers: "array[int]") -> "array[int]":
    """Between this machine's byte order and little-endian."""
    if sys.byteorder == "big":
        numbers = numbers[:]
        numbers.byteswap()
    return numbers
