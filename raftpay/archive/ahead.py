"""Derives the files of fetched segments on other threads, before it is their turn to count.

The thread that also verifies and merges could not keep up with the link. This is only a head start: `Archive` uses the
files that it finds and makes the others, so it meets any error itself.
"""

import os
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Final

from raftpay.archive.chain import Manifest, file_name, lookup_name
from raftpay.archive.files import publish, state_file
from raftpay.archive.keys import Hasher
from raftpay.archive.lookup import encode_lookup
from raftpay.archive.run_writing import of_segment, publish_run
from raftpay.archive.runs import run_name
from raftpay.archive.shelf import Shelf
from raftpay.storage.disk import Disk, RealDisk
from raftpay.storage.files import finish

# Each holds a segment in memory. One processor is left for receiving and merging.
_THREADS: Final = max(1, min(3, (os.cpu_count() or 1) - 1))


def derive(disk: Disk, shelf: Shelf, hasher: Hasher, manifest: Manifest) -> None:
    """Write the segment's lookup file and its run. Raises CorruptionError if it differs from what was sealed."""
    files = [state_file(disk, file_name(manifest, table)) for table in manifest.tables]
    segment = shelf.segment(manifest)
    finish(publish(disk, lookup_name(manifest), encode_lookup(segment, manifest, files)))
    name = run_name(range(manifest.number, manifest.number + 1))
    finish(publish_run(disk, name, *of_segment(hasher, segment, manifest)))


class Ahead:
    """The segments that are on disk and do not count yet, in order. A simulated disk gets no threads."""

    def __init__(self, disk: Disk, shelf: Shelf) -> None:
        self._disk, self._shelf = disk, shelf
        self._threads: ThreadPoolExecutor | None = None
        self._waiting: deque[tuple[Manifest, Future[None] | None]] = deque()

    @property
    def last(self) -> Manifest | None:
        return self._waiting[-1][0] if self._waiting else None

    def begin(self, manifests: Iterable[Manifest], hasher: Hasher) -> None:
        for manifest in manifests:
            if self._threads is None and isinstance(self._disk, RealDisk):
                self._threads = ThreadPoolExecutor(_THREADS, "raftpay deriving")
            work = partial(derive, self._disk, self._shelf, hasher, manifest)
            self._waiting.append((manifest, None if self._threads is None else self._threads.submit(work)))

    def ready(self, *, waits: bool) -> Iterator[Manifest]:
        """Takes out the first segments, as long as no thread works on them; with `waits`, all."""
        while self._waiting:
            manifest, work = self._waiting[0]
            if work is not None and not wait([work], None if waits else 0).done:
                return
            self._waiting.popleft()
            yield manifest
        self.stop()

    def stop(self) -> None:
        """Forget the segments, and return when no thread writes any more."""
        if self._threads is not None:
            self._threads.shutdown(cancel_futures=True)
        self._threads = None
        self._waiting.clear()
