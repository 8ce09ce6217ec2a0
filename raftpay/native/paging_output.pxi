# Writes MessagePack, in the same bytes as msgspec. Part of paging.pyx.


@cython.final
cdef class Output:
    cdef bytearray _data
    cdef Py_ssize_t size

    def __cinit__(self):
        self._data = bytearray(PAGE_BYTES)

    cdef char *grow(self, Py_ssize_t more) except NULL:
        """Append `more` uninitialised bytes, and return their address, which is valid until the next call."""
        if self.size + more > len(self._data):
            PyByteArray_Resize(self._data, 2 * self.size + more)
        self.size += more
        return PyByteArray_AS_STRING(self._data) + self.size - more

    cdef inline const char *start(self) noexcept:
        return PyByteArray_AS_STRING(self._data)

    cdef inline int put(self, const char *data, Py_ssize_t size) except -1:
        memcpy(self.grow(size), data, size)
        return 0

    cdef int _tagged(self, int tag, uint64 number, int width) except -1:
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

    cdef bint try_pairs(self, const char *data, Py_ssize_t size) except -1:
        """Write stored metadata JSON as a msgpack map. Return False if the JSON has an escaped character."""
        cdef Py_ssize_t at, quotes = 0, start = 0
        for at in range(size):
            if data[at] == b"\\":
                return False
            quotes += data[at] == b'"'
        if quotes < 4 * 16:
            self._tagged(0x80 + quotes // 4, 0, 0)
        else:
            self._tagged(0xDE, quotes // 4, 2)
        for at in range(size):
            if data[at] == b'"':
                if start:
                    self.text(data + start, at - start)
                start = 0 if start else at + 1
        return quotes % 4 == 0
