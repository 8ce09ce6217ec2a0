# Parses transfers from msgpack without creating a Python object for each. Part of applying.pyx.

cdef struct Extent:
    uint32_t start, size  # These locate the text in the log entry's payload.


cdef struct Event:
    # A parsed Transfer of ledger/types.py. Unless `is_clean` is set, only `encoded` and the flags are valid.
    Extent id, debit_account, credit_account, reference, currency, target_id
    Extent metadata  # This is a msgpack map until TransferCommand replaces it by the stored JSON text. It may be empty.
    int64 amount, timeout_s  # An amount of None is stored as NO_AMOUNT.
    uint16_t code, flags, value_date  # The value date is in days since 1970-01-01, or 0.
    # `is_clean` means that every field is within its limits, so that msgspec would decode the transfer too. `is_usual`
    # means that the transfer also passes all checks of form and is not an import.
    uint8_t is_clean, is_usual
    Extent encoded
    uint64 fingerprint, debit_fingerprint, credit_fingerprint, target_fingerprint
    int32_t debit, credit  # These are account numbers, or UNKNOWN or UNNAMED.
    int32_t likely_debit, likely_credit  # These guesses, which may come from the target, are only for prefetching.


cdef struct Parser:
    const uint8_t *payload
    uint32_t at, end
    bint is_unsupported  # This is set when the parser meets something that only msgspec can decode.


cdef inline Slice _slice(const uint8_t *payload, Extent text) noexcept:
    return Slice(<const char *>payload + text.start, text.size)


cdef inline void _expect(Parser *parser, bint is_understood) noexcept:
    if not is_understood:
        parser.is_unsupported = True


cdef inline uint64 _read_big_endian(Parser *parser, uint32_t size) noexcept:
    cdef uint64 number = 0
    if parser.end - parser.at < size:
        parser.is_unsupported = True
        return 0
    for _ in range(size):
        number = number << 8 | parser.payload[parser.at]
        parser.at += 1
    return number


cdef inline int64 _read_number(Parser *parser) noexcept:
    """Read a msgpack integer. Numbers of 2^63 and above come out negative, with the same bits."""
    cdef uint64 head = _read_big_endian(parser, 1), sign
    if head < 0x80 or head >= 0xE0:
        return <int8_t>head
    if 0xCC <= head <= 0xCF:
        return <int64>_read_big_endian(parser, 1 << (head - 0xCC))
    if 0xD0 <= head <= 0xD3:
        sign = 1ULL << ((8 << (head - 0xD0)) - 1)
        return <int64>((_read_big_endian(parser, 1 << (head - 0xD0)) ^ sign) - sign)
    parser.is_unsupported = True
    return 0


cdef inline uint32_t _read_array(Parser *parser) noexcept:
    """Read a msgpack array header, and return the number of elements."""
    cdef uint64 head = _read_big_endian(parser, 1)
    if head & 0xF0 == 0x90:
        return head & 0x0F
    if head == 0xDC or head == 0xDD:
        return <uint32_t>_read_big_endian(parser, 2 if head == 0xDC else 4)
    parser.is_unsupported = True
    return 0


cdef inline Extent _read_text(Parser *parser) noexcept:
    cdef uint64 size = _read_big_endian(parser, 1)
    if size & 0xE0 == 0xA0:
        size &= 0x1F
    elif 0xD9 <= size <= 0xDB:
        size = _read_big_endian(parser, 1 << (size - 0xD9))
    else:
        parser.is_unsupported = True
    if parser.is_unsupported or parser.end - parser.at < size:
        parser.is_unsupported = True
        return Extent(0, 0)
    parser.at += <uint32_t>size
    return Extent(parser.at - <uint32_t>size, <uint32_t>size)


cdef inline bint _is_printable(const char *text, Py_ssize_t size) noexcept:
    """Return whether every byte is in the range 0x21-0x7e, which is printable ASCII without the space."""
    cdef uint64 word, wrong = 0, ones = 0x0101010101010101ULL
    cdef Py_ssize_t place
    if size < 8:
        for place in range(size):
            wrong |= not 0x21 <= text[place] <= 0x7E
        return not wrong
    # Check eight bytes at a time. A byte's top bit ends up set if the byte is 0x7f or above, or below 0x21.
    for place in range(0, size, 8):
        memcpy(&word, text + min(place, size - 8), 8)
        wrong |= word | (word + ones) | (word - 0x21 * ones)
    return not wrong & 0x80 * ones


