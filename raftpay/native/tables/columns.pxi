# Low-level operations on numeric columns (array) and text columns (TextColumn). Part of applying.pyx.

cdef array _INT32 = array("i"), _INT64 = array("q")


cdef struct Slice:
    const char *at
    Py_ssize_t size


cdef inline Slice _slice_of(str text) noexcept:
    """Return the bytes of a string, which must be ASCII, without copying them."""
    return Slice(PyUnicode_1BYTE_DATA(text), PyUnicode_GET_LENGTH(text))


cdef inline uint64 _word(const char *text) noexcept:
    cdef uint64 word
    memcpy(&word, text, 8)
    return word


cdef inline uint64 _short_word(const char *text, Py_ssize_t size) noexcept:
    """Pack a text of fewer than eight bytes into a number. Different texts of one size give different numbers."""
    cdef uint32_t first, last
    if size >= 4:
        memcpy(&first, text, 4)
        memcpy(&last, text + size - 4, 4)
        return <uint64>first << 32 | last
    return <uint8_t>text[0] << 16 | <uint8_t>text[size >> 1] << 8 | <uint8_t>text[size - 1] if size else 0


# Ids are so short that calling the C library would take longer than the work. So the next functions handle eight bytes
# at a time, and the last word may overlap the one before it.

cdef inline bint _is_same(Slice one, Slice other) noexcept:
    cdef Py_ssize_t at = 0, size = one.size
    if size != other.size:
        return False
    if size < 8:
        return _short_word(one.at, size) == _short_word(other.at, size)
    while at + 8 < size:
        if _word(one.at + at) != _word(other.at + at):
            return False
        at += 8
    return _word(one.at + size - 8) == _word(other.at + size - 8)


cdef inline bint _is_less(Slice one, Slice other) noexcept:
    cdef Py_ssize_t at = 0, size = min(one.size, other.size)
    while at + 8 <= size:
        if _word(one.at + at) != _word(other.at + at):
            return swapped(_word(one.at + at)) < swapped(_word(other.at + at))
        at += 8
    while at < size and one.at[at] == other.at[at]:
        at += 1
    return <uint8_t>one.at[at] < <uint8_t>other.at[at] if at < size else one.size < other.size


cdef inline void _copy(char *to, Slice text) noexcept:
    """Copy a text, which must not be empty, with fixed-size moves that may overlap."""
    cdef Py_ssize_t size = text.size
    if size > 64:
        memcpy(to, text.at, size)
    elif size > 32:
        memcpy(to, text.at, 32)
        memcpy(to + size - 32, text.at + size - 32, 32)
    elif size >= 16:
        memcpy(to, text.at, 16)
        memcpy(to + size - 16, text.at + size - 16, 16)
    elif size >= 8:
        memcpy(to, text.at, 8)
        memcpy(to + size - 8, text.at + size - 8, 8)
    elif size >= 4:
        memcpy(to, text.at, 4)
        memcpy(to + size - 4, text.at + size - 4, 4)
    else:
        to[0], to[size >> 1], to[size - 1] = text.at[0], text.at[size >> 1], text.at[size - 1]


# The hash keys derive from Python's random hash secret, so that nobody can choose ids that collide.
cdef uint64 _SEED = <uint64><int64>hash(b"seed"), _FACTOR = <uint64><int64>hash(b"factor") | 1


cdef inline uint64 _folded(uint64 number) noexcept:
    cdef uint128 product = <uint128>number * _FACTOR
    return <uint64>product ^ <uint64>(product >> 64)


cdef inline uint64 hash_of(const char *text, Py_ssize_t size) noexcept:
    """Return a 64-bit hash of the text, mixed like `fingerprints` in history/index/keys.py."""
    cdef uint64 state = _SEED
    cdef Py_ssize_t at = 0
    while at + 8 < size:
        state = _folded(state ^ _word(text + at))
        at += 8
    state = _folded(state ^ (_word(text + size - 8) if size >= 8 else _short_word(text, size)))
    return _folded(state ^ <uint64>size) & RAFTPAY_HASH_MASK


cdef inline bint _is_ascii(Slice text) noexcept:
    cdef Py_ssize_t place
    cdef uint8_t all_bits = 0
    for place in range(text.size):
        all_bits |= <uint8_t>text.at[place]
    return all_bits < 0x80


