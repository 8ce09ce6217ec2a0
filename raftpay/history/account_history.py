"""Reads the history of one account from the segments on disk, for example for a page of its statement.

`AccountHistory` asks the account index which segments to read, and splits the work into slices that are short enough
for the event loop. `AccountPager` reads the rows from those segments.

native/paging.pyx is a compiled version of `AccountPager` and must give the same results. If the query allows it
(`RowQuery.names`), the compiled version also encodes the rows directly as the msgpack of the reply.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final, cast

import numpy as np
from msgspec import Raw, Struct, msgpack, structs

from raftpay import native
from raftpay.history.archive import Archive
from raftpay.history.columns import BALANCES
from raftpay.history.index.lookup_reader import LookupFile
from raftpay.ledger.days import date_of
from raftpay.ledger.records import BalanceRecord, SentRecord
from raftpay.ledger.row import COLUMNS, LedgerRow
from raftpay.ledger.sealed_history import AccountRow, AccountRows, RowQuery
from raftpay.ledger.slices import Answer, Slices
from raftpay.ledger.tables.holds import STATUS_NAMES, status_after
from raftpay.ledger.types import TIME_MAX

# `_CELLS` lists the values of a row that the compiled code in native/paging.pyx can put into a reply, which refers to
# them by index. `_BALANCES` are the four balances of the queried account.
_BALANCES: Final = BalanceRecord.__struct_fields__[1:5]
_CELLS: Final = [*(column.name for column in COLUMNS), *_BALANCES, "currency", "pending_status"]
# Maps the name of a field in a reply to its name in `_CELLS`, where the two differ.
_RENAMED: Final = {"debit_account": "debit", "credit_account": "credit", "by": "caller", "transfer_id": "id"}


class AccountPager:
    """Reads the rows of one account from the segments on disk. Call its methods only within `ReadCache.do`.

    `movements` is a function that takes a segment's number and row positions, and returns those rows.
    """

    def __init__(self, archive: Archive, movements: Callable[[int, Sequence[int]], list[LedgerRow]]) -> None:
        self._archive, self._movements = archive, movements

    def rows(self, account: int, query: RowQuery, looked_at_max: int, numbers: Iterable[int]) -> AccountRows:
        """Return the account's rows that match the query, from the segments with these `numbers`, in that order.

        At most `looked_at_max` rows are examined. The result says where to continue if rows remain.
        """
        rows, looked_at = list[AccountRow](), 0
        for number in numbers:
            lookup, first = self._archive.lookup(number), self._archive.sealed.firsts[number]
            entries = lookup.entries_between(lookup.entries(account), query.first - first, query.last - first)
            entries = entries[:: -1 if query.newest_first else 1][: looked_at_max - looked_at + 1]
            places = lookup.entry_places(entries) if entries else []
            while count := min(len(places), query.limit - len(rows), looked_at_max - looked_at):
                for row in self._with_balances(account, number, places[:count]):
                    side = "debit" if row.ledger_row.debit == account else "credit"
                    if query.direction in ("", side) and query.is_met_by(row.ledger_row, ()):
                        rows.append(row)
                places, looked_at = places[count:], looked_at + count
            if places:
                return AccountRows(rows, looked_at, first + places[0])
        return AccountRows(rows, looked_at, None)

    def last_row(self, account: int, last: int, time: int, numbers: Iterable[int]) -> AccountRow | None:
        """Return the account's newest row with a number below `last` and a timestamp of at most `time`, or None.

        Only the segments `numbers` are searched, which must be given newest first.
        """
        for number in numbers:
            lookup, first = self._archive.lookup(number), self._archive.sealed.firsts[number]
            place = _last_until(lookup, lookup.entries_between(lookup.entries(account), 0, last - first), time)
            if place is not None:
                return self._with_balances(account, number, [place])[0]
        return None

    def _with_balances(self, account: int, number: int, places: Sequence[int]) -> list[AccountRow]:
        balances = self._archive.lookup(number).tuples(places, BALANCES)
        rows: list[AccountRow] = []
        for ledger_row, both in zip(self._movements(number, places), balances, strict=True):
            dp, d, cp, c = both[:4] if ledger_row.debit == account else both[4:]
            rows.append(AccountRow(ledger_row, (dp, d, cp, c)))
        return rows


def _last_until(lookup: LookupFile, entries: range, time: int) -> int | None:
    """Return the position in the segment of the account's last row at or before `time`, or None if there is none."""

    def time_at(entry: int) -> int:
        return lookup.number("timestamp", lookup.entry_places(range(entry, entry + 1))[0])

    if lookup.header.is_ascending:
        count = bisect_right(entries, time, key=time_at)
        return lookup.entry_places(entries[count - 1 : count])[0] if count else None
    # Imported transfers can put a segment's times out of order, so binary search would not work here.
    found = next((entry for entry in reversed(entries) if time_at(entry) <= time), None)
    return None if found is None else lookup.entry_places(range(found, found + 1))[0]


