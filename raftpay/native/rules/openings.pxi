# Opens accounts by the rules of ledger/rules/accounts.py. Every refusal is left to Python. Part of applying.pyx.

# An account with any other flag is left to Python.
cdef enum:
    ACCOUNT_FLAGS = LINKED | LIMITS | OPENED_IMPORTED | OPENED_CLOSED


cdef struct Opening:
    # A parsed Account of ledger/types.py. `metadata` is a msgpack map, or empty.
    Extent id, currency, reference, metadata
    int64 code, flags, overdraft_limit, timestamp


cdef inline void _read_opening(Parser *parser, Opening *event) noexcept:
    """Parse one account. Its fields are in the order of ledger/types.py, and the last ones may be missing."""
    cdef uint32_t fields = _read_array(parser)
    _expect(parser, 2 <= fields <= 8)
    event.id = _read_text(parser)
    event.currency = _read_text(parser)
    event.code = _read_number(parser) if fields > 2 else 0
    event.flags = _read_number(parser) if fields > 3 else 0
    event.reference = _read_text(parser) if fields > 4 else Extent(0, 0)
    event.overdraft_limit = _read_number(parser) if fields > 5 else 0
    event.timestamp = _read_number(parser) if fields > 6 else 0
    event.metadata = _read_metadata(parser) if fields > 7 else Extent(0, 0)


cdef inline bint _is_currency(Slice text) noexcept:
    cdef Py_ssize_t place
    cdef char letter
    for place in range(text.size):
        letter = text.at[place]
        if not (c'A' <= letter <= c'Z' or c'0' <= letter <= c'9' or letter in b"._-"):
            return False
    return 0 < text.size <= CURRENCY_LENGTH_MAX


cdef inline bint _is_valid_opening(Parser *parser, Opening *event) except -1:
    """Return whether the account passes all checks that need neither the ledger nor the time."""
    return (
        not parser.is_unsupported
        and not event.flags & ~<int64>ACCOUNT_FLAGS
        and event.flags & LIMITS != LIMITS
        and event.id.size != 0
        and _is_id_or_empty(parser, event.id)
        and _is_currency(_slice(parser.payload, event.currency))
        and 0 <= event.code <= CODE_MAX
        and _is_text(_slice(parser.payload, event.reference), REFERENCE_LENGTH_MAX)
        and (event.overdraft_limit == 0 or (event.overdraft_limit > 0 and event.flags & LIMITS_DEBITS != 0))
        and (not event.metadata.size or _is_metadata(parser.payload, event.metadata))
    )


def scan_accounts(events):
    """Return the count and the flags of encoded accounts, for `scan_accounts` in ledger/command_codec.py."""
    cdef Py_buffer view
    PyObject_GetBuffer(events, &view, PyBUF_SIMPLE)
    try:
        return _scan_openings(Parser(<const uint8_t *>view.buf, 0, <uint32_t>view.len, view.len > PAYLOAD_BYTES_MAX))
    finally:
        PyBuffer_Release(&view)


cdef tuple _scan_openings(Parser parser):
    cdef Opening event
    cdef uint32_t start, count = _read_array(&parser)
    cdef int64 flags = 0
    for _ in range(count):
        start = parser.at
        _read_opening(&parser, &event)
        if not _is_valid_opening(&parser, &event) or event.timestamp < 0 or parser.at - start > METADATA_BYTES_MAX:
            return 0, 0
        flags |= event.flags | (HAS_METADATA if event.metadata.size else 0)
    return count if parser.at == parser.end else 0, flags


