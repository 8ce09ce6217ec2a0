# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The plain path of the ledger, compiled: commands that only create ordinary transfers, from the bytes of the log to the
columns of the open block, without an object per transfer.

This module has no results of its own. `PlainCommand.read` returns None for anything unusual, and `enter` returns None,
having done nothing, unless every transfer passes all checks that precede the state of the accounts. Then the Python
code, which is the specification, handles the command. If an account refuses a transfer, Python says why.

Texts         a column of texts, in place of a list of str
RowTable      fingerprint -> row, the hash table behind the next two
IdRows        transfer id -> row, in place of a dict
Names         account id -> row
PlainCommand  a command that only creates plain transfers
count_plain   the same checks of form for a request, in the client and at the leader's door
replay_plain  balances and histories from the rows in a snapshot

All memory belongs to Python objects (bytearray, array), which check every allocation and free themselves. Rows and
times have 64 bits. The fingerprint of a text is Python's own keyed hash; equal ones are told apart by the texts.
"""

cimport cython
from cpython.array cimport array, clone, resize, resize_smart
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE, PyByteArray_Resize
from libc.stdint cimport int32_t, uint8_t, uint16_t, uint32_t
from libc.string cimport memcmp, memcpy, memmove, memset

ctypedef long long int64
ctypedef unsigned long long uint64

cdef extern from *:
    """
    #if !defined(__SIZEOF_INT128__) || __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
    #error "needs a 64-bit little-endian machine; others run the Python code"
    #endif
    #if PY_VERSION_HEX >= 0x030E0000
    #define raftpay_full_hash Py_HashBuffer
    #else
    #define raftpay_full_hash _Py_HashBytes
    #endif
    /* `make sanitize` lets many texts share a fingerprint. */
    #ifndef RAFTPAY_HASH_MASK
    #define RAFTPAY_HASH_MASK -1
    #endif
    #define raftpay_hash(text, size) (raftpay_full_hash(text, size) & RAFTPAY_HASH_MASK)
    /* Without the empty asm, GCC drops calls of functions that do nothing but prefetch. */
    #define raftpay_prefetch(place) do { __builtin_prefetch(place); __asm__ volatile(""); } while (0)
    """
    const uint32_t RAFTPAY_SOURCE
    Py_hash_t hash_of "raftpay_hash" (const void *text, Py_ssize_t size) noexcept
    # Starts loading memory that is needed a few steps later. Waiting for it is most of the cost of a large ledger.
    void prefetch "raftpay_prefetch" (const void *place) noexcept
    # Sums of balances can exceed 64 bits.
    ctypedef long long wide "__int128"

cdef extern from "Python.h":
    ctypedef struct PyObject
    PyObject **PySequence_Fast_ITEMS(object items)
    Py_ssize_t Py_SIZE(object thing)
    bint PyUnicode_IS_ASCII(str text)
    Py_ssize_t PyUnicode_GET_LENGTH(str text)
    const char *PyUnicode_1BYTE_DATA(str text)

cdef enum:
    ID_LENGTH_MAX = 64
    ID_WORDS_MAX = 8  # of 8 bytes
    REFERENCE_LENGTH_MAX = 140
    CODE_MAX = 65535
    PAYLOAD_BYTES_MAX = 0xFFFFFFFF
    CHECKPOINT_ROWS = 32
    # How many transfers ahead memory is loaded.
    AHEAD = 12
    # The names of so few accounts stay in the processor's cache.
    CACHED_NAMES = 16384
    # Bits of the guards of an account (ledger/accounts.py).
    LIMITS_DEBITS = 2
    LIMITS_CREDITS = 4
    FROZEN_OR_CLOSED = 32 | 64

# The crc32 of this file as it was compiled (hatch_build.py).
SOURCE_CRC = RAFTPAY_SOURCE

cdef int64 AMOUNT_MAX = 0x7FFFFFFFFFFFFFFF
cdef array _INT32 = array("i"), _INT64 = array("q")


cdef inline void *_grow(array column, Py_ssize_t more) except NULL:
    """Adds at least one cell to a column. Returns where they are."""
    cdef Py_ssize_t size = Py_SIZE(column)
    # A full batch is a whole block, which needs no room to grow.
    if size or more == 1:
        resize_smart(column, size + more)
    else:
        resize(column, more)
    return column.data.as_chars + size * column.ob_descr.itemsize


cdef inline int _fill(array column, Py_ssize_t more, uint8_t byte) except -1:
    """Adds cells that consist of this byte."""
    memset(_grow(column, more), byte, more * column.ob_descr.itemsize)
    return 0


cdef inline uint64 _word(const char *text, Py_ssize_t size, Py_ssize_t start) noexcept:
    """Eight bytes of a text as a number, with zeros for those after its end."""
    cdef uint64 word = 0
    if size < 8:
        memcpy(&word, text, size)
        return word
    memcpy(&word, text + min(start, size - 8), 8)
    return word >> 8 * max(0, start + 8 - size)


@cython.final
cdef class Texts:
    """A column of texts. Behaves like a list of str, as far as the ledger uses one.

    Ids and references in a list would take 60 bytes more each, and as many allocations.

    _data: the texts as UTF-8, one after the other. _ends: where each ends.
    """

    cdef bytearray _data
    cdef array _ends

    def __cinit__(self):
        self._data = bytearray()
        self._ends = clone(_INT64, 0, zero=False)

    cdef int add(self, const void *text, Py_ssize_t size) except -1:
        cdef Py_ssize_t start = PyByteArray_GET_SIZE(self._data)
        if size:
            PyByteArray_Resize(self._data, start + size)
            memcpy(PyByteArray_AS_STRING(self._data) + start, text, size)
        (<int64 *>_grow(self._ends, 1))[0] = start + size
        return 0

    cdef int add_empty(self, Py_ssize_t count) except -1:
        cdef int64 *ends = <int64 *>_grow(self._ends, count)
        cdef Py_ssize_t place
        for place in range(count):
            ends[place] = PyByteArray_GET_SIZE(self._data)
        return 0

    cdef inline int64 start(self, Py_ssize_t place) noexcept:
        return self._ends.data.as_longlongs[place - 1] if place else 0

    cdef inline int64 end(self, Py_ssize_t place) noexcept:
        return self._ends.data.as_longlongs[place]

    cdef inline const char *at(self, Py_ssize_t place) noexcept:
        return PyByteArray_AS_STRING(self._data) + self.start(place)

    cdef str text(self, Py_ssize_t place):
        if self.end(place) == self.start(place):
            return ""  # most references and nearly all target ids
        return self.at(place)[: self.end(place) - self.start(place)].decode("utf-8", "surrogatepass")

    cpdef append(self, str text):
        cdef bytes encoded
        if text is None:
            raise TypeError("expected a text, found None")
        if PyUnicode_IS_ASCII(text):
            self.add(PyUnicode_1BYTE_DATA(text), PyUnicode_GET_LENGTH(text))
        else:
            encoded = text.encode("utf-8", "surrogatepass")
            self.add(<const char *>encoded, len(encoded))

    def extend(self, texts):
        if not isinstance(texts, Texts):
            for text in texts:
                self.append(text)
            return
        cdef Texts other = texts
        cdef Py_ssize_t place, count = len(other), start = PyByteArray_GET_SIZE(self._data)
        if not count:
            return
        self._data += other._data
        cdef int64 *ends = <int64 *>_grow(self._ends, count)
        for place in range(count):
            ends[place] = start + other.end(place)

    def pop(self):
        if not len(self):
            raise IndexError("pop from an empty column")
        cdef Py_ssize_t last = len(self) - 1
        text = self.text(last)
        PyByteArray_Resize(self._data, self.start(last))
        resize_smart(self._ends, last)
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

    def fingerprints(self, array key not None):
        """Those of archive.ids.Key, for ids of at most 64 characters. key: its `numbers`."""
        assert key.ob_descr.itemsize == 8 and Py_SIZE(key) == 2 * ID_WORDS_MAX + 1
        cdef const uint64 *numbers = key.data.as_ulonglongs
        cdef array found = clone(_INT64, len(self), zero=False)
        cdef uint64 total, mixed
        cdef Py_ssize_t place, word, size
        for place in range(len(self)):
            size, total = self.end(place) - self.start(place), 0
            for word in range(min((size + 7) // 8, ID_WORDS_MAX)):
                mixed = _word(self.at(place), size, 8 * word) * numbers[word]
                total += (mixed ^ mixed >> 32) * numbers[ID_WORDS_MAX + word]
            total = (total ^ total >> 32) * numbers[2 * ID_WORDS_MAX]
            found.data.as_longlongs[place] = total ^ total >> 32
        return found

    def __eq__(self, other):
        return self[:] == list(other)

    def utf8(self):
        """All texts, one after the other."""
        return bytes(self._data)

    def ends(self):
        """Where each text ends in `utf8`."""
        return self._ends[:]

    def lengths(self):
        """How many characters each text has."""
        cdef array lengths = clone(_INT32, len(self), zero=False)
        cdef const char *data = PyByteArray_AS_STRING(self._data)
        cdef Py_ssize_t place, byte
        cdef bint is_ascii = self._data.isascii()
        for place in range(len(self)):
            lengths.data.as_ints[place] = <int32_t>(self.end(place) - self.start(place))
            if not is_ascii:
                for byte in range(self.start(place), self.end(place)):
                    # All bytes of a character but the first are 0b10xxxxxx.
                    lengths.data.as_ints[place] -= data[byte] & 0xC0 == 0x80
        return lengths

    cdef inline bytes encoded(self, Py_ssize_t place):
        return self.at(place)[: self.end(place) - self.start(place)]

    cdef inline bint is_less(self, Py_ssize_t place, Py_ssize_t other) noexcept:
        cdef Py_ssize_t size = self.end(place) - self.start(place), other_size = self.end(other) - self.start(other)
        cdef int order = memcmp(self.at(place), self.at(other), min(size, other_size))
        return order < 0 or (order == 0 and size < other_size)

    def extremes(self, Py_ssize_t first, Py_ssize_t last):
        """The least and the greatest of the texts [first, last), at least one, as UTF-8."""
        assert 0 <= first < last <= len(self)
        cdef Py_ssize_t place, least = first, greatest = first
        if self.start(first) == self.end(last - 1):
            return b"", b""
        for place in range(first + 1, last):
            if self.is_less(greatest, place):
                greatest = place
            elif self.is_less(place, least):
                least = place
        return self.encoded(least), self.encoded(greatest)

    def packed(self):
        """The same bytes as digest.packed_texts gives for a list: the lengths in characters, then the texts."""
        return b"".join((array("i", [len(self)]), self.lengths(), self._data))

    def as_msgpack(self, Py_ssize_t first, Py_ssize_t last):
        """The same bytes as msgspec gives for a list of the texts [first, last)."""
        assert 0 <= first <= last <= len(self)
        cdef bytearray made = bytearray(self.start(last) - self.start(first) + 3 * (last - first + 1))
        cdef char *to = _put_head(PyByteArray_AS_STRING(made), last - first, 0x90 if last - first < 16 else 0xDC)
        cdef Py_ssize_t place, size
        for place in range(first, last):
            size = self.end(place) - self.start(place)
            to = _put_head(to, size, 0xA0 if size < 32 else 0xD9 if size < 256 else 0xDA)
            if size:
                memcpy(to, self.at(place), size)
                to += size
        PyByteArray_Resize(made, to - PyByteArray_AS_STRING(made))
        return made


cdef inline char *_put_head(char *to, Py_ssize_t size, uint8_t kind) except NULL:
    """Writes how a text or an array of msgpack begins. Returns the place after that."""
    assert size <= 0xFFFF
    if kind <= 0xA0:
        to[0] = <char>(kind | size)
        return to + 1
    if kind == 0xD9:
        to[0], to[1] = <char>kind, <char>size
        return to + 2
    to[0], to[1], to[2] = <char>kind, <char>(size >> 8), <char>size
    return to + 3


cdef struct Slot:
    uint64 fingerprint
    int64 number  # the row + 1; 0 marks a free slot


cdef class RowTable:
    """fingerprint -> rows. Several texts may have the same fingerprint; each has its own slot.

    _slots: a power of two of them, at most 5/8 in use. The fingerprint says where the search for a row begins; it goes on
        to the following slots, and ends at the first free one.
    """

    cdef bytearray _slots
    cdef uint64 _mask
    cdef Py_ssize_t _count

    def __cinit__(self):
        self._slots = bytearray(1024 * sizeof(Slot))
        self._mask = 1023

    def __len__(self):
        return self._count

    cdef inline Slot *slot(self, uint64 place) noexcept:
        return <Slot *>PyByteArray_AS_STRING(self._slots) + (place & self._mask)

    cdef int reserve(self, Py_ssize_t more) except -1:
        """Makes room for so many more rows."""
        cdef uint64 place, old_mask = self._mask
        cdef bytearray old = self._slots
        cdef Slot *slots = <Slot *>PyByteArray_AS_STRING(old)
        cdef uint64 size = old_mask + 1
        while <uint64>(self._count + more) * 8 > size * 5:
            size *= 2
        if size == old_mask + 1:
            return 0
        self._slots = bytearray(size * sizeof(Slot))
        self._mask = size - 1
        self._count = 0
        for place in range(old_mask + 1):
            if slots[place].number:
                self.put(slots[place].fingerprint, slots[place].number - 1)
        return 0

    cdef inline void put(self, uint64 fingerprint, int64 row) noexcept:
        """Adds a row. There must be room."""
        cdef uint64 place = fingerprint
        while self.slot(place).number:
            place += 1
        self.slot(place).fingerprint = fingerprint
        self.slot(place).number = row + 1
        self._count += 1

    cdef inline bint has(self, uint64 fingerprint) noexcept:
        """Whether any row has the fingerprint."""
        cdef uint64 place = fingerprint
        while self.slot(place).number:
            if self.slot(place).fingerprint == fingerprint:
                return True
            place += 1
        return False

    cdef Slot *slot_of(self, uint64 fingerprint, int64 row) except NULL:
        cdef uint64 place = fingerprint
        while self.slot(place).number != row + 1 or self.slot(place).fingerprint != fingerprint:
            if not self.slot(place).number:
                raise KeyError(row)
            place += 1
        return self.slot(place)

    cdef int remove(self, uint64 fingerprint, int64 row) except -1:
        """Frees the row's slot, and moves later rows back so that no search ends there."""
        cdef Slot *slots = self.slot(0)
        cdef uint64 free = self.slot_of(fingerprint, row) - slots
        cdef uint64 place = free
        while True:
            place = (place + 1) & self._mask
            if not slots[place].number:
                break
            if (place - slots[place].fingerprint) & self._mask >= (place - free) & self._mask:
                slots[free] = slots[place]
                free = place
        slots[free].number = 0
        self._count -= 1
        return 0


