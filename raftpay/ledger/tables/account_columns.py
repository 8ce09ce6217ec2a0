"""The kinds of columns in the table of accounts, and their conversion to and from bytes.

With compiled code, a column of texts is a `TextColumn`, or an `InternedTexts` if it has few distinct values, and the
index of ids is a `Names`. None of them keeps a Python object for an account. Without compiled code they are lists and a
dict. The functions here give the same results for both. They copy what they read, so any thread may use them on cells
that no longer change.

In this module, a *cell* is one value of a column, and `row` is an account's number.
"""

import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, count, pairwise
from typing import Final, Generic, TypeVar, cast

from msgspec import Raw

from raftpay import native
from raftpay.ledger.row import joined_texts, new_texts

# A column with this many accounts gets memory of its own, in which it can grow without being copied.
LONG_ACCOUNTS: Final = 65_536
# Texts are copied in pieces of this many, so that no single call holds the GIL for long.
_PIECE_ACCOUNTS: Final = 16_384
# A SparseColumn is divided into parts for this many accounts. Copying one takes some tens of microseconds.
_PART_ACCOUNTS: Final = 4096

Cell = TypeVar("Cell")


def pack_numbers(numbers: "array[int]") -> bytes:
    """Return the numbers as little-endian bytes, whatever the machine's byte order."""
    if sys.byteorder == "big":
        numbers = numbers[:]
        numbers.byteswap()
    return numbers.tobytes()


def unpack_numbers(typecode: str, data: bytes) -> "array[int]":
    numbers: array[int] = array(typecode, data)
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers


def zeros(typecode: str, size: int) -> "array[int]":
    return array(typecode, [0]) * size


def new_interned_texts() -> list[str]:
    """Return an empty column for texts that have few distinct values."""
    return native.InternedTexts() if native.IS_COMPILED else []


def new_id_index(ids: list[str]) -> dict[str, int]:
    """Return an empty index of the column `ids`. An id must be in that column for as long as it is in the index."""
    return native.Names(ids) if native.IS_COMPILED else {}


def reserve_ids(index: dict[str, int], total: int) -> None:
    """Make room for `total` ids in all, so that the index is not rebuilt again and again while they are added."""
    if native.IS_COMPILED and isinstance(index, native.Names):
        index.reserve(total)


def index_ids(index: dict[str, int], ids: list[str], first: int) -> None:
    """Add the ids from number `first` on to the index. A duplicate adds no entry, which lets the caller detect it."""
    if native.IS_COMPILED and isinstance(index, native.Names):
        index.remember(first)
    else:
        index.update(zip(ids[first:], count(first)))


def move_to_own_pages(columns: Iterable["list[str] | array[int]"]) -> None:
    """Give each column memory of its own, in which it can grow without being copied. This needs compiled code."""
    if not native.IS_COMPILED:
        return
    for column in columns:
        # The move needs address space for a moment. A column that stays where it is only grows more slowly.
        with suppress(MemoryError):
            native.applying.move_to_own_pages(column)


def texts_between(column: list[str], first: int, last: int) -> list[str]:
    """Return a copy of the texts [first, last), as a column of the type that `new_texts` returns."""
    if not (native.IS_COMPILED and isinstance(column, native.TextColumn | native.InternedTexts)):
        return column[first:last]
    if last - first <= _PIECE_ACCOUNTS:
        return column.part(first, last)
    return joined_texts(
        column.part(start, min(start + _PIECE_ACCOUNTS, last)) for start in range(first, last, _PIECE_ACCOUNTS)
    )


def encodable_texts(column: list[str], first: int, last: int) -> list[str]:
    """Return `column[first:last]` as a value for the msgpack encoder. Compiled code returns it already encoded."""
    if native.IS_COMPILED and isinstance(column, native.TextColumn):
        return cast(list[str], Raw(column.as_msgpack(first, last)))
    return column[first:last]


def count_bytes(column: list[str], first: int, last: int) -> int:
    """Return the size of the texts [first, last) as UTF-8."""
    if native.IS_COMPILED and isinstance(column, native.TextColumn):
        return column.count_bytes(first, last)
    return len("".join(column[first:last]).encode("utf-8", "surrogatepass"))


