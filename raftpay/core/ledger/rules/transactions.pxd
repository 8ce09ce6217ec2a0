cimport cython
from raftpay.core.ledger.apply.readers cimport TransferReader
from raftpay.core.ledger.items cimport Item, TransactionItem
from raftpay.core.ledger.receipt_encoder cimport ReceiptEncoder
from raftpay.core.ledger.row_cells cimport Row
from raftpay.core.ledger.rules cimport permissions
from raftpay.core.ledger.rules.transfers cimport TransferCreator
from raftpay.core.ledger.tables.ledger_tables cimport LedgerTables
from raftpay.core.ledger.tables.row_store cimport RowStore
from raftpay.model cimport fields, continuations
from raftpay.support.native cimport cells
from raftpay.support.native.cells cimport Bits, Index, Number

cdef Bits IMPORTED, LINKED, NOTE, PENDING, VOID, _NOT_FOR_LEGS
cdef Index CONDITIONS_MAX, LEGS_MAX, SETTINGS_VERSION
cdef object CREATED

# replays.py calls the `cpdef` methods.
cdef class TransactionCreator:
    cdef readonly LedgerTables _tables
    cdef RowStore _transfers
    cdef TransferCreator _leg_creator
    cdef ReceiptEncoder _receipts
    cdef TransferReader _undoing_reader
    cdef Row _note, _leg
    cdef tuple create(self, TransactionItem item, TransferReader legs, Number time)
    cpdef _apply_atomically(self, TransactionItem item, TransferReader legs, Number time)
    cdef _apply(self, TransactionItem item, TransferReader legs, Number time)
    cdef _apply_legs(self, TransactionItem item, TransferReader legs, Index first, Index end, Number time)
    cdef bint _is_taken(self, Item leg) except -1
    cdef _check_condition(self, condition)
    cpdef int _add_note(self, TransactionItem item, Index first_row, str metadata) except -1
    cdef _undo(self, TransactionItem item, Number time)
    cpdef tuple _check_undo(self, list rows)
    @cython.locals(newest_row=Row)
    cdef list _undoing_legs(self, list rows)
    @cython.locals(newest_row=Row)
    cdef bint _is_partly_captured(self, list rows) except -1
    cdef list _holds_of(self, list rows)
    cpdef list _rows_of(self, str transaction_id)
    cdef _compare(self, TransactionItem item, TransferReader legs, Row note)
    cdef _compare_legs(self, TransactionItem item, TransferReader legs, Row note)

cdef _check_form(TransactionItem item, TransferReader legs)
cdef bint _has_either_legs_or_reverses(TransactionItem item) except -1
cdef int _merge_metadata(Item leg, str shared) except -1
