# Parses and scans accounts. Part of log_parser.pyx.

cdef struct ParsedAccount:
    # An Account of types.py. `metadata` is a msgpack map, or empty.
    Extent id, currency, reference, metadata, encoded
    int64 code, flags, overdraft_limit, timestamp


cdef inline bint _read_account(Parser *parser, ParsedAccount *sent) noexcept:
    """Parse one account, and return whether it is clean. Its last fields may be missing."""
    sent.encoded.start = parser.at
    cdef uint32_t fields = _read_array(parser)
    _expect(parser, 2 <= fields <= 8)
    sent.id = _read_text(parser)
    sent.currency = _read_text(parser)
    sent.code = _read_number(parser) if fields > 2 else 0
    sent.flags = _read_number(parser) if fields > 3 else 0
    sent.reference = _read_text(parser) if fields > 4 else Extent(0, 0)
    sent.overdraft_limit = _read_number(parser) if fields > 5 else 0
    sent.timestamp = _read_number(parser) if fields > 6 else 0
    sent.metadata = _read_metadata(parser) if fields > 7 else Extent(0, 0)
    sent.encoded.size = parser.at - sent.encoded.start
    return (
        not parser.is_unsupported
        and sent.encoded.size <= METADATA_BYTES_MAX
        and 0 <= sent.flags < _HAS_METADATA
        and 0 <= sent.code <= CODE_MAX
        and sent.overdraft_limit >= 0
        and sent.timestamp >= 0
        and _is_id_or_empty(parser, sent.id)
        and _is_id_or_empty(parser, sent.currency)
        and _is_text(_slice(parser.payload, sent.reference), REFERENCE_LENGTH_MAX)
        and (not sent.metadata.size or _is_metadata(parser.payload, sent.metadata))
    )


def scan_accounts(accounts):
    cdef Py_buffer view
    PyObject_GetBuffer(accounts, &view, PyBUF_SIMPLE)
    try:
        return _count_accounts(_parser_of(view.buf, view.len))
    finally:
        PyBuffer_Release(&view)


cdef tuple _count_accounts(Parser parser):
    cdef ParsedAccount account
    cdef uint32_t count = _read_array(&parser)
    cdef int64 flags = 0
    for _ in range(count):
        if not _read_account(&parser, &account):
            return 0, 0
        flags |= account.flags | (_HAS_METADATA if account.metadata.size else 0)
    return count if parser.at == parser.end else 0, flags


def try_parse_accounts(bytes accounts not None):
    cdef Parser parser = _parser_of(<const char *>accounts, len(accounts))
    cdef ParsedAccounts parsed = ParsedAccounts.__new__(ParsedAccounts)
    cdef Py_ssize_t position, count = _read_array(&parser)
    # An account takes at least 3 bytes, so a corrupt count cannot cause a large allocation.
    if not 0 < count <= len(accounts) // 3:
        return None
    parsed._payload, parsed._memory = accounts, bytearray(count * sizeof(ParsedAccount))
    parsed._accounts, parsed.count = <ParsedAccount *>bytes_in(parsed._memory), count
    for position in range(count):
        if not _read_account(&parser, &parsed._accounts[position]):
            return None
    return parsed if parser.at == parser.end else None


@cython.final
cdef class ParsedAccounts(Events):
    """The accounts in the msgpack array `_payload`, which are all clean. `_memory` owns `_accounts`."""

    cdef bytes _payload
    cdef bytearray _memory
    cdef ParsedAccount *_accounts

    cdef Bits flags_of(self, Index position):
        assert 0 <= position < self.count
        return self._accounts[position].flags

    cdef int load(self, Index position, Event event) except -1:
        assert 0 <= position < self.count
        cdef ParsedAccount *sent = &self._accounts[position]
        cdef const uint8_t *payload = self._payload
        if not try_overwrite(<PyObject *>event.id, _slice(payload, sent.id)):
            event.id = str_of(_slice(payload, sent.id))
        event.code, event.flags = sent.code, sent.flags
        event.overdraft_limit, event.timestamp = sent.overdraft_limit, sent.timestamp
        if not _try_load_texts(event, payload, sent.currency, sent.reference, sent.metadata):
            event.load_account(_decode_account(_bytes_of(payload, sent.encoded)))
        return 0
