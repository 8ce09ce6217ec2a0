"""The index by account: which segments have rows of an account. Their lookup files then say which rows.

Its runs have the form of runs.py. An entry is about one account and one *group* of 16 segments: in place of a
fingerprint it has the account and the group's first segment, and in place of an offset a bit for each segment.

No answer needs this index. A segment that no intact run covers may have rows of any account, and is asked itself. That
goes for the newest few, and for all while `work` builds or repairs the runs.
"""

from collections.abc import Callable, Iterator
from typing import Final

import numpy as np

from raftpay.history.columns import Numbers
from raftpay.history.index.catalog import SealedSegments
from raftpay.history.index.keys import IndexEntries
from raftpay.history.index.pages import PageDamagedError
from raftpay.history.index.read_cache import ReadCache
from raftpay.history.index.run_set import Content, RunSet
from raftpay.history.index.runs import IndexRun, RunHeader, publish_run
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk

_SEGMENT_BITS: Final = 32


class AccountSegmentIndex(RunSet):
    """moved: reads the accounts that have rows in a segment; raises CorruptionError."""

    prefix = "accounts"
    # At most 32. Wider groups make the index smaller, and leave more segments without it.
    width = 16

    def __init__(
        self, disk: Disk, read_cache: ReadCache, sealed: SealedSegments, moved: Callable[[int], Numbers]
    ) -> None:
        super().__init__(disk, read_cache)
        self._sealed, self._moved = sealed, moved

    def segments_with(self, account: int, numbers: range) -> Iterator[int]:
        """Those of these segments, ascending or descending, that may have its rows. Within a piece of `ReadCache`."""
        for run in self.runs[:: numbers.step]:
            span = run.segments[:: numbers.step]
            start, stop = (max(0, (end - numbers.start) * numbers.step) for end in (span.start, span.stop))
            yield from numbers[:start]
            if covered := numbers[start:stop]:
                yield from covered if run.name in self.damaged else self._in_run(run, account, covered)
            numbers = numbers[stop:]
        yield from numbers

    def _in_run(self, run: IndexRun, account: int, numbers: range) -> Iterator[int]:
        (low, high), step, base = sorted((numbers[0], numbers[-1])), numbers.step, account << _SEGMENT_BITS
        try:
            for key, bits in run.entries(range(base + low - low % self.width, base + high + 1)[::step]):
                first = key - base
                for number in range(max(first, low), min(first + bits.bit_length(), high + 1))[::step]:
                    if bits >> number - first & 1:
                        yield number
                        numbers = range(number + step, numbers.stop, step)
        except PageDamagedError:
            self.damaged.add(run.name)
            self._met.add(run.name)
            yield from numbers

    def _accepts(self, head: RunHeader) -> bool:
        return head.seed == self.width

    def _content(self, span: range) -> Content:
        bits = np.zeros(self._sealed.account_ends[span[-1]], np.uint32)
        for place, number in enumerate(span):
            bits[self._moved(number)] |= np.uint32(1 << place)
            yield
        accounts, digest = np.flatnonzero(bits), self._sealed.headers[span[-1]].manifest.digest
        keys = accounts.astype(np.uint64) << np.uint64(_SEGMENT_BITS) | np.uint64(span[0])
        # Nothing is hashed, so the seed says the width. With no ordinals, a merge leaves the bits as they are.
        return RunHeader(self.width, span[0], span[-1], digest, 0, 0, len(keys), 0, 0, {}), [
            IndexEntries(keys, bits[accounts])
        ]

    def _next_task(self, fan_in: int) -> tuple[range, Steps] | None:
        """Merges come first, so that few files are open while a long history is indexed."""
        task, span = super()._next_task(fan_in), range(self.segments, self.segments + self.width)
        if task or self._tasks or span.stop > len(self._sealed) or span in self._deferred:
            return task
        return span, self._add(span)

    def _add(self, span: range) -> Steps:
        head, entries = yield from self._content(span)
        self._check_room(head)
        yield from publish_run(self._disk, self._name(span), head, entries)
        self._waiting[head.first] = head
        self._append()
