from raftpay.native.cells cimport Bits, Number

cdef Bits ADJUST, CONTINUING, KEEP_REST, POST, SUCCESSOR

cpdef bint is_successor(Bits flags) noexcept
cpdef bint has_successor(Bits flags, Number amount, Number reserved) noexcept
cpdef str hold_id(str row_id)
cpdef str successor_id(str hold, number)
cpdef str next_successor_id(str row_id)
