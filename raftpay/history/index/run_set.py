"""Manages the sorted files (*runs*) of a log-structured index: loads them, merges them, and rebuilds corrupt ones.

Each run covers some consecutive segments, and only runs that cover equally many are merged. A subclass defines what the
entries mean. One thread merges and rebuilds. Any other thread may read `runs` within `ReadCache.do`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from typing import Final

from raftpay.errors import CorruptionError, StorageError
from raftpay.history.files import try_open_derived
from raftpay.history.index.keys import IndexEntries
from raftpay.history.index.pages import PAGE_BYTES, PageDamagedError
from raftpay.history.index.read_cache import ReadCache
from raftpay.history.index.runs import (
    ORDINALS_MAX,
    IndexRun,
    RunHeader,
    RunLayout,
    check_space,
    merged_entries,
    merged_header,
    publish_run,
    read_run_header,
    run_name,
    segments_of,
)
from raftpay.storage.atomic_files import temporary_name
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk

PIECE_STEPS: Final = 8
_END: Final = object()

# A generator that yields between pieces of work, and finally returns the header and the entries of an index file.
Content = Generator[None, None, tuple[RunHeader, list[IndexEntries]]]


class RunSet(ABC):
    """The base class of the key index and the account index. It loads, merges and repairs their files (runs)."""

    prefix: str
    # A new index file (run) covers `width` segments, and a merge combines `fan_in` files into one. The files of the
    # newest `unmerged` segments are never merged.
    width = 1
    fan_in = 4
    unmerged = 0
    # A merge of this many segments would keep a disk busy for seconds.
    large_segments = 64

    def __init__(self, disk: Disk, read_cache: ReadCache) -> None:
        self._disk = disk
        self._read_cache = read_cache
        # The index's files, oldest first. They cover the segments from number 0 on. Only the key index may have gaps.
        self.runs: tuple[IndexRun, ...] = ()
        # The names of the index files that must be rebuilt.
        self.damaged: set[str] = set()
        # Called when a read meets a damaged index file, with the number of segments that must be searched without it.
        self.on_damaged: list[Callable[[int], None]] = []
        # Called with the name of an index file that a read found damaged, once the file has been rebuilt.
        self.on_repaired: list[Callable[[str], None]] = []
        # Loaded index files that cannot be used until an earlier, missing one is rebuilt, keyed by their first segment.
        self._waiting: dict[int, RunHeader] = {}
        # `_tasks` has the unfinished merges and rebuilds as (segment range, generator), the most urgent last.
        # `_deferred` has the segment ranges of the tasks that failed and wait for `retry_deferred`.
        self._tasks: list[tuple[range, Steps]] = []
        self._deferred: set[range] = set()
        # The number of steps that `work` has done. A subclass may reset it.
        self._step_count = 0
        # The names of the damaged index files that a read or merge found. `on_repaired` is called only for these.
        self._found_in_use: set[str] = set()

    @property
    def segments(self) -> int:
        runs = self.runs
        return runs[-1].segments.stop if runs else 0

    def report_damaged(self, segments: int) -> None:
        """Tell the listeners that a read has met a damaged index file, and must search this many segments directly."""
        for listener in self.on_damaged:
            listener(segments)

    def close(self) -> None:
        """Close the files and abandon unfinished merges. The next startup removes their temporary files."""
        self._tasks.clear()
        for run in self.runs:
            run.close()

    @abstractmethod
    def _accepts(self, head: RunHeader) -> bool:
        """Return whether an index file found on disk can be used together with the files loaded before it."""

    @abstractmethod
    def _content(self, span: range) -> Content:
        """Compute the header and entries of a new index file for the segments `span`. May raise CorruptionError."""

    def _name(self, span: range) -> str:
        return run_name(span, self.prefix)

    # ---- Loading runs from disk

    def load(self, names: Iterable[str], segments: int, digest_of: Callable[[int], bytes]) -> None:
        """Load this index's files among `names`, and delete those that are corrupt, redundant or from another history.

        `segments` is the number of segments on disk, and `digest_of` returns the digest of one of them.
        """
        assert not self.runs
        found = (segments_of(name, self.prefix) for name in names)
        spans = sorted(filter(None, found), key=lambda span: (span.start, -span.stop))
        end = 0
        for span in spans:
            head = self._head(span) if end <= span.start and span.stop <= segments else None
            if head is None or head.digest != digest_of(head.last) or not self._accepts(head):
                self._disk.remove(self._name(span))
                continue
            self._waiting[span.start] = head
            end = span.stop
        self._append()

    def _head(self, span: range) -> RunHeader | None:
        if not span or (file := try_open_derived(self._disk, self._name(span))) is None:
            return None
        try:
            head = read_run_header(file)
            is_whole = (head.first, head.last, file.size()) == (span[0], span[-1], RunLayout(head).pages * PAGE_BYTES)
        except CorruptionError:
            return None
        finally:
            file.close()
        return head if is_whole else None

    def _append(self) -> None:
        """Start using the loaded index files that continue the index without a gap."""
        runs = list(self.runs)
        end = self.segments
        while (head := self._waiting.pop(end, None)) is not None:
            runs.append(self._run(head))
            end = head.last + 1
        self._use(runs)

    def _run(self, head: RunHeader) -> IndexRun:
        return IndexRun(head, self._read_cache, partial(self._read_cache.open, self._disk), self.prefix)

    def _use(self, runs: Sequence[IndexRun]) -> None:
        """Switch readers to the index files `runs`. Once this returns, no reader uses the previous files."""
        with self._read_cache.lock:
            self.runs = tuple(runs)
            self.damaged &= {run.name for run in runs}

    # ---- Merging and repairing runs

    @property
    def has_work(self) -> bool:
        return bool(self._tasks) or self._next_task(self.fan_in) is not None

    @property
    def is_in_large_merge(self) -> bool:
        """Whether the work in progress is long, and need not hurry."""
        return not self.damaged and any(len(span) >= self.large_segments for span, _ in self._tasks[-1:])

    def distrust(self, name: str) -> None:
        """Mark the index file with this name as damaged, if it exists, so that `work` rebuilds it."""
        with self._read_cache.lock:
            self.damaged.update(run.name for run in self.runs if run.name == name)
        self.retry_deferred()

    def retry_deferred(self) -> None:
        """Let `work` retry the merges and rebuilds that failed."""
        self._deferred.clear()

    def work(self, steps: int = PIECE_STEPS, *, fan_in: int = 0) -> Steps:
        """Do up to `steps` short pieces of merging and rebuilding. Small merges go first, so files do not pile up.

        Raises DiskFullError, and CorruptionError if a segment is corrupt. The failed task is then not retried until the
        next segment is added.
        """
        for step in range(steps):
            if (not step or not self._tasks) and (task := self._next_task(fan_in or self.fan_in)) is not None:
                self._tasks.append(task)
            if not self._tasks:
                return
            span, rest = self._tasks[-1]
            self._step_count += 1
            try:
                if next(rest, _END) is _END:
                    self._tasks.pop()
            except StorageError:
                self._tasks.pop()
                self._deferred.add(span)
                raise
            yield

    def _next_task(self, fan_in: int) -> tuple[range, Steps] | None:
        runs = self.runs
        tasks = self._tasks[:]
        free = [run for run in runs if not any(run.head.first in span for span, _ in tasks)]
        for run in free:
            if run.name in self.damaged and run.segments not in self._deferred:
                return run.segments, self._rebuild(run)
        groups = [group for first in range(len(free)) if self._is_due(group := free[first : first + fan_in], fan_in)]
        group = min(groups, key=lambda runs: len(runs[0].segments), default=[])
        if not group or (tasks and len(_span(group)) >= len(tasks[-1][0])):
            return None
        return _span(group), self._merge(group)

    def _is_due(self, group: Sequence[IndexRun], fan_in: int) -> bool:
        """Return whether the index files in `group` should now be merged into one.

        A merged file of n segments must start at a multiple of n, so that all nodes end up with the same files.
        """
        width = len(group[0].segments)
        span = _span(group)
        return (
            span.start % (width * fan_in) == 0
            and len(group) == fan_in
            and len(span) == width * fan_in
            and all(len(run.segments) == width and run.name not in self.damaged for run in group)
            and span.stop + self.unmerged <= self.segments
            and group[-1].head.end - group[0].head.base <= ORDINALS_MAX
            and span not in self._deferred
        )

    def _merge(self, group: Sequence[IndexRun]) -> Steps:
        """Merge index files into one. The old ones are removed last, so that a crash leaves every segment indexed."""
        heads = {run.name: run.head for run in group}
        head = merged_header(list(heads.values()))
        check_space(self._disk, head)
        try:
            yield from publish_run(self._disk, self._name(_span(group)), head, merged_entries(self._disk, heads))
        except PageDamagedError as error:
            if error.name not in heads:
                raise
            self._found_in_use.add(error.name)
            self.distrust(error.name)
            return
        self._replace(group, head)
        self._remove(heads)

    def _replace(self, old: Sequence[IndexRun], head: RunHeader) -> None:
        self._use(
            sorted([*(run for run in self.runs if run not in old), self._run(head)], key=lambda it: it.head.first)
        )
        for run in old:
            run.close()

    def _rebuild(self, run: IndexRun) -> Steps:
        check_space(self._disk, run.head)
        heads: dict[str, RunHeader] = {}
        yield from self._build(run.segments, run.name, heads)
        self._replace((run,), heads[run.name])
        with self._read_cache.lock:
            self.damaged.discard(run.name)
        if run.name in self._found_in_use:
            self._found_in_use.discard(run.name)
            for listener in self.on_repaired:
                listener(run.name)

    def _build(self, span: range, name: str, heads: dict[str, RunHeader]) -> Steps:
        """Rebuild the index file `name` by reading the segments `span`, and store its header in `heads[name]`."""
        parts: dict[str, RunHeader] = {}
        try:
            if len(span) <= self.width:
                head, entries = yield from self._content(span)
                yield from publish_run(self._disk, name, head, entries)
            else:
                width = -(-len(span) // (self.fan_in * self.width)) * self.width
                for part in (span[first : first + width] for first in range(0, len(span), width)):
                    yield from self._build(part, temporary_name(f"{self._name(part)}.part"), parts)
                head = merged_header(list(parts.values()))
                yield from publish_run(self._disk, name, head, merged_entries(self._disk, parts))
        except StorageError:
            self._remove(parts)
            raise
        self._remove(parts)
        heads[name] = head

    def _remove(self, names: Iterable[str]) -> None:
        for name in filter(self._disk.exists, names):
            self._disk.remove(name)


def _span(group: Sequence[IndexRun]) -> range:
    return range(group[0].segments.start, group[-1].segments.stop)
