cimport cython
from raftpay.core.ledger.apply.readers cimport ItemReader, MoveReader, ScopeReader
from raftpay.core.ledger.items cimport Item, TransactionItem, TransferCommand
from raftpay.core.ledger.row_cells cimport Row
from raftpay.core.ledger.rules cimport permissions
from raftpay.core.ledger.tables.ledger_tables cimport LedgerTables
from raftpay.model cimport continuations
from raftpay.support.native cimport cells
from raftpay.support.native.cells cimport Bits, Index, Number

cdef Bits ADJUST, HAS_TARGET, LIMITS_CREDITS, LIMITS_DEBITS, LINKED, PENDING, POST, REVERSAL, TARGETS_HOLD, VOID
cdef Bits _NEEDS_OWN_CREDIT_ACCOUNT, _UNDOABLE
cdef Index FILE_HASH_LENGTH

cpdef str request_violation(TransferCommand command, str prefix)
cdef str _transaction_violation(TransactionItem transaction, str prefix)
cdef str _transfers_violation(ItemReader reader, Index first, Index end, str prefix, str operation_name)
cdef str _transfer_violation(Item item, str prefix, str operation_name)
cdef str _foreign_account_of(Item item, str prefix)
cdef bint _only_records_file(Item item) except -1
cdef bint _is_of_nothing(Item item) noexcept
cdef bint _may_be_reserved(str id_) except -1
cdef str _iso_account_of(str id_)
cdef str _id_violation(str id_)
cdef bytearray _positions_undone_by_others(TransferCommand command)
cpdef list items_at(TransferCommand command, positions)
cdef bint _needs_other_records(Item item, Row target) except -1

@cython.final
cdef class TransferScope:
    cdef LedgerTables _tables
    cdef str _caller, _prefix
    cpdef str debited(self, Item item, Row target, Number hold_total)
    cpdef str reversibly_credited(self, Item item, Row target)
    cpdef str debit_violation(self, str account_id)
    cpdef str credit_violation(self, str account_id)
    cdef bint _may_debit(self, Index account) except -1
    cdef bint _may_credit_reversibly(self, Index account) except -1
    cdef Index _number_of(self, str account_id) noexcept
    cpdef list doubtful_positions(self, TransferCommand command)
    @cython.locals(target=Row)
    cdef bint _passes(self, Item item, Row row) except -1
