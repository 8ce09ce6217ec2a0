"""What remains of dropped blocks: their open pending transfers, which can still be posted, voided or expire.

They are kept as columns, block by block, because there may be a million of them. A part never changes: Pendings knows
whether a transfer in it is still open, and once half of a part has ended, a copy without the ended ones replaces it.
movements.py looks them up by row and slot, books.py reports which have ended, window.py adds and shrinks the parts,
and images keep them.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence

from raftpay.ledger.row import LedgerRow, RowColumns, selected


class RetainedPart:
    """rows: the row numbers, ascending. The links in the cells are the slots, also ascending."""

    __slots__ = ("cells", "rows")

    def __init__(self, rows: "array[int]", cells: RowColumns) -> None:
        self.rows = rows
        self.cells = cells

    def __len__(self) -> int:
        return len(self.rows)

    def movement(self, place: int) -> LedgerRow:
        return self.cells.at(place, self.rows[place])

    def only(self, is_kept: Sequence[int]) -> "RetainedPart":
        """The transfers whose entry in `is_kept` is 1."""
        return RetainedPart(selected(self.rows, is_kept), self.cells.only(is_kept))


class RetainedHolds:
    """_parts: ascending, none empty. _open_counts: how many transfers of each part are still open.

    first_rows, first_slots: where each part began when it was added. Up to the next such number, only that part has
        any.
    thinned: the numbers of the parts in which transfers have ended since the last `shrink`.
    shrinks: how often a part has lost rows.
    """

    __slots__ = ("_open_counts", "_parts", "first_rows", "first_slots", "shrinks", "thinned")

    def __init__(self) -> None:
        self._parts: list[RetainedPart] = []
        self._open_counts: list[int] = []
        self.first_rows: list[int] = []
        self.first_slots: list[int] = []
        self.thinned: set[int] = set()
        self.shrinks = 0

    def __bool__(self) -> bool:
        return bool(self._parts)

    def parts(self) -> list[RetainedPart]:
        """All parts. They never change, but some of their transfers may have ended."""
        return self._parts[:]

    def part(self, number: int) -> RetainedPart:
        return self._parts[number]

    def part_from(self, row: int) -> RetainedPart | None:
        """The first that has this row or a later one."""
        number = bisect_left(self._parts, row, key=lambda part: part.rows[-1])
        return self._parts[number] if number < len(self._parts) else None

    def add(self, part: RetainedPart) -> None:
        """Appends a part that comes after all others. All its transfers are open."""
        self._parts.append(part)
        self._open_counts.append(len(part))
        self.first_rows.append(part.rows[0])
        self.first_slots.append(part.cells.links[0])

    def of_row(self, row: int) -> LedgerRow:
        """The transfer with that row, which must be here."""
        part = self._parts[bisect_right(self.first_rows, row) - 1]
        place = bisect_left(part.rows, row)
        assert part.rows[place] == row
        return part.movement(place)

    def of_slot(self, slot: int) -> LedgerRow:
        """The transfer with that slot, which must be here."""
        part = self._parts[bisect_right(self.first_slots, slot) - 1]
        place = bisect_left(part.cells.links, slot)
        assert part.cells.links[place] == slot
        return part.movement(place)

    def note_ended(self, slot: int, count: int) -> None:
        """Records that so many transfers have ended in the part that has this slot. Negative for a rollback."""
        number = bisect_right(self.first_slots, slot) - 1
        self._open_counts[number] -= count
        self.thinned.add(number)

    def shrink(self, keep_open: Callable[[RetainedPart], RetainedPart]) -> None:
        """Replaces each part of which at least half has ended with what `keep_open` leaves. Between commands."""
        for number in sorted(self.thinned, reverse=True):
            if 2 * self._open_counts[number] > len(self._parts[number]):
                continue
            self.shrinks += 1
            self._parts[number] = keep_open(self._parts[number])
            assert len(self._parts[number]) == self._open_counts[number]
            if not self._open_counts[number]:
                for column in (self._parts, self._open_counts, self.first_rows, self.first_slots):
                    del column[number]
        self.thinned.clear()
