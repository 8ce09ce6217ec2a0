cimport cython

cdef long ADJUST, ENDING, KEEP_REST, NOTE, PENDING, VOID
cdef object SentRecord, astuple, partial

cpdef transfer_record(accounts, row, status, refunded)
cpdef list listed_records(accounts, rows, statuses)
@cython.locals(flags=long)
cpdef tuple statuses_among(rows)
@cython.locals(flags=long)
cpdef lookup_record(accounts, row)

@cython.final
cdef class TransferLookup:
    cdef object _tables, _history, _sealed, _holds
    @cython.locals(flags=long)
    cpdef try_payment(self, id_)
    cpdef _take(self, dict records, list rows, keep, with_metadata, row)
