# Writes MessagePack, in the same bytes as msgspec. Part of paging.pyx.


@cython.final
cdef class Output:
    cdef bytearray _data
    cdef Py_ssize_t size

    def __cinit__(self):
        self._data = bytearray(PAGE_BYTES)

    cdef inline char *grow(self, Py_ssize_t more) except NULL:
        """Append `more` uninitialised bytes, and return their address, which is valid until the next call."""
        if self.size + more > PyByteArray_GET_SIZE(self._data):
            PyByteArray_Resize(self._data, 2 * self.size + more)
        self.size += more
        return PyByteArray_AS_STRING(self._data) + self.size - more

    cdef inline const char *start(self) noexcept:
        return PyByteArray_AS_STRING(self._data)

    cdef inline int put(self, const char *data, Py_ssize_t size) except -1:
        memcpy(self.grow(size), data, size)
        return 0

    cdef inline int _tagged(self, int tag, uint64 number, int width) except -1:
        cdef char *to = self.grow(1 + width)
        cdef int at
        to[0] = <char>tag
        for at in range(width):
            to[width - at] = <char>(number >> 8 * at)
        return 0

    cdef int number(self, int64 number) except -1:
        cdef int order = 0
        if -32 <= number < 128:
            return self._tagged(<int>number, 0, 0)
        cdef uint64 bits = <uint64>number if number > 0 else ~<uint64>number << 1
        while order < 3 and bits >> (8 << order):
            order += 1
        return self._tagged((0xCC if number > 0 else 0xD0) + order, number, 1 << order)

    cdef int text(self, const char *data, Py_ssize_t size) except -1:
        cdef int order = (size > 0xFF) + (size > 0xFFFF)
        if size < 32:
            self._tagged(0xA0 + size, 0, 0)
        else:
            self._tagged(0xD9 + order, size, 1 << order)
        return self.put(data, size)

    cdef int name(self, str name) except -1:
        cdef Py_ssize_t size
        cdef const char *data = PyUnicode_AsUTF8AndSize(name, &size)
        return self.text(data, size)

    cdef bytes as_array(self, int64 count):
        """Return what has been written, which is `count` values, as an array."""
        assert count <= 0xFFFF
        cdef int head = 1 if count < 16 else 3
        cdef bytes whole = PyBytes_FromStringAndSize(NULL, head + self.size)
        cdef char *to = PyBytes_AS_STRING(whole)
        if count < 16:
            to[0] = <char>(0x90 + count)
        else:
            to[0], to[1], to[2] = <char>0xDC, <char>(count >> 8), <char>count
        memcpy(to + head, self.start(), self.size)
        return whole

    cdef bint try_pairs(self, const char *data, Py_ssize_t size) except -1:
        """Write stored metadata JSON as a msgpack map. Write nothing and return False if it is not that simple."""
        cdef Py_ssize_t at, quotes = 0, start = 0
        for at in range(size):
            if data[at] == b"\\":
                return False
            quotes += data[at] == b'"'
        if quotes % 4 or quotes // 4 > 0xFFFF:
            return False
        if quotes < 4 * 16:
            self._tagged(0x80 + quotes // 4, 0, 0)
        else:
            self._tagged(0xDE, quotes // 4, 2)
        for at in range(size):
            if data[at] == b'"':
                if start:
                    self.text(data + start, at - start)
                start = 0 if start else at + 1
        return True


@cython.final
cdef class Form:
    """A template for one type of record, as `_form_of` in history/reply_encoding.py makes it.

    It has `count` placeholders. Each is the number of a cell, and follows the literal bytes up to its entry in `_ends`.
    """

    cdef bytes _literals
    cdef int count
    cdef int[CELLS_MAX] cells
    cdef int[CELLS_MAX + 2] _ends

    def __cinit__(self, list literals not None, list cells not None):
        assert len(literals) == len(cells) + 1 <= CELLS_MAX
        self._literals, self.count = b"".join(literals), len(cells)
        for at, literal in enumerate(literals):
            self._ends[<int>at + 1] = self._ends[<int>at] + len(literal)
        for at, cell in enumerate(cells):
            assert 0 <= cell <= CELLS_MAX
            self.cells[<int>at] = cell

    cdef inline int put_literal(self, Output output, int at) except -1:
        """Write the bytes before placeholder number `at`, or those after the last one if `at` is `count`."""
        return output.put(PyBytes_AS_STRING(self._literals) + self._ends[at], self._ends[at + 1] - self._ends[at])
