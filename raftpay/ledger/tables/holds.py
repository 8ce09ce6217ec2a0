"""Tracks holds (pending transfers): their statuses, their order of expiry, and the open holds of blocks that have left
memory. ledger_tables.py opens and ends holds, and moves the balances.

Holds are numbered in order of creation, and a hold's number is called its *slot*. A hold is also a row of the ledger,
whose field `link` has the slot. Rows are kept in *blocks* of a few thousand (row.py), and a block is dropped from
memory once it is on disk.

An open hold stays in memory when its block is dropped, because it can still be posted or voided, or expire. These
*retained* holds are kept as columns, in parts, because there may be a million of them. A part never changes. Once half
of its holds have ended, a copy without those holds replaces it. Small neighbouring parts are replaced by a joined one.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from raftpay import native
from raftpay.ledger.flags import PENDING, POST, VOID
from raftpay.ledger.records import PendingStatus
from raftpay.ledger.row import LedgerRow, RowColumns, join_columns
from raftpay.native.cells import selected

EXPIRIES_PER_COMMAND_MAX: Final = 1000
NANOSECONDS: Final = 10**9

PENDING_OPEN: Final = 0
POSTED: Final = 1
VOIDED: Final = 2
EXPIRED: Final = 3
STATUS_NAMES: Final[tuple[PendingStatus, ...]] = ("pending", "posted", "voided", "expired")

# Ended holds stay in the expiry heap until they reach the top. To bound that waste, they are removed whenever it
# has more than 2 * open holds + _STALE_SLACK entries.
_STALE_SLACK: Final = 1024
# Neighbouring parts of the retained holds are joined if they have at most this many holds together, because the columns
# of even the smallest part take more than two kilobytes.
_JOINED_HOLDS_MAX: Final = 512
# After one command, ended holds are removed from parts with about this many holds in all, which takes milliseconds.
_SHRUNK_HOLDS_MAX: Final = 65_536

# The deadline that is stored for a hold without a timeout.
NEVER: Final = 0


def expiry_of(pending: LedgerRow) -> int:
    """Return when the hold expires, in nanoseconds since the epoch, or NEVER."""
    # Only a row that continues a changed hold stores its deadline. For any other, it follows from the timeout.
    return pending.expires_at or deadline(pending.timestamp, pending.timeout_s)


def deadline(time: int, timeout_s: int) -> int:
    return time + timeout_s * NANOSECONDS if timeout_s else NEVER


def status_after(flags: int) -> int:
    """Return the status that a hold has after a post, void or expiry with these flags."""
    if flags & POST:
        return POSTED
    return VOIDED if flags & VOID else EXPIRED


def place_of(slots: "array[int]", slot: int) -> int:
    """Return the index of a hold's status in PendingTable.statuses, or -1 if the status has left memory.

    `slots` is PendingTable.slots. If it is [3, 7, 10], the statuses are those of the holds 3, 7, 10, 11, 12 and so on.
    """
    if slot >= slots[-1]:
        return len(slots) - 1 + slot - slots[-1]
    place = bisect_left(slots, slot)
    return place if slots[place] == slot else -1


class Deadlines:
    """A heap of (deadline in nanoseconds, hold number). Ended holds are removed only when they reach the top.

    It shares the arrays `statuses` and `slots` with its PendingTable.
    """

    def __init__(self, statuses: "array[int]", slots: "array[int]") -> None:
        self._statuses = statuses
        self._slots = slots
        self._heap: list[tuple[int, int]] = []

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, at: int, slot: int) -> None:
        heappush(self._heap, (at, slot))

    def roll_back(self, slot: int) -> None:
        """Undo the last `add`, which added the hold `slot`, by reversing the swaps that `heappush` made."""
        heap = self._heap
        moved = heap.pop()
        place = len(heap)
        while moved[1] != slot:
            assert place
            place = (place - 1) // 2
            moved, heap[place] = heap[place], moved

    def first(self) -> tuple[int, int] | None:
        """Return (deadline, hold number) of the open hold that expires next, or None.

        Call this only outside a linked chain. It removes ended holds from the heap, and a rollback could reopen one.
        """
        while self._heap and not self._is_open(self._heap[0]):
            heappop(self._heap)
        return self._heap[0] if self._heap else None

    def due(self, time: int, start: int = 0, end: int = 1 << 62) -> list[tuple[int, int]]:
        """Return (deadline, hold number) of the open holds that are due at `time`, earliest first.

        Only the heap's entries from index `start` to `end` are examined. By default, that is all of them.
        """
        return sorted(entry for entry in self._heap[start:end] if entry[0] <= time and self._is_open(entry))

    def drop_ended(self) -> None:
        self._heap = list(filter(self._is_open, self._heap))
        heapify(self._heap)

    def _is_open(self, entry: tuple[int, int]) -> bool:
        place = place_of(self._slots, entry[1])
        return place >= 0 and self._statuses[place] == PENDING_OPEN


class PendingTable:
    """Stores the status and the deadline of each hold, by the hold's number (its slot).

    Since command version 4, the status of an ended hold leaves memory together with the hold's row. RowHistory.statuses
    then derives it from the post, void or expiry. Before that version, all statuses are in the digest and stay in
    memory.
    """

    __slots__ = ("deadlines", "empty_holds", "open_count", "prefetched", "slots", "statuses")

    def __init__(self, first_slot: int) -> None:
        # `statuses` has one entry per hold in memory. An entry changes once, from PENDING_OPEN to its final value.
        # `slots` gives the hold numbers of the first entries, ascending. The remaining entries are numbered
        # consecutively from the last number in `slots` on. `place_of` has an example.
        self.statuses = array("B")
        self.slots = array("q", [first_slot])
        # The statuses, by hold number, that were read from disk because the current command names those holds.
        self.prefetched: dict[int, int] = {}
        self.open_count = 0
        # Counts each account's open holds of amount 0. No balance shows them, but they prevent a permanent closure of
        # the account, because they can still be raised.
        self.empty_holds: dict[int, int] = {}
        # The expiry queue contains every open hold that has a timeout.
        self.deadlines = (native.applying.Deadlines if native.IS_COMPILED else Deadlines)(self.statuses, self.slots)

    @property
    def next_slot(self) -> int:
        return self.slots[-1] + len(self.statuses) - (len(self.slots) - 1)

    def open(self, expires_at: int) -> int:
        """Register a new open hold, and return its slot number."""
        slot = self.next_slot
        self.statuses.append(PENDING_OPEN)
        self.open_count += 1
        if expires_at:
            self.deadlines.add(expires_at, slot)
        return slot

    def roll_back_open(self, pending: LedgerRow) -> None:
        status = self.statuses.pop()
        assert status == PENDING_OPEN
        # Every hold with a deadline has a timeout. A row that continues a hold gets the remaining seconds, rounded up.
        if pending.timeout_s:
            self.deadlines.roll_back(pending.link)
        self.open_count -= 1

    def end(self, slot: int, status: int) -> None:
        assert self.is_open(slot)
        self.statuses[place_of(self.slots, slot)] = status
        self.open_count -= 1

    def roll_back_end(self, slot: int) -> None:
        """Reopen a hold whose post or void is rolled back. Its deadline is still in the expiry queue."""
        assert self.status(slot) in (POSTED, VOIDED)
        self.statuses[place_of(self.slots, slot)] = PENDING_OPEN
        self.open_count += 1

    def count_empty_hold(self, debit: int, credit: int, step: int) -> None:
        """Record that a hold of amount 0 between these accounts has opened (`step` is 1) or ended (`step` is -1)."""
        for account in (debit, credit):
            if count := self.empty_holds.pop(account, 0) + step:
                self.empty_holds[account] = count

    def status(self, slot: int) -> int:
        """Return the status of a hold that is in memory or has been prefetched from disk."""
        status = self.try_status(slot)
        return self.prefetched[slot] if status is None else status

    def try_status(self, slot: int) -> int | None:
        """Return the hold's status, or None if the status has left memory, which happens only to ended holds."""
        place = place_of(self.slots, slot)
        return None if place < 0 else self.statuses[place]

    def is_open(self, slot: int) -> bool:
        return self.try_status(slot) == PENDING_OPEN

    def open_slots(self, last: int) -> Iterator[int]:
        """Yield the numbers of the open holds below `last`. Call this only if all statuses are still in memory."""
        statuses = self.statuses[: last - self.slots[0]].tobytes()
        place = statuses.find(PENDING_OPEN)
        while place >= 0:
            yield self.slots[0] + place
            place = statuses.find(PENDING_OPEN, place + 1)

    def keep(self, first: int, last: int, kept: "array[int]", statuses: bytes) -> None:
        """Drop the statuses of the holds numbered [first, last) from memory, except for the holds listed in `kept`.

        `statuses` has the status of each kept hold. Each hold before `first` that is still in memory must already have
        its own entry in `self.slots`.
        """
        start = bisect_left(self.slots, first)
        # From this hold number on, every hold has a status, and none needs an entry in `slots`.
        first_consecutive = self.slots[-1]
        if last > first_consecutive:
            self.statuses[start : place_of(self.slots, last)] = array("B", statuses)
            self.slots[start:] = kept + array("q", [last])
        else:
            end = bisect_left(self.slots, last)
            self.statuses[start:end] = array("B", statuses)
            self.slots[start:end] = kept

    def open_among(self, cells: RowColumns) -> bytearray:
        """Return one byte for each row: 1 if the row is an open hold, and otherwise 0."""
        if native.IS_COMPILED:
            return native.applying.open_among(cells, self.statuses, self.slots)
        rows = zip(cells.flags, cells.links, strict=True)
        return bytearray(bool(flags & PENDING) and self.is_open(slot) for flags, slot in rows)

    def tidy(self) -> None:
        """Remove ended holds from the expiry queue if they far outnumber the open ones. Call only between commands."""
        if len(self.deadlines) > 2 * self.open_count + _STALE_SLACK:
            self.deadlines.drop_ended()

    def requeue(self, expiries: Iterable[tuple[int, int]]) -> None:
        """Recount the open holds and queue the (slot, deadline) pairs in `expiries`, after a snapshot is loaded."""
        self.open_count = self.statuses.count(PENDING_OPEN)
        for slot, expires_at in expiries:
            self.deadlines.add(expires_at, slot)


