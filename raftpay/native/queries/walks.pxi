# Keeps track of a query of the Replier: the segments that it has yet to visit, and its page. Part of paging.pyx.

cdef struct Walk:
    # The segments [start, stop) are still to be visited, in the direction of `step`. The index by account has been
    # asked about the group of segments from `group` on, and `bits` says which of them have rows of the account.
    int64 account, start, stop, step, group
    uint32_t bits

cdef struct Page:
    # The page has `count` items so far. `next_row` is -1 until the page has ended before a row of the account.
    int64 account, first, last, limit, looked_at_max, count, looked_at, next_row
    bint newest_first, with_balances
    Filter wanted

cdef struct Totals:
    int64 flags, amount


cdef int64 _count_up_to(numbers, int64 count, int64 most) except -1:
    """Return how many of the first `count` numbers of an ascending array are at most `most`."""
    cdef int64 low = 0, middle
    while low < count:
        middle = (low + count) // 2
        low, count = (middle + 1, count) if _cell(numbers, middle) <= most else (low, middle)
    return low


cdef inline void _pass(Walk *walk, int64 number) noexcept:
    """Remove the segments up to and including `number` from a walk."""
    if walk.step > 0:
        walk.start = number + 1
    else:
        walk.stop = number


cdef inline bint _is_full(const Page *page) noexcept:
    return page.count == page.limit or page.looked_at == page.looked_at_max