cdef inline bint _is_id_or_empty(Parser *parser, Extent text) noexcept:
    """Return whether the text is empty or a valid id, as `is_id` in ledger/fields.py defines it."""
    return text.size <= ID_LENGTH_MAX and _is_printable(<const char *>parser.payload + text.start, text.size)


# The states of a check of UTF-8, which say how many bytes the current character lacks, or which byte began it. Each is
# the position of six bits in an entry of _NEXT_STATES, and those bits are the state that follows it after that byte.
cdef enum:
    UTF8_INVALID = 0
    UTF8_COMPLETE = 6
    UTF8_LACKS_ONE = 12
    UTF8_LACKS_TWO = 18
    UTF8_LACKS_THREE = 24
    UTF8_AFTER_E0 = 30
    UTF8_AFTER_ED = 36
    UTF8_AFTER_F0 = 42
    UTF8_AFTER_F4 = 48

cdef uint64 _NEXT_STATES[256]


cdef void _allow(int state, int first, int last, uint64 following) noexcept:
    cdef int byte
    for byte in range(first, last + 1):
        _NEXT_STATES[byte] |= following << state


# These are the well-formed sequences of RFC 3629, without overlong forms, surrogates, and numbers above U+10FFFF.
_allow(UTF8_COMPLETE, 0x00, 0x7F, UTF8_COMPLETE)
_allow(UTF8_COMPLETE, 0xC2, 0xDF, UTF8_LACKS_ONE)
_allow(UTF8_COMPLETE, 0xE0, 0xE0, UTF8_AFTER_E0)
_allow(UTF8_COMPLETE, 0xE1, 0xEC, UTF8_LACKS_TWO)
_allow(UTF8_COMPLETE, 0xED, 0xED, UTF8_AFTER_ED)
_allow(UTF8_COMPLETE, 0xEE, 0xEF, UTF8_LACKS_TWO)
_allow(UTF8_COMPLETE, 0xF0, 0xF0, UTF8_AFTER_F0)
_allow(UTF8_COMPLETE, 0xF1, 0xF3, UTF8_LACKS_THREE)
_allow(UTF8_COMPLETE, 0xF4, 0xF4, UTF8_AFTER_F4)
_allow(UTF8_LACKS_ONE, 0x80, 0xBF, UTF8_COMPLETE)
_allow(UTF8_LACKS_TWO, 0x80, 0xBF, UTF8_LACKS_ONE)
_allow(UTF8_LACKS_THREE, 0x80, 0xBF, UTF8_LACKS_TWO)
_allow(UTF8_AFTER_E0, 0xA0, 0xBF, UTF8_LACKS_ONE)
_allow(UTF8_AFTER_ED, 0x80, 0x9F, UTF8_LACKS_ONE)
_allow(UTF8_AFTER_F0, 0x90, 0xBF, UTF8_LACKS_TWO)
_allow(UTF8_AFTER_F4, 0x80, 0x8F, UTF8_LACKS_TWO)


cdef bint _is_text(Slice text, Py_ssize_t length_max) noexcept:
    """Return whether the text is valid UTF-8 with at most `length_max` characters."""
    if _is_ascii(text):
        return text.size <= length_max
    cdef uint64 state = UTF8_COMPLETE
    cdef Py_ssize_t place
    for place in range(text.size):
        state = _NEXT_STATES[<uint8_t>text.at[place]] >> (state & 63)
    return state & 63 == UTF8_COMPLETE and (text.size <= length_max or _length_of(text) <= length_max)


cdef inline uint32_t _read_map(Parser *parser) noexcept:
    """Read a msgpack map header, and return the number of pairs. A nil counts as an empty map."""
    cdef uint64 head = _read_big_endian(parser, 1)
    if head & 0xF0 == 0x80:
        return head & 0x0F
    if head == 0xDE or head == 0xDF:
        return <uint32_t>_read_big_endian(parser, 2 if head == 0xDE else 4)
    _expect(parser, head == 0xC0)
    return 0


