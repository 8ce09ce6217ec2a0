"""Reads the history of one account from the segments on disk, for example for a page of its statement.

`AccountHistory` asks the account index which segments to read, and splits the work into slices that are short enough
for the event loop. `AccountPager` reads the rows from those segments.

In this file, `number` is a segment's number and `place` a row's position in that segment. Each segment's lookup file
lists the rows of each account in order, and an *entry* is a position in that list (index/lookup_reader.py). A range of
rows given as `first` and `last` does not include `last`.

native/paging.pyx is a compiled version of `AccountPager` and must give the same results. If the query allows it
(`RowQuery.names`), the compiled version also encodes the rows directly as the msgpack of the reply.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, cast

import numpy as np
from msgspec import Raw, structs

from raftpay import native
from raftpay.history.archive import Archive
from raftpay.history.columns import BALANCES
from raftpay.history.index.catalog import SealedSegments
from raftpay.history.index.lookup_reader import LookupFile
from raftpay.history.reply_encoding import reply_encoding
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.sealed_history import AccountRow, AccountRows, RowQuery
from raftpay.ledger.slices import Answer, Slices
from raftpay.ledger.types import TIME_MAX


class AccountPager:
    """Reads the rows of one account from the segments on disk.

    Call its methods only within `ReadCache.do`, which holds the cache's lock, and keeps waits for the disk off the
    event loop.

    `movements` is a function that takes a segment's number and row positions, and returns those rows.
    """

    def __init__(self, archive: Archive, movements: Callable[[int, Sequence[int]], list[LedgerRow]]) -> None:
        self._archive = archive
        self._movements = movements

    def rows(self, account: int, query: RowQuery, looked_at_max: int, numbers: Iterable[int]) -> AccountRows:
        """Return the account's rows that match the query, from the segments with these `numbers`, in that order.

        At most `looked_at_max` rows are examined. The result says where to continue if rows remain.
        """
        rows = list[AccountRow]()
        looked_at = 0
        for number in numbers:
            lookup = self._archive.lookup(number)
            first = self._archive.sealed.firsts[number]
            entries = lookup.entries_between(lookup.entries(account), query.first - first, query.last - first)
            # Take one entry more than may be examined, to learn the row at which to continue.
            entries = entries[:: -1 if query.newest_first else 1][: looked_at_max - looked_at + 1]
            places = lookup.entry_places(entries) if entries else []
            while count := min(len(places), query.limit - len(rows), looked_at_max - looked_at):
                for row in self._with_balances(account, number, places[:count]):
                    side = "debit" if row.ledger_row.debit == account else "credit"
                    # `is_met_by` needs no list of currencies, because a query about one account has no such filter.
                    if query.direction in ("", side) and query.is_met_by(row.ledger_row, ()):
                        rows.append(row)
                places = places[count:]
                looked_at = looked_at + count
            if places:
                return AccountRows(rows, looked_at, first + places[0])
        return AccountRows(rows, looked_at, None)

    def last_row(self, account: int, last: int, time: int, numbers: Iterable[int]) -> AccountRow | None:
        """Return the account's newest row with a number below `last` and a timestamp of at most `time`, or None.

        Only the segments `numbers` are searched, which must be given newest first.
        """
        for number in numbers:
            lookup = self._archive.lookup(number)
            first = self._archive.sealed.firsts[number]
            place = _last_until(lookup, lookup.entries_between(lookup.entries(account), 0, last - first), time)
            if place is not None:
                return self._with_balances(account, number, [place])[0]
        return None

    def _with_balances(self, account: int, number: int, places: Sequence[int]) -> list[AccountRow]:
        """Read the rows at `places`, each with the account's four balances after it."""
        balances = self._archive.lookup(number).tuples(places, BALANCES)
        rows: list[AccountRow] = []
        for ledger_row, of_both_sides in zip(self._movements(number, places), balances, strict=True):
            # A row stores the four balances of its debit account, and then those of its credit account.
            debits_pending, debits_posted, credits_pending, credits_posted = (
                of_both_sides[:4] if ledger_row.debit == account else of_both_sides[4:]
            )
            rows.append(AccountRow(ledger_row, (debits_pending, debits_posted, credits_pending, credits_posted)))
        return rows


