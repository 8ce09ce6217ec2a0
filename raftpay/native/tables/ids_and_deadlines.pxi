# Hash tables and a heap that replace Python's dicts and heapq. Part of applying.pyx.
#
# The fingerprint of a text is its `hash_of`. Texts with equal fingerprints are told apart by comparing the texts.

cdef struct Slot:
    uint64 fingerprint
    int64 number  # This is the row number plus 1, so that 0 marks a free slot.


cdef inline Slice _hold_id(Slice row_id) noexcept:
    """Return the id of a hold given the id of any of its rows, like `hold_id` in ledger/system_rows.py."""
    cdef const char *space = <const char *>memchr(row_id.at, c' ', row_id.size) if row_id.size else NULL
    return row_id if space == NULL else Slice(row_id.at, space - row_id.at)


cdef struct RowShard:
    Slot *slots
    uint64 mask
    Py_ssize_t room  # This many more rows fit in before the shard must grow.


cdef enum:
    # The lowest bits of a fingerprint choose the shard. So adding ROW_SHARDS to it leads to that shard's next slot.
    ROW_SHARDS = 64


# This free slot stands in for the slots of every shard that has never had an entry.
cdef Slot _NO_ROW = Slot(0, 0)


cdef class RowTable:
    """A hash table with linear probing that maps fingerprints to row numbers. A fingerprint may have several rows.

    It may hold millions of open holds, so it consists of shards that grow one at a time. A shard's number of slots is a
    power of two. It doubles when between 1/2 and 5/8 of them are in use, a share that differs from shard to shard.
    `_memory` owns the slots.
    """

    cdef list _memory
    cdef RowShard _shards[ROW_SHARDS]
    cdef Py_ssize_t _count

    def __cinit__(self):
        cdef Py_ssize_t number
        self._memory = [None] * ROW_SHARDS
        for number in range(ROW_SHARDS):
            self._shards[number] = RowShard(&_NO_ROW, 0, 0)

    def __len__(self):
        return self._count

    cdef inline Slot *slot(self, uint64 place) noexcept:
        cdef RowShard *shard = &self._shards[place % ROW_SHARDS]
        return shard.slots + (place // ROW_SHARDS & shard.mask)

    cdef int _enlarge(self, Py_ssize_t number) except -1:
        cdef RowShard old = self._shards[number]
        cdef uint64 place, size = max(2 * (old.mask + 1), <uint64>16)
        cdef bytearray memory = bytearray(size * sizeof(Slot))
        cdef Py_ssize_t room = size // 2 + size * number // (8 * ROW_SHARDS)
        self._shards[number] = RowShard(<Slot *>PyByteArray_AS_STRING(memory), size - 1, room)
        for place in range(old.mask + 1):
            if old.slots[place].number:
                self._place(old.slots[place])
        self._memory[number] = memory
        return 0

    cdef inline void _place(self, Slot entry) noexcept:
        cdef uint64 place = entry.fingerprint
        while self.slot(place).number:
            place += ROW_SHARDS
        self.slot(place)[0] = entry
        self._shards[place % ROW_SHARDS].room -= 1

    cdef inline int put(self, uint64 fingerprint, int64 row) except -1:
        if not self._shards[fingerprint % ROW_SHARDS].room:
            self._enlarge(fingerprint % ROW_SHARDS)
        self._place(Slot(fingerprint, row + 1))
        self._count += 1
        return 0

    cdef inline bint has(self, uint64 fingerprint) noexcept:
        """Return whether any row has this fingerprint."""
        cdef uint64 place = fingerprint
        while self.slot(place).number:
            if self.slot(place).fingerprint == fingerprint:
                return True
            place += ROW_SHARDS
        return False

    cdef inline int64 likely_row(self, uint64 fingerprint) noexcept:
        """Return the first row with this fingerprint, without comparing ids, or -1 if there is none."""
        cdef uint64 place = fingerprint
        while self.slot(place).number and self.slot(place).fingerprint != fingerprint:
            place += ROW_SHARDS
        return self.slot(place).number - 1

    cdef Slot *slot_of(self, uint64 fingerprint, int64 row) except NULL:
        cdef uint64 place = fingerprint
        while self.slot(place).number != row + 1 or self.slot(place).fingerprint != fingerprint:
            if not self.slot(place).number:
                raise KeyError(row)
            place += ROW_SHARDS
        return self.slot(place)

    cdef int remove(self, uint64 fingerprint, int64 row) except -1:
        """Free the row's slot, and shift later entries back so that no probe sequence ends at the gap."""
        cdef RowShard *shard = &self._shards[fingerprint % ROW_SHARDS]
        cdef Slot *slots = shard.slots
        cdef uint64 free = self.slot_of(fingerprint, row) - slots
        cdef uint64 place = free, mask = shard.mask
        while True:
            place = (place + 1) & mask
            if not slots[place].number:
                break
            if (place - slots[place].fingerprint // ROW_SHARDS) & mask >= (place - free) & mask:
                slots[free] = slots[place]
                free = place
        slots[free].number = 0
        shard.room += 1
        self._count -= 1
        return 0


cdef class IdRows(RowTable):
    """Maps transfer ids to row numbers. ledger/tables/row_store.py adds the other methods of a mapping.

    The table stores only hashes, so it calls `id_of` to get the id of a row.
    """

    cdef readonly object id_of

    def __init__(self, id_of):
        self.id_of = id_of

    cdef Slot *find(self, str id_) except? NULL:
        """Return the slot that holds this id, or NULL if there is none."""
        if not PyUnicode_IS_ASCII(id_):
            return NULL
        cdef uint64 fingerprint = hash_of(PyUnicode_1BYTE_DATA(id_), PyUnicode_GET_LENGTH(id_))
        cdef uint64 place = fingerprint
        while self.slot(place).number:
            if self.slot(place).fingerprint == fingerprint and self.id_of(self.slot(place).number - 1) == id_:
                return self.slot(place)
            place += ROW_SHARDS
        return NULL

    def __contains__(self, str id_ not None):
        return self.find(id_) != NULL

    def get(self, str id_ not None, default=None):
        cdef Slot *slot = self.find(id_)
        return default if slot == NULL else slot.number - 1

    def __getitem__(self, str id_ not None):
        cdef Slot *slot = self.find(id_)
        if slot == NULL:
            raise KeyError(id_)
        return slot.number - 1

    def __setitem__(self, str id_ not None, int64 row):
        cdef Slot *slot = self.find(id_)
        if slot != NULL:
            slot.number = row + 1
            return
        if not PyUnicode_IS_ASCII(id_):
            raise ValueError(f"{id_!r} is no transfer id")
        self.put(hash_of(PyUnicode_1BYTE_DATA(id_), PyUnicode_GET_LENGTH(id_)), row)

    def __delitem__(self, str id_ not None):
        cdef Slot *slot = self.find(id_)
        if slot == NULL:
            raise KeyError(id_)
        self.remove(slot.fingerprint, slot.number - 1)

    def rows(self):
        """Return all row numbers in the table, in no particular order."""
        cdef RowShard shard
        cdef uint64 place
        found = []
        for shard in self._shards:
            found += [shard.slots[place].number - 1 for place in range(shard.mask + 1) if shard.slots[place].number]
        return found

    def remember(self, TextColumn ids not None, int64 first):
        """Add the ids of consecutive rows, starting with row number `first`. Return how many rows have an id."""
        cdef Py_ssize_t place, count = 0
        cdef uint64 fingerprint
        for place in range(len(ids)):
            if ids.end(place) == ids.start(place):
                continue
            count += 1
            fingerprint = hash_of(ids.at(place), ids.end(place) - ids.start(place))
            if self.has(fingerprint) or not _is_ascii(ids.slice(place)):
                self[ids.text(place)] = first + place
            else:
                self.put(fingerprint, first + place)
        return count

    def forget(self, TextColumn ids not None, const int64[::1] rows not None):
        """Remove the ids, whose row numbers are in `rows`. Empty ids are skipped."""
        cdef uint64 fingerprints[AHEAD]
        cdef Py_ssize_t count = len(ids), place
        assert count == len(rows)
        for place in range(count + AHEAD):
            if place >= AHEAD and ids.end(place - AHEAD) > ids.start(place - AHEAD):
                self.remove(fingerprints[place % AHEAD], rows[place - AHEAD])
            if place < count:
                fingerprints[place % AHEAD] = hash_of(ids.at(place), ids.end(place) - ids.start(place))
                prefetch(self.slot(fingerprints[place % AHEAD]))

    def forget_successors(self, TextColumn ids not None, const int64[::1] rows not None):
        """Remove each hold whose newest row is one of these, given the rows' ids and numbers."""
        cdef Py_ssize_t place
        cdef uint64 fingerprint, slot
        cdef Slice hold
        assert len(ids) == len(rows)
        for place in range(len(ids)):
            hold = _hold_id(ids.slice(place))
            if hold.size < ids.slice(place).size:
                slot = fingerprint = hash_of(hold.at, hold.size)
                while self.slot(slot).number and self.slot(slot).number != rows[place] + 1:
                    slot += ROW_SHARDS
                if self.slot(slot).number:
                    self.remove(fingerprint, rows[place])


def row_numbers(int64 first, int64 end):
    """Return array("q", range(first, end)), built without a Python object for each number."""
    cdef array rows = clone(_INT64, max(0, end - first), zero=False)
    cdef Py_ssize_t place
    for place in range(Py_SIZE(rows)):
        rows.data.as_longlongs[place] = first + place
    return rows


cdef inline Py_ssize_t _search(array ascending, int64 wanted) noexcept:
    """Return the index of `wanted` in the ascending array, or -1 if it is not there."""
    cdef const int64 *numbers = ascending.data.as_longlongs
    cdef Py_ssize_t low = 0, half, count = Py_SIZE(ascending), guess
    if count > 2 * NEAR and numbers[0] <= wanted < numbers[count - 1]:
        # Interpolate first, because the numbers are often evenly spread and each bisection step waits for memory.
        guess = <Py_ssize_t>(<double>(wanted - numbers[0]) / (numbers[count - 1] - numbers[0]) * (count - 1))
        guess = min(max(guess - NEAR, 0), count - 1 - 2 * NEAR)
        if numbers[guess] <= wanted < numbers[guess + 2 * NEAR]:
            low, count = guess, 2 * NEAR
    while count > 1:
        half = count // 2
        low += half if numbers[low + half] <= wanted else 0
        count -= half
    return low if count and numbers[low] == wanted else -1


cdef inline Py_ssize_t _place_of(array ascending, int64 wanted) except -1:
    """Return the index of `wanted` in the ascending array, which must contain it."""
    cdef Py_ssize_t place = _search(ascending, wanted)
    assert place >= 0
    return place


cdef inline Py_ssize_t _place_of_slot(array slots, int64 slot) noexcept:
    """Return the index of a hold's status, or -1 if it has left memory, like `place_of` in ledger/tables/holds.py."""
    cdef Py_ssize_t listed = Py_SIZE(slots) - 1
    cdef int64 first = slots.data.as_longlongs[listed]
    return listed + slot - first if slot >= first else _search(slots, slot)


cdef enum:
    # This is several times as many deadlines as one command can add, and takes a few milliseconds.
    DEADLINES_AT_ONCE = 65536


cdef struct Deadline:
    int64 at, slot


cdef inline bint _is_earlier(Deadline one, Deadline other) noexcept:
    return one.at < other.at or (one.at == other.at and one.slot < other.slot)


@cython.final
cdef class Deadlines:
    """A heap of hold deadlines, like Deadlines in ledger/tables/holds.py. Each entry is two items of `_cells`."""

    cdef array _cells, _statuses, _slots
    cdef Py_ssize_t _unvisited  # `drop_ended` continues before this entry.

    def __init__(self, array statuses not None, array slots not None):
        self._cells, self._statuses, self._slots = clone(_INT64, 0, zero=False), statuses, slots

    def __len__(self):
        return Py_SIZE(self._cells) // 2

    cdef inline Deadline *_heap(self) noexcept:
        return <Deadline *>self._cells.data.as_voidptr

    cdef inline uint8_t *status(self, int64 slot) except NULL:
        """Return the address of the status of a hold that is in memory."""
        cdef Py_ssize_t place = _place_of_slot(self._slots, slot)
        assert 0 <= place < Py_SIZE(self._statuses)
        return self._statuses.data.as_uchars + place

    cdef inline bint is_open(self, int64 slot) except -1:
        cdef Py_ssize_t place = _place_of_slot(self._slots, slot)
        assert place < Py_SIZE(self._statuses)
        return place >= 0 and self._statuses.data.as_uchars[place] == PENDING_OPEN

    cdef inline int64 next_slot(self) noexcept:
        cdef Py_ssize_t listed = Py_SIZE(self._slots) - 1
        return self._slots.data.as_longlongs[listed] + Py_SIZE(self._statuses) - listed

    cpdef int add(self, int64 at, int64 slot) except -1:
        cdef Py_ssize_t place = Py_SIZE(self._cells) // 2
        cdef Deadline added = Deadline(at, slot)
        _grow(self._cells, 2)
        cdef Deadline *heap = self._heap()
        while place and _is_earlier(added, heap[(place - 1) // 2]):
            heap[place] = heap[(place - 1) // 2]
            place = (place - 1) // 2
        heap[place] = added
        return 0

    cpdef int roll_back(self, int64 slot) except -1:
        _shorten(self._cells, 2)
        cdef Py_ssize_t place = Py_SIZE(self._cells) // 2
        cdef Deadline *heap = self._heap()
        cdef Deadline moved = heap[place], above
        while moved.slot != slot:
            assert place
            place = (place - 1) // 2
            above = heap[place]
            heap[place] = moved
            moved = above
        return 0

    cdef Deadline *earliest(self) except? NULL:
        """Return the earliest deadline of an open hold, or NULL. Ended holds at the top of the heap are removed."""
        cdef Deadline *heap = self._heap()
        while Py_SIZE(self._cells) and not self.is_open(heap[0].slot):
            self._remove(0)
        return heap if Py_SIZE(self._cells) else NULL

    cdef inline int _remove(self, Py_ssize_t place) except -1:
        """Replace the entry at `place` by the last one, and move that up or down to where it belongs."""
        cdef Deadline *heap = self._heap()
        cdef Py_ssize_t below, count = Py_SIZE(self._cells) // 2 - 1
        cdef Deadline moved = heap[count]
        while place and _is_earlier(moved, heap[(place - 1) // 2]):
            heap[place] = heap[(place - 1) // 2]
            place = (place - 1) // 2
        below = 2 * place + 1
        while below < count:
            below += below + 1 < count and _is_earlier(heap[below + 1], heap[below])
            if _is_earlier(moved, heap[below]):
                break
            heap[place] = heap[below]
            place, below = below, 2 * below + 1
        heap[place] = moved
        return _shorten(self._cells, 2)

    def first(self):
        cdef Deadline *found = self.earliest()
        return None if found == NULL else (found.at, found.slot)

    def due(self, int64 time, size_t start=0, size_t end=4611686018427387904):
        cdef Deadline *heap = self._heap()
        cdef size_t place
        found = []
        for place in range(start, min(end, <size_t>len(self))):
            if heap[place].at <= time and self.is_open(heap[place].slot):
                found.append((heap[place].at, heap[place].slot))
        return sorted(found)

    def drop_ended(self):
        """Remove the ended holds among the next DEADLINES_AT_ONCE entries, going from the heap's end to its top."""
        if not 0 < self._unvisited <= len(self):
            self._unvisited = len(self)
        for _ in range(DEADLINES_AT_ONCE):
            if not self._unvisited:
                break
            if self.is_open(self._heap()[self._unvisited - 1].slot):
                self._unvisited -= 1
            else:
                self._remove(self._unvisited - 1)
                self._unvisited = min(self._unvisited, Py_SIZE(self._cells) // 2)


def offsets_with(const uint16_t[::1] flags not None, int wanted):
    """Return the indexes of the rows that have one of the `wanted` flags."""
    cdef Py_ssize_t place
    return [place for place in range(len(flags)) if flags[place] & wanted]


def open_among(cells, const uint8_t[::1] statuses not None, array slots not None):
    """Return one byte for each row: 1 if the row is an open hold, and otherwise 0."""
    cdef const uint16_t[::1] flags = cells.flags
    cdef const int64[::1] links = cells.links
    cdef bytearray found = bytearray(len(flags))
    cdef Py_ssize_t place, at
    assert len(flags) == len(links)
    for place in range(len(flags)):
        if flags[place] & PENDING:
            at = _place_of_slot(slots, links[place])
            assert 0 <= at < len(statuses)
            found[place] = statuses[at] == PENDING_OPEN
    return found
