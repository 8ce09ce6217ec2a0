@cython.final
cdef class _Line:
    cdef wide of[5]


cdef inline bint _begins_with(Slice text, str start) noexcept:
    """Return whether `text`, which must be ASCII, starts with `start`."""
    cdef Py_ssize_t length = PyUnicode_GET_LENGTH(start)
    return PyUnicode_IS_ASCII(start) and length <= text.size and _is_same(Slice(text.at, length), _slice_of(start))


@cython.final
cdef class GroupSums:
    """Accumulates balances by group and currency, like GroupSums in ledger/tables/totals.py.

    `_lines` is keyed by group name and then by currency. `_name`, `_named`, `_currency` and `_line` cache the last
    lookup, because the next account is likely to be in the same group.
    """

    cdef object _accounts
    cdef TextColumn _ids
    cdef InternedTexts _currencies
    cdef int32_t _currency
    cdef str _prefix, _hidden, _after, _until, _name
    cdef Py_ssize_t _depth, _count
    cdef bint _reads_ids
    cdef dict _lines, _named
    cdef _Line _line

    def __init__(self, accounts, groups):
        self._accounts, self._ids, self._currencies = accounts, accounts.ids, accounts.currencies
        self._prefix, self._depth, self._hidden, self._after, self._until = groups
        self._reads_ids = any(groups)
        self._lines = {}

    def __len__(self):
        return self._count

    def lines(self):
        cdef _Line line
        cdef Py_ssize_t column
        found = {}
        for name, named in self._lines.items():
            for currency, line in named.items():
                found[name, currency] = [_int_of(line.of[column]) for column in range(5)]
        return found

    def add(self, Py_ssize_t account, figures):
        cdef Py_ssize_t column
        assert 0 <= account < len(self._ids) and len(figures) == 5
        if self._find(account):
            for column in range(5):
                self._line.of[column] += <int64>figures[column]

    def add_present(self, Py_ssize_t first, Py_ssize_t end):
        cdef Balances of = _balances_of(self._accounts)
        cdef Py_ssize_t account
        assert 0 <= first <= end <= min(len(self._ids), *map(len, self._accounts.balance_columns()))
        for account in range(first, end):
            if self._find(account):
                self._line.of[0] += 1
                self._line.of[1] += of.debits_pending[account]
                self._line.of[2] += of.debits_posted[account]
                self._line.of[3] += of.credits_pending[account]
                self._line.of[4] += of.credits_posted[account]

    def subtract(self, moves, Py_ssize_t first, Py_ssize_t end):
        cdef array debits, credits_, flags, amounts, reserved
        cdef Py_ssize_t place, column, account
        cdef int64 pending, posted
        cdef int bits
        debits, credits_, flags, amounts, reserved = moves
        assert [(cells.typecode, len(cells)) for cells in moves] == [(code, len(debits)) for code in "iiHqq"]
        assert 0 <= first and end <= len(self._ids)
        for place in range(len(debits)):
            bits = flags.data.as_ushorts[place]
            pending = _pending_change(bits, amounts.data.as_longlongs[place], reserved.data.as_longlongs[place])
            posted = _posted_change(bits, amounts.data.as_longlongs[place])
            for column in range(1, 5, 2):
                account = debits.data.as_ints[place] if column == 1 else credits_.data.as_ints[place]
                if first <= account < end and self._find(account):
                    self._line.of[column] -= pending
                    self._line.of[column + 1] -= posted

    cdef bint _find(self, Py_ssize_t account) except -1:
        """Return whether the account is part of the sum, and if so set `_line` to its totals."""
        if (self._reads_ids or self._name is None) and not self._find_group(self._ids.slice(account)):
            return False
        if self._currencies.number(account) != self._currency:
            self._currency = self._currencies.number(account)
            currency = self._currencies._texts[self._currency]
            self._line = self._named.get(currency)
            if self._line is None:
                self._line = self._named[currency] = _Line()
                self._count += 1
        return True

    cdef bint _find_group(self, Slice id_) except -1:
        """Select the account's group, like AccountGroups.name_of. Return False if it is not part of the sum."""
        cdef Py_ssize_t length = 0, colons = 0
        if not _begins_with(id_, self._prefix) or (len(self._hidden) and _begins_with(id_, self._hidden)):
            return False
        while colons < self._depth and length < id_.size:
            colons += id_.at[length] == c":"
            length += 1
        length = max(length, len(self._prefix))
        if self._name is not None and length == len(self._name) and _begins_with(id_, self._name):
            return True
        name = id_.at[:length].decode()
        if (self._after and name <= self._after) or (self._until and name > self._until):
            return False
        self._name, self._named, self._currency = name, self._lines.get(name), -1
        if self._named is None:
            self._named = self._lines[name] = {}
        return True
