"""Parts of a node that announce what they start: moments that a fault may wait for. Created by node.py.

A simulated node's journal, which checks what is appended and truncated, and what is really on disk.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from raftpay.history.archive import Archive
from raftpay.history.index.account_index import AccountSegmentIndex
from raftpay.history.index.key_index import KeyIndex
from raftpay.lab.sim.disk import SimDisk
from raftpay.lab.sim.trace import RunCounts, SimTrace, ViolationError
from raftpay.ledger.sealed_history import SegmentRows
from raftpay.raft.applier import ProposalDone
from raftpay.raft.node import RaftNode
from raftpay.storage.background import Steps
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Journal, SyncJob
from raftpay.storage.journal_format import RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES
from raftpay.storage.segment import JournalSegment
from raftpay.storage.snapshots import FOLDER, SnapshotHeader, SnapshotResult, SnapshotStore, StateFile
from raftpay.storage.superblock import SUPERBLOCK_NAME

# Called with the name of what a node starts.
ActivityCallback = Callable[[str], None]

# Rare acts that change the disk several times, with the approximate number of changes: opening existing data,
# truncating the log, restarting it after a snapshot, compacting it, writing a snapshot, installing a fetched part of
# one, sealing, and saving term and vote.
DISK_ACTIVITIES: Final = {
    "start": 12,
    "cut": 12,
    "reset": 12,
    "compact": 12,
    "snapshot": 12,
    "install": 24,
    "seal": 36,
    "save": 5,
}
# Other moments that a fault may wait for: a command is proposed, a follower asks for the first piece of a snapshot, or
# has all of it and starts to check it.
PROPOSE, FETCH, FETCHED = "propose", "fetch", "fetched"


class WatchedStore(SnapshotStore):
    """Counts what it has written and verified, and announces what it starts."""

    counts: RunCounts
    on_activity: ActivityCallback

    def write(self, header: SnapshotHeader, chunks: Iterable[bytes], written: SnapshotResult) -> Steps:
        self.on_activity("snapshot")
        yield from super().write(header, chunks, written)
        self.counts.snapshots_made += 1

    def receive(self, part: str, index: int, term: int, written: SnapshotResult) -> Steps:
        self.on_activity("install")
        self.on_activity(FETCHED)
        yield from super().receive(part, index, term, written)

    def receive_file(self, part: str, wanted: StateFile) -> Steps:
        self.on_activity("install")
        yield from super().receive_file(part, wanted)


class _EagerIndex(KeyIndex):
    """Merges within the few segments of a run."""

    fan_in = 2
    unmerged = 1


class _EagerAccountRuns(AccountSegmentIndex):
    width = fan_in = 2


class WatchedArchive(Archive):
    """Announces what it starts. A run seals some ten segments, and has lists of their files as well."""

    list_segments = 3
    index_type = _EagerIndex
    by_account_type = _EagerAccountRuns
    # A seed must cause the same reads with and without compiled code.
    is_compiled = False

    on_activity: ActivityCallback

    def seal(self, rows: SegmentRows) -> Steps:
        self.on_activity("seal")
        yield from super().seal(rows)


class WatchedHardState(HardStateFile):
    """Tells what begins."""

    on_activity: ActivityCallback

    def save(self, term: int, voted_for: str | None) -> None:
        self.on_activity("save")
        super().save(term, voted_for)


class WatchedRaft(RaftNode):
    """Announces what it starts. heir: hands over to this node, up to date or not; "" for its own choice."""

    on_activity: ActivityCallback
    on_propose: Callable[[bytes], None]
    successor: Callable[[], str]

    def known_index(self, peer: str, incarnation: int) -> int:
        """How far it knows a peer's disk to have been; 0 if it met another one there, or is not connected."""
        promise, match_index = self._engine.membership.watermarks.of(peer), self._engine.match_index(peer) or 0
        if promise.incarnation != incarnation or peer not in self._engine.state.reached:
            return 0
        return max(promise.index, min(match_index, self.commit_index))

    def watch_asides(self, on_step_aside: Callable[[], None]) -> None:
        self._handover.on_step_aside = on_step_aside

    def _successors(self, lacking_max: int) -> list[str]:
        return [self.successor()] if self.successor() else super()._successors(lacking_max)

    def propose_then(self, payload: bytes, done: ProposalDone) -> None:
        self.on_activity(PROPOSE)
        self.on_propose(payload)
        super().propose_then(payload, done)


class JournalObserver(Protocol):
    """The cluster's invariants, as far as a journal reports to them."""

    trace: SimTrace
    counts: RunCounts
    entries: dict[tuple[int, int], tuple[bytes, int]]
    attempted: dict[str, tuple[int, int, tuple[bytes, int]]]

    def appended(self, journal: "WatchedJournal", index: int, term: int, entry: tuple[bytes, int]) -> None: ...

    def cutting(self, journal: "WatchedJournal", index: int) -> None: ...


