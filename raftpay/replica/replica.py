"""Runs the jobs of queries and commands (ledger/slices.py) in a thread, so that no read blocks the event loop.

A data directory as living books: the only place where journal, snapshots, sealed history and ledger are put
together.

`Replica.open` restores the books from disk; nothing runs yet, and a check stops there. `Replica.join` makes the node a
member of its cluster: from then on committed entries are applied, history is sealed, snapshots are taken, and the disk
is scrubbed. The node, the simulator and the replay of `raftpay check --deep` all use this.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final, Self

from raftpay.config import HistoryConfig, ScrubConfig
from raftpay.errors import DiskFullError, EntryFailedError, StorageError
from raftpay.history.archive import Archive
from raftpay.history.queries import SealedFiles
from raftpay.ledger import Ledger
from raftpay.ledger.slices import DiskJob
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.raft.log import restore_state_machine
from raftpay.raft.node import RaftNode, RaftParts
from raftpay.raft.options import RaftOptions
from raftpay.raft.state_machine import RETRY_S, SnapshotOptions, SnapshotParts
from raftpay.replica.failed_entries import PAUSE_S, FailedEntry, forget_failure, record_failure, try_read_failure
from raftpay.replica.scrubber import Scrubber, ScrubParts
from raftpay.replica.sealer import Sealer
from raftpay.replica.state_machine import LedgerStateMachine
from raftpay.storage.background import BackgroundWorker, StepRunner, StepRunnerFactory, StepThread
from raftpay.storage.disk import Disk
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Journal, JournalOptions
from raftpay.storage.marker_files import check_not_diverged, mark_if_diverged
from raftpay.storage.overlay import SpillDisk
from raftpay.storage.snapshots import SnapshotStore


class JobRunner:
    """runner: not that of the background work, behind which a read would wait for a whole segment.

    count: how many have been started.
    """

    def __init__(self, runner: StepRunner) -> None:
        self._runner = runner
        self.count = 0

    def run(self, job: DiskJob, then: Callable[[], None]) -> None:
        """A `RunJob`."""

        def done(error: StorageError | None) -> None:
            job.error = error
            then()

        self.count += 1
        self._runner.submit(job.steps, done)

    async def stop(self) -> None:
        """Return when nothing runs any more."""
        await asyncio.to_thread(self._runner.stop)


# A leader that has to read more segments in place of its index lets another node lead.
_SCANNED_SEGMENTS_MAX: Final = 4

logger = logging.getLogger("raftpay.node")


@dataclass(frozen=True, slots=True)
class ReplicaOptions:
    """journal: its cluster_id applies to all files. sizes: of the parts of history; the same on all nodes, for ever."""

    journal: JournalOptions
    snapshots: SnapshotOptions = field(default_factory=SnapshotOptions)
    scrub: ScrubConfig = field(default_factory=ScrubConfig)
    sizes: WindowSizes = field(default_factory=WindowSizes)
    history: HistoryConfig = field(default_factory=HistoryConfig)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaParts:
    """The functions that open each part of a replica. The simulator replaces them with parts that it can watch."""

    journal: Callable[[Disk, JournalOptions], Journal] = Journal.open
    hard_state: Callable[[Disk, str], HardStateFile] = HardStateFile.open
    archive: Callable[..., Archive] = Archive.open
    snapshots: Callable[[Disk, str], SnapshotStore] = SnapshotStore.open
    machine: Callable[[Ledger, Archive], LedgerStateMachine] = LedgerStateMachine
    raft: type[RaftNode] = RaftNode
    steps: StepRunnerFactory = StepThread
    scrubber: Callable[[ScrubConfig, ScrubParts, Callable[[], int]], Scrubber] = Scrubber


class Replica:
    """The books of one data directory, and their parts.

    raft, background, scrubbing, sealing, jobs: set by `join`.
    """

    raft: RaftNode
    background: BackgroundWorker
    scrubber: Scrubber
    sealer: Sealer
    jobs: JobRunner

    def __init__(self, disk: Disk, options: ReplicaOptions, parts: ReplicaParts) -> None:
        """Called by `open`."""
        self.disk, self._options, self._parts = disk, options, parts
        cluster_id = options.journal.cluster_id
        check_not_diverged(disk)
        self._failed_entry = try_read_failure(disk)
        self._pause: asyncio.TimerHandle | None = None
        self._retry: asyncio.TimerHandle | None = None
        with ExitStack() as opened:
            self.journal = parts.journal(disk, options.journal)
            opened.callback(self.journal.close)
            # Before `restore_state_machine`, which may leave the journal empty: a lost hard state would then look like a new node's.
            self.hard_state = parts.hard_state(disk, cluster_id)
            self.snapshots = parts.snapshots(disk, cluster_id)
            self.archive = self._open_archive()
            opened.callback(self.archive.close)
            self.ledger = Ledger(SealedFiles(self.archive), sizes=options.sizes)
            self.machine = parts.machine(self.ledger, self.archive)
            restore_state_machine(self.journal, self.snapshots, self.machine)
            self._opened = opened.pop_all()

    def _open_archive(self) -> Archive:
        """Opening derives the files that are missing. On a full disk they stay in memory until there is room."""
        cluster_id, cache_bytes = self._options.journal.cluster_id, self._options.history.cache_bytes_max
        try:
            return self._parts.archive(self.disk, cluster_id, cache_bytes=cache_bytes)
        except DiskFullError as error:
            logger.warning("no disk space for derived files, keeping them in memory error=%s", error)
        spill = SpillDisk(self.disk)
        archive = self._parts.archive(spill, cluster_id, cache_bytes=cache_bytes)
        spill.is_spilling = False
        return archive

    def _write_spilled(self) -> None:
        def done(error: StorageError | None) -> None:
            if isinstance(error, DiskFullError):
                self._retry = asyncio.get_running_loop().call_later(RETRY_S, self._write_spilled)
            elif error is not None:
                raise error

        if isinstance(self.archive.disk, SpillDisk):
            self.background.run(self.archive.disk.write_back(), done)

    @classmethod
    def open(cls, disk: Disk, options: ReplicaOptions, parts: ReplicaParts | None = None) -> Self:
        """Restore the books up to the newest snapshot; the entries after it are in the journal.

        Raises WrongBooksError if the books differed from a majority's, CorruptionError, FormatVersionError,
        DataDirectoryError (a file belongs to another cluster), StorageError. On an error everything opened is closed
        again.
        """
        return cls(disk, options, parts or ReplicaParts())

    def join(self, options: RaftOptions, parts: RaftParts) -> None:
        """Create what a member of a cluster has besides its books. Called on the node's event loop, before `start`."""
        loop = asyncio.get_running_loop()
        # Preallocates the buffers of images, which would otherwise block the event loop during the first snapshot.
        self.machine.snapshot().release()
        # The scrub must find the files that the archive has only in memory.
        self.background = BackgroundWorker(
            self.archive.disk, self._parts.steps(loop), self._options.scrub.rate_bytes_max
        )
        self.raft = raft = self._parts.raft(
            options,
            self.journal,
            self.hard_state,
            self.machine,
            parts=parts,
            snapshots=SnapshotParts(self.snapshots, self.machine, self.background, self._options.snapshots),
        )
        # The first callback of all: the next start must know why this node stopped.
        raft.failure.add_done_callback(self._failed)
        parts_scrubbed = ScrubParts(self.journal, raft, self.archive, self.background)
        self.scrubber = self._parts.scrubber(self._options.scrub, parts_scrubbed, parts.clock_ns)
        self.archive.on_repaired = self.scrubber.note_repaired_in_use
        self.machine.on_sample = raft.cross_checks.divergence.record_sample
        self.sealer = Sealer(self.ledger, self.archive, self.background, loop.time)
        self.machine.on_applied.append(self.sealer.look)
        self.ledger.on_progress = raft.keep_alive
        self.machine.must_wait = lambda: self.sealer.try_pause(raft.pause_applying)
        self.machine.on_loaded = self.sealer.maintain_indexes
        self.jobs = JobRunner(self._parts.steps(loop))
        self.machine.on_job = lambda job: self.jobs.run(job, raft.pause_applying())
        self.archive.index.on_damaged = self.archive.by_account.on_damaged = self._index_damaged
        assert raft.snapshots is not None
        self.sealer.on_dropped = raft.snapshots.note_shrunk

    def _index_damaged(self, segments: int) -> None:
        self.sealer.maintain_indexes()
        if segments > _SCANNED_SEGMENTS_MAX and self.raft.is_ready:
            self.raft.cannot_serve("this node's index is corrupt, and is being rebuilt")

    def _failed(self, failure: "asyncio.Future[Exception]") -> None:
        if not failure.cancelled():
            mark_if_diverged(self.disk, failure.result())
            if isinstance(error := failure.result(), EntryFailedError):
                record_failure(self.disk, error)

    @property
    def failed_entry(self) -> FailedEntry | None:
        """The entry at which an earlier run has stopped, until this one is past it."""
        found = self._failed_entry
        return found if found is not None and self.raft.applied_index < found.index else None

    def _forget_failure(self) -> None:
        if self._failed_entry is not None and self.failed_entry is None:
            self._failed_entry = None
            forget_failure(self.disk)

    async def start(self) -> None:
        """Take part in the cluster. Raises ConfigError if the peer port is not available."""
        if self._failed_entry is not None:
            self.machine.on_applied.append(self._forget_failure)
        if self.failed_entry is not None and self.failed_entry.will_fail_again:
            logger.warning("applying nothing for %g s: before, %s", PAUSE_S, self.failed_entry)
            self._pause = asyncio.get_running_loop().call_later(PAUSE_S, self.raft.pause_applying())
        await self.raft.start()
        self.scrubber.start()
        self._write_spilled()
        self.sealer.maintain_indexes()

    async def stop(self) -> None:
        """Stop taking part. Everything acknowledged is in the journal."""
        if self._pause is not None:
            self._pause.cancel()
        self.scrubber.stop()
        await self.raft.stop()
        await self.background.stop()
        if self._retry is not None:
            self._retry.cancel()
        await self.jobs.stop()

    def close(self) -> None:
        """Close the files. Stop a member first."""
        self._opened.close()
