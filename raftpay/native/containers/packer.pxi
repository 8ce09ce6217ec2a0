# Packer, which writes msgpack without a Python object for each value. Part of cells.pyx.

@cython.final
cdef class Packer:
    def __cinit__(self):
        self._bytes = array("B")

    cdef int _put_head(self, int kind, Bits number, int size_bytes) except -1:
        """Write the byte `kind`, and then the last `size_bytes` bytes of the number in big-endian order."""
        cdef array packed = self._bytes
        make_room(packed, 9, 1)
        cdef char *to = packed.data.as_chars + size(packed)
        cdef Bits ordered = swapped(number << (64 - 8 * size_bytes)) if size_bytes else 0
        set_size(packed, size(packed) + 1 + size_bytes)
        to[0] = <char>kind
        memcpy(to + 1, &ordered, 8)
        return 0

    cpdef int put_array(self, Index count) except -1:
        assert 0 <= count == <uint32_t>count
        if count < 16:
            return self._put_head(0x90 | count, 0, 0)
        return self._put_head(0xDD, count, 4) if count >> 16 else self._put_head(0xDC, count, 2)

    cpdef int put_number(self, Number number) except -1:
        assert 0 <= number and not number >> 64
        cdef Bits bits = <Bits>number
        if bits < 0x80:
            return self._put_head(<int>bits, 0, 0)
        # The number takes 2 ** power bytes.
        cdef int power = (bits >> 8 != 0) + (bits >> 16 != 0) + (bits >> 32 != 0)
        return self._put_head(0xCC + power, bits, 1 << power)

    cdef int put_slice(self, Slice text) except -1:
        assert text.size == <uint32_t>text.size
        cdef int power = (text.size >> 8 != 0) + (text.size >> 16 != 0)
        if text.size < 32:
            self._put_head(0xA0 | text.size, 0, 0)
        else:
            self._put_head(0xD9 + power, text.size, 1 << power)
        if text.size:
            copy_bytes(<char *>grow(self._bytes, text.size), text)
        return 0

    cpdef int put_text(self, str text) except -1:
        cdef bytes encoded
        if text is not None and is_ascii(text):
            return self.put_slice(slice_of(text))
        encoded = text.encode()
        return self.put_slice(Slice(encoded, len(encoded)))

    cpdef int put_cell(self, TextColumn column, Index place) except -1:
        if not 0 <= place < size(column._ends):
            raise IndexError(f"text {place} of {len(column)}")
        return self.put_slice(column.slice(place))

    cpdef int put_none(self) except -1:
        return self._put_head(0xC0, 0, 0)

    cpdef bytes take(self):
        cdef bytes packed = PyBytes_FromStringAndSize(self._bytes.data.as_chars, size(self._bytes))
        set_size(self._bytes, 0)
        return packed
