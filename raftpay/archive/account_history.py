"""Answers the queries on the sealed rows of one account. Called by history.py.

The index by account (index/accounts.py) chooses the segments, and a pager (paging.py) reads them a slice at a time.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any, Final

import numpy as np
from msgspec import structs

from raftpay.archive.archive import Archive
from raftpay.archive.paging import AccountPager
from raftpay.ledger.sealed import AccountRow, AccountRows, RowQuery
from raftpay.ledger.slices import Answer, Slices
from raftpay.ledger.types import TIME_MAX

# The work of a slice. Each row may open the file of its target, which must not close the row's own (archive.py).
_ROWS_PER_SLICE: Final = 48
_SEGMENTS_PER_SLICE: Final = 24

# Runs work that uses lookup files. Any: what the work returns.
Read = Callable[[Callable[[], Any]], Slices[Any]]


class AccountHistory:
    """The methods are those of SealedHistory."""

    def __init__(self, archive: Archive, read: Read, pager: AccountPager) -> None:
        self._sealed, self._index, self._read, self._pager = archive.sealed, archive.by_account, read, pager
        # By segment, the earliest time of any row from there on. Unlike the times of imports, it ascends.
        self._floors = np.empty(0, np.int64)

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        rows, looked_at = list[AccountRow](), 0
        numbers = self._segments(account, query.first, query.last)[:: -1 if query.newest_first else 1]
        while numbers:
            scan = partial(self._pager.rows, account, query, min(looked_at_max - looked_at, _ROWS_PER_SLICE))
            found, numbers = yield from self._slice(account, numbers, scan, _has_next_row)
            rows += found.rows
            looked_at, limit, row = looked_at + found.looked_at, query.limit - len(found.rows), found.next_row
            if row is not None:
                if not limit or looked_at == looked_at_max:
                    return AccountRows(rows, looked_at, row)
                first, last = (query.first, row + 1) if query.newest_first else (row, query.last)
                query = structs.replace(query, first=first, last=last)
                numbers = self._segments(account, first, last)[:: -1 if query.newest_first else 1]
            if numbers:
                query = structs.replace(query, limit=limit)
                yield
        return AccountRows(rows, looked_at, None)

    def last_account_row(self, account: int, *, last: int, time: int) -> Slices[AccountRow | None]:
        found, numbers = None, self._segments(account, 0, last)
        numbers = range(numbers.start, min(numbers.stop, self._end_until(time)))[::-1]
        while numbers:
            scan = partial(self._pager.last_row, account, last, min(time, TIME_MAX))
            found, numbers = yield from self._slice(account, numbers, scan, bool)
            if numbers:
                yield
        return found

    def _slice(
        self, account: int, numbers: range, scan: Callable[[Iterator[int]], Answer], is_end: Callable[[Answer], bool]
    ) -> Slices[tuple[Answer, range]]:
        """What the scan finds in the account's first few of these segments, and those left unless that is the end."""

        def work() -> tuple[Answer, range]:
            chosen = self._index.segments_with(account, numbers)
            found = scan(islice(chosen, _SEGMENTS_PER_SLICE))
            return found, range(0) if is_end(found) else range(next(chosen, numbers.stop), numbers.stop, numbers.step)

        answer: tuple[Answer, range] = yield from self._read(work)
        if self._index.damaged:
            self._index.on_damaged(0)
        return answer

    def _segments(self, account: int, first: int, last: int) -> range:
        """Those with the rows [first, last), from the one on in which the account was opened."""
        sealed = self._sealed
        count = len(sealed)
        start = max(bisect_right(sealed.ends, first, 0, count), bisect_right(sealed.account_ends, account, 0, count))
        return range(start, bisect_right(sealed.firsts, last - 1, 0, count) if first < last else 0)

    def _end_until(self, time: int) -> int:
        """The number after the last segment that has a row at or before this time."""
        sealed = self._sealed
        if len(self._floors) != (count := len(sealed)):
            firsts, ends, times = (np.asarray(one[:count]) for one in (sealed.firsts, sealed.ends, sealed.time_mins))
            self._floors = np.minimum.accumulate(np.where(firsts < ends, times, TIME_MAX)[::-1])[::-1]
        return bisect_right(self._floors.data, time)


def _has_next_row(found: AccountRows) -> bool:
    return found.next_row is not None
