# Parses a log entry of transfers and transactions without creating Python objects for them. Part of applying.pyx.

cdef struct Transaction:
    # A parsed Transaction of ledger/types.py, whose legs are the events [first, end). Python handles it unless
    # `is_usual` is set. `conditions` is a msgpack array, or empty. `reference` is the text for its note row. A
    # transaction has either legs or `reverses`.
    Extent id, metadata, conditions, reverses, reference, encoded
    Py_ssize_t first, end
    uint64 fingerprint
    bint is_usual


cdef struct Target:
    # A leg of a transaction that is being reversed, and the flag (VOID or REVERSAL) of the transfer that undoes it.
    Slice id
    int flags


cdef struct Condition:
    Extent account_id
    int64 bounds[2]
    bint has_bound[2]
    bint with_holds, is_valid


cdef inline void _read_condition(Parser *parser, Condition *condition) noexcept:
    cdef uint32_t fields = _read_array(parser), side
    cdef uint64 head
    _expect(parser, 1 <= fields <= 4)
    condition.account_id = _read_text(parser)
    condition.is_valid = condition.account_id.size and _is_id_or_empty(parser, condition.account_id)
    for side in range(2):
        head = parser.payload[parser.at] if fields > side + 1 and parser.at < parser.end else 0
        parser.at += head == 0xC0
        condition.has_bound[side] = fields > side + 1 and head != 0xC0
        condition.bounds[side] = _read_number(parser) if condition.has_bound[side] else 0
        # A bound of 2^63 or more does not fit in an int64, so it is left to Python.
        _expect(parser, head != 0xCF or condition.bounds[side] >= 0)
    head = _read_big_endian(parser, 1) if fields > 3 else 0xC2
    _expect(parser, head == 0xC2 or head == 0xC3)
    condition.with_holds = head == 0xC3
    if condition.has_bound[0] == condition.has_bound[1]:
        condition.is_valid &= condition.has_bound[0] and condition.bounds[0] <= condition.bounds[1]


cdef Extent _read_conditions(Parser *parser, bint *are_valid) noexcept:
    cdef uint32_t start = parser.at, count = _read_array(parser)
    cdef Condition condition
    are_valid[0] = count <= CONDITIONS_MAX
    for _ in range(count):
        _read_condition(parser, &condition)
        are_valid[0] &= condition.is_valid
        if parser.is_unsupported:
            break
    return Extent(start, parser.at - start if count else 0)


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
    cdef Parser parser = Parser(payload, txn.conditions.start, txn.conditions.start + txn.conditions.size, False)
    cdef Condition condition
    cdef int side
    cdef char *to = _put_literal(start, "{")
    if txn.conditions.size:
        to = _put_literal(to, '"conditions":[')
        for _ in range(_read_array(&parser)):
            _read_condition(&parser, &condition)
            to = _put_quoted(_put_literal(to, "["), _slice(payload, condition.account_id), c',')
            for side in range(2):
                to = _put_decimal(to, condition.bounds[side]) if condition.has_bound[side] else _put_literal(to, "null")
                to = _put_literal(to, ",")
            to = _put_literal(to, "true],") if condition.with_holds else _put_literal(to, "false],")
        to = _put_literal(to - 1, "],")
    if txn.reverses.size:
        to = _put_quoted(_put_literal(to, '"reverses":'), _slice(payload, txn.reverses), c',')
    to[-1] = c'}'
    return to - start


cdef inline Slice _leg_id(char *to, Slice of, int index) noexcept:
    """Write the default id of a leg: the transaction's id, a slash and the leg's index. It is up to 4 bytes longer."""
    memcpy(to, of.at, of.size)
    return Slice(to, _put_decimal(_put_literal(to + of.size, "/"), index) - to)


cdef inline Extent _read_leg_head(Parser *parser, uint32_t *fields, uint32_t *legs) noexcept:
    """Read a transaction up to its first leg, and return its id."""
    fields[0] = _read_array(parser)
    _expect(parser, 2 <= fields[0] <= 5)
    cdef Extent id_ = _read_text(parser)
    legs[0] = _read_array(parser)
    _expect(parser, _is_id_or_empty(parser, id_) and legs[0] <= LEGS_MAX)
    return id_


def scan_transactions(events):
    """Return the weight and the flags of the legs, for `scan_transactions` in ledger/command_codec.py."""
    cdef Py_buffer view
    PyObject_GetBuffer(events, &view, PyBUF_SIMPLE)
    try:
        return _count_legs(Parser(<const uint8_t *>view.buf, 0, <uint32_t>view.len, view.len > PAYLOAD_BYTES_MAX))
    finally:
        PyBuffer_Release(&view)


