cimport cython
from cpython.array cimport array
from raftpay.core.ledger cimport row_arithmetic
from raftpay.core.ledger.row_cells cimport Row, RowCells
from raftpay.core.ledger.tables.account_store cimport AccountStore
from raftpay.core.ledger.tables.row_store cimport RowStore
from raftpay.support.native cimport cells
from raftpay.support.native.cells cimport Index, Number, NumberLists

@cython.final
cdef class RowLists:
    cdef AccountStore _accounts
    cdef Index _checkpoint_rows
    cdef readonly NumberLists lists
    cdef readonly dict checkpoints
    cdef int add(self, Index account, Index row, Index base) except -1
    cdef bint _is_at_checkpoint(self, Index count) noexcept
    @cython.locals(dead=Index, checkpoints=array)
    cdef void _checkpoint(self, Index account, array rows, Index base)
    @cython.locals(rows=array, stored_count=Index, position=Index, row=Index, move=Row, columns=RowCells)
    @cython.locals(debits_pending=Number, debits_posted=Number, credits_pending=Number, credits_posted=Number)
    cpdef tuple balances_after(self, Index account, Index count, RowStore transfers)
    cdef int roll_back(self, Index account) except -1
