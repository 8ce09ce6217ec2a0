# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The inner loops of the index for account searches (ledger/query/account_index.py)."""

from cpython.array cimport array, clone
from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcpy, memset

ctypedef long long int64
ctypedef unsigned long long uint64

cdef extern from *:
    const uint32_t RAFTPAY_SOURCE

# hatch_build.py passes in the CRC-32 of the sources, so that a stale build can be detected.
SOURCE_CRC = RAFTPAY_SOURCE

include "indexes/packed_texts.pxi"

cdef uint32_t _CRC_TABLE[256]


cdef void _fill_crc_table() noexcept:
    cdef uint32_t byte, crc
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = crc >> 1 ^ (0xEDB88320U if crc & 1 else 0U)
        _CRC_TABLE[byte] = crc


_fill_crc_table()


cdef inline uint64 _entry(const uint8_t *text, int64 start, int64 end, int64 row) noexcept nogil:
    """Return the CRC-32 of the text from `start` to `end` in the upper 32 bits, and `row` in the lower ones."""
    cdef uint32_t crc = 0xFFFFFFFFU
    cdef int64 at
    for at in range(start, end):
        crc = _CRC_TABLE[(crc ^ text[at]) & 0xFF] ^ crc >> 8
    return <uint64>(<uint32_t>~crc) << 32 | <uint64>row


def search_entries(
    int64 first, bytes names not None, bytes texts not None, array name_ends not None, array text_ends not None
):
    """Return an entry for each reference in `names` and each metadata pair in `texts`, like `entries_of`."""
    cdef array starts, stops, owners
    starts, stops, owners = pairs(texts, text_ends)
    cdef const int64 *end = _ends_in(names, name_ends)
    cdef const int64 *pair_start = _cells(starts)
    cdef const int64 *pair_end = _cells(stops)
    cdef const int64 *owner = _cells(owners)
    cdef const uint8_t *name = names
    cdef const uint8_t *text = texts
    cdef Py_ssize_t rows = len(name_ends), pair_count = len(owners), count = 0, place
    cdef array found = clone(_PRINTS, rows + pair_count, zero=False)
    cdef int64 start = 0
    with nogil:
        for place in range(rows):
            if end[place] > start:
                found.data.as_ulonglongs[count] = _entry(name, start, end[place], first + place)
                count += 1
            start = end[place]
        for place in range(pair_count):
            found.data.as_ulonglongs[count] = _entry(text, pair_start[place], pair_end[place], first + owner[place])
            count += 1
    return found[:count]


def sorted_entries(array entries not None):
    """Return the unsigned 64-bit numbers in ascending order, by a radix sort. It overwrites `entries`."""
    assert entries.typecode == "Q"
    cdef Py_ssize_t count = len(entries), place, total
    cdef array result = clone(_PRINTS, count, zero=False)
    cdef uint64 *source = entries.data.as_ulonglongs
    cdef uint64 *target = result.data.as_ulonglongs
    cdef Py_ssize_t starts[256]
    cdef int shift
    if not count:
        return result
    with nogil:
        for shift in range(0, 64, 8):
            memset(starts, 0, sizeof(starts))
            for place in range(count):
                starts[source[place] >> shift & 0xFF] += 1
            if starts[source[0] >> shift & 0xFF] == count:
                continue
            total = 0
            for place in range(256):
                starts[place], total = total, total + starts[place]
            for place in range(count):
                target[starts[source[place] >> shift & 0xFF]] = source[place]
                starts[source[place] >> shift & 0xFF] += 1
            source, target = target, source
        if source != result.data.as_ulonglongs:
            memcpy(target, source, 8 * count)
    return result
