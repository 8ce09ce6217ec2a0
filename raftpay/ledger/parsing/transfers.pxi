# Parses, scans and packs transfers. Part of log_parser.pyx.

cdef struct ParsedTransfer:
    # A Transfer of types.py. Unless `is_clean` is set, only `encoded`, `transaction` and the flags are valid.
    Extent id, debit_account, credit_account, reference, currency, target_id, encoded
    Extent metadata  # This is a msgpack map, or empty.
    int64 amount, timeout_s, timestamp  # An amount of None is stored as NO_AMOUNT.
    uint32_t flags
    int32_t transaction  # This is the number of the transaction whose leg it is, or -1.
    uint16_t code, value_date  # The value date is in days since 1970-01-01, or 0.
    bint is_clean


cdef inline void _read_transfer(Parser *parser, ParsedTransfer *sent) noexcept:
    """Parse one transfer. Its fields are in the order of types.py, and the last ones may be missing."""
    sent.encoded.start = parser.at
    cdef uint32_t fields = _read_array(parser)
    _expect(parser, 4 <= fields <= 13)
    sent.id = _read_text(parser)
    sent.debit_account = _read_text(parser)
    sent.credit_account = _read_text(parser)
    cdef bint is_none = _skip_none(parser)
    sent.amount = NO_AMOUNT if is_none else _read_number(parser)
    cdef int64 code = _read_number(parser) if fields > 4 else 0
    cdef int64 flags = _read_number(parser) if fields > 5 else 0
    sent.reference = _read_text(parser) if fields > 6 else Extent(0, 0)
    sent.currency = _read_text(parser) if fields > 7 else Extent(0, 0)
    sent.target_id = _read_text(parser) if fields > 8 else Extent(0, 0)
    sent.timeout_s = _read_number(parser) if fields > 9 else 0
    sent.timestamp = _read_number(parser) if fields > 10 else 0
    sent.metadata = _read_metadata(parser) if fields > 11 else Extent(0, 0)
    cdef int day = _read_date(parser) if fields > 12 and not _skip_none(parser) else 0
    sent.value_date = <uint16_t>day
    sent.code, sent.flags, sent.encoded.size = <uint16_t>code, <uint32_t>flags, parser.at - sent.encoded.start
    sent.is_clean = (
        (is_none or sent.amount >= 0)
        and code == sent.code
        and 0 <= flags < _HAS_METADATA
        and sent.timeout_s >= 0
        and sent.timestamp >= 0
        and day >= 0
        and _is_id_or_empty(parser, sent.id)
        and _is_id_or_empty(parser, sent.debit_account)
        and _is_id_or_empty(parser, sent.credit_account)
        and _is_id_or_empty(parser, sent.currency)
        and _is_id_or_empty(parser, sent.target_id)
        and (not sent.reference.size or _is_text(_slice(parser.payload, sent.reference), REFERENCE_LENGTH_MAX))
        and (not sent.metadata.size or _is_metadata(parser.payload, sent.metadata))
    )


cdef inline int _scanned_flags(ParsedTransfer *sent) noexcept:
    return sent.flags | (_HAS_METADATA if sent.metadata.size else 0) | (_HAS_VALUE_DATE if sent.value_date else 0)


def scan_transfers(transfers):
    cdef Py_buffer view
    PyObject_GetBuffer(transfers, &view, PyBUF_SIMPLE)
    try:
        return _count_transfers(_parser_of(view.buf, view.len))
    finally:
        PyBuffer_Release(&view)


cdef tuple _count_transfers(Parser parser):
    cdef ParsedTransfer sent
    cdef uint32_t count = _read_array(&parser)
    cdef int flags = 0, last_flags = 0
    for _ in range(count):
        _read_transfer(&parser, &sent)
        if parser.is_unsupported or not sent.is_clean:
            return 0, 0, 0
        flags, last_flags = flags | _scanned_flags(&sent), sent.flags
    return count if parser.at == parser.end else 0, flags, last_flags


cdef inline uint32_t _pack_transfer(Parser *parser, ParsedTransfer *sent, char *to) noexcept:
    """Copy the next transfer without its empty trailing fields, like `encode_events`. Return the bytes written."""
    _read_transfer(parser, sent)
    _expect(parser, not parser.is_unsupported and sent.is_clean and parser.payload[sent.encoded.start] == 0x9D)
    if parser.is_unsupported:
        return 0
    # An empty field is None or {}, and each takes one byte in msgpack.
    cdef uint32_t empty = 0
    if not sent.value_date:
        empty = 1 if sent.metadata.size else 2
    memcpy(to, parser.payload + sent.encoded.start, sent.encoded.size - empty)
    to[0] = <char>(0x9D - empty)
    return sent.encoded.size - empty


def pack_transfers(transfers):
    """Strip empty trailing fields from msgspec's encoding of the transfers."""
    cdef bytes encoded = _encode(transfers)
    cdef Parser parser = _parser_of(<const char *>encoded, len(encoded))
    cdef bytes made = PyBytes_FromStringAndSize(NULL, len(encoded))
    cdef char *to = PyBytes_AS_STRING(made)
    cdef uint32_t count = _read_array(&parser), size = 0
    cdef int flags = 0, last_flags = 0
    cdef ParsedTransfer sent
    for _ in range(count):
        size += _pack_transfer(&parser, &sent, to + size)
        if parser.is_unsupported:
            return None
        flags, last_flags = flags | sent.flags, sent.flags
    return (made[:size], flags, last_flags) if parser.at == parser.end and not parser.is_unsupported else None