cdef class IdRows(RowTable):
    """transfer id -> row. ledger/id_rows.py adds the other methods of a mapping.

    id_of: returns the id of a row.
    """

    cdef readonly object id_of

    def __init__(self, id_of):
        self.id_of = id_of

    cdef Slot *find(self, str id_) except? NULL:
        """The slot of the id, or NULL."""
        if not PyUnicode_IS_ASCII(id_):
            return NULL
        cdef uint64 fingerprint = hash_of(PyUnicode_1BYTE_DATA(id_), PyUnicode_GET_LENGTH(id_))
        cdef uint64 place = fingerprint
        while self.slot(place).number:
            if self.slot(place).fingerprint == fingerprint and self.id_of(self.slot(place).number - 1) == id_:
                return self.slot(place)
            place += 1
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
        self.reserve(1)
        self.put(hash_of(PyUnicode_1BYTE_DATA(id_), PyUnicode_GET_LENGTH(id_)), row)

    def __delitem__(self, str id_ not None):
        cdef Slot *slot = self.find(id_)
        if slot == NULL:
            raise KeyError(id_)
        self.remove(slot.fingerprint, slot.number - 1)

    def rows(self):
        """All rows, in no order."""
        cdef uint64 place
        return [self.slot(place).number - 1 for place in range(self._mask + 1) if self.slot(place).number]

    def remember(self, Texts ids not None, int64 first):
        """Adds the ids of consecutive rows. first: the first row. Returns how many of the rows have one."""
        cdef Py_ssize_t place, count = 0
        cdef uint64 fingerprint
        self.reserve(len(ids))
        for place in range(len(ids)):
            if ids.end(place) == ids.start(place):
                continue
            count += 1
            fingerprint = hash_of(ids.at(place), ids.end(place) - ids.start(place))
            if self.has(fingerprint) or not _is_printable(ids.at(place), ids.end(place) - ids.start(place)):
                self[ids.text(place)] = first + place
            else:
                self.put(fingerprint, first + place)
        return count

    def forget(self, Texts ids not None, int64 first, const uint8_t[::1] is_kept=None):
        """Removes the ids of consecutive rows. first: the first row. is_kept: 1 for each row that stays."""
        cdef uint64 fingerprints[AHEAD]
        cdef Py_ssize_t count = len(ids), place
        for place in range(count + AHEAD):
            if place >= AHEAD and ids.end(place - AHEAD) > ids.start(place - AHEAD):
                if is_kept is None or not is_kept[place - AHEAD]:
                    self.remove(fingerprints[place % AHEAD], first + place - AHEAD)
            if place < count:
                fingerprints[place % AHEAD] = hash_of(ids.at(place), ids.end(place) - ids.start(place))
                prefetch(self.slot(fingerprints[place % AHEAD]))


