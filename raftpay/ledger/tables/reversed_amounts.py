"""How much of each transfer its reversals have sent back, in parts that images share with the ledger.

Since command version 4 only the reversals in memory count here, and the others are recalled when needed. Before
that there is one entry per transfer ever reversed, and everything waits while an image is taken: copying a million
entries would block the node for too long. So an image only takes references to the parts, and a part is copied before
its first change after that.

A reversal can be reversed in turn. So the *net* refund of a transfer is the sum of its reversals, less the sum of their
reversals, plus the sum of the reversals of those, and so on. It follows from the rows alone, whichever command version
entered them, so neither snapshots nor digests store it.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from raftpay.ledger.row import REVERSAL, RowBlock

# Rows per part. Copying a full part takes a few tenths of a millisecond.
_PART_ROWS: Final = 1 << 14
# How many levels of reversals count towards a net refund, which bounds the work for one transfer. The number is odd,
# so leaving out deeper levels can only overstate a refund, and no payment is ever refunded beyond its amount.
LEVELS_MAX: Final = 15
# After so many new entries in `reversed_refunds`, those of rows that have left memory are discarded.
_CACHED_MAX: Final = 65_536

AmountsByRow = dict[int, int]


class ReversedAmounts:
    """row -> minor units, above 0. Rows that nothing was sent back from are absent.

    _parts: by row // _PART_ROWS. _shared: the numbers of parts that an image refers to.
    recalled: row -> what the reversals in dropped blocks have sent back, for rows that the current command names.
    """

    __slots__ = ("_parts", "_shared", "_trim_at", "prefetched", "reversed_refund_changes", "reversed_refunds")

    def __init__(self) -> None:
        self._parts: dict[int, AmountsByRow] = {}
        self._shared: set[int] = set()
        self.prefetched: dict[int, int] = {}
        # By row, the sum of its reversals less its net refund. A missing row has 0 if it is in memory or recalled.
        # For other rows this is a cache, which every new reversal keeps up to date.
        self.reversed_refunds: dict[int, int] = {}
        # A reader compares this count to learn whether an amount that it has read in slices is still current.
        self.reversed_refund_changes = 0
        self._trim_at = _CACHED_MAX

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return entries_of(list(self._parts.values()))

    def of(self, row: int) -> int:
        return self.in_memory(row) + self.prefetched.get(row, 0)

    def net(self, row: int) -> int:
        """Return the net refund of a row that is in memory or recalled."""
        return self.of(row) - self.reversed_refunds.get(row, 0)

    def add_reversed_refund(self, row: int, amount: int) -> None:
        self.reversed_refunds[row] = self.reversed_refunds.get(row, 0) + amount
        self.reversed_refund_changes += 1

    def cache_reversed_refunds(self, row: int, amount: int, *, changes: int) -> None:
        """Keep an amount that was read when `reversed_refund_changes` was `changes`, if it is current and there is room."""
        if changes == self.reversed_refund_changes and len(self.reversed_refunds) < self._trim_at:
            self.reversed_refunds[row] = amount

    def trim_reversed_refunds(self, first_in_memory: int) -> None:
        """Empty the cache if it is full. No rows may be recalled at that moment."""
        if len(self.reversed_refunds) >= self._trim_at:
            self.reversed_refunds = {
                row: amount for row, amount in self.reversed_refunds.items() if row >= first_in_memory
            }
            self._trim_at = len(self.reversed_refunds) + _CACHED_MAX

    def in_memory(self, row: int) -> int:
        part = self._parts.get(row // _PART_ROWS)
        return part.get(row, 0) if part else 0

    def add(self, row: int, amount: int) -> None:
        """amount: negative when a reversal is rolled back."""
        part = self._own_part(row // _PART_ROWS)
        total = part.get(row, 0) + amount
        if total:
            part[row] = total
        else:
            part.pop(row, None)  # A reversal of amount 0 leaves no entry.
            if not part:
                del self._parts[row // _PART_ROWS]

    def add_block(self, block: RowBlock, sign: int) -> None:
        """Counts the reversals of a block, or with the sign -1 no longer."""
        for offset in block.offsets_with(REVERSAL):
            self.add(block.links[offset], sign * block.amounts[offset])

    def begin_with(self, blocks: Iterable[RowBlock]) -> None:
        """Counts only the reversals in these blocks from now on."""
        self._parts, self._shared = {}, set()
        for block in blocks:
            self.add_block(block, 1)

    def update(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Adds the entries of an image, for rows that have none yet."""
        for row, amount in pairs:
            self._own_part(row // _PART_ROWS)[row] = amount

    def _own_part(self, number: int) -> AmountsByRow:
        if number in self._shared:
            self._shared.remove(number)
            self._parts[number] = self._parts[number].copy()
        return self._parts.setdefault(number, {})

    def shared_parts(self) -> list[AmountsByRow]:
        """All parts. They will not change any more."""
        self._shared = set(self._parts)
        return list(self._parts.values())


def entries_of(parts: Sequence[AmountsByRow]) -> Iterator[tuple[int, int]]:
    """The rows in the parts, and how much of each was sent back."""
    return chain.from_iterable(part.items() for part in parts)