cdef tuple _count_legs(Parser parser):
    cdef Event event
    cdef Extent metadata, reverses
    cdef bint are_valid = True
    cdef uint32_t fields, legs
    cdef Py_ssize_t count = 0
    cdef int flags = 0
    for _ in range(_read_array(&parser)):
        _read_leg_head(&parser, &fields, &legs)
        if not parser.is_unsupported:
            for _ in range(legs):
                _read_event(&parser, &event)
                _expect(&parser, event.is_clean)
                flags |= _scanned_flags(&event)
        if fields > 2:
            _read_conditions(&parser, &are_valid)
        metadata = _read_metadata(&parser) if fields > 3 else Extent(0, 0)
        reverses = _read_text(&parser) if fields > 4 else Extent(0, 0)
        _expect(&parser, are_valid and _is_id_or_empty(&parser, reverses) and (legs == 0) != (reverses.size == 0))
        if parser.is_unsupported or (metadata.size and not _is_metadata(parser.payload, metadata)):
            return 0, 0
        count += legs or LEGS_MAX
    return count if parser.at == parser.end and not parser.is_unsupported else 0, flags


def pack_transactions(bytes transactions not None):
    """Strip the legs' empty trailing fields from msgspec's encoding of transactions. None leaves that to Python."""
    cdef Parser parser = Parser(transactions, 0, <uint32_t>len(transactions), len(transactions) > PAYLOAD_BYTES_MAX)
    cdef bytes made = PyBytes_FromStringAndSize(NULL, len(transactions))
    cdef char *to = PyBytes_AS_STRING(made)
    cdef uint32_t fields, legs, size = 0, done = 0
    cdef bint are_valid
    cdef Event event
    for _ in range(_read_array(&parser)):
        _read_leg_head(&parser, &fields, &legs)
        memcpy(to + size, parser.payload + done, parser.at - done)
        size += parser.at - done
        if not parser.is_unsupported:
            for _ in range(legs):
                size += _pack_event(&parser, &event, to + size)
        done = parser.at
        _read_conditions(&parser, &are_valid)
        _read_metadata(&parser)
        _read_text(&parser)
        if parser.is_unsupported or fields != 5:
            return None
    memcpy(to + size, parser.payload + done, parser.end - done)
    return made[: size + parser.end - done]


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
    cdef Extent _last_caller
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
        cdef Parser parser = Parser(self._payload, 1, <uint32_t>size, not 0 < size <= PAYLOAD_BYTES_MAX)
        cdef int64 tag
        cdef uint32_t fields
        if parser.is_unsupported or _read_array(&parser) != 2:
            return False
        self.time = _read_number(&parser)
        # This bound keeps every transfer's time from overflowing, because there are fewer transfers than bytes.
        _expect(&parser, 0 <= self.time <= AMOUNT_MAX - parser.end)
        for _ in range(_read_array(&parser)):
            fields = _read_array(&parser)
            tag = _read_number(&parser)
            size = _read_array(&parser)
            # A transfer takes at least 5 bytes, so a corrupt count cannot cause a large allocation.
            if parser.is_unsupported or not 2 <= fields <= 3 or size > (parser.end - parser.at) // 5:
                return False
            if tag == CREATE_TRANSFERS:
                self._read_transfers(&parser, size)
            elif tag == CREATE_TRANSACTIONS:
                self._read_transactions(&parser, size)
            else:
                return False
            self._size += size
            self.sizes.append(size)
            self.are_transactions.append(tag == CREATE_TRANSACTIONS)
            self._read_caller(&parser, fields > 2)
        if not self._size or parser.at != parser.end or parser.is_unsupported:
            return False
        self._examine()
        return True

    cdef int _read_caller(self, Parser *parser, bint is_named) except -1:
        cdef Extent caller = _read_text(parser) if is_named else Extent(0, 0)
        # Consecutive requests often have the same caller, so the string object is reused.
        if not self._callers or not _is_same(self.slice(caller), self.slice(self._last_caller)):
            self._last_caller = caller
            self._callers.append(self.text(caller))
        else:
            self._callers.append(self._callers[len(self._callers) - 1])
        return 0

    cdef int _read_events(self, Parser *parser, Py_ssize_t size) except -1:
        cdef Py_ssize_t place
        _make_room(self._memory, (self._count + size) * sizeof(Event))
        self._events = <Event *>PyByteArray_AS_STRING(self._memory)
        for place in range(self._count, self._count + size):
            _read_event(parser, &self._events[place])
            if parser.is_unsupported:
                return 0
            if not self._events[place].is_clean:
                # Decode the unusual transfer now, so that any error is raised before half of the command is applied.
                self.decoded(place, place + 1)
        self._count += size
        return 0

    cdef int _read_transfers(self, Parser *parser, Py_ssize_t size) except -1:
        cdef Py_ssize_t place, first = self._count
        self._read_events(parser, size)
        for place in range(first, self._count):
            if self._events[place].metadata.size:
                self._store_metadata(parser, &self._events[place], Extent(0, 0))
        return 0

    cdef int _read_transactions(self, Parser *parser, Py_ssize_t size) except -1:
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
            txn.encoded.start, txn.first = parser.at, self._count
            txn.id = _read_leg_head(parser, &fields, &legs)
            self._read_events(parser, 0 if parser.is_unsupported else legs)
            is_clean, txn.reference = True, Extent(0, 0)
            txn.conditions = _read_conditions(parser, &is_clean) if fields > 2 else Extent(0, 0)
            txn.metadata = _read_metadata(parser) if fields > 3 else Extent(0, 0)
            txn.reverses = _read_text(parser) if fields > 4 else Extent(0, 0)
            _expect(parser, (legs == 0) != (txn.reverses.size == 0))
            if parser.is_unsupported:
                return 0
            txn.end, txn.encoded.size = self._count, parser.at - txn.encoded.start
            is_clean = is_clean and _is_id_or_empty(parser, txn.reverses)
            is_clean = is_clean and (not txn.metadata.size or _is_metadata(parser.payload, txn.metadata))
            if not is_clean:
                self.decoded_transaction(txn)  # Raise any decoding error before the command is applied.
            txn.is_usual = is_clean and txn.id.size != 0
            if txn.is_usual and (txn.conditions.size or txn.reverses.size):
                made = _put_details(self._room(DETAILS_BYTES_MAX), parser.payload, txn)
                txn.reference = self._keep(parser, made)
            self._complete_legs(parser, txn)
            self._transaction_count += 1
        return 0

    cdef int _complete_legs(self, Parser *parser, Transaction *txn) except -1:
        """Give the legs their default ids, links and shared metadata, like `complete_legs` in Python."""
        cdef Event *leg
        cdef Py_ssize_t place
        cdef Extent shared = txn.metadata
        if self._is_outline:
            txn.metadata = Extent(0, 0)
        elif txn.is_usual and shared.size:
            txn.metadata = self._made_metadata(parser, shared, Extent(0, 0))
            txn.is_usual = txn.metadata.size != 0
        for place in range(txn.first, txn.end):
            leg = &self._events[place]
            if not leg.id.size:
                leg.id = self._made_id(parser, _slice(parser.payload, txn.id), place - txn.first)
            txn.is_usual &= leg.value_date == self._events[txn.first].value_date
            if not txn.is_usual or leg.flags & LINKED or leg.id.size > ID_LENGTH_MAX:
                leg.is_usual = False
            elif leg.metadata.size:
                self._store_metadata(parser, leg, shared)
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

    cdef inline Extent _keep(self, Parser *parser, Py_ssize_t size) noexcept:
        """Keep the `size` bytes just written at the address from `_room`, and return their place in the payload."""
        self._made_size += size
        _expect(parser, parser.end + self._made_size <= PAYLOAD_BYTES_MAX)
        return Extent(<uint32_t>(parser.end + self._made_size - size), <uint32_t>size)

    cdef Extent _made_id(self, Parser *parser, Slice of, int index) except *:
        return self._keep(parser, _leg_id(self._room(of.size + 4), of, index).size)

    cdef Extent _made_copy(self, Parser *parser, Slice text) except *:
        cdef char *to = self._room(text.size)
        if text.size:
            memcpy(to, text.at, text.size)
        return self._keep(parser, text.size)

    cdef Extent _made_metadata(self, Parser *parser, Extent shared, Extent own) except *:
        """Generate the stored text of the merged metadata. An empty result means that Python must handle it."""
        return self._keep(parser, _put_metadata(self._room(3 * (shared.size + own.size)), parser.payload, shared, own))

    cdef int _store_metadata(self, Parser *parser, Event *event, Extent shared) except -1:
        if self._is_outline:
            event.metadata = Extent(0, 0)
        elif event.is_usual:
            event.metadata = self._made_metadata(parser, shared, event.metadata)
            event.is_usual = event.metadata.size != 0
        return 0

    cdef int _examine(self) except -1:
        """Hash the ids of all events and validate their form."""
        cdef Event *event
        cdef Py_ssize_t place
        for place in range(self._count):
            event = &self._events[place]
            event.fingerprint = _fingerprint(self.slice(event.id))
            event.debit_fingerprint = _fingerprint(self.slice(event.debit_account))
            event.credit_fingerprint = _fingerprint(self.slice(event.credit_account))
            event.target_fingerprint = _fingerprint(self.slice(event.target_id))
            event.is_usual = event.is_usual and _has_valid_form(event)
            self._id_bytes += event.id.size
            self._reference_bytes += event.reference.size
            self._target_bytes += event.target_id.size
            self._successors += event.flags & (KEEP_REST | ADJUST) != 0
        for place in range(self._transaction_count):
            self._transactions[place].fingerprint = _fingerprint(self.slice(self._transactions[place].id))
            self._id_bytes += self._transactions[place].id.size
        return 0

    cdef TransferCommand undoing(self, Transaction *txn, Target *targets, int count, Slice inherited):
        """Return a command whose one transaction is the reversal `txn`, with a leg for each of the `targets`.

        `inherited` is the metadata for its note row, in case `txn` has none.
        """
        cdef TransferCommand made = TransferCommand.__new__(TransferCommand)
        cdef Parser parser = Parser(NULL, 0, 0, False)
        cdef Extent shared = made._made_copy(&parser, self.slice(txn.metadata))
        cdef Event *leg
        cdef int index
        made._memory, made._transaction_memory = bytearray(count * sizeof(Event)), bytearray(sizeof(Transaction))
        made._events, made._count = <Event *>PyByteArray_AS_STRING(made._memory), count
        made._transactions, made._transaction_count = <Transaction *>PyByteArray_AS_STRING(made._transaction_memory), 1
        made._transactions.id, made._transactions.end = made._made_copy(&parser, self.slice(txn.id)), count
        made._transactions.metadata = shared if shared.size else made._made_copy(&parser, inherited)
        made._transactions.conditions = made._made_copy(&parser, self.slice(txn.conditions))
        made._transactions.reference = made._made_copy(&parser, self.slice(txn.reference))
        for index in range(count):
            leg = &made._events[index]
            leg.id = made._made_id(&parser, self.slice(txn.id), index)
            leg.target_id, leg.metadata = made._made_copy(&parser, targets[index].id), shared
            leg.amount, leg.flags = NO_AMOUNT, targets[index].flags | (LINKED if index + 1 < count else 0)
            leg.debit = leg.credit = leg.likely_debit = leg.likely_credit = UNNAMED
            leg.is_clean = leg.is_usual = leg.id.size <= ID_LENGTH_MAX
        made._set_payload(PyByteArray_AS_STRING(made._made)[: made._made_size])
        made._examine()
        return made

    cdef inline Slice slice(self, Extent text) noexcept:
        if text.start + <Py_ssize_t>text.size > self._payload_size:
            return Slice(PyByteArray_AS_STRING(self._made) + (text.start - self._payload_size), text.size)
        return _slice(self._payload_start, text)

    cdef int _set_payload(self, bytes payload) except -1:
        self._payload, self._payload_start, self._payload_size = payload, payload, len(payload)
        return 0

    cdef str text(self, Extent text):
        return self.slice(text).at[: text.size].decode()

    cdef list decoded(self, Py_ssize_t first, Py_ssize_t end):
        """Decode the events [first, end), which belong to one request, into Python Transfer objects."""
        cdef Extent last = self._events[end - 1].encoded
        head = b"\xdd" + int(end - first).to_bytes(4, "big")
        return self._decode(head + self._payload[self._events[first].encoded.start : last.start + last.size])

    cdef object decoded_transaction(self, Transaction *txn):
        return self._decode_transaction(self._payload[txn.encoded.start : txn.encoded.start + txn.encoded.size])


cdef inline int _make_room(bytearray memory, Py_ssize_t size) except -1:
    if size > PyByteArray_GET_SIZE(memory):
        PyByteArray_Resize(memory, size + PyByteArray_GET_SIZE(memory) // 2)
    return 0
