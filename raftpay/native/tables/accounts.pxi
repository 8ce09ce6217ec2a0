# The work on views of the accounts. Part of applying.pyx.

cdef struct Balances:
    int64 *debits_pending
    int64 *debits_posted
    int64 *credits_pending
    int64 *credits_posted
    int64 *limits
    uint8_t *guards
    uint32_t *stamps


cdef Balances _balances_of(accounts):
    """Return raw pointers to the mutable columns of Accounts. They are valid until an account is opened."""
    cdef array debits_pending = accounts.debits_pending, debits_posted = accounts.debits_posted
    cdef array credits_pending = accounts.credits_pending, credits_posted = accounts.credits_posted
    cdef array limits = accounts.limits, guards = accounts.guards, stamps = accounts.stamps
    return Balances(
        debits_pending.data.as_longlongs,
        debits_posted.data.as_longlongs,
        credits_pending.data.as_longlongs,
        credits_posted.data.as_longlongs,
        limits.data.as_longlongs,
        guards.data.as_uchars,
        stamps.data.as_uints,
    )


@cython.final
cdef class Saver:
    """Saves the values of accounts before they change, like Accounts.save. It is valid until the next view is taken."""

    cdef uint32_t view_number
    cdef array _accounts, _debits_pending, _debits_posted, _credits_pending, _credits_posted, _limits, _guards, _stamps

    def __init__(self, accounts):
        self.view_number, self._accounts = accounts.view_number, accounts.saved.accounts
        (
            self._debits_pending, self._debits_posted, self._credits_pending, self._credits_posted, self._limits,
            self._guards, self._stamps,
        ) = accounts.saved.columns

    cdef inline int save(self, Balances *of, int32_t account) except -1:
        return 0 if of.stamps[account] == self.view_number else self._add(of, account)

    cdef int _add(self, Balances *of, int32_t account) except -1:
        _append[int64](self._debits_pending, of.debits_pending[account])
        _append[int64](self._debits_posted, of.debits_posted[account])
        _append[int64](self._credits_pending, of.credits_pending[account])
        _append[int64](self._credits_posted, of.credits_posted[account])
        _append[int64](self._limits, of.limits[account])
        _append[uint8_t](self._guards, of.guards[account])
        _append[int32_t](self._stamps, <int32_t>of.stamps[account])
        of.stamps[account] = self.view_number
        return _append[int32_t](self._accounts, account)

    cdef inline void prefetch(self, Balances *of, int32_t account) noexcept:
        """Prefetch what `save` will read. The account's stamp should be in the cache already."""
        if of.stamps[account] != self.view_number:
            prefetch(&of.debits_pending[account])
            prefetch(&of.debits_posted[account])
            prefetch(&of.credits_pending[account])
            prefetch(&of.credits_posted[account])
            prefetch(&of.limits[account])


def gathered(array column not None, array places not None):
    """Return a new array with the column's cells at these places. A cell has 1, 4 or 8 bytes."""
    cdef Py_ssize_t place, size = column.ob_descr.itemsize, count = Py_SIZE(places)
    assert places.typecode == "i" and size != 2
    cdef array found = clone(column, count, zero=False)
    cdef const uint32_t *wanted = places.data.as_uints
    cdef uint32_t greatest = 0
    for place in range(count):
        greatest = max(greatest, wanted[place])
    assert not count or greatest < Py_SIZE(column)
    if size == 8:
        _gather[int64](found.data.as_longlongs, column.data.as_longlongs, wanted, count)
    elif size == 4:
        _gather[int32_t](<int32_t *>found.data.as_ints, <int32_t *>column.data.as_ints, wanted, count)
    else:
        _gather[uint8_t](found.data.as_uchars, column.data.as_uchars, wanted, count)
    return found


cdef inline void _gather(Cell *to, const Cell *cells, const uint32_t *places, Py_ssize_t count) noexcept:
    cdef Py_ssize_t place
    for place in range(count):
        to[place] = cells[places[place]]


cdef struct Match:
    uint32_t place, entry  # These are the indexes of one account in a Selection and in some saved values.


cdef inline void _restore(Cell *to, const Cell *saved, const Match *matches, Py_ssize_t count) noexcept:
    cdef Py_ssize_t number
    for number in range(count):
        to[matches[number].place] = saved[matches[number].entry]


def places_from(array stamps not None, uint32_t least, int32_t first):
    """Return `first` plus the index of each stamp that is at least `least`."""
    assert stamps.typecode == "I"
    cdef array found = clone(_INT32, 0, zero=False)
    cdef Py_ssize_t place
    for place in range(Py_SIZE(stamps)):
        if stamps.data.as_uints[place] >= least:
            _append[int32_t](found, <int32_t>(first + place))
    return found


@cython.final
cdef class Selection:
    """Some accounts in ascending order, like Selection in ledger/tables/account_views.py.

    They lie in the `_span` accounts from `_first` on. Unless they are all of those, `_bits` has a bit for each account
    of the span, and `_before` says for each 64 bits how many selected accounts come before them.
    """

    cdef uint32_t _first, _span
    cdef Py_ssize_t _count
    cdef array _bits, _before

    def __init__(self, accounts):
        self._count = len(accounts)
        if self._count:
            self._first, self._span = accounts[0], accounts[self._count - 1] + 1 - accounts[0]
        if self._count == self._span:
            return
        cdef array numbers = accounts
        cdef Py_ssize_t place
        cdef uint32_t offset, following = self._span
        assert numbers.typecode == "i"
        self._bits = clone(_INT64, self._span // 64 + 1, zero=True)
        self._before = clone(_INT32, self._span // 64 + 1, zero=True)
        for place in range(self._count - 1, -1, -1):
            offset = numbers.data.as_uints[place] - self._first
            assert offset < following
            self._bits.data.as_ulonglongs[offset // 64] |= 1ULL << offset % 64
            self._before.data.as_ints[offset // 64], following = place, offset

    cdef inline Py_ssize_t _place_of(self, uint32_t offset) noexcept:
        """Return the index of the account at this offset in the span, or -1 if it is not selected."""
        if self._bits is None:
            return offset
        cdef uint64 bits = self._bits.data.as_ulonglongs[offset // 64], bit = 1ULL << offset % 64
        return self._before.data.as_ints[offset // 64] + count_bits(bits & (bit - 1)) if bits & bit else -1

    def undo(self, list found not None, array accounts not None, list saved not None, Py_ssize_t start):
        cdef Py_ssize_t entry, place, count = 0, end = Py_SIZE(accounts)
        cdef uint32_t offset
        cdef array cells, old
        assert 0 <= start <= end and accounts.typecode == "i" and len(found) == len(saved)
        cdef array memory = clone(_INT64, end - start, zero=False)
        cdef Match *matches = <Match *>memory.data.as_voidptr
        for entry in range(end - 1, start - 1, -1):
            offset = accounts.data.as_uints[entry] - self._first
            place = self._place_of(offset) if offset < self._span else -1
            if place >= 0:
                matches[count] = Match(<uint32_t>place, <uint32_t>entry)
                count += 1
        for cells, old in zip(found, saved):
            assert cells.typecode == old.typecode and len(cells) == self._count and len(old) >= end
            if cells.ob_descr.itemsize == 8:
                _restore[int64](cells.data.as_longlongs, old.data.as_longlongs, matches, count)
            elif cells.ob_descr.itemsize == 4:
                _restore[int32_t](<int32_t *>cells.data.as_ints, <int32_t *>old.data.as_ints, matches, count)
            else:
                _restore[uint8_t](cells.data.as_uchars, old.data.as_uchars, matches, count)
