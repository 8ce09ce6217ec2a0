"""Summarises a file's payments compactly, so that `raftpay pay` recognises copies of the file and overlaps with it.

A `FileFingerprint` is a digest of the payments alone, so it stays the same if the file is saved in another format. The
ledger records the first file with each fingerprint. A later copy is paid with that file's ids, and so pays nothing
twice.

A `RowsFingerprint` is a digest of a table's cells. It stays the same whether a row is read as a payment, as a total or
as malformed, so it recognises a copy that another release has read differently (copies.py).

A `Sketch` has six bytes of checksums for each payment. Comparing sketches finds the files that may overlap, and
overlap.py then compares those files exactly. Sketches are stored in the ledger, so their format must not change.
"""

import base64
import sys
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import compress, islice, zip_longest
from typing import Final, NamedTuple, Self
from zlib import crc32

from raftpay.ledger import Transfer, TransferRecord

_DIGEST_BYTES: Final = 16
# The first payment is normally on line 2, below the header.
_FIRST_LINE: Final = 2
# Rows are digested in blocks of this many, column by column. The digest depends on the number.
_BLOCK_ROWS: Final = 200


class FileFingerprint:
    """Computes a digest of a file's payments in their order, and records the line number of each payment."""

    def __init__(self) -> None:
        self._hash = blake2b(digest_size=_DIGEST_BYTES)
        # Pairs of (payment index, line number), one for each payment that does not directly follow the previous line.
        # For payments on the lines 2, 3, 6 and 7, this is [2, 6].
        self.jumps = array("Q")
        self._next = _FIRST_LINE
        self.count = 0

    def see(self, lines: Iterable[int], contents: Sequence[bytes]) -> None:
        """Add payments, given their line numbers and their contents encoded as msgpack, which needs no separators."""
        self._hash.update(b"".join(contents))
        for index, line in enumerate(lines, self.count):
            if line != self._next:
                self.jumps.extend((index, line))
            self._next = line + 1
        self.count += len(contents)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()


@dataclass(frozen=True, slots=True)
class OriginalFile:
    """Describes the first file that contained a given list of payments, so that a copy can reuse its ids."""

    # The digest of that file's bytes, and its number of lines.
    content: str
    lines: int
    # Pairs of (payment index, line number), one for each payment that follows a skipped line in the original file.
    jumps: "array[int]"

    def numbers(self) -> Iterator[int]:
        """Yield the line number that each payment had in the original file."""
        line = _FIRST_LINE
        yielded_count = 0
        for index, line_after_jump in zip(self.jumps[::2], self.jumps[1::2], strict=True):
            yield from range(line, line + index - yielded_count)
            line = line_after_jump
            yielded_count = index
        yield from range(line, self.lines + 1)


class RowsFingerprint(NamedTuple):
    """The digest and the number of all rows below a table's header."""

    digest: str
    row_count: int


def fingerprint_rows(
    rows: Iterator[Sequence[str]], places: Mapping[str, int], settings: Mapping[str, str]
) -> RowsFingerprint:
    """Digest the columns that `places` gives by name and index, and the `settings` that apply to every row.

    The ledger stores the digest, so this must never change, and must use nothing that judges a row. It ignores the
    order of the columns, blanks around a cell, an amount's decimal mark, and zeros at the end of its decimals.
    """
    hasher = blake2b(ascii(sorted(settings.items())).encode(), digest_size=_DIGEST_BYTES)
    row_count = 0
    while block := list(islice(rows, _BLOCK_ROWS)):
        row_count += len(block)
        # Transpose the block, and pad short rows with empty cells.
        columns = dict(enumerate(zip_longest(*block, fillvalue="")))
        for name, place in sorted(places.items()):
            cells = list(map(str.strip, columns.get(place, [""] * len(block))))
            if name == "amount":
                cells = [cell.replace(",", ".") for cell in cells]
                cells = [cell.rstrip("0").rstrip(".") if "." in cell else cell for cell in cells]
            hasher.update("\0".join([name, *cells, ""]).encode(errors="backslashreplace"))
    return RowsFingerprint(hasher.hexdigest(), row_count)