@cython.final
cdef class Names(RowTable):
    """account id -> row, for the accounts that `update` was told of."""

    cdef Texts _texts

    def __cinit__(self):
        self._texts = Texts()

    def update(self, list ids not None):
        """Takes in accounts that were opened since the last call. ids: of all accounts, by row."""
        cdef Py_ssize_t row
        self.reserve(len(ids) - len(self._texts))
        for row in range(len(self._texts), len(ids)):
            self._texts.append(ids[row])
            self.put(hash_of(self._texts.at(row), self._texts.end(row) - self._texts.start(row)), row)

    cdef inline void prefetch(self, uint64 fingerprint, int step) noexcept:
        """Loads what `row_of` will read, in three steps: each says where the next one is."""
        cdef uint64 place = fingerprint
        if step == 0:
            prefetch(self.slot(place))
            prefetch(self.slot(place + 3))
            return
        while self.slot(place).number and self.slot(place).fingerprint != fingerprint:
            place += 1
        cdef int64 row = self.slot(place).number - 1
        if row > 0 and step == 1:
            prefetch(self._texts._ends.data.as_longlongs + row - 1)
            prefetch(self._texts._ends.data.as_longlongs + row)
        elif row > 0:
            prefetch(self._texts.at(row))
            prefetch(self._texts.at(row + 1))

    cdef inline int32_t row_of(self, uint64 fingerprint, const void *text, Py_ssize_t size) noexcept:
        """-1 for an unknown account."""
        cdef uint64 place = fingerprint
        cdef int64 row
        while self.slot(place).number:
            row = self.slot(place).number - 1
            if self.slot(place).fingerprint == fingerprint and self._texts.end(row) - self._texts.start(row) == size:
                if not memcmp(self._texts.at(row), text, size):
                    return <int32_t>row
            place += 1
        return -1


