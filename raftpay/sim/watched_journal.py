"""A simulated node's journal, which checks what is appended and truncated, and what is really on disk."""

from collections.abc import Callable, Sequence
from typing import Protocol

from raftpay.sim.counts import RunCounts
from raftpay.sim.trace import SimTrace, ViolationError
from raftpay.storage.journal import Journal, SyncJob
from raftpay.storage.marks import SUPERBLOCK_NAME
from raftpay.storage.records import RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES
from raftpay.storage.segment import JournalSegment
from raftpay.storage.sim_disk import SimDisk
from raftpay.storage.snapshots import FOLDER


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
