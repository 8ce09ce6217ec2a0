# The columns of the accounts that are not plain arrays, and the work on views of them. Part of applying.pyx.

cdef enum:
    # glibc gives a block of this size pages of its own, and later resizes it by remapping them instead of copying. The
    # size exceeds the free memory that a node keeps (server/process.py), which glibc would use first.
    OWN_PAGES_BYTES = 72 << 20
    NAME_SHARDS = 256


def move_to_own_pages(column):
    """Move a long column to pages of its own, so that its growth no longer copies it.

    The block is enlarged and at once shrunk again. Unused capacity would take no physical memory, but it would count
    towards RLIMIT_DATA.
    """
    cdef array numbers
    if isinstance(column, TextColumn):
        PyByteArray_Resize((<TextColumn>column)._data, max((<TextColumn>column)._size, <Py_ssize_t>OWN_PAGES_BYTES))
        PyByteArray_Resize((<TextColumn>column)._data, (<TextColumn>column)._size)
        numbers = (<TextColumn>column)._ends
    else:
        numbers = (<InternedTexts>column)._numbers if isinstance(column, InternedTexts) else column
    cdef Py_ssize_t count = Py_SIZE(numbers)
    resize(numbers, max(count, OWN_PAGES_BYTES // numbers.ob_descr.itemsize))
    resize(numbers, count)


@cython.final
cdef class InternedTexts:
    """A column with few distinct texts, which behaves like a list of str as far as the ledger needs.

    Each cell of `_numbers` is an index into `_texts`, which has the distinct texts, and into `_encoded`, which has the
    same texts as UTF-8. `_known` maps each text to that index.
    """

    cdef array _numbers
    cdef list _texts
    cdef TextColumn _encoded
    cdef dict _known

    def __cinit__(self):
        self._numbers, self._texts, self._encoded, self._known = clone(_INT32, 0, zero=False), [], TextColumn(), {}

    cdef int32_t intern(self, text) except -1:
        """Return the number that stands for the text, and assign one if the text is new."""
        number = self._known.get(text)
        if number is None:
            self._encoded.append(text)
            number = self._known[text] = len(self._texts)
            self._texts.append(text)
        return number

    cdef inline int32_t number(self, Py_ssize_t place) noexcept:
        return self._numbers.data.as_ints[place]

    cdef inline Slice slice(self, Py_ssize_t place) noexcept:
        return self._encoded.slice(self.number(place))

    def __len__(self):
        return Py_SIZE(self._numbers)

    def __getitem__(self, key):
        if isinstance(key, slice):
            return [self._texts[number] for number in self._numbers[key]]
        cdef Py_ssize_t place = key
        if place < 0:
            place += Py_SIZE(self._numbers)
        if not 0 <= place < Py_SIZE(self._numbers):
            raise IndexError(f"text {key} of {len(self)}")
        return self._texts[self.number(place)]

    def append(self, text):
        _append[int32_t](self._numbers, self.intern(text))

    def extend(self, texts):
        for text in texts:
            _append[int32_t](self._numbers, self.intern(text))

    def pop(self):
        return self._texts[self._numbers.pop()]

    def part(self, Py_ssize_t first, Py_ssize_t last):
        """Return the texts [first, last) as a new TextColumn."""
        assert 0 <= first <= last <= len(self)
        cdef TextColumn texts = TextColumn()
        cdef Py_ssize_t place
        _reserve(texts._ends, last - first)
        for place in range(first, last):
            texts.add(self.slice(place))
        return texts

    def numbered(self, Py_ssize_t first, Py_ssize_t last):
        """Encode the texts [first, last), like `numbered` in ledger/tables/account_columns.py."""
        assert 0 <= first <= last <= len(self)
        cdef array numbers = clone(_INT32, last - first, zero=False)
        cdef dict places = {}
        cdef int32_t number = -1, renumbered = 0
        cdef Py_ssize_t place
        for place in range(first, last):
            if self.number(place) != number:
                number = self.number(place)
                renumbered = places.setdefault(self._texts[number], len(places))
            numbers.data.as_ints[place - first] = renumbered
        return list(places), numbers

    def extend_numbered(self, list texts not None, array numbers not None):
        """Append texts in the form that `numbered` returns. Raises IndexError for a number that has no text."""
        assert numbers.typecode == "i"
        cdef array own = array("i", [self.intern(text) for text in texts])
        cdef Py_ssize_t place
        for place in range(Py_SIZE(numbers)):
            if not 0 <= numbers.data.as_ints[place] < Py_SIZE(own):
                raise IndexError(f"text {numbers.data.as_ints[place]} of {len(own)}")
            _append[int32_t](self._numbers, own.data.as_ints[numbers.data.as_ints[place]])


cdef struct NameSlot:
    uint32_t tag
    uint32_t number  # This is the account number plus 1, so that 0 marks a free slot.


cdef struct NameShard:
    NameSlot *slots
    uint32_t size, count


# This free slot stands in for the slots of every shard that has never had an entry.
cdef NameSlot _NO_NAME = NameSlot(0, 0)


cdef inline uint32_t _tag_of(uint64 fingerprint) noexcept:
    """Return the 32 bits that a slot keeps of a fingerprint. The multiplication spreads short fingerprints too."""
    return <uint32_t>(fingerprint // NAME_SHARDS) * 0x9E3779B1U


cdef inline NameSlot *_home(NameShard *shard, uint32_t tag) noexcept:
    return shard.slots + (<uint64>tag * shard.size >> 32)


cdef inline NameSlot *_following(NameShard *shard, NameSlot *slot) noexcept:
    return shard.slots if slot + 1 == shard.slots + shard.size else slot + 1


cdef inline void _put_name(NameShard *shard, NameSlot entry) noexcept:
    cdef NameSlot *slot = _home(shard, entry.tag)
    while slot.number:
        slot = _following(shard, slot)
    slot[0] = entry


cdef inline uint32_t _next_size(Py_ssize_t number, uint32_t size) noexcept:
    """Return the size to which the shard with this number grows from `size`."""
    return max(size + size // 2, <uint32_t>(16 + number % 8))


@cython.final
cdef class Names:
    """Maps the ids in the column `ids` to their account numbers, and behaves like a dict as far as the ledger needs.

    It consists of NAME_SHARDS hash tables with linear probing, of which the lowest bits of a fingerprint choose one.
    Each grows by half when 5/8 of its slots are in use. They start at different sizes, so they grow at different times.
    `_memory` owns their slots.
    """

    cdef TextColumn _texts
    cdef list _memory
    cdef NameShard _shards[NAME_SHARDS]
    cdef Py_ssize_t _count

    def __cinit__(self, TextColumn ids not None):
        cdef Py_ssize_t number
        self._texts, self._memory = ids, [None] * NAME_SHARDS
        for number in range(NAME_SHARDS):
            self._shards[number] = NameShard(&_NO_NAME, 1, 0)

    def __len__(self):
        return self._count

    cdef inline NameShard *_shard(self, uint64 fingerprint) noexcept:
        return &self._shards[fingerprint % NAME_SHARDS]

    cdef inline NameSlot *slot(self, uint64 fingerprint) noexcept:
        """Return the slot at which the search for this fingerprint begins."""
        return _home(self._shard(fingerprint), _tag_of(fingerprint))

    cdef int put(self, uint64 fingerprint, int32_t row) except -1:
        """Add an account whose id is not in the table yet."""
        cdef NameShard *shard = self._shard(fingerprint)
        if (<uint64>shard.count + 1) * 8 > <uint64>shard.size * 5:
            self._enlarge(fingerprint % NAME_SHARDS, _next_size(fingerprint % NAME_SHARDS, shard.size))
        _put_name(shard, NameSlot(_tag_of(fingerprint), row + 1))
        shard.count += 1
        self._count += 1
        return 0

    def reserve(self, int32_t count):
        """Give each shard at once the size to which its share of `count` ids would make it grow."""
        cdef Py_ssize_t number
        cdef uint32_t size
        for number in range(NAME_SHARDS):
            size = self._shards[number].size
            while <int64>(count // NAME_SHARDS) * 8 > <int64>size * 5:
                size = _next_size(number, size)
            if size > self._shards[number].size:
                self._enlarge(number, size)
                # A snapshot may be loading in the background, so let the event loop run.
                with nogil:
                    pass

    cdef int _enlarge(self, Py_ssize_t number, uint32_t size) except -1:
        cdef NameShard *shard = &self._shards[number]
        cdef NameShard old = shard[0]
        cdef uint32_t place
        cdef bytearray memory = bytearray(size * sizeof(NameSlot))
        shard.slots, shard.size = <NameSlot *>PyByteArray_AS_STRING(memory), size
        for place in range(old.size):
            if old.slots[place].number:
                _put_name(shard, old.slots[place])
        self._memory[number] = memory
        return 0

    cdef int remove(self, int32_t row) except -1:
        """Remove an account. The entries that follow it are put in again, so that no search ends at the gap."""
        cdef uint64 fingerprint = _fingerprint(self._texts.slice(row))
        cdef NameShard *shard = self._shard(fingerprint)
        cdef NameSlot *slot = self.slot(fingerprint)
        cdef NameSlot moved
        while slot.number != <uint32_t>row + 1:
            assert slot.number
            slot = _following(shard, slot)
        slot.number = 0
        slot = _following(shard, slot)
        while slot.number:
            moved = slot[0]
            slot.number = 0
            _put_name(shard, moved)
            slot = _following(shard, slot)
        shard.count -= 1
        self._count -= 1
        return 0

    cdef inline int32_t guess(self, uint64 fingerprint) noexcept:
        """Return the first account that may have this fingerprint, or UNKNOWN, and prefetch the location of its id."""
        cdef NameShard *shard = self._shard(fingerprint)
        cdef uint32_t tag = _tag_of(fingerprint)
        cdef NameSlot *slot = _home(shard, tag)
        while slot.number and slot.tag != tag:
            slot = _following(shard, slot)
        cdef int32_t row = <int32_t>slot.number - 1
        if row > 0:
            prefetch(self._texts._ends.data.as_longlongs + row - 1)
            prefetch(self._texts._ends.data.as_longlongs + row)
        return row

    cdef inline void prefetch_name(self, int32_t row) noexcept:
        if row >= 0:
            prefetch(self._texts.at(row))
            prefetch(self._texts.at(row + 1))

    cdef inline int32_t confirmed(self, int32_t guess, uint64 fingerprint, Slice name) noexcept:
        """Return the number of the account `name`, trying `guess` first. An empty name gives UNNAMED."""
        if not name.size:
            return UNNAMED
        return guess if guess >= 0 and _is_same(self._texts.slice(guess), name) else self.row_of(fingerprint, name)

    cdef inline int32_t row_of(self, uint64 fingerprint, Slice name) noexcept:
        """Return the number of the account `name`, or UNKNOWN if there is no such account."""
        cdef NameShard *shard = self._shard(fingerprint)
        cdef uint32_t tag = _tag_of(fingerprint)
        cdef NameSlot *slot = _home(shard, tag)
        while slot.number:
            if slot.tag == tag and _is_same(self._texts.slice(slot.number - 1), name):
                return <int32_t>slot.number - 1
            slot = _following(shard, slot)
        return UNKNOWN

    cdef inline int32_t _find(self, id_) noexcept:
        if not isinstance(id_, str) or not PyUnicode_IS_ASCII(<str>id_):
            return UNKNOWN
        return self.row_of(_fingerprint(_slice_of(<str>id_)), _slice_of(<str>id_))

    def __contains__(self, id_):
        return self._find(id_) != UNKNOWN

    def get(self, id_, default=None):
        cdef int32_t row = self._find(id_)
        return default if row == UNKNOWN else row

    def __getitem__(self, id_):
        cdef int32_t row = self._find(id_)
        if row == UNKNOWN:
            raise KeyError(id_)
        return row

    def __setitem__(self, id_, int32_t row):
        """Add a new id, which must already be in the column at `row`."""
        assert self._texts[row] == id_ and row >= 0 and id_ not in self
        self.put(_fingerprint(self._texts.slice(row)), row)

    def __delitem__(self, id_):
        """Remove an id, which must still be in the column."""
        self.remove(self[id_])

    def remember(self, Py_ssize_t first):
        """Add the ids of the column from `first` on, except those that are in the table already."""
        cdef uint64 fingerprints[AHEAD]
        cdef Py_ssize_t row, end = len(self._texts)
        assert 0 <= first <= end
        for row in range(first - AHEAD, end):
            if row >= first and self.row_of(fingerprints[row % AHEAD], self._texts.slice(row)) == UNKNOWN:
                self.put(fingerprints[row % AHEAD], row)
            if row + AHEAD < end:
                fingerprints[(row + AHEAD) % AHEAD] = _fingerprint(self._texts.slice(row + AHEAD))
                prefetch(self.slot(fingerprints[(row + AHEAD) % AHEAD]))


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
