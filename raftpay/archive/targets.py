"""Sums up the sealed rows that post, void, expire or reverse a row. Called by history.py.

A payment may be refunded in any number of parts, and each refund needs the sum of those before it. So the sums of rows
with many are kept, and only newer rows are added. They are no part of the state: after a start each is computed once,
from whole columns where the refunds are close together.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final

import numpy as np

from raftpay.archive.archive import Archive
from raftpay.archive.index.keys import KeyKind, PackedKeys
from raftpay.errors import CorruptionError
from raftpay.ledger.sealed import TargetTotals
from raftpay.ledger.slices import Slices
from raftpay.ledger.transfers import TARGETED

# From so many targeting rows on, their sum is kept.
_MANY: Final = 4
_FEW_ROWS: Final = 32
# About 15 MB. The least recently used goes first.
_SUMS_MAX: Final = 65_536
# The work of a slice: rows that the index has led to, or rows in a row.
_SINGLE_ROWS: Final = 128
_SCANNED_ROWS: Final = 16_384
_COLUMNS: Final = ("link", "flags", "amount")
_NONE: Final = TargetTotals()

_Cells = list[tuple[int, ...]]


class TargetSums:
    """read: runs work that uses lookup files."""

    def __init__(self, archive: Archive, read: Callable[[Callable[[], _Cells]], Slices[_Cells]]) -> None:
        self._archive, self._read = archive, read
        # By row: the ordinal before which its sum is complete, and that sum.
        self._sums: OrderedDict[int, tuple[int, TargetTotals]] = OrderedDict()

    def of(self, rows: Sequence[int], *, end: int) -> Slices[dict[int, TargetTotals]]:
        """As SealedHistory.targeting."""
        sealed, found = self._archive.sealed, dict[int, TargetTotals]()
        if not rows or min(rows) >= (end := min(end, sealed.end)):
            return found
        among = range(sealed.ordinal_of(min(rows)), sealed.ordinal_of(end - 1) + 1)
        unknown = [row for row in rows if row not in self._sums]
        if len(unknown) == len(rows) <= _FEW_ROWS:
            ordinals = yield from self._archive.read_cache.do(partial(self._try_few, rows, among.start))
            if ordinals is not None:
                yield from self._add(found, rows, sorted({one for one in ordinals if one in among}))
                return found
        hits = yield from self._archive.index.find(KeyKind.TARGET, PackedKeys.of_rows(unknown), among, _MANY)
        counts = Counter(at for at, _ in hits)
        few = {row for at, row in enumerate(unknown) if counts[at] < _MANY}
        yield from self._add(found, few, sorted({ordinal for at, ordinal in hits if counts[at] < _MANY}))
        for row in dict.fromkeys(rows):
            if row not in few and (total := (yield from self._sum_of(row, among))) != _NONE:
                found[row] = total
        return found

    def _try_few(self, rows: Sequence[int], first: int) -> list[int] | None:
        """The quick way for rows that have about one targeting row each, or none."""
        try:
            return self._archive.index.try_few(KeyKind.TARGET, PackedKeys.of_rows(rows), first, len(rows) + _MANY - 2)
        except CorruptionError:
            return None

    def _sum_of(self, row: int, among: range) -> Slices[TargetTotals]:
        first, total = self._sums.get(row, (among.start, _NONE))
        if first > among.stop:
            first, total = among.start, _NONE
        found, key = {row: total}, PackedKeys.of_rows((row,))
        while first < among.stop:
            yield
            hits = yield from self._archive.index.find(KeyKind.TARGET, key, range(first, among.stop), _SINGLE_ROWS)
            ordinals = sorted(ordinal for _, ordinal in hits)[:_SINGLE_ROWS]
            is_last = len(ordinals) < _SINGLE_ROWS
            if not is_last and ordinals[-1] - ordinals[0] < _SCANNED_ROWS:
                first = yield from self._scan(found, row, range(ordinals[0], among.stop)[:_SCANNED_ROWS])
            else:
                yield from self._add(found, (row,), list(dict.fromkeys(ordinals)))
                first = among.stop if is_last else ordinals[-1] + 1
        self._sums[row] = among.stop, found[row]
        self._sums.move_to_end(row)
        if len(self._sums) > _SUMS_MAX:
            self._sums.popitem(last=False)
        return found[row]

    def _add(self, found: dict[int, TargetTotals], rows: Collection[int], ordinals: Sequence[int]) -> Slices[None]:
        """Adds those of the ordinals that target one of the rows. Two keys may share a fingerprint."""
        for first in range(0, len(ordinals), _SINGLE_ROWS):
            if first:
                yield
            cells = yield from self._read(partial(self._cells_at, ordinals[first : first + _SINGLE_ROWS]))
            for link, flags, amount in cells:
                if flags & TARGETED and link in rows:
                    found[link] = found.get(link, _NONE).plus(flags, amount)

    def _cells_at(self, ordinals: Sequence[int]) -> _Cells:
        cells: _Cells = []
        for number, group in groupby(map(self._archive.sealed.place_of, ordinals), itemgetter(0)):
            lookup = self._archive.lookup(number)
            places = [place for _, place in group if place < len(lookup)]
            lookup.read_ahead(places)
            cells += lookup.tuples(places, _COLUMNS)
        return cells

    def _scan(self, found: dict[int, TargetTotals], row: int, ordinals: range) -> Slices[int]:
        """Adds those of the ordinals that target the row, up to the end of their first segment. Returns the next."""
        number, place = self._archive.sealed.place_of(ordinals.start)

        def scan() -> _Cells:
            lookup = self._archive.lookup(number)
            places = range(place, len(lookup))[: len(ordinals)]
            links, flags, amounts = lookup.columns(places, _COLUMNS).values()
            are_its = (links == row) & (flags & TARGETED != 0)
            # No overflow: reversals send back at most the amount of their target.
            return [(len(places), int(np.bitwise_or.reduce(flags[are_its])), int(amounts[are_its].sum()))]

        ((count, flags, amount),) = yield from self._read(scan)
        found[row] = found[row].plus(flags, amount)
        return ordinals.start + max(count, 1)
