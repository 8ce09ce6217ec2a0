# What a caller may see and do, like ledger/rules/permissions.py. Part of applying.pyx.

cdef Slice _SYSTEM_PREFIX = Slice(SYSTEM_PREFIX, strlen(SYSTEM_PREFIX))


cdef inline bint _starts_with(Slice text, Slice prefix) noexcept:
    return text.size >= prefix.size and _is_same(Slice(text.at, prefix.size), prefix)


cdef inline bint _is_in_prefix(Slice account_id, Slice prefix) noexcept:
    return _starts_with(account_id, prefix) and not _starts_with(account_id, _SYSTEM_PREFIX)


cdef inline Slice _bytes_slice(bytes text) noexcept:
    return Slice(PyBytes_AS_STRING(text), Py_SIZE(text))


@cython.final
cdef class Rights:
    """The rights of the caller called `name`. They are valid until the access list changes.

    `name` and `prefix` point into `_name` and `_prefix`. `_partner` is the last other caller that was found to have the
    same prefix. `_may_capture` is None until it is needed.
    """

    cdef Slice name, prefix
    cdef bint is_limited
    cdef bytes _name, _prefix, _partner
    cdef dict _access
    cdef object _entry, _may_capture
    cdef TextColumn _account_ids

    def __cinit__(self, str name not None, dict access not None, TextColumn account_ids not None):
        self._access, self._entry, self._account_ids = access, access.get(name), account_ids
        self._name = self._partner = name.encode()
        self._prefix = b"" if self._entry is None else self._entry.accounts.encode()
        self.name, self.prefix = _bytes_slice(self._name), _bytes_slice(self._prefix)
        self.is_limited = self.prefix.size != 0

    cdef inline bint covers(self, Slice account_id) noexcept:
        return not self.is_limited or _is_in_prefix(account_id, self.prefix)

    cdef inline bint owns(self, int32_t account) noexcept:
        return not self.is_limited or _is_in_prefix(self._account_ids.slice(account), self.prefix)

    cdef inline bint sees(self, Row *row) noexcept:
        return self.owns(row.debit) or self.owns(row.credit)

    cdef inline bint may_target(self, int flags, Row *target) except -1:
        """Return True if the caller may certainly post, void, adjust or reverse `target`. Otherwise Python decides.

        It leaves to Python another's MAKER_ONLY hold, and for a limited caller a hold that has no recorded caller.
        """
        if target.flags & MAKER_ONLY and not _is_same(target.caller, self.name):
            return False
        if not self.is_limited:
            return True
        if flags & REVERSAL:
            return self.owns(target.credit)
        if not target.caller.size:
            return False
        if self.owns(target.debit):
            return _is_same(target.caller, self.name) or self._shares_prefix(target.caller)
        if self._may_capture is None:
            self._may_capture = "capture" not in self._entry.withheld
        return self._may_capture and self.owns(target.credit) and not target.flags & CLOSING

    cdef bint _shares_prefix(self, Slice other) except -1:
        if _is_same(other, _bytes_slice(self._partner)):
            return True
        cdef bytes name = other.at[: other.size]
        entry = self._access.get(name.decode())
        if entry is None or entry.accounts != self._entry.accounts:
            return False
        self._partner = name
        return True


def visible_receipts(list receipts not None, str prefix not None):
    """Remove the balances outside `prefix` from encoded receipts, like `visible_part` in write_replies.py."""
    cdef bytes encoded = prefix.encode()
    cdef bytearray room = bytearray(max(map(len, receipts), default=0))
    return [_visible_part(receipt, _bytes_slice(encoded), PyByteArray_AS_STRING(room)) for receipt in receipts]


cdef bytes _visible_part(bytes receipt, Slice prefix, char *room):
    """Filter one receipt, using `room`, which is at least as long, for the balances that are kept."""
    cdef Parser parser = Parser(receipt, 0, <uint32_t>len(receipt), False)
    cdef uint32_t start, size = 0, kept = 0
    cdef char head[3]
    cdef Slice account_id
    _expect(&parser, _read_array(&parser) == 6)
    _read_number(&parser)
    for _ in range(_read_array(&parser)):
        _expect(&parser, _read_array(&parser) == 4)
        for _ in range(3):
            _read_text(&parser)
        _read_number(&parser)
    cdef uint32_t legs_end = parser.at, count = _read_array(&parser)
    for _ in range(count):
        start = parser.at
        _expect(&parser, _read_array(&parser) == 5)
        account_id = _slice(parser.payload, _read_text(&parser))
        for _ in range(4):
            _read_number(&parser)
        if _is_in_prefix(account_id, prefix):
            memcpy(room + size, parser.payload + start, parser.at - start)
            size, kept = size + parser.at - start, kept + 1
    assert not parser.is_unsupported, "the ledger has encoded this receipt"
    if kept == count:
        return receipt
    return b"".join((receipt[:legs_end], head[: _put_array(head, kept) - head], room[:size], receipt[parser.at :]))
