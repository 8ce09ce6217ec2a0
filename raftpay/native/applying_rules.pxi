# Applies transfers, linked chains and transactions by the rules of ledger/rules/. Part of applying.pyx.

@cython.final
cdef class Engine(Tables):
    """Applies TransferCommands to the ledger's tables and expires holds, calling Python for the rare cases.

    `ask` is the Python fallback for a chain of transfers, and `ask_transaction` for a transaction. `spends_id` is
    SPENDS_ID of ledger/rules/transfers.py. `answered` counts the transfers and legs decided without Python.

    Adding `_shift` to an event's index gives the index of its result, and the offset of its time. `_name` and `_caller`
    are the current caller as str and as UTF-8. If that caller `_is_limited` to a prefix, its refusals and targets are
    left to Python. `_offset_minutes` and `_closed` cache the Calendar once `_uses_cards` is set.
    """

    cdef object _ask, _ask_transaction
    cdef tuple _spends_id
    cdef Names _names
    cdef InternedTexts _currencies
    cdef list _results, _receipts
    cdef bytearray _receipt
    cdef dict _failed_ids, _prefetched, _prefetched_newest
    cdef TransferCommand _command
    cdef int _version
    cdef Py_ssize_t _next_prefetch, _shift
    cdef bint _has_one_currency, _is_limited, _uses_cards
    cdef int64 _offset_minutes, _closed
    cdef str _name
    cdef bytes _caller
    cdef readonly int64 answered

    def __init__(self, tables, ask, ask_transaction, tuple spends_id not None):
        Tables.__init__(self, tables)
        self._ask, self._ask_transaction, self._spends_id = ask, ask_transaction, spends_id
        self._names, self._receipt = tables.accounts.rows, bytearray(RECEIPT_BYTES_MAX)
        self._currencies = tables.accounts.currencies
        self._failed_ids, self._prefetched = tables.failed_ids, tables.transfers.prefetched
        self._prefetched_newest = tables.transfers.prefetched_newest

    def ids_to_prefetch(self, TransferCommand command not None):
        """Return the arguments for RowHistory.prefetch: the ids to look up on disk, and the `refunded_ids`.

        The first are the non-empty ids of the command's transfers and transactions, and of targets not in memory.
        """
        cdef Texts ids = Texts()
        cdef list refunded_ids = []
        cdef bint is_found
        cdef Event *event
        cdef Py_ssize_t place
        cdef Event *ahead
        cdef Row row
        cdef int step
        ids.reserve(command._id_bytes)
        _reserve(ids._ends, command._count)
        for place in range(command._count):
            if command._events[place].id.size:
                ids.add(command.span(command._events[place].id))
        for place in range(command._transaction_count):
            if command._transactions[place].id.size:
                ids.add(command.span(command._transactions[place].id))
        if not command._target_bytes:
            return ids, refunded_ids
        self._begin()
        for place in range(command._count):
            event = &command._events[place]
            if place + 3 * AHEAD < command._count:
                prefetch(self._rows.slot((event + 3 * AHEAD).target_fingerprint))
                prefetch(self._newest.slot((event + 3 * AHEAD).target_fingerprint))
                for step in range(2):
                    ahead = event + (2 - step) * AHEAD
                    if ahead.target_id.size:
                        self._prefetch_row(ahead.target_fingerprint, step, ahead)
            if not event.target_id.size:
                continue
            is_found = self._find_target(event.target_fingerprint, command.span(event.target_id), &row)
            # A retained hold that has ended may have been continued in rows that are only on disk.
            if not is_found or (row.row < self._first_row and self._deadlines.status(row.link)[0] != PENDING_OPEN):
                ids.add(command.span(event.target_id))
            if event.flags & REVERSAL and (not is_found or row.flags & REVERSAL):
                refunded_ids.append(command.text(event.target_id))
        self._end()
        return ids, refunded_ids

    def release_due(self, int64 time, Py_ssize_t count_max):
        """Expire up to `count_max` holds that are due at `time`, like LedgerTables.release_due."""
        cdef Deadline *due = self._deadlines.earliest()
        cdef Row row, pending
        cdef Py_ssize_t count = 0
        if due == NULL or due.at > time:
            return
        self._begin()
        while due != NULL and due.at <= time and count < count_max:
            self._read_pending(due.slot, &pending)
            row.id = row.reference = row.caller = row.metadata = row.transaction_id = Span(NULL, 0)
            row.debit, row.credit, row.amount = pending.debit, pending.credit, pending.amount
            row.timestamp, row.code, row.flags, row.timeout_s = time, 0, EXPIRY, 0
            row.value_date = row.hold_total = row.expires_at = 0
            self._enter(&row, &pending, 0)
            count += 1
            due = self._deadlines.earliest()
        self._transfers.expiries += count
        self._transfers.last_expiry_at = time
        self._end()

    def create(self, TransferCommand command not None, int version):
        """Try all events of the command. Return a result number for each, and a receipt for each transaction."""
        cdef Py_ssize_t first = 0, done = 0, number, place, size
        cdef Transaction *txn = command._transactions
        cdef list results = [CREATED] * command._size, receipts = []
        self._receipts = receipts
        self._command, self._version, self._results, self._next_prefetch = command, version, results, 0
        self._has_one_currency = len(self._currencies._texts) == 1
        self._find_accounts()
        self._begin()
        self._open.reserve(command)
        self._name, self._uses_cards = None, False
        for number in range(len(command.sizes)):
            size = command.sizes[number]
            self._begin_request(command._callers[number])
            if command.are_transactions[number]:
                for place in range(done, done + size):
                    self._create_transaction(txn, place)
                    first = txn.end
                    txn += 1
            else:
                self._shift = done - first
                self._create_request(first, first + size)
                first += size
            done += size
        self._end()
        self._command = self._results = self._receipts = None
        return results, receipts

    cdef inline int _begin_request(self, str name) except -1:
        if name is not self._name:
            self._tables.begin_request(name)
            self._name, self._caller, self._is_limited = name, self._tables.caller.encode(), bool(self._tables.prefix)
        return 0

    cdef int _find_accounts(self) except -1:
        cdef TransferCommand command = self._command
        cdef Names names = self._names
        cdef Event *event
        cdef Py_ssize_t place
        # The lookups are pipelined: each stage prefetches what the next stage needs a few transfers later.
        for place in range(-3 * STEP, command._count):
            if 0 <= place + 3 * STEP < command._count:
                event = &command._events[place + 3 * STEP]
                prefetch(names.slot(event.debit_fingerprint))
                prefetch(names.slot(event.credit_fingerprint))
            if 0 <= place + 2 * STEP < command._count:
                event = &command._events[place + 2 * STEP]
                event.debit, event.credit = names.guess(event.debit_fingerprint), names.guess(event.credit_fingerprint)
            if 0 <= place + STEP < command._count:
                names.prefetch_name(command._events[place + STEP].debit)
                names.prefetch_name(command._events[place + STEP].credit)
            if place >= 0:
                event = &command._events[place]
                event.debit = names.confirmed(event.debit, event.debit_fingerprint, command.span(event.debit_account))
                event.credit = names.confirmed(event.credit, event.credit_fingerprint, command.span(event.credit_account))
                event.likely_debit, event.likely_credit = event.debit, event.credit
        return 0

    cdef int _prefetch(self, Py_ssize_t place) except -1:
        """Prefetch the memory that the transfers after `place` will need.

        Each step finds the addresses for the next, so each works on its own group of transfers, the first step furthest
        ahead. Many loads in a row overlap, which single loads would not.
        """
        cdef Py_ssize_t first, ahead
        cdef Event *event
        cdef int step
        for step in range(7):
            if 0 < step < 3 and not self._command._target_bytes:
                continue
            first = place + (7 - step) * AHEAD
            for ahead in range(first, min(first + AHEAD, self._command._count)):
                event = &self._command._events[ahead]
                if step == 0:
                    prefetch(self._rows.slot(event.fingerprint))
                    prefetch(self._rows.slot(event.fingerprint + 2 * ROW_SHARDS))
                    prefetch(self._rows.slot(event.target_fingerprint))
                    prefetch(self._newest.slot(event.target_fingerprint))
                elif step < 3:
                    if event.target_id.size:
                        self._prefetch_row(event.target_fingerprint, step - 1, event)
                elif event.likely_debit >= 0 and event.likely_credit >= 0:
                    self._prefetch_accounts(event.likely_debit, event.likely_credit, step - 3)
        self._next_prefetch = place + AHEAD
        return 0

    cdef inline void _prefetch_accounts(self, int32_t debit, int32_t credit, int step) noexcept:
        self._histories.prefetch(debit, step)
        self._histories.prefetch(credit, step)
        if step == 1:
            prefetch(&self._of.stamps[debit])
            prefetch(&self._of.stamps[credit])
        elif step == 2:
            _prefetch_balances(&self._of, debit, credit)
        elif step == 3:
            self._saver.prefetch(&self._of, debit)
            self._saver.prefetch(&self._of, credit)

    # Linked chains. A transfer that is not linked counts as a chain of one.

    cdef int _create_request(self, Py_ssize_t first, Py_ssize_t end) except -1:
        cdef Event *events = self._command._events
        cdef Py_ssize_t last
        if first < end and events[first].flags & IMPORTED:
            return self._hand_over(first, end, True)
        while first < end:
            last = first
            while last < end and events[last].flags & LINKED:
                last += 1
            if last < end and self._try_chain(first, last + 1):
                self.answered += last + 1 - first
            else:
                self._hand_over(first, min(last + 1, end), False)
            first = last + 1
        return 0

    cdef int _hand_over(self, Py_ssize_t first, Py_ssize_t end, bint is_import) except -1:
        self._end()
        time = self._command.time + first + self._shift
        results = self._ask(self._command.decoded(first, end), time, is_import=is_import)
        assert len(results) == end - first
        self._results[first + self._shift : end + self._shift] = results
        return self._begin()

    cdef inline bint _try_chain(self, Py_ssize_t first, Py_ssize_t end) except -1:
        """Apply or refuse the whole linked chain. Return False, with nothing changed, if Python must decide."""
        cdef Event *events = self._command._events
        cdef int64 last_timestamp = self._last_timestamp
        cdef Py_ssize_t place, failed
        cdef int result = CREATED
        for failed in range(first, end):
            if failed >= self._next_prefetch:
                self._prefetch(failed)
            result = self._create(&events[failed], self._command.time + failed + self._shift, Span(NULL, 0))
            if result != CREATED:
                break
        else:
            return True
        for place in range(failed - 1, first - 1, -1):
            self._roll_back(&events[place])
        self._last_timestamp = last_timestamp
        if result == ASK or self._is_limited:
            return False
        if result == EXISTS and failed == first:
            return self._try_repeated(first, end)
        for place in range(first, end):
            self._results[place + self._shift] = result if place == failed else LINKED_EVENT_FAILED
        if self._spends_id[result]:
            self._tables.record_failure(self._command.text(events[failed].id), result)
        return True

    cdef bint _try_repeated(self, Py_ssize_t first, Py_ssize_t end) except -1:
        """Give EXISTS to a chain whose first transfer is a retry, if all its others are too. Else return False."""
        cdef Event *event
        cdef Py_ssize_t place
        cdef Row found
        for place in range(first + 1, end):
            event = &self._command._events[place]
            if not self._is_supported(event) or not self._find(event.fingerprint, self._command.span(event.id), &found):
                return False
            if not self._repeats(event, &found):
                return False
        for place in range(first, end):
            self._results[place + self._shift] = EXISTS
        return True

    # Transactions.

    cdef int _create_transaction(self, Transaction *txn, Py_ssize_t place) except -1:
        """Apply a transaction, falling back to Python if necessary. `place` is the index of its result."""
        cdef int result = self._try_transaction(txn, self._command.time + place) if txn.is_usual else ASK
        if result != ASK:
            self._results[place] = result
            self.answered += txn.end - txn.first
            return 0
        self._end()
        decoded = self._command.decoded_transaction(txn)
        self._results[place], receipt = self._ask_transaction(decoded, self._command.time + place)
        self._receipts.append(receipt)
        return self._begin()

    cdef int _try_transaction(self, Transaction *txn, int64 time) except -1:
        """Apply or refuse the transaction and add its receipt. Return its result, or ASK with nothing changed."""
        cdef Event *events = self._command._events
        cdef Span id_ = self._command.span(txn.id)
        cdef int64 last_timestamp = self._last_timestamp
        cdef Py_ssize_t place, index = 0, done = txn.first, first = self._open.count()
        cdef char *room = PyByteArray_AS_STRING(self._receipt)
        cdef int result = self._check_transaction(txn)
        if result != CREATED:
            if result != ASK:
                self._receipts.append(b"")
            return result
        while done < txn.end and result == CREATED:
            if done >= self._next_prefetch:
                self._prefetch(done)
            result = self._create(&events[done], time, id_)
            done += result == CREATED
        index = done - txn.first
        if result == CREATED and txn.conditions.size:
            result = self._check_conditions(txn.conditions, &index)
        if result == CREATED:
            self._receipts.append(_receipt(room, self._open, first, self._names._texts, &self._of))
            self._note_transaction(self._command, txn, self._caller_span(), first)
            return CREATED
        for place in range(done - 1, txn.first - 1, -1):
            self._roll_back(&events[place])
        self._last_timestamp = last_timestamp
        if result == ASK or result == EXISTS or result == ID_ALREADY_FAILED or self._is_limited:
            return ASK
        self._tables.record_failure(self._command.text(txn.id), result, index + 1)
        self._receipts.append(_refusal(room, result, index, done == txn.end))
        return result

    cdef int _check_transaction(self, Transaction *txn) except -1:
        """Return CREATED if the transaction's id is new and its legs may be tried, or else its result or ASK."""
        cdef Event *leg
        cdef Py_ssize_t place
        cdef Row note
        for place in range(txn.first, txn.end):
            leg = &self._command._events[place]
            if not self._is_supported(leg) or leg.fingerprint == txn.fingerprint:
                return ASK
        if self._find(txn.fingerprint, self._command.span(txn.id), &note):
            return EXISTS if not self._is_limited and self._repeats_transaction(txn, &note) else ASK
        if self._failed_ids or self._prefetched:
            id_ = self._command.text(txn.id)
            return ASK if id_ in self._prefetched else ID_ALREADY_FAILED if id_ in self._failed_ids else CREATED
        return CREATED

    cdef bint _repeats_transaction(self, Transaction *txn, Row *note) except -1:
        """Return True if the transaction is certainly a retry of the stored one whose note row is `note`."""
        cdef Event *leg
        cdef Py_ssize_t index
        cdef Row found
        if note.flags != NOTE or note.row - note.link != txn.end - txn.first:
            return False
        for index in range(txn.end - txn.first):
            leg = &self._command._events[txn.first + index]
            if not self._find(leg.fingerprint, self._command.span(leg.id), &found) or found.row != note.link + index:
                return False
            found.transaction_id.size = 0
            if not self._repeats(leg, &found):
                return False
        return _is_same(note.reference, self._command.span(txn.reference)) and _is_same(
            note.metadata, self._command.span(txn.metadata)
        )

    cdef int _check_conditions(self, Text conditions, Py_ssize_t *index) except -1:
        """Check a transaction's balance conditions. On a failure, `index` is set to the condition that failed."""
        cdef Log log = Log(self._command._payload, conditions.start, conditions.start + conditions.size, False)
        cdef Names names = self._names
        cdef Condition condition
        cdef Span id_
        cdef int32_t row
        cdef wide least, most
        cdef Py_ssize_t place
        for place in range(_read_array(&log)):
            _read_condition(&log, &condition)
            index[0], id_ = place, self._command.span(condition.account_id)
            row = names.row_of(_fingerprint(id_), id_)
            if row == UNKNOWN:
                return CONDITION_ACCOUNT_NOT_FOUND
            least = most = <wide>self._of.credits_posted[row] - self._of.debits_posted[row]
            if condition.with_holds:
                least, most = least - self._of.debits_pending[row], most + self._of.credits_pending[row]
            if condition.has_bound[0] and least < condition.bounds[0]:
                return CONDITION_NOT_MET
            if condition.has_bound[1] and most > condition.bounds[1]:
                return CONDITION_NOT_MET
        return CREATED

    cdef inline Span _caller_span(self) noexcept:
        return Span(PyBytes_AS_STRING(self._caller), Py_SIZE(self._caller))

    # Single transfers. The checks run in the order of CreateTransferResult.

    cdef inline bint _is_supported(self, Event *event) noexcept:
        """Return whether compiled code can handle this transfer for the current command version and caller.

        Version 1 has other rules for targets, and for overflows, which Python handles anyway.
        """
        if self._version < 5 and (event.flags & CARD_FLAGS or event.value_date):
            return False
        if event.target_id.size:
            return event.is_usual and self._version > 1 and not self._is_limited
        return event.is_usual and (self._version >= 4 or not event.flags & MAKER_ONLY)

    cdef inline int _create(self, Event *event, int64 time, Span transaction_id) except -1:
        """Apply a transfer or leg and return CREATED, or return the refusal, or ASK if Python must decide."""
        cdef Row row, target
        cdef int result
        if not self._is_supported(event):
            return ASK
        if self._find(event.fingerprint, self._command.span(event.id), &row):
            return EXISTS if self._repeats(event, &row) else ASK
        if self._failed_ids or self._prefetched:
            id_ = self._command.text(event.id)
            if self._prefetched and id_ in self._prefetched:
                return ASK
            if id_ in self._failed_ids:
                return ID_ALREADY_FAILED
        if (event.flags & CARD_FLAGS or event.value_date) and not self._may_use_cards(event.value_date, time):
            return ASK
        row.value_date, row.hold_total, row.expires_at = event.value_date, 0, 0
        row.id, row.reference = self._command.span(event.id), self._command.span(event.reference)
        row.debit, row.credit, row.amount, row.timestamp = event.debit, event.credit, event.amount, time
        row.code, row.flags, row.timeout_s = event.code, event.flags, event.timeout_s
        row.caller, row.transaction_id = self._caller_span(), transaction_id
        row.metadata = self._command.span(event.metadata)
        if not event.target_id.size:
            result = self._check_transfer(event, &row)
        elif self._prefetched_newest and self._command.text(event.target_id) in self._prefetched_newest:
            return ASK
        elif self._find_target(event.target_fingerprint, self._command.span(event.target_id), &target):
            result = self._check_targeted(event, &row, &target)
        elif self._prefetched and self._command.text(event.target_id) in self._prefetched:
            return ASK
        else:
            return REVERSED_TRANSFER_NOT_FOUND if event.flags & REVERSAL else PENDING_TRANSFER_NOT_FOUND
        if result == CREATED:
            self._enter(&row, &target if event.target_id.size else NULL, event.fingerprint)
            if row.flags & ADJUST or (row.flags & KEEP_REST and row.amount < row.target_amount):
                self._continue_hold(&row, event.target_fingerprint)
        return result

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
        return not event.currency.size or _is_same(self._currencies.span(account), self._command.span(event.currency))

    cdef bint _repeats(self, Event *event, Row *found) except -1:
        """Return True if the transfer is certainly a retry of the stored row `found`."""
        cdef Span reference = self._command.span(event.reference), target_id = self._command.span(event.target_id)
        cdef Row target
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
        if event.metadata.size and not _is_same(self._command.span(event.metadata), found.metadata):
            return False
        if _is_same(reference, found.reference) and event.code == found.code:
            return True
        if not target_id.size or not self._find_target(event.target_fingerprint, target_id, &target):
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
        if target.flags == NOTE or not self._has_currency(event, target.debit):
            return ASK
        if target.flags & MAKER_ONLY and not _is_same(target.caller, row.caller):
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
            return _check_adjustment(&self._of, row, target, event.amount)
        return _check_post(&self._of, row, target) if row.flags & POST else CREATED
