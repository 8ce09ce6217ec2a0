"""Six bytes for each payment of a file: enough to tell whether two files overlap without reading either. Pure.

A sketch is kept in the register, so this is a format. It only selects the files that overlap.py compares exactly.
"""

import base64
import sys
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Final, Self
from zlib import crc32

from raftpay.ledger import Transfer, TransferRecord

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
