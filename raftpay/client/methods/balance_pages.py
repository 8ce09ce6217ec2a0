"""Lists all groups of a balances query in order of name, without a pass over all accounts for each page.

A node reads accounts in order of creation, so any page of `balances` makes it read them all. After the first page, this
module therefore asks for all remaining groups in one pass, keeps them as compressed sorted runs, and merges the runs.
Every release that knows the operation `balances` can answer that.

Memory is bounded. A list for a past time gets a line of corrections for nearly every later row, so if the runs outgrow
their limit, those are added up first. If that does not help, the later half of the names is left for another pass. So
the number of passes depends on the groups, and not on the rows.
"""

import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from functools import reduce
from heapq import merge
from itertools import groupby, islice, starmap, takewhile
from operator import itemgetter
from statistics import median_low
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raftpay.ledger.reports import GroupTotals, SumPart
from raftpay.protocol import BalancesRequest

# A line has the fields of GroupTotals. It is stored as JSON, because its sums may exceed the 64 bits of msgpack.
_Line = tuple[str, str, int, int, int, int, int]
_decode: Final = msgspec.json.Decoder(list[_Line]).decode
_key_of: Final = itemgetter(0, 1)
_account_count_of: Final = itemgetter(2)
# While corrections are added up, a line is given out after this many blocks.
_BLOCKS_PER_LINE: Final = 1024


class ListingSizes(NamedTuple):
    """The sizes that BalancePages works with. Tests use smaller ones."""

    # A page has at most this many lines. As many are held back, so that some can be given out during the next pass.
    page_lines: int = 4096
    run_lines: int = 16_384
    # A run is compressed in blocks of this many lines. The merge unpacks one block of each run at a time.
    block_lines: int = 128
    # This much holds two to five million lines.
    stored_bytes_max: int = 64 << 20
    # During a pass, a line that was held back is given out after this many parts.
    parts_per_line: int = 16


class _Block(NamedTuple):
    first_name: str
    data: bytes


class BalancePages:
    """Turns the parts of a sum into pages of its remaining groups. It does no I/O.

    `request` asks for the groups that follow `first_page`, at the same position. The caller sends `self.request` and
    passes the reply to `take`, until `self.request` is None.
    """

    def __init__(self, first_page: list[GroupTotals], request: BalancesRequest, sizes: ListingSizes) -> None:
        self.request: BalancesRequest | None = request
        self._sizes = sizes
        self._ready = deque(first_page)
        self._unsorted: dict[tuple[str, str], _Line] = {}
        self._runs: list[list[_Block]] = []
        self._silent_parts = 0

    def take(self, part: SumPart) -> Iterator[list[GroupTotals]]:
        """Add one part to the totals, and yield the pages that can be given out now.

        An empty page only gives the caller a turn during long work.
        """
        assert self.request is not None
        self.request = replace(self.request, progress=part.progress)
        for line in part.lines:
            known = self._unsorted.get(key := line[:2])
            self._unsorted[key] = line if known is None else _added(known, line)
        if part.progress is None:
            yield from self._end_pass(self.request)
            return
        if len(self._unsorted) >= self._sizes.run_lines:
            self._store_run()
            if self._stored_bytes > self._sizes.stored_bytes_max:
                yield from self._make_room(self.request, is_correcting=not any(map(_account_count_of, part.lines)))
        # A pass over millions of accounts is long, and a proxy ends a download that stays silent for a minute.
        self._silent_parts += 1
        if self._ready and self._silent_parts >= self._sizes.parts_per_line:
            self._silent_parts = 0
            yield [self._ready.popleft()]

    @property
    def _stored_bytes(self) -> int:
        return sum(len(block.data) for run in self._runs for block in run)

    def _store_run(self) -> None:
        self._runs.append([*self._blocks_of(sorted(self._unsorted.values()))])
        self._unsorted = {}

    def _blocks_of(self, lines: Iterable[_Line]) -> Iterator[_Block]:
        rest = iter(lines)
        while some := [*islice(rest, self._sizes.block_lines)]:
            yield _Block(some[0][0], zlib.compress(msgspec.json.encode(some), 1))

    def _make_room(self, request: BalancesRequest, *, is_correcting: bool) -> Iterator[list[GroupTotals]]:
        if is_correcting:
            merged = list[_Block]()
            for block in self._blocks_of(self._take_totals()):
                merged.append(block)
                is_line_due = len(merged) % _BLOCKS_PER_LINE == 0
                yield [self._ready.popleft()] if is_line_due and self._ready else []
            self._runs = [merged]
        if self._stored_bytes > self._sizes.stored_bytes_max // 2:
            until = median_low(block.first_name for run in self._runs for block in run)
            until = min(until, request.until or until)
            self._runs = [[block for block in run if block.first_name <= until] for run in self._runs]
            self.request = replace(request, until=until)

    def _take_totals(self) -> Iterator[_Line]:
        """Merge the runs, and forget each block once it has been read."""
        lines = merge(*map(_take_lines, self._runs))
        self._runs = []
        # A group can be in several runs, because a node sends its corrections and back-dated transfers separately.
        return (reduce(_added, same) for _, same in groupby(lines, _key_of))

    def _end_pass(self, request: BalancesRequest) -> Iterator[list[GroupTotals]]:
        self._store_run()
        until = request.until
        size = self._sizes.page_lines
        complete = takewhile(lambda total: not until or total.group <= until, starmap(GroupTotals, self._take_totals()))
        while page := list(islice(complete, size)):
            self._ready += page
            yield from self._give_out(keep=size)
        self.request = replace(request, after=until, until="") if until else None
        yield from self._give_out(keep=size if until else 0)

    def _give_out(self, *, keep: int) -> Iterator[list[GroupTotals]]:
        while (count := min(len(self._ready) - keep, self._sizes.page_lines)) > 0:
            yield [self._ready.popleft() for _ in range(count)]


def _take_lines(run: list[_Block]) -> Iterator[_Line]:
    run.reverse()
    while run:
        yield from _decode(zlib.decompress(run.pop().data))


def _added(a: _Line, b: _Line) -> _Line:
    return a[0], a[1], a[2] + b[2], a[3] + b[3], a[4] + b[4], a[5] + b[5], a[6] + b[6]