class RetainedPart:
    """The holds that stay in memory after their block of transfer rows was freed, in order of row number.

    `rows` has their row numbers, and `cells.links` their hold numbers.
    """

    __slots__ = ("cells", "rows")

    def __init__(self, rows: "array[int]", cells: RowColumns) -> None:
        self.rows = rows
        self.cells = cells

    def __len__(self) -> int:
        return len(self.rows)

    def ledger_row(self, place: int) -> LedgerRow:
        return self.cells.at(place, self.rows[place])

    def only(self, is_kept: Sequence[int]) -> "RetainedPart":
        """Return a copy with only those holds whose entry in `is_kept` is 1."""
        return RetainedPart(selected(self.rows, bytes(is_kept)), self.cells.only(is_kept))


class RetainedHolds:
    """Keeps open holds in memory after their blocks of transfer rows are freed."""

    __slots__ = ("_open_counts", "_parts", "first_rows", "first_slots", "shrinks", "thinned")

    def __init__(self) -> None:
        self._parts: list[RetainedPart] = []
        # For each part, how many of its holds are still open.
        self._open_counts: list[int] = []
        # The first row number and first hold number that each part had when it was added, for binary search.
        self.first_rows: list[int] = []
        self.first_slots: list[int] = []
        # The indexes of the parts in which holds have ended since the last `shrink`.
        self.thinned: set[int] = set()
        # Counts the removals of ended holds, so that a suspended query can notice that rows have left memory.
        self.shrinks = 0

    def __bool__(self) -> bool:
        return bool(self._parts)

    def parts(self) -> list[RetainedPart]:
        """Return the holds kept in memory, in parts. Some may have ended."""
        return self._parts[:]

    def part(self, number: int) -> RetainedPart:
        return self._parts[number]

    def part_from(self, row: int) -> RetainedPart | None:
        """Return the first part that has a hold at row number `row` or later, or None."""
        number = bisect_left(self._parts, row, key=lambda part: part.rows[-1])
        return self._parts[number] if number < len(self._parts) else None

    def add(self, part: RetainedPart) -> None:
        """Keep the open holds of one more freed block of rows. All must be open, and newer than those already kept."""
        self._parts.append(part)
        self._open_counts.append(len(part))
        self.first_rows.append(part.rows[0])
        self.first_slots.append(part.cells.links[0])
        self._try_join(len(self._parts) - 2)

    def _try_join(self, number: int) -> None:
        """Join the part `number` with the following one, if both exist and are small."""
        if not 0 <= number < len(self._parts) - 1:
            return
        part, following = self._parts[number : number + 2]
        if len(part) + len(following) <= _JOINED_HOLDS_MAX:
            self._parts[number] = RetainedPart(part.rows + following.rows, join_columns((part.cells, following.cells)))
            self._open_counts[number] += self._open_counts[number + 1]
            self._remove(number + 1)

    def _remove(self, number: int) -> None:
        for column in (self._parts, self._open_counts, self.first_rows, self.first_slots):
            del column[number]

    def of_row(self, row: int) -> LedgerRow:
        """Return the hold with this row number, which must be among the retained holds."""
        cells, place = self.place_of_row(row)
        return cells.at(place, row)

    def place_of_row(self, row: int) -> tuple[RowColumns, int]:
        """Return the columns that have the retained hold with this row number, and its place in them."""
        part = self._parts[bisect_right(self.first_rows, row) - 1]
        place = bisect_left(part.rows, row)
        assert part.rows[place] == row
        return part.cells, place

    def of_slot(self, slot: int) -> LedgerRow:
        """Return the hold with this slot number, which must be among the retained holds."""
        part = self._parts[bisect_right(self.first_slots, slot) - 1]
        place = bisect_left(part.cells.links, slot)
        assert part.cells.links[place] == slot
        return part.ledger_row(place)

    def note_ended(self, slot: int, count: int) -> None:
        """Record that `count` holds have ended in the same part as hold number `slot`. A rollback passes -1."""
        number = bisect_right(self.first_slots, slot) - 1
        self._open_counts[number] -= count
        self.thinned.add(number)

    def shrink(self, keep_open: Callable[[RetainedPart], RetainedPart]) -> None:
        """Free ended holds: replace each part by `keep_open(part)` if at least half its holds have ended.

        Call this only between commands. If many parts are due, some stay in `thinned` for the next call.
        """
        budget = _SHRUNK_HOLDS_MAX
        # The last part comes first, so that removing or joining a part changes no index that is still to be visited.
        for number in sorted(self.thinned, reverse=True):
            if budget <= 0:
                break
            self.thinned.remove(number)
            if 2 * self._open_counts[number] > len(self._parts[number]):
                continue
            self.shrinks += 1
            budget -= len(self._parts[number])
            self._parts[number] = keep_open(self._parts[number])
            assert len(self._parts[number]) == self._open_counts[number]
            if self._open_counts[number]:
                self._try_join(number)
            else:
                self._remove(number)
            self._try_join(number - 1)
