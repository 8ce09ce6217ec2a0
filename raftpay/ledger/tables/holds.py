"""Pending transfers: how each one ended, and which is due next. Knows no balances. ledger_tables.py opens and ends them, the
sweep asks what is due.

What remains of dropped blocks: their open pending transfers, which can still be posted, voided or expire.

They are kept as columns, block by block, because there may be a million of them. A part never changes: Pendings knows
whether a transfer in it is still open, and once half of a part has ended, a copy without the ended ones replaces it.
row_store.py looks them up by row and slot, ledger_tables.py reports which have ended, window.py adds and shrinks the parts,
and images keep them.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from raftpay import native
from raftpay.ledger.records import PendingStatus
from raftpay.ledger.row import PENDING, POST, VOID, LedgerRow, RowColumns, selected

EXPIRIES_PER_COMMAND_MAX: Final = 1000
NANOSECONDS: Final = 10**9

PENDING_OPEN: Final = 0
POSTED: Final = 1
VOIDED: Final = 2
EXPIRED: Final = 3
STATUS_NAMES: Final[tuple[PendingStatus, ...]] = ("pending", "posted", "voided", "expired")

# Ended transfers stay in the queue until they surface. It is rebuilt when it exceeds twice the open ones by this many.
_STALE_SLACK: Final = 1024


def expiry_of(pending: LedgerRow) -> int:
    """When the pending transfer expires, in nanoseconds; 0 means never."""
    return pending.expires_at or deadline(pending.timestamp, pending.timeout_s)


def deadline(time: int, timeout_s: int) -> int:
    return time + timeout_s * NANOSECONDS if timeout_s else 0


def status_after(flags: int) -> int:
    """Of a pending transfer that a row with these flags has ended."""
    return POSTED if flags & POST else VOIDED if flags & VOID else EXPIRED


def place_of(slots: "array[int]", slot: int) -> int:
    """Where the status of the slot is; -1 if it has left memory. slots: those of Pendings."""
    if slot >= slots[-1]:
        return len(slots) - 1 + slot - slots[-1]
    place = bisect_left(slots, slot)
    return place if slots[place] == slot else -1


class Deadlines:
    """When pending transfers expire: a heap of (nanoseconds, slot). Ended ones stay in it until they surface.

    statuses, slots: those of Pendings.
    """

    def __init__(self, statuses: "array[int]", slots: "array[int]") -> None:
        self._statuses, self._slots = statuses, slots
        self._heap: list[tuple[int, int]] = []

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, at: int, slot: int) -> None:
        heappush(self._heap, (at, slot))

    def roll_back(self, slot: int) -> None:
        """Undoes the last add, which was of this slot: it lies on the way from the last place to the top."""
        heap = self._heap
        moved, place = heap.pop(), len(heap)
        while moved[1] != slot:
            assert place
            place = (place - 1) // 2
            moved, heap[place] = heap[place], moved

    def first(self) -> tuple[int, int] | None:
        """The open slot to expire next, and when. Never called while a chain is open: it drops ended ones."""
        while self._heap and not self._is_open(self._heap[0]):
            heappop(self._heap)
        return self._heap[0] if self._heap else None

    def due(self, time: int) -> list[tuple[int, int]]:
        """All open slots that are due at `time`, the earliest first."""
        return sorted(entry for entry in self._heap if entry[0] <= time and self._is_open(entry))

    def drop_ended(self) -> None:
        self._heap = list(filter(self._is_open, self._heap))
        heapify(self._heap)

    def _is_open(self, entry: tuple[int, int]) -> bool:
        place = place_of(self._slots, entry[1])
        return place >= 0 and self._statuses[place] == PENDING_OPEN


class PendingTable:
    """The pending transfers: one slot each, in order of creation, numbered from first_slot.

    Since command version 4 a status leaves memory with its row, and is then read from the row that ended it
    (History.statuses). Before that, all of them are part of the digest, and stay.

    statuses: PENDING_OPEN, POSTED, VOIDED or EXPIRED for each slot that is here. Changes once, from PENDING_OPEN.
    slots: which those are: each one that is listed, ascending, and all from the last one on, which may be the next.
    recalled: slot -> status, for those that the current command names and that have left memory.
    open_count: how many are PENDING_OPEN.
    deadlines: has every open slot that can expire.
    """

    __slots__ = ("deadlines", "empty_holds", "open_count", "prefetched", "slots", "statuses")

    def __init__(self, first_slot: int) -> None:
        self.statuses, self.slots = array("B"), array("q", [first_slot])
        self.prefetched: dict[int, int] = {}
        self.open_count = 0
        # By account, how many of its open holds reserve 0. They appear in no balance, but they can still be raised.
        self.empty_holds: dict[int, int] = {}
        self.deadlines = (native.applying.Deadlines if native.IS_COMPILED else Deadlines)(self.statuses, self.slots)

    @property
    def next_slot(self) -> int:
        return self.slots[-1] + len(self.statuses) - (len(self.slots) - 1)

    def open(self, expires_at: int) -> int:
        """Registers another pending transfer. Returns its slot."""
        slot = self.next_slot
        self.statuses.append(PENDING_OPEN)
        self.open_count += 1
        if expires_at:
            self.deadlines.add(expires_at, slot)
        return slot

    def roll_back_open(self, pending: LedgerRow) -> None:
        """Undoes the last open."""
        status = self.statuses.pop()
        assert status == PENDING_OPEN
        if pending.timeout_s:
            self.deadlines.roll_back(pending.link)
        self.open_count -= 1

    def end(self, slot: int, status: int) -> None:
        assert self.is_open(slot)
        self.statuses[place_of(self.slots, slot)] = status
        self.open_count -= 1

    def roll_back_end(self, slot: int) -> None:
        """Undoes an end by post or void. Its deadline is still there: none is dropped while a chain is open."""
        assert self.status(slot) in (POSTED, VOIDED)
        self.statuses[place_of(self.slots, slot)] = PENDING_OPEN
        self.open_count += 1

    def count_empty_hold(self, debit: int, credit: int, step: int) -> None:
        """Record that a hold of amount 0 between these accounts has opened (1) or ended (-1)."""
        for account in (debit, credit):
            if count := self.empty_holds.pop(account, 0) + step:
                self.empty_holds[account] = count

    def status(self, slot: int) -> int:
        """Of a pending transfer that is in memory or recalled."""
        status = self.try_status(slot)
        return self.prefetched[slot] if status is None else status

    def try_status(self, slot: int) -> int | None:
        """None if it has left memory, which only ended ones do."""
        place = place_of(self.slots, slot)
        return None if place < 0 else self.statuses[place]

    def is_open(self, slot: int) -> bool:
        return self.try_status(slot) == PENDING_OPEN

    def open_slots(self, last: int) -> Iterator[int]:
        """The open slots below `last`, while none has left memory."""
        statuses = self.statuses[: last - self.slots[0]].tobytes()
        place = statuses.find(PENDING_OPEN)
        while place >= 0:
            yield self.slots[0] + place
            place = statuses.find(PENDING_OPEN, place + 1)

    def keep(self, first: int, last: int, kept: "array[int]", statuses: bytes) -> None:
        """Of the slots [first, last), all but these leave memory. Those before `first` must be listed."""
        start, dense = bisect_left(self.slots, first), self.slots[-1]
        if last > dense:
            self.statuses[start : place_of(self.slots, last)] = array("B", statuses)
            self.slots[start:] = kept + array("q", [last])
        else:
            end = bisect_left(self.slots, last)
            self.statuses[start:end], self.slots[start:end] = array("B", statuses), kept

    def open_among(self, cells: RowColumns) -> bytearray:
        """A 1 for each row that is an open pending transfer, else 0."""
        if native.IS_COMPILED:
            return native.applying.open_among(cells, self.statuses, self.slots)
        rows = zip(cells.flags, cells.links, strict=True)
        return bytearray(bool(flags & PENDING) and self.is_open(slot) for flags, slot in rows)

    def tidy(self) -> None:
        """Keeps the deadlines in proportion to the open slots. Called between commands."""
        if len(self.deadlines) > 2 * self.open_count + _STALE_SLACK:
            self.deadlines.drop_ended()

    def requeue(self, expiries: Iterable[tuple[int, int]]) -> None:
        """Counts the open slots of restored statuses. expiries: the open slots that can expire, and when."""
        self.open_count = self.statuses.count(PENDING_OPEN)
        for slot, expires_at in expiries:
            self.deadlines.add(expires_at, slot)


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