# ---- From the log to the books

cdef struct Text:
    uint32_t start  # in the payload
    uint16_t size


cdef struct Transfer:
    Text id, debit_account, credit_account, reference, currency
    uint16_t code
    int32_t debit, credit
    int64 amount, timestamp
    uint64 fingerprint, debit_fingerprint, credit_fingerprint  # of the three ids


cdef struct Log:
    const uint8_t *payload
    uint32_t at, end
    bint is_odd  # Something was found that only the full decoder understands.


cdef inline void _expect(Log *log, bint is_plain) noexcept:
    if not is_plain:
        log.is_odd = True


cdef inline uint64 _read_big_endian(Log *log, uint32_t size) noexcept:
    cdef uint64 number = 0
    if log.end - log.at < size:
        log.is_odd = True
        return 0
    for _ in range(size):
        number = number << 8 | log.payload[log.at]
        log.at += 1
    return number


cdef inline int64 _read_number(Log *log) noexcept:
    """A number from 0 to 2^63 - 1, in the form that encoders prefer."""
    cdef uint64 number = _read_big_endian(log, 1)
    if number >= 0x80:
        if not 0xCC <= number <= 0xCF:
            log.is_odd = True
            return 0
        number = _read_big_endian(log, 1 << (number - 0xCC))
    _expect(log, number <= AMOUNT_MAX)
    return <int64>number