class WatchedJournal(Journal):
    """The journal, checking what is appended and truncated."""

    name = ""
    invariants: JournalObserver | None = None
    # The index from which it is being truncated: if the process dies meanwhile, the next one completes that.
    cut_index: int | None = None
    # A snapshot is replacing all of it.
    is_resetting = False
    # See held_index.
    _held_before = 0
    # Called with what starts: "cut", "reset" or "compact".
    on_activity: Callable[[str], None] = staticmethod(lambda act: None)
    # The node's commit index.
    commit_index: Callable[[], int] = staticmethod(lambda: 0)
    # The term on the node's disk.
    current_term: Callable[[], int] = staticmethod(lambda: 0)
    # Whether the disk has failed: then its content need not come from the node.
    is_damaged: Callable[[], bool] = staticmethod(lambda: False)

    def append(self, index: int, term: int, payload: bytes) -> None:
        entry = (payload, self.last_term)
        if self.invariants is not None:
            # An interrupted write may be found complete after all.
            self.invariants.attempted[self.name] = (index, term, entry)
        super().append(index, term, payload)
        if self.invariants is not None:
            self.invariants.appended(self, index, term, entry)

    def truncate_from(self, index: int) -> None:
        if self.invariants is not None:
            self.invariants.cutting(self, index)
        self.cut_index, self._held_before = index, min(self._held_before, index - 1)
        self.on_activity("cut")
        super().truncate_from(index)
        self.cut_index = None
        self._check_written()

    def reset(self, index: int, term: int) -> None:
        if self.invariants is not None:
            self.invariants.cutting(self, index + 1)
            self.invariants.counts.resets += 1
        self.is_resetting, self._held_before = True, 0
        self.on_activity("reset")
        super().reset(index, term)
        self.is_resetting = False
        self._check_written()
        self._check_beginning()

    def compact_to(self, index: int) -> None:
        first = self.first_index
        self.on_activity("compact")
        super().compact_to(index)
        if self.invariants is not None and self.first_index > first:
            self.invariants.counts.compactions += 1
            self._check_beginning()

    def rewrite(self, first: int, payloads: Sequence[bytes]) -> None:
        for index, payload in enumerate(payloads, first):
            if self.invariants is not None and self.invariants.entries[index, self.term_at(index)][0] != payload:
                raise self.invariants.trace.violated(
                    "repairs are right", f"{self.name} rewrites entry {index} with another payload"
                )
        super().rewrite(first, payloads)

    def _write_again(self, segment: JournalSegment, data: bytes, start: int, *, index: int) -> None:
        before = self.held_index
        super()._write_again(segment, data, start, index=index)
        self._held_before = before
        self.check_synced()

    @property
    def held_index(self) -> int:
        """The index up to which it was synced, even while something before it is being repaired."""
        held = max(self.synced_index, min(self._held_before, self.last_index))
        return held if self.cut_index is None else min(held, self.cut_index - 1)

    def complete_sync(self, job: SyncJob) -> int:
        synced_index = super().complete_sync(job)
        self.check_synced(job.segments[0].first_index)
        return synced_index

    def found(self, index: int, size: int) -> bytes:
        """The bytes of an entry's payload on disk, whether or not the journal would return them."""
        segment = self._segment_of(index)
        return segment.file.pread(size, segment.offset_of(index) + RECORD_HEADER_BYTES)

    @property
    def next_place(self) -> tuple[str, int]:
        """File and position of the next entry, if there is room."""
        return self._active.file.name, self._active.end

    def place_of(self, index: int) -> tuple[str, int, int]:
        """File, first byte and end of an entry's payload."""
        segment = self._segment_of(index)
        return segment.file.name, segment.offset_of(index) + RECORD_HEADER_BYTES, segment.offset_of(index + 1)

    # ---- checks of the disk: a power loss may not strike at the right moment

    def is_on_disk(self, name: str, stop: int | None = None) -> bool:
        """Whether no power loss can take the file, or its first part."""
        assert isinstance(self._disk, SimDisk)
        return self._disk.is_synced(name, stop)

    def _check_written(self) -> None:
        """After truncating or restarting the log, nothing can bring back the old one."""
        for name in (SUPERBLOCK_NAME, self._active.file.name):
            if not self.is_on_disk(name):
                raise self._not_durable(
                    f"a log that ends at entry {self.last_index}, and not all of {name} is on its disk"
                )
        self.check_ends()

    def check_ends(self) -> None:
        """After the last record of a segment everything is zero: no truncated entry may be found after later ones."""
        if self.is_damaged():
            return
        for segment in self._segments:
            if segment.file.pread(segment.size - segment.end, segment.end).strip(b"\0"):
                raise self._not_durable(f"the end of {segment.file.name} at byte {segment.end}, and more is behind it")

    def check_no_cut_is_left(self) -> None:
        """A start has completed a truncation that a crash interrupted: the next one would remove later entries."""
        if self._superblock.now.cut_segment:
            raise self._not_durable(f"a log of which {self._superblock.now} says that it is being cut")

    def check_synced(self, first: int = 0) -> None:
        """What counts as synced is on disk, in the segments from the first entry's on."""
        for segment in self._segments:
            last = min(segment.last_index, self.synced_index)
            if max(first, segment.first_index) <= last and not self.is_on_disk(
                segment.file.name, segment.offset_of(last + 1)
            ):
                raise self._not_durable(f"entry {last}, and not all of {segment.file.name} up to it is on its disk")

    def _check_beginning(self) -> None:
        """Entries missing from the start of the log are in a durable snapshot, and the log's first segment is
        durable.
        """
        first = self._segments[0].file.name
        if not self.is_on_disk(first, SEGMENT_HEADER_BYTES):
            raise self._not_durable(f"a log that begins with {first}, and that name is not on its disk")
        behind = self.first_index - 1
        names = [name for name in self._disk.list(FOLDER) if name.endswith(".snap") and int(name[:20]) >= behind]
        if not any(self.is_on_disk(f"{FOLDER}/{name}") for name in names):
            raise self._not_durable(f"a snapshot of entry {behind}, and none of {names} is on its disk")

    def _not_durable(self, what: str) -> ViolationError:
        assert self.invariants is not None
        return self.invariants.trace.violated("durability", f"{self.name} counts on {what}")
