# Adds rows and rolls them back, like ledger/tables/ledger_tables.py. Nothing here refuses. Part of applying.pyx.

cdef struct Row:
    # A LedgerRow of ledger/row.py. Its texts point into their columns, and are valid only until a column grows.
    int64 row, amount, timestamp, link, target_amount, timeout_s, hold_total, expires_at
    int32_t debit, credit
    uint16_t code, flags, value_date
    Slice id, reference, target_id, caller, metadata, transaction_id


cdef inline bint _is_successor(int flags) noexcept:
    return flags & SUCCESSOR == SUCCESSOR


cdef inline int64 _expiry_of(Row *hold) noexcept:
    return hold.expires_at or (hold.timestamp + hold.timeout_s * NANOSECONDS if hold.timeout_s else 0)


cdef inline int _status_after(int flags) noexcept:
    if flags & POST:
        return POSTED
    return VOIDED if flags & VOID else EXPIRED


cdef inline int64 _captured_before(Row *hold) noexcept:
    return hold.hold_total - hold.amount if hold.flags & KEEP_REST else 0


cdef Slice _next_id(char *to, Slice row_id) noexcept:
    """Write the id of a hold's next row, like `next_successor_id`. `to` needs two bytes more than `row_id`."""
    cdef Py_ssize_t size = row_id.size, place = size - 1
    memcpy(to, row_id.at, size)
    if _hold_id(row_id).size == size:
        to[size], to[size + 1] = c' ', c'1'
        return Slice(to, size + 2)
    while to[place] == c'9':
        to[place] = c'0'
        place -= 1
    if to[place] == c' ':
        to[size], to[place + 1] = c'0', c'1'
        return Slice(to, size + 1)
    to[place] += 1
    return Slice(to, size)


cdef inline int64 _pending_change(int flags, int64 amount, int64 reserved) noexcept:
    """Return what a row adds to the pending balances, like `balance_change` in ledger/row.py."""
    if flags & PENDING:
        return amount
    return -reserved if flags & ENDING else 0


cdef inline int64 _posted_change(int flags, int64 amount) noexcept:
    return 0 if flags & (PENDING | VOID | EXPIRY) else amount


cdef int _assert_fits_target(Row *target, Row *row) except -1:
    """Assert that a reversal, post, void or expiry moves the money of the transfer that it targets."""
    if row.flags & REVERSAL:
        assert not target.flags & (PENDING | VOID)
        assert row.debit == target.credit and row.credit == target.debit
        return 0
    assert target.flags & PENDING
    assert row.debit == target.debit and row.credit == target.credit
    if row.flags & POST:
        assert row.amount <= target.amount or row.flags & FORCED
    else:
        assert row.amount == target.amount
    return 0


cdef inline int _assert_within_limits(Balances *of, int32_t debit, int32_t credit) except -1:
    cdef wide debits, credits
    if of.guards[debit] & LIMITS_DEBITS:
        debits = <wide>of.debits_pending[debit] + of.debits_posted[debit]
        assert debits <= <wide>of.credits_posted[debit] + of.limits[debit]
    if of.guards[credit] & LIMITS_CREDITS:
        credits = <wide>of.credits_pending[credit] + of.credits_posted[credit]
        assert credits <= of.debits_posted[credit]
    return 0


