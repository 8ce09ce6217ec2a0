# The checks of ledger/rules/transfers.py that need only rows and balances. Part of applying.pyx.

# A check returns ASK instead of a result if Python must decide.
cdef enum:
    ASK = 255


cdef inline bint _names(int32_t named, int32_t account) noexcept:
    return named == account or named == UNNAMED


cdef inline int _not_found(Event *event) noexcept:
    return REVERSED_TRANSFER_NOT_FOUND if event.flags & REVERSAL else PENDING_TRANSFER_NOT_FOUND


cdef inline void _prefetch_balances(Balances *of, int32_t dr, int32_t cr) noexcept:
    prefetch(&of.guards[dr])
    prefetch(&of.guards[cr])
    prefetch(&of.debits_pending[dr])
    prefetch(&of.debits_posted[dr])
    prefetch(&of.credits_pending[cr])
    prefetch(&of.credits_posted[cr])


cdef inline int _check_open(Balances *of, Row *row) noexcept:
    cdef uint8_t of_debit = of.guards[row.debit], of_credit = of.guards[row.credit]
    if (of_debit | of_credit) & FROZEN and not row.flags & FORCED:
        return DEBIT_ACCOUNT_FROZEN if of_debit & FROZEN else CREDIT_ACCOUNT_FROZEN
    if (of_debit | of_credit) & CLOSED:
        return DEBIT_ACCOUNT_ALREADY_CLOSED if of_debit & CLOSED else CREDIT_ACCOUNT_ALREADY_CLOSED
    return CREATED


cdef inline int _check_limits(Balances *of, Row *row, int64 amount) noexcept:
    cdef int32_t dr = row.debit, cr = row.credit
    cdef wide debits = <wide>of.debits_pending[dr] + of.debits_posted[dr] + amount
    cdef wide credits = <wide>of.credits_pending[cr] + of.credits_posted[cr] + amount
    if debits > AMOUNT_MAX or credits > AMOUNT_MAX or <wide>row.timeout_s * NANOSECONDS + row.timestamp > AMOUNT_MAX:
        return ASK
    if row.flags & FORCED:
        return CREATED
    if of.guards[dr] & LIMITS_DEBITS and debits > <wide>of.credits_posted[dr] + of.limits[dr]:
        return EXCEEDS_CREDITS
    return EXCEEDS_DEBITS if of.guards[cr] & LIMITS_CREDITS and credits > of.debits_posted[cr] else CREATED


cdef inline void _balance(Balances *of, Row *row) noexcept:
    cdef int32_t dr = row.debit, cr = row.credit
    cdef wide room
    if row.flags & BALANCING_DEBIT:
        room = <wide>of.credits_posted[dr] + of.limits[dr] - of.debits_posted[dr] - of.debits_pending[dr]
        if room < row.amount:
            row.amount = <int64>room if room > 0 else 0
    if row.flags & BALANCING_CREDIT:
        room = <wide>of.debits_posted[cr] - of.credits_posted[cr] - of.credits_pending[cr]
        if room < row.amount:
            row.amount = <int64>room if room > 0 else 0


cdef int _check_post(Balances *of, Row *row, Row *hold) noexcept:
    if hold.flags & CLOSING and row.flags & FORCED:
        return ASK
    cdef int result = _check_open(of, row)
    return result if result or row.amount <= hold.amount else _check_limits(of, row, row.amount - hold.amount)


cdef int _check_adjustment(Balances *of, Row *row, Row *hold, int64 total, bint may_debit) noexcept:
    """Check an adjustment of a hold to the new `total`, and fill in `row` as a void of the hold's current row.

    `may_debit` says whether the caller may use the hold's debit account.
    """
    cdef int64 captured = _captured_before(hold), rest = hold.amount if total == NO_AMOUNT else total - captured
    if rest < 0 or hold.flags & CLOSING or <wide>row.timeout_s * NANOSECONDS + row.timestamp > AMOUNT_MAX:
        return ASK
    row.flags, row.amount, row.hold_total = row.flags | VOID, hold.amount, captured + rest
    if rest <= hold.amount and not 0 < _expiry_of(hold) < _expiry_of(row):
        return CREATED
    if not may_debit:
        return TARGET_NOT_PERMITTED
    return _check_open(of, row) or (_check_limits(of, row, rest - hold.amount) if rest > hold.amount else CREATED)


cdef inline int32_t _confirmed(Names names, int32_t guess, uint64 fingerprint, Slice name) noexcept:
    if not name.size:
        return UNNAMED
    return guess if guess >= 0 and _is_same(names._texts.slice(guess), name) else names.row_of(fingerprint, name)
