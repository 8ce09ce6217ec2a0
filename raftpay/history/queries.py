"""Answers the ledger's queries about the rows that are no longer in memory, from the segment files on disk.

Reading one row costs about ten microseconds and one to three pages. A query is a generator that works in short slices,
and never waits for the disk on the event loop (index/read_cache.py). If it finds a corrupt lookup file, it rebuilds the
file and tries once more. If a missing segment could change its answer, it waits for that segment (missing.py).

`SealedFiles` implements the interface `SealedHistory`, whose methods are specified in ledger/sealed_history.py.

- A row *targets* another row if it posts, voids, expires or reverses it. Its column `link` has the target's row number.
- `number` is a segment's number, and `place` a position in that segment: first its rows, and then its refused ids.
- An *ordinal* is such a position counted through all segments. The key index (index/key_index.py) returns ordinals.
- A range of rows given as `first` and `last` does not include `last`.
"""

from array import array
from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, groupby, starmap
from operator import itemgetter
from typing import Any, Final, TypeVar

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from raftpay.errors import CorruptionError, HistoryMissingError, detached
from raftpay.history.account_history import AccountHistory, AccountPager, TimeFloors, compiled_pager
from raftpay.history.archive import Archive
from raftpay.history.columns import BALANCES, TRANSFERS
from raftpay.history.index.keys import KeyKind, PackedKeys, key_of
from raftpay.history.index.pages import PageDamagedError
from raftpay.history.missing import MissingSegments
from raftpay.ledger.flags import EXPIRY, NOTE, TARGETED
from raftpay.ledger.row import COLUMNS, LedgerRow
from raftpay.ledger.sealed_history import (
    MOVES,
    AccountRow,
    AccountRows,
    BalancedColumns,
    FailedId,
    Moves,
    RowQuery,
    TargetTotals,
)
from raftpay.ledger.slices import HistoryWait, Slices, side_by_side

# The total of a transfer's refunds is cached once there are at least this many of them.
_MANY_REFUNDS: Final = 4
# For at most this many transfers, `TargetSums` first tries a single quick search of the index.
_FEW_ROWS: Final = 32
# The most refund totals in the cache, which then takes about 15 MB. The least recently used one is evicted first.
_SUMS_MAX: Final = 65_536
# Between two yields to the event loop, a query reads this many scattered rows, or scans this many consecutive ones.
_SINGLE_ROWS: Final = 128
_SCANNED_ROWS: Final = 16_384
_COLUMNS: Final = ("link", "flags", "amount")
_NO_TOTALS: Final = TargetTotals()

# The values of `_COLUMNS` for each of some rows.
_Cells = list[tuple[int, ...]]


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