cdef inline uint32_t _read_array(Log *log) noexcept:
    """The number of its elements."""
    cdef uint64 head = _read_big_endian(log, 1)
    if head & 0xF0 == 0x90:
        return head & 0x0F
    if head == 0xDC or head == 0xDD:
        return <uint32_t>_read_big_endian(log, 2 if head == 0xDC else 4)
    log.is_odd = True
    return 0


cdef inline Text _read_text(Log *log) noexcept:
    cdef uint64 size = _read_big_endian(log, 1)
    if size & 0xE0 == 0xA0:
        size &= 0x1F
    elif size == 0xD9 or size == 0xDA:
        size = _read_big_endian(log, 1 if size == 0xD9 else 2)
    else:
        log.is_odd = True
    if log.is_odd or log.end - log.at < size:
        log.is_odd = True
        return Text(0, 0)
    log.at += <uint32_t>size
    return Text(log.at - <uint32_t>size, <uint16_t>size)


cdef inline void _read_transfer(Log *log, Transfer *event) noexcept:
    """The fields are those of ledger/types.py, in their order; the last ones may be missing."""
    cdef uint32_t fields = _read_array(log)
    cdef int64 code
    _expect(log, 4 <= fields <= 11)
    event.id = _read_text(log)
    event.debit_account = _read_text(log)
    event.credit_account = _read_text(log)
    event.amount = _read_number(log)
    code = _read_number(log) if fields > 4 else 0
    event.code = <uint16_t>code
    _expect(log, code <= CODE_MAX)
    if fields > 5:
        _expect(log, _read_number(log) == 0)  # flags
    event.reference = _read_text(log) if fields > 6 else Text(0, 0)
    event.currency = _read_text(log) if fields > 7 else Text(0, 0)
    if fields > 8:
        _expect(log, _read_text(log).size == 0)  # target_id
    if fields > 9:
        _expect(log, _read_number(log) == 0)  # timeout_s
    if fields > 10:
        _expect(log, _read_number(log) == 0)  # timestamp


cdef inline bint _is_printable(const char *text, Py_ssize_t size) noexcept:
    """Whether each byte is one of 0x21-0x7e."""
    cdef uint64 word, wrong = 0, ones = 0x0101010101010101ULL
    cdef Py_ssize_t place
    if size < 8:
        for place in range(size):
            wrong |= not 0x21 <= text[place] <= 0x7E
        return not wrong
    # Eight at a time. The highest bit of a byte is set if it is above 0x7f, or is 0x7f, or below 0x21.
    for place in range(0, size, 8):
        memcpy(&word, text + min(place, size - 8), 8)
        wrong |= word | (word + ones) | (word - 0x21 * ones)
    return not wrong & 0x80 * ones


cdef inline bint _is_id(Log *log, Text text) noexcept:
    """As forms.is_id."""
    return 0 < text.size <= ID_LENGTH_MAX and _is_printable(<const char *>log.payload + text.start, text.size)


cdef bint _is_reference(Log *log, Text text):
    """Whether it is UTF-8 of at most 140 characters."""
    cdef Py_ssize_t place
    cdef uint8_t all_bits = 0
    for place in range(text.start, text.start + text.size):
        all_bits |= log.payload[place]
    if all_bits < 0x80:
        return text.size <= REFERENCE_LENGTH_MAX
    try:
        return len(log.payload[text.start : text.start + text.size].decode()) <= REFERENCE_LENGTH_MAX
    except UnicodeDecodeError:
        return False


cdef inline bint _is_well_formed(Log *log, Transfer *event):
    return (
        _is_id(log, event.id)
        and _is_id(log, event.debit_account)
        and _is_id(log, event.credit_account)
        and (not event.reference.size or _is_reference(log, event.reference))
        and (not event.currency.size or _is_id(log, event.currency))
    )


def count_plain(events):
    """How many transfers a msgpack array has, if all are plain and well formed. Otherwise 0: decode it to see why."""
    cdef Py_buffer view
    PyObject_GetBuffer(events, &view, PyBUF_SIMPLE)
    try:
        return _count_plain(Log(<const uint8_t *>view.buf, 0, <uint32_t>view.len, view.len > PAYLOAD_BYTES_MAX))
    finally:
        PyBuffer_Release(&view)


cdef Py_ssize_t _count_plain(Log log) except -1:
    cdef Transfer event
    cdef uint32_t count = _read_array(&log)
    for _ in range(count):
        _read_transfer(&log, &event)
        if log.is_odd or not _is_well_formed(&log, &event):
            return 0
    return count if log.at == log.end else 0