cdef enum:
    # Work on a column of this size releases the GIL, because holding it for 100 MB would silence a leader until an
    # election. So a thread other than the event loop's may copy or measure only a column that no longer changes.
    LONG_BYTES = 1 << 20


cdef int _copy_column(char *to, bytearray data, Py_ssize_t size) except -1:
    cdef const char *start = PyByteArray_AS_STRING(data)
    if size < LONG_BYTES:
        memcpy(to, start, size)
        return 0
    # The memoryview keeps the bytearray from being resized while the GIL is released.
    with memoryview(data):
        with nogil:
            memcpy(to, start, size)
    return 0


cdef inline Py_ssize_t _length_of(Slice text) noexcept nogil:
    """Return the number of characters. In UTF-8, all bytes of a character except the first have the form 0b10xxxxxx."""
    cdef uint64 word, ones = 0x0101010101010101ULL
    cdef Py_ssize_t at = 0, length = text.size
    while at + 8 <= text.size:
        memcpy(&word, text.at + at, 8)
        # Each byte of that form becomes 1, and the product adds them up in its top byte.
        length -= ((word >> 7) & ~(word >> 6) & ones) * ones >> 56
        at += 8
    while at < text.size:
        length -= text.at[at] & 0xC0 == 0x80
        at += 1
    return length


cdef void _count_characters(const char *data, const int64 *ends, int *lengths, Py_ssize_t count) noexcept nogil:
    cdef Py_ssize_t place
    cdef Slice text = Slice(data, 0)
    for place in range(count):
        text.at += text.size
        text.size = data + ends[place] - text.at
        lengths[place] = <int>_length_of(text)


