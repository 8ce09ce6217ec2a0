"""Defines the keys by which rows are indexed, and hashes them to 64-bit *fingerprints*. This module does no I/O.

| kind | key | maps to |
| --- | --- | --- |
| ID | a transfer's id | its row, or its position among the refused ids |
| REFERENCE | a reference that is not empty | the transfers that have it |
| PAIR | a key-value pair of metadata, as stored in JSON | the transfers that have it |
| TARGET | a row's number | the rows that post, void, expire or reverse it |
| VALUE | an account and a range of days (`ValueKey`) | the account's rows with a value date in that range |

Only this node knows the hash's seed, so nobody can choose keys that collide. Readers still check each match against the
row itself. A fingerprint's highest bit is 0 only for ids, so the ids, which are looked up most, sort together.

The index also keeps the smallest and the largest id (the *bounds*), so that ids that increase over time are known to be
new without a lookup. Separate bounds are kept for each *family* of ids: UUIDs of version 7, and other ids by length.

native/indexes/keys_and_filters.pxi has compiled versions of some of these functions, which are used if they were built.
"""

import re
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from hashlib import sha256
from itertools import accumulate, pairwise
from typing import Final, Self

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from raftpay import native
from raftpay.history.columns import Ints, SegmentColumns
from raftpay.ledger.flags import MOVES_NOTHING, NOTE, TARGETED
from raftpay.ledger.row import joined_texts
from raftpay.ledger.sealed_history import ANY_ACCOUNT, DAY_SPANS, RowQuery

MASK: Final = 2**64 - 1
OTHER_KEYS: Final = 1 << 63
UUID_LENGTH: Final = 36
UUID_VERSION_PLACE: Final = 14
_PAIR: Final = re.compile(rb'"(?:[^"\\]|\\.)*":"(?:[^"\\]|\\.)*"')

Fingerprints = NDArray[np.uint64]
Bounds = dict[int, tuple[bytes, bytes]]


class KeyKind(IntEnum):
    ID = 0
    REFERENCE = 1
    PAIR = 2
    TARGET = 3
    VALUE = 4


class PackedKeys(Struct, frozen=True, gc=False):
    """A list of keys in one UTF-8 buffer, with the offset at which each key ends."""

    data: bytes
    ends: "array[int]"
    # The offset at which each key starts, or None if each starts where the previous one ends.
    starts: "array[int] | None" = None

    @classmethod
    def of(cls, texts: Sequence[str]) -> Self:
        if native.IS_COMPILED:
            column = texts if isinstance(texts, native.TextColumn) else joined_texts((texts,))
            assert isinstance(column, native.TextColumn)
            return cls(column.utf8(), column.ends())
        encoded = [text.encode() for text in texts]
        return cls(b"".join(encoded), array("q", accumulate(map(len, encoded))))

    @classmethod
    def of_rows(cls, rows: "Sequence[int] | Ints") -> Self:
        return cls(np.asarray(rows, np.int64).tobytes(), array("q", np.arange(8, 8 * len(rows) + 1, 8).tobytes()))

    @property
    def are_filled(self) -> NDArray[np.bool_]:
        return np.diff(np.frombuffer(self.ends, np.int64), prepend=0) > 0