@cython.final
cdef class TypedRows:
    """Gives compiled code typed access to the columns of a block, or of a part of the retained holds.

    `last` is the newest column, which this module may not know. For a block, `first` is its first row number and `rows`
    is None. For a part, `rows` has the number of each row, and `ended` counts the holds whose end has not been reported
    to RetainedHolds yet.
    """

    cdef object cells, last
    cdef TextColumn ids, references, target_ids, callers, metadata, transaction_ids
    cdef array debits, credits, amounts, timestamps, codes, flags, links, target_amounts, timeouts, rows
    cdef array value_dates, hold_totals, deadlines
    cdef tuple numbers
    cdef int64 first, ended

    def __init__(self, cells, int64 first, array rows):
        self.cells, self.last, self.first, self.rows = cells, cells.all[len(cells.all) - 1], first, rows
        self.ids, self.references, self.target_ids = cells.ids, cells.references, cells.target_ids
        self.callers, self.metadata, self.transaction_ids = cells.callers, cells.metadata, cells.transaction_ids
        self.numbers = (
            cells.debits, cells.credits, cells.amounts, cells.timestamps, cells.codes, cells.flags, cells.links,
            cells.target_amounts, cells.timeouts, cells.value_dates, cells.hold_totals, cells.deadlines,
        )
        (
            self.debits, self.credits, self.amounts, self.timestamps, self.codes, self.flags, self.links,
            self.target_amounts, self.timeouts, self.value_dates, self.hold_totals, self.deadlines,
        ) = self.numbers
        for column in self.numbers:
            assert len(column) == len(self.ids)

    cdef inline Py_ssize_t count(self) noexcept:
        return Py_SIZE(self.flags)

    cdef inline Py_ssize_t place_of(self, int64 row) except -1:
        cdef Py_ssize_t place = row - self.first if self.rows is None else _place_of(self.rows, row)
        assert 0 <= place < self.count()
        return place

    cdef void prefetch(self, Py_ssize_t place) noexcept:
        """Prefetch the memory that `read` will need for the row at `place`."""
        self.prefetch_outline(place)
        prefetch(self.amounts.data.as_longlongs + place)
        prefetch(self.timestamps.data.as_longlongs + place)
        prefetch(self.codes.data.as_ushorts + place)
        prefetch(self.target_amounts.data.as_longlongs + place)
        prefetch(self.timeouts.data.as_longlongs + place)
        prefetch(self.value_dates.data.as_ushorts + place)
        prefetch(self.hold_totals.data.as_longlongs + place)
        prefetch(self.deadlines.data.as_longlongs + place)
        prefetch(self.references._ends.data.as_longlongs + place)
        prefetch(self.target_ids._ends.data.as_longlongs + place)
        prefetch(self.metadata._ends.data.as_longlongs + place)
        prefetch(self.transaction_ids._ends.data.as_longlongs + place)

    cdef inline void prefetch_outline(self, Py_ssize_t place) noexcept:
        prefetch(self.ids._ends.data.as_longlongs + place)
        prefetch(self.callers._ends.data.as_longlongs + place)
        prefetch(self.debits.data.as_ints + place)
        prefetch(self.credits.data.as_ints + place)
        prefetch(self.flags.data.as_ushorts + place)
        prefetch(self.links.data.as_longlongs + place)

    cdef inline int read_outline(self, Py_ssize_t place, Row *row) except -1:
        """Read only the number, id, caller, accounts, flags and link of the row at `place`."""
        assert 0 <= place < self.count()
        row.row = self.first + place if self.rows is None else self.rows.data.as_longlongs[place]
        row.id, row.caller = self.ids.slice(place), self.callers.slice(place)
        row.debit, row.credit = self.debits.data.as_ints[place], self.credits.data.as_ints[place]
        row.flags, row.link = self.flags.data.as_ushorts[place], self.links.data.as_longlongs[place]
        return 0

    cdef inline int read(self, Py_ssize_t place, Row *row) except -1:
        self.read_outline(place, row)
        row.reference, row.target_id = self.references.slice(place), self.target_ids.slice(place)
        row.metadata, row.transaction_id = self.metadata.slice(place), self.transaction_ids.slice(place)
        row.amount, row.timestamp = self.amounts.data.as_longlongs[place], self.timestamps.data.as_longlongs[place]
        row.code, row.timeout_s = self.codes.data.as_ushorts[place], self.timeouts.data.as_longlongs[place]
        row.target_amount = self.target_amounts.data.as_longlongs[place]
        row.value_date = self.value_dates.data.as_ushorts[place]
        row.hold_total, row.expires_at = self.hold_totals.data.as_longlongs[place], self.deadlines.data.as_longlongs[place]
        return 0

    cdef int reserve(self, TransferCommand command) except -1:
        # Without spare capacity, the columns of a full batch lie 64 KiB apart and evict each other from the cache.
        cdef Py_ssize_t count = command._count + command._transaction_count + command._successors + SPARE_CELLS
        for column in self.numbers:
            _reserve(<array>column, count)
        self.ids.reserve(0, command._id_bytes)
        self.references.reserve(0, command._reference_bytes)
        self.target_ids.reserve(0, command._target_bytes)
        for texts in (self.ids, self.references, self.target_ids, self.callers, self.metadata, self.transaction_ids):
            _reserve((<TextColumn>texts)._ends, count)
        return 0

    cdef inline int append(self, Row *row) except -1:
        # Append the target's id first, because it may point into `ids`, which moves when it grows.
        self.target_ids.add(row.target_id)
        self.ids.add(row.id)
        self.references.add(row.reference)
        self.callers.add(row.caller)
        self.metadata.add(row.metadata)
        self.transaction_ids.add(row.transaction_id)
        _append[int32_t](self.debits, row.debit)
        _append[int32_t](self.credits, row.credit)
        _append[int64](self.amounts, row.amount)
        _append[int64](self.timestamps, row.timestamp)
        _append[uint16_t](self.codes, row.code)
        _append[uint16_t](self.flags, row.flags)
        _append[int64](self.links, row.link)
        _append[int64](self.target_amounts, row.target_amount)
        _append[int64](self.timeouts, row.timeout_s)
        _append[uint16_t](self.value_dates, row.value_date)
        _append[int64](self.hold_totals, row.hold_total)
        _append[int64](self.deadlines, row.expires_at)
        return 0

    cdef int roll_back(self) except -1:
        for column in self.numbers:
            _shorten(<array>column, 1)
        self.ids.roll_back()
        self.references.roll_back()
        self.callers.roll_back()
        self.metadata.roll_back()
        self.transaction_ids.roll_back()
        return self.target_ids.roll_back()