cdef int _reserve(array column, Py_ssize_t more) except -1:
    """Ensure capacity for `more` items. Only the existing size grows by half, so a full batch fits exactly."""
    cdef Py_ssize_t size = Py_SIZE(column)
    if size + more > room_of(column):
        resize(column, size + size // 2 + more)
        set_size(column, size)
    return 0


cdef inline void *_grow(array column, Py_ssize_t more) except NULL:
    """Append `more` uninitialised items (at least one) to a column, and return their address."""
    cdef Py_ssize_t size = Py_SIZE(column)
    _reserve(column, more)
    set_size(column, size + more)
    return column.data.as_chars + size * column.ob_descr.itemsize


ctypedef fused Cell:
    uint8_t
    uint16_t
    int32_t
    int64


cdef inline int _append(array column, Cell cell) except -1:
    """Append one value, which must have the column's item type."""
    cdef Py_ssize_t size = Py_SIZE(column)
    if size == room_of(column):
        _reserve(column, 1)
    set_size(column, size + 1)
    (<Cell *>column.data.as_voidptr)[size] = cell
    # Prefetch explicitly, because a row is written to more columns than the hardware prefetcher can follow.
    prefetch(<char *>column.data.as_voidptr + size * sizeof(Cell) + 256)
    return 0


cdef inline int _shorten(array column, Py_ssize_t count) except -1:
    assert count <= Py_SIZE(column)
    set_size(column, Py_SIZE(column) - count)
    return 0


cdef extern from "<string.h>":
    void *memmem(const void *data, size_t size, const void *part, size_t part_size) noexcept nogil


@cython.final
cdef class TextColumn:
    """A compact column of texts, which behaves like a list of str as far as the ledger needs.

    In a list, each id or reference would take 60 more bytes and an allocation of its own. Here the first `_size` bytes
    of `_data` hold all texts as UTF-8, and `_ends` has the offset at which each text ends.
    """

    cdef bytearray _data
    cdef Py_ssize_t _size
    cdef array _ends

    def __cinit__(self):
        self._data = bytearray()
        self._ends = clone(_INT64, 0, zero=False)

    cdef inline int reserve(self, Py_ssize_t size) except -1:
        """Ensure capacity for `size` more bytes."""
        if self._size + size > PyByteArray_GET_SIZE(self._data):
            PyByteArray_Resize(self._data, self._size + self._size // 4 + size)
        return 0

    cdef inline int add(self, Slice text) except -1:
        """Append a text, which may point into this same column."""
        if text.size:
            self._add_bytes(text)
        return _append[int64](self._ends, self._size)

    cdef int _add_bytes(self, Slice text) except -1:
        """Append a text's bytes. This is separate from `add`, so that the many empty texts cost no call."""
        cdef size_t offset
        if self._size + text.size > Py_SIZE(self._data):
            offset = <size_t>text.at - <size_t>PyByteArray_AS_STRING(self._data)
            self.reserve(text.size)
            if offset < <size_t>self._size:
                text.at = PyByteArray_AS_STRING(self._data) + offset
        _copy(PyByteArray_AS_STRING(self._data) + self._size, text)
        self._size += text.size
        return 0

    cdef inline int roll_back(self) except -1:
        _shorten(self._ends, 1)
        self._size = self.start(Py_SIZE(self._ends))
        return 0

    cdef inline int64 start(self, Py_ssize_t place) noexcept:
        return self._ends.data.as_longlongs[place - 1] if place else 0

    cdef inline int64 end(self, Py_ssize_t place) noexcept:
        return self._ends.data.as_longlongs[place]

    cdef inline const char *at(self, Py_ssize_t place) noexcept:
        return PyByteArray_AS_STRING(self._data) + self.start(place)

    cdef inline Slice slice(self, Py_ssize_t place) noexcept:
        return Slice(self.at(place), self.end(place) - self.start(place))

    cdef str text(self, Py_ssize_t place):
        if self.end(place) == self.start(place):
            return ""  # Most references and nearly all target ids are empty.
        return self.at(place)[: self.end(place) - self.start(place)].decode("utf-8", "surrogatepass")

    cpdef append(self, str text):
        cdef bytes encoded
        if text is None:
            raise TypeError("expected a text, found None")
        if PyUnicode_IS_ASCII(text):
            self.add(_slice_of(text))
        else:
            encoded = text.encode("utf-8", "surrogatepass")
            self.add(Slice(encoded, len(encoded)))

    def extend(self, texts):
        if not isinstance(texts, TextColumn):
            for text in texts:
                self.append(text)
            return
        cdef TextColumn other = texts
        cdef Py_ssize_t place, count = len(other), start = self._size
        if not count:
            return
        self.reserve(other._size)
        _copy_column(PyByteArray_AS_STRING(self._data) + start, other._data, other._size)
        self._size += other._size
        cdef int64 *ends = <int64 *>_grow(self._ends, count)
        for place in range(count):
            ends[place] = start + other.end(place)

    def pop(self):
        if not len(self):
            raise IndexError("pop from an empty column")
        text = self.text(len(self) - 1)
        self.roll_back()
        return text

    def __len__(self):
        return len(self._ends)

    def __getitem__(self, key):
        cdef Py_ssize_t place, first, last, step
        if isinstance(key, slice):
            first, last, step = key.indices(len(self))
            if step != 1:
                raise ValueError("only neighbouring texts")
            return [self.text(place) for place in range(first, last)]
        place = key
        if place < 0:
            place += len(self)
        if not 0 <= place < len(self):
            raise IndexError(f"text {key} of {len(self)}")
        return self.text(place)

    def part(self, Py_ssize_t first, Py_ssize_t last):
        """Return the texts [first, last) as a new TextColumn."""
        assert 0 <= first <= last <= len(self)
        cdef TextColumn texts = TextColumn()
        cdef Py_ssize_t place, start = self.start(first), size = self.start(last) - start
        if first == last:
            return texts
        texts.reserve(size)
        memcpy(PyByteArray_AS_STRING(texts._data), self.at(first), size)
        texts._size = size
        cdef int64 *ends = <int64 *>_grow(texts._ends, last - first)
        for place in range(first, last):
            ends[place - first] = self.end(place) - start
        return texts

    def count_bytes(self, Py_ssize_t first, Py_ssize_t last):
        """Return the size of the texts [first, last) as UTF-8."""
        assert 0 <= first <= last <= len(self)
        return self.start(last) - self.start(first)

    def extend_utf8(self, bytes data not None, array ends not None):
        """Append texts in the form that `utf8` and `ends` return. Raises ValueError if the two do not match."""
        assert ends.ob_descr.itemsize == 8
        cdef Py_ssize_t place, size = 0, count = len(ends)
        for place in range(count):
            if not size <= ends.data.as_longlongs[place] <= len(data):
                raise ValueError("a text ends outside of the data")
            size = ends.data.as_longlongs[place]
        if not count:
            return
        self.reserve(size)
        memcpy(PyByteArray_AS_STRING(self._data) + self._size, <const char *>data, size)
        cdef int64 *added = <int64 *>_grow(self._ends, count)
        for place in range(count):
            added[place] = self._size + ends.data.as_longlongs[place]
        self._size += size

    def __eq__(self, other):
        return self[:] == list(other)

    def utf8(self):
        """Return all texts concatenated, as UTF-8."""
        cdef bytes whole = PyBytes_FromStringAndSize(NULL, self._size)
        _copy_column(PyBytes_AS_STRING(whole), self._data, self._size)
        return whole

    def utf8_view(self):
        """Return what `utf8` does, without a copy. The column must not change while the result exists."""
        return memoryview(self._data)[: self._size]

    def ends(self):
        """Return the offset at which each text ends in the result of `utf8`."""
        return self._ends[:]

    def places_with(self, bytes part not None, bint is_whole):
        """Return the indexes of the texts that contain the non-empty `part`, or that equal it if `is_whole`."""
        cdef const char *data = PyByteArray_AS_STRING(self._data)
        cdef const char *hit
        cdef Py_ssize_t size = len(part), at = 0, place = 0, high, middle
        cdef list found = []
        assert size
        while at < self._size:
            hit = <const char *>memmem(data + at, self._size - at, <const char *>part, size)
            if hit == NULL:
                break
            at, high = hit - data, len(self) - 1
            while place < high:
                middle = (place + high) // 2
                if self.end(middle) <= at:
                    place = middle + 1
                else:
                    high = middle
            if at + size <= self.end(place) and (not is_whole or self.slice(place).size == size):
                found.append(place)
            at = self.end(place)
        return found

    def lengths(self):
        """Return the number of characters in each text."""
        cdef array lengths = clone(_INT32, len(self), zero=False)
        cdef const char *data = PyByteArray_AS_STRING(self._data)
        cdef const int64 *ends = self._ends.data.as_longlongs
        cdef int *length = lengths.data.as_ints
        cdef Py_ssize_t place, count = len(self)
        if not _is_ascii(Slice(data, self._size)):
            if self._size < LONG_BYTES:
                _count_characters(data, ends, length, count)
                return lengths
            with memoryview(self._data):
                with nogil:
                    _count_characters(data, ends, length, count)
            return lengths
        if count:
            length[0] = <int32_t>ends[0]
        for place in range(1, count):
            length[place] = <int32_t>(ends[place] - ends[place - 1])
        return lengths

    cdef bint _are_equal(self, Py_ssize_t first, Py_ssize_t last) noexcept:
        """Return whether the texts in the non-empty range [first, last) are all equal, which is common."""
        cdef const int64 *ends = self._ends.data.as_longlongs
        cdef int64 size = self.slice(first).size, rest = ends[last - 1] - ends[first], difference = 0
        cdef Py_ssize_t place
        if rest != size * (last - 1 - first):
            return False
        if not rest:
            return True
        if memcmp(self.at(first), self.at(first + 1), rest):
            return False
        for place in range(first + 1, last):
            difference |= ends[place] - ends[place - 1] - size
        return not difference

    def extremes(self, Py_ssize_t first, Py_ssize_t last):
        """Return the smallest and the largest text in the non-empty range [first, last), as UTF-8."""
        assert 0 <= first < last <= len(self)
        cdef Slice text, least = self.slice(first), greatest = least
        cdef Py_ssize_t place
        for place in range(last if self._are_equal(first, last) else first + 1, last):
            text = self.slice(place)
            if _is_less(greatest, text):
                greatest = text
            elif _is_less(text, least):
                least = text
        return least.at[: least.size], greatest.at[: greatest.size]

    def runs(self, Py_ssize_t first, Py_ssize_t last):
        """Run-length encode the texts [first, last), like `runs_of` in ledger/snapshot/digest.py."""
        assert 0 <= first <= last <= len(self)
        cdef array counts = clone(_INT32, 0, zero=False)
        cdef TextColumn texts = TextColumn()
        cdef Py_ssize_t place, start = first
        for place in range(last if first < last and self._are_equal(first, last) else first + 1, last + 1):
            if place == last or not _is_same(self.slice(place), self.slice(start)):
                _append[int32_t](counts, place - start)
                texts.add(self.slice(start))
                start = place
        return counts, texts

    def packed(self):
        """Encode the texts for hashing, in the same bytes as `packed_texts` in ledger/snapshot/digest.py."""
        return b"".join((array("i", [len(self)]), self.lengths(), self.utf8_view()))

    def as_msgpack(self, Py_ssize_t first, Py_ssize_t last):
        """Encode the texts [first, last) as a msgpack array, in the same bytes as msgspec."""
        assert 0 <= first <= last <= len(self)
        cdef bytearray made = bytearray(self.start(last) - self.start(first) + 3 * (last - first + 1))
        cdef char *to = _put_head(PyByteArray_AS_STRING(made), last - first, 0x90 if last - first < 16 else 0xDC)
        cdef Py_ssize_t place, size
        for place in range(first, last):
            size = self.end(place) - self.start(place)
            to = _put_head(to, size, _text_kind(size))
            if size:
                memcpy(to, self.at(place), size)
                to += size
        PyByteArray_Resize(made, to - PyByteArray_AS_STRING(made))
        return made


cdef inline uint8_t _text_kind(Py_ssize_t size) noexcept:
    """Return the shortest msgpack type for a text of this size: fixstr, str 8 or str 16."""
    if size < 32:
        return 0xA0
    return 0xD9 if size < 256 else 0xDA


cdef inline char *_put_head(char *to, Py_ssize_t size, uint8_t kind) except NULL:
    """Write the msgpack header of a string or an array, and return the address after it."""
    assert size <= 0xFFFF
    if kind <= 0xA0:
        to[0] = <char>(kind | size)
        return to + 1
    if kind == 0xD9:
        to[0], to[1] = <char>kind, <char>size
        return to + 2
    to[0], to[1], to[2] = <char>kind, <char>(size >> 8), <char>size
    return to + 3


cdef void _copy_kept(char *to, const char *data, const int64 *ends, const uint8_t[::1] is_kept) noexcept nogil:
    cdef Py_ssize_t place, start = 0
    for place in range(is_kept.shape[0]):
        if is_kept[place] and ends[place] > start:
            memcpy(to, data + start, ends[place] - start)
            to += ends[place] - start
        start = ends[place]


cdef TextColumn _selected_texts(TextColumn column, const uint8_t[::1] is_kept):
    """Return the chosen texts of a column, which must no longer change."""
    cdef TextColumn texts = TextColumn()
    cdef Py_ssize_t place, size = 0
    for place in range(len(is_kept)):
        if is_kept[place]:
            size += column.slice(place).size
            _append[int64](texts._ends, size)
    texts.reserve(size)
    texts._size = size
    cdef char *to = PyByteArray_AS_STRING(texts._data)
    cdef const char *data = PyByteArray_AS_STRING(column._data)
    cdef const int64 *ends = column._ends.data.as_longlongs
    if size >= LONG_BYTES:
        with memoryview(column._data):
            with nogil:
                _copy_kept(to, data, ends, is_kept)
    elif size:
        _copy_kept(to, data, ends, is_kept)
    return texts


def selected(column, const uint8_t[::1] is_kept not None):
    """Return a new column of the same type, with the values whose entry in `is_kept` is nonzero."""
    assert len(column) == len(is_kept)
    cdef Py_ssize_t place, size, count = 0
    if isinstance(column, TextColumn):
        return _selected_texts(column, is_kept)
    cdef array numbers = column
    for place in range(len(is_kept)):
        count += is_kept[place] != 0
    cdef array kept = clone(numbers, count, zero=False)
    size, count = numbers.ob_descr.itemsize, 0
    for place in range(len(is_kept)):
        if is_kept[place]:
            memcpy(kept.data.as_chars + count * size, numbers.data.as_chars + place * size, size)
            count += 1
    return kept


cdef object _int_of(wide number):
    cdef object high = <int64>(number >> 64)
    return <int64>number if -AMOUNT_MAX <= number <= AMOUNT_MAX else (high << 64) + <uint64>number
