"""How far to compact the log, and which snapshot a leader offers instead of what is gone (Raft paper 7).

When to take a snapshot of the state (Raft paper 7).

snapshots.py decides what a snapshot allows to drop, snapshot_fetcher.py how a follower gets one. Owned by the engine.

Stock's serializer hooks are not used: PySyncObj 0.3.17 writes its dumps without fsync (serializer.py), forks, installs
without comparing indexes (1022), acknowledges what it could not load (1023), and spins while there is none (S4-S22).
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.raft.file_transfer import FileTransfers
from raftpay.raft.messages import SnapshotOffer
from raftpay.raft.snapshot_fetcher import Install, SnapshotFetcher
from raftpay.raft.state_machine import RETRY_S, Send, SnapshotOptions, SnapshotParts
from raftpay.raft.timing import now
from raftpay.storage.journal import Journal
from raftpay.storage.journal_format import cluster_hash, without_advice
from raftpay.storage.snapshots import SnapshotHeader, SnapshotInfo, SnapshotResult, SnapshotStore


@dataclass(slots=True)
class Compaction:
    """pinned: the snapshot that followers are fetching; it is kept with the log after it. offered_s: when it was last
    offered. damaged_index: entries up to here are corrupt, so no tail is kept for them.
    """

    journal: Journal
    store: SnapshotStore
    options: SnapshotOptions
    pinned: SnapshotInfo | None = None
    offered_s: float = float("-inf")
    damaged_index: int = 0

    def tick(self, now_s: float) -> None:
        """Release a snapshot that no follower needs any more, or that holds back too much log."""
        if self.pinned is not None and (
            now_s - self.offered_s > self.options.pin_timeout_s
            or self.journal.bytes_after(self.pinned.index) > self.options.pin_log_bytes_max
        ):
            self.pinned = None

    def offer_to(self, peer: str, term: int, send: Send) -> None:
        """Offer a snapshot to a follower that is too far behind; nothing while there is none (S21)."""
        info = self.pinned or self.store.newest
        if info is not None and info.index >= self.journal.first_index - 1:
            self.pinned, self.offered_s = info, now()
            send(peer, SnapshotOffer(term, info.index, info.term, info.size_bytes, info.digest))

    def compact(self) -> None:
        """Drop whole segments covered by the verified snapshot, except the tail."""
        index = 0 if self.store.newest is None else self.store.newest.index
        limit = index if self.pinned is None else min(index, self.pinned.index)
        kept = max(self.damaged_index, self.journal.index_before(self.options.tail_bytes))
        self.journal.compact_to(min(limit, kept))


logger = logging.getLogger("raftpay.raft")

# Of log_bytes_max.
EARLY_SHARE: Final = 2 / 3


class Snapshotter:
    """members: returns the configuration at an entry, None if it is not known. install: as for Fetching."""

    def __init__(
        self,
        parts: SnapshotParts,
        files: FileTransfers,
        *,
        members: Callable[[int], bytes | None],
        install: Install,
        cluster_id: str,
    ) -> None:
        self.store, self.options = parts.store, parts.options
        self._machine, self._run = parts.machine, parts.background.run
        self._members, self._cluster = members, cluster_hash(cluster_id)
        self.compaction = Compaction(files.journal, parts.store, parts.options)
        self.fetcher = SnapshotFetcher(parts.store, parts.machine, files, self._run, install)
        files.on_damaged = self.doubt
        self.is_writing = False
        # After a full disk, wait until the log has grown by a tenth of the limit.
        self._retry_bytes = 0
        # The log was too short for a snapshot when so much was applied.
        self._short_index = 0
        self._has_shrunk = False
        # A snapshot, or the log after it, is corrupt: take the next one at once; after a full disk, a while later.
        self.is_wanted = False
        self.not_before_s = float("-inf")

    @property
    def index(self) -> int:
        """The last entry in the newest snapshot; 0 for none."""
        return 0 if self.store.newest is None else self.store.newest.index

    @property
    def log_bytes(self) -> int:
        """How much log the next start would have to apply again."""
        journal, index = self.compaction.journal, self.index
        return journal.bytes_after(index) + (journal.last_index - index) * self.options.entry_bytes

    @property
    def is_recent(self) -> bool:
        """Whether that log can be applied again sooner than a snapshot is written."""
        return self.log_bytes <= self.options.log_bytes_max // 8

    @property
    def has_gap(self) -> bool:
        """Whether the disk no longer yields the state: the intact log does not reach back to the newest snapshot."""
        return max(self.compaction.journal.first_index - 1, self.compaction.damaged_index) > self.index

    def tick(self, applied_index: int, now_s: float) -> None:
        """Take a snapshot if it is due, and compact the log past the verified one."""
        self.compaction.tick(now_s)
        has_shrunk, self._has_shrunk = self._has_shrunk, False
        if applied_index == self._short_index and not self.is_wanted and not has_shrunk:
            return
        newest = self.store.newest
        index, size = (0, 0) if newest is None else (newest.index, newest.size_bytes)
        if self.is_writing or applied_index <= max(1, index):
            return
        length = self.log_bytes
        limit = self.options.log_bytes_max * (EARLY_SHARE if has_shrunk else 1)
        if length > max(limit, size // 2, self._retry_bytes) or self.is_due(now_s):
            self._make(applied_index, length)
        else:
            self._short_index = applied_index

    def note_shrunk(self) -> None:
        """The state has just become smaller: a snapshot that is nearly due costs less now than later."""
        self._has_shrunk = True

    def is_due(self, now_s: float) -> bool:
        """Whether one must be taken whatever the length of the log."""
        return self.is_wanted and now_s >= self.not_before_s

    def compact_past(self, index: int) -> None:
        """The log up to an applied entry is corrupt and cannot be repaired: have a snapshot, and compact past it."""
        self.compaction.damaged_index = max(self.compaction.damaged_index, index)
        if self.index < index:
            self.is_wanted = True
        else:
            self.compaction.compact()

    def _make(self, index: int, length: int) -> None:
        members = self._members(index)
        if members is None:
            return  # A joining node that has yet to reach the entry that says so.
        snapshot = self._machine.snapshot()
        term = self.compaction.journal.term_at(index)
        header = SnapshotHeader(self._cluster, index, term, members, list(snapshot.files))
        written = SnapshotResult()
        self.is_writing = True

        def done(error: StorageError | None) -> None:
            self.is_writing = False
            snapshot.release()
            if isinstance(error, DiskFullError):
                self._retry_bytes = length + self.options.log_bytes_max // 10
                self.not_before_s = now() + RETRY_S
                logger.warning("no disk space for a snapshot, will retry error=%s", error)
                return
            if error is not None:
                raise error
            assert written.info is not None
            if self.is_wanted:
                self.compaction.pinned = None  # The previous one, or the log after it, cannot be relied on.
            self._retry_bytes, self.is_wanted = 0, False
            self._adopt(written.info)

        self._run(self.store.write(header, snapshot.chunks(), written), done)

    def _adopt(self, info: SnapshotInfo) -> None:
        pinned = self.compaction.pinned
        self.store.forget(name for name in self.store.adopt(info) if pinned is None or name != pinned.name)
        self.fetcher.remove_partial_files()  # The state is past them.
        logger.info("snapshot index=%d term=%d bytes=%d", info.index, info.term, info.size_bytes)
        self.compaction.compact()

    def _relied_on(self) -> list[SnapshotInfo]:
        """Those that a start would need, and the one that followers are fetching, which may be older."""
        snapshots = (self.store.newest, self.store.previous, self.compaction.pinned)
        return [info for info in snapshots if info is not None]

    def doubt(self, name: str) -> None:
        """Read a snapshot again: a peer received a corrupt copy, or a part of it could not be read."""
        info = next((info for info in self._relied_on() if info.name == name), None)
        if info is None:
            return

        def done(error: StorageError | None) -> None:
            if error is None or info not in self._relied_on():
                return  # It is intact, or no longer wanted, and perhaps removed meanwhile.
            if not isinstance(error, CorruptionError):
                raise error
            self.lose(info, error)

        self._run(self.store.check(info), done)

    def lose(self, info: SnapshotInfo, reason: StorageError) -> None:
        """A snapshot is corrupt on this disk. Followers are offered the newest instead; if a start would need it,
        another one is taken at once, since the state in memory is intact.
        """
        if self.compaction.pinned == info:
            self.compaction.pinned = None
        if info not in (self.store.newest, self.store.previous):
            logger.error("corrupt snapshot, no longer offered error=%s", without_advice(reason))
            return
        logger.error("corrupt snapshot, taking another one error=%s", without_advice(reason))
        self.store.lose(info, str(reason))
        self.is_wanted = True
