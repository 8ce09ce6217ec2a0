# Helpers for numeric columns. Part of applying.pyx.

cdef array _INT32 = array("i"), _INT64 = array("q")


ctypedef fused Cell:
    uint8_t
    uint16_t
    int32_t
    int64


cdef inline int _append(array column, Cell cell) except -1:
    """Append one value, which must have the column's item type."""
    cdef Py_ssize_t size = Py_SIZE(column)
    make_room(column, 1, sizeof(Cell))
    set_size(column, size + 1)
    (<Cell *>column.data.as_voidptr)[size] = cell
    # Prefetch explicitly, because a row is written to more columns than the hardware prefetcher can follow.
    prefetch(<char *>column.data.as_voidptr + size * sizeof(Cell) + 256)
    return 0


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


cdef object _int_of(wide number):
    cdef object high = <int64>(number >> 64)
    return <int64>number if -AMOUNT_MAX <= number <= AMOUNT_MAX else (high << 64) + <uint64>number
