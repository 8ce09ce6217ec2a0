# Parses a log entry of transfers and transactions without creating Python objects for them. Part of applying.pyx.

cdef struct Transaction:
    # A parsed Transaction of ledger/types.py, whose legs are the events [first, end). Python handles it unless
    # `is_usual` is set. `conditions` is a msgpack array, or empty. `reference` is the text for its note row. A
    # transaction has either legs or `reverses`.
    Text id, metadata, conditions, reverses, reference, encoded
    Py_ssize_t first, end
    uint64 fingerprint
    bint is_usual


cdef struct Target:
    # A leg of a transaction that is being reversed, and the flag (VOID or REVERSAL) of the transfer that undoes it.
    Span id
    int flags


cdef struct Condition:
    Text account_id
    int64 bounds[2]
    bint has_bound[2]
    bint with_holds, is_valid


cdef inline void _read_condition(Log *log, Condition *condition) noexcept:
    cdef uint32_t fields = _read_array(log), side
    cdef uint64 head
    _expect(log, 1 <= fields <= 4)
    condition.account_id = _read_text(log)
    condition.is_valid = condition.account_id.size and _is_id_or_empty(log, condition.account_id)
    for side in range(2):
        head = log.payload[log.at] if fields > side + 1 and log.at < log.end else 0
        log.at += head == 0xC0
        condition.has_bound[side] = fields > side + 1 and head != 0xC0
        condition.bounds[side] = _read_number(log) if condition.has_bound[side] else 0
        # A bound of 2^63 or more does not fit in an int64, so it is left to Python.
        _expect(log, head != 0xCF or condition.bounds[side] >= 0)
    head = _read_big_endian(log, 1) if fields > 3 else 0xC2
    _expect(log, head == 0xC2 or head == 0xC3)
    condition.with_holds = head == 0xC3
    if condition.has_bound[0] == condition.has_bound[1]:
        condition.is_valid &= condition.has_bound[0] and condition.bounds[0] <= condition.bounds[1]


cdef Text _read_conditions(Log *log, bint *are_valid) noexcept:
    cdef uint32_t start = log.at, count = _read_array(log)
    cdef Condition condition
    are_valid[0] = count <= CONDITIONS_MAX
    for _ in range(count):
        _read_condition(log, &condition)
        are_valid[0] &= condition.is_valid
        if log.is_unsupported:
            break
    return Text(start, log.at - start if count else 0)


cdef inline char *_put_literal(char *to, const char *text) noexcept:
    memcpy(to, text, strlen(text))
    return to + strlen(text)


cdef inline char *_put_decimal(char *to, int64 number) noexcept:
    cdef uint64 rest = -<uint64>number if number < 0 else <uint64>number
    cdef char digits[20]
    cdef int first = 20
    while rest or first == 20:
        first -= 1
        digits[first] = <char>(c'0' + rest % 10)
        rest //= 10
    if number < 0:
        to = _put_literal(to, "-")
    memcpy(to, digits + first, 20 - first)
    return to + 20 - first


cdef Py_ssize_t _put_details(char *start, const uint8_t *payload, Transaction *txn) noexcept:
    """Write the valid `conditions` and `reverses` of a transaction, which must have one of them, like
    `encode_note_details`. Return the size, at most DETAILS_BYTES_MAX."""
    cdef Log log = Log(payload, txn.conditions.start, txn.conditions.start + txn.conditions.size, False)
    cdef Condition condition
    cdef int side
    cdef char *to = _put_literal(start, "{")
    if txn.conditions.size:
        to = _put_literal(to, '"conditions":[')
        for _ in range(_read_array(&log)):
            _read_condition(&log, &condition)
            to = _put_quoted(_put_literal(to, "["), _span(payload, condition.account_id), c',')
            for side in range(2):
                to = _put_decimal(to, condition.bounds[side]) if condition.has_bound[side] else _put_literal(to, "null")
                to = _put_literal(to, ",")
            to = _put_literal(to, "true],") if condition.with_holds else _put_literal(to, "false],")
        to = _put_literal(to - 1, "],")
    if txn.reverses.size:
        to = _put_quoted(_put_literal(to, '"reverses":'), _span(payload, txn.reverses), c',')
    to[-1] = c'}'
    return to - start