def _last_until(lookup: LookupFile, entries: range, time: int) -> int | None:
    """Return the position in the segment of the account's last row at or before `time`, or None if there is none."""

    def time_at(entry: int) -> int:
        return lookup.number("timestamp", lookup.entry_places(range(entry, entry + 1))[0])

    if lookup.header.is_ascending:
        count = bisect_right(entries, time, key=time_at)
        return lookup.entry_places(entries[count - 1 : count])[0] if count else None
    # Imported transfers can put a segment's times out of order, so binary search would not work here.
    last_entry = next((entry for entry in reversed(entries) if time_at(entry) <= time), None)
    return None if last_entry is None else lookup.entry_places(range(last_entry, last_entry + 1))[0]


def compiled_pager(archive: Archive) -> AccountPager:
    result_types = LedgerRow, AccountRow, AccountRows, Raw
    pager = native.paging.Pager(reply_encoding(), archive.lookup, archive.sealed.segment_of_row, result_types)
    return cast("AccountPager", pager)


class TimeFloors:
    """Finds the segments that may have rows up to some time."""

    def __init__(self, sealed: SealedSegments) -> None:
        self._sealed = sealed
        # For each segment, the earliest timestamp in it or in any later segment. Unlike the segments' own timestamps,
        # which imported transfers can put out of order, these always ascend and so allow a binary search.
        self._floors = array("q")

    def end_until(self, time: int) -> int:
        """Return 1 + the number of the last segment that has a row at or before `time`, or 0 if none has."""
        sealed = self._sealed
        # Recompute the floors if segments were added. A segment without rows counts as TIME_MAX.
        if len(self._floors) != (count := len(sealed.headers.encoded)):
            firsts, ends, times = (
                np.asarray(column[:count]) for column in (sealed.firsts, sealed.ends, sealed.time_mins)
            )
            floors = np.minimum.accumulate(np.where(firsts < ends, times, TIME_MAX)[::-1])[::-1]
            self._floors = array("q", floors.tobytes())
        return bisect_right(self._floors, time)


# A query yields to the event loop after this many rows or segments. Reading a row may open another segment's file, so
# the number of rows must stay below `Archive.open_max`. Otherwise the file being read could be closed to make room.
_ROWS_PER_SLICE: Final = 48
_SEGMENTS_PER_SLICE: Final = 24
# An account is busy if it has this many rows at an average distance of at most _BUSY_GAP_ROWS.
_BUSY_ROWS_MIN: Final = 32
_BUSY_GAP_ROWS: Final = 32

# Runs a function that reads from disk, without blocking the event loop, and returns its result (queries.py).
Read = Callable[[Callable[[], Any]], Slices[Any]]


def read_ahead_if_busy(archive: Archive, start_row: int, next_row: int, count: int) -> None:
    """Prefetch the rows beyond `next_row` if the account's rows lie close together.

    Call this once `count` of an account's rows have been read, from `start_row` up or down to `next_row`. A busy
    account, such as that of the fees, has rows on nearly every disk page, so its statement reads many pages at once.
    """
    is_busy = count >= _BUSY_ROWS_MIN and abs(next_row - start_row) <= count * _BUSY_GAP_ROWS
    sealed = archive.sealed
    if is_busy and next_row < sealed.end:
        number = sealed.segment_of_row(next_row)
        if (lookup := archive.opened.get(number)) is not None:
            lookup.read_ahead(next_row - sealed.firsts[number], 1 if next_row > start_row else -1)