class TargetSums:
    """Adds up the rows on disk that post, void, expire or reverse a given transfer.

    A payment may be refunded in any number of parts, and each refund needs the total of the earlier ones. So the totals
    of transfers with many refunds are cached, and only newer rows are added to them. The cache is not persisted.

    `read` runs a function that reads from disk, without blocking the event loop.
    """

    def __init__(self, archive: Archive, read: Callable[[Callable[[], _Cells]], Slices[_Cells]]) -> None:
        self._archive = archive
        self._read = read
        # Maps a transfer's row number to (position in the history up to which rows were added, their total).
        self._sums: OrderedDict[int, tuple[int, TargetTotals]] = OrderedDict()

    def of(self, rows: Sequence[int], *, end: int) -> Slices[dict[int, TargetTotals]]:
        """For each of `rows`, total the rows numbered below `end` that post, void, expire or reverse it.

        The result has no key for a row that nothing refers to.
        """
        sealed = self._archive.sealed
        totals = dict[int, TargetTotals]()
        if not rows:
            return totals
        end = min(end, sealed.end)
        if min(rows) >= end:
            return totals
        if sealed.missing:
            numbers = sealed.segments_of_rows(min(rows), end)
            yield from wait_for_segments(self._archive, lambda missing: missing.targeting(rows, numbers))
        among = range(sealed.ordinal_of(min(rows)), sealed.ordinal_of(end - 1) + 1)
        uncached = [row for row in rows if row not in self._sums]

        # Usually a few rows are asked for and little refers to them, so one quick look into the index is enough.
        if len(uncached) == len(rows) <= _FEW_ROWS:
            ordinals = yield from self._archive.read_cache.do(partial(self._try_few, rows, among.start))
            if ordinals is not None:
                yield from self._add(totals, rows, sorted({ordinal for ordinal in ordinals if ordinal in among}))
                return totals

        totalled = yield from self._add_where_few(totals, uncached, among)
        # The other rows have many refunds, and are totalled one by one with the cache.
        for row in dict.fromkeys(rows):
            if row in totalled:
                continue
            total = yield from self._sum_of(row, among)
            if total != _NO_TOTALS:
                totals[row] = total
        return totals

    def _add_where_few(self, totals: dict[int, TargetTotals], rows: Sequence[int], among: range) -> Slices[set[int]]:
        """Add to `totals` those `rows` that fewer than _MANY_REFUNDS rows target, and return those rows."""
        hits = yield from self._archive.index.find(KeyKind.TARGET, PackedKeys.of_rows(rows), among, _MANY_REFUNDS)
        counts = Counter(row_index for row_index, _ in hits)
        few = {row for row_index, row in enumerate(rows) if counts[row_index] < _MANY_REFUNDS}
        yield from self._add(
            totals, few, sorted({ordinal for row_index, ordinal in hits if counts[row_index] < _MANY_REFUNDS})
        )
        return few

    def _try_few(self, rows: Sequence[int], first: int) -> list[int] | None:
        """Return the ordinals of the rows that may target `rows`. Those below `first` may be left out.

        Return None if the index is corrupt, or if there are too many matches. The limit is _MANY_REFUNDS - 1 for a
        single row, and one more for each further row.
        """
        try:
            return self._archive.index.try_few(
                KeyKind.TARGET, PackedKeys.of_rows(rows), first, len(rows) + _MANY_REFUNDS - 2
            )
        except CorruptionError:
            return None

    def _sum_of(self, row: int, among: range) -> Slices[TargetTotals]:
        """Return the total of the rows at the ordinals `among` that target `row`, using and updating the cache."""
        first, total = self._sums.get(row, (among.start, _NO_TOTALS))
        # A cached total that reaches beyond `among` may include later rows, and cannot be used.
        if first > among.stop:
            first = among.start
            total = _NO_TOTALS
        totals = {row: total}
        key = PackedKeys.of_rows((row,))
        while first < among.stop:
            yield
            hits = yield from self._archive.index.find(KeyKind.TARGET, key, range(first, among.stop), _SINGLE_ROWS)
            ordinals = sorted(ordinal for _, ordinal in hits)[:_SINGLE_ROWS]
            is_last = len(ordinals) < _SINGLE_ROWS
            # If the matches lie close together, scan that stretch of rows instead of reading each match.
            if not is_last and ordinals[-1] - ordinals[0] < _SCANNED_ROWS:
                first = yield from self._scan(totals, row, range(ordinals[0], among.stop)[:_SCANNED_ROWS])
            else:
                yield from self._add(totals, (row,), list(dict.fromkeys(ordinals)))
                first = among.stop if is_last else ordinals[-1] + 1
        self._sums[row] = among.stop, totals[row]
        self._sums.move_to_end(row)
        if len(self._sums) > _SUMS_MAX:
            self._sums.popitem(last=False)
        return totals[row]

    def _add(self, totals: dict[int, TargetTotals], rows: Collection[int], ordinals: Sequence[int]) -> Slices[None]:
        """Read the rows at `ordinals`, and add each that targets one of `rows` to `totals`.

        The index matches by hash, so some of the ordinals may be false matches.
        """
        for first in range(0, len(ordinals), _SINGLE_ROWS):
            if first:
                yield
            cells = yield from self._read(partial(self._cells_at, ordinals[first : first + _SINGLE_ROWS]))
            for link, flags, amount in cells:
                if flags & TARGETED and link in rows:
                    totals[link] = totals.get(link, _NO_TOTALS).plus(flags, amount)

    def _cells_at(self, ordinals: Sequence[int]) -> _Cells:
        """Return (link, flags, amount) for the row at each ordinal. Ordinals of refused ids are skipped."""

        def read(part: tuple[int, Iterator[tuple[int, int]]]) -> _Cells:
            number, group = part
            lookup = self._archive.lookup(number)
            places = [place for _, place in group if place < len(lookup)]
            lookup.hint_reads(places)
            return lookup.tuples(places, _COLUMNS)

        by_segment = groupby(map(self._archive.sealed.place_of, ordinals), itemgetter(0))
        return [*chain.from_iterable(self._archive.read_cache.each(read, by_segment))]

    def _scan(self, totals: dict[int, TargetTotals], row: int, ordinals: range) -> Slices[int]:
        """Scan a range of positions for rows that settle or reverse `row`, and add them to its total in `totals`.

        The scan stops at the end of a segment. Return the position at which to continue.
        """
        number, place = self._archive.sealed.place_of(ordinals.start)

        def scan() -> _Cells:
            lookup = self._archive.lookup(number)
            places = range(place, len(lookup))[: len(ordinals)]
            links, flags, amounts = lookup.columns(places, _COLUMNS).values()
            targets_row = (links == row) & (flags & TARGETED != 0)
            # The sum cannot overflow, because reversals return at most the amount of the original transfer.
            return [(len(places), int(np.bitwise_or.reduce(flags[targets_row])), int(amounts[targets_row].sum()))]

        ((count, flags, amount),) = yield from self._read(scan)
        totals[row] = totals[row].plus(flags, amount)
        # The count is 0 if the scan began at a refused id. Step over that id.
        return ordinals.start + max(count, 1)