cdef inline Span _leg_id(char *to, Span of, int index) noexcept:
    """Write the default id of a leg: the transaction's id, a slash and the leg's index. It is up to 4 bytes longer."""
    memcpy(to, of.at, of.size)
    return Span(to, _put_decimal(_put_literal(to + of.size, "/"), index) - to)


cdef inline Text _read_leg_head(Log *log, uint32_t *fields, uint32_t *legs) noexcept:
    """Read a transaction up to its first leg, and return its id."""
    fields[0] = _read_array(log)
    _expect(log, 2 <= fields[0] <= 5)
    cdef Text id_ = _read_text(log)
    legs[0] = _read_array(log)
    _expect(log, _is_id_or_empty(log, id_) and legs[0] <= LEGS_MAX)
    return id_


def scan_transactions(events):
    """Return the weight and the flags of the legs, for `scan_transactions` in ledger/command_codec.py."""
    cdef Py_buffer view
    PyObject_GetBuffer(events, &view, PyBUF_SIMPLE)
    try:
        return _count_legs(Log(<const uint8_t *>view.buf, 0, <uint32_t>view.len, view.len > PAYLOAD_BYTES_MAX))
    finally:
        PyBuffer_Release(&view)


cdef tuple _count_legs(Log log):
    cdef Event event
    cdef Text metadata, reverses
    cdef bint are_valid = True
    cdef uint32_t fields, legs
    cdef Py_ssize_t count = 0
    cdef int flags = 0
    for _ in range(_read_array(&log)):
        _read_leg_head(&log, &fields, &legs)
        for _ in range(0 if log.is_unsupported else legs):
            _read_event(&log, &event)
            _expect(&log, event.is_clean)
            flags |= _scanned_flags(&event)
        if fields > 2:
            _read_conditions(&log, &are_valid)
        metadata = _read_metadata(&log) if fields > 3 else Text(0, 0)
        reverses = _read_text(&log) if fields > 4 else Text(0, 0)
        _expect(&log, are_valid and _is_id_or_empty(&log, reverses) and (legs == 0) != (reverses.size == 0))
        if log.is_unsupported or (metadata.size and not _is_metadata(log.payload, metadata)):
            return 0, 0
        count += legs or LEGS_MAX
    return count if log.at == log.end and not log.is_unsupported else 0, flags


def pack_transactions(bytes transactions not None):
    """Strip the legs' empty trailing fields from msgspec's encoding of transactions. None leaves that to Python."""
    cdef Log log = Log(transactions, 0, <uint32_t>len(transactions), len(transactions) > PAYLOAD_BYTES_MAX)
    cdef bytes made = PyBytes_FromStringAndSize(NULL, len(transactions))
    cdef char *to = PyBytes_AS_STRING(made)
    cdef uint32_t fields, legs, size = 0, done = 0
    cdef bint are_valid
    cdef Event event
    for _ in range(_read_array(&log)):
        _read_leg_head(&log, &fields, &legs)
        memcpy(to + size, log.payload + done, log.at - done)
        size += log.at - done
        for _ in range(0 if log.is_unsupported else legs):
            size += _pack_event(&log, &event, to + size)
        done = log.at
        _read_conditions(&log, &are_valid)
        _read_metadata(&log)
        _read_text(&log)
        if log.is_unsupported or fields != 5:
            return None
    memcpy(to + size, log.payload + done, log.end - done)
    return made[: size + log.end - done]