class AccountHistory:
    """Answers queries for an account's rows on disk, in slices that are short enough for the event loop."""

    def __init__(self, archive: Archive, read: Read, pager: AccountPager) -> None:
        self._archive = archive
        self._sealed = archive.sealed
        self._index = archive.by_account
        self._read = read
        self._pager = pager
        self._floors = TimeFloors(archive.sealed)

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        """Return the account's rows that match the query, examining at most `looked_at_max` of its rows."""
        rows = list[AccountRow]()
        looked_at = 0
        numbers = self._segments(account, query.first, query.last)[:: -1 if query.newest_first else 1]
        while numbers:
            scan = partial(self._pager.rows, account, query, min(looked_at_max - looked_at, _ROWS_PER_SLICE))
            part, numbers = yield from self._slice(partial(self._scan, account, numbers, scan, _has_next_row))
            rows += part.rows
            looked_at = looked_at + part.looked_at
            limit = query.limit - len(part.rows)
            next_row = part.next_row
            if next_row is not None:
                start_row = query.last if query.newest_first else query.first
                read_ahead_if_busy(self._archive, start_row, next_row, part.looked_at)
                if not limit or looked_at == looked_at_max:
                    return AccountRows(rows, looked_at, next_row)
                # The slice ended within a segment. Continue with a query for the rows from `next_row` on.
                first, last = (query.first, next_row + 1) if query.newest_first else (next_row, query.last)
                query = structs.replace(query, first=first, last=last)
                numbers = self._segments(account, first, last)[:: -1 if query.newest_first else 1]
            if numbers:
                query = structs.replace(query, limit=limit)
                yield
        return AccountRows(rows, looked_at, None)

    def last_account_rows(self, accounts: Sequence[int], *, last: int, time: int) -> Slices[list[AccountRow | None]]:
        """Return each account's newest row with a number below `last` and a timestamp of at most `time`, or None."""
        found = list[AccountRow | None]()
        time = min(time, TIME_MAX)
        end = min(self._segments(0, 0, last).stop, self._floors.end_until(time))
        # The segments that are left to search for each account, newest first.
        left = [range(end - 1, bisect_right(self._sealed.account_ends, account) - 1, -1) for account in accounts]

        def work() -> None:
            # Only finished scans are recorded, so an attempt that must wait for the disk can be repeated.
            for place, account in enumerate(accounts[len(found) :], len(found)):
                scan = partial(self._pager.last_row, account, last, time)
                row, left[place] = self._scan(account, left[place], scan, bool)
                if left[place]:
                    return
                found.append(row)

        while True:
            yield from self._slice(work)
            if len(found) == len(accounts):
                return found
            yield

    def _scan(
        self, account: int, numbers: range, scan: Callable[[Iterator[int]], Answer], is_end: Callable[[Answer], bool]
    ) -> tuple[Answer, range]:
        """Call `scan` with the next few segments that may have rows of the account, taken from the list `numbers`.

        Return the scan's result and the segments still to scan. None are left if `is_end(result)` is true.
        """
        chosen = self._index.segments_with(account, numbers)
        found = scan(islice(chosen, _SEGMENTS_PER_SLICE))
        return found, range(0) if is_end(found) else range(next(chosen, numbers.stop), numbers.stop, numbers.step)

    def _slice(self, work: Callable[[], Answer]) -> Slices[Answer]:
        """Run `work`, which calls `_scan`, without blocking the event loop."""
        answer: Answer = yield from self._read(work)
        if self._index.damaged:
            # The answer is still right, because a damaged index file counts as naming all of its segments. Have the
            # node rebuild the file. A leader also hands over if the report says that reads must scan many segments.
            # This one says 0 segments, so it only starts the rebuild.
            self._index.report_damaged(0)
        return answer

    def _segments(self, account: int, first: int, last: int) -> range:
        """Return the numbers of the segments with the rows [first, last), except those older than the account."""
        sealed = self._sealed
        count = len(sealed)
        # Accounts are numbered in the order of their opening, and `account_ends` has their count at each segment's end.
        start = max(bisect_right(sealed.ends, first, 0, count), bisect_right(sealed.account_ends, account, 0, count))
        return range(start, bisect_right(sealed.firsts, last - 1, 0, count) if first < last else 0)


def _has_next_row(found: AccountRows) -> bool:
    return found.next_row is not None
