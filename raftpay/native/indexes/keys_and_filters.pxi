# The inner loops of the history index (keys.py, bloom_filter.py and read_cache.py in history/index/). Part of
# sealing.pyx.

cdef extern from *:
    """
    #include <errno.h>
    #include <unistd.h>

    static inline unsigned long long folded(unsigned long long one, unsigned long long other) {
        __uint128_t product = (__uint128_t)one * other;
        return (unsigned long long)product ^ (unsigned long long)(product >> 64);
    }

    static inline int read_waiting(int descriptor, char *to, size_t size, long long offset) {
        ssize_t done;
        do done = pread(descriptor, to, size, offset); while (done < 0 && errno == EINTR);
        return done == (ssize_t)size;
    }
    """
    uint64 folded(uint64 one, uint64 other) noexcept nogil
    bint read_waiting(int descriptor, char *to, size_t size, int64 offset) noexcept nogil

cdef enum:
    ROW_ID_LENGTH_MAX = ID_LENGTH_MAX + 20  # The id of a row that continues a hold also has a number at its end.
    # Filter blocks are prefetched this many fingerprints ahead.
    AHEAD = 16
    # Reads this close together are merged, because copying the gap takes less time than another system call.
    GAP_BYTES_MAX = 6144
    SPAN_BYTES_MAX = 32768

# No file is this large, and sums of offsets and sizes below it cannot overflow.
cdef int64 FILE_BYTES_MAX = 1LL << 48


def fingerprints(bytes data not None, array starts, array ends not None, tuple key not None):
    """Return a keyed 64-bit hash of each text, like `fingerprints` in history/index/keys.py."""
    cdef uint64 seed = key[0], factor = key[1], mark = key[2], state, word
    cdef const int64 *end = _ends_in(data, ends)
    cdef const int64 *start = NULL
    if starts is not None:
        assert len(starts) == len(ends)
        start = _cells(starts)
    cdef const char *text = data
    cdef array found = clone(_PRINTS, len(ends), zero=False)
    cdef Py_ssize_t place, at, size
    for place in range(len(ends)):
        if start != NULL:
            at = start[place]
        else:
            at = end[place - 1] if place else 0
        if not 0 <= at <= end[place]:
            raise ValueError("a text starts outside of the data")
        state, size = seed, end[place] - at
        while at + 8 <= end[place]:
            memcpy(&word, text + at, 8)
            state = folded(state ^ word, factor)
            at += 8
        if at < end[place]:
            if end[place] >= 8:
                memcpy(&word, text + end[place] - 8, 8)
                word >>= 8 * (at + 8 - end[place])
            else:
                word = 0
                memcpy(&word, text + at, end[place] - at)
            state = folded(state ^ word, factor)
        found.data.as_ulonglongs[place] = folded(state ^ <uint64>size, factor) >> 1 | mark
    return found


cdef inline Py_ssize_t _family(const char *text, Py_ssize_t size) noexcept nogil:
    """Return the id's family, which is 0 for a UUIDv7 and otherwise its length, as in history/index/keys.py."""
    return 0 if size == UUID_LENGTH and text[UUID_VERSION_PLACE] == b"7" else size


cdef inline int _order(const char *one, const char *other, Py_ssize_t size) noexcept nogil:
    """Compare like memcmp. The first eight bytes usually decide for random ids, which saves the call."""
    cdef uint64 first, second
    if size >= 8:
        memcpy(&first, one, 8)
        memcpy(&second, other, 8)
        if first != second:
            return 1 if swapped(first) > swapped(second) else -1
    return memcmp(one, other, size)


def bounds_of(bytes data not None, array ends not None):
    """Return the smallest and largest id of each family, like `bounds_of` in history/index/keys.py.

    Return None if a text is too long for an id, which leaves the work to Python.
    """
    cdef const int64 *end = _ends_in(data, ends)
    cdef const char *least[ROW_ID_LENGTH_MAX + 1]
    cdef const char *greatest[ROW_ID_LENGTH_MAX + 1]
    cdef const char *text = data
    cdef Py_ssize_t place, size, family
    memset(least, 0, sizeof(least))
    for place in range(len(ends)):
        size = end[place] - (end[place - 1] if place else 0)
        if size > ROW_ID_LENGTH_MAX:
            return None
        if size:
            family = _family(text, size)
            if least[family] == NULL:
                least[family] = greatest[family] = text
            elif _order(text, greatest[family], size) > 0:
                greatest[family] = text
            elif _order(text, least[family], size) < 0:
                least[family] = text
        text += size
    found = {}
    for family in range(ROW_ID_LENGTH_MAX + 1):
        if least[family] != NULL:
            size = family or UUID_LENGTH
            found[family] = least[family][:size], greatest[family][:size]
    return found