cdef struct Balances:
    int64 *debits_pending
    int64 *debits_posted
    int64 *credits_pending
    int64 *credits_posted
    int64 *limits
    uint8_t *guards


cdef Balances _balances_of(accounts):
    """The columns of ledger/accounts.py. Valid until an account is opened."""
    cdef array debits_pending = accounts.debits_pending, debits_posted = accounts.debits_posted
    cdef array credits_pending = accounts.credits_pending, credits_posted = accounts.credits_posted
    cdef array limits = accounts.limits, guards = accounts.guards
    return Balances(
        debits_pending.data.as_longlongs,
        debits_posted.data.as_longlongs,
        credits_pending.data.as_longlongs,
        credits_posted.data.as_longlongs,
        limits.data.as_longlongs,
        guards.data.as_uchars,
    )


cdef inline bint _has_room(Balances *of, Transfer *event) noexcept:
    """Whether both accounts take the transfer: TransferCreator.check_accounts without the reason."""
    cdef uint8_t debit_guards = of.guards[event.debit], credit_guards = of.guards[event.credit]
    cdef wide debits = <wide>of.debits_pending[event.debit] + of.debits_posted[event.debit] + event.amount
    cdef wide credits = <wide>of.credits_pending[event.credit] + of.credits_posted[event.credit] + event.amount
    if (debit_guards | credit_guards) & FROZEN_OR_CLOSED or debits > AMOUNT_MAX or credits > AMOUNT_MAX:
        return False
    if debit_guards & LIMITS_DEBITS and debits > <wide>of.credits_posted[event.debit] + of.limits[event.debit]:
        return False
    return not (credit_guards & LIMITS_CREDITS and credits > of.debits_posted[event.credit])


cdef inline int _add_to_history(histories, array rows, Balances *of, int32_t account, int64 row, int64 base) except -1:
    """Histories.add for one of the two accounts. rows: its history. base: Movements.base."""
    (<int64 *>_grow(rows, 1))[0] = row
    return 0 if Py_SIZE(rows) % CHECKPOINT_ROWS else _checkpoint(histories.checkpoints, rows, of, account, base)


