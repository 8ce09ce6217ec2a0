cimport cython
from raftpay.core.history.index cimport lookup_reader, read_cache, run_reader
from raftpay.core.ledger.query cimport account_walk

cdef long TARGETED, _CREDIT, _DEBIT, _FLAGS, _LINK, _TARGET_ID, MISSES_MAX, _KEYS_PER_SLICE
cdef object ORDINALS_MAX, _ID_KEY, _TARGET_KEY, LedgerRow, _ALL_ORDINALS, _NO_TOTALS, partial, replace

@cython.final
cdef class RowReader:
    cdef object _archive, _sealed, _index
    cdef read_cache.ReadCache _read_cache
    @cython.locals(lookup=lookup_reader.LookupFile, misses=read_cache.Misses, hits=list, place=long, failed=long)
    cpdef dict _found_by(self, search, ids)
    cpdef try_read(self, work)
    @cython.locals(search=run_reader.KeySearch, hits=list)
    cpdef _find_one(self, str id_)
    @cython.locals(lookup=lookup_reader.LookupFile, place=long, record=bytes)
    cpdef tuple _effect_of(self, ordinal)
    @cython.locals(lookup=lookup_reader.LookupFile)
    cpdef row(self, number, long place)
    @cython.locals(lookup=lookup_reader.LookupFile, misses=read_cache.Misses)
    cpdef list rows(self, number, places)
    @cython.locals(lookup=lookup_reader.LookupFile, misses=read_cache.Misses, columns=list, column=list, cells=list)
    cpdef balanced_columns(self, number, places)
    cdef _row(self, lookup_reader.LookupFile lookup, long place, bytes record)
    @cython.locals(cells=list, flags=long)
    cdef list _cells(self, lookup_reader.LookupFile lookup, long place, bytes record)
    @cython.locals(older=lookup_reader.LookupFile)
    cdef str _id_of(self, lookup_reader.LookupFile lookup, long row)
    @cython.locals(walk=account_walk.AccountWalk, misses=read_cache.Misses)
    cpdef account_rows(self, long account, query, long looked_at_max, numbers)
    @cython.locals(first=long, last=long, is_down=bint, with_balances=bint, start=long, end=long, index=long, place=long)
    @cython.locals(cells=list, flags=long)
    cdef _walk_segment(
        self, account_walk.AccountWalk walk, lookup_reader.LookupFile lookup, query, read_cache.Misses misses
    )
    @cython.locals(lookup=lookup_reader.LookupFile, start=long, end=long, entry=long, place=long, record=bytes)
    cpdef last_account_row(self, long account, long last, time, numbers)

cdef bint _is_debit(lookup_reader.LookupFile lookup, list cells, long account) except -1
