# Loads one row from a lookup file or from memory, and encodes its record. Part of paging.pyx.

cdef enum:
    ENDINGS_MAX = 64

# These two follow the statuses of a hold: for a row that is no hold, and for a hold whose status is not known.
cdef enum:
    NO_HOLD = EXPIRED + 1
    UNKNOWN = EXPIRED + 2

# These are the kinds of transfer records: as in a page, and as in a lookup of a payment and of a hold.
cdef enum:
    LISTED, PAID, HELD

cdef struct Filter:
    # `code` is -1 if any row matches, and -2 if none does. `side` is DEBIT, CREDIT, or 0 for both.
    int64 code, time_from, time_to
    int side

cdef const char *DIGITS = b"0123456789abcdef"


cdef Filter _filter_of(query) except *:
    """Return the filters of a RowQuery or an AccountQuery. A client may send any integers as times and code."""
    cdef Filter found
    code, time_from, time_to, direction = query.code, query.time_from, query.time_to, query.direction
    found.code = -1
    if code is not None:
        found.code = code if 0 <= code <= CODE_MAX else -2
    found.side = 0
    if direction:
        found.side = DEBIT if direction == "debit" else CREDIT
    try:
        found.time_from, found.time_to = time_from, time_to
    except OverflowError:
        least, most = -INT64_MAX - 1, INT64_MAX
        found.time_from, found.time_to = max(least, min(time_from, most)), max(least, min(time_to, most))
        if time_from > most or time_to < least:
            found.code = -2
    return found


cdef inline int _status_after(int64 flags) noexcept:
    if flags & POST:
        return POSTED
    return VOIDED if flags & VOID else EXPIRED


cdef inline int64 _cell(column, int64 place) except? -1:
    """Return one number of a column in memory."""
    cdef array cells = <array?>column
    assert 0 <= place < cells.ob_size
    if cells.ob_descr.itemsize == 8:
        return cells.data.as_longlongs[place]
    if cells.ob_descr.itemsize == 4:
        return cells.data.as_ints[place]
    return cells.data.as_ushorts[place] if cells.ob_descr.itemsize == 2 else cells.data.as_uchars[place]


cdef inline int _prefetch_cell(column, int64 place) except -1:
    """Start loading one number of a column into the processor's cache, so that several such loads overlap."""
    cdef array cells = <array?>column
    if 0 <= place < cells.ob_size:
        prefetch(cells.data.as_chars + place * cells.ob_descr.itemsize)
    return 0