cdef int _checkpoint(dict checkpoints, array rows, Balances *of, int32_t account, int64 base) except -1:
    """As Histories.checkpoint. The last row is never below the base."""
    cdef Py_ssize_t dead = 0
    while dead < Py_SIZE(rows) - 1 and rows.data.as_longlongs[dead] < base:
        dead += 1
    if dead and Py_SIZE(rows) == CHECKPOINT_ROWS:
        return _drop_first(rows, dead)
    cdef array kept = checkpoints.get(account)
    if kept is None:
        kept = checkpoints[account] = clone(_INT64, 0, zero=False)
    cdef int64 *balances = <int64 *>_grow(kept, 4)
    balances[0], balances[1] = of.debits_pending[account], of.debits_posted[account]
    balances[2], balances[3] = of.credits_pending[account], of.credits_posted[account]
    _drop_first(rows, dead - dead % CHECKPOINT_ROWS)
    return _drop_first(kept, dead // CHECKPOINT_ROWS * 4)


cdef inline int _drop_first(array column, Py_ssize_t count) except -1:
    """Removes cells of 64 bits, not all."""
    assert count < Py_SIZE(column)
    if count:
        memmove(column.data.as_longlongs, column.data.as_longlongs + count, 8 * (Py_SIZE(column) - count))
        resize_smart(column, Py_SIZE(column) - count)
    return 0


def sum_of(array amounts not None):
    """As `sum`, for a column of 64 bits."""
    assert amounts.ob_descr.itemsize == 8
    cdef Py_ssize_t place
    cdef wide found = 0
    for place in range(Py_SIZE(amounts)):
        found += amounts.data.as_longlongs[place]
    return <int64>found if 0 <= found <= AMOUNT_MAX else sum(amounts)


def replay_plain(books, block):
    """Histories.replay for a block of ordinary transfers. Raises IndexError or OverflowError if it is corrupt."""
    cdef Balances of = _balances_of(books.accounts)
    cdef const int32_t[::1] debits = block.debits, credits = block.credits
    cdef const int64[::1] amounts = block.amounts
    cdef int64 first = block.first, base = books.transfers.base
    cdef Py_ssize_t place
    cdef int32_t dr, cr
    histories = books.histories
    cdef list rows = histories.rows
    assert len(debits) == len(credits) == len(amounts)
    assert len(rows) == len(books.accounts.debits_posted) == len(books.accounts.credits_posted)
    for place in range(len(amounts)):
        dr, cr = debits[place], credits[place]
        if not (0 <= dr < len(rows) and 0 <= cr < len(rows)):
            raise IndexError(f"row {first + place} names an unknown account")
        with cython.overflowcheck(True):
            of.debits_posted[dr] = of.debits_posted[dr] + amounts[place]
            of.credits_posted[cr] = of.credits_posted[cr] + amounts[place]
        _add_to_history(histories, rows[dr], &of, dr, first + place, base)
        _add_to_history(histories, rows[cr], &of, cr, first + place, base)


cdef inline void _prefetch_history(list histories, int32_t account, int step) noexcept:
    """Loads the end of an account's history, in three steps: each says where the next one is."""
    cdef PyObject **rows = PySequence_Fast_ITEMS(histories) + account
    if step == 0:
        prefetch(rows)
    elif step == 1:
        prefetch(rows[0])
    else:
        prefetch((<array>rows[0]).data.as_longlongs + Py_SIZE(<object>rows[0]))


cdef inline void _prefetch_balances(Balances *of, Transfer *event) noexcept:
    prefetch(&of.guards[event.debit])
    prefetch(&of.guards[event.credit])
    prefetch(&of.debits_pending[event.debit])
    prefetch(&of.debits_posted[event.debit])
    prefetch(&of.credits_pending[event.credit])
    prefetch(&of.credits_posted[event.credit])


@cython.final
cdef class PlainCommand:
    """A command that only creates plain transfers.

    payload: the log entry; the texts of _transfers are in it.
    time: the command's. sizes: how many transfers each request has. ids: of all transfers, in order.
    """

    cdef readonly bytes payload
    cdef readonly int64 time
    cdef readonly list sizes
    cdef readonly Texts ids
    cdef bytearray _memory
    cdef Transfer *_transfers
    cdef Py_ssize_t _count

    def __len__(self):
        return self._count

    @classmethod
    def read(cls, bytes payload not None):
        """The command in a log entry (a version byte, then a Command); None if it is anything else, or malformed."""
        cdef PlainCommand command = cls.__new__(cls)
        return command if command._read(payload) else None

    cdef bint _read(self, bytes payload) except -1:
        cdef Log log = Log(payload, 1, <uint32_t>len(payload), not 0 < len(payload) <= PAYLOAD_BYTES_MAX)
        cdef uint32_t size
        if log.is_odd or _read_array(&log) != 2:
            return False
        self.payload, self.sizes, self.ids, self._memory = payload, [], Texts(), bytearray()
        self.time = _read_number(&log)
        # No transfer's time overflows: there are fewer of them than bytes.
        _expect(&log, self.time <= AMOUNT_MAX - log.end)
        for _ in range(_read_array(&log)):
            # A CreateTransfers has the tag 2.
            _expect(&log, _read_array(&log) == 2 and _read_number(&log) == 2)
            size = _read_array(&log)
            # A transfer has at least 5 bytes, so a false size cannot ask for much memory.
            if log.is_odd or size > (log.end - log.at) // 5 or not self._read_request(&log, size):
                return False
            self.sizes.append(size)
        if not self._count or log.at != log.end or log.is_odd:
            return False
        self._add_texts(self.ids, are_ids=True)
        return True

    cdef int _add_texts(self, Texts column, bint are_ids) except -1:
        """Adds the ids or the references of all transfers to a column."""
        cdef const char *payload = self.payload
        cdef Py_ssize_t place, size = 0, end = PyByteArray_GET_SIZE(column._data)
        cdef Text text
        for place in range(self._count):
            size += self._transfers[place].id.size if are_ids else self._transfers[place].reference.size
        if not size:
            return column.add_empty(self._count)
        PyByteArray_Resize(column._data, end + size)
        cdef int64 *ends = <int64 *>_grow(column._ends, self._count)
        for place in range(self._count):
            text = self._transfers[place].id if are_ids else self._transfers[place].reference
            memcpy(PyByteArray_AS_STRING(column._data) + end, payload + text.start, text.size)
            end += text.size
            ends[place] = end
        return 0

    cdef bint _read_request(self, Log *log, Py_ssize_t size) except -1:
        cdef Transfer *event
        PyByteArray_Resize(self._memory, (self._count + size) * sizeof(Transfer))
        self._transfers = <Transfer *>PyByteArray_AS_STRING(self._memory)
        for self._count in range(self._count, self._count + size):
            event = &self._transfers[self._count]
            _read_transfer(log, event)
            if log.is_odd or not _is_well_formed(log, event):
                return False
            event.fingerprint = hash_of(log.payload + event.id.start, event.id.size)
            event.debit_fingerprint = hash_of(log.payload + event.debit_account.start, event.debit_account.size)
            event.credit_fingerprint = hash_of(log.payload + event.credit_account.start, event.credit_account.size)
            event.timestamp = self.time + self._count
        self._count += size > 0
        return True

    def enter(self, books, creator):
        """Enters all transfers that their accounts take. Returns one result number each.

        Returns None, with nothing done, if the command needs the checks of create_transfers.py: an id is known or comes
        twice, an account is unknown, a currency differs. creator: the TransferCreator, which says why an account
        refuses.
        """
        transfers = books.transfers
        if transfers.recalled or (books.failed_ids and not books.failed_ids.keys().isdisjoint(self.ids)):
            return None
        cdef int64 first = len(transfers)
        if not self._find_accounts(books.accounts) or not self._claim_ids(transfers.rows, first):
            return None
        # From here on only lack of memory can stop it, and then the node stops.
        assert self.time > transfers.last_timestamp
        results = self._move(books, creator, first)
        if self._count:
            transfers.last_timestamp = self._transfers[self._count - 1].timestamp
            books.volume += self._add_to_block(transfers.open)
        return results

    cdef bint _find_accounts(self, accounts) except -1:
        """Whether all accounts exist, and the two of each transfer have one currency: the one that it names, if any."""
        cdef Names names = accounts.names
        cdef list currencies = accounts.currencies
        cdef bint has_one_currency = len(accounts.shared_currencies) == 1
        cdef const uint8_t *payload = self.payload
        cdef Transfer *event
        cdef Py_ssize_t place
        cdef Text debit, credit
        cdef int step
        names.update(accounts.ids)
        for place in range(self._count):
            if place + AHEAD < self._count and names._count > CACHED_NAMES:
                for step in range(3):
                    event = &self._transfers[place + AHEAD - step * (AHEAD // 3)]
                    names.prefetch(event.debit_fingerprint, step)
                    names.prefetch(event.credit_fingerprint, step)
            event = &self._transfers[place]
            debit, credit = event.debit_account, event.credit_account
            event.debit = names.row_of(event.debit_fingerprint, payload + debit.start, debit.size)
            event.credit = names.row_of(event.credit_fingerprint, payload + credit.start, credit.size)
            if event.debit < 0 or event.credit < 0 or event.debit == event.credit:
                return False
            # There is one object for each currency.
            if not has_one_currency and currencies[event.debit] is not currencies[event.credit]:
                return False
            if event.currency.size and (
                (<str>currencies[event.debit]).encode() != payload[event.currency.start :][: event.currency.size]
            ):
                return False
        return True

    cdef bint _claim_ids(self, IdRows rows, int64 first) except -1:
        """Adds the ids, with the rows that they get if no transfer is refused. Returns False, with nothing done, if one
        is known or comes twice (or has the fingerprint of one that does).
        """
        cdef Py_ssize_t place
        rows.reserve(self._count)
        for place in range(self._count):
            if place + AHEAD < self._count:
                prefetch(rows.slot(self._transfers[place + AHEAD].fingerprint))
            if rows.has(self._transfers[place].fingerprint):
                while place:
                    place -= 1
                    rows.remove(self._transfers[place].fingerprint, first + place)
                return False
            rows.put(self._transfers[place].fingerprint, first + place)
        return True

    cdef list _move(self, books, creator, int64 first):
        """Changes balances and histories. Keeps only the created transfers. Returns the results."""
        cdef Balances balances = _balances_of(books.accounts)
        cdef IdRows rows = books.transfers.rows
        cdef int64 base = books.transfers.base
        cdef list results = [0] * self._count
        cdef Py_ssize_t place, created = 0
        cdef int step
        cdef Transfer *event
        histories = books.histories
        cdef list histories_rows = histories.rows
        for place in range(self._count):
            if place + AHEAD < self._count:
                _prefetch_balances(&balances, &self._transfers[place + AHEAD])
                for step in range(3):
                    event = &self._transfers[place + AHEAD - step * (AHEAD // 3)]
                    _prefetch_history(histories_rows, event.debit, step)
                    _prefetch_history(histories_rows, event.credit, step)
            event = &self._transfers[place]
            if not _has_room(&balances, event):
                results[place] = creator.refuse(self.ids[place], event.debit, event.credit, event.amount)
                rows.remove(event.fingerprint, first + place)
                continue
            balances.debits_posted[event.debit] += event.amount
            balances.credits_posted[event.credit] += event.amount
            _add_to_history(histories, histories_rows[event.debit], &balances, event.debit, first + created, base)
            _add_to_history(histories, histories_rows[event.credit], &balances, event.credit, first + created, base)
            if created < place:
                rows.slot_of(event.fingerprint, first + place).number = first + created + 1
                self._transfers[created] = event[0]
            created += 1
        self._count = created
        return results

    cdef _add_to_block(self, block):
        """Adds the transfers to all columns. Returns the sum of their amounts."""
        cdef Py_ssize_t place, count = self._count
        cdef int32_t *debits = <int32_t *>_grow(block.debits, count)
        cdef int32_t *credits = <int32_t *>_grow(block.credits, count)
        cdef int64 *amounts = <int64 *>_grow(block.amounts, count)
        cdef int64 *timestamps = <int64 *>_grow(block.timestamps, count)
        cdef uint16_t *codes = <uint16_t *>_grow(block.codes, count)
        cdef Transfer *event
        cdef wide moved = 0
        for place in range(count):
            event = &self._transfers[place]
            debits[place], credits[place], codes[place] = event.debit, event.credit, event.code
            amounts[place], timestamps[place] = event.amount, event.timestamp
            moved += event.amount
        # As Block.add_plain_columns.
        _fill(block.flags, count, 0)
        _fill(block.links, count, 0xFF)  # NO_LINK, -1
        _fill(block.target_amounts, count, 0)
        _fill(block.timeouts, count, 0)
        (<Texts?>block.target_ids).add_empty(count)
        self._add_texts(block.references, are_ids=False)
        self._add_texts(block.ids, are_ids=True)
        return <int64>moved if moved <= AMOUNT_MAX else sum(block.amounts[-count:])