@cython.final
cdef class TransferCommand:
    """A parsed log entry that holds only transfers and transactions.

    For each request, `sizes` has its number of events, `are_transactions` its kind, and `_callers` its sender.
    `_events` holds all transfers and legs.

    `_payload` is the log entry. The first `_made_size` bytes of `_made` are the texts generated from it: leg ids,
    metadata and the references of notes. Their places are counted from the end of the entry on.
    With `_is_outline`, metadata is left out, so the command tells what it names but cannot be applied.

    `_id_bytes`, `_reference_bytes` and `_target_bytes` are the total sizes of those fields, and `_successors` is how
    many extra rows the events may add. They are used to reserve memory.
    """

    cdef readonly int64 time
    cdef readonly list sizes, are_transactions
    cdef list _callers
    cdef Text _last_caller
    cdef bint _is_outline
    cdef bytes _payload
    cdef const uint8_t *_payload_start
    cdef Py_ssize_t _payload_size
    cdef object _decode, _decode_transaction
    cdef bytearray _memory, _transaction_memory, _made
    cdef Event *_events
    cdef Transaction *_transactions
    cdef Py_ssize_t _size, _count, _transaction_count, _made_size
    cdef Py_ssize_t _id_bytes, _reference_bytes, _target_bytes, _successors

    def __len__(self):
        return self._size

    @classmethod
    def read(cls, bytes payload not None, decode, decode_transaction, bint is_outline):
        """Parse a log entry. Return None if it is corrupt or holds any other kind of request.

        `decode` and `decode_transaction` turn msgpack into Python objects, for the events that Python must handle.
        """
        cdef TransferCommand command = TransferCommand.__new__(TransferCommand)
        command._set_payload(payload)
        command._decode, command._decode_transaction = decode, decode_transaction
        command.sizes, command.are_transactions, command._callers, command._memory = [], [], [], bytearray()
        command._is_outline = is_outline
        try:
            return command if command._read() else None
        except ValueError:
            return None

    cdef bint _read(self) except -1:
        cdef Py_ssize_t size = len(self._payload)
        cdef Log log = Log(self._payload, 1, <uint32_t>size, not 0 < size <= PAYLOAD_BYTES_MAX)
        cdef int64 tag
        cdef uint32_t fields
        if log.is_unsupported or _read_array(&log) != 2:
            return False
        self.time = _read_number(&log)
        # This bound keeps every transfer's time from overflowing, because there are fewer transfers than bytes.
        _expect(&log, 0 <= self.time <= AMOUNT_MAX - log.end)
        for _ in range(_read_array(&log)):
            fields = _read_array(&log)
            tag = _read_number(&log)
            size = _read_array(&log)
            # A transfer takes at least 5 bytes, so a corrupt count cannot cause a large allocation.
            if log.is_unsupported or not 2 <= fields <= 3 or size > (log.end - log.at) // 5:
                return False
            if tag == CREATE_TRANSFERS:
                self._read_transfers(&log, size)
            elif tag == CREATE_TRANSACTIONS:
                self._read_transactions(&log, size)
            else:
                return False
            self._size += size
            self.sizes.append(size)
            self.are_transactions.append(tag == CREATE_TRANSACTIONS)
            self._read_caller(&log, fields > 2)
        if not self._size or log.at != log.end or log.is_unsupported:
            return False
        self._examine()
        return True

    cdef int _read_caller(self, Log *log, bint is_named) except -1:
        cdef Text caller = _read_text(log) if is_named else Text(0, 0)
        # Consecutive requests often have the same caller, so the string object is reused.
        if not self._callers or not _is_same(self.span(caller), self.span(self._last_caller)):
            self._last_caller = caller
            self._callers.append(self.text(caller))
        else:
            self._callers.append(self._callers[len(self._callers) - 1])
        return 0

    cdef int _read_events(self, Log *log, Py_ssize_t size) except -1:
        cdef Py_ssize_t place
        _make_room(self._memory, (self._count + size) * sizeof(Event))
        self._events = <Event *>PyByteArray_AS_STRING(self._memory)
        for place in range(self._count, self._count + size):
            _read_event(log, &self._events[place])
            if log.is_unsupported:
                return 0
            if not self._events[place].is_clean:
                # Decode the unusual transfer now, so that any error is raised before half of the command is applied.
                self.decoded(place, place + 1)
        self._count += size
        return 0

    cdef int _read_transfers(self, Log *log, Py_ssize_t size) except -1:
        cdef Py_ssize_t place, first = self._count
        self._read_events(log, size)
        for place in range(first, self._count):
            if self._events[place].metadata.size:
                self._store_metadata(log, &self._events[place], Text(0, 0))
        return 0

    cdef int _read_transactions(self, Log *log, Py_ssize_t size) except -1:
        cdef Transaction *txn
        cdef uint32_t fields, legs
        cdef Py_ssize_t made
        cdef bint is_clean
        if self._transaction_memory is None:
            self._transaction_memory = bytearray()
        _make_room(self._transaction_memory, (self._transaction_count + size) * sizeof(Transaction))
        self._transactions = <Transaction *>PyByteArray_AS_STRING(self._transaction_memory)
        for _ in range(size):
            txn = &self._transactions[self._transaction_count]
            txn.encoded.start, txn.first = log.at, self._count
            txn.id = _read_leg_head(log, &fields, &legs)
            self._read_events(log, 0 if log.is_unsupported else legs)
            is_clean, txn.reference = True, Text(0, 0)
            txn.conditions = _read_conditions(log, &is_clean) if fields > 2 else Text(0, 0)
            txn.metadata = _read_metadata(log) if fields > 3 else Text(0, 0)
            txn.reverses = _read_text(log) if fields > 4 else Text(0, 0)
            _expect(log, (legs == 0) != (txn.reverses.size == 0))
            if log.is_unsupported:
                return 0
            txn.end, txn.encoded.size = self._count, log.at - txn.encoded.start
            is_clean = is_clean and _is_id_or_empty(log, txn.reverses)
            is_clean = is_clean and (not txn.metadata.size or _is_metadata(log.payload, txn.metadata))
            if not is_clean:
                self.decoded_transaction(txn)  # Raise any decoding error before the command is applied.
            txn.is_usual = is_clean and txn.id.size != 0
            if txn.is_usual and (txn.conditions.size or txn.reverses.size):
                made = _put_details(self._room(DETAILS_BYTES_MAX), log.payload, txn)
                txn.reference = self._keep(log, made)
            self._complete_legs(log, txn)
            self._transaction_count += 1
        return 0

    cdef int _complete_legs(self, Log *log, Transaction *txn) except -1:
        """Give the legs their default ids, links and shared metadata, like `complete_legs` in Python."""
        cdef Event *leg
        cdef Py_ssize_t place
        cdef Text shared = txn.metadata
        if self._is_outline:
            txn.metadata = Text(0, 0)
        elif txn.is_usual and shared.size:
            txn.metadata = self._made_metadata(log, shared, Text(0, 0))
            txn.is_usual = txn.metadata.size != 0
        for place in range(txn.first, txn.end):
            leg = &self._events[place]
            if not leg.id.size:
                leg.id = self._made_id(log, _span(log.payload, txn.id), place - txn.first)
            txn.is_usual &= leg.value_date == self._events[txn.first].value_date
            if not txn.is_usual or leg.flags & LINKED or leg.id.size > ID_LENGTH_MAX:
                leg.is_usual = False
            elif leg.metadata.size:
                self._store_metadata(log, leg, shared)
            else:
                leg.metadata = txn.metadata
            leg.flags |= LINKED if place + 1 < txn.end else 0
        return 0

    # Generating texts while the entry is parsed.

    cdef inline char *_room(self, Py_ssize_t size) except NULL:
        if self._made is None:
            self._made = bytearray()
        _make_room(self._made, self._made_size + size)
        return PyByteArray_AS_STRING(self._made) + self._made_size

    cdef inline Text _keep(self, Log *log, Py_ssize_t size) noexcept:
        """Keep the `size` bytes just written at the address from `_room`, and return their place in the payload."""
        self._made_size += size
        _expect(log, log.end + self._made_size <= PAYLOAD_BYTES_MAX)
        return Text(<uint32_t>(log.end + self._made_size - size), <uint32_t>size)

    cdef Text _made_id(self, Log *log, Span of, int index) except *:
        return self._keep(log, _leg_id(self._room(of.size + 4), of, index).size)

    cdef Text _made_copy(self, Log *log, Span text) except *:
        cdef char *to = self._room(text.size)
        if text.size:
            memcpy(to, text.at, text.size)
        return self._keep(log, text.size)

    cdef Text _made_metadata(self, Log *log, Text shared, Text own) except *:
        """Generate the stored text of the merged metadata. An empty result means that Python must handle it."""
        return self._keep(log, _put_metadata(self._room(3 * (shared.size + own.size)), log.payload, shared, own))

    cdef int _store_metadata(self, Log *log, Event *event, Text shared) except -1:
        if self._is_outline:
            event.metadata = Text(0, 0)
        elif event.is_usual:
            event.metadata = self._made_metadata(log, shared, event.metadata)
            event.is_usual = event.metadata.size != 0
        return 0

    cdef int _examine(self) except -1:
        """Hash the ids of all events and validate their form."""
        cdef Event *event
        cdef Py_ssize_t place
        for place in range(self._count):
            event = &self._events[place]
            event.fingerprint = _fingerprint(self.span(event.id))
            event.debit_fingerprint = _fingerprint(self.span(event.debit_account))
            event.credit_fingerprint = _fingerprint(self.span(event.credit_account))
            event.target_fingerprint = _fingerprint(self.span(event.target_id))
            event.is_usual = event.is_usual and _has_valid_form(event)
            self._id_bytes += event.id.size
            self._reference_bytes += event.reference.size
            self._target_bytes += event.target_id.size
            self._successors += event.flags & (KEEP_REST | ADJUST) != 0
        for place in range(self._transaction_count):
            self._transactions[place].fingerprint = _fingerprint(self.span(self._transactions[place].id))
            self._id_bytes += self._transactions[place].id.size
        return 0

    cdef TransferCommand undoing(self, Transaction *txn, Target *targets, int count, Span inherited):
        """Return a command whose one transaction is the reversal `txn`, with a leg for each of the `targets`.

        `inherited` is the metadata for its note row, in case `txn` has none.
        """
        cdef TransferCommand made = TransferCommand.__new__(TransferCommand)
        cdef Log log = Log(NULL, 0, 0, False)
        cdef Text shared = made._made_copy(&log, self.span(txn.metadata))
        cdef Event *leg
        cdef int index
        made._memory, made._transaction_memory = bytearray(count * sizeof(Event)), bytearray(sizeof(Transaction))
        made._events, made._count = <Event *>PyByteArray_AS_STRING(made._memory), count
        made._transactions, made._transaction_count = <Transaction *>PyByteArray_AS_STRING(made._transaction_memory), 1
        made._transactions.id, made._transactions.end = made._made_copy(&log, self.span(txn.id)), count
        made._transactions.metadata = shared if shared.size else made._made_copy(&log, inherited)
        made._transactions.conditions = made._made_copy(&log, self.span(txn.conditions))
        made._transactions.reference = made._made_copy(&log, self.span(txn.reference))
        for index in range(count):
            leg = &made._events[index]
            leg.id = made._made_id(&log, self.span(txn.id), index)
            leg.target_id, leg.metadata = made._made_copy(&log, targets[index].id), shared
            leg.amount, leg.flags = NO_AMOUNT, targets[index].flags | (LINKED if index + 1 < count else 0)
            leg.debit = leg.credit = leg.likely_debit = leg.likely_credit = UNNAMED
            leg.is_clean = leg.is_usual = leg.id.size <= ID_LENGTH_MAX
        made._set_payload(PyByteArray_AS_STRING(made._made)[: made._made_size])
        made._examine()
        return made

    cdef inline Span span(self, Text text) noexcept:
        if text.start + <Py_ssize_t>text.size > self._payload_size:
            return Span(PyByteArray_AS_STRING(self._made) + (text.start - self._payload_size), text.size)
        return _span(self._payload_start, text)

    cdef int _set_payload(self, bytes payload) except -1:
        self._payload, self._payload_start, self._payload_size = payload, payload, len(payload)
        return 0

    cdef str text(self, Text text):
        return self.span(text).at[: text.size].decode()

    cdef list decoded(self, Py_ssize_t first, Py_ssize_t end):
        """Decode the events [first, end), which belong to one request, into Python Transfer objects."""
        cdef Text last = self._events[end - 1].encoded
        head = b"\xdd" + int(end - first).to_bytes(4, "big")
        return self._decode(head + self._payload[self._events[first].encoded.start : last.start + last.size])

    cdef object decoded_transaction(self, Transaction *txn):
        return self._decode_transaction(self._payload[txn.encoded.start : txn.encoded.start + txn.encoded.size])


cdef inline int _make_room(bytearray memory, Py_ssize_t size) except -1:
    if size > PyByteArray_GET_SIZE(memory):
        PyByteArray_Resize(memory, size + PyByteArray_GET_SIZE(memory) // 2)
    return 0
