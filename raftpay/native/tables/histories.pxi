# The lists of each account's rows in memory, like ledger/tables/account_histories.py. Part of applying.pyx.

cdef enum:
    FEW = 3
    MANY = -1


cdef struct ManyRows:
    PyObject *array  # RowLists._arrays owns this array of row numbers.
    int64 last  # No row of the array is newer than this one.


cdef union Rows:
    int64 few[FEW]
    ManyRows many


cdef struct RowList:
    int32_t account
    int32_t count  # This is the number of rows in `rows.few`, or MANY if `rows.many` is in use.
    Rows rows


cdef inline int _drop_first(array column, Py_ssize_t count) except -1:
    """Remove the first `count` items of a 64-bit column. At least one item must remain."""
    assert count < Py_SIZE(column)
    if count:
        memmove(column.data.as_longlongs, column.data.as_longlongs + count, 8 * (Py_SIZE(column) - count))
        resize_smart(column, Py_SIZE(column) - count)
    return 0


@cython.final
cdef class RowLists:
    """The compiled version of RowLists in ledger/tables/account_histories.py.

    In a large ledger most accounts have no row in memory, and most others have very few. So an account gets a RowList
    in `_lists` with its first row, and an array only with more than FEW rows. `_places` has for each account the index
    of its RowList plus 1, or 0. A trimming pass visits the first `untrimmed` lists, last first.
    """

    cdef array _places, _lists, _debits_pending, _debits_posted, _credits_pending, _credits_posted
    cdef dict _arrays
    cdef readonly dict checkpoints
    cdef readonly Py_ssize_t untrimmed

    def __cinit__(self, balances):
        self._debits_pending, self._debits_posted, self._credits_pending, self._credits_posted = balances
        self._places, self._lists = clone(_INT32, 0, zero=False), array("B")
        self._arrays, self.checkpoints = {}, {}

    def __len__(self):
        return Py_SIZE(self._lists) // sizeof(RowList)

    cdef inline RowList *_list_of(self, Py_ssize_t account) noexcept:
        cdef int32_t place = self._places.data.as_ints[account]
        return <RowList *>self._lists.data.as_voidptr + place - 1 if place else NULL

    cdef inline int cover(self) except -1:
        """Extend `_places` to the accounts that have been opened. The cdef methods rely on that."""
        cdef Py_ssize_t lacking = Py_SIZE(self._debits_posted) - Py_SIZE(self._places)
        if lacking > 0:
            memset(_grow(self._places, lacking), 0, lacking * sizeof(int32_t))
        return 0

    def __getitem__(self, Py_ssize_t account):
        cdef RowList *own = self._list_of(account) if 0 <= account < Py_SIZE(self._places) else NULL
        if own == NULL:
            return clone(_INT64, 0, zero=False)
        if own.count == MANY:
            return <object>own.rows.many.array
        cdef RowList found = own[0]
        cdef array rows = clone(_INT64, found.count, zero=False)
        if found.count:
            memcpy(rows.data.as_voidptr, found.rows.few, found.count * sizeof(int64))
        return rows

    def add(self, int32_t account, int64 row, int64 base):
        assert 0 <= account < Py_SIZE(self._debits_posted)
        self.cover()
        self.append(account, row, base)

    cdef inline int append(self, int32_t account, int64 row, int64 base) except -1:
        cdef RowList *own = self._list_of(account)
        if own == NULL:
            own = <RowList *>_grow(self._lists, sizeof(RowList))
            own.account, own.count, own.rows.few[0] = account, 1, row
            self._places.data.as_ints[account] = <int32_t>(Py_SIZE(self._lists) // sizeof(RowList))
            return 0
        if own.count != MANY:
            return self._append_to_few(own, row, base)
        cdef array rows = <array>own.rows.many.array
        own.rows.many.last = row
        _append[int64](rows, row)
        return 0 if Py_SIZE(rows) % CHECKPOINT_ROWS else self._checkpoint(rows, account, base)

    cdef int _append_to_few(self, RowList *own, int64 row, int64 base) except -1:
        if own.count == FEW and own.rows.few[0] < base:
            memmove(own.rows.few, own.rows.few + 1, (FEW - 1) * sizeof(int64))
            own.count -= 1
        if own.count < FEW:
            own.rows.few[own.count] = row
            own.count += 1
            return 0
        cdef array rows = clone(_INT64, 0, zero=False)
        _reserve(rows, 4 * FEW)
        memcpy(_grow(rows, FEW), own.rows.few, FEW * sizeof(int64))
        _append[int64](rows, row)
        self._arrays[own.account] = rows
        own.count, own.rows.many = MANY, ManyRows(<PyObject *>rows, row)
        return 0

    cdef int _checkpoint(self, array rows, int32_t account, int64 base) except -1:
        cdef Py_ssize_t dead = 0
        while dead < Py_SIZE(rows) - 1 and rows.data.as_longlongs[dead] < base:
            dead += 1
        if dead and Py_SIZE(rows) == CHECKPOINT_ROWS:
            return _drop_first(rows, dead)
        cdef array kept = self.checkpoints.get(account)
        if kept is None:
            kept = self.checkpoints[account] = clone(_INT64, 0, zero=False)
        cdef int64 *balances = <int64 *>_grow(kept, 4)
        balances[0] = self._debits_pending.data.as_longlongs[account]
        balances[1] = self._debits_posted.data.as_longlongs[account]
        balances[2] = self._credits_pending.data.as_longlongs[account]
        balances[3] = self._credits_posted.data.as_longlongs[account]
        _drop_first(rows, dead - dead % CHECKPOINT_ROWS)
        return _drop_first(kept, dead // CHECKPOINT_ROWS * 4)

    cpdef int roll_back(self, int32_t account) except -1:
        assert 0 <= account < Py_SIZE(self._places)
        cdef RowList *own = self._list_of(account)
        assert own != NULL and own.count
        if own.count != MANY:
            own.count -= 1
            return 0
        cdef array kept, rows = <array>own.rows.many.array
        if not Py_SIZE(rows) % CHECKPOINT_ROWS:
            kept = self.checkpoints[account]
            _shorten(kept, 4)
            if not Py_SIZE(kept):
                del self.checkpoints[account]
        return _shorten(rows, 1)

    def begin_trimming(self):
        self.untrimmed = len(self)

    def trim(self, Py_ssize_t count, int64 base):
        cdef RowList *lists = <RowList *>self._lists.data.as_voidptr
        cdef RowList *own
        cdef Py_ssize_t size = len(self)
        for _ in range(min(count, self.untrimmed)):
            self.untrimmed -= 1
            own = lists + self.untrimmed
            if self.untrimmed >= AHEAD:
                prefetch(self._places.data.as_ints + (own - AHEAD).account)
            if size > AHEAD:
                prefetch(self._places.data.as_ints + lists[size - AHEAD].account)
            if own.count == MANY:
                if own.rows.many.last >= base:
                    continue
                del self._arrays[own.account]
                self.checkpoints.pop(own.account, None)
            elif own.count and own.rows.few[own.count - 1] >= base:
                continue
            # The last list takes the place of the one that is removed, which may be the same one.
            size -= 1
            self._places.data.as_ints[lists[size].account] = <int32_t>self.untrimmed + 1
            self._places.data.as_ints[own.account] = 0
            own[0] = lists[size]
            _shorten(self._lists, sizeof(RowList))

    cdef inline void prefetch(self, int32_t account, int step) noexcept:
        """Prefetch the end of an account's list. That takes four steps, because each follows a pointer."""
        if step == 0:
            prefetch(self._places.data.as_ints + account)
            return
        cdef RowList *own = self._list_of(account)
        if own == NULL:
            return
        if step == 1:
            prefetch(own)
            prefetch(<char *>(own + 1) - 1)
        elif own.count == MANY and step == 2:
            # The array object's reference count, size and capacity may lie in two cache lines.
            prefetch(own.rows.many.array)
            prefetch(<char *>own.rows.many.array + 32)
        elif own.count == MANY:
            prefetch(end_of(own.rows.many.array))
