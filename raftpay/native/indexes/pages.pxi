# Reads checksummed pages (pages.py and runs.py in history/index/). Part of sealing.pyx. A read returns None
# if a page is corrupt or would block, and the Python code then finds out which.

from cpython.buffer cimport PyBUF_READ
from cpython.memoryview cimport PyMemoryView_FromMemory

cdef object crc32c
from crc32c import crc32c

cdef enum:
    PAGE_WORDS = PAGE_BYTES // 8
    # A longer piece is left to Python, which compares its size with the file's before it reads anything.
    PIECE_BYTES_MAX = 1 << 20

cdef struct Source:
    int descriptor
    uint32_t first_crc
    bint may_wait


cdef bint _read(const Source *source, void *to, size_t size, int64 offset) noexcept:
    if read_cached(source.descriptor, <char *>to, size, offset) == <long>size:
        return True
    if not source.may_wait:
        return False
    with nogil:
        return read_waiting(source.descriptor, <char *>to, size, offset)


cdef uint32_t _crc_of(const char *page, int64 number, uint32_t first_crc) except? 0:
    """Return the checksum of a page, like `_crc_of` in history/index/pages.py."""
    cdef uint32_t seed = <uint32_t>(first_crc + number) if number else 0
    return crc32c(PyMemoryView_FromMemory(<char *>page, CONTENT_BYTES, PyBUF_READ), seed)


cdef bint _is_intact(const char *page, int64 number, uint32_t first_crc) except -1:
    cdef uint32_t crc
    memcpy(&crc, page + CONTENT_BYTES, 4)
    return _crc_of(page, number, first_crc) == crc


def content_of(bytes pages not None, int64 first, uint32_t first_crc):
    """Return the content of the pages, including its padding, or None if a checksum is wrong."""
    cdef Py_ssize_t place, count = len(pages) // PAGE_BYTES
    cdef bytes content = PyBytes_FromStringAndSize(NULL, count * CONTENT_BYTES)
    cdef const char *page = pages
    for place in range(count):
        if not _is_intact(page, first + place, first_crc):
            return None
        memcpy(PyBytes_AS_STRING(content) + place * CONTENT_BYTES, page, CONTENT_BYTES)
        page += PAGE_BYTES
    return content


def pieces(int descriptor, uint32_t first_crc, list spans not None, bint may_wait):
    """Read each (size, offset) span of a paged file's content, like PagedFile.pieces in history/index/pages.py."""
    cdef int64 size, offset, number, done, part
    cdef list numbers = [], found = []
    for wanted_size, wanted_offset in spans:
        if not (0 <= wanted_size <= PIECE_BYTES_MAX and 0 <= wanted_offset <= FILE_BYTES_MAX):
            return None
        size, offset = wanted_size, wanted_offset
        if not size:
            continue
        for number in range(offset // CONTENT_BYTES, (offset + size - 1) // CONTENT_BYTES + 1):
            numbers.append(number * PAGE_BYTES)
    cdef bytes piece, data = gather(descriptor, array("q", numbers), PAGE_BYTES, may_wait)
    if data is None:
        return None
    cdef const char *page = data
    for size, offset in spans:
        piece, done = PyBytes_FromStringAndSize(NULL, size), 0
        while done < size:
            if not _is_intact(page, offset // CONTENT_BYTES, first_crc):
                return None
            part = min(size - done, CONTENT_BYTES - offset % CONTENT_BYTES)
            memcpy(PyBytes_AS_STRING(piece) + done, page + offset % CONTENT_BYTES, part)
            done, offset, page = done + part, offset + part, page + PAGE_BYTES
        found.append(piece)
    return found


cdef bint _probe(
    const Source *source, uint64 fingerprint, const Shape *shape, list levels, list found, Py_ssize_t count_max
) except -1:
    """Append the offsets that the index stores for a fingerprint to `found`. Return False if a read fails."""
    cdef uint64[PAGE_WORDS] page
    cdef const char *offsets = <const char *>page + OFFSETS_START
    cdef uint32_t[FILTER_WORDS + 1] block
    cdef uint32_t offset
    cdef int64 number = 0, first, count, at, end, middle, level = len(levels) - 1
    if shape != NULL:
        at = _block_of(fingerprint, shape)
        if not _read(source, block, FILTER_BYTES, _block_offset(at, shape)):
            return False
        if block[FILTER_WORDS] != _checksum(block, shape.salt + at):
            return False
        if not _has(block, fingerprint):
            return True
    while level >= 0:
        first, count = levels[level]
        count = min(<int64>PAGE_ENTRIES, count - number * PAGE_ENTRIES)
        if count <= 0:
            break
        if not _read(source, page, PAGE_BYTES, (first + number) * PAGE_BYTES):
            return False
        if not _is_intact(<const char *>page, first + number, source.first_crc):
            return False
        at, end = 0, count
        while at < end:
            middle = (at + end) // 2
            if page[middle] < fingerprint:
                at = middle + 1
            else:
                end = middle
        if level:
            level, number = level - 1, number * PAGE_ENTRIES + max(0, at - 1)
            continue
        for at in range(at, count):
            if page[at] != fingerprint or len(found) > count_max:
                return True
            memcpy(&offset, offsets + 4 * at, 4)
            found.append(offset)
        number += 1
    return True


def probe(
    int descriptor,
    uint32_t first_crc,
    tuple described,
    list levels not None,
    array prints not None,
    Py_ssize_t count_max,
    bint may_wait,
):
    """Look up a few fingerprints in an index file, like IndexRun.few, but without adding the run's base offset.

    `described` is the shape of the file's Bloom filter, or None to skip the filter.
    """
    cdef Source source = Source(descriptor, first_crc, False)
    cdef Shape shape
    cdef const Shape *asked = NULL
    cdef const uint64 *known = <const uint64 *>_cells(prints)
    cdef Py_ssize_t at
    cdef bint is_whole
    if described is not None:
        shape, asked = Shape(described[0], described[1], described[2], described[3]), &shape
    while True:
        found, is_whole = [], True
        # A failed non-blocking read starts the kernel's readahead, so the disk works on all keys at once.
        for at in range(len(prints)):
            is_whole &= _probe(&source, known[at], asked, levels, found, count_max)
        if is_whole or source.may_wait == may_wait:
            return found if is_whole else None
        source.may_wait = True