@cython.final
cdef class AccountBatch:
    """Adds the accounts of one request to the table `accounts`, like Accounts.add.

    `events` is a msgpack array of the request's accounts, and `time` is that of the first one. `_parser` stands before
    the event with the index `_next`. `_currency` is the number of the last currency, or -1.
    """

    cdef object _accounts
    cdef bytes _events
    cdef Parser _parser
    cdef Py_ssize_t _count, _next
    cdef int64 _time, _first_row
    cdef bint _is_import
    cdef int32_t _caller, _currency
    cdef uint32_t _stamp
    cdef Names _names
    cdef InternedTexts _currencies, _callers
    cdef TextColumn _references, _metadata
    cdef array _codes, _flags, _guards, _limits, _created_at, _first_rows, _stamps
    cdef tuple _balances

    def __init__(self, accounts, bytes events not None, int64 time, caller, int64 first_row, bint is_import):
        self._accounts, self._events = accounts, events
        self._time, self._first_row, self._is_import = time, first_row, is_import
        self._parser = Parser(events, 0, <uint32_t>len(events), len(events) > PAYLOAD_BYTES_MAX)
        self._count = _read_array(&self._parser)
        self._names, self._currencies, self._callers = accounts.rows, accounts.currencies, accounts.callers
        self._codes, self._flags, self._guards = accounts.codes, accounts.flags, accounts.guards
        self._limits, self._created_at, self._first_rows = accounts.limits, accounts.created_at, accounts.first_rows
        self._stamps, self._stamp, self._balances = accounts.stamps, accounts.view_number, accounts.balance_columns()
        self._caller, self._currency = self._callers.intern(caller), -1
        self._references, self._metadata = TextColumn(), TextColumn()

    def open(self, Py_ssize_t first):
        """Add the accounts from the index `first` on, up to the first that Python must decide, and return its index.

        This ignores linked chains and closed periods. `first` must be greater than the result of the previous call.
        """
        cdef Opening event
        cdef Py_ssize_t place = first, before = Py_SIZE(self._codes)
        assert self._next <= first
        while self._next < self._count and not self._parser.is_unsupported:
            _read_opening(&self._parser, &event)
            self._next += 1
            if self._next > first:
                if not (_is_valid_opening(&self._parser, &event) and self._try_add(&event, self._time + place)):
                    break
                place += 1
        if place > first:
            for column in self._balances:
                memset(_grow(<array?>column, place - first), 0, (place - first) * sizeof(int64))
            self._accounts.details.extend(self._references, self._metadata)
            self._references, self._metadata = TextColumn(), TextColumn()
            self._accounts.note_grown(before)
        return place

    cdef inline bint _is_in_time(self, Opening *event, int64 time) noexcept:
        cdef Py_ssize_t count = Py_SIZE(self._created_at)
        if not self._is_import:
            return not event.timestamp and not event.flags & OPENED_IMPORTED
        if count and event.timestamp <= self._created_at.data.as_longlongs[count - 1]:
            return False
        return event.flags & OPENED_IMPORTED != 0 and 0 < event.timestamp < time

    cdef bint _try_add(self, Opening *event, int64 time) except -1:
        """Add a valid account, except for its balances. Return False, with nothing changed, if Python must decide."""
        cdef const uint8_t *payload = self._parser.payload
        cdef Slice id_ = _slice(payload, event.id), currency = _slice(payload, event.currency)
        cdef uint64 fingerprint = _fingerprint(id_)
        cdef Py_ssize_t size = 0
        cdef TextColumn metadata = self._metadata
        cdef char *end
        prefetch(self._names.slot(fingerprint))
        if event.metadata.size:
            # The text is written straight to its place in the column, while the slot of the id is being loaded.
            metadata.reserve(0, 3 * <Py_ssize_t>event.metadata.size)
            end = PyByteArray_AS_STRING(metadata._data) + metadata._size
            size = _put_metadata(end, payload, Extent(0, 0), event.metadata)
            if not size:
                return False
        if not self._is_in_time(event, time) or self._names.row_of(fingerprint, id_) != UNKNOWN:
            return False
        metadata._size += size
        _append[int64](metadata._ends, metadata._size)
        self._references.add(_slice(payload, event.reference))
        self._names._texts.add(id_)
        self._names.put(fingerprint, <int32_t>Py_SIZE(self._codes))
        if self._currency < 0 or not _is_same(self._currencies._encoded.slice(self._currency), currency):
            self._currency = self._currencies.intern(currency.at[: currency.size].decode())
        _append[int32_t](self._currencies._numbers, self._currency)
        _append[int32_t](self._callers._numbers, self._caller)
        _append[uint16_t](self._codes, <uint16_t>event.code)
        _append[uint16_t](self._flags, <uint16_t>event.flags)
        _append[uint8_t](self._guards, <uint8_t>(event.flags & LIMITS | (CLOSED if event.flags & OPENED_CLOSED else 0)))
        _append[int64](self._limits, event.overdraft_limit)
        _append[int64](self._created_at, event.timestamp if self._is_import else time)
        _append[int64](self._first_rows, self._first_row)
        _append[int32_t](self._stamps, <int32_t>self._stamp)
        return True