class KeyHasher:
    """Hashes keys to 64-bit fingerprints. `seed` is 64 random bits that clients must not know."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        digests = [sha256(b"%d %d" % (seed, kind)).digest() for kind in KeyKind]
        # For each KeyKind, the seed, the factor and the mark that `fingerprints` takes.
        self.keys = [
            (int.from_bytes(digest[:8]), int.from_bytes(digest[8:16]) | 1, OTHER_KEYS if kind else 0)
            for kind, digest in enumerate(digests)
        ]

    def of(self, kind: KeyKind, texts: PackedKeys) -> "array[int]":
        made = native.sealing.fingerprints if native.IS_COMPILED else fingerprints
        return made(texts.data, texts.starts, texts.ends, self.keys[kind])


def fingerprints(
    data: bytes, starts: "array[int] | None", ends: "array[int]", key: tuple[int, int, int]
) -> "array[int]":
    """Hash each string in `data` by mixing in its 8-byte words, then its length, with a folded multiplication."""
    seed, factor, mark = key
    found = array("Q")
    for start, end in zip((0, *ends) if starts is None else starts, ends, strict=False):
        state = seed
        text = data[start:end]
        for word in (*array("Q", text + bytes(-len(text) % 8)), len(text)):
            product = (state ^ word) * factor
            state = product & MASK ^ product >> 64
        found.append(state >> 1 | mark)
    return found


def pairs(data: bytes, ends: "array[int]") -> tuple["array[int]", "array[int]", "array[int]"]:
    """Find the key-value pairs in a column of JSON metadata, and return their starts, ends and row indexes."""
    starts = array("q")
    stops = array("q")
    owners = array("q")
    for place, (start, end) in enumerate(pairwise((0, *ends))):
        for match in _PAIR.finditer(data, start, end):
            starts.append(match.start())
            stops.append(match.end())
            owners.append(place)
    return starts, stops, owners


# ---- Bounds: the smallest and the largest id in an index file


def family_of(id_: bytes) -> int:
    return 0 if len(id_) == UUID_LENGTH and id_[UUID_VERSION_PLACE] == ord("7") else len(id_)


def bounds_of(data: bytes, ends: "array[int]") -> Bounds:
    ids = (data[start:end] for start, end in pairwise((0, *ends)) if start < end)
    return widest({family_of(id_): (id_, id_)} for id_ in ids)


def id_bounds(ids: PackedKeys) -> Bounds:
    found = native.sealing.bounds_of(ids.data, ids.ends) if native.IS_COMPILED else None
    return bounds_of(ids.data, ids.ends) if found is None else found


def widest(all_bounds: Iterable[Bounds]) -> Bounds:
    """Merge several sets of id ranges into one that covers them all, with one range for each kind of id."""
    found: Bounds = {}
    for bounds in all_bounds:
        for family, (least, greatest) in bounds.items():
            low, high = found.get(family, (least, greatest))
            found[family] = min(low, least), max(high, greatest)
    return dict(sorted(found.items()))


def within(data: bytes, ends: "array[int]", places: "array[int] | None", bounds: Bounds) -> "array[int]":
    """Return the indexes of the packed ids that lie within `bounds`. Only `places` are tested, or all if it is None."""
    found = array("q")
    for place in range(len(ends)) if places is None else places:
        id_ = data[ends[place - 1] if place else 0 : ends[place]]
        known = bounds.get(family_of(id_))
        if known is not None and known[0] <= id_ <= known[1]:
            found.append(place)
    return found


def places_within(ids: PackedKeys, places: "array[int] | None", bounds: Bounds) -> "array[int]":
    found = native.sealing.within(ids.data, ids.ends, places, bounds) if native.IS_COMPILED else None
    return within(ids.data, ids.ends, places, bounds) if found is None else found


# ---- Extracting the keys of a segment


@dataclass(frozen=True, slots=True)
class IndexEntries:
    """Index entries as parallel arrays of fingerprints and row offsets, sorted by fingerprint and then offset."""

    hashes: Fingerprints
    offsets: NDArray[np.uint32]

    def __len__(self) -> int:
        return len(self.hashes)

    def __getitem__(self, part: slice) -> "IndexEntries":
        return IndexEntries(self.hashes[part], self.offsets[part])


def entries_of(hasher: KeyHasher, segment: SegmentColumns) -> tuple[IndexEntries, Bounds]:
    """Return the index entries for all keys of a segment, and the ranges of its ids.

    An entry's offset is its row's position in the segment. The ids of refused transfers are numbered after the rows.
    """
    ids = PackedKeys.of(segment.ids)
    named = np.flatnonzero(ids.are_filled)
    parts = [(_array(hasher.of(KeyKind.ID, ids))[named], named), *_other_keys(hasher, segment)]
    hashes = np.concatenate([part[0] for part in parts])
    offsets = np.concatenate([part[1] for part in parts]).astype(np.uint32)
    return _sorted(hashes, offsets), id_bounds(ids)


def _other_keys(hasher: KeyHasher, segment: SegmentColumns) -> Iterable[tuple[Fingerprints, Ints]]:
    texts = segment.transfers.texts
    numbers = segment.transfers.numbers
    is_transfer = (numbers["flags"] & NOTE) == 0
    if (references := PackedKeys.of(texts["reference"])).data:
        places = np.flatnonzero(references.are_filled & is_transfer)
        yield _array(hasher.of(KeyKind.REFERENCE, references))[places], places
    if (cells := PackedKeys.of(texts.get("metadata", ()))).data:
        starts, ends, owners = (native.sealing.pairs if native.IS_COMPILED else pairs)(cells.data, cells.ends)
        hashes = _array(hasher.of(KeyKind.PAIR, PackedKeys(cells.data, ends, starts)))
        places = np.asarray(owners)
        yield hashes[is_transfer[places]], places[is_transfer[places]]
    if len(places := np.flatnonzero(numbers["flags"] & TARGETED)):
        yield _array(hasher.of(KeyKind.TARGET, PackedKeys.of_rows(numbers["link"][places]))), places
    if "value_date" in numbers:
        places = np.flatnonzero((numbers["value_date"] != 0) & ((numbers["flags"] & MOVES_NOTHING) == 0))
        debits, credits_, days = (numbers[name][places].astype(np.int64) for name in ("debit", "credit", "value_date"))
        keys = [_value_keys(accounts, days, 1) for accounts in (debits, credits_)]
        keys += [_value_keys(ANY_ACCOUNT, days - days % span, span) for span in (1, *DAY_SPANS)]
        yield from ((_array(hasher.of(KeyKind.VALUE, some)), places) for some in keys if len(places))


def _value_keys(accounts: "Ints | int", first_days: Ints, days: int) -> PackedKeys:
    return PackedKeys.of_rows(first_days | (accounts << 28 | days << 16))


def key_of(query: RowQuery) -> tuple[KeyKind, PackedKeys]:
    """Return the kind of key and the key to look up in the index for this query."""
    if (key := query.value_key) is not None:
        return KeyKind.VALUE, _value_keys(key.account, np.array([key.first_day], np.int64), key.days)
    if query.target is not None:
        return KeyKind.TARGET, PackedKeys.of_rows((query.target,))
    return KeyKind.REFERENCE if query.reference else KeyKind.PAIR, PackedKeys.of((query.reference or query.pair_text,))


def _array(hashes: "array[int]") -> Fingerprints:
    return np.frombuffer(hashes, np.uint64)


def _sorted(hashes: Fingerprints, offsets: NDArray[np.uint32]) -> IndexEntries:
    """Sort entries by fingerprint and offset.

    For speed, the lowest bits of each fingerprint are replaced by the entry's index, and those numbers are sorted
    instead of calling argsort. If dropping the bits has spoiled the order, which is rare, an exact sort follows.
    """
    low = np.uint64((1 << len(hashes).bit_length()) - 1)
    keys = hashes & ~low
    keys |= np.arange(len(keys), dtype=np.uint64)
    keys.sort()
    order = (keys & low).view(np.int64)
    found = IndexEntries(hashes[order], offsets[order])
    before = found[:-1]
    after = found[1:]
    if ((before.hashes > after.hashes) | ((before.hashes == after.hashes) & (before.offsets > after.offsets))).any():
        order = np.lexsort((offsets, hashes))
        return IndexEntries(hashes[order], offsets[order])
    return found
