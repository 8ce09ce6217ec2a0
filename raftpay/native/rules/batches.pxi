# Applies transfers, linked chains and transactions by the rules of ledger/rules/. Part of applying.pyx.

@cython.final
cdef class CommandApplier(TransferRules):
    """Applies TransferCommands to the ledger's tables and expires holds, calling Python for the rare cases.

    `ask` is the Python fallback for a chain of transfers, and `ask_transaction` for a transaction. `spends_id` is
    SPENDS_ID of ledger/spent_ids.py. `answered` counts the transfers, legs and reversals of transactions that
    were decided without Python.

    Adding `_shift` to an event's index gives the index of its result, and the offset of its time. `_name` is the sender
    of the current request.
    """

    cdef object _ask, _ask_transaction
    cdef tuple _spends_id
    cdef list _results, _receipts
    cdef bytearray _receipt
    cdef Py_ssize_t _next_prefetch, _shift
    cdef str _name
    cdef readonly int64 answered

    def __init__(self, tables, ask, ask_transaction, tuple spends_id not None, dict masked not None):
        TransferRules.__init__(self, tables, masked)
        self._ask, self._ask_transaction, self._spends_id = ask, ask_transaction, spends_id
        self._receipt = bytearray(RECEIPT_BYTES_MAX)

    def ids_to_prefetch(self, TransferCommand command not None):
        """Return the arguments for RowHistory.prefetch: the ids to look up on disk, `refunded_ids` and `reversed_ids`.

        The first are the non-empty ids of the command's transfers and transactions, and of targets not in memory.
        """
        cdef TextColumn ids = TextColumn()
        cdef list refunded_ids = [], reversed_ids = []
        cdef bint is_found
        cdef Event *event
        cdef Py_ssize_t place
        cdef Row row
        ids.reserve(0, command._id_bytes)
        _reserve(ids._ends, command._count)
        for place in range(command._count):
            if command._events[place].id.size:
                ids.add(command.slice(command._events[place].id))
        for place in range(command._transaction_count):
            if command._transactions[place].id.size:
                ids.add(command.slice(command._transactions[place].id))
            if command._transactions[place].reverses.size:
                self._name_reversed(command, &command._transactions[place], ids, reversed_ids)
        if not command._target_bytes:
            return ids, refunded_ids, reversed_ids
        self._begin()
        for place in range(command._count):
            event = &command._events[place]
            self._prefetch_targets(command, place)
            if not event.target_id.size:
                continue
            is_found = self._find_target(event.target_fingerprint, command.slice(event.target_id), &row, True)
            # A retained hold that has ended may have been continued in rows that are only on disk.
            if not is_found or (row.row < self._first_row and self._deadlines.status(row.link)[0] != PENDING_OPEN):
                ids.add(command.slice(event.target_id))
            if event.flags & REVERSAL and (not is_found or row.flags & REVERSAL):
                refunded_ids.append(command.text(event.target_id))
        self._end()
        return ids, refunded_ids, reversed_ids

    cdef int _name_reversed(
        self, TransferCommand command, Transaction *txn, TextColumn ids, list reversed_ids
    ) except -1:
        """Add the ids that the legs of a reversal may get, and its target unless that needs no row on disk."""
        cdef Slice target = command.slice(txn.reverses)
        cdef char id_[ID_LENGTH_MAX + 4]
        cdef Py_ssize_t index, count = LEGS_MAX
        cdef Row note, leg
        self._begin()
        cdef bint needs_disk = not self._find(_fingerprint(target), target, &note) or note.flags != NOTE
        if not needs_disk:
            count = min(count, note.row - note.link)
            for index in range(note.row - note.link):
                self._read_outline(note.link + index, &leg)
                needs_disk |= leg.flags & REVERSAL != 0
        self._end()
        if needs_disk:
            ids.add(target)
            reversed_ids.append(command.text(txn.reverses))
        for index in range(count):
            ids.add(_leg_id(id_, command.slice(txn.id), index))
        return 0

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
            row.id = row.reference = row.caller = row.metadata = row.transaction_id = Slice(NULL, 0)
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
        assert not command._is_outline
        cdef list results = [CREATED] * command._size, receipts = []
        self._receipts = receipts
        self._command, self._version, self._results, self._next_prefetch = command, version, results, 0
        self._has_one_currency = len(self._currencies._texts) == 1
        self._find_accounts()
        self._resume()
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
        self._release_texts()
        self._command = self._results = self._receipts = None
        return results, receipts

    cdef inline int _begin_request(self, str name) except -1:
        if name is not self._name:
            self._tables.begin_request(name)
            self._name, self._rights = name, Rights(self._tables.caller, self._tables.access, self._names._texts)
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
                names._texts.prefetch_text(command._events[place + STEP].debit)
                names._texts.prefetch_text(command._events[place + STEP].credit)
            if place >= 0:
                event = &command._events[place]
                event.debit = _confirmed(names, event.debit, event.debit_fingerprint, command.slice(event.debit_account))
                event.credit = _confirmed(names, event.credit, event.credit_fingerprint, command.slice(event.credit_account))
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
                        self._prefetch_row(event, step - 1, False)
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
        return self._resume()

    cdef inline bint _try_chain(self, Py_ssize_t first, Py_ssize_t end) except -1:
        """Apply or refuse the whole linked chain. Return False, with nothing changed, if Python must decide."""
        cdef Event *events = self._command._events
        cdef int64 last_timestamp = self._last_timestamp
        cdef Py_ssize_t place, failed
        cdef int result = CREATED
        for failed in range(first, end):
            if failed >= self._next_prefetch:
                self._prefetch(failed)
            result = self._create(&events[failed], self._command.time + failed + self._shift, Slice(NULL, 0))
            if result != CREATED:
                break
        else:
            return True
        for place in range(failed - 1, first - 1, -1):
            self._roll_back(&events[place])
        self._last_timestamp = last_timestamp
        if result == ASK:
            return False
        if result == EXISTS and failed == first:
            return self._try_repeated(first, end)
        for place in range(first, end):
            self._results[place + self._shift] = result if place == failed else LINKED_EVENT_FAILED
        if self._spends_id[result]:
            self._record_failure(events[failed].fingerprint, events[failed].id, result, 0)
        return True

    cdef bint _try_repeated(self, Py_ssize_t first, Py_ssize_t end) except -1:
        """Give EXISTS to a chain whose first transfer is a retry, if all its others are too. Else return False."""
        cdef Event *event
        cdef Py_ssize_t place
        cdef Row found
        for place in range(first + 1, end):
            event = &self._command._events[place]
            self._release_texts()
            if not self._is_supported(event) or not self._find_stored(event.fingerprint, event.id, &found):
                return False
            if not self._repeats(event, &found):
                return False
        for place in range(first, end):
            self._results[place + self._shift] = EXISTS
        return True

    # Transactions.

    cdef int _create_transaction(self, Transaction *txn, Py_ssize_t place) except -1:
        """Apply a transaction, falling back to Python if necessary. `place` is the index of its result."""
        cdef int64 time = self._command.time + place
        cdef int result = ASK
        if txn.is_usual:
            result = self._try_reversal(txn, time) if txn.reverses.size else self._try_transaction(txn, time)
        if result != ASK:
            self._results[place] = result
            self.answered += txn.end - txn.first or 1
            return 0
        self._end()
        decoded = self._command.decoded_transaction(txn)
        self._results[place], receipt = self._ask_transaction(decoded, time)
        self._receipts.append(receipt)
        return self._resume()

    cdef int _try_transaction(self, Transaction *txn, int64 time) except -1:
        """Apply or refuse the transaction and add its receipt. Return its result, or ASK with nothing changed."""
        cdef Event *events = self._command._events
        cdef Slice id_ = self._command.slice(txn.id)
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
            self._note_transaction(self._command, txn, self._rights.name, first)
            return CREATED
        for place in range(done - 1, txn.first - 1, -1):
            self._roll_back(&events[place])
        self._last_timestamp = last_timestamp
        if result == ASK or result == EXISTS or result == ID_ALREADY_FAILED:
            return ASK
        self._record_failure(txn.fingerprint, txn.id, result, index + 1)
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
        self._release_texts()
        if self._find_stored(txn.fingerprint, txn.id, &note):
            return EXISTS if self._repeats_transaction(txn, &note) else ASK
        return ID_ALREADY_FAILED if self._has_failed(txn.fingerprint, txn.id) else CREATED

    cdef bint _repeats_transaction(self, Transaction *txn, Row *note) except -1:
        """Return True if the transaction is certainly a retry of the stored one whose note row is `note`."""
        cdef Event *leg
        cdef Py_ssize_t index
        cdef Row found
        if note.flags != NOTE or note.row - note.link != txn.end - txn.first:
            return False
        for index in range(txn.end - txn.first):
            leg = &self._command._events[txn.first + index]
            if not self._find_stored(leg.fingerprint, leg.id, &found) or found.row != note.link + index:
                return False
            found.transaction_id.size = 0
            if not self._repeats(leg, &found):
                return False
        return _is_same(note.reference, self._command.slice(txn.reference)) and _is_same(
            note.metadata, self._command.slice(txn.metadata)
        )

    cdef int _try_reversal(self, Transaction *txn, int64 time) except -1:
        """Like `_try_transaction`, for a new transaction that reverses one in memory."""
        cdef TransferCommand command = self._command
        cdef Slice reversed_id = command.slice(txn.reverses)
        cdef Py_ssize_t next_prefetch = self._next_prefetch
        cdef Target targets[LEGS_MAX]
        cdef Row note
        self._release_texts()
        if self._version < SETTINGS_VERSION or self._find_stored(txn.fingerprint, txn.id, &note):
            return ASK
        if not self._find(_fingerprint(reversed_id), reversed_id, &note) or note.flags != NOTE:
            return ASK
        cdef int count = self._list_targets(&note, targets)
        if not count:
            return ASK
        self._command, self._next_prefetch = command.undoing(txn, targets, count, note.metadata), count
        cdef int result = self._try_transaction(self._command._transactions, time)
        self._command, self._next_prefetch = command, next_prefetch
        return result

    cdef int _list_targets(self, Row *note, Target *targets) except -1:
        """List the legs to undo, last first, like `_undoing_legs`. Return their number, or 0 if Python must decide."""
        cdef Row leg, newest
        cdef int64 number
        cdef int count = 0
        cdef uint8_t status
        cdef bint is_visible = False
        for number in range(note.row - 1, note.link - 1, -1):
            self._read(number, &leg)
            is_visible |= self._rights.sees(&leg)
            if leg.flags & VOID or _is_successor(leg.flags):
                continue
            if leg.flags & PENDING:
                self._find_target(_fingerprint(leg.id), leg.id, &newest)
                status = self._deadlines.status(newest.link)[0]
                if status == POSTED or _captured_before(&newest):
                    return 0
                if status != PENDING_OPEN:
                    continue
            assert count < LEGS_MAX
            targets[count] = Target(leg.id, VOID if leg.flags & PENDING else REVERSAL)
            count += 1
        return count if is_visible else 0

    cdef int _check_conditions(self, Extent conditions, Py_ssize_t *index) except -1:
        """Check a transaction's balance conditions. On a failure, `index` is set to the condition that failed."""
        cdef Parser parser = Parser(self._command._payload, conditions.start, conditions.start + conditions.size, False)
        cdef Names names = self._names
        cdef Condition condition
        cdef Slice id_
        cdef int32_t row
        cdef wide least, most
        cdef Py_ssize_t place
        for place in range(_read_array(&parser)):
            _read_condition(&parser, &condition)
            index[0], id_ = place, self._command.slice(condition.account_id)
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
