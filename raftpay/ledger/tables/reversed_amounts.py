"""How much of each transfer its reversals have sent back, in parts that images share with the ledger.

Since command version 4 only the reversals in memory count here, and the others are recalled when needed. Before
that there is one entry per transfer ever reversed, and everything waits while an image is taken: copying a million
entries would block the node for too long. So an image only takes references to the parts, and a part is copied before
its first change after that.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from raftpay.ledger.transfers import REVERSAL, Block

# Rows per part. Copying a full part takes a few tenths of a millisecond.
_PART_ROWS: Final = 1 << 14

Part = dict[int, int]


class ReversedAmounts:
    """row -> minor units, above 0. Rows that nothing was sent back from are absent.

    _parts: by row // _PART_ROWS. _shared: the numbers of parts that an image refers to.
    recalled: row -> what the reversals in dropped blocks have sent back, for rows that the current command names.
    """

    __slots__ = ("_parts", "_shared", "recalled")

    def __init__(self) -> None:
        self._parts: dict[int, Part] = {}
        self._shared: set[int] = set()
        self.recalled: dict[int, int] = {}

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return pairs_of(list(self._parts.values()))

    def of(self, row: int) -> int:
        return self.in_memory(row) + self.recalled.get(row, 0)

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

    def add_block(self, block: Block, sign: int) -> None:
        """Counts the reversals of a block, or with the sign -1 no longer."""
        for offset in block.offsets_with(REVERSAL):
            self.add(block.links[offset], sign * block.amounts[offset])

    def begin_with(self, blocks: Iterable[Block]) -> None:
        """Counts only the reversals in these blocks from now on."""
        self._parts, self._shared = {}, set()
        for block in blocks:
            self.add_block(block, 1)

    def update(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Adds the entries of an image, for rows that have none yet."""
        for row, amount in pairs:
            self._own_part(row // _PART_ROWS)[row] = amount

    def _own_part(self, number: int) -> Part:
        if number in self._shared:
            self._shared.remove(number)
            self._parts[number] = self._parts[number].copy()
        return self._parts.setdefault(number, {})

    def shared_parts(self) -> list[Part]:
        """All parts. They will not change any more."""
        self._shared = set(self._parts)
        return list(self._parts.values())


def pairs_of(parts: Sequence[Part]) -> Iterator[tuple[int, int]]:
    """The rows in the parts, and how much of each was sent back."""
    return chain.from_iterable(part.items() for part in parts)
