cimport cython
from cpython.array cimport array
from raftpay.core.ledger.items cimport Item
from raftpay.support.native cimport cells
from raftpay.support.native.cells cimport FAILED, Bits, Index, InternedTexts, Names, Number, TextColumn

cdef Bits CLOSED, LIMITS, OPENED_CLOSED
cdef Index LONG_ACCOUNTS

cdef Number _add(array column, Index account, Number change) except FAILED nogil

# The fields are public so that `Accounts.__del__` can clear them. Nothing else may replace a column.
cdef class AccountStore:
    cdef public TextColumn ids
    cdef public Names rows
    cdef public InternedTexts currencies, callers
    cdef public array codes, flags, guards, limits, created_at, first_rows, stamps
    cdef public array debits_pending, debits_posted, credits_pending, credits_posted
    cdef public object details, first_limits, changed_metadata, freeze_reasons, freezes, on_metadata, saved
    cdef public Index view_number
    cdef array _saved_debits_pending, _saved_debits_posted, _saved_credits_pending, _saved_credits_posted
    cdef array _saved_limits, _saved_guards, _saved_stamps, _saved_accounts

    @cython.final
    cdef Number debits_pending_of(self, Index account) except FAILED nogil
    @cython.final
    cdef Number debits_posted_of(self, Index account) except FAILED nogil
    @cython.final
    cdef Number credits_pending_of(self, Index account) except FAILED nogil
    @cython.final
    cdef Number credits_posted_of(self, Index account) except FAILED nogil
    @cython.final
    cdef Number limit_of(self, Index account) except FAILED nogil
    @cython.final
    cdef int _save(self, Index account) except -1 nogil
    cdef Number balance_of(self, Index account) except FAILED nogil
    cdef Number debits_of(self, Index account) except FAILED nogil
    cdef Number credits_of(self, Index account) except FAILED nogil
    cdef Bits guards_of(self, Index account) except -1 nogil
    cdef Number created_at_of(self, Index account) except FAILED nogil
    cdef str currency_of(self, Index account)
    cdef Index number_of(self, str account_id) noexcept
    cdef bint move(self, Index debit, Index credit, Number pending, Number posted) except -1 nogil
    cdef int set_closed(self, Index account, bint is_closed) except -1
    cdef int _append_saved(self, Index account) except -1 nogil
    cdef void prefetch(self, Index debit, Index credit) noexcept nogil
    cdef int prefetch_saved(self, Index account) except -1 nogil
    cdef int open(self, Item item, Number created_at, str caller, Index first_row) except -1
