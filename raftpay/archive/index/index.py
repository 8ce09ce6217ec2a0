"""The index of sealed history, on disk: from a key (keys.py) to the rows that have it.

It is a log-structured merge tree. Each segment adds a run (runs.py), and runs of equal width are merged a piece at a
time, so there are about a dozen. In memory are their heads, and a cache (reading.py).

An id is ruled out of a run by its bounds, or else by one block of its filter. The newest filters are the smallest, and
are cached first: each costs the same read.

A corrupt run is rebuilt from its segments by `work`. Until then, a read that meets the damage goes through the segments
itself. One thread adds and works; reads come in slices, from any other.
"""

import mmap
from array import array
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import numpy as np

from raftpay.archive.chain import Manifest
from raftpay.archive.columns import SegmentColumns
from raftpay.archive.files import try_open_derived
from raftpay.archive.index.keys import Bounds, Hasher, Kind, Packed, places_within, widest
from raftpay.archive.index.pages import PAGE_BYTES, PageDamagedError
from raftpay.archive.index.reading import Reading
from raftpay.archive.index.run_writing import STEP_PAGES, merged, merged_head, of_segment, publish_run, write_run
from raftpay.archive.index.runs import ORDINALS_MAX, PAGE_ENTRIES, Head, Layout, Run, read_head, run_name, segments_of
from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.ledger.slices import Slices, waited
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk
from raftpay.storage.files import finish, temporary_name
from raftpay.storage.overlay import file_in_memory

# The work of a slice, a few milliseconds: keys asked of the filters, and keys looked up in the trees.
_SIFTED_PER_SLICE: Final = 4096
_FOUND_PER_SLICE: Final = 128
_SORTED_MIN: Final = 512
_SAMPLED: Final = 32
_PIECE_STEPS: Final = 8
# Merges keep up with sealing if each entry pays for being written and read back at this many levels.
_LEVELS: Final = 8
_END: Final = object()

Found = TypeVar("Found")
# Reads a segment by its number. Raises CorruptionError.
Source = Callable[[int], tuple[SegmentColumns, Manifest]]


