# The work on views of the accounts. Part of applying.pyx.

cdef struct Balances:
    int64 *debits_pending
    int64 *debits_posted
    int64 *credits_pending
    int64 *credits_posted
    int64 *limits
    uint8_t *guards
    uint32_t *stamps


cdef Balances _balances_of(accounts):
    """Return raw pointers to the mutable columns of Accounts. They are valid until an account is opened."""
    cdef array debits_pending = accounts.debits_pending, debits_posted = accounts.debits_posted
    cdef array credits_pending = accounts.credits_pending, credits_posted = accounts.credits_posted
    cdef array limits = accounts.limits, guards = accounts.guards, stamps = accounts.stamps
    return Balances(
        debits_pending.data.as_longlongs,
        debits_posted.data.as_longlongs,
        credits_pending.data.as_longlongs,
        credits_posted.data.as_longlongs,
        limits.data.as_longlongs,
        guards.data.as_uchars,
        stamps.data.as_uints,
    )


@cython.final
cdef class Saver:
    """Saves the values of accounts before they change, like Accounts.save. It is valid until the next view is taken."""

    cdef uint32_t view_number
    cdef array _accounts, _debits_pending, _debits_posted, _credits_pending, _credits_posted, _limits, _guards, _stamps

    def __init__(self, accounts):
        self.view_number, self._accounts = accounts.view_number, accounts.saved.accounts
        (
            self._debits_pending, self._debits_posted, self._credits_pending, self._credits_posted, self._limits,
            self._guards, self._stamps,
        ) = accounts.saved.columns

    cdef inline int save(self, Balances *of, int32_t account) except -1:
        return 0 if of.stamps[account] == self.view_number else self._add(of, account)

    cdef int _add(self, Balances *of, int32_t account) except -1:
        _append[int64](self._debits_pending, of.debits_pending[account])
        _append[int64](self._debits_posted, of.debits_posted[account])
        _append[int64](self._credits_pending, of.credits_pending[account])
        _append[int64](self._credits_posted, of.credits_posted[account])
        _append[int64](self._limits, of.limits[account])
        _append[uint8_t](self._guards, of.guards[account])
        _append[int32_t](self._stamps, <int32_t>of.stamps[account])
        of.stamps[account] = self.view_number
        return _append[int32_t](self._accounts, account)

    cdef inline void prefetch(self, Balances *of, int32_t account) noexcept:
        """Prefetch what `save` will read. The account's stamp should be in the cache already."""
        if of.stamps[account] != self.view_number:
            prefetch(&of.debits_pending[account])
            prefetch(&of.debits_posted[account])
            prefetch(&of.credits_pending[account])
            prefetch(&of.credits_posted[account])
            prefetch(&of.limits[account])