cdef inline Py_ssize_t _last_not_above(list numbers, int64 wanted) except -2:
    """Return the index of the last number that is at most `wanted`, or -1. The numbers must ascend."""
    cdef Py_ssize_t low = 0, high = len(numbers), middle
    while low < high:
        middle = (low + high) // 2
        if <int64>numbers[middle] <= wanted:
            low = middle + 1
        else:
            high = middle
    return low - 1


cdef inline void _prefetch_for_replay(Balances *of, RowLists histories, int32_t account) noexcept:
    """Prefetch what `replay` will need of an account. This reads nothing, so the number need not be checked yet."""
    prefetch(of.debits_pending + account)
    prefetch(of.debits_posted + account)
    prefetch(of.credits_pending + account)
    prefetch(of.credits_posted + account)
    prefetch(of.limits + account)
    prefetch(of.guards + account)
    prefetch(of.stamps + account)
    histories.prefetch(account, 0)


def replay(tables, block):
    """Apply a block's rows to balances and histories. Raises IndexError or OverflowError if the block is corrupt."""
    cdef Balances of = _balances_of(tables.accounts)
    cdef TypedRows typed = TypedRows(block, block.first, None)
    cdef int64 base = tables.transfers.base, pending, posted
    cdef Py_ssize_t place
    cdef Row row
    cdef RowLists histories = tables.histories.rows
    cdef Saver saver = Saver(tables.accounts)
    cdef Py_ssize_t count = len(tables.accounts)
    assert all([len(column) == count for column in (*tables.accounts.mutable_columns(), tables.accounts.stamps)])
    histories.cover()
    for place in range(typed.count()):
        if place + AHEAD < typed.count():
            _prefetch_for_replay(&of, histories, typed.debits.data.as_ints[place + AHEAD])
            _prefetch_for_replay(&of, histories, typed.credits.data.as_ints[place + AHEAD])
        typed.read(place, &row)
        if not (0 <= row.debit < count and 0 <= row.credit < count):
            raise IndexError(f"row {row.row} names an unknown account")
        if row.flags == NOTE:
            continue
        if row.target_amount < -AMOUNT_MAX:
            raise OverflowError(f"row {row.row} has a negative amount")
        pending = _pending_change(row.flags, row.amount, row.target_amount)
        posted = _posted_change(row.flags, row.amount)
        saver.save(&of, row.debit)
        saver.save(&of, row.credit)
        with cython.overflowcheck(True):
            if pending:
                of.debits_pending[row.debit] = of.debits_pending[row.debit] + pending
                of.credits_pending[row.credit] = of.credits_pending[row.credit] + pending
            of.debits_posted[row.debit] = of.debits_posted[row.debit] + posted
            of.credits_posted[row.credit] = of.credits_posted[row.credit] + posted
        histories.append(row.debit, row.row, base)
        histories.append(row.credit, row.row, base)