def pack_texts(texts: list[str]) -> tuple[bytes, bytes]:
    """Return all texts as UTF-8, and the offset at which each of them ends, as packed 64-bit numbers."""
    if native.IS_COMPILED and isinstance(texts, native.TextColumn):
        return texts.utf8(), pack_numbers(texts.ends())
    encoded = [text.encode("utf-8", "surrogatepass") for text in texts]
    return b"".join(encoded), pack_numbers(array("q", accumulate(map(len, encoded))))


def unpack_texts(utf8: bytes, packed_ends: bytes) -> list[str]:
    """Return the column that `pack_texts` encoded. Raises ValueError if the offsets do not fit the bytes."""
    texts = new_texts()
    ends = unpack_numbers("q", packed_ends)
    if (ends[-1] if ends else 0) != len(utf8):
        raise ValueError("the last text does not end where the data ends")
    if native.IS_COMPILED and isinstance(texts, native.TextColumn):
        texts.extend_utf8(utf8, ends)
        return texts
    for start, end in pairwise((0, *ends)):
        if not start <= end <= len(utf8):
            raise ValueError("a text ends outside of the data")
        texts.append(utf8[start:end].decode("utf-8", "surrogatepass"))
    return texts


def numbered(column: list[str], first: int, last: int) -> tuple[list[str], "array[int]"]:
    """Return the distinct texts among [first, last) in order of appearance, and each cell as an index into them."""
    if native.IS_COMPILED and isinstance(column, native.InternedTexts):
        return column.numbered(first, last)
    return number_texts(column[first:last])


def number_texts(texts: Sequence[str]) -> tuple[list[str], "array[int]"]:
    """Return the distinct texts in order of appearance, and each text as an index into them."""
    index_by_text = dict(zip(dict.fromkeys(texts), count()))
    return list(index_by_text), zeros("i", len(texts)) if len(index_by_text) == 1 else array(
        "i", map(index_by_text.__getitem__, texts)
    )


def extend_numbered(column: list[str], texts: list[str], numbers: "array[int]") -> None:
    """Append cells in the form that `numbered` returns. Raises IndexError for a number that has no text."""
    if native.IS_COMPILED and isinstance(column, native.InternedTexts):
        column.extend_numbered(texts, numbers)
    elif min(numbers, default=0) < 0:
        raise IndexError(f"text {min(numbers)} of {len(texts)}")
    else:
        column.extend(map(list(map(sys.intern, texts)).__getitem__, numbers))


class SparseColumn(Generic[Cell]):
    """A column in which only some accounts have a value. It may still have millions of them.

    It is divided into parts by account number. So it grows in small steps, and a copy shares all parts with the
    original until one of the two changes them.
    """

    __slots__ = ("_owned", "_parts")

    def __init__(self) -> None:
        # The values by account number, in parts that are keyed by `row // _PART_ACCOUNTS`.
        self._parts: dict[int, dict[int, Cell]] = {}
        # The keys of the parts that no copy shares. Only these parts may be changed in place.
        self._owned: set[int] = set()

    def __len__(self) -> int:
        return sum(map(len, self._parts.values()))

    def get(self, row: int) -> Cell | None:
        part = self._parts.get(row // _PART_ACCOUNTS)
        return None if part is None else part.get(row)

    def __setitem__(self, row: int, value: Cell) -> None:
        number = row // _PART_ACCOUNTS
        if number not in self._owned:
            self._parts[number] = self._parts.get(number, {}).copy()
            self._owned.add(number)
        self._parts[number][row] = value

    def update(self, pairs: Iterable[tuple[int, Cell]]) -> None:
        for row, value in pairs:
            self[row] = value

    def items(self, first: int, last: int) -> Iterator[tuple[int, Cell]]:
        """Yield the number and the value of each account in [first, last) that has a value, in ascending order."""
        for number in range(first // _PART_ACCOUNTS, -(-last // _PART_ACCOUNTS)):
            # The part is copied in one step, because the event loop may change it while another thread reads.
            part = self._parts.get(number, {}).copy()
            yield from ((row, part[row]) for row in sorted(part) if first <= row < last)

    def copy(self) -> "SparseColumn[Cell]":
        """Return a copy that shares all parts with this column. Each of the two copies a part before changing it."""
        copy = SparseColumn[Cell]()
        copy._parts = self._parts.copy()
        self._owned = set()
        return copy
