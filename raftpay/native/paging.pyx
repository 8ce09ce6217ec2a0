# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""Reads an account's rows from the lookup files on disk, and encodes them straight into a reply.
history/account_history.py is the specification.

A row becomes a Python object only if the query asks for objects, or if Python must build its record. That is the case
for a hold whose end is not among the rows read before it, for metadata with an escaped character, and for a value in a
column that this module does not know.
"""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.stdint cimport INT64_MAX, uint8_t, uint32_t
from libc.string cimport memcpy

ctypedef long long int64
ctypedef unsigned long long uint64

cdef extern from *:
    const uint32_t RAFTPAY_SOURCE

# These are the indexes of the columns of ledger/row.py, whose order never changes.
cdef enum:
    ID, DEBIT, CREDIT, AMOUNT, TIMESTAMP, CODE, FLAGS, REFERENCE, LINK, TARGET_ID, TARGET_AMOUNT, TIMEOUT_S
    CALLER, METADATA, TRANSACTION_ID, VALUE_DATE, LATER

# These are flags of a row (ledger/row.py).
cdef enum:
    PENDING = 2
    NOTE = 1 << 14
    EXPIRY = 1 << 15
    ENDING = 4 | 8 | EXPIRY
    TARGETED = ENDING | 512

cdef enum:
    ENDINGS_MAX = 64

# hatch_build.py passes in the CRC-32 of the sources, so that a stale build can be detected.
SOURCE_CRC = RAFTPAY_SOURCE

cdef const char *DIGITS = b"0123456789abcdef"

include "paging_files.pxi"
include "paging_output.pxi"


@cython.final
cdef class Pager:
    """The compiled version of AccountPager in history/account_history.py. It serves one query at a time.

    `_file`, `_place` and `_cells` describe the current row, and `_text` is the text that was read last. `_reply` holds
    `_encoded` rows that are not in a result list yet. `_ended` lists the `_endings` holds that the rows so far have
    ended, and `_ended_by` has the flags of the rows that ended them. `_id` and `_currency` are those of the query's
    account, once a row has needed them.
    """

    cdef object _lookup, _segment_of_row, _LedgerRow, _AccountRow, _AccountRows, _Raw, _encoded_date, _encoded_status
    cdef list _transfer_form, _dated_form, _balance_form
    cdef str _id, _currency
    cdef Cache _cache
    cdef File _file
    cdef int64 _place, _encoded, _endings
    cdef int64[ENDINGS_MAX] _ended, _ended_by
    cdef int64[CELLS_MAX] _cells
    cdef Output _text, _reply

    def __cinit__(self, lookup, segment_of_row, makers, forms):
        self._lookup, self._segment_of_row = lookup, segment_of_row
        self._LedgerRow, self._AccountRow, self._AccountRows, self._Raw = makers[:4]
        self._encoded_date, self._encoded_status = makers[4:]
        self._transfer_form, self._dated_form, self._balance_form = forms
        self._cache, self._text, self._reply = Cache(), Output(), Output()

    def rows(self, int64 account, query, int64 looked_at_max, numbers):
        cdef int64 first = query.first, last = query.last, limit = query.limit, looked_at = 0, at, entry
        # A client may send any integers as times and code, so they are range-checked before C uses them.
        cdef bint is_timed = query.time_from > 0 or query.time_to < INT64_MAX
        cdef int64 code = -1 if query.code is None else query.code if 0 <= query.code <= 0xFFFF else -2
        cdef bint newest_first = query.newest_first, with_balances = query.with_balances
        cdef int side = DEBIT if query.direction == "debit" else CREDIT if query.direction else 0
        cdef const int64 *cells = self._cells
        cdef tuple names = query.names
        cdef list rows = []
        cdef Span entries
        self._reply.size = self._encoded = self._endings = 0
        self._id = None
        for number in numbers:
            self._file = self._open(number)
            entries = self._cache.entries(self._file, account, first, last)
            for at in range(entries.end - entries.first):
                entry = entries.end - 1 - at if newest_first else entries.first + at
                if len(rows) + self._encoded == limit or looked_at == looked_at_max:
                    next_row = self._file.first + self._cache.place(self._file, entry)
                    self._file.check(first <= next_row < last)
                    return self._AccountRows(self._flushed(rows), looked_at, next_row)
                looked_at += 1
                self._go_to(account, entry)
                if cells[FLAGS] & ENDING and self._endings < ENDINGS_MAX:
                    self._ended[self._endings], self._ended_by[self._endings] = cells[LINK], cells[FLAGS] & ENDING
                    self._endings += 1
                if cells[FLAGS] & (EXPIRY | NOTE) or code not in (-1, cells[CODE]) or (side and cells[side] != account):
                    continue
                if (is_timed or cells[TIMESTAMP] < 0) and not query.time_from <= cells[TIMESTAMP] <= query.time_to:
                    continue
                if names is None or not self._try_encode(account, names, with_balances):
                    self._flushed(rows).append(self._row())
        return self._AccountRows(self._flushed(rows), looked_at, None)

    def last_row(self, int64 account, int64 last, int64 time, numbers):
        cdef Span entries
        cdef int64 entry, found
        for number in numbers:
            self._file = self._open(number)
            entries, found = self._cache.entries(self._file, account, 0, last), -1
            # Try the account's last row first, because it is the answer in all segments but one.
            entry = entries.end - 1
            while entries.first < entries.end:
                self._go_to(account, entry)
                if self._cells[TIMESTAMP] <= time:
                    found, entries.first = entry, entry + 1
                else:
                    entries.end = entry
                entry = (entries.first + entries.end) // 2 if self._file.is_ascending else entries.end - 1
            if found >= 0:
                self._go_to(account, found)
                return self._row()
        return None

    cdef File _open(self, number):
        return <File?>self._lookup(number).compiled

    cdef int _go_to(self, int64 account, int64 entry) except -1:
        """Load one of the account's rows into `_cells`, with the account's own balances right after the columns."""
        cdef int64 *balances = self._cells + self._file.columns
        self._place = self._cache.place(self._file, entry)
        self._cache.cells(self._file, self._place, self._cells)
        if self._cells[DEBIT] != account:
            self._file.check(self._cells[CREDIT] == account)
            memcpy(balances, balances + 4, 4 * sizeof(int64))
        return 0

    cdef object _row(self):
        cdef list fields = [self._file.first + self._place]
        cdef const int64 *after = self._cells + self._file.columns
        cdef int column
        for column in range(self._file.columns):
            if self._file.column[column].is_text:
                self._read_text(column)
                fields.append(self._text.start()[: self._text.size].decode("utf-8"))
            else:
                fields.append(self._cells[column])
        return self._AccountRow(self._LedgerRow(*fields), (after[0], after[1], after[2], after[3]))

    # Reading texts.

    cdef int _read_text(self, int column) except -1:
        cdef File file = self._file
        cdef int64 link = self._cells[LINK]
        self._text.size = 0
        if column == CALLER:
            self._add_caller(file)
        elif column == TARGET_ID:
            if self._cells[FLAGS] & TARGETED:
                if link < file.first:
                    file = self._open(self._segment_of_row(link))
                self._file.check(file.first <= link < file.first + file.count)
                self._add_text(file, ID, link - file.first)
        elif column != ID or self._cells[FLAGS] != EXPIRY:
            self._add_text(file, column, self._place)
        return 0

    cdef int _add_text(self, File file, int column, int64 place) except -1:
        if column == ID and file.has_uuids:
            return self._add_uuid(file, place)
        cdef Span span = self._cache.text(file, column, place)
        cdef int64 size = span.end - span.first
        file.check(0 <= size <= PIECE_BYTES_MAX)
        return self._cache.copy(file, file.column[column].texts, span.first, size, self._text.grow(size))

    cdef int _add_uuid(self, File file, int64 place) except -1:
        cdef uint8_t[16] packed
        cdef int at
        self._cache.copy(file, file.column[<int>ID].texts, 16 * place, 16, packed)
        cdef char *to = self._text.grow(36)
        for at in range(16):
            if at in (4, 6, 8, 10):
                to[0] = b"-"
                to += 1
            to[0], to[1] = DIGITS[packed[at] >> 4], DIGITS[packed[at] & 15]
            to += 2
        return 0

    cdef int _add_caller(self, File file) except -1:
        cdef int64 width = file.caller_numbers.size // file.count
        cdef int64 number = self._cache.number(file, file.caller_numbers, self._place, width)
        cdef bytes name = file.callers.get(number)
        if name is None:
            name = self._cache.piece(file, file.column[<int>CALLER].texts, self._cache.text(file, CALLER, number))
            file.callers[number] = name
        return self._text.put(name, len(name))

    # Encoding the reply.

    cdef list _flushed(self, list rows):
        """Append the rows encoded so far to `rows`, as the `Raw` objects that RowQuery.names describes."""
        if self._encoded:
            rows.append(self._Raw(self._reply.start()[: self._reply.size]))
            rows += [self._Raw(b"")] * (self._encoded - 1)
        self._reply.size = self._encoded = 0
        return rows

    cdef bint _is_ordinary(self) except -1:
        cdef int column
        cdef Span span
        for column in range(LATER, self._file.columns):
            span = self._cache.text(self._file, column, self._place)
            if self._cells[column] or span.first != span.end:
                return False
        return True

    cdef bytes _status(self):
        """Return the current row's pending_status as msgpack, or None if only the ledger knows the status."""
        cdef int64 at
        if not self._cells[FLAGS] & PENDING:
            return b"\xa0"
        for at in range(self._endings):
            if self._ended[at] == self._file.first + self._place:
                return self._encoded_status(self._ended_by[at])
        return None

    cdef bint _try_encode(self, int64 account, tuple names, bint with_balances) except -1:
        """Append the current row to the reply as msgpack. Return False if Python must build its record.

        A form is a template of literal bytes and cell numbers, as in `_CELLS` of history/account_history.py.
        """
        cdef Py_ssize_t start = self._reply.size
        cdef int cell
        cdef bytes status = self._status()
        if not with_balances and (status is None or not self._is_ordinary()):
            return False
        if self._id is None:
            self._id, self._currency = self._name_in(names[0], account), self._name_in(names[1], account)
        cdef list form = self._dated_form if self._cells[<int>VALUE_DATE] else self._transfer_form
        for part in self._balance_form if with_balances else form:
            if type(part) is bytes:
                self._reply.put(<bytes>part, len(<bytes>part))
                continue
            cell = part
            if cell == DEBIT or cell == CREDIT:
                self._put_name(self._id if self._cells[cell] == account else self._name_in(names[0], self._cells[cell]))
            elif cell == self._file.columns + 4:
                self._put_name(self._currency)
            elif cell == self._file.columns + 5:
                self._reply.put(status, len(status))
            elif cell == VALUE_DATE:
                self._file.check(0 <= self._cells[cell] <= 0xFFFF)
                day = <bytes?>self._encoded_date(self._cells[cell])
                self._reply.put(day, len(day))
            elif not self._file.column[cell].is_text:
                self._reply.number(self._cells[cell])
            else:
                self._read_text(cell)
                if cell != METADATA:
                    self._reply.text(self._text.start(), self._text.size)
                elif not self._reply.try_pairs(self._text.start(), self._text.size):
                    self._reply.size = start
                    return False
        self._encoded += 1
        return True

    cdef str _name_in(self, names, int64 account):
        self._file.check(0 <= account < len(names))
        return names[account]

    cdef int _put_name(self, str name) except -1:
        cdef Py_ssize_t size
        cdef const char *data = PyUnicode_AsUTF8AndSize(name, &size)
        return self._reply.text(data, size)
