"""Answers the ledger's queries about the rows that are no longer in memory, from the segment files on disk.

Reading one row costs a few microseconds, and usually one page. A query is a generator that works in short slices,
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
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from raftpay.core.history.account_history import AccountHistory, TimeFloors
from raftpay.core.history.archive import Archive
from raftpay.core.history.index.keys import KeyKind, key_of
from raftpay.core.history.index.run_reader import KeySearch
from raftpay.core.history.missing import MissingSegments
from raftpay.core.history.row_reader import RowReader, wait_for_segments
from raftpay.core.ledger.row import COLUMNS, LedgerRow
from raftpay.core.ledger.sealed_history import (
    MOVES,
    AccountRow,
    AccountRows,
    BalancedColumns,
    FailedId,
    Moves,
    RowQuery,
    TargetTotals,
)
from raftpay.core.ledger.slices import Slices
from raftpay.errors import CorruptionError, HistoryMissingError
from raftpay.model.flags import EXPIRY, NOTE, TARGETED

# The most refund totals in the cache, which then takes about 15 MB. The least recently used one is evicted first.
_SUMS_MAX: Final = 65_536
# Between two yields to the event loop, a query reads this many scattered rows, or scans this many consecutive ones.
_SINGLE_ROWS: Final = 128
_SCANNED_ROWS: Final = 16_384
_COLUMNS: Final = ("link", "flags", "amount")
_NO_TOTALS: Final = TargetTotals()


class TargetSums:
    """Adds up the rows on disk that target a transfer with many refunds.

    A payment may be refunded in any number of parts, and each refund needs the total of the earlier ones. So the totals
    are cached, and only newer rows are added to them. The cache is not persisted.
    """

    def __init__(self, archive: Archive, reader: RowReader) -> None:
        self._archive = archive
        self._reader = reader
        # Maps a transfer's row number to (position in the history up to which rows were added, their total).
        self.sums: OrderedDict[int, tuple[int, TargetTotals]] = OrderedDict()

    def of(self, row: int, among: range) -> Slices[TargetTotals]:
        """Return the total of the rows at the ordinals `among` that target `row`, using and updating the cache."""
        first, total = self.sums.get(row, (among.start, _NO_TOTALS))
        # A cached total that reaches beyond `among` may include later rows, and cannot be used.
        if first > among.stop:
            first = among.start
            total = _NO_TOTALS
        totals = {row: total}
        keys = [row.to_bytes(8, "little")]
        while first < among.stop:
            yield
            search = KeySearch(self._archive.index, KeyKind.TARGET, keys, range(first, among.stop), _SINGLE_ROWS)
            hits = yield from self._reader.read(search.hits, search)
            ordinals = sorted(ordinal for _, ordinal in hits)[:_SINGLE_ROWS]
            is_last = len(ordinals) < _SINGLE_ROWS
            # If the matches lie close together, scan that stretch of rows instead of reading each match.
            if not is_last and ordinals[-1] - ordinals[0] < _SCANNED_ROWS:
                first = yield from self._scan(totals, row, range(ordinals[0], among.stop)[:_SCANNED_ROWS])
            else:
                yield from self._reader.add_targeting(totals, (row,), list(dict.fromkeys(ordinals)))
                first = among.stop if is_last else ordinals[-1] + 1
        self.sums[row] = among.stop, totals[row]
        self.sums.move_to_end(row)
        if len(self.sums) > _SUMS_MAX:
            self.sums.popitem(last=False)
        return totals[row]

    def _scan(self, totals: dict[int, TargetTotals], row: int, ordinals: range) -> Slices[int]:
        """Scan a range of positions for rows that settle or reverse `row`, and add them to its total in `totals`.

        The scan stops at the end of a segment. Return the position at which to continue.
        """
        number, place = self._archive.sealed.place_of(ordinals.start)

        def scan() -> tuple[int, int, int]:
            lookup = self._archive.lookup(number)
            places = range(place, len(lookup))[: len(ordinals)]
            links, flags, amounts = lookup.columns(places, _COLUMNS).values()
            targets_row = (links == row) & (flags & TARGETED != 0)
            # The sum cannot overflow, because reversals return at most the amount of the original transfer.
            return (len(places), int(np.bitwise_or.reduce(flags[targets_row])), int(amounts[targets_row].sum()))

        count, flags, amount = yield from self._reader.read(scan)
        totals[row] = totals[row].plus(flags, amount)
        # The count is 0 if the scan began at a refused id. Step over that id.
        return ordinals.start + max(count, 1)


_FILTER_COLUMNS: Final = ("flags", "timestamp", "code")
# A search expects at most this many rows of a key, and reads its index in batches if there are more.
_FEW: Final = 16
# A query yields to the event loop after reading this many rows, which takes a few milliseconds.
_ROWS_PER_SLICE: Final = 128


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
        self._floors = TimeFloors(archive.sealed)
        self._reader = RowReader(archive)
        self._many_targets = TargetSums(archive, self._reader)
        self._accounts = AccountHistory(archive, self._reader)
        # While a linearizable search waits for its read barrier, the node may run it with a limit of 0, which only
        # prefetches its rows. This keeps them for the real search. It has what identifies that search (None if nothing
        # is prefetched), and the rows (None if there were too many, or they were unreadable).
        self._prefetched: tuple[object, list[LedgerRow] | None] = None, None

    @property
    def segments(self) -> int:
        return self._archive.segments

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
        return self._find_if_partial(ids) if self._archive.sealed.missing else self._reader.find(ids)

    def try_find(self, id_: str) -> tuple[LedgerRow, TargetTotals | None] | None:
        return self._reader.try_find(id_)

    def _find_if_partial(self, ids: Sequence[str]) -> Slices[dict[str, LedgerRow | FailedId]]:
        sealed = self._archive.sealed
        found = dict[str, LedgerRow | FailedId]()
        while sealed.missing:
            # An id occurs only once, so one that the index finds needs no missing segment.
            missing = sealed.missing
            count = len(sealed.missing)
            found |= yield from self._reader.find(ids)
            ids = [id_ for id_ in ids if id_ not in found]
            numbers = missing.with_ids(ids)
            # If the missing segments have changed meanwhile, the search may have overlooked one, and is repeated.
            if missing is sealed.missing and len(missing) == count:
                if not numbers:
                    return found
                yield from wait_for_segments(self._archive, partial(_while_all_missing, numbers))
        return found | (yield from self._reader.find(ids))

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
        return sealed.firsts[number] + (yield from self._reader.read(partial(self._places_around, number, time)))[0]

    def end_before(self, time: int) -> Slices[int]:
        sealed = self._archive.sealed
        # `number` is the last segment that has a row before `time`, or -1 if none has.
        if (number := self._floors.end_until(time - 1) - 1) < 0:
            return sealed.firsts[0] if sealed else sealed.end
        if sealed.time_ends[number] < time:
            return sealed.ends[number]
        return sealed.firsts[number] + (yield from self._reader.read(partial(self._places_around, number, time)))[1]

    def _places_around(self, number: int, time: int) -> tuple[int, int]:
        """Return the place of a segment's first row at or after `time`, and that after its last row before `time`.

        They are the same unless imported transfers have put the segment's timestamps out of order.
        """
        lookup = self._archive.lookup(number)
        if lookup.header.is_ascending:
            place = bisect_left(range(len(lookup)), time, key=lambda at: lookup.number("timestamp", lookup.record(at)))
            return place, place
        is_before = lookup.columns(range(len(lookup)), ("timestamp",))["timestamp"] < time
        later = np.flatnonzero(~is_before)
        earlier = np.flatnonzero(is_before)
        return int(later[0]) if len(later) else len(lookup), int(earlier[-1]) + 1 if len(earlier) else 0

    def targeting(self, rows: Sequence[int], *, end: int) -> Slices[Mapping[int, TargetTotals]]:
        return self._reader.targeting(rows, end, self._many_targets)

    def _rows_at(self, ordinals: Sequence[int]) -> list[LedgerRow]:
        """Read the rows at these positions. A hash collision can give that of a refused id, which is skipped."""
        places = map(self._archive.sealed.place_of, ordinals)
        return [*filter(None, self._archive.read_cache.each(lambda place: self._reader.row(*place), places))]

    def rows(self, query: RowQuery, currencies: Sequence[str]) -> Slices[Sequence[LedgerRow]]:
        if query.is_keyed:
            return (yield from self._search(query, currencies))
        found: list[LedgerRow] = []
        for number, places in _with_heads(self._parts(query), 2 * query.limit + 1):
            remaining_query = structs.replace(query, limit=query.limit - len(found))
            found += yield from self._reader.read(partial(self._rows_in, number, places, remaining_query, currencies))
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
            few_rows = yield from self._archive.read_cache.do(partial(self._try_few, kind, key))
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
            search = KeySearch(self._archive.index, kind, [key], among, count)
            hits = yield from self._reader.read(search.hits, search)
            ordinals = sorted([ordinal for _, ordinal in hits], reverse=among.step < 0)[:count]
            rows = yield from self._reader.read(partial(self._rows_at, list(dict.fromkeys(ordinals))))
            found += [row for row in rows if query.is_met_by(row, currencies)]
            if len(ordinals) < count:
                break
            among = among[among.index(ordinals[-1]) + 1 :]
            yield
        return found[: query.limit]

    def _try_few(self, kind: KeyKind, key: bytes) -> list[LedgerRow] | None:
        """Return the rows that may have `key`, ascending, or None if there are too many or one cannot be read.

        The index matches by hash, so the caller must check each row.
        """
        try:
            ordinals = self._archive.index.try_few(kind, key, _FEW)
            return None if ordinals is None else self._rows_at(sorted(set(ordinals)))
        except CorruptionError, HistoryMissingError:
            return None

    def _rows_in(self, number: int, places: range, query: RowQuery, currencies: Sequence[str]) -> list[LedgerRow]:
        """Return the rows at `places` of segment `number` that match the query, up to its limit."""
        are_wanted = self._are_wanted(number, places, query)
        if query.currency is not None:
            debits = self._archive.lookup(number).columns(places, ("debit",))["debit"].tolist()
            are_wanted &= np.array([currencies[debit] == query.currency for debit in debits], np.bool_)
        # A range of rows is read faster than a list of the same rows.
        wanted = places if are_wanted[: query.limit].all() else np.asarray(places)[are_wanted].tolist()
        return self._reader.rows(number, wanted[: query.limit])

    def moves(self, first: int, last: int) -> Slices[list[Moves]]:
        types = {column.name: column.type for column in COLUMNS}
        found = list[Moves]()

        def read(number: int, places: range) -> Moves:
            columns = self._archive.lookup(number).columns(places, MOVES)
            return [array(types[name], columns[name].astype(types[name]).tobytes()) for name in MOVES]

        for part in self._parts(RowQuery(first, last, last - first)):
            found += [(yield from self._reader.read(partial(read, *part)))]
        return found

    def balanced_columns(self, first: int, last: int) -> Slices[BalancedColumns]:
        found = BalancedColumns()
        for part in self._parts(RowQuery(first, last, last - first)):
            found.extend((yield from self._reader.read(partial(self._reader.balanced_columns, *part))))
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

    def _are_wanted(self, number: int, places: range, query: RowQuery) -> NDArray[np.bool_]:
        """Return for each place whether its row is a transfer that passes the filters of time, code and reference."""
        lookup = self._archive.lookup(number)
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

    # ---- Queries by account

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        return self._accounts.account_rows(account, query, looked_at_max=looked_at_max)

    def last_account_rows(self, accounts: Sequence[int], *, last: int, time: int) -> Slices[list[AccountRow | None]]:
        return self._accounts.last_account_rows(accounts, last=last, time=time)