cdef inline Extent _read_metadata(Parser *parser) noexcept:
    cdef uint32_t start = parser.at, pairs = _read_map(parser)
    for _ in range(pairs):
        _read_text(parser)
        _read_text(parser)
        if parser.is_unsupported:
            return Extent(0, 0)
    return Extent(start, parser.at - start if pairs else 0)


cdef bint _is_metadata(const uint8_t *payload, Extent metadata) noexcept:
    """Return whether an already parsed metadata map is within the limits on its pairs, keys and values."""
    cdef Parser parser = Parser(payload, metadata.start, metadata.start + metadata.size, False)
    cdef uint32_t pairs = _read_map(&parser)
    cdef Slice key
    for _ in range(pairs):
        key = _slice(payload, _read_text(&parser))
        if not key.size or not _is_text(key, METADATA_KEY_LENGTH_MAX):
            return False
        if not _is_text(_slice(payload, _read_text(&parser)), METADATA_VALUE_LENGTH_MAX):
            return False
    return pairs <= METADATA_PAIRS_MAX


cdef int _read_date(Parser *parser) noexcept:
    """Read an ISO date as days since 1970-01-01. Return -1 outside 1971-2099, where leap years are regular."""
    cdef Slice text = _slice(parser.payload, _read_text(parser))
    cdef int place, number = 0
    if text.size != 10 or text.at[4] != c'-' or text.at[7] != c'-':
        return -1
    for place in range(10):
        if place != 4 and place != 7:
            if not c'0' <= text.at[place] <= c'9':
                return -1
            number = 10 * number + text.at[place] - c'0'
    cdef int year = number // 10000, month = number // 100 % 100, day = number % 100
    if not (1971 <= year <= 2099 and 1 <= month <= 12):
        return -1
    if not 1 <= day <= _days_before(year, month + 1) - _days_before(year, month):
        return -1
    return 365 * (year - 1970) + (year - 1969) // 4 + _days_before(year, month) + day - 1


cdef inline int _days_before(int year, int month) noexcept:
    """Return the number of days in the year before `month`, which is from 1 to 13."""
    cdef int days = (367 * month - 362) // 12
    if month < 3:
        return days
    # The formula gives February 30 days.
    return days - (2 if year % 4 else 1)


cdef inline bint _skip_none(Parser *parser) noexcept:
    cdef bint is_none = parser.at < parser.end and parser.payload[parser.at] == 0xC0
    parser.at += is_none
    return is_none


cdef inline int _read_event(Parser *parser, Event *event) except -1:
    """Parse one transfer. Its fields are in the order of ledger/types.py, and the last ones may be missing."""
    event.encoded.start = parser.at
    cdef uint32_t fields = _read_array(parser)
    _expect(parser, 4 <= fields <= 13)
    event.id = _read_text(parser)
    event.debit_account = _read_text(parser)
    event.credit_account = _read_text(parser)
    cdef bint is_none = _skip_none(parser)
    event.amount = NO_AMOUNT if is_none else _read_number(parser)
    cdef int64 code = _read_number(parser) if fields > 4 else 0
    cdef int64 flags = _read_number(parser) if fields > 5 else 0
    event.reference = _read_text(parser) if fields > 6 else Extent(0, 0)
    event.currency = _read_text(parser) if fields > 7 else Extent(0, 0)
    event.target_id = _read_text(parser) if fields > 8 else Extent(0, 0)
    event.timeout_s = _read_number(parser) if fields > 9 else 0
    cdef int64 timestamp = _read_number(parser) if fields > 10 else 0
    event.metadata = _read_metadata(parser) if fields > 11 else Extent(0, 0)
    cdef int day = _read_date(parser) if fields > 12 and not _skip_none(parser) else 0
    event.value_date = <uint16_t>day
    event.code, event.flags, event.encoded.size = <uint16_t>code, <uint16_t>flags, parser.at - event.encoded.start
    event.is_clean = (
        (is_none or event.amount >= 0)
        and code == event.code
        and flags == event.flags
        and event.timeout_s >= 0
        and timestamp >= 0
        and day >= 0
        and _is_id_or_empty(parser, event.id)
        and _is_id_or_empty(parser, event.debit_account)
        and _is_id_or_empty(parser, event.credit_account)
        and _is_id_or_empty(parser, event.currency)
        and _is_id_or_empty(parser, event.target_id)
        and (not event.reference.size or _is_text(_slice(parser.payload, event.reference), REFERENCE_LENGTH_MAX))
        and (not event.metadata.size or _is_metadata(parser.payload, event.metadata))
    )
    event.is_usual = event.is_clean and not timestamp
    return 0


