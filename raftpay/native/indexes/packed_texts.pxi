# Reads texts that are passed as their concatenated UTF-8 and an array of the offsets at which they end. Part of
# sealing.pyx.

cdef array _PLACES = array("q"), _PRINTS = array("Q")
cdef int64 _NO_CELL = 0


cdef inline const int64 *_cells(array column) except NULL:
    assert column.ob_descr.itemsize == 8
    return column.data.as_longlongs if len(column) else &_NO_CELL


cdef const int64 *_ends_in(bytes data, array ends) except NULL:
    """Return the cells of `ends`. Raises ValueError unless they ascend and lie within the data."""
    cdef const int64 *found = _cells(ends)
    cdef int64 previous = 0
    cdef Py_ssize_t place
    cdef bint descends = False
    for place in range(len(ends)):
        descends |= found[place] < previous
        previous = found[place]
    if descends or previous > len(data):
        raise ValueError("a text ends outside of the data")
    return found


def pairs(bytes data not None, array ends not None):
    """Return the start, end and row of each metadata pair in the texts, like `pairs` in history/index/keys.py."""
    cdef const int64 *end = _ends_in(data, ends)
    cdef const char *text = data
    cdef Py_ssize_t room = 0, count = 0, place, at = 0, start = 0, quotes, size = len(data), rows = len(ends)
    with nogil:
        for place in range(size):
            room += text[place] == b'"'
    # Each key-value pair has four quotes in JSON.
    room //= 4
    cdef array starts = clone(_PLACES, room, zero=False), stops = clone(_PLACES, room, zero=False)
    cdef array owners = clone(_PLACES, room, zero=False)
    with nogil:
        for place in range(rows):
            quotes = 0
            while at < end[place]:
                if text[at] == b"\\":
                    at += 1
                elif text[at] == b'"':
                    if not quotes:
                        start = at
                    quotes = (quotes + 1) % 4
                    if not quotes and count < room:
                        starts.data.as_longlongs[count], stops.data.as_longlongs[count] = start, at + 1
                        owners.data.as_longlongs[count] = place
                        count += 1
                at += 1
            at = end[place]
    return starts[:count], stops[:count], owners[:count]