cdef class Tables:
    """The compiled code's handle on one LedgerTables object, whose tables it changes in place.

    Between `_begin` and `_end`, this class caches the counters below, and Python must not use the tables. `_volume`,
    `_opened` and `_noted` are still to be added to LedgerTables.volume, PendingTable.open_count and RowStore.notes.
    `_first_row` is the first row of the oldest block. `_typed` is keyed by a block's index, or by -1 minus the index of
    a part of the retained holds. `_recent` is the block among them that was used last.
    """

    cdef object _tables, _accounts, _transfers, _pendings, _retained, _reversed
    cdef RowLists _histories
    cdef Saver _saver
    cdef list _firsts, _first_slots, _part_rows, _part_slots
    cdef dict _typed
    cdef IdRows _rows, _newest
    cdef Deadlines _deadlines
    cdef TypedRows _open, _recent
    cdef array _pending_rows
    cdef Balances _of
    cdef int64 _base, _first_row, _last_timestamp, _opened, _noted
    cdef wide _volume

    def __init__(self, tables):
        transfers = tables.transfers
        self._tables, self._transfers, self._pendings = tables, transfers, tables.pendings
        self._retained, self._reversed, self._rows = transfers.retained, transfers.reversed_amounts, transfers.rows
        self._firsts, self._first_slots = transfers.firsts, transfers.first_slots
        self._part_rows, self._part_slots = transfers.retained.first_rows, transfers.retained.first_slots
        self._accounts, self._histories = tables.accounts, tables.histories.rows
        self._deadlines, self._newest, self._typed = tables.pendings.deadlines, transfers.newest, {}

    cdef int _begin(self) except -1:
        block = self._transfers.open
        if self._open is None or self._open.cells is not block:
            self._open, self._pending_rows = TypedRows(block, block.first, None), block.pending_rows
        if self._saver is None or self._saver.view_number != <uint32_t>self._accounts.view_number:
            self._saver = Saver(self._accounts)
        self._of = _balances_of(self._accounts)
        self._histories.cover()
        self._base, self._first_row = self._transfers.base, self._firsts[0]
        self._last_timestamp = self._transfers.last_timestamp
        return 0

    cdef int _end(self) except -1:
        cdef TypedRows typed
        if len(self._open.last) != self._open.count():
            self._open.cells.pad()
        self._transfers.last_timestamp = self._last_timestamp
        self._tables.volume += _int_of(self._volume)
        if self._opened:
            self._pendings.open_count += self._opened
        if self._noted:
            self._transfers.notes += self._noted
        self._volume = self._opened = self._noted = 0
        if self._typed:
            for typed in self._typed.values():
                if typed.ended:
                    self._retained.note_ended(typed.links[0], typed.ended)
            self._typed.clear()
            self._recent = None
        return 0

    # Finding rows.

    cdef TypedRows _typed_part(self, Py_ssize_t number):
        cdef TypedRows typed = self._typed.get(number)
        if typed is None and number >= 0:
            block = self._transfers.blocks[number]
            typed = self._typed[number] = TypedRows(block, block.first, None)
        elif typed is None:
            part = self._retained.part(-1 - number)
            typed = self._typed[number] = TypedRows(part.cells, 0, part.rows)
        return typed

    cdef inline TypedRows _typed_of_row(self, int64 row):
        if row >= self._open.first:
            return self._open
        if row >= self._first_row:
            if self._recent is None or not 0 <= row - self._recent.first < self._recent.count():
                self._recent = self._typed_part(_last_not_above(self._firsts, row))
            return self._recent
        return self._typed_part(-1 - _last_not_above(self._part_rows, row))

    cdef int _read(self, int64 number, Row *row) except -1:
        """Read the row with this number, which must be in memory, into `row`."""
        cdef TypedRows typed = self._typed_of_row(number)
        return typed.read(typed.place_of(number), row)

    cdef int _read_outline(self, int64 number, Row *row) except -1:
        cdef TypedRows typed = self._typed_of_row(number)
        return typed.read_outline(typed.place_of(number), row)

    cdef inline bint _find(self, uint64 fingerprint, Slice id_, Row *row, bint is_outline=False) except -1:
        """Read the row with this id, or only its outline, into `row`. Return False if no row in memory has the id."""
        cdef uint64 place = fingerprint
        while self._rows.slot(place).number:
            if self._rows.slot(place).key == fingerprint:
                if is_outline:
                    self._read_outline(self._rows.slot(place).number - 1, row)
                else:
                    self._read(self._rows.slot(place).number - 1, row)
                if _is_same(row.id, id_):
                    return True
            place += ROW_SHARDS
        return False

    cdef inline bint _find_target(self, uint64 fingerprint, Slice id_, Row *row, bint is_outline=False) except -1:
        """Read the row that a target id refers to, like RowStore.target. Return False if it is not in memory."""
        cdef uint64 place = fingerprint
        while self._newest.slot(place).number:
            if self._newest.slot(place).key == fingerprint:
                self._read(self._newest.slot(place).number - 1, row)
                if _is_same(_hold_id(row.id), id_):
                    return True
            place += ROW_SHARDS
        return self._find(fingerprint, id_, row, is_outline)

    cdef int _prefetch_row(self, Event *event, int step, bint is_outline) except -1:
        """Prefetch what `_find_target` will read, in two steps. Step 1 also notes the target's accounts."""
        cdef int64 row = self._newest.first_with(event.target_fingerprint) if self._newest._count else -1
        if row < 0:
            row = self._rows.first_with(event.target_fingerprint)
        if row < 0:
            return 0
        cdef TypedRows typed = self._typed_of_row(row)
        cdef Py_ssize_t place = typed.place_of(row)
        if step == 0 and is_outline:
            typed.prefetch_outline(place)
        elif step == 0:
            typed.prefetch(place)
        else:
            prefetch(typed.ids.at(place))
            prefetch(typed.ids.at(place + 1))
            prefetch(typed.callers.at(place))
            if not is_outline:
                prefetch(typed.references.at(place))
                prefetch(typed.references.at(place + 1))
                prefetch(typed.metadata.at(place))
            event.likely_debit, event.likely_credit = typed.debits.data.as_ints[place], typed.credits.data.as_ints[place]
        return 0

    cdef int _read_pending(self, int64 slot, Row *row) except -1:
        """Read the row of the open hold with this slot number, like RowStore.open_pending."""
        cdef Py_ssize_t number = _last_not_above(self._first_slots, slot)
        cdef TypedRows typed = self._typed_part(number if number >= 0 else -1 - _last_not_above(self._part_slots, slot))
        if number < 0:
            return typed.read(_place_of(typed.links, slot), row)
        return typed.read(typed.cells.pending_rows[slot - <int64>self._first_slots[number]] - typed.first, row)

    # Adding rows and rolling them back.

    cdef inline int _enter(self, Row *row, Row *target, uint64 fingerprint) except -1:
        """Add a row and move the balances, like LedgerTables.enter. `target` is NULL if the row has no target.

        This fills in the row's number, its link, and its target's id and amount.
        """
        assert row.debit != row.credit
        assert row.amount >= 0
        self._saver.save(&self._of, row.debit)
        self._saver.save(&self._of, row.credit)
        row.row = self._open.first + self._open.count()
        row.link, row.target_amount, row.target_id = NO_LINK, 0, Slice(NULL, 0)
        if row.flags & PENDING:
            row.link = self._deadlines.next_slot()
            _append[uint8_t](self._deadlines._statuses, PENDING_OPEN)
            _append[int64](self._pending_rows, row.row)
            self._opened += 1
            if row.timeout_s:
                self._deadlines.add(_expiry_of(row), row.link)
            self._set_closed(row, True)
        elif target != NULL:
            _assert_fits_target(target, row)
            assert target.row < row.row
            row.link, row.target_amount, row.target_id = target.row, target.amount, target.id
            if row.flags & REVERSAL:
                self._reversed.add(target.row, row.amount)
            else:
                self._set_status(target, _status_after(row.flags))
                if not row.flags & POST:
                    self._set_closed(target, False)
        if row.flags != EXPIRY:
            assert row.timestamp >= self._last_timestamp
            self._last_timestamp = row.timestamp
            self._rows.put(fingerprint, row.row)
        self._move(row, 1)
        if row.amount and not row.flags & UNLIMITED:
            _assert_within_limits(&self._of, row.debit, row.credit)
        self._count_empty_hold(row, 1)
        self._open.append(row)
        self._histories.append(row.debit, row.row, self._base)
        return self._histories.append(row.credit, row.row, self._base)

    cdef int _continue_hold(self, Row *ending, uint64 fingerprint) except -1:
        """Add the row that reserves the rest of the hold that `ending` ended. `fingerprint` hashes the hold's id."""
        cdef char id_[ID_LENGTH_MAX + 32]
        cdef Row row
        self._read(ending.link, &row)
        assert row.id.size + 2 <= <Py_ssize_t>sizeof(id_)
        if row.flags & KEEP_REST:
            self._newest.slot_of(fingerprint, row.row).number = ending.row + 2
        else:
            self._newest.put(fingerprint, ending.row + 1)
        cdef int64 captured = _captured_before(&row)
        if ending.flags & ADJUST:
            row.hold_total, row.amount = ending.hold_total, ending.hold_total - captured
        else:
            row.hold_total, row.amount = captured + row.amount, row.amount - ending.amount
        row.expires_at = _expiry_of(ending) or _expiry_of(&row)
        row.timeout_s = (row.expires_at - ending.timestamp - 1) // NANOSECONDS + 1 if row.expires_at else 0
        row.id, row.timestamp, row.transaction_id = _next_id(id_, row.id), ending.timestamp, ending.transaction_id
        row.flags, row.value_date = SUCCESSOR | row.flags & MAKER_ONLY | ending.flags & LINKED, 0
        return self._enter(&row, NULL, _fingerprint(row.id))

    cdef int _note_transaction(self, TransferCommand command, Transaction *txn, Slice caller, int64 first) except -1:
        """Add the note row of a transaction, whose first leg is at offset `first` of the open block."""
        cdef Row row
        row.id, row.metadata, row.caller = command.slice(txn.id), command.slice(txn.metadata), caller
        row.reference = command.slice(txn.reference)
        row.target_id = row.transaction_id = Slice(NULL, 0)
        row.debit = row.credit = self._open.debits.data.as_ints[first]
        row.amount = row.target_amount = row.timeout_s = row.value_date = row.hold_total = row.expires_at = 0
        row.timestamp, row.code, row.flags, row.link = self._last_timestamp, TRANSACTION, NOTE, self._open.first + first
        self._rows.put(txn.fingerprint, self._open.first + self._open.count())
        self._noted += 1
        return self._open.append(&row)

    cdef int _roll_back(self, Event *event) except -1:
        """Undo the last transfer, including the second row that it added if it continued a hold."""
        cdef Py_ssize_t last = self._open.count() - 1
        cdef Row ending
        if _is_successor(self._open.flags.data.as_ushorts[last]):
            self._open.read(last - 1, &ending)
            self._newest.remove(event.target_fingerprint, ending.row + 1)
            if ending.target_id.size > event.target_id.size:
                self._newest.put(event.target_fingerprint, ending.link)
            self._roll_back_row(_fingerprint(self._open.ids.slice(last)))
        return self._roll_back_row(event.fingerprint)

    cdef int _roll_back_row(self, uint64 fingerprint) except -1:
        """Undo the last row, like LedgerTables._roll_back. `fingerprint` is the hash of the row's id."""
        cdef Row row, target
        self._open.read(self._open.count() - 1, &row)
        self._histories.roll_back(row.credit)
        self._histories.roll_back(row.debit)
        self._move(&row, -1)
        self._count_empty_hold(&row, -1)
        if row.flags & PENDING:
            self._set_closed(&row, False)
            if row.timeout_s:
                self._deadlines.roll_back(row.link)
            _shorten(self._deadlines._statuses, 1)
            _shorten(self._pending_rows, 1)
            self._opened -= 1
        elif row.flags & REVERSAL:
            self._reversed.add(row.link, -row.amount)
        elif row.flags & (POST | VOID):
            self._read(row.link, &target)
            self._set_status(&target, PENDING_OPEN)
            if row.flags & VOID:
                self._set_closed(&target, True)
        self._rows.remove(fingerprint, row.row)
        return self._open.roll_back()

    cdef inline int _count_empty_hold(self, Row *row, int sign) except -1:
        """Update PendingTable.empty_holds for a row that is added (`sign` is 1) or rolled back (-1)."""
        if row.flags & PENDING:
            if not row.amount:
                self._pendings.count_empty_hold(row.debit, row.credit, sign)
        elif row.flags & (POST | VOID | EXPIRY) and not row.target_amount:
            self._pendings.count_empty_hold(row.debit, row.credit, -sign)
        return 0

    cdef inline int _move(self, Row *row, int64 sign) except -1:
        """Add the same change to the debits of one account and to the credits of the other."""
        cdef int64 pending = sign * _pending_change(row.flags, row.amount, row.target_amount)
        cdef int64 posted = sign * _posted_change(row.flags, row.amount)
        self._of.debits_pending[row.debit] += pending
        self._of.credits_pending[row.credit] += pending
        self._of.debits_posted[row.debit] += posted
        self._of.credits_posted[row.credit] += posted
        assert self._of.debits_pending[row.debit] >= 0
        assert self._of.credits_pending[row.credit] >= 0
        assert self._of.debits_posted[row.debit] >= 0
        assert self._of.credits_posted[row.credit] >= 0
        self._volume += sign * row.amount
        return 0

    cdef inline int _set_status(self, Row *pending, uint8_t status) except -1:
        """End an open hold with this status, or reopen an ended hold if the status is PENDING_OPEN."""
        cdef uint8_t *cell = self._deadlines.status(pending.link)
        cdef int ended = -1 if status == PENDING_OPEN else 1
        assert (cell[0] == PENDING_OPEN) != (status == PENDING_OPEN)
        cell[0] = status
        self._opened -= ended
        cdef TypedRows typed
        if pending.row < self._first_row:
            typed = self._typed_of_row(pending.row)
            typed.ended += ended
        return 0

    cdef inline void _set_closed(self, Row *pending, bint is_closed) noexcept:
        cdef uint8_t *guards = self._of.guards
        if pending.flags & CLOSING_DEBIT:
            guards[pending.debit] = guards[pending.debit] & ~CLOSED | CLOSED * is_closed
        if pending.flags & CLOSING_CREDIT:
            guards[pending.credit] = guards[pending.credit] & ~CLOSED | CLOSED * is_closed
