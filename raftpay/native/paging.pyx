# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""Reads rows from memory and from the lookup files on disk, and encodes them straight into a reply.

    queries/records.pxi  writes and verifies the records of a row-major lookup file
    queries/files.pxi    File and Cache, which read lookup files, and Misses
    queries/index.pxi    Run, which searches a file of the key index or of the index by account
    queries/output.pxi   Output and Form, which write msgpack
    queries/rows.pxi     RowReader, which loads and encodes one row
    queries/walks.pxi    Walk and Page, which keep track of a query of the Replier
    queries/replies.pxi  Replier, which answers a whole query at once if nothing must be waited for

Pager, in this file, reads the part of an account's page that is on disk, for the queries that Replier leaves to Python.
The Python code that each class names is its specification.
"""

cimport cython
from cpython.array cimport array
from cpython.buffer cimport PyBUF_READ, PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.memoryview cimport PyMemoryView_FromMemory
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.stdint cimport INT64_MAX, uint8_t, uint32_t
from libc.string cimport memcmp, memcpy, memmove
from posix.unistd cimport pread

ctypedef long long int64
ctypedef unsigned long long uint64

cdef extern from *:
    ctypedef unsigned long long uint128 "unsigned __int128"
    int leading_zeros "__builtin_clz" (uint32_t number) noexcept nogil
    int trailing_zeros "__builtin_ctz" (uint32_t number) noexcept nogil
    void prefetch "__builtin_prefetch" (const void *address) noexcept nogil

include "generated/paging.pxi"

cdef enum:
    # This module does not know the columns from this index on.
    LATER = EXPIRES_AT + 1

include "indexes/cached_reads.pxi"
include "queries/records.pxi"
include "queries/files.pxi"
include "queries/index.pxi"
include "queries/output.pxi"
include "queries/rows.pxi"
include "queries/walks.pxi"
include "queries/replies.pxi"


@cython.final
cdef class Pager(RowReader):
    """The compiled version of AccountPager in history/account_history.py.

    A row becomes a Python object only if the query asks for objects, or if Python must build its record. That is the
    case for a hold whose end is not among the rows read before it, and for a value in a column that this module does
    not know. `_reply` holds `_encoded` rows that are not in a result list yet.
    """

    cdef object _lookup, _segment_of_row, _LedgerRow, _AccountRow, _AccountRows, _Raw
    cdef int64 _encoded

    def __init__(self, encoding, lookup, segment_of_row, makers):
        RowReader.__init__(self, encoding, Cache(0, may_wait=True))
        self._lookup, self._segment_of_row = lookup, segment_of_row
        self._LedgerRow, self._AccountRow, self._AccountRows, self._Raw = makers

    def rows(self, int64 account, query, int64 looked_at_max, numbers):
        cdef int64 first = query.first, last = query.last, limit = query.limit, looked_at = 0, at, entry
        cdef Filter wanted = _filter_of(query)
        cdef bint newest_first = query.newest_first, with_balances = query.with_balances
        cdef tuple names = query.names
        cdef list rows = []
        cdef File file
        cdef Range entries
        ids, currencies = names or (None, None)
        self._begin(ids, currencies)
        self._encoded = 0
        try:
            for number in numbers:
                file = self._open(number)
                entries = self.cache.entries(file, account, first, last)
                for at in range(entries.end - entries.first):
                    entry = entries.end - 1 - at if newest_first else entries.first + at
                    if len(rows) + self._encoded == limit or looked_at == looked_at_max:
                        next_row = file.first + self.cache.place(file, entry)
                        file.check(first <= next_row < last)
                        return self._AccountRows(self._flushed(rows), looked_at, next_row)
                    looked_at += 1
                    self._load_entry(file, account, entry)
                    self._note_ending()
                    if self._is_wanted(&wanted, account) and (names is None or not self._try_put(with_balances)):
                        self._flushed(rows).append(self._row())
            return self._AccountRows(self._flushed(rows), looked_at, None)
        finally:
            self._end()

    def last_row(self, int64 account, int64 last, int64 time, numbers):
        for number in numbers:
            if self._load_last(self._open(number), account, last, time):
                return self._row()
        return None

    cdef File _open(self, number):
        return <File?>self._lookup(number).compiled

    cdef File _file_of_row(self, int64 row):
        return self._open(self._segment_of_row(row))

    cdef bint _try_put(self, bint with_balances) except -1:
        """Append the current row to the reply. Return False if Python must build its record."""
        cdef int status = self._known_status()
        if with_balances:
            self._put(self._balance_form)
        elif status == UNKNOWN or not self._is_ordinary():
            return False
        else:
            self._put_transfer(LISTED, status)
        self._encoded += 1
        return True

    cdef object _row(self):
        cdef list fields = [self._number]
        cdef const int64 *after = self._cells + self._count
        cdef int column
        for column in range(self._count):
            if self._is_text[column]:
                self._read_text(column)
                fields.append(self._text.start()[: self._text.size].decode("utf-8"))
            else:
                fields.append(self._cells[column])
        return self._AccountRow(self._LedgerRow(*fields), (after[0], after[1], after[2], after[3]))

    cdef list _flushed(self, list rows):
        """Append the rows encoded so far to `rows`, as the `Raw` objects that RowQuery.names describes."""
        if self._encoded:
            rows.append(self._Raw(self._reply.start()[: self._reply.size]))
            rows += [self._Raw(b"")] * (self._encoded - 1)
        self._reply.size = self._encoded = 0
        return rows
