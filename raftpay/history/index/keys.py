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
# This bit is set in the fingerprint of every key that is not an id.
NON_ID_BIT: Final = 1 << 63
UUID_LENGTH: Final = 36
# The position of the version digit in a UUID's text.
UUID_VERSION_PLACE: Final = 14
# Matches one "key":"value" of JSON metadata.
_PAIR: Final = re.compile(rb'"(?:[^"\\]|\\.)*":"(?:[^"\\]|\\.)*"')

Fingerprints = NDArray[np.uint64]
# The smallest and the largest id, by family (see `family_of`).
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
        """Pack integers, such as row numbers, as keys of 8 bytes each."""
        return cls(np.asarray(rows, np.int64).tobytes(), array("q", np.arange(8, 8 * len(rows) + 1, 8).tobytes()))

    @property
    def are_nonempty(self) -> NDArray[np.bool_]:
        """For each key, whether it has any bytes. Some rows, such as expiries, have the empty id."""
        return np.diff(np.frombuffer(self.ends, np.int64), prepend=0) > 0


class KeyHasher:
    """Hashes keys to 64-bit fingerprints. `seed` is 64 random bits that clients must not know."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        digests = [sha256(b"%d %d" % (seed, kind)).digest() for kind in KeyKind]
        # For each KeyKind, the `key` argument of `fingerprints`: a seed, an odd factor, and the highest bit to set.
        self.keys = [
            (int.from_bytes(digest[:8]), int.from_bytes(digest[8:16]) | 1, NON_ID_BIT if kind else 0)
            for kind, digest in enumerate(digests)
        ]

    def of(self, kind: KeyKind, texts: PackedKeys) -> "array[int]":
        """Return the fingerprint of each key."""
        hash_all = native.sealing.fingerprints if native.IS_COMPILED else fingerprints
        return hash_all(texts.data, texts.starts, texts.ends, self.keys[kind])


def fingerprints(
    data: bytes, starts: "array[int] | None", ends: "array[int]", key: tuple[int, int, int]
) -> "array[int]":
    """Hash each string in `data` by mixing in its 8-byte words, then its length, with a folded multiplication."""
    seed, factor, high_bit = key
    hashes = array("Q")
    for start, end in zip((0, *ends) if starts is None else starts, ends, strict=False):
        state = seed
        text = data[start:end]
        for word in (*array("Q", text + bytes(-len(text) % 8)), len(text)):
            product = (state ^ word) * factor
            state = product & MASK ^ product >> 64
        hashes.append(state >> 1 | high_bit)
    return hashes


def pairs(data: bytes, ends: "array[int]") -> tuple["array[int]", "array[int]", "array[int]"]:
    """Find the key-value pairs in a column of JSON metadata, and return their starts, ends and row indexes."""
    starts = array("q")
    stops = array("q")
    rows = array("q")
    for place, (start, end) in enumerate(pairwise((0, *ends))):
        for match in _PAIR.finditer(data, start, end):
            starts.append(match.start())
            stops.append(match.end())
            rows.append(place)
    return starts, stops, rows


# ---- Bounds: the smallest and the largest id in an index file


def family_of(id_: bytes) -> int:
    """Return the family of an id: 0 for a UUID of version 7, and otherwise its length."""
    return 0 if len(id_) == UUID_LENGTH and id_[UUID_VERSION_PLACE] == ord("7") else len(id_)


def bounds_of(data: bytes, ends: "array[int]") -> Bounds:
    """Return the bounds of the packed ids, ignoring empty ones."""
    ids = (data[start:end] for start, end in pairwise((0, *ends)) if start < end)
    return widest({family_of(id_): (id_, id_)} for id_ in ids)


def id_bounds(ids: PackedKeys) -> Bounds:
    """Return the bounds of the ids. Python computes them if there is no compiled code, or if that returns None."""
    # The compiled code returns None if a text is too long to be an id.
    bounds = native.sealing.bounds_of(ids.data, ids.ends) if native.IS_COMPILED else None
    return bounds_of(ids.data, ids.ends) if bounds is None else bounds


def widest(all_bounds: Iterable[Bounds]) -> Bounds:
    """Merge several sets of id ranges into one that covers them all, with one range for each family."""
    merged: Bounds = {}
    for bounds in all_bounds:
        for family, (least, greatest) in bounds.items():
            low, high = merged.get(family, (least, greatest))
            merged[family] = min(low, least), max(high, greatest)
    return dict(sorted(merged.items()))


def within(data: bytes, ends: "array[int]", places: "array[int] | None", bounds: Bounds) -> "array[int]":
    """Return the indexes of the packed ids that lie within `bounds`. Only `places` are tested, or all if it is None."""
    inside = array("q")
    for place in range(len(ends)) if places is None else places:
        id_ = data[ends[place - 1] if place else 0 : ends[place]]
        family_bounds = bounds.get(family_of(id_))
        if family_bounds is not None and family_bounds[0] <= id_ <= family_bounds[1]:
            inside.append(place)
    return inside


def places_within(ids: PackedKeys, places: "array[int] | None", bounds: Bounds) -> "array[int]":
    """Return the indexes of the `ids` within `bounds`. Only `places` are tested, or all if it is None."""
    # The compiled code returns None if `bounds`, which come from a file, are not what `bounds_of` makes of ids.
    inside = native.sealing.within(ids.data, ids.ends, places, bounds) if native.IS_COMPILED else None
    return within(ids.data, ids.ends, places, bounds) if inside is None else inside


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
    with_id = np.flatnonzero(ids.are_nonempty)
    parts = [(_as_numpy(hasher.of(KeyKind.ID, ids))[with_id], with_id), *_other_keys(hasher, segment)]
    hashes = np.concatenate([part[0] for part in parts])
    offsets = np.concatenate([part[1] for part in parts]).astype(np.uint32)
    return _sort_entries(hashes, offsets), id_bounds(ids)


def _other_keys(hasher: KeyHasher, segment: SegmentColumns) -> Iterable[tuple[Fingerprints, Ints]]:
    """Yield the keys other than ids in batches, each as (fingerprints, positions of their rows in the segment)."""
    texts = segment.transfers.texts
    numbers = segment.transfers.numbers
    is_transfer = (numbers["flags"] & NOTE) == 0
    if (references := PackedKeys.of(texts["reference"])).data:
        places = np.flatnonzero(references.are_nonempty & is_transfer)
        yield _as_numpy(hasher.of(KeyKind.REFERENCE, references))[places], places
    if (metadata := PackedKeys.of(texts.get("metadata", ()))).data:
        starts, ends, pair_rows = (native.sealing.pairs if native.IS_COMPILED else pairs)(metadata.data, metadata.ends)
        hashes = _as_numpy(hasher.of(KeyKind.PAIR, PackedKeys(metadata.data, ends, starts)))
        places = np.asarray(pair_rows)
        yield hashes[is_transfer[places]], places[is_transfer[places]]
    if len(places := np.flatnonzero(numbers["flags"] & TARGETED)):
        yield _as_numpy(hasher.of(KeyKind.TARGET, PackedKeys.of_rows(numbers["link"][places]))), places
    if "value_date" in numbers:
        places = np.flatnonzero((numbers["value_date"] != 0) & ((numbers["flags"] & MOVES_NOTHING) == 0))
        debits, credits_, days = (numbers[name][places].astype(np.int64) for name in ("debit", "credit", "value_date"))
        # A row is indexed by its day under each of its two accounts. Under ANY_ACCOUNT, it is indexed by its day and by
        # each longer span of days that contains that day.
        keys = [_value_keys(accounts, days, 1) for accounts in (debits, credits_)]
        keys += [_value_keys(ANY_ACCOUNT, days - days % span, span) for span in (1, *DAY_SPANS)]
        yield from ((_as_numpy(hasher.of(KeyKind.VALUE, batch)), places) for batch in keys if len(places))


def _value_keys(accounts: "Ints | int", first_days: Ints, days: int) -> PackedKeys:
    """Pack each `ValueKey` into one integer: 16 bits for the first day, 12 for `days`, and then the account."""
    return PackedKeys.of_rows(first_days | (accounts << 28 | days << 16))


def key_of(query: RowQuery) -> tuple[KeyKind, PackedKeys]:
    """Return the kind of key and the key to look up in the index for this query."""
    if (key := query.value_key) is not None:
        return KeyKind.VALUE, _value_keys(key.account, np.array([key.first_day], np.int64), key.days)
    if query.target is not None:
        return KeyKind.TARGET, PackedKeys.of_rows((query.target,))
    return KeyKind.REFERENCE if query.reference else KeyKind.PAIR, PackedKeys.of((query.reference or query.pair_text,))


def _as_numpy(hashes: "array[int]") -> Fingerprints:
    return np.frombuffer(hashes, np.uint64)


def _sort_entries(hashes: Fingerprints, offsets: NDArray[np.uint32]) -> IndexEntries:
    """Sort entries by fingerprint and offset.

    For speed, the lowest bits of each fingerprint are replaced by the entry's index, and those numbers are sorted
    instead of calling argsort. If dropping the bits has spoiled the order, which is rare, an exact sort follows.
    """
    index_mask = np.uint64((1 << len(hashes).bit_length()) - 1)
    keys = hashes & ~index_mask
    keys |= np.arange(len(keys), dtype=np.uint64)
    keys.sort()
    order = (keys & index_mask).view(np.int64)
    entries = IndexEntries(hashes[order], offsets[order])
    before = entries[:-1]
    after = entries[1:]
    if ((before.hashes > after.hashes) | ((before.hashes == after.hashes) & (before.offsets > after.offsets))).any():
        order = np.lexsort((offsets, hashes))
        return IndexEntries(hashes[order], offsets[order])
    return entries