def compiled_pager(archive: Archive) -> AccountPager:
    plain = SentRecord("", "", "", 0, "", 0, "", 0, "", 0, 0, "", {}, "", "")
    forms = [*map(_form_of, (plain, structs.replace(plain, value_date=date_of(1)), BalanceRecord(0, 0, 0, 0, 0)))]
    makers = LedgerRow, AccountRow, AccountRows, Raw, _encoded_date, _encoded_status
    return cast("AccountPager", native.paging.Pager(archive.lookup, archive.sealed.segment_of_row, makers, forms))


@lru_cache(maxsize=1024)
def _encoded_date(day: int) -> bytes:
    return msgpack.encode(date_of(day))


@lru_cache
def _encoded_status(flags: int) -> bytes:
    """Return, as msgpack, the status that a hold has after a row with these flags has ended it."""
    return msgpack.encode(STATUS_NAMES[status_after(flags)])


def _form_of(record: Struct) -> list[bytes | int]:
    """Return a template from which compiled code encodes records of this type as msgpack.

    It alternates between literal bytes and placeholders. A placeholder is the index in `_CELLS` of the value to insert.
    """
    rest, form = msgpack.encode(record), list[bytes | int]()
    for name, value in msgpack.decode(rest, type=dict[str, Raw]).items():
        if (cell := _RENAMED.get(name, name)) in _CELLS:
            before, key, rest = rest.partition(msgpack.encode(name))
            form += before + key, _CELLS.index(cell)
            rest = rest[len(value) :]
    return [*form, rest]


# A query yields to the event loop after this many rows or segments. Reading a row may open another segment's file, so
# the number of rows must stay below `Archive.open_max`. Otherwise the file being read could be closed to make room.
_ROWS_PER_SLICE: Final = 48
_SEGMENTS_PER_SLICE: Final = 24

Read = Callable[[Callable[[], Any]], Slices[Any]]


class AccountHistory:
    """Answers queries for an account's rows on disk, in slices that are short enough for the event loop."""

    def __init__(self, archive: Archive, read: Read, pager: AccountPager) -> None:
        self._sealed, self._index, self._read, self._pager = archive.sealed, archive.by_account, read, pager
        # For each segment, the earliest timestamp in it or in any later segment. Unlike the segments' own timestamps,
        # which imported transfers can put out of order, these always ascend and so allow a binary search.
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
        """Call `scan` with the next few segments that may have rows of the account, taken from the list `numbers`.

        Return the scan's result and the segments still to scan. None are left if `is_end(result)` is true.
        """

        def work() -> tuple[Answer, range]:
            chosen = self._index.segments_with(account, numbers)
            found = scan(islice(chosen, _SEGMENTS_PER_SLICE))
            return found, range(0) if is_end(found) else range(next(chosen, numbers.stop), numbers.stop, numbers.step)

        answer: tuple[Answer, range] = yield from self._read(work)
        if self._index.damaged:
            self._index.report_damaged(0)
        return answer

    def _segments(self, account: int, first: int, last: int) -> range:
        """Return the numbers of the segments with the rows [first, last), except those older than the account."""
        sealed = self._sealed
        count = len(sealed)
        start = max(bisect_right(sealed.ends, first, 0, count), bisect_right(sealed.account_ends, account, 0, count))
        return range(start, bisect_right(sealed.firsts, last - 1, 0, count) if first < last else 0)

    def _end_until(self, time: int) -> int:
        """Return 1 + the number of the last segment that has a row at or before `time`, or 0 if none has."""
        sealed = self._sealed
        if len(self._floors) != (count := len(sealed)):
            firsts, ends, times = (np.asarray(one[:count]) for one in (sealed.firsts, sealed.ends, sealed.time_mins))
            self._floors = np.minimum.accumulate(np.where(firsts < ends, times, TIME_MAX)[::-1])[::-1]
        return bisect_right(self._floors.data, time)


def _has_next_row(found: AccountRows) -> bool:
    return found.next_row is not None
