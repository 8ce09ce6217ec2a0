# Finds the writes of a limited caller that the leader's checks would certainly pass. Part of applying.pyx.
#
# The Python code in server/writes/account_scope.py and scope_check.py is the specification, and makes every refusal.
# These rules keep a right from getting wider here:
#
# 1. A request is read as a TransferCommand, so it means here what it means to the ledger.
# 2. Whatever is malformed or unusual is left to Python.
# 3. An event passes only because of facts that never change, such as a row or the flags of an existing account.

@cython.final
cdef class Screening:
    """Screens one request of a limited caller. `reserved` has the words that begin reserved ids, up to the colon."""

    cdef TransferRules _rules
    cdef TransferCommand _command
    cdef Rights _rights
    cdef tuple _reserved

    def __cinit__(self, TransferRules rules not None, TransferCommand command not None, str caller, tuple reserved):
        assert len(command.sizes) == 1 and reserved is not None
        self._rules, self._command, self._reserved = rules, command, reserved
        self._rights = Rights(caller, rules._tables.access, rules._names._texts)

    def doubtful_events(self):
        """Return the indexes of the transfers or legs that Python must still check against the ledger's state.
        Return None if Python must make all checks."""
        cdef TransferCommand command = self._command
        cdef Transaction *txn
        cdef Py_ssize_t place
        cdef list doubtful = []
        if not self._rights.is_limited:
            return None
        for place in range(command._count):
            if not self._is_in_scope(&command._events[place]):
                return None
        for place in range(command._transaction_count):
            if not self._is_transaction_in_scope(&command._transactions[place]):
                return None
        if command._target_bytes:
            self._rules._begin()
        if not command._transaction_count:
            self._add_doubtful(doubtful, 0, command._count, 0)
        for place in range(command._transaction_count):
            txn = &command._transactions[place]
            # A failed condition undoes even the last leg, as if that were linked too.
            self._add_doubtful(doubtful, txn.first, txn.end, LINKED if txn.conditions.size else 0)
        if command._target_bytes:
            self._rules._end()
        return doubtful

    # The checks that need no ledger state, like `scope_violation`.

    cdef inline bint _is_in_scope(self, Event *event) except -1:
        if not event.is_clean or event.flags & IMPORTED or self._may_be_reserved(self._command.slice(event.id)):
            return False
        if not event.flags & HAS_TARGET and not self._rights.covers(self._command.slice(event.debit_account)):
            return False
        return not event.flags & USES_CREDIT or self._rights.covers(self._command.slice(event.credit_account))

    cdef bint _is_transaction_in_scope(self, Transaction *txn) except -1:
        if not txn.is_usual or txn.reverses.size or self._may_be_reserved(self._command.slice(txn.id)):
            return False
        if not txn.conditions.size:
            return True
        cdef uint32_t start = txn.conditions.start
        cdef Parser parser = Parser(self._command._payload, start, start + txn.conditions.size, False)
        cdef Condition condition
        for _ in range(_read_array(&parser)):
            _read_condition(&parser, &condition)
            if not self._rights.covers(self._command.slice(condition.account_id)):
                return False
        return True

    cdef inline bint _may_be_reserved(self, Slice id_) except -1:
        cdef const char *colon = <const char *>memchr(id_.at, c':', id_.size)
        if colon == NULL:
            return False
        for word in self._reserved:
            if _is_same(Slice(id_.at, colon - id_.at), _bytes_slice(<bytes?>word)):
                return True
        return colon - id_.at == FILE_HASH_LENGTH

    # The checks of debits, of targets and of credits that can be undone, like `write_violation`.

    cdef int _add_doubtful(self, list doubtful, Py_ssize_t first, Py_ssize_t end, int more_flags) except -1:
        cdef Py_ssize_t place
        for place in range(first, end):
            if self._command._target_bytes:
                self._rules._prefetch_targets(self._command, place)
            if not self._passes(&self._command._events[place], self._command._events[place].flags | more_flags):
                doubtful.append(place)
        return 0

    cdef inline bint _passes(self, Event *event, int flags) except -1:
        cdef Slice debited = self._command.slice(event.debit_account)
        cdef Slice credited = self._command.slice(event.credit_account)
        cdef Row target
        if not event.is_usual:
            return False
        if not event.target_id.size:
            if not self._has_limit(self._rules._names.row_of(event.debit_fingerprint, debited)):
                return False
            if not flags & (LINKED | PENDING) or self._rights.covers(credited):
                return True
            return self._takes_any_credit(self._rules._names.row_of(event.credit_fingerprint, credited))
        # Such a leg may come from `post_transaction`. Only then is more than the outline of its target needed.
        cdef bint may_end_whole = self._command._transaction_count and flags & (POST | VOID) and event.amount == NO_AMOUNT
        cdef Slice target_id = self._command.slice(event.target_id)
        if not self._rules._find_target(event.target_fingerprint, target_id, &target, not may_end_whole):
            return False
        if target.flags == NOTE or not self._rights.may_target(flags, &target):
            return False
        if flags & REVERSAL and not self._has_limit(target.credit):
            return False
        if flags & ADJUST and self._rights.owns(target.debit) and not self._has_limit(target.debit):
            return False
        if may_end_whole and target.transaction_id.size:
            return False  # Python checks whether that transaction has holds that the caller cannot see.
        if flags & REVERSAL and flags & LINKED:
            return self._rights.owns(target.debit) or self._takes_any_credit(target.debit)
        return True

    cdef inline bint _has_limit(self, int32_t account) except -1:
        """Return whether the account exists, and its debits must not exceed its credits."""
        cdef array guards = self._rules._accounts.guards
        return account >= 0 and guards.data.as_uchars[account] & LIMITS_DEBITS != 0

    cdef inline bint _takes_any_credit(self, int32_t account) except -1:
        """Return whether the account exists, and its credits may exceed its debits."""
        cdef array guards = self._rules._accounts.guards
        return account >= 0 and not guards.data.as_uchars[account] & LIMITS_CREDITS