cdef inline bint _has_valid_form(Event *event) noexcept:
    """Return whether a parsed transfer is well-formed, like `check_form` in ledger/rules/transfer_validation.py.

    It compares ids by their hashes, so it may reject a valid transfer, which Python then handles.
    """
    cdef int flags = event.flags & ~LINKED
    if not event.id.size or (event.debit_account.size and event.debit_fingerprint == event.credit_fingerprint):
        return False
    if flags & POST:
        flags &= ~(FORCED | KEEP_REST)
    elif flags & ~REVERSAL == FORCED:
        flags &= ~FORCED
    if flags == POST or flags == VOID or flags == REVERSAL or flags == ADJUST:
        if event.timeout_s and flags != ADJUST:
            return False
        if flags == REVERSAL and (event.debit_account.size or event.credit_account.size):
            return False
        return event.target_id.size != 0 and event.target_fingerprint != event.fingerprint
    if not event.debit_account.size or not event.credit_account.size or event.target_id.size:
        return False
    if event.amount == NO_AMOUNT or flags & ~(PENDING | BALANCING | CLOSING | MAKER_ONLY):
        return False
    return flags & PENDING != 0 or not (event.timeout_s or flags & (CLOSING | MAKER_ONLY))


cdef inline uint64 _fingerprint(Slice text) noexcept:
    return hash_of(text)


cdef inline int _scanned_flags(Event *event) noexcept:
    return event.flags | (HAS_METADATA if event.metadata.size else 0) | (HAS_VALUE_DATE if event.value_date else 0)


def scan_transfers(events):
    """Return the count and the flags of encoded transfers, for `scan_transfers` in ledger/command_codec.py."""
    cdef Py_buffer view
    PyObject_GetBuffer(events, &view, PyBUF_SIMPLE)
    try:
        return _scan(Parser(<const uint8_t *>view.buf, 0, <uint32_t>view.len, view.len > PAYLOAD_BYTES_MAX))
    finally:
        PyBuffer_Release(&view)


cdef tuple _scan(Parser parser):
    cdef Event event
    cdef uint32_t count = _read_array(&parser)
    cdef int flags = 0, last_flags = 0
    for _ in range(count):
        _read_event(&parser, &event)
        if parser.is_unsupported or not event.is_clean:
            return 0, 0, 0
        flags, last_flags = flags | _scanned_flags(&event), event.flags
    return count if parser.at == parser.end else 0, flags, last_flags


cdef inline uint32_t _pack_event(Parser *parser, Event *event, char *to) except? 0:
    """Copy the next transfer without its empty trailing fields, like `encode_events`. Return the bytes written."""
    _read_event(parser, event)
    _expect(parser, not parser.is_unsupported and event.is_clean and parser.payload[event.encoded.start] == 0x9D)
    if parser.is_unsupported:
        return 0
    # An empty field is None or {}, and each takes one byte in msgpack.
    cdef uint32_t empty = 0
    if not event.value_date:
        empty = 1 if event.metadata.size else 2
    memcpy(to, parser.payload + event.encoded.start, event.encoded.size - empty)
    to[0] = <char>(0x9D - empty)
    return event.encoded.size - empty


def pack_transfers(bytes transfers not None):
    """Strip empty trailing fields from msgspec's encoding of transfers, for ledger/command_codec.py."""
    cdef Parser parser = Parser(transfers, 0, <uint32_t>len(transfers), len(transfers) > PAYLOAD_BYTES_MAX)
    cdef bytes made = PyBytes_FromStringAndSize(NULL, len(transfers))
    cdef char *to = PyBytes_AS_STRING(made)
    cdef uint32_t count = _read_array(&parser), size = 0
    cdef int flags = 0, last_flags = 0
    cdef Event event
    for _ in range(count):
        size += _pack_event(&parser, &event, to + size)
        if parser.is_unsupported:
            return None
        flags, last_flags = flags | event.flags, event.flags
    return (made[:size], flags, last_flags) if parser.at == parser.end and not parser.is_unsupported else None