def within(bytes data not None, array ends not None, array places, dict bounds not None):
    """Return the indexes of the ids that lie within `bounds`, like `within` in history/index/keys.py.

    `bounds` comes from a file. Return None if it is not what `bounds_of` makes of ids, which leaves the work to Python.
    """
    cdef const int64 *end = _ends_in(data, ends)
    cdef const int64 *wanted = NULL
    cdef const char *least[ROW_ID_LENGTH_MAX + 1]
    cdef const char *greatest[ROW_ID_LENGTH_MAX + 1]
    cdef const char *text
    cdef Py_ssize_t at, place, start, size, family, texts = len(ends), count = texts, kept = 0
    cdef bytes low, high
    if places is not None:
        wanted, count = _cells(places), len(places)
    memset(least, 0, sizeof(least))
    for listed, (low, high) in bounds.items():
        if not (0 <= listed <= ROW_ID_LENGTH_MAX and len(low) == len(high) == (listed or UUID_LENGTH)):
            return None
        family = listed
        least[family], greatest[family] = low, high
    cdef array found = clone(_PLACES, count, zero=False)
    for at in range(count):
        place = at if wanted == NULL else wanted[at]
        assert 0 <= place < texts
        start = end[place - 1] if place else 0
        text, size = PyBytes_AS_STRING(data) + start, end[place] - start
        if not 0 < size <= ROW_ID_LENGTH_MAX:
            continue
        family = _family(text, size)
        if least[family] != NULL and _order(text, greatest[family], size) <= 0 <= _order(text, least[family], size):
            found.data.as_longlongs[kept] = place
            kept += 1
    return found[:kept]


cdef struct Shape:
    uint64 id_blocks, other_blocks, first_page, salt


cdef inline uint64 _block_of(uint64 fingerprint, const Shape *shape) noexcept nogil:
    cdef uint64 share = fingerprint >> 31 & 0xFFFFFFFFULL
    if fingerprint >> 63:
        return shape.id_blocks + (share * shape.other_blocks >> 32)
    return share * shape.id_blocks >> 32


cdef inline int64 _block_offset(uint64 number, const Shape *shape) noexcept nogil:
    cdef uint64 page = shape.first_page + number // FILTER_BLOCKS_PER_PAGE
    return page * PAGE_BYTES + number % FILTER_BLOCKS_PER_PAGE * FILTER_BYTES


cdef inline uint32_t _next_bit(uint64 *state) noexcept nogil:
    state[0] *= ODD
    return (state[0] >> 32) * (32 * FILTER_WORDS) >> 32


cdef inline bint _has(const uint32_t *block, uint64 fingerprint) noexcept nogil:
    cdef uint32_t bit, found = 1
    cdef int count
    for count in range(FILTER_BITS_PER_KEY):
        # Exit halfway, when nearly all keys are already ruled out, so that the CPU predicts the branch well.
        if count == FILTER_BITS_PER_KEY // 2 and not found:
            return False
        bit = _next_bit(&fingerprint)
        found &= block[bit >> 5] >> (bit & 31)
    return found


cdef inline uint32_t _checksum(const uint32_t *block, uint64 number) noexcept nogil:
    cdef uint64 total = number * ODD, factor = ODD
    cdef int place
    for place in range(FILTER_WORDS):
        factor *= ODD
        total += block[place] * factor
    return <uint32_t>(total >> 32) or 1


