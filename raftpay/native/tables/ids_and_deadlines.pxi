# A heap that replaces Python's heapq. Part of applying.pyx.

cdef inline Slice _hold_id(Slice row_id) noexcept:
    """Return the id of a hold given the id of any of its rows, like `hold_id` in ledger/system_rows.py."""
    cdef const char *space = <const char *>memchr(row_id.at, c' ', row_id.size) if row_id.size else NULL
    return row_id if space == NULL else Slice(row_id.at, space - row_id.at)


cdef inline Py_ssize_t _search(array ascending, int64 wanted) noexcept:
    cdef Py_ssize_t place = search(ascending, wanted)
    return place if place >= 0 and ascending.data.as_longlongs[place] == wanted else -1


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
