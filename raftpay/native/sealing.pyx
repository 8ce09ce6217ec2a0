# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The compiled inner loops for writing history segments, snapshots and indexes. Long loops release the GIL, so that the
event loop keeps running.

Each function does the same as the Python code that its docstring names, which is the specification. Columns are buffers
of numbers, and the caller checks that they have the same length.
"""

from cpython.array cimport array, clone
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint16_t, uint32_t
from libc.string cimport memcmp, memcpy, memset

ctypedef long long int64
ctypedef unsigned long long uint64

cdef extern from *:
    int leading_zeros "__builtin_clzll" (uint64 number) noexcept nogil
    uint64 swapped "__builtin_bswap64" (uint64 number) noexcept nogil
    void prefetch "__builtin_prefetch" (const void *place) noexcept nogil

include "generated/sealing.pxi"

cdef enum:
    MINIBLOCKS = BLOCK // MINIBLOCK  # A Parquet delta block has this many miniblocks.
    BLOCK_BYTES_MAX = 10 + MINIBLOCKS + 8 * BLOCK
    # A 64-bit number may start in the middle of a byte, so reading it can touch nine bytes.
    CHECKED_BYTES = 9
    COLUMNS_MAX = 64


cdef uint8_t *_put_varint(uint8_t *to, uint64 number) noexcept nogil:
    while number >= 0x80:
        to[0] = <uint8_t>(number | 0x80)
        to += 1
        number >>= 7
    to[0] = <uint8_t>number
    return to + 1


cdef uint8_t *_put_bits(uint8_t *to, const uint64 *numbers, int width) noexcept nogil:
    """Bit-pack the 32 numbers of a miniblock with `width` bits each, least significant bit first."""
    cdef uint64 waiting = 0
    cdef int count = 0, place
    for place in range(MINIBLOCK):
        waiting |= numbers[place] << count
        count += width
        if count >= 64:
            memcpy(to, &waiting, 8)
            to += 8
            count -= 64
            waiting = numbers[place] >> width - count if count else 0
    # 32 bits are left over if the width is odd, and none if it is even.
    memcpy(to, &waiting, 4)
    return to + count // 8


cdef bint _has_bits(const uint8_t *packed, const uint64 *numbers, int width) noexcept nogil:
    """Return whether the packed bits decode to `numbers` again, to detect faulty memory or CPUs."""
    cdef unsigned int place, bit
    cdef uint64 low, high, difference = 0, mask = <uint64>-1 >> (64 - width)
    for place in range(MINIBLOCK):
        bit = place * width
        memcpy(&low, packed + bit // 8, 8)
        high = packed[bit // 8 + 8]
        difference |= ((low >> bit % 8 | high << 56 << 8 - bit % 8) & mask) ^ numbers[place]
    return difference == 0


cdef uint8_t *_put_block(uint8_t *to, const int64 *deltas, Py_ssize_t count) noexcept nogil:
    """Write one block of Parquet deltas. Return the address after it, or NULL if reading it back fails."""
    cdef uint64[BLOCK] numbers
    cdef int64 least = deltas[0]
    cdef uint64 bits
    cdef const uint64 *miniblock = numbers
    cdef Py_ssize_t place
    cdef uint8_t *width
    # All deltas are equal in most columns of ordinary transfers, so that case has a fast path.
    cdef bint are_equal = not memcmp(deltas, deltas + 1, 8 * (count - 1))
    if not are_equal:
        for place in range(count):
            least = min(least, deltas[place])
    # Zigzag encoding keeps small numbers of either sign short.
    width = _put_varint(to, <uint64>least << 1 ^ <uint64>(least >> 63))
    to = width + MINIBLOCKS
    if are_equal:
        memset(width, 0, MINIBLOCKS)
        return to
    for place in range(BLOCK):
        numbers[place] = <uint64>deltas[place] - <uint64>least if place < count else 0
    for _ in range(MINIBLOCKS):
        bits = 0
        for place in range(MINIBLOCK):
            bits |= miniblock[place]
        width[0] = <uint8_t>(64 - leading_zeros(bits)) if bits else 0
        if bits:
            to = _put_bits(to, miniblock, width[0])
            if not _has_bits(to - MINIBLOCK // 8 * width[0], miniblock, width[0]):
                return NULL
        miniblock += MINIBLOCK
        width += 1
    return to


ctypedef fused Cell:
    int
    int64


def packed_deltas(const Cell[::1] cells not None):
    """Encode a column as Parquet delta blocks, like `packed_deltas` in history/parquet/codec.py."""
    cdef Py_ssize_t count = max(0, len(cells) - 1), first = 0, place
    cdef int64[BLOCK] deltas
    cdef bytearray packed = bytearray((count + BLOCK - 1) // BLOCK * BLOCK_BYTES_MAX + CHECKED_BYTES)
    cdef uint8_t *start = <uint8_t *>PyByteArray_AS_STRING(packed)
    cdef uint8_t *to = start
    with nogil:
        while first < count and to != NULL:
            for place in range(min(BLOCK, count - first)):
                deltas[place] = <Cell>(<uint64>cells[first + place + 1] - <uint64>cells[first + place])
            to = _put_block(to, deltas, min(BLOCK, count - first))
            first += BLOCK
    if to == NULL:
        raise AssertionError("packed numbers differ from those given: this machine's memory or processor fails")
    PyByteArray_Resize(packed, to - start)
    return packed


cdef inline uint64 _sum_up(
    const uint8_t *packed, unsigned int width, uint64 least, uint64 cell, int64 *to, unsigned int count
) noexcept nogil:
    """Decode a miniblock by adding its deltas to `cell` one by one. Write each value, and return the last."""
    cdef uint64 low, high, mask = <uint64>-1 >> (64 - width) if width else 0
    cdef unsigned int place, bit
    for place in range(count):
        cell += least
        if width:
            bit = place * width
            memcpy(&low, packed + bit // 8, 8)
            high = packed[bit // 8 + 8] if width > 56 else 0
            cell += (low >> bit % 8 | high << 56 << 8 - bit % 8) & mask
        to[place] = <int64>cell
    return cell


def unpack_deltas(bytes page not None, Py_ssize_t at, int64[::1] cells not None):
    """Decode the delta blocks at offset `at` of the page into `cells`, whose first value is already set.

    Returns the offset after the blocks. Raises ValueError if the page is too short or corrupt.
    """
    assert len(cells)
    cdef bytes padded = page + bytes(BLOCK_BYTES_MAX + CHECKED_BYTES)
    cdef const uint8_t *data = <const uint8_t *>PyBytes_AS_STRING(padded)
    cdef const uint8_t *widths
    cdef Py_ssize_t size = len(page), done = 1, count = len(cells)
    cdef uint64 least, cell = cells[0]
    cdef unsigned int shift, miniblock, width = 0
    with nogil:
        while done < count and 0 <= at <= size and width <= 64:
            least = 0
            for shift in range(0, 70, 7):
                least |= <uint64>(data[at] & 0x7F) << shift
                at += 1
                if data[at - 1] < 0x80:
                    break
            least = least >> 1 ^ -(least & 1)
            widths, at = data + at, at + MINIBLOCKS
            for miniblock in range(MINIBLOCKS):
                width = widths[miniblock]
                if width > 64:
                    break
                cell = _sum_up(data + at, width, least, cell, &cells[0] + done, min(MINIBLOCK, count - done))
                done = min(done + MINIBLOCK, count)
                at += MINIBLOCK // 8 * width
    if width > 64:
        raise ValueError("numbers have more than 64 bits")
    if not 0 <= at <= size:
        raise ValueError("a page ends within its numbers")
    return at


def replay(
    const uint32_t[::1] entries not None,
    const int64[::1] starts not None,
    const uint16_t[::1] flags not None,
    const int64[::1] amounts not None,
    const int64[::1] target_amounts not None,
    int64[:, ::1] balances not None,
    int64[:, ::1] after not None,
):
    """Compute the eight balances after each row into `after`, like `replay` in history/columns.py."""
    cdef Py_ssize_t rows = len(flags), accounts = len(starts) - 1, account, place, row, side
    assert len(amounts) == len(target_amounts) == after.shape[1] == rows and len(entries) == 2 * rows
    assert balances.shape[0] == 4 and after.shape[0] == 8
    assert balances.shape[1] == accounts and starts[0] == 0 and starts[accounts] == 2 * rows
    # Find the account of each entry first. The output can then be written row by row, which is several times faster.
    cdef bytearray memory = bytearray(2 * rows * sizeof(uint32_t))
    cdef uint32_t *owners = <uint32_t *>PyByteArray_AS_STRING(memory)
    # These are unsigned, because the sums of corrupt rows may overflow.
    cdef uint64 pending, posted
    with nogil:
        for account in range(accounts):
            assert starts[account] <= starts[account + 1] <= 2 * rows
            for place in range(starts[account], starts[account + 1]):
                assert entries[place] < 2 * rows
                owners[entries[place]] = <uint32_t>account
        for row in range(rows):
            pending = amounts[row] if flags[row] & PENDING else 0
            if flags[row] & (POST | VOID | EXPIRY):
                pending -= <uint64>target_amounts[row]
            posted = 0 if flags[row] & (PENDING | VOID | EXPIRY) else amounts[row]
            for side in range(2):
                account = owners[2 * row + side]
                balances[2 * side, account] = <uint64>balances[2 * side, account] + pending
                balances[2 * side + 1, account] = <uint64>balances[2 * side + 1, account] + posted
                for place in range(4):
                    after[4 * side + place, row] = balances[place, account]


cdef inline uint8_t *_put_tagged(uint8_t *to, uint8_t tag, uint64 number, int width) noexcept nogil:
    """Write the tag, then the lowest `width` bytes of the number, big-endian. `to` needs space for 9 bytes."""
    number = swapped(number << 64 - 8 * width)
    to[0] = tag
    memcpy(to + 1, &number, 8)
    return to + 1 + width


cdef inline uint8_t *_put_number(uint8_t *to, int64 number) noexcept nogil:
    """Write the number in its shortest msgpack form, and return the address after it."""
    if -32 <= number < 128:
        to[0] = <uint8_t>number
        return to + 1
    cdef uint64 bits = number if number > 0 else <uint64>~number << 1
    cdef int log2 = (bits > 0xFF) + (bits > 0xFFFF) + (bits >> 32 > 0)
    return _put_tagged(to, (0xCC if number > 0 else 0xD0) + log2, number, 1 << log2)


cdef inline uint8_t *_put_text(uint8_t *to, const char *text, int64 size) noexcept nogil:
    cdef int log2 = (size > 0xFF) + (size > 0xFFFF)
    to[0] = <uint8_t>(0xA0 | size)
    to = to + 1 if size < 32 else _put_tagged(to, 0xD9 + log2, size, 1 << log2)
    memcpy(to, text, size)
    return to + size


def packed_rows(tuple columns not None, array places not None):
    """Encode the rows at the ascending offsets `places` as msgpack arrays, for ledger/snapshot/writer.py."""
    cdef Py_ssize_t count = len(columns), size = 3 * len(places) + 9, at, place, last = -1, start, column
    cdef const char *data[COLUMNS_MAX]
    cdef const int64 *ends[COLUMNS_MAX]
    cdef int[COLUMNS_MAX] widths  # A text column has the width 0.
    cdef list held = []
    assert count <= COLUMNS_MAX and places.typecode == "q"
    for at in range(len(places)):
        assert places.data.as_longlongs[at] > last
        last = places.data.as_longlongs[at]
    for column, cells in enumerate(columns):
        assert last < len(cells)
        size += 9 * len(places)
        if isinstance(cells, array):
            assert cells.typecode in "Hiq"
            data[column], widths[column] = (<array>cells).data.as_chars, cells.itemsize
        else:
            held += (cells.utf8(), cells.ends())
            data[column], widths[column] = <bytes?>held[len(held) - 2], 0
            ends[column] = (<array?>held[len(held) - 1]).data.as_longlongs
            size += len(held[len(held) - 2])
    cdef bytearray packed = bytearray(size)
    cdef uint8_t *to = <uint8_t *>PyByteArray_AS_STRING(packed)
    for at in range(len(places)):
        place, to[0] = places.data.as_longlongs[at], <uint8_t>(0x90 | count)
        to = to + 1 if count < 16 else _put_tagged(to, 0xDC, count, 2)
        for column in range(count):
            if widths[column] == 8:
                to = _put_number(to, (<const int64 *>data[column])[place])
            elif widths[column] == 4:
                to = _put_number(to, (<const int *>data[column])[place])
            elif widths[column] == 2:
                to = _put_number(to, (<const uint16_t *>data[column])[place])
            else:
                start = ends[column][place - 1] if place else 0
                to = _put_text(to, data[column] + start, ends[column][place] - start)
    PyByteArray_Resize(packed, to - <uint8_t *>PyByteArray_AS_STRING(packed))
    return packed


include "indexes/packed_texts.pxi"
include "indexes/cached_reads.pxi"
include "indexes/keys_and_filters.pxi"
include "indexes/pages.pxi"
