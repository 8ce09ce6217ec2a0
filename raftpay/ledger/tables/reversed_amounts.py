"""Tracks how much of each transfer its reversals have refunded.

Since command version 4 only the reversals in memory count here, and the others are prefetched from disk when needed.
Before that version there is one entry per transfer ever reversed, and copying a million entries for a snapshot would
block the node for too long. So the entries are kept in parts, which a snapshot shares and which are copied on write.

A reversal can be reversed in turn. So the *net* refund of a transfer is the sum of its reversals, minus the sum of
their reversals, plus the sum of the reversals of those, and so on. It follows from the rows alone, whichever command
version added them, so neither snapshots nor digests store it.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from raftpay.ledger.row import REVERSAL, RowBlock

# Each copy-on-write part covers this many rows. Copying a full part takes a few tenths of a millisecond.
_PART_ROWS: Final = 1 << 14
# At most this many levels of reversals of reversals count towards a net refund, which bounds the work. The number is
# odd, so ignoring deeper levels can only overstate a refund, and no payment is refunded beyond its amount.
LEVELS_MAX: Final = 15
# After this many new entries in `reversed_refunds`, the entries for rows that have left memory are discarded.
_CACHED_MAX: Final = 65_536

AmountsByRow = dict[int, int]


class ReversedAmounts:
    """Maps the row number of a transfer to its refunded amount in minor units. Rows without a refund have no entry."""

    __slots__ = ("_parts", "_shared", "_trim_at", "prefetched", "reversed_refund_changes", "reversed_refunds")

    def __init__(self) -> None:
        # The entries are grouped by row // _PART_ROWS.
        self._parts: dict[int, AmountsByRow] = {}
        # A snapshot refers to the parts with these numbers, so they must be copied before they change.
        self._shared: set[int] = set()
        # For the rows that the current command names, this has the amounts that reversals on disk have refunded.
        self.prefetched: dict[int, int] = {}
        # For each row, this has how much of its refunds was reversed in turn. A row in memory or prefetched has 0 if it
        # is missing. For other rows this is a cache, which every new reversal keeps up to date.
        self.reversed_refunds: dict[int, int] = {}
        # A suspended query compares this counter to learn whether an amount that it has read is still current.
        self.reversed_refund_changes = 0
        self._trim_at = _CACHED_MAX

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return entries_of(list(self._parts.values()))

    def of(self, row: int) -> int:
        return self.in_memory(row) + self.prefetched.get(row, 0)

    def net(self, row: int) -> int:
        """Return a transfer's refunds minus those that were reversed. The row must be in memory or prefetched."""
        return self.of(row) - self.reversed_refunds.get(row, 0)

    def add_reversed_refund(self, row: int, amount: int) -> None:
        self.reversed_refunds[row] = self.reversed_refunds.get(row, 0) + amount
        self.reversed_refund_changes += 1

    def cache_reversed_refunds(self, row: int, amount: int, *, changes: int) -> None:
        """Cache an amount read from disk, unless the cache is full or a refund has been reversed in the meantime.

        `changes` is the value that `reversed_refund_changes` had when the read began.
        """
        if changes == self.reversed_refund_changes and len(self.reversed_refunds) < self._trim_at:
            self.reversed_refunds[row] = amount

    def trim_reversed_refunds(self, first_in_memory: int) -> None:
        """Evict the rows that have left memory if the cache is full. No rows may be prefetched at that moment."""
        if len(self.reversed_refunds) >= self._trim_at:
            self.reversed_refunds = {
                row: amount for row, amount in self.reversed_refunds.items() if row >= first_in_memory
            }
            self._trim_at = len(self.reversed_refunds) + _CACHED_MAX

    def in_memory(self, row: int) -> int:
        part = self._parts.get(row // _PART_ROWS)
        return part.get(row, 0) if part else 0

    def add(self, row: int, amount: int) -> None:
        """Add to the refunded amount of a row. `amount` is negative when a reversal is rolled back."""
        part = self._own_part(row // _PART_ROWS)
        total = part.get(row, 0) + amount
        if total:
            part[row] = total
        else:
            part.pop(row, None)  # The row may have no entry, because a reversal of amount 0 leaves none.
            if not part:
                del self._parts[row // _PART_ROWS]

    def add_block(self, block: RowBlock, sign: int) -> None:
        """Add the block's reversals to the totals if `sign` is 1, or subtract them if it is -1."""
        for offset in block.offsets_with(REVERSAL):
            self.add(block.links[offset], sign * block.amounts[offset])

    def begin_with(self, blocks: Iterable[RowBlock]) -> None:
        """Discard all totals, and count only the reversals in these blocks."""
        self._parts, self._shared = {}, set()
        for block in blocks:
            self.add_block(block, 1)

    def update(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Add the (row, amount) pairs of a snapshot. The rows must not have an entry yet."""
        for row, amount in pairs:
            self._own_part(row // _PART_ROWS)[row] = amount

    def _own_part(self, number: int) -> AmountsByRow:
        if number in self._shared:
            self._shared.remove(number)
            self._parts[number] = self._parts[number].copy()
        return self._parts.setdefault(number, {})

    def shared_parts(self) -> list[AmountsByRow]:
        """Return all parts for a snapshot. They will not change, because a later write copies its part first."""
        self._shared = set(self._parts)
        return list(self._parts.values())


def entries_of(parts: Sequence[AmountsByRow]) -> Iterator[tuple[int, int]]:
    """Yield the (row number, refunded amount) pairs of all the parts."""
    return chain.from_iterable(part.items() for part in parts)
