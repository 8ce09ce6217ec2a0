"""Works out from the rows how much of an old transfer's refunds was taken back.

tables/reversed_amounts.py defines that amount, and knows it for every row in memory. This module reads it for a row
that has left memory. The work grows with the number of reversals of that one transfer, and the callers keep the result.
"""

from collections.abc import Sequence
from typing import Final

from raftpay.ledger.sealed import RowQuery, SealedHistory
from raftpay.ledger.slices import Slices
from raftpay.ledger.tables.books import LedgerTables
from raftpay.ledger.tables.reversed_amounts import LEVELS_MAX

_ROWS_PER_SLICE: Final = 256


class RefundReader:
    """Reads the ledger as it was when the reader was made, whatever is applied or dropped between two slices."""

    def __init__(self, tables: LedgerTables, sealed: SealedHistory) -> None:
        self._sealed, self._currencies = sealed, tables.accounts.currencies
        self._blocks, self._end = tables.transfers.blocks[:], len(tables.transfers)

    def reversed_refunds(self, row: int) -> Slices[int]:
        """Return how much of what the row's reversals sent back has been reversed in turn."""
        level, total, sign = (yield from self._reversals_of([row])), 0, 1
        for _ in range(LEVELS_MAX - 1):
            targets, level = list(level), {}
            for first in range(0, len(targets), _ROWS_PER_SLICE):
                yield
                level |= yield from self._reversals_of(targets[first : first + _ROWS_PER_SLICE])
            total, sign = total + sign * sum(level.values()), -sign
        return total

    def _reversals_of(self, targets: Sequence[int]) -> Slices[dict[int, int]]:
        """Return the row and the amount of each reversal of these rows."""
        found, sealed_end = dict[int, int](), self._blocks[0].first
        old = [row for row in targets if row < sealed_end]
        for target in (yield from self._sealed.targeting(old, end=sealed_end)) if old else ():
            first = target + 1
            while first < sealed_end:
                query = RowQuery(first, sealed_end, _ROWS_PER_SLICE, target=target)
                page = yield from self._sealed.rows(query, self._currencies)
                found.update((one.row, one.amount) for one in page)
                first = page[-1].row + 1 if len(page) == _ROWS_PER_SLICE else sealed_end
                yield
        for block in self._blocks:
            if len(block.ids) - block.reversals_known > 4 * _ROWS_PER_SLICE:
                yield
            if by_target := block.reversals():
                offsets = (offset for target in targets for offset in by_target.get(target, ()))
                found.update((block.first + at, block.amounts[at]) for at in offsets if block.first + at < self._end)
        return found
