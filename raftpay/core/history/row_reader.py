"""Reads rows from the lookup files of the segments: by id, by their target, at given places, or those of one account.

A method that returns `Slices` waits for what it needs. Call any other only within `read`. After a miss they go on to
the rows that they will need next, so that the disk works on all of them at once.

`number` is a segment's number and `place` a row's position in that segment. An *entry* is a position in a segment's
list of each account's rows (index/lookup_reader.py). A range of rows given as `first` and `last` excludes `last`.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final, Protocol

from msgspec.structs import replace

from raftpay.core.history.archive import Archive
from raftpay.core.history.index import lookup_reader, read_cache, run_reader
from raftpay.core.history.index.keys import KeyKind
from raftpay.core.history.index.pages import PageDamagedError
from raftpay.core.history.index.read_cache import MISSES_MAX, WouldWaitError
from raftpay.core.history.index.run_reader import DamagedIndexError
from raftpay.core.history.index.runs import ORDINALS_MAX
from raftpay.core.history.missing import MissingSegments
from raftpay.core.ledger.query import account_walk
from raftpay.core.ledger.row import LedgerRow
from raftpay.core.ledger.sealed_history import (
    AccountRow,
    AccountRows,
    BalancedColumns,
    FailedId,
    RowQuery,
    TargetTotals,
)
from raftpay.core.ledger.slices import Answer, HistoryWait, Slices
from raftpay.errors import HistoryMissingError, StorageError, detached
from raftpay.model.flags import TARGETED

_DEBIT: Final = LedgerRow.__struct_fields__.index("debit")
_CREDIT: Final = LedgerRow.__struct_fields__.index("credit")
_FLAGS: Final = LedgerRow.__struct_fields__.index("flags")
_LINK: Final = LedgerRow.__struct_fields__.index("link")
_TARGET_ID: Final = LedgerRow.__struct_fields__.index("target_id")
_ID_KEY: Final = KeyKind.ID
_TARGET_KEY: Final = KeyKind.TARGET
# A query yields to the event loop after searching for this many keys, or reading this many rows.
_KEYS_PER_SLICE: Final = 128
# The total of a transfer's refunds is cached once there are at least this many of them.
_MANY_REFUNDS: Final = 4
_ALL_ORDINALS: Final = range(2**62)
_NO_TOTALS: Final = TargetTotals()
_ordinal_of_hit: Final = itemgetter(1)


def wait_for_segments(archive: Archive, needed: Callable[[MissingSegments], list[int]]) -> Slices[None]:
    """Wait until `needed` names no more missing segments. Raises HistoryMissingError if the caller gives up."""
    while archive.sealed.missing and (numbers := needed(archive.sealed.missing)):
        wait = HistoryWait(numbers)
        yield wait
        if wait.error is not None:
            raise detached(wait.error)
        # An event loop sets `is_over` when it has handled the wait. Without a loop, fetch a segment here.
        if not wait.is_over:
            archive.fetch_now(numbers[:1])


class CachedSums(Protocol):
    """Totals the rows that target a transfer with many refunds, and remembers the result (queries.py)."""

    @property
    def sums(self) -> Container[int]: ...

    def of(self, row: int, among: range) -> Slices[TargetTotals]: ...


class RowReader:
    """Reads rows from an archive's files, even while another thread adds some."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._read_cache = archive.read_cache
        self._sealed = archive.sealed
        self._index = archive.index

    def read(self, work: Callable[[], Answer], search: run_reader.KeySearch | None = None) -> Slices[Answer]:
        """Call `work` without blocking the event loop. `search` is the one whose hits it uses, if any.

        Retry after rebuilding a corrupt lookup file, searching around a corrupt index file, or fetching a segment.
        """
        is_repairing = False
        while True:
            try:
                return (yield from self._read_cache.do(work))
            except PageDamagedError:
                if is_repairing:
                    raise
                is_repairing = True
                work = partial(self._call_with_repairs, work)
                continue
            except DamagedIndexError:
                assert search is not None
                remedy = search.despite_damage()
            except HistoryMissingError as error:
                numbers = range(error.segment, error.segment + 1)
                remedy = wait_for_segments(self._archive, partial(MissingSegments.among, numbers=numbers))
            yield from remedy

    def try_read(self, work: Callable[[], Answer]) -> Answer | None:
        """Return what `read` would, or None if it would have to wait or to repair anything."""
        if self._sealed.missing:
            return None
        try:
            return self._read_cache.try_at_once(work)
        except (PageDamagedError, DamagedIndexError):
            return None

    def _call_with_repairs(self, work: Callable[[], Answer]) -> Answer:
        """Call `work`. Rebuild each lookup file that it finds corrupt, at most once, and call it again."""
        repaired: set[str] = set()
        while True:
            try:
                return work()
            except PageDamagedError as error:
                if error.name in repaired:
                    raise
                repaired.add(error.name)
                self._archive.repair(error)

    # ---- By key. The index matches by hash, so each row that it names is checked.

    def find(self, ids: Sequence[str]) -> Slices[dict[str, LedgerRow | FailedId]]:
        """Return the row or the refusal of each id that is in a segment on this disk."""
        found: dict[str, LedgerRow | FailedId] = {}
        for first in range(0, len(ids), _KEYS_PER_SLICE):
            if first:
                yield
            part = ids[first : first + _KEYS_PER_SLICE]
            keys = [id_.encode() for id_ in part]
            search = run_reader.KeySearch(self._index, _ID_KEY, keys, self._sealed.ordinals, ORDINALS_MAX)
            found.update((yield from self.read(partial(self._found_by, search, part), search)))
        return found

    def try_find(self, id_: str) -> tuple[LedgerRow, TargetTotals | None] | None:
        return self.try_read(partial(self._find_one, id_))

    def _find_one(self, id_: str) -> tuple[LedgerRow, TargetTotals | None] | None:
        search = run_reader.KeySearch(self._index, _ID_KEY, [id_.encode()], _ALL_ORDINALS, 1)
        hits = search.try_hits()
        if not hits:
            return None
        ordinal = hits[0][1]
        # The index has a new segment a moment before `sealed` has it. `place` then lies beyond the last one's rows.
        number, place = self._sealed.place_of(ordinal)
        row = self.row(number, place)
        if row is None or row.id != id_:
            return None
        later = range(ordinal, _ALL_ORDINALS.stop)
        search = run_reader.KeySearch(self._index, _TARGET_KEY, [row.row.to_bytes(8, "little")], later, 2)
        hits = search.try_hits()
        if hits is None or len(hits) > 1:
            return row, None
        if not hits:
            return row, _NO_TOTALS
        link, flags, amount = self._effect_of(hits[0][1])
        return row, TargetTotals(flags, amount) if flags & TARGETED and link == row.row else None

    def _found_by(self, search: run_reader.KeySearch, ids: Sequence[str]) -> dict[str, LedgerRow | FailedId]:
        found: dict[str, LedgerRow | FailedId] = {}
        hits = search.hits()
        misses = read_cache.Misses(MISSES_MAX)
        if len(hits) > 1:
            # In the order of the history, each file is opened only once.
            hits.sort(key=_ordinal_of_hit)
        for index, ordinal in hits:
            id_ = ids[index]
            number, place = self._sealed.place_of(ordinal)
            try:
                lookup = self._archive.lookup(number)
                failed = place - lookup.count
                if failed < 0:
                    row = self._row(lookup, place, lookup.record(place))
                    if row.id == id_:
                        found[id_] = row
                elif lookup.failed_id(failed) == id_:
                    found[id_] = FailedId(lookup.header.manifest.failed.first + failed, lookup.refusal(failed))
            except WouldWaitError as error:
                misses.add(error)
        misses.check()
        return found

    def targeting(self, rows: Sequence[int], end: int, cached: CachedSums) -> Slices[dict[int, TargetTotals]]:
        """For each of `rows` that has any, total the rows below `end` that post, void, expire or reverse it."""
        sealed = self._sealed
        totals: dict[int, TargetTotals] = {}
        end = min(end, sealed.end)
        oldest = min(rows) if rows else end
        if oldest >= end:
            return totals
        if sealed.missing:
            needed = partial(MissingSegments.targeting, rows=rows, numbers=sealed.segments_of_rows(oldest, end))
            yield from wait_for_segments(self._archive, needed)
        among = range(sealed.ordinal_of(oldest), sealed.ordinal_of(end - 1) + 1)
        # The rows that have many refunds are totalled one by one, with the cache.
        sums = cached.sums
        many = {row for row in rows if row in sums}
        others = [row for row in dict.fromkeys(rows) if row not in many]
        for first in range(0, len(others), _KEYS_PER_SLICE):
            if first:
                yield
            part = others[first : first + _KEYS_PER_SLICE]
            keys = [row.to_bytes(8, "little") for row in part]
            search = run_reader.KeySearch(self._index, _TARGET_KEY, keys, among, _MANY_REFUNDS)
            hits = yield from self.read(partial(_hits_of, search), search)
            if hits:
                counts = [0] * len(part)
                for index, _ in hits:
                    counts[index] += 1
                many.update([row for index, row in enumerate(part) if counts[index] >= _MANY_REFUNDS])
                ordinals = {ordinal for index, ordinal in hits if counts[index] < _MANY_REFUNDS}
                yield from self.add_targeting(totals, set(part) - many, sorted(ordinals))
        for target in many:
            total = yield from cached.of(target, among)
            if total.flags:
                totals[target] = total
        return totals

    def add_targeting(self, totals: dict[int, TargetTotals], rows: Container[int], ordinals: list[int]) -> Slices[None]:
        """Read the rows at `ordinals`, and add each that targets one of `rows` to `totals`."""
        for first in range(0, len(ordinals), _KEYS_PER_SLICE):
            if first:
                yield
            work = partial(self._archive.read_cache.each, self._effect_of, ordinals[first : first + _KEYS_PER_SLICE])
            for link, flags, amount in (yield from self.read(work)):
                if flags & TARGETED and link in rows:
                    totals[link] = totals.get(link, _NO_TOTALS).plus(flags, amount)

    def _effect_of(self, ordinal: int) -> tuple[int, int, int]:
        """Return the link, the flags and the amount of a row, or zeros if the ordinal is that of a refused id."""
        number, place = self._sealed.place_of(ordinal)
        lookup = self._archive.lookup(number)
        if place >= lookup.count:
            return 0, 0, 0
        record = lookup.record(place)
        return lookup.number("link", record), lookup.number("flags", record), lookup.number("amount", record)

    # ---- By position

    def row(self, number: int, place: int) -> LedgerRow | None:
        """Return the row at `place`, or None if that position belongs to a refused id."""
        lookup = self._archive.lookup(number)
        return self._row(lookup, place, lookup.record(place)) if place < lookup.count else None

    def rows(self, number: int, places: Sequence[int]) -> list[LedgerRow]:
        """Return the rows at `places`. A range of consecutive ones is read faster than a list."""
        lookup = self._archive.lookup(number)
        misses = read_cache.Misses(MISSES_MAX)
        rows = []
        for place, record in zip(places, lookup.records(places), strict=True):
            try:
                rows.append(self._row(lookup, place, record))
            except WouldWaitError as error:
                misses.add(error)
        misses.check()
        return rows

    def balanced_columns(self, number: int, places: range) -> BalancedColumns:
        """Return the rows at `places` as columns, each with the balances of its two accounts right after it."""
        lookup = self._archive.lookup(number)
        misses = read_cache.Misses(MISSES_MAX)
        found = BalancedColumns()
        columns = found.all
        for place, record in zip(places, lookup.records(places), strict=True):
            try:
                cells = self._cells(lookup, place, record)
            except WouldWaitError as error:
                misses.add(error)
                continue
            cells.extend(lookup.balances(record, is_debit=True))
            cells.extend(lookup.balances(record, is_debit=False))
            for index in range(len(cells)):
                column = columns[index]
                column.append(cells[index])
        misses.check()
        return found

    def _row(self, lookup: lookup_reader.LookupFile, place: int, record: bytes) -> LedgerRow:
        return LedgerRow(*self._cells(lookup, place, record))

    def _cells(self, lookup: lookup_reader.LookupFile, place: int, record: bytes) -> list[Any]:
        cells = lookup.cells(place, record)
        flags = cells[_FLAGS]
        if flags & TARGETED:
            cells[_TARGET_ID] = self._id_of(lookup, cells[_LINK])
        return cells

    def _id_of(self, lookup: lookup_reader.LookupFile, row: int) -> str:
        """Return the id of a row in the segment of `lookup`, or in an earlier one."""
        if row >= lookup.first:
            return lookup.id(row - lookup.first)
        archive = self._archive
        # Opening a file closes the least recently used one, which must not be the caller's.
        archive.lookup(lookup.header.manifest.number)
        older = archive.lookup(archive.sealed.segment_of_row(row))
        lookup.check(row >= older.first)
        return older.id(row - older.first)

    # ---- By account

    def account_rows(self, account: int, query: RowQuery, looked_at_max: int, numbers: Iterable[int]) -> AccountRows:
        """Return the account's rows that match the query, from the segments with these `numbers`, in that order."""
        walk = account_walk.AccountWalk(account, query, looked_at_max)
        misses = self._read_cache.misses_of_query()
        next_row = None
        for number in numbers:
            try:
                next_row = self._walk_segment(walk, self._archive.lookup(number), query, misses)
            except WouldWaitError as error:
                misses.add(error)
                if walk.is_full():
                    break
                walk.assume_match()
            except StorageError:
                # After a miss, the rows that were not read may fill the page, so this segment may not be needed.
                misses.check()
                raise
            if next_row is not None:
                break
        misses.check()
        return walk.result(next_row)

    def _walk_segment(
        self,
        walk: account_walk.AccountWalk,
        lookup: lookup_reader.LookupFile,
        query: RowQuery,
        misses: read_cache.Misses,
    ) -> int | None:
        """Show the account's rows to the walk until it is full. Return the number of the next row, if there is one."""
        first = query.first
        last = min(query.last, lookup.first + lookup.count)
        is_down = query.newest_first
        with_balances = query.with_balances
        start, end = lookup.entries(walk.account, first, last)
        for index in range(end - start):
            place = lookup.place_of(end - 1 - index if is_down else start + index)
            lookup.check(first <= lookup.first + place < last)
            if walk.is_full():
                return lookup.first + place
            try:
                record = lookup.record(place)
                cells = lookup.cells(place, record)
                row = LedgerRow(*cells)
                # The target's id costs another read, maybe in a missing segment. Only a listed transfer shows it.
                flags = cells[_FLAGS]
                if flags & TARGETED and query.with_targets and walk.is_wanted(row, flags):
                    row = replace(row, target_id=self._id_of(lookup, row.target_row()))
            except WouldWaitError as error:
                misses.add(error)
                walk.assume_match()
                continue
            is_debit = _is_debit(lookup, cells, walk.account)
            if walk.look_at(row, flags) and with_balances:
                walk.balances.append(lookup.balances(record, is_debit))
        return None

    def last_account_row(self, account: int, last: int, time: int, numbers: Iterable[int]) -> AccountRow | None:
        """Return the account's newest row with a number below `last` and a timestamp of at most `time`, or None.

        Only the segments `numbers` are searched, which must be given newest first.
        """
        for number in numbers:
            lookup = self._archive.lookup(number)
            start, end = lookup.entries(account, 0, last)
            found = None
            # Try the account's last row first, because it is the answer in all segments but one.
            entry = end - 1
            while start < end:
                place = lookup.place_of(entry)
                record = lookup.record(place)
                if lookup.number("timestamp", record) <= time:
                    found = place, record
                    start = entry + 1
                else:
                    end = entry
                # Imported transfers can put a segment's times out of order, and a binary search would then not work.
                entry = (start + end) // 2 if lookup.header.is_ascending else end - 1
            if found is not None:
                place, record = found
                cells = lookup.cells(place, record)
                return AccountRow(LedgerRow(*cells), lookup.balances(record, _is_debit(lookup, cells, account)))
        return None


def _hits_of(search: run_reader.KeySearch) -> list[tuple[int, int]]:
    """Cython cannot make a function object of a typed method from another module."""
    return search.hits()


def _is_debit(lookup: lookup_reader.LookupFile, cells: list[Any], account: int) -> bool:
    """Return whether the account is the row's debit account. A directory that lists another's row is damaged."""
    if cells[_DEBIT] == account:
        return True
    lookup.check(cells[_CREDIT] == account)
    return False