class Index:
    """runs: of the first segments without a gap, oldest first. damaged: the names of those that must be rebuilt.

    on_damaged: called by a read that meets damage, with the number of segments that it will go through.
    on_repaired: called with the name of a run that was found damaged in use, when it has been rebuilt.
    """

    # So many runs are merged into one. The newest segments are not: a node that restarts applies their entries again,
    # and would find each id in a run that it cannot skip.
    fan_in = 4
    unmerged = 4

    def __init__(self, disk: Disk, reading: Reading, source: Source) -> None:
        self._disk, self._reading, self._source = disk, reading, source
        self.hasher = Hasher(disk.random_u32() << 32 | disk.random_u32())
        self.runs: tuple[Run, ...] = ()
        self.damaged: set[str] = set()
        self.on_damaged: Callable[[int], None] = lambda segments: None
        self.on_repaired: Callable[[str], None] = lambda name: None
        self._bounds: Bounds = {}
        # Runs that were loaded and come after a gap, by their first segment.
        self._waiting: dict[int, Head] = {}
        # Unfinished work with the segments that it is about, the most urgent last; and work that failed.
        self._tasks: list[tuple[range, Steps]] = []
        self._put_off: set[range] = set()
        # The damaged runs that no scrub has reported.
        self._met: set[str] = set()

    @property
    def segments(self) -> int:
        """How many it covers."""
        runs = self.runs
        return runs[-1].segments.stop if runs else 0

    def close(self) -> None:
        """Close the files and give up unfinished work, of which the next start removes the rest."""
        self._tasks.clear()
        for run in self.runs:
            run.close()

    # ---- reading

    def suspects(self, ids: Sequence[str], *, segments: int) -> Slices[list[str]]:
        """The ids that may be in the first so many segments."""
        packed = Packed.of(ids)
        places = places_within(packed, None, self._bounds)
        if not places:
            return []
        prints = self.hasher.of(Kind.ID, packed)
        if len(places) >= _SORTED_MIN:
            # In the order of the filters, so that neighbours share a read.
            unsorted = np.asarray(places)
            places = array("q", unsorted[np.asarray(prints)[unsorted].argsort()].tobytes())

        def sift(some: "array[int]", run: Run) -> "array[int]":
            # Bounds rule out no random ids. If a few are all within them, they are not worth asking for the others.
            if len(some) > _SAMPLED and len(places_within(packed, some[:_SAMPLED], run.head.bounds)) == _SAMPLED:
                return run.sift(prints, some)
            return run.sift(prints, places_within(packed, some, run.head.bounds))

        found: set[int] = set()
        for first in range(0, len(places), _SIFTED_PER_SLICE):
            if first:
                yield
            found.update((yield from self._ask(partial(sift, places[first : first + _SIFTED_PER_SLICE]), segments)))
        return [ids[place] for place in sorted(found)]

    def find(self, kind: Kind, keys: Packed, among: range, count: int | None = None) -> Slices[list[tuple[int, int]]]:
        """The place of each key with each of these ordinals that its fingerprint leads to.

        count: only the first so many of each key in each run.
        """
        prints = self.hasher.of(kind, keys)

        def find(places: "array[int]", run: Run) -> list[tuple[int, int]]:
            if run.head.end <= among.start or run.head.base >= among.stop:
                return []
            passed = run.sift(prints, places_within(keys, places, run.head.bounds) if kind == Kind.ID else places)
            if len(passed) > 1:
                run.read_ahead(prints[place] for place in passed)
            return [(place, one) for place in passed for one in islice(run.ordinals(prints[place], among), count)]

        found: list[tuple[int, int]] = []
        for first in range(0, len(prints), _FOUND_PER_SLICE):
            if first:
                yield
            places = array("q", range(first, min(len(prints), first + _FOUND_PER_SLICE)))
            found += yield from self._ask(partial(find, places), self.segments)
        return found

    def walk(self, kind: Kind, key: str, among: range, count: int) -> Slices[list[int]]:
        """The first so many of these ordinals, ascending or descending, that the key's fingerprint leads to."""
        prints = self.hasher.of(kind, Packed.of((key,)))
        (low, high), only = sorted((among[0], among[-1])), array("q", (0,))

        def walk(run: Run) -> list[int]:
            if run.head.end <= low or run.head.base > high or not run.sift(prints, only):
                return []
            return list(islice(run.ordinals(prints[0], among), count))

        return sorted((yield from self._ask(walk, self.segments)), reverse=among.step < 0)[:count]

    def try_few(self, kind: Kind, keys: Packed, first: int, count_max: int) -> list[int] | None:
        """What a few keys lead to, at least from the ordinal `first` on, within one piece of work of `Reading`. None if
        that is more than so many, or a filter is corrupt. Raises PageDamagedError. Damage is left to `find` and `walk`.
        """
        prints, found, is_whole = self.hasher.of(kind, keys), list[int](), True
        for run in self.runs:
            if run.head.end > first:
                # Most of what is searched for is in the oldest run, and a block of its filter costs as much as a leaf.
                ordinals = run.few(prints, count_max, is_sifted=kind == Kind.TARGET or run.head.first > 0)
                is_whole &= ordinals is not None
                found += ordinals or ()
                if len(found) > count_max or run.has_bad_filter:
                    return None
        if not is_whole:
            self._reading.before_waiting()
        return found

    def _ask(self, ask: Callable[[Run], Iterable[Found]], segments: int) -> Slices[list[Found]]:
        """What the runs say that begin within the first so many segments, in any order."""

        def ask_all() -> tuple[list[Found], list[Run], list[Run]]:
            found, unread = list[Found](), list[Run]()
            for run in self.runs:
                try:
                    found += ask(run) if run.head.first < segments else ()
                except PageDamagedError:
                    unread.append(run)
            met = [run for run in self.runs if run.name not in self.damaged and (run.has_bad_filter or run in unread)]
            for run in met:
                self.damaged.add(run.name)
                self._met.add(run.name)
            return found, unread, met

        found, unread, met = yield from self._reading.do(ask_all)
        if met or unread:
            self.on_damaged(sum(len(run.segments) for run in unread))
        for run in unread:
            for number in run.segments:
                found += yield from waited(partial(self._ask_segment, ask, number))
        return found

    def _ask_segment(self, ask: Callable[[Run], Iterable[Found]], number: int) -> Iterable[Found]:
        """Asks a run that is made for the purpose, in memory."""
        head, entries = of_segment(self.hasher, *self._source(number))
        file = file_in_memory(f"segment {number}", ())
        finish(write_run(file, head, entries))
        return ask(Run(head, Reading(), lambda _: file))

    # ---- adding

    def load(self, names: Iterable[str], segments: int, digest_of: Callable[[int], bytes]) -> None:
        """Take the runs among these files that are intact and of this history, and remove the other runs."""
        assert not self.runs
        spans = sorted(filter(None, map(segments_of, names)), key=lambda span: (span.start, -span.stop))
        end = 0
        for span in spans:
            head = self._head(span) if end <= span.start and span.stop <= segments else None
            if head is None or head.digest != digest_of(head.last) or (end and head.seed != self.hasher.seed):
                self._disk.remove(run_name(span))
                continue
            if not end:
                self.hasher = Hasher(head.seed)
            self._waiting[span.start], end = head, span.stop
        self._append()

    def _head(self, span: range) -> Head | None:
        if not span or (file := try_open_derived(self._disk, run_name(span))) is None:
            return None
        try:
            head = read_head(file)
            is_whole = (head.first, head.last, file.size()) == (span[0], span[-1], Layout(head).pages * PAGE_BYTES)
        except CorruptionError:
            return None
        finally:
            file.close()
        return head if is_whole else None

    def add(self, segment: SegmentColumns, manifest: Manifest) -> Steps:
        """Add the next segment, and do its share of `work`. Raises DiskFullError, after which it can be tried again."""
        assert manifest.number == self.segments
        head, entries = of_segment(self.hasher, segment, manifest)
        yield
        yield from publish_run(self._disk, run_name(range(head.first, head.last + 1)), head, entries)
        del entries
        yield from self._added(head, self.fan_in)

    def take(self, manifest: Manifest) -> Generator[None, None, bool]:
        """Like `add`, if the segment's run has been written already. Returns whether it has.

        More segments follow at once, so merges skip every other level. `work` does those that are left in the end.
        """
        span = range(self.segments, self.segments + 1)
        head = self._head(span)
        if head is None or (head.digest, head.seed) != (manifest.digest, self.hasher.seed):
            return False
        yield from self._added(head, self.fan_in**2)
        return True

    def _added(self, head: Head, fan_in: int) -> Steps:
        self._waiting[head.first] = head
        self._append()
        self._put_off.clear()
        with suppress(DiskFullError, CorruptionError):
            yield from self.work(_PIECE_STEPS + 2 * _LEVELS * head.count // (STEP_PAGES * PAGE_ENTRIES), fan_in=fan_in)

    def _append(self) -> None:
        """Append the waiting runs that follow without a gap."""
        runs, end = list(self.runs), self.segments
        while (head := self._waiting.pop(end, None)) is not None:
            runs.append(self._run(head))
            self._bounds, end = widest((self._bounds, head.bounds)), head.last + 1
        self._use(runs)

    def _run(self, head: Head) -> Run:
        return Run(head, self._reading, partial(self._reading.open, self._disk))

    def _use(self, runs: Sequence[Run]) -> None:
        """Read these runs from now on. No read uses the others after it."""
        room = self._reading.filter_bytes_max
        for run in reversed(runs):
            if run.filter_bytes > room:
                run.memory = None
                continue
            room -= run.filter_bytes
            # It takes memory only where it is written to, and returns all of it to the system.
            run.memory = run.memory or mmap.mmap(-1, run.filter_bytes, mmap.MAP_PRIVATE)
        with self._reading.lock:
            self.runs = tuple(runs)
            self.damaged &= {run.name for run in runs}

    # ---- merging and repairing

    @property
    def has_work(self) -> bool:
        return bool(self._tasks) or self._next_task(self.fan_in) is not None

    def distrust(self, name: str) -> None:
        """Have `work` rebuild the run with this name, if there is one."""
        with self._reading.lock:
            self.damaged.update(run.name for run in self.runs if run.name == name)
        self._put_off.clear()

    def work(self, steps: int = _PIECE_STEPS, *, fan_in: int = 0) -> Steps:
        """Merge and rebuild runs for so many steps. Narrower runs go first, so that they do not pile up.

        Raises DiskFullError, and CorruptionError if a segment is corrupt. That task then waits for the next segment.
        """
        for step in range(steps):
            if (not step or not self._tasks) and (task := self._next_task(fan_in or self.fan_in)) is not None:
                self._tasks.append(task)
            if not self._tasks:
                return
            span, rest = self._tasks.pop()
            try:
                if next(rest, _END) is not _END:
                    self._tasks.append((span, rest))
            except StorageError:
                self._put_off.add(span)
                raise
            yield

    def _next_task(self, fan_in: int) -> tuple[range, Steps] | None:
        runs, tasks = self.runs, self._tasks[:]
        free = [run for run in runs if not any(run.head.first in span for span, _ in tasks)]
        for run in free:
            if run.name in self.damaged and run.segments not in self._put_off:
                return run.segments, self._rebuild(run)
        groups = [group for first in range(len(free)) if self._is_due(group := free[first : first + fan_in], fan_in)]
        group = min(groups, key=lambda runs: len(runs[0].segments), default=[])
        if not group or (tasks and len(_span(group)) >= len(tasks[-1][0])):
            return None
        return _span(group), self._merge(group)

    def _is_due(self, group: Sequence[Run], fan_in: int) -> bool:
        """Whether to merge these runs. A run of width w starts at a multiple of w, so all nodes have the same ones."""
        width, span = len(group[0].segments), _span(group)
        return (
            span.start % (width * fan_in) == 0
            and len(group) == fan_in
            and len(span) == width * fan_in
            and all(len(run.segments) == width and run.name not in self.damaged for run in group)
            and span.stop + self.unmerged <= self.segments
            and group[-1].head.end - group[0].head.base <= ORDINALS_MAX
            and span not in self._put_off
        )

    def _merge(self, group: Sequence[Run]) -> Steps:
        """Whatever happens, the runs on disk cover all segments."""
        heads = {run.name: run.head for run in group}
        head = merged_head(list(heads.values()))
        self._check_room(head)
        try:
            yield from publish_run(self._disk, run_name(_span(group)), head, merged(self._disk, heads))
        except PageDamagedError as error:
            if error.name not in heads:
                raise
            self._met.add(error.name)
            self.distrust(error.name)
            return
        self._replace(group, head)
        self._remove(heads)

    def _check_room(self, head: Head) -> None:
        """The journal needs the last room more than the index does."""
        size_bytes = Layout(head).pages * PAGE_BYTES
        if self._disk.free_bytes() < 2 * size_bytes:
            raise DiskFullError(f"no room to write {size_bytes} bytes of the index. Free some space")

    def _replace(self, old: Sequence[Run], head: Head) -> None:
        self._use(
            sorted([*(run for run in self.runs if run not in old), self._run(head)], key=lambda it: it.head.first)
        )
        for run in old:
            run.close()

    def _rebuild(self, run: Run) -> Steps:
        self._check_room(run.head)
        heads: dict[str, Head] = {}
        yield from self._build(run.segments, run.name, heads)
        self._replace((run,), heads[run.name])
        with self._reading.lock:
            self.damaged.discard(run.name)
        if run.name in self._met:
            self._met.discard(run.name)
            self.on_repaired(run.name)

    def _build(self, span: range, name: str, heads: dict[str, Head]) -> Steps:
        """Write the run of these segments from the segments themselves, and add its head to `heads`."""
        parts: dict[str, Head] = {}
        try:
            if len(span) == 1:
                head, entries = of_segment(self.hasher, *self._source(span[0]))
                yield from publish_run(self._disk, name, head, entries)
            else:
                width = -(-len(span) // self.fan_in)
                for part in (span[first : first + width] for first in range(0, len(span), width)):
                    yield from self._build(part, temporary_name(f"{run_name(part)}.part"), parts)
                head = merged_head(list(parts.values()))
                yield from publish_run(self._disk, name, head, merged(self._disk, parts))
        except StorageError:
            self._remove(parts)
            raise
        self._remove(parts)
        heads[name] = head

    def _remove(self, names: Iterable[str]) -> None:
        for name in filter(self._disk.exists, names):
            self._disk.remove(name)


def _span(group: Sequence[Run]) -> range:
    return range(group[0].segments.start, group[-1].segments.stop)
