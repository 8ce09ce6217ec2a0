# Searches the files of the key index and of the index by account (history/index/runs.py). Part of paging.pyx.

cdef enum:
    LEVELS_MAX = 8

cdef struct Entry:
    uint64 key
    uint32_t value


cdef uint64 _fingerprint(const char *text, int64 size, tuple key) except? 0:
    """Hash one key, like `fingerprints` in history/index/keys.py."""
    cdef uint64 state = key[0], factor = key[1], mark = key[2], word
    cdef int64 at
    for at in range(0, size, 8):
        word = 0
        memcpy(&word, text + at, min(8, size - at))
        state = _folded(state ^ word, factor)
    return _folded(state ^ <uint64>size, factor) >> 1 | mark


cdef inline uint64 _folded(uint64 one, uint64 other) noexcept:
    cdef uint128 product = <uint128>one * other
    return <uint64>product ^ <uint64>(product >> 64)


cdef bint _is_within(const char *text, int64 size, dict bounds) except -1:
    """Return whether an id lies within the bounds of a run, like `within` in history/index/keys.py."""
    cdef bytes least, greatest
    known = bounds.get(0 if size == UUID_LENGTH and text[UUID_VERSION_PLACE] == b"7" else size)
    if known is None:
        return False
    least, greatest = known
    if len(least) != size or len(greatest) != size:
        raise NotAtOnce
    return memcmp(<const char *>least, text, size) <= 0 <= memcmp(<const char *>greatest, text, size)


@cython.final
cdef class Run(Pages):
    """The layout of an open index file. IndexRun builds it. Its B-tree has `count` entries in `levels` levels."""

    cdef int64 count, levels, id_blocks, other_blocks, filter_page
    cdef uint64 salt
    cdef int64[LEVELS_MAX] first_pages, counts

    def __init__(self, pages, tuple shape not None, list levels not None):
        Pages.__init__(self, pages)
        self.check(len(levels) <= LEVELS_MAX and all([0 < number < 2**32 for number in shape[:3]]))
        self.id_blocks, self.other_blocks, self.filter_page, self.salt = shape
        for first, count in levels:
            self.check(0 < first < 2**40 and 0 < count < 2**40)
            self.first_pages[self.levels], self.counts[self.levels] = first, count
            self.levels += 1
        self.count = self.counts[0]

    cdef bint may_have(self, Cache cache, uint64 fingerprint, memory) except -1:
        """Test the Bloom filter, like `sift` in history/index/bloom_filter.py. `memory` caches its first blocks."""
        cdef uint32_t[FILTER_WORDS + 1] block
        cdef uint64 share = fingerprint >> 31 & 0xFFFFFFFFULL
        cdef int64 number = share * self.id_blocks >> 32
        cdef Py_buffer view
        cdef uint32_t bit
        if fingerprint >> 63:
            number, memory = self.id_blocks + (share * self.other_blocks >> 32), None
        if memory is None:
            self._read_block(cache, number, block)
        else:
            PyObject_GetBuffer(memory, &view, PyBUF_WRITABLE)
            try:
                self._held_block(cache, number, block, &view)
            finally:
                PyBuffer_Release(&view)
        for _ in range(FILTER_BITS_PER_KEY):
            fingerprint *= ODD
            bit = (fingerprint >> 32) * (32 * FILTER_WORDS) >> 32
            if not block[bit >> 5] >> (bit & 31) & 1:
                return False
        return True

    cdef int _held_block(self, Cache cache, int64 number, uint32_t *block, Py_buffer *view) except -1:
        if number >= view.len // FILTER_BYTES:
            return self._read_block(cache, number, block)
        cdef char *held = <char *>view.buf + number * FILTER_BYTES
        memcpy(block, held, FILTER_BYTES)
        if not block[FILTER_WORDS]:
            self._read_block(cache, number, block)
            memcpy(held, block, FILTER_BYTES)
        return 0

    cdef int _read_block(self, Cache cache, int64 number, uint32_t *block) except -1:
        cdef int64 page = self.filter_page + number // FILTER_BLOCKS_PER_PAGE
        cdef int64 offset = page * PAGE_BYTES + number % FILTER_BLOCKS_PER_PAGE * FILTER_BYTES
        if not cache.read(self, <char *>block, FILTER_BYTES, offset):
            raise NotAtOnce
        if block[FILTER_WORDS] != (_checksum(<const char *>block, FILTER_WORDS, self.salt + number) or 1):
            raise NotAtOnce
        return 0

    cdef int64 count_below(self, Cache cache, uint64 key) except -1:
        """Return how many entries have a smaller key."""
        cdef int64 place = 0, level, low, high, middle
        cdef const char *page
        cdef uint64 found
        for level in range(self.levels - 1, -1, -1):
            low, high = 0, min(<int64>PAGE_ENTRIES, self.counts[level] - place * PAGE_ENTRIES)
            self.check(high > 0)
            if level:
                page = cache.upper_page(self, self.first_pages[level] + place)
            else:
                page = cache.page(self, self.first_pages[0] + place)
            while low < high:
                middle = (low + high) // 2
                memcpy(&found, page + 8 * middle, 8)
                low, high = (middle + 1, high) if found < key else (low, middle)
            place = place * PAGE_ENTRIES + (max(0, low - 1) if level else low)
        return place

    cdef Entry entry(self, Cache cache, int64 place) except *:
        cdef Entry found
        self.check(0 <= place < self.count)
        cdef const char *page = cache.page(self, self.first_pages[0] + place // PAGE_ENTRIES)
        memcpy(&found.key, page + 8 * (place % PAGE_ENTRIES), 8)
        memcpy(&found.value, page + OFFSETS_START + 4 * (place % PAGE_ENTRIES), 4)
        return found


cdef Run _compiled(run):
    """Return the Run of an IndexRun. Only Python opens a file, because that may wait for the disk."""
    cdef Run found = run.compiled
    if found is None:
        raise NotAtOnce
    return found
