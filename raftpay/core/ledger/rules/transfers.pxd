cimport cython
from raftpay.core.ledger cimport row_arithmetic
from raftpay.core.ledger.items cimport Item
from raftpay.core.ledger.row_cells cimport Row
from raftpay.core.ledger.rules cimport permissions, transfer_validation
from raftpay.core.ledger.rules.batches cimport ItemCreator
from raftpay.core.ledger.tables.account_store cimport AccountStore
from raftpay.core.ledger.tables.ledger_tables cimport LedgerTables
from raftpay.core.ledger.tables.row_store cimport RowStore
from raftpay.model cimport fields, continuations
from raftpay.support.native cimport cells
from raftpay.support.native.cells cimport Bits, Index, Number

# These get their values from the imports of transfers.py. A name that is missing here is only slower.
cdef Bits ADJUST, BALANCING, BALANCING_CREDIT, BALANCING_DEBIT, CARD_FLAGS, CLOSED, CLOSING, CLOSING_CREDIT
cdef Bits CLOSING_DEBIT, FORCED, FROZEN, HAS_TARGET, IMPORTED, KEEP_REST, LIMITS_CREDITS, LIMITS_DEBITS, MAKER_ONLY
cdef Bits ONE_DIRECTION, ONLY_CREDITS, ONLY_DEBITS
cdef Bits NOTE, PENDING, POST, REVERSAL, TAKE_REST, TARGETS_HOLD, VOID, _KNOWN_FLAGS
cdef Index CALLERS_VERSION, CARDS_VERSION, CORRECTIONS_VERSION, NET_REFUNDS_VERSION, ZERO_HOLDS_VERSION
cdef Index DAY_MAX, EXPIRED, POSTED, VOIDED
cdef Number AMOUNT_MAX, NEVER, TIME_MAX
cdef object CREATED, _EXISTS

# replays.py calls or overrides the `cpdef` methods.
cdef class TransferCreator(ItemCreator):
    cdef public Index version
    cdef public bint marks_partial_refunds, stands_for_post
    cdef readonly LedgerTables _tables
    cdef AccountStore _accounts
    cdef RowStore _transfers
    cdef Row _new_row, _target, _stored
    cdef Index _saved_end_row
    cdef Number _saved_timestamp
    cpdef create(self, Item item, Number time)
    cdef void record_refusal(self, Item item, result)
    cpdef int set_savepoint(self) except -1
    cpdef int roll_back(self) except -1
    cdef _transfer(self, Item item, Number time)
    cdef _check_import(self, Item item)
    cpdef bint _is_too_old(self, Item item) except -1
    @cython.locals(available=Number)
    cpdef Number _balancing_amount(self, Number amount, Bits flags, Index debit, Index credit)
    cdef _act_on_hold(self, Item item, Number time)
    cdef _check_matches_hold(self, Item item, Row hold)
    cpdef _check_still_pending(self, Row hold, Number time)
    cdef _check_post(self, Bits flags, Row hold, Number amount)
    cdef _check_permanent_closing(self, Row hold, Number amount)
    cdef bint _is_emptied(self, Index account, Row hold, Number balance_change) except -1
    cdef _adjust(self, Item item, Row hold, Number time)
    @cython.locals(gross_refunded=Number)
    cdef _reverse(self, Item item, Number time)
    @cython.locals(refunded=Number)
    cdef Number _left_to_refund(self, Index row, Number amount)
    cdef bint _needs_partial_mark(self, Row target) except -1
    cdef bint _exceeds_an_ancestor(self, Row target, Number amount) except -1
    cdef _check_open(self, Index debit, Index credit, Bits flags)
    cdef _check_limits(self, Index debit, Index credit, Number amount, Bits flags, Number expires_at)
    cdef _overflow_result(self, Index debit, Index credit, Number amount, Bits flags)
    cpdef _check_value_date(self, Item item, Number time)
    cpdef _mask_result(self, Item item, result)
    cpdef Row _find_target(self, Item item)
    cdef bint _may_target(self, Item item, Row target) except -1
    cpdef Row _draft(self, Item item, Number time, Number amount)
    cdef Row _draft_with_target(self, Item item, Number time, Row target, Number amount)
    cdef str _reference_for(self, Item item, Row target)
    cdef Number _code_for(self, Item item, Row target) noexcept
    cdef compare_with_existing(self, Item item)
    cdef compare(self, Item item, Row stored)
    cdef bint _matches_amount(self, Item item, Row stored) except -1
    cdef bint _is_partial_refund(self, Row stored) except -1
    cdef bint _matches_value_date(self, Index sent_day, Row stored) except -1

cdef bint _matches_account(str sent_id, Index sent, Index stored, Bits flags) except -1