_NUMBERS: Final = [name for name in TRANSFERS.numbers if name not in BALANCES]
_OTHER_TEXTS: Final = [name for name in TRANSFERS.texts if name != "id"]
# Takes a dict by column name, and returns its values in the order of the arguments of LedgerRow.
_in_field_order: Final = itemgetter(*LedgerRow.__struct_fields__)
_FILTER_COLUMNS: Final = ("flags", "timestamp", "code")
# Up to this many rows are read one by one. More are read in batches, as numpy columns.
_FEW: Final = 16
# A query yields to the event loop after reading this many rows, which takes a few milliseconds.
_ROWS_PER_SLICE: Final = 64
# A lookup of many ids waits for the rows of this many segments at once.
_SEGMENTS_AT_ONCE: Final = 16

Answer = TypeVar("Answer")


def _missing_for_search(query: RowQuery, numbers: range, missing: MissingSegments) -> list[int]:
    """Return some of the missing segments among `numbers` that a search through the index could have matches in."""
    return missing.among(numbers) if query.target is None else missing.targeting((query.target,), numbers)


def _while_all_missing(numbers: list[int], missing: MissingSegments) -> list[int]:
    """Return `numbers` until one of these segments has arrived, and then [], which ends `wait_for_segments`."""
    return numbers if all(number in missing for number in numbers) else []


def _with_heads(parts: Iterator[tuple[int, range]], head_rows: int) -> Iterator[tuple[int, range]]:
    """Split off the first rows of each part. They usually fill the page, and then the others need not be read."""
    for number, places in parts:
        yield number, places[:head_rows]
        if rest := places[head_rows:]:
            yield number, rest


