"""Builds the lookup and index files of segments fetched from a peer, on background threads.

On a single thread, a node that is catching up could not build them as fast as the segments arrive.
"""

import os
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Final

from raftpay.history.chain import FOLDER, Manifest, SegmentNames, file_name, lookup_name, segments_in
from raftpay.history.chain_reader import ChainReader
from raftpay.history.files import publish, state_file
from raftpay.history.index.keys import KeyHasher
from raftpay.history.index.lookup_format import encode_lookup
from raftpay.history.index.runs import publish_run, run_name, segment_run
from raftpay.history.memory import give_back_memory, is_large
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.disk import Disk, RealDisk

PROCESSORS: Final = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
# More threads would gain nothing because of the GIL, and each needs the memory for a whole segment.
_THREADS: Final = min(3, PROCESSORS)
# The most segments in the queue. It is small because, after a crash, the node must process them before it serves.
_WAITING_MAX: Final = 8
# While a thread has a large segment in memory, no other reads the next.
_reading_lock: Final = threading.Lock()


def derive(
    disk: Disk,
    chain_reader: ChainReader,
    hasher: KeyHasher,
    manifest: Manifest,
    *,
    is_row_major: bool,
    takes_turns: bool = True,
) -> None:
    """Write a segment's lookup file and index file. Raises CorruptionError if its rows do not match its digest.

    With `takes_turns`, only one thread at a time has a large segment in memory. Otherwise the caller must limit that.
    """
    files = [state_file(disk, file_name(manifest, table)) for table in manifest.tables]
    with ExitStack() as alone:
        if takes_turns:
            alone.enter_context(_reading_lock)
        segment = chain_reader.segment(manifest)
        if is_large(segment):
            alone.callback(give_back_memory)
        else:
            alone.close()
        name = lookup_name(manifest)
        run_steps(publish(disk, name, encode_lookup(segment, manifest, files, is_row_major=is_row_major)))
        name = run_name(range(manifest.number, manifest.number + 1))
        run_steps(publish_run(disk, name, *segment_run(hasher, segment, manifest)))
        del segment  # Otherwise its memory is still in use when `give_back_memory` runs.


class BackgroundDeriver:
    """Builds the lookup and index files for a queue of segments, on a pool of threads.

    On a simulated disk it builds nothing and passes the segments through, so that the simulation has no threads.
    """

    def __init__(self, disk: Disk, chain_reader: ChainReader) -> None:
        self._disk = disk
        self._chain_reader = chain_reader
        self._threads: ThreadPoolExecutor | None = None
        self._waiting: deque[tuple[Manifest, Future[None]]] = deque()
        # The segments' files on disk, or None until the folder is listed. Listing it for each would be quadratic.
        self._names: SegmentNames | None = None

    def fetched(self, arrived: str, number: int, previous: bytes) -> list[Manifest]:
        """Return the segments on disk that follow the queue. With an empty one, they are as in `manifests_after`.

        `arrived` names the only file that is new since the last call. If it is "", the folder is listed again.
        """
        if self._names is None or not arrived:
            self._names = segments_in(f"{FOLDER}/{name}" for name in self._disk.list(FOLDER))
        for at, by_digest in segments_in([arrived]).items():
            for digest in by_digest:
                known = self._names.setdefault(at, {})
                known[digest] = sorted({*known.get(digest, ()), arrived})
        if self._waiting:
            last_queued, _ = self._waiting[-1]
            number = last_queued.number + 1
            previous = last_queued.digest
        return list(self._chain_reader.manifests_among(self._names, number, previous))

    def ready(
        self, manifests: Iterable[Manifest], hasher: KeyHasher, *, waits: bool, is_row_major: bool
    ) -> Iterator[Manifest]:
        """Add `manifests` to the queue, and yield the queued segments in order as their files are finished.

        `manifests` must come from `fetched`. With `waits`, this ends when the queue is empty, and otherwise as soon
        as it is short enough. An error from a background thread is raised when its segment would be yielded.
        """
        for manifest in manifests:
            if not isinstance(self._disk, RealDisk):
                yield manifest
                continue
            if self._threads is None:
                give_back_memory()
                self._threads = ThreadPoolExecutor(_THREADS, "raftpay deriving")
            work = partial(derive, self._disk, self._chain_reader, hasher, manifest, is_row_major=is_row_major)
            self._waiting.append((manifest, self._threads.submit(work)))
            yield from self._derived(_WAITING_MAX)
        yield from self._derived(0 if waits else _WAITING_MAX)
        if waits:
            self.stop()

    def _derived(self, waiting_max: int) -> Iterator[Manifest]:
        while self._waiting:
            manifest, work = self._waiting[0]
            if len(self._waiting) <= waiting_max and not work.done():
                return
            self._waiting.popleft()
            work.result()
            yield manifest

    def stop(self) -> None:
        """Empty the queue, and return once no thread is writing any more."""
        if self._threads is not None:
            self._threads.shutdown(cancel_futures=True)
        self._threads = self._names = None
        self._waiting.clear()
