"""What remains of dropped blocks: their open pending transfers, which can still be posted, voided or expire.

They are kept as columns, block by block, because there may be a million of them. A part never changes: Pendings knows
whether a transfer in it is still open, and once half of a part has ended, a copy without the ended ones replaces it.
movements.py looks them up by row and slot, window.py adds them and reports which have ended, images keep the parts.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import compress

from raftpay.ledger.row import Cells, Movement


class Part:
    """rows: the row numbers, ascending. The links in the cells are the slots, also ascending."""

    __slots__ = ("cells", "rows")

    def __init__(self, rows: "array[int]", cells: Cells) -> None:
        self.rows = rows
        self.cells = cells

    def __len__(self) -> int:
        return len(self.rows)

    def movement(self, place: int) -> Movement:
        return self.cells.at(place, self.rows[place])

    def only(self, selected: Sequence[int]) -> "Part":
        """The transfers whose entry in `selected` is 1."""
        return Part(array("q", compress(self.rows, selected)), self.cells.only(selected))


class Remains:
    """_parts: ascending, none empty. _open_counts: how many transfers of each part are still open.

    _first_rows, _first_slots: where each part began when it was added. Up to the next such number, only that part has
        any.
    """

    __slots__ = ("_first_rows", "_first_slots", "_open_counts", "_parts")

    def __init__(self) -> None:
        self._parts: list[Part] = []
        self._open_counts: list[int] = []
        self._first_rows: list[int] = []
        self._first_slots: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._parts)

    def parts(self) -> list[Part]:
        """All parts. They never change, but some of their transfers may have ended."""
        return self._parts[:]

    def add(self, part: Part) -> None:
        """Appends a part that comes after all others. All its transfers are open."""
        self._parts.append(part)
        self._open_counts.append(len(part))
        self._first_rows.append(part.rows[0])
        self._first_slots.append(part.cells.links[0])

    def of_row(self, row: int) -> Movement:
        """The transfer with that row, which must be here."""
        part = self._parts[bisect_right(self._first_rows, row) - 1]
        place = bisect_left(part.rows, row)
        assert part.rows[place] == row
        return part.movement(place)

    def of_slot(self, slot: int) -> Movement:
        """The transfer with that slot, which must be here."""
        part, place = self._find(slot)
        return self._parts[part].movement(place)

    def has(self, slot: int) -> bool:
        """Whether the slot's transfer is here: it is open, or ended since its part was last shrunk."""
        return bool(self._parts) and slot >= self._first_slots[0] and self._find(slot)[1] >= 0

    def _find(self, slot: int) -> tuple[int, int]:
        number = bisect_right(self._first_slots, slot) - 1
        slots = self._parts[number].cells.links
        place = bisect_left(slots, slot)
        return number, place if place < len(slots) and slots[place] == slot else -1

    def end(self, slot: int) -> str:
        """Records that the slot's transfer, which is here, has ended. Returns its id."""
        number, place = self._find(slot)
        self._open_counts[number] -= 1
        return self._parts[number].cells.ids[place]

    def shrink(self, slots: Iterable[int], is_open: Callable[[int], bool]) -> None:
        """Frees ended transfers of the parts that these slots belong to, if they are at least half of the part."""
        for slot in slots:
            number = bisect_right(self._first_slots, slot) - 1
            if number >= 0 and 2 * self._open_counts[number] <= len(self._parts[number]):
                self._shrink_part(number, is_open)

    def _shrink_part(self, number: int, is_open: Callable[[int], bool]) -> None:
        part = self._parts[number]
        if not self._open_counts[number]:
            for column in (self._parts, self._open_counts, self._first_rows, self._first_slots):
                del column[number]
            return
        smaller = part.only(bytes(map(is_open, part.cells.links)))
        assert len(smaller) == self._open_counts[number]
        self._parts[number] = smaller