class SealedFiles:
    """Answers the ledger's queries (`SealedHistory`) from an archive's files, even while another thread adds some."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._targets = TargetSums(archive, self._read)
        self._floors = TimeFloors(archive.sealed)
        pager = compiled_pager(archive) if archive.is_compiled else AccountPager(archive, self._ledger_rows)
        self._accounts = AccountHistory(archive, self._read, pager)
        # While a linearizable search waits for its read barrier, the node may run it with a limit of 0, which only
        # prefetches its rows. This keeps them for the real search. It has what identifies that search (None if nothing
        # is prefetched), and the rows (None if there were too many, or they were unreadable).
        self._prefetched: tuple[object, list[LedgerRow] | None] = None, None

    @property
    def segments(self) -> int:
        return self._archive.segments

    def _read(self, answer: Callable[[], Answer]) -> Slices[Answer]:
        """Call `answer` without blocking the event loop. If it hits a corrupt lookup file, rebuild that and retry.

        If it hits a missing segment, wait for that and retry.
        """
        while True:
            try:
                return (yield from self._archive.read_cache.do(partial(self._call_with_repairs, answer)))
            except HistoryMissingError as error:
                numbers = range(error.segment, error.segment + 1)
            yield from wait_for_segments(self._archive, partial(MissingSegments.among, numbers=numbers))

    def _call_with_repairs(self, answer: Callable[[], Answer]) -> Answer:
        """Call `answer`. Rebuild each lookup file that it finds corrupt, at most once, and call it again."""
        repaired: set[str] = set()
        while True:
            try:
                return answer()
            except PageDamagedError as error:
                if error.name in repaired:
                    raise
                repaired.add(error.name)
                self._archive.repair(error)

    # ---- Queries by id

    def may_contain(self, ids: Sequence[str], *, segments: int) -> Slices[list[str]]:
        if self._archive.sealed.missing:
            return self._may_contain_if_partial(ids, segments)
        return self._archive.index.suspects(ids, segments=segments)

    def _may_contain_if_partial(self, ids: Sequence[str], segments: int) -> Slices[list[str]]:
        # Ask about the missing segments first. An arriving segment is added to the index before it stops counting as
        # missing, so in this order no segment is overlooked.
        in_missing = self._archive.sealed.missing.suspects(ids)
        return [*dict.fromkeys(in_missing + (yield from self._archive.index.suspects(ids, segments=segments)))]

    def find(self, ids: Sequence[str]) -> Slices[Mapping[str, LedgerRow | FailedId]]:
        sealed = self._archive.sealed
        found = dict[str, LedgerRow | FailedId]()
        while sealed.missing:
            # An id occurs only once, so one that the index finds needs no missing segment.
            missing = sealed.missing
            count = len(sealed.missing)
            found |= yield from self._find_indexed(ids)
            ids = [id_ for id_ in ids if id_ not in found]
            numbers = missing.with_ids(ids)
            # If the missing segments have changed meanwhile, the search may have overlooked one, and is repeated.
            if missing is sealed.missing and len(missing) == count:
                if not numbers:
                    return found
                yield from wait_for_segments(self._archive, partial(_while_all_missing, numbers))
        return found | (yield from self._find_indexed(ids))

    def _find_indexed(self, ids: Sequence[str]) -> Slices[dict[str, LedgerRow | FailedId]]:
        """Return the row or the refusal of each id that is in a segment on this disk."""
        archive = self._archive
        hits = yield from archive.index.find(KeyKind.ID, PackedKeys.of(ids), archive.sealed.ordinals)
        # Maps each position that the index returned to the ids that may be at that position.
        suspects: dict[int, list[str]] = {}
        for id_index, ordinal in hits:
            suspects.setdefault(ordinal, []).append(ids[id_index])
        if len(suspects) <= _FEW:
            return (yield from self._read(partial(self._find_few, suspects))) if suspects else {}

        def read(number: int, places: list[int]) -> Slices[dict[str, LedgerRow | FailedId]]:
            base = archive.sealed.bases[number]
            candidates = [(place, id_) for place in places for id_ in suspects[base + place]]
            return self._read(partial(self._find_at, number, candidates))

        parts = yield from side_by_side(starmap(read, self._group_by_segment(sorted(suspects))), _SEGMENTS_AT_ONCE)
        return {id_: found for part in parts for id_, found in part.items()}

    def _find_few(self, suspects: dict[int, list[str]]) -> dict[str, LedgerRow | FailedId]:
        """Read the row or refused id at each position in `suspects`, and return those that have a wanted id."""
        found: dict[str, LedgerRow | FailedId] = {}

        def read(ordinal: int) -> None:
            ids = suspects[ordinal]
            number, place = self._archive.sealed.place_of(ordinal)
            if (row := self._row_at(number, place)) is None:
                found.update(self._failed(number, [(place, id_) for id_ in ids]))
            elif row.id in ids:
                found[row.id] = row

        self._archive.read_cache.each(read, suspects)
        return found

    def _group_by_segment(self, ordinals: Sequence[int]) -> Iterator[tuple[int, list[int]]]:
        """Group sorted positions in the history as (segment number, positions in it), with a limited size per group."""
        for number, group in groupby(map(self._archive.sealed.place_of, ordinals), itemgetter(0)):
            places = [place for _, place in group]
            for first in range(0, len(places), _ROWS_PER_SLICE):
                yield number, places[first : first + _ROWS_PER_SLICE]

    def _find_at(self, number: int, places: Sequence[tuple[int, str]]) -> dict[str, LedgerRow | FailedId]:
        """Return the row or refusal of each id in `places` that is really stored in segment `number`.

        `places` has the index's possible matches as (position, id), in ascending order.
        """
        # The places before `rows_end` are those of rows, and the others those of refused ids.
        rows_end = bisect_left(places, len(self._archive.lookup(number)), key=itemgetter(0))
        self._archive.lookup(number).hint_reads([place for place, _ in places[:rows_end]])
        stored_ids = self._archive.lookup(number).ids([place for place, _ in places[:rows_end]])
        confirmed = {
            place: id_
            for (place, id_), stored_id in zip(places[:rows_end], stored_ids, strict=True)
            if stored_id == id_
        }
        found: dict[str, LedgerRow | FailedId] = {
            ledger_row.id: ledger_row
            for ledger_row in self._ledger_rows(number, list(confirmed), list(confirmed.values()))
        }
        found.update(self._failed(number, places[rows_end:]))
        return found

    def _failed(self, number: int, places: Sequence[tuple[int, str]]) -> Iterator[tuple[str, FailedId]]:
        """Yield the id and refusal of each (position, id) in `places` that is a refused transfer of the segment."""
        lookup = self._archive.lookup(number)
        manifest = lookup.header.manifest
        for place, id_ in places:
            if lookup.failed_id(failed_place := place - manifest.rows.count) == id_:
                yield id_, FailedId(manifest.failed.first + failed_place, lookup.refusal(failed_place))

    def _id_of_row(self, row: int) -> str:
        number = self._archive.sealed.segment_of_row(row)
        return self._archive.lookup(number).id(row - self._archive.sealed.firsts[number])

    # ---- Queries by row number

    def first_from(self, time: int) -> Slices[int | None]:
        sealed = self._archive.sealed
        # Read this before the search, so that it stays consistent if another thread adds a segment meanwhile.
        count = len(sealed)
        # Leading segments without rows have the time 0. Searching from 1 on skips them.
        if (number := sealed.first_segment_from(max(time, 1))) >= count:
            return None
        if time <= sealed.time_mins[number]:
            return sealed.firsts[number]
        return sealed.firsts[number] + (yield from self._read(partial(self._places_around, number, time)))[0]

    def end_before(self, time: int) -> Slices[int]:
        sealed = self._archive.sealed
        # `number` is the last segment that has a row before `time`, or -1 if none has.
        if (number := self._floors.end_until(time - 1) - 1) < 0:
            return sealed.firsts[0] if sealed else sealed.end
        if sealed.time_ends[number] < time:
            return sealed.ends[number]
        return sealed.firsts[number] + (yield from self._read(partial(self._places_around, number, time)))[1]

    def _places_around(self, number: int, time: int) -> tuple[int, int]:
        """Return the place of a segment's first row at or after `time`, and that after its last row before `time`.

        They are the same unless imported transfers have put the segment's timestamps out of order.
        """
        lookup = self._archive.lookup(number)
        if lookup.header.is_ascending:
            place = bisect_left(range(len(lookup)), time, key=partial(lookup.number, "timestamp"))
            return place, place
        is_before = lookup.columns(range(len(lookup)), ("timestamp",))["timestamp"] < time
        later = np.flatnonzero(~is_before)
        earlier = np.flatnonzero(is_before)
        return int(later[0]) if len(later) else len(lookup), int(earlier[-1]) + 1 if len(earlier) else 0

    def targeting(self, rows: Sequence[int], *, end: int) -> Slices[Mapping[int, TargetTotals]]:
        return self._targets.of(rows, end=end)

    def _rows_among(self, number: int, places: Sequence[int]) -> list[LedgerRow]:
        """Read the rows at `places`. A hash collision can give the position of a refused id, which is skipped."""
        lookup = self._archive.lookup(number)
        places = [place for place in places if place < len(lookup)]
        lookup.hint_reads(places)
        return self._ledger_rows(number, places)

    def rows(self, query: RowQuery, currencies: Sequence[str]) -> Slices[Sequence[LedgerRow]]:
        if query.is_keyed:
            return (yield from self._search(query, currencies))
        found: list[LedgerRow] = []
        for number, places in _with_heads(self._parts(query), 2 * query.limit + 1):
            remaining_query = structs.replace(query, limit=query.limit - len(found))
            found += yield from self._read(partial(self._rows_in, number, places, remaining_query, currencies))
            if len(found) == query.limit:
                break
            yield
        return found

    def _search(self, query: RowQuery, currencies: Sequence[str]) -> Slices[list[LedgerRow]]:
        """Return the rows of a query whose key is in the index. A query with the limit 0 only prefetches."""
        sealed = self._archive.sealed
        first = max(query.first, sealed.firsts[0] if sealed else 0)
        last = min(query.last, sealed.end)
        if first >= last:
            return []
        if sealed.missing and query.limit:
            yield from wait_for_segments(
                self._archive, partial(_missing_for_search, query, sealed.segments_of_rows(first, last))
            )

        # Most keys have few rows, which one quick look finds. The preceding query may have prefetched them.
        kind, key = key_of(query)
        search_key = (kind, key, len(sealed), len(sealed.missing))
        prefetched_key, few_rows = self._prefetched
        if search_key != prefetched_key:
            few_rows = yield from self._archive.read_cache.do(partial(self._try_few, kind, key, 0))
        self._prefetched = (None if query.limit else search_key), few_rows
        direction = -1 if query.newest_first else 1
        if few_rows is not None:
            found = [row for row in few_rows if first <= row.row < last and query.is_met_by(row, currencies)]
            return found[::direction][: query.limit]
        among = range(sealed.ordinal_of(first), sealed.ordinal_of(last - 1) + 1)[::direction]
        return (yield from self._walk_index(query, currencies, among))

    def _walk_index(self, query: RowQuery, currencies: Sequence[str], among: range) -> Slices[list[LedgerRow]]:
        """Return the query's rows at the positions `among`, in that order, by reading the index in batches."""
        kind, key = key_of(query)
        found = list[LedgerRow]()
        while among and len(found) < query.limit:
            count = min(max(query.limit - len(found), _FEW), _ROWS_PER_SLICE)
            ordinals = yield from self._archive.index.walk(kind, key, among, count)
            for number, places in self._group_by_segment(list(dict.fromkeys(ordinals))):
                rows = yield from self._read(partial(self._rows_among, number, places))
                found += [row for row in rows if query.is_met_by(row, currencies)]
            if len(ordinals) < count:
                break
            among = among[among.index(ordinals[-1]) + 1 :]
            yield
        return found[: query.limit]

    def _try_few(self, kind: KeyKind, keys: PackedKeys, first: int) -> list[LedgerRow] | None:
        """Return the rows that may have `keys`, ascending, or None if there are too many or one cannot be read.

        The index matches by hash, so the caller must check each row.
        """
        sealed = self._archive.sealed
        try:
            if (ordinals := self._archive.index.try_few(kind, keys, first, _FEW)) is None:
                return None
            rows = self._archive.read_cache.each(
                lambda ordinal: self._row_at(*sealed.place_of(ordinal)), sorted(set(ordinals))
            )
        except (CorruptionError, HistoryMissingError):
            return None
        return [row for row in rows if row is not None]

    def _row_at(self, number: int, place: int) -> LedgerRow | None:
        """Read the row at `place` in the segment `number`. Return None if that position belongs to a refused id."""
        lookup = self._archive.lookup(number)
        if place >= len(lookup):
            return None
        cells = lookup.row(place)
        cells["row"] = self._archive.sealed.firsts[number] + place
        cells["target_id"] = self._id_of_row(cells["link"]) if cells["flags"] & TARGETED else ""
        return LedgerRow(*_in_field_order(cells))

    def _rows_in(self, number: int, places: range, query: RowQuery, currencies: Sequence[str]) -> list[LedgerRow]:
        """Return the rows at `places` of segment `number` that match the query, up to its limit."""
        are_wanted = self._are_wanted(number, places, query)
        if query.currency is not None:
            debits = self._archive.lookup(number).columns(places, ("debit",))["debit"].tolist()
            are_wanted &= np.array([currencies[debit] == query.currency for debit in debits], np.bool_)
        # A range of rows is read faster than a list of the same rows.
        wanted = places if are_wanted[: query.limit].all() else np.asarray(places)[are_wanted].tolist()
        return self._ledger_rows(number, wanted[: query.limit])

    def moves(self, first: int, last: int) -> Slices[list[Moves]]:
        types = {column.name: column.type for column in COLUMNS}
        found = list[Moves]()

        def read(number: int, places: range) -> Moves:
            columns = self._archive.lookup(number).columns(places, MOVES)
            return [array(types[name], columns[name].astype(types[name]).tobytes()) for name in MOVES]

        for part in self._parts(RowQuery(first, last, last - first)):
            found += [(yield from self._read(partial(read, *part)))]
        return found

    def balanced_columns(self, first: int, last: int) -> Slices[BalancedColumns]:
        found = BalancedColumns()
        for part in self._parts(RowQuery(first, last, last - first)):
            cells = yield from self._read(partial(self._cells, *part, [*TRANSFERS.numbers]))
            found.extend(BalancedColumns([*_in_field_order(cells), *(cells[name] for name in BALANCES)]))
        return found

    def _parts(self, query: RowQuery) -> Iterator[tuple[int, range]]:
        """Yield each segment with rows in the query's range, and the positions of those rows, in the query's order."""
        sealed = self._archive.sealed
        if query.first >= min(query.last, sealed.end):
            return
        first = sealed.segment_of_row(query.first)
        last = sealed.segment_of_row(min(query.last, sealed.end) - 1)
        numbers = range(first, last + 1)
        for number in reversed(numbers) if query.newest_first else numbers:
            start = sealed.firsts[number]
            places = range(max(0, query.first - start), min(sealed.ends[number], query.last) - start)
            if places:
                yield number, places[::-1] if query.newest_first else places

    def _are_wanted(self, number: int, places: Sequence[int], query: RowQuery) -> NDArray[np.bool_]:
        """Return for each place whether its row is a transfer that passes the filters of time, code and reference."""
        lookup = self._archive.lookup(number)
        if len(places) <= _FEW:
            rows = lookup.tuples(places, _FILTER_COLUMNS)
            columns = {
                name: np.array([row[column] for row in rows], np.int64) for column, name in enumerate(_FILTER_COLUMNS)
            }
        else:
            columns = lookup.columns(places, _FILTER_COLUMNS)
        timestamps = columns["timestamp"]
        wanted: NDArray[np.bool_] = (columns["flags"] & (EXPIRY | NOTE)) == 0
        wanted &= (timestamps >= query.time_from) & (timestamps <= query.time_to)
        if query.code is not None:
            wanted &= columns["code"] == query.code
        if query.reference is not None:
            # A search for any other reference uses the index, so this query asks for the empty reference.
            assert not query.is_keyed
            wanted &= lookup.lack_reference(places)
        return wanted

    def _ledger_rows(self, number: int, places: Sequence[int], ids: Sequence[str] | None = None) -> list[LedgerRow]:
        """Read the rows at `places` in the segment `number`. If their ids are known, passing `ids` saves a read."""
        return list(map(LedgerRow, *_in_field_order(self._cells(number, places, _NUMBERS, ids)))) if places else []

    def _cells(
        self, number: int, places: Sequence[int], numbers: Sequence[str], ids: Sequence[str] | None = None
    ) -> dict[str, Any]:
        """Read the rows at `places` of a segment as columns: all text columns, and the named number columns."""
        lookup = self._archive.lookup(number)
        first = self._archive.sealed.firsts[number]
        if len(places) > _FEW:
            cells = {name: column.tolist() for name, column in lookup.columns(places, numbers).items()}
        else:
            cells = dict(zip(numbers, zip(*lookup.tuples(places, numbers), strict=True), strict=True))
        cells["row"] = [first + place for place in places]
        cells |= (
            lookup.texts(places, TRANSFERS.texts) if ids is None else {"id": ids, **lookup.texts(places, _OTHER_TEXTS)}
        )
        links = zip(cells["flags"], cells["link"], strict=True)
        targets = [link for flags, link in links if flags & TARGETED]
        target_ids = iter(self._archive.read_cache.each(self._id_of_row, targets))
        cells["target_id"] = [next(target_ids) if flags & TARGETED else "" for flags in cells["flags"]]
        return cells

    # ---- Queries by account

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        return self._accounts.account_rows(account, query, looked_at_max=looked_at_max)

    def last_account_rows(self, accounts: Sequence[int], *, last: int, time: int) -> Slices[list[AccountRow | None]]:
        return self._accounts.last_account_rows(accounts, last=last, time=time)
