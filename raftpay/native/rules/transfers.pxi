# Applies single transfers by the rules of ledger/rules/transfers.py. Part of applying.pyx.

@cython.final
cdef class FailedFilter:
    """A Bloom filter for LedgerTables.failed_ids, so that looking up a new id needs no str.

    `_bits` has one bit set for each failed id numbered [_first, _end). The filter passes every id while `_is_open`.
    """

    cdef bytearray _bits
    cdef uint64 _mask
    cdef int64 _first, _end
    cdef bint _is_open

    def __cinit__(self):
        self._bits, self._mask, self._first, self._end = bytearray(1), 7, -1, -1

    cdef inline bint may_have(self, uint64 fingerprint) noexcept:
        return self._is_open or PyByteArray_AS_STRING(self._bits)[(fingerprint & self._mask) // 8] >> fingerprint % 8 & 1

    cdef inline void add(self, uint64 fingerprint) noexcept:
        PyByteArray_AS_STRING(self._bits)[(fingerprint & self._mask) // 8] |= <char>(1 << fingerprint % 8)

    cdef int update(self, transfers, dict failed_ids) except -1:
        """Add the ids that have failed since the last call. Call it whenever Python may have changed `failed_ids`."""
        cdef list blocks = transfers.blocks
        cdef int64 first = blocks[0].first_failed, end = transfers.failed_count
        cdef Py_ssize_t number = len(blocks)
        # Any other id than those of the blocks was read from disk for this command.
        self._is_open = len(failed_ids) != end - first
        if end == self._end:
            return 0
        if self._first < 0 or 16 * <uint64>(end - self._first) > self._mask:
            self._mask = (1ULL << max(12, int(32 * (end - first)).bit_length())) - 1
            self._bits, self._first, self._end = bytearray(self._mask // 8 + 1), first, first
        while number and end > self._end:
            number -= 1
            first = blocks[number].first_failed
            for id_ in blocks[number].failed[max(0, self._end - first) :]:
                if PyUnicode_IS_ASCII(<str?>id_):
                    self.add(_fingerprint(_slice_of(<str>id_)))
            if first <= self._end:
                break
        self._end = end
        return 0


cdef class TransferRules(Tables):
    """Applies one transfer or leg of `_command` at a time. The checks run in the order of CreateTransferResult.

    `masked` is MASKED_RESULTS of ledger/rules/permissions.py, and `_rights` are those of the current caller.
    `_offset_minutes` and `_closed` cache the Calendar once `_uses_cards` is set. `_encoded` owns texts of the rows that
    `_find_prefetched` has read.
    """

    cdef Names _names
    cdef InternedTexts _currencies
    cdef dict _masked, _failed_ids, _prefetched, _prefetched_newest
    cdef list _encoded
    cdef str _last_text
    cdef bytes _last_encoded
    cdef FailedFilter _failed
    cdef TransferCommand _command
    cdef Rights _rights
    cdef int _version
    cdef uint64 _lookup_count
    cdef bint _has_one_currency, _uses_cards
    cdef int64 _offset_minutes, _closed

    def __init__(self, tables, dict masked not None):
        Tables.__init__(self, tables)
        self._masked, self._names, self._currencies = masked, tables.accounts.rows, tables.accounts.currencies
        self._failed_ids, self._prefetched = tables.failed_ids, tables.transfers.prefetched
        self._prefetched_newest, self._encoded = tables.transfers.prefetched_newest, []
        self._failed = FailedFilter()

    cdef int _resume(self) except -1:
        """Like `_begin`, before transfers are applied."""
        self._failed.update(self._transfers, self._failed_ids)
        return self._begin()

    cdef int _record_failure(self, uint64 fingerprint, Extent id_, int result, Py_ssize_t place) except -1:
        self._failed.add(fingerprint)
        self._tables.record_failure(self._command.text(id_), result, place)
        return 0

    # Finding rows.

    cdef inline int _prefetch_targets(self, TransferCommand command, Py_ssize_t place) except -1:
        """Prefetch the memory that `_find_target` will need for the outlines of the targets after `place`."""
        cdef Event *event = &command._events[place]
        cdef Event *ahead
        cdef int step
        if place + 3 * AHEAD < command._count:
            ahead = event + 3 * AHEAD
            if ahead.target_id.size:
                prefetch(self._rows.slot(ahead.target_fingerprint))
                prefetch(self._newest.slot(ahead.target_fingerprint))
            for step in range(2):
                ahead = event + (2 - step) * AHEAD
                if ahead.target_id.size:
                    self._prefetch_row(ahead, step, True)
        return 0

    cdef inline bint _find_stored(self, uint64 fingerprint, Extent id_, Row *row) except -1:
        """Read the row with this id into `row`, like RowStore.find. Return False if there is none."""
        # Each transfer comes here, and one with much metadata takes long enough to delay heartbeats.
        self._lookup_count += 1
        if not self._lookup_count % LOOKUPS_PER_PROGRESS:
            self._tables.report_progress()
        if self._find(fingerprint, self._command.slice(id_), row):
            return True
        return bool(self._prefetched) and self._find_prefetched(id_, row)

    cdef bint _find_prefetched(self, Extent id_, Row *row) except -1:
        """Read a row that was loaded from disk for this command. Its texts are valid until `_release_texts`.

        Its accounts become indexes into their columns, so this raises IndexError for one that the ledger lacks.
        """
        found = self._prefetched.get(self._command.text(id_))
        if found is None:
            return False
        if not (0 <= found.debit < self._names._count and 0 <= found.credit < self._names._count):
            raise IndexError(f"row {found.row} names an unknown account")
        row.row, row.link, row.debit, row.credit = found.row, found.link, found.debit, found.credit
        row.amount, row.target_amount, row.hold_total = found.amount, found.target_amount, found.hold_total
        row.timestamp, row.timeout_s, row.expires_at = found.timestamp, found.timeout_s, found.expires_at
        row.code, row.flags, row.value_date = found.code, found.flags, found.value_date
        row.id, row.target_id = self._utf8(found.id), self._utf8(found.target_id)
        row.reference, row.metadata = self._utf8(found.reference), self._utf8(found.metadata)
        row.caller, row.transaction_id = self._utf8(found.caller), self._utf8(found.transaction_id)
        return True

    cdef inline Slice _utf8(self, str text) except *:
        if PyUnicode_IS_ASCII(text):
            return _slice_of(text)
        # The legs of a transaction share their metadata, and comparing it is much faster than encoding it.
        if text != self._last_text:
            self._last_text, self._last_encoded = text, text.encode("utf-8", "surrogatepass")
        self._encoded.append(self._last_encoded)
        return _bytes_slice(self._last_encoded)

    cdef inline int _release_texts(self) except -1:
        if self._encoded:
            del self._encoded[:]
        return 0

    # The rules.

    cdef inline bint _is_supported(self, Event *event) noexcept:
        """Return whether compiled code can handle this transfer for the current command version.

        Version 1 has other rules for targets, and for overflows, which Python handles anyway.
        """
        if self._version < CARDS_VERSION and (event.flags & CARD_FLAGS or event.value_date):
            return False
        if event.target_id.size:
            return event.is_usual and self._version > FIRST_VERSION
        return event.is_usual and (self._version >= CALLERS_VERSION or not event.flags & MAKER_ONLY)

    cdef inline int _create(self, Event *event, int64 time, Slice transaction_id) except -1:
        """Apply a transfer or leg and return CREATED, or return the refusal, or ASK if Python must decide."""
        cdef Row row, target
        cdef int result
        if not self._is_supported(event):
            return ASK
        self._release_texts()
        if self._find_stored(event.fingerprint, event.id, &row):
            return EXISTS if self._repeats(event, &row) else ASK
        if self._has_failed(event.fingerprint, event.id):
            return ID_ALREADY_FAILED
        if (event.flags & CARD_FLAGS or event.value_date) and not self._may_use_cards(event.value_date, time):
            return ASK
        row.value_date, row.hold_total, row.expires_at = event.value_date, 0, 0
        row.id, row.reference = self._command.slice(event.id), self._command.slice(event.reference)
        row.debit, row.credit, row.amount, row.timestamp = event.debit, event.credit, event.amount, time
        row.code, row.flags, row.timeout_s = event.code, event.flags, event.timeout_s
        row.caller, row.transaction_id = self._rights.name, transaction_id
        row.metadata = self._command.slice(event.metadata)
        if not event.target_id.size:
            result = self._check_transfer(event, &row)
        elif self._prefetched_newest and self._command.text(event.target_id) in self._prefetched_newest:
            return ASK
        elif self._find_target(event.target_fingerprint, self._command.slice(event.target_id), &target):
            result = self._check_targeted(event, &row, &target)
        elif self._prefetched and self._find_prefetched(event.target_id, &target):
            # A hold that is only on disk has ended, and only Python knows how.
            result = self._check_targeted(event, &row, &target) if event.flags & REVERSAL else ASK
        else:
            return _not_found(event)
        if result == CREATED:
            self._enter(&row, &target if event.target_id.size else NULL, event.fingerprint)
            if row.flags & ADJUST or (row.flags & KEEP_REST and row.amount < row.target_amount):
                self._continue_hold(&row, event.target_fingerprint)
        elif self._rights.is_limited and result in self._masked and not self._rights.owns(row.credit):
            return self._masked[result]
        return result

    cdef inline bint _has_failed(self, uint64 fingerprint, Extent id_) except -1:
        return self._failed.may_have(fingerprint) and self._command.text(id_) in self._failed_ids

    cdef bint _may_use_cards(self, int day, int64 time) except -1:
        """Record that card features are in use, and return whether the value date `day` is absent or allowed."""
        if not self._uses_cards:
            self._tables.use_cards()
            self._offset_minutes, self._closed = self._tables.calendar
            self._uses_cards = True
        return not day or self._closed < day <= self._day_of(time)

    cdef inline int64 _day_of(self, int64 time) noexcept:
        """Return the day number of `time`. `_may_use_cards` must already have read the calendar."""
        return (time // NANOSECONDS // 60 + self._offset_minutes) // (24 * 60)

    cdef inline bint _has_currency(self, Event *event, int32_t account) except -1:
        """Return whether the transfer's currency is empty or equals that of the account."""
        return not event.currency.size or _is_same(self._currencies.slice(account), self._command.slice(event.currency))

    cdef bint _repeats(self, Event *event, Row *found) except -1:
        """Return True if the transfer is certainly a retry of the stored row `found`."""
        cdef Slice reference = self._command.slice(event.reference), target_id = self._command.slice(event.target_id)
        cdef Row target
        if not self._rights.sees(found):
            return False
        if event.flags | (VOID if event.flags & ADJUST else 0) != found.flags or event.timeout_s != found.timeout_s:
            return False
        if not _is_same(target_id, _hold_id(found.target_id)) or 0 != event.value_date != found.value_date:
            return False
        if found.transaction_id.size or not (_names(event.debit, found.debit) and _names(event.credit, found.credit)):
            return False
        if event.flags & BALANCING:
            if found.amount > event.amount:
                return False
        elif event.flags & ADJUST:
            if NO_AMOUNT != event.amount != found.hold_total:
                return False
        elif found.amount != (found.target_amount if event.amount == NO_AMOUNT else event.amount):
            return False
        if not self._has_currency(event, found.debit):
            return False
        if event.metadata.size and not _is_same(self._command.slice(event.metadata), found.metadata):
            return False
        if _is_same(reference, found.reference) and event.code == found.code:
            return True
        if not target_id.size:
            return False
        if not self._find_target(event.target_fingerprint, target_id, &target):
            if not self._find_prefetched(event.target_id, &target):
                return False
        return (
            _is_same(reference if reference.size else target.reference, found.reference)
            and (event.code or target.code) == found.code
        )

    cdef inline int _check_transfer(self, Event *event, Row *row) except -1:
        if row.debit == UNKNOWN or row.credit == UNKNOWN:
            return DEBIT_ACCOUNT_NOT_FOUND if row.debit == UNKNOWN else CREDIT_ACCOUNT_NOT_FOUND
        if not self._has_one_currency and self._currencies.number(row.debit) != self._currencies.number(row.credit):
            return ASK
        if not self._has_currency(event, row.debit):
            return ASK
        if row.flags & BALANCING:
            _balance(&self._of, row)
        return _check_open(&self._of, row) or _check_limits(&self._of, row, row.amount)

    cdef int _check_targeted(self, Event *event, Row *row, Row *target) except -1:
        """Check a post, void, adjustment or reversal, and fill in the row's fields that it inherits."""
        if target.flags == NOTE or not self._rights.sees(target):
            return _not_found(event)
        if not self._has_currency(event, target.debit) or not self._rights.may_target(event.flags, target):
            return ASK
        if not row.metadata.size:
            row.metadata = target.metadata
        if row.amount == NO_AMOUNT:
            row.amount = target.amount
        if not row.reference.size:
            row.reference = target.reference
        row.code = row.code or target.code
        if not row.flags & REVERSAL:
            return self._check_settlement(event, row, target)
        row.debit, row.credit = target.credit, target.debit
        # Only Python tracks net refunds, which differ from the plain sums once a reversal has been reversed.
        if target.flags & (PENDING | VOID | REVERSAL) or self._reversed.reversed_refunds.get(target.row):
            return ASK
        if row.value_date and row.value_date < (target.value_date or self._day_of(target.timestamp)):
            return ASK
        if row.amount and row.amount > target.amount - <int64>self._reversed.of(target.row):
            return EXCEEDS_REVERSIBLE_AMOUNT
        return _check_open(&self._of, row) or _check_limits(&self._of, row, row.amount)

    cdef inline int _check_settlement(self, Event *event, Row *row, Row *target) except -1:
        row.debit, row.credit = target.debit, target.credit
        if not target.flags & PENDING or row.code != target.code:
            return ASK
        if not (_names(event.debit, target.debit) and _names(event.credit, target.credit)):
            return ASK
        if row.amount > target.amount and not row.flags & (FORCED | ADJUST):
            return ASK if row.flags & KEEP_REST else EXCEEDS_PENDING_TRANSFER_AMOUNT
        if row.flags & VOID and row.amount < target.amount:
            return ASK
        cdef uint8_t status = self._deadlines.status(target.link)[0]
        if status == POSTED or status == VOIDED:
            return PENDING_TRANSFER_ALREADY_POSTED if status == POSTED else PENDING_TRANSFER_ALREADY_VOIDED
        if status == EXPIRED or 0 < _expiry_of(target) <= row.timestamp:
            return PENDING_TRANSFER_EXPIRED
        if row.flags & ADJUST:
            return _check_adjustment(&self._of, row, target, event.amount, self._rights.owns(target.debit))
        return _check_post(&self._of, row, target) if row.flags & POST else CREATED