# The sizes of a payment's two checksums in a sketch.
_KEY_BYTES = 4
_TAG_BYTES = 2
# Long lists of checksums are compared in parts of at least this many, as a set takes 20 times an array's memory.
_PART_KEYS_MIN: Final = 150_000
_PARTS_MAX: Final = 8


def normal_reference(reference: str) -> str:
    """Normalise a reference as a spreadsheet might: drop surrounding blanks and leading zeros, and ignore case."""
    return reference.strip().lstrip("0").lower()


@dataclass(frozen=True, slots=True)
class Sketch:
    """Two short checksums for each payment of a file, in order, from which overlaps with other files are estimated."""

    # A checksum of each payment's payer, payee and amount. These have nothing to do with the option --key.
    keys: "array[int]" = field(default_factory=lambda: array("I"))
    # A checksum of each payment's reference.
    tags: "array[int]" = field(default_factory=lambda: array("H"))

    def add(self, payments: Sequence[Transfer | TransferRecord]) -> Self:
        """Append the checksums of these payments, and return this sketch."""
        self.keys.extend(
            [crc32(f"{each.debit_account} {each.credit_account} {each.amount}".encode()) for each in payments]
        )
        self.tags.extend([crc32(normal_reference(each.reference).encode()) & 0xFFFF for each in payments])
        return self

    def shared_with(self, others: Iterable["Sketch"]) -> set[int]:
        """Return the checksums of payer, payee and amount (`keys`) that also occur in one of the `others`."""
        shared = set[int]()
        theirs = [other.keys for other in others]
        if not theirs:
            return shared
        step = max(_PART_KEYS_MIN, len(self.keys) // _PARTS_MAX + 1)
        for start in range(0, len(self.keys), step):
            shared.update(*map(set(self.keys[start : start + step]).intersection, theirs))
        return shared

    def count(self, keys: set[int]) -> tuple[Counter[int], Counter[tuple[int, int]]]:
        """Count the payments whose checksum is in `keys`: by that checksum, and by (checksum, reference's checksum)."""
        is_chosen = bytes(map(keys.__contains__, self.keys))
        chosen_keys = list(compress(self.keys, is_chosen))
        return Counter(chosen_keys), Counter(zip(chosen_keys, compress(self.tags, is_chosen), strict=True))

    def count_same(self, other: "Sketch") -> int:
        """Count the payments that both sketches have, with the same references."""
        shared = self.shared_with([other])
        _, own_lines = self.count(shared)
        _, their_lines = other.count(shared)
        return (own_lines & their_lines).total()

    def repeats(self, other: "Sketch") -> bool:
        """Return whether at least half of the shorter sketch is in the longer one, with the same references."""
        same = self.count_same(other)
        return same > 0 and 2 * same >= min(len(self.keys), len(other.keys))

    def encode(self) -> str:
        """Return the sketch as the ledger stores it: all keys and then all tags, little-endian, in Base64."""
        return base64.b64encode(_little_endian(self.keys).tobytes() + _little_endian(self.tags).tobytes()).decode()

    @classmethod
    def decode(cls, text: str) -> Self:
        data = base64.b64decode(text)
        tags_start = len(data) // (_KEY_BYTES + _TAG_BYTES) * _KEY_BYTES
        return cls(_little_endian(array("I", data[:tags_start])), _little_endian(array("H", data[tags_start:])))

    @classmethod
    def decode_start(cls, text: str) -> Self:
        """Decode the first `keys`, and no `tags`, from the start of an encoded sketch.

        The ledger stores a sketch in several records, and the first alone serves to pick candidates for a comparison.
        If the sketch is so short that `text` reaches its tags, those are decoded as a few false keys. At worst these
        add a candidate.
        """
        data = base64.b64decode(text)
        return cls(_little_endian(array("I", data[: len(data) - len(data) % _KEY_BYTES])))


def _little_endian(numbers: "array[int]") -> "array[int]":
    """Convert an array between this machine's byte order and little-endian."""
    if sys.byteorder == "big":
        numbers = numbers[:]
        numbers.byteswap()
    return numbers
