# Verifies the records of a lookup file, and copies texts into them (history/index/lookup_records.py). Part of paging.pyx.

cdef enum:
    RECORD_BYTES_MAX = 640
    RECORD_WORDS_MAX = RECORD_BYTES_MAX // 4

cdef uint64[RECORD_WORDS_MAX] _FACTORS
_FACTORS = [pow(<object>ODD, <object>power + 2, 2**64) for power in range(RECORD_WORDS_MAX)]


cdef inline uint32_t _checksum(const char *record, int64 words, uint64 seed) noexcept nogil:
    """Return the checksum of the first `words` 32-bit words of a record, or of a block of a Bloom filter."""
    cdef uint64 total = seed * ODD
    cdef uint32_t word
    cdef int64 at
    for at in range(words):
        memcpy(&word, record + 4 * at, 4)
        total += word * _FACTORS[at]
    return total >> 32


cdef inline bint _is_intact(const char *record, int64 size, uint64 seed) noexcept:
    cdef uint32_t stored
    memcpy(&stored, record + size - 4, 4)
    return _checksum(record, size // 4 - 1, seed) == stored


def copy_texts(
    bytes data not None,
    const int64[::1] sizes not None,
    int64[::1] targets not None,
    uint8_t[::1] rows not None,
    uint8_t[::1] long_texts not None,
):
    """Copy a column's texts into their rows, like `copy_texts` in history/index/lookup_records.py."""
    cdef const char *text = data
    cdef int64 place, size, target, left = len(data)
    assert len(sizes) == len(targets)
    with nogil:
        for place in range(sizes.shape[0]):
            size, target = sizes[place], targets[place]
            if not size:
                continue
            assert 0 < size <= left
            if target >= 0:
                assert size <= rows.shape[0] - target
                memcpy(&rows[target], text, size)
                targets[place] += size
            else:
                assert size <= long_texts.shape[0] - ~target
                memcpy(&long_texts[~target], text, size)
                targets[place] -= size
            text, left = text + size, left - size