def sift(array prints not None, array places not None, tuple described not None, uint8_t[::1] memory, read):
    """Return the places whose fingerprints pass the Bloom filter, like `sift` in history/index/bloom_filter.py."""
    cdef Shape shape = Shape(described[0], described[1], described[2], described[3])
    cdef const uint64 *known = <const uint64 *>_cells(prints)
    cdef const int64 *wanted = _cells(places)
    cdef Py_ssize_t at, count = len(places), keys = len(prints), passed = 0, missed = 0
    cdef uint64 number, cached = 0 if memory is None else len(memory) // FILTER_BYTES
    cdef array found = clone(_PLACES, count, zero=False), unknown = clone(_PLACES, count, zero=False)
    cdef array offsets = clone(_PLACES, count, zero=False)
    cdef uint32_t[FILTER_WORDS + 1] block
    cdef const uint32_t *held
    for at in range(count):
        assert 0 <= wanted[at] < keys
    for at in range(count):
        number = _block_of(known[wanted[min(at + AHEAD, count - 1)]], &shape)
        if number < cached:
            prefetch(&memory[number * FILTER_BYTES])
        number = _block_of(known[wanted[at]], &shape)
        held = <const uint32_t *>&memory[number * FILTER_BYTES] if number < cached else NULL
        if held == NULL or not held[FILTER_WORDS]:
            unknown.data.as_longlongs[missed] = wanted[at]
            offsets.data.as_longlongs[missed] = _block_offset(number, &shape)
            missed += 1
        elif _has(held, known[wanted[at]]):
            found.data.as_longlongs[passed] = wanted[at]
            passed += 1
    cdef bytes data = read(offsets[:missed]) if missed else b""
    assert len(data) == missed * FILTER_BYTES
    for at in range(missed):
        memcpy(block, PyBytes_AS_STRING(data) + at * FILTER_BYTES, FILTER_BYTES)
        number = _block_of(known[unknown.data.as_longlongs[at]], &shape)
        if block[FILTER_WORDS] != _checksum(block, shape.salt + number):
            return None
        if number < cached:
            memcpy(&memory[number * FILTER_BYTES], block, FILTER_BYTES)
        if _has(block, known[unknown.data.as_longlongs[at]]):
            found.data.as_longlongs[passed] = unknown.data.as_longlongs[at]
            passed += 1
    return found[:passed]


cdef bint _gather_cached(
    int descriptor, const int64 *offset, Py_ssize_t count, Py_ssize_t size, char *to, char *is_read, bint is_all_tried
) noexcept nogil:
    """Read the pieces that are in the kernel's page cache, and return whether all were. Near ones share a read."""
    cdef char[SPAN_BYTES_MAX] span
    cdef Py_ssize_t place, first = 0, end, span_bytes
    cdef bint is_whole = True, is_cached
    while first < count and (is_whole or is_all_tried):
        end = first + 1
        while end < count and 0 <= offset[end] - offset[end - 1] <= GAP_BYTES_MAX:
            if offset[end] + size - offset[first] > SPAN_BYTES_MAX:
                break
            end += 1
        if end == first + 1:
            is_cached = read_cached(descriptor, to + first * size, size, offset[first]) == size
        else:
            span_bytes = offset[end - 1] + size - offset[first]
            is_cached = read_cached(descriptor, span, span_bytes, offset[first]) == span_bytes
            if is_cached:
                for place in range(first, end):
                    memcpy(to + place * size, span + (offset[place] - offset[first]), size)
        memset(is_read + first, is_cached, end - first)
        is_whole, first = is_whole and is_cached, end
    return is_whole


def gather(int descriptor, array offsets not None, Py_ssize_t size, bint may_wait):
    """Read `size` bytes at each offset. Return None if a read fails, or would block and `may_wait` is false."""
    cdef const int64 *offset = _cells(offsets)
    cdef Py_ssize_t place, count = len(offsets)
    if not 0 <= size <= FILE_BYTES_MAX // max(count, 1):
        return None
    for place in range(count):
        # To preadv2, the offset -1 would mean the file's current position.
        if not 0 <= offset[place] <= FILE_BYTES_MAX:
            return None
    cdef bytes data = PyBytes_FromStringAndSize(NULL, count * size)
    cdef bytearray memory = bytearray(count)
    cdef char *to = PyBytes_AS_STRING(data)
    cdef char *is_read = PyByteArray_AS_STRING(memory)
    cdef bint is_whole = True
    if not may_wait:
        return data if _gather_cached(descriptor, offset, count, size, to, is_read, False) else None
    with nogil:
        # Each miss starts its read, so the disk works on all pieces at once.
        _gather_cached(descriptor, offset, count, size, to, is_read, True)
        for place in range(count):
            if is_whole and not is_read[place]:
                is_whole = read_waiting(descriptor, to + place * size, size, offset[place])
    return data if is_whole else None