cdef class RowReader:
    """Has a current row, and appends its record to `_reply`. It serves one query at a time.

    The row has the number `_number`, and its numbers are in `_cells`. It is at `_place` of `_file`, or if that is None,
    of `_columns` in memory. `_text` is the text that was read last. `_ended` lists the `_endings` holds that the query's
    rows have ended so far, and `_statuses` what became of them. `_id` and `_currency` are those of `_account`.
    """

    cdef readonly Cache cache
    cdef Output _text, _reply
    cdef File _file
    cdef tuple _columns
    cdef int64 _number, _place, _endings, _account
    cdef int64[CELLS_MAX + 1] _cells
    cdef int64[ENDINGS_MAX] _ended
    cdef int[ENDINGS_MAX] _statuses
    cdef object _ids, _currencies
    cdef str _id, _currency
    # The remaining fields come from a ReplyEncoding (history/reply_encoding.py). A row has `_count` columns.
    cdef int _count
    cdef bint[CELLS_MAX + 1] _is_text
    cdef list _transfer_forms, _status_names
    cdef Form _balance_form
    cdef str _audit_account
    cdef object _encode_date, _encode_metadata

    def __init__(self, encoding, Cache cache not None):
        self.cache, self._text, self._reply = cache, Output(), Output()
        self._count = len(encoding.are_texts)
        assert LATER <= self._count <= CELLS_MAX - 8
        for column, is_text in enumerate(encoding.are_texts):
            self._is_text[<int>column] = is_text
        self._transfer_forms = [Form(*form) for form in encoding.transfer_forms]
        assert len(self._transfer_forms) == 4 * (HELD + 1) and len(encoding.status_names) == UNKNOWN
        self._balance_form, self._status_names = Form(*encoding.balance_form), encoding.status_names
        self._encode_date, self._encode_metadata = encoding.encode_date, encoding.encode_metadata
        self._audit_account = encoding.audit_account

    @cython.final
    cdef int _begin(self, ids, currencies) except -1:
        self._ids, self._currencies, self._account = ids, currencies, -1
        self._reply.size = self._endings = 0
        return 0

    @cython.final
    cdef int _end(self) except -1:
        """Drop the references to the ledger's tables, so that they can be freed when a snapshot replaces them."""
        self._ids = self._currencies = self._columns = None
        return 0

    cdef File _file_of_row(self, int64 row):
        raise NotImplementedError

    # Loading a row.

    @cython.final
    cdef int _load(self, File file, int64 place) except -1:
        cdef const char *row = self.cache.row(file, place)
        cdef int at
        assert file.columns == self._count
        for at in range(self._count + 8):
            self._cells[at] = _value(row, &file.column[at].number)
        self._file, self._place, self._number = file, place, file.first + place
        return 0

    @cython.final
    cdef int _load_entry(self, File file, int64 account, int64 entry) except -1:
        """Load one of the account's rows, with the account's own balances right after the columns."""
        cdef int64 *balances = self._cells + self._count
        self._load(file, self.cache.place(file, entry))
        if self._cells[DEBIT] != account:
            file.check(self._cells[CREDIT] == account)
            memcpy(balances, balances + 4, 4 * sizeof(int64))
        return 0

    @cython.final
    cdef bint _load_last(self, File file, int64 account, int64 last, int64 time) except -1:
        """Load the account's newest row in the file that is below `last` and not after `time`. Return if it has one."""
        cdef Range entries = self.cache.entries(file, account, 0, last)
        # Try the account's last row first, because it is the answer in all segments but one.
        cdef int64 entry = entries.end - 1, found = -1
        while entries.first < entries.end:
            self._load_entry(file, account, entry)
            if self._cells[TIMESTAMP] <= time:
                found, entries.first = entry, entry + 1
            else:
                entries.end = entry
            entry = (entries.first + entries.end) // 2 if file.is_ascending else entries.end - 1
        if found >= 0:
            self._load_entry(file, account, found)
        return found >= 0

    @cython.final
    cdef int _load_from_memory(self, tuple columns, int64 place, int64 number) except -1:
        cdef int column
        assert len(columns) == self._count
        for column in range(self._count):
            self._cells[column] = 0 if self._is_text[column] else _cell(columns[column], place)
        self._file, self._columns, self._place, self._number = None, columns, place, number
        return 0

    @cython.final
    cdef inline bint _is_wanted(self, const Filter *wanted, int64 account) noexcept:
        cdef const int64 *cells = self._cells
        return (
            not cells[FLAGS] & (EXPIRY | NOTE)
            and wanted.code in (-1, cells[CODE])
            and (not wanted.side or cells[wanted.side] == account)
            and wanted.time_from <= cells[TIMESTAMP] <= wanted.time_to
        )

    @cython.final
    cdef inline void _note_ending(self) noexcept:
        # After an adjustment or a partial capture the hold goes on, so that row does not tell its status.
        if self._cells[FLAGS] & ENDING and not self._cells[FLAGS] & (KEEP_REST | ADJUST) and self._endings < ENDINGS_MAX:
            self._ended[self._endings] = self._cells[LINK]
            self._statuses[self._endings] = _status_after(self._cells[FLAGS])
            self._endings += 1

    @cython.final
    cdef int _known_status(self) noexcept:
        """Return the current row's status as far as the query's earlier rows tell it."""
        cdef int64 at
        if not self._cells[FLAGS] & PENDING:
            return NO_HOLD
        for at in range(self._endings):
            if self._ended[at] == self._number:
                return self._statuses[at]
        return UNKNOWN

    @cython.final
    cdef bint _is_ordinary(self) except -1:
        """Return whether the current row has no value in a column that this module does not know."""
        cdef int column
        for column in range(LATER, self._count):
            if self._is_text[column]:
                self._read_text(column)
            if self._text.size if self._is_text[column] else self._cells[column]:
                return False
        return True

    # Reading texts.

    @cython.final
    cdef int _read_text(self, int column) except -1:
        cdef int64 link = self._cells[LINK]
        cdef Py_ssize_t size
        cdef const char *data
        cdef File file = self._file
        self._text.size = 0
        if file is None:
            text = self._columns[column][self._place]
            data = PyUnicode_AsUTF8AndSize(text, &size)
            self._text.put(data, size)
        elif column == CALLER:
            self._add_caller(file)
        elif column == TARGET_ID:
            if self._cells[FLAGS] & TARGETED:
                if link < file.first:
                    file = self._file_of_row(link)
                self._file.check(file.first <= link < file.first + file.count)
                self._add_text(file, ID, link - file.first)
        elif column != ID or self._cells[FLAGS] != EXPIRY:
            self._add_text(file, column, self._place)
        return 0

    @cython.final
    cdef int _add_text(self, File file, int column, int64 place) except -1:
        cdef Range span
        if file.is_row_major:
            if file.column[column].size.mask or file.column[column].size.least:
                self._add_text_of_record(file, column, self.cache.row(file, place))
        else:
            is_uuid = column == ID and file.has_uuids
            span = Range(UUID_BYTES * place, UUID_BYTES * (place + 1)) if is_uuid else self.cache.text(file, column, place)
            self._add_stored(file, file.column[column].texts, span.first, span.end - span.first)
        if column == ID and file.has_uuids and self._text.size:
            file.check(self._text.size == UUID_BYTES)
            self._spell_uuid()
        return 0

    @cython.final
    cdef int _add_stored(self, File file, Section section, int64 offset, int64 size) except -1:
        file.check(0 <= size <= PIECE_BYTES_MAX)
        return self.cache.copy(file, section, offset, size, self._text.grow(size))

    @cython.final
    cdef int _add_text_of_record(self, File file, int column, const char *row) except -1:
        cdef int64 total = 0, start = 0, own = 0, size, at
        for at in range(file.stored_count):
            size = _value(row, &file.column[file.stored[at]].size)
            file.check(0 <= size <= PIECE_BYTES_MAX)
            if file.stored[at] == column:
                start, own = total, size
            total += size
        if total <= file.texts_bytes:
            return self._text.put(row + file.texts_offset + start, own)
        at = _value(row, &file.long_start)
        file.check(0 <= at <= file.long_texts.size)
        return self._add_stored(file, file.long_texts, at + start, own)

    @cython.final
    cdef int _spell_uuid(self) except -1:
        cdef uint8_t[UUID_BYTES] packed
        cdef int at
        memcpy(packed, self._text.start(), UUID_BYTES)
        self._text.size = 0
        cdef char *to = self._text.grow(UUID_LENGTH)
        for at in range(UUID_BYTES):
            if at in (4, 6, 8, 10):
                to[0] = b"-"
                to += 1
            to[0], to[1] = DIGITS[packed[at] >> 4], DIGITS[packed[at] & 15]
            to += 2
        return 0

    @cython.final
    cdef int _add_caller(self, File file) except -1:
        cdef int64 number
        if file.is_row_major:
            number = _value(self.cache.row(file, self._place), &file.column[<int>CALLER].size)
        else:
            number = self.cache.number(file, file.caller_numbers, self._place, file.caller_numbers.size // file.count)
        cdef bytes name = file.callers.get(number)
        if name is None:
            name = self.cache.piece(file, file.column[<int>CALLER].texts, self.cache.text(file, CALLER, number))
            file.callers[number] = name
        return self._text.put(name, len(name))

    # Encoding the record.

    @cython.final
    cdef str _name_in(self, names, int64 account):
        if self._file is not None:
            self._file.check(0 <= account < len(names))
        return names[account]

    @cython.final
    cdef str _id_of(self, int64 account):
        return self._id if account == self._account else self._name_in(self._ids, account)

    @cython.final
    cdef int _put_transfer(self, int kind, int status) except -1:
        """Append the current row's record. The cells that only this kind of record has must be set."""
        if self._account < 0 or self._account not in (self._cells[DEBIT], self._cells[CREDIT]):
            # Both accounts of a row have the same currency, so a page needs only that of its own account.
            self._id = self._name_in(self._ids, self._cells[DEBIT])
            self._currency, self._account = self._name_in(self._currencies, self._cells[DEBIT]), self._cells[DEBIT]
        self._cells[self._count + STATUS] = status
        variant = 4 * kind + 2 * (self._cells[<int>HOLD_TOTAL] != 0) + (self._cells[<int>VALUE_DATE] != 0)
        return self._put(self._transfer_forms[variant])

    @cython.final
    cdef int _put(self, Form form) except -1:
        cdef Output reply = self._reply
        cdef int at, cell
        for at in range(form.count):
            form.put_literal(reply, at)
            cell = form.cells[at]
            if cell == DEBIT or cell == CREDIT:
                reply.name(self._id_of(self._cells[cell]))
            elif cell == METADATA:
                self._put_row_metadata()
            elif self._is_text[cell]:
                self._read_text(cell)
                reply.text(self._text.start(), self._text.size)
            elif cell == self._count + CURRENCY:
                reply.name(self._currency)
            elif cell == self._count + STATUS:
                reply.name(self._status_names[self._cells[cell]])
            elif cell == VALUE_DATE:
                if self._file is not None:
                    self._file.check(0 <= self._cells[cell] <= DAY_MAX)
                day = <bytes?>self._encode_date(self._cells[cell])
                reply.put(day, len(day))
            else:
                reply.number(self._cells[cell])
        return form.put_literal(reply, form.count)

    @cython.final
    cdef int _put_row_metadata(self) except -1:
        self._read_text(METADATA)
        # The metadata of an audit row is for raftpay itself.
        is_shown = self._text.size and self._id_of(self._cells[DEBIT]) != self._audit_account
        return self._put_metadata(self._text.start(), self._text.size if is_shown else 0)

    @cython.final
    cdef int _put_metadata(self, const char *data, Py_ssize_t size) except -1:
        if not self._reply.try_pairs(data, size):
            pairs = <bytes?>self._encode_metadata(data[:size].decode("utf-8"))
            self._reply.put(pairs, len(pairs))
        return 0
