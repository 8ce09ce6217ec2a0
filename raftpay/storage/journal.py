"""The journal, which stores the Raft log on disk. It appends, syncs and reads entries, and truncates at both ends.

One thread owns it; only `SyncJob.run` may run in another. See journal_format.py for the bytes, segment.py for a single
file, superblock.py for the metadata file, and journal_recovery.py for opening after a crash.

1. An append is one write to preallocated space. Only entries up to the result of `complete_sync` are durable.
2. A segment is all zeros after its last record. A truncation is first recorded in the superblock, then carried out, and
   then cleared from the superblock, with an fsync after each step. So an interrupted truncation is completed at the
   next start, and no truncated record ever returns.
3. After a disk error that leaves the state in doubt, the journal can only be read. A full disk is not such an error:
   the append did not happen, and can be repeated once there is space.
4. A new file's name is synced together with its first entries, in the same SyncJob, and in any case before the next
   segment is written. So a segment that is missing before a written one was not lost by a power failure.
5. Corrupt data that was rewritten (`rewrite`) counts as synced only after the next sync.
6. A sync makes the entries durable, and then their last index (superblock_mirror.py). So the loss of a synced entry is
   never mistaken for an interrupted write.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

import msgspec

from raftpay.errors import DiskFullError, StorageError
from raftpay.storage.disk import PAGE_BYTES, Disk, DiskFile
from raftpay.storage.disk_space import SegmentAllocator
from raftpay.storage.fsync import SyncGate, SyncJob
from raftpay.storage.journal_format import (
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    SegmentHeader,
    cluster_hash,
    encode_record,
)
from raftpay.storage.journal_recovery import JournalRecovery, recover
from raftpay.storage.journal_scrub import ExpectedSegment
from raftpay.storage.payload_cache import PayloadCache
from raftpay.storage.segment import RESET_NAME, JournalSegment, erase, first_segment, segment_name
from raftpay.storage.superblock import Superblock

__all__ = ["Entry", "Journal", "JournalOptions", "SyncJob"]

MIB = 1 << 20


class Entry(msgspec.Struct, frozen=True, gc=False):
    index: int
    term: int
    payload: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalOptions:
    """Configures the journal's file sizes and memory use."""

    # Segments start at `first_segment_bytes`, and double in size up to `segment_bytes`.
    segment_bytes: int = 16 * MIB
    first_segment_bytes: int = 4 * MIB
    # This many bytes of the newest payloads are kept in memory.
    cache_bytes: int = 8 * MIB
    # The size of a reserve file, whose space lets a node save its vote and a few urgent entries on a full disk.
    reserve_bytes: int = 16 * MIB
    # The largest allowed payload. A payload that is larger than a segment gets a segment of its own.
    payload_bytes_max: int = 16 * MIB
    # A hash of this id is stored in every file, so that another cluster's journal is refused.
    cluster_id: str = ""


class Journal:
    """Stores the entries from `first_index` to `last_index` in segment files. Create it with `Journal.open`."""

    def __init__(
        self, disk: Disk, options: JournalOptions, superblock: Superblock, segments: list[JournalSegment]
    ) -> None:
        self._disk = disk
        self._options = options
        self._superblock = superblock
        self._segments = segments  # The segment files, oldest first. There is at least one.
        self._active = segments[-1]
        self._allocator = SegmentAllocator(disk, options.reserve_bytes)
        self._gate = SyncGate()
        self._failure: StorageError | None = None
        self._jobs: list[SyncJob] = []  # The fsync jobs that have begun and are not completed yet.
        self._retired: list[DiskFile] = []  # Deleted files that stay open while an fsync job may use them.
        self._obsolete: list[DiskFile] = []  # Compacted segments that have yet to be deleted.
        self._discards: list[Callable[[], None]] = []  # One function per background deletion, which waits for its end.
        self._prepare_at = self._active.size // 2  # Preallocate the next segment once writes reach this offset.
        self.first_index = segments[0].first_index
        self.last_index = self._active.last_index
        self.last_term = self._active.last_term
        self.cut_count = 0  # The number of truncations and resets so far. Nothing else lets an entry be replaced.
        # All entries up to this index are on disk. Truncating, resetting or rewriting lowers it.
        self.synced_index = self.last_index
        # The highest commit index that this node has known, even before a restart.
        self.committed_index = min(superblock.now.committed_index, self.last_index)
        # The same, as far as it would survive a power failure.
        self._durable_committed_index = self.committed_index
        self._cache = PayloadCache(self.last_index + 1, options.cache_bytes)
        self.recovery = JournalRecovery()

    @classmethod
    def open(cls, disk: Disk, options: JournalOptions | None = None) -> Self:
        """Open the journal in the disk's folder `journal`, or create it. All its entries are synced on return.

        Raises CorruptionError, FormatVersionError, DataDirectoryError (another cluster's journal) or StorageError.
        """
        options = options or JournalOptions()
        cluster = cluster_hash(options.cluster_id)
        disk.make_folder("journal")
        superblock = Superblock.open(disk, cluster)
        if superblock is None:
            superblock = Superblock.create(disk, cluster)
        try:
            segments, recovery = recover(disk, superblock)
            if not segments:
                header = SegmentHeader(cluster, superblock.now.first_segment, 1, 0)
                size = min(options.first_segment_bytes, options.segment_bytes)
                segments = [first_segment(disk, header, superblock.now.salt, size)]
        except StorageError:
            superblock.close()
            raise
        journal = cls(disk, options, superblock, segments)
        journal.recovery = recovery
        return journal

    @property
    def is_full(self) -> bool:
        """Return whether the disk lacks space for a normal segment. Appends then draw on the reserve file."""
        return self._allocator.is_full

    def recheck_space(self) -> None:
        """Refill the reserve file and clear `is_full` if the disk has space again."""
        if self._failure is None:
            self._allocator.look(segment_name(self._active.number + 1), self._next_size())

    def term_at(self, index: int) -> int:
        """Return an entry's term. This also works for `first_index - 1`, and gives 0 before entry 1."""
        active = self._active
        if index >= active.first_index:
            return active.terms[index - active.first_index]
        if index == self.first_index - 1:
            return self._segments[0].previous_term
        segment = self._segment_of(index)
        return segment.terms[index - segment.first_index]

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`. Raises DamagedFileError if it must be read from disk and is corrupt."""
        payload = self._cache.get(index)
        if payload is None:
            payload = self._segment_of(index).read(index, index)[0]
        return Entry(index, self.term_at(index), payload)

    def entries(self, first: int, last: int, *, bytes_max: int) -> list[Entry]:
        """Return the entries from `first` to `last` that fit in `bytes_max`, but at least one.

        Raises DamagedFileError if an entry is corrupt on disk.
        """
        assert self.first_index <= first <= last <= self.last_index, (self.first_index, first, last, self.last_index)
        if first == last and (payload := self._cache.get(first)) is not None:
            return [Entry(first, self.term_at(first), payload)]
        found: list[Entry] = []
        index = first
        left = bytes_max
        while index <= last:
            segment = self._segment_of(index)
            stop = min(last, segment.last_index)
            if index < self._cache.first:
                stop = min(stop, self._cache.first - 1)
            stop = segment.last_fitting(index, stop, left)
            if stop < index:
                if found:
                    break
                stop = index
            left -= segment.offset_of(stop + 1) - segment.offset_of(index)
            is_cached = index >= self._cache.first
            payloads = self._cache.take(index, stop) if is_cached else segment.read(index, stop)
            terms = segment.terms[index - segment.first_index : stop + 1 - segment.first_index]
            found.extend(map(Entry, range(index, stop + 1), terms, payloads))
            index = stop + 1
        return found

    def indexes_starting_with(self, byte: int) -> list[int]:
        """Return the indexes of the entries whose payload starts with this byte. It costs one read per entry."""
        found: list[int] = []
        for segment in self._segments:
            for place, offset in enumerate(segment.offsets):
                stop = segment.offsets[place + 1] if place + 1 < len(segment.offsets) else segment.end
                if (
                    stop > offset + RECORD_HEADER_BYTES
                    and segment.file.pread(1, offset + RECORD_HEADER_BYTES)[0] == byte
                ):
                    found.append(segment.first_index + place)
        return found

    # ---- scrubbing and repair

    @property
    def segment_numbers(self) -> list[int]:
        return [segment.number for segment in self._segments]

    @property
    def segments(self) -> Sequence[JournalSegment]:
        return self._segments

    @property
    def superblock_file(self) -> DiskFile:
        return self._superblock.file

    @property
    def mirror_file(self) -> DiskFile:
        return self._superblock.mirror.file

    def reading(self, number: int) -> ExpectedSegment | None:
        """Return what a segment must contain on disk, so that another thread can check it. None means it is gone."""
        segment = next((segment for segment in self._segments if segment.number == number), None)
        if segment is None:
            return None
        count = max(0, min(segment.last_index, self.synced_index) + 1 - segment.first_index)
        return ExpectedSegment(
            segment.file.name,
            self._header_of(segment),
            self._superblock.now.salt,
            segment.offsets[:count],
            segment.terms[:count],
            segment.offset_of(segment.first_index + count),
            has_end=segment is not self._active and segment.last_index <= self.synced_index,
        )

    def _header_of(self, segment: JournalSegment) -> SegmentHeader:
        return SegmentHeader(self._superblock.now.cluster, segment.number, segment.first_index, segment.previous_term)

    def payload_in_memory(self, index: int) -> bytes | None:
        return self._cache.get(index)

    def length_of(self, index: int) -> int:
        """Return the size of the entry's record on disk, in bytes."""
        segment = self._segment_of(index)
        return segment.offset_of(index + 1) - segment.offset_of(index)

    def rewrite(self, first: int, payloads: Sequence[bytes]) -> None:
        """Repair entries of one segment by rewriting them in place. They count as unsynced afterwards.

        Each payload must have its old length. An unreadable page can only be rewritten whole. So the write also covers
        the segment header before a segment's first entry, and the rest of the page after its last entry.
        """
        if self._failure is not None:
            raise self._refusal()
        segment = self._segment_of(first)
        last = first + len(payloads) - 1
        assert first <= last <= segment.last_index, (first, last, segment.last_index)
        start = segment.offset_of(first)
        stop = segment.offset_of(last + 1)
        durable = min(first - 1, self.synced_index)
        data = b"".join(
            encode_record(self._superblock.now.salt, index, self.term_at(index), durable, payload)
            for index, payload in enumerate(payloads, first)
        )
        assert len(data) == stop - start, (first, last, len(data), stop - start)
        if first == segment.first_index:
            start = 0
            data = self._header_of(segment).encode() + data
        if last == segment.last_index:
            data += bytes(min(-stop % PAGE_BYTES, segment.size - stop))
        self._write_again(segment, data, start, index=first)

    def rewrite_header(self, number: int) -> None:
        """Repair a segment's header by rewriting it. The segment counts as unsynced afterwards."""
        segment = next(segment for segment in self._segments if segment.number == number)
        # Make the next sync include this segment, even if it is empty (then `last_index` is below `first_index`).
        index = min(segment.first_index, segment.last_index)
        self._write_again(segment, self._header_of(segment).encode(), 0, index=index)

    def erase_behind(self, number: int, start: int, stop: int) -> None:
        """Repair the unused end of a finished segment by zeroing the bytes from `start` to `stop`."""
        segment = next(segment for segment in self._segments if segment.number == number)
        assert segment is not self._active, number
        assert start >= segment.end, (number, start, segment.end)
        self._write_again(segment, bytes(min(stop, segment.size) - start), start, index=segment.last_index)

    def _write_again(self, segment: JournalSegment, data: bytes, start: int, *, index: int) -> None:
        """Overwrite part of a segment, and mark the entries from `index` on as unsynced."""
        try:
            segment.file.pwrite(data, start)
        except StorageError as error:
            self._failure = error
            raise
        self.synced_index = max(self.first_index - 1, min(self.synced_index, index - 1))
        for job in self._jobs:
            job.index = min(job.index, self.synced_index)

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Write the next entry, without syncing it.

        Raises DiskFullError with nothing changed if a new segment is needed and even the reserve lacks the space.
        """
        if self._failure is not None:
            raise self._refusal()
        assert index == self.last_index + 1, (index, self.last_index)
        assert term >= self.last_term, (term, self.last_term)
        assert len(payload) <= self._options.payload_bytes_max, len(payload)
        segment = self._active
        record = encode_record(self._superblock.now.salt, index, term, self.synced_index, payload)
        start = segment.end
        if start + len(record) > segment.size:
            segment = self._roll_over(index, len(record))
            start = segment.end
        try:
            segment.file.pwrite(record, start)
        except DiskFullError:
            self._allocator.is_full = True
            self._erase_half_written(segment, start, start + len(record))
            raise
        except StorageError as error:
            self._failure = error
            raise
        segment.end = start + len(record)
        segment.offsets.append(start)
        segment.terms.append(term)
        self.last_index = index
        self.last_term = term
        self._cache.add(index, payload)
        if segment.end >= self._prepare_at:
            self._prepare_next()

    @property
    def ballot(self) -> int:
        """Return how far the hard state is known to have come."""
        return self._superblock.now.ballot

    def record_ballot(self, ballot: int) -> None:
        """Durably record how far the hard state has come, so that an older version of it is noticed."""
        if ballot > self.ballot:
            self._store(self._superblock.store_in_mirror, ballot=ballot)

    def record_commit(self, index: int) -> None:
        """Record that the entries up to `index` are committed. The next sync saves that.

        If none is due, it is written at once, so that it at least survives a kill.
        """
        if index > self.committed_index:
            self.committed_index = index
            if self.synced_index == self.last_index:
                self._store(self._superblock.store, committed_index=index)

    def _store(self, store: Callable[..., None], **changes: int) -> None:
        if self._failure is not None:
            raise self._refusal()
        try:
            store(**changes)
        except StorageError as error:
            self._failure = error
            raise

    def _marks_at(self, index: int) -> dict[str, int]:
        """Return the superblock's fields for a journal that is synced up to `index`."""
        committed_index = min(self.committed_index, index)
        return {"synced_index": index, "synced_term": self.term_at(index), "committed_index": committed_index}

    def begin_sync(self, *, saves_commit: bool = False) -> SyncJob | None:
        """Return a job that fsyncs the unsynced entries, or None if there are none.

        With `saves_commit`, a commit index that is not durable yet is reason enough for a job.
        Run the job in any thread, and then call `complete_sync`.
        """
        if self._failure is not None:
            raise self._refusal()
        is_commit_due = saves_commit and self._durable_committed_index < self.committed_index
        if self.synced_index >= self.last_index and not is_commit_due:
            return None
        place = len(self._segments) - 1
        while place > 0 and self._segments[place].first_index > self.synced_index + 1:
            place -= 1
        mark = self._superblock.mirror_write(**self._marks_at(self.last_index))
        job = SyncJob(self._disk, self._gate, self._segments[place:], mark)
        self._jobs.append(job)
        return job

    def complete_sync(self, job: SyncJob) -> int:
        """Record a finished job and return `synced_index`.

        If the job failed, raise StorageError. The journal then refuses all further writes.
        """
        self._jobs.remove(job)
        if self._retired or self._obsolete:
            self._close_retired()
        if self._failure is not None:
            raise self._refusal()
        if not job.is_done:
            self._failure = self._gate.failure or StorageError("a sync of the journal was given up")
            raise self._refusal()
        if job.syncs_folder:
            for segment in job.segments:
                segment.is_linked = True
        self.synced_index = max(self.synced_index, job.index)
        if not (job.is_marked and self._superblock.try_adopt(job.mark.slot)):
            self._store(self._superblock.store_in_mirror, **self._marks_at(self.synced_index))
        self._durable_committed_index = self._superblock.now.committed_index
        if self.synced_index == self.last_index and self.committed_index > self._durable_committed_index:
            self._store(self._superblock.store, committed_index=self.committed_index)
        return self.synced_index

    def sync(self) -> int:
        """Sync everything that was written, blocking the caller, and return `synced_index`."""
        job = self.begin_sync()
        if job is None:
            return self.synced_index
        with suppress(StorageError):  # Ignore the error here, because `complete_sync` raises it below.
            job.run()
        return self.complete_sync(job)

    def truncate_from(self, index: int) -> None:
        """Durably remove entry `index` and all later entries. This waits for a running sync."""
        if self._failure is not None:
            raise self._refusal()
        assert self.first_index <= index <= self.last_index + 1, (self.first_index, index, self.last_index)
        if index == self.last_index + 1:
            return
        segment = self._segment_of(index)
        with self._gate.shut():
            try:
                self._truncate(segment, index)
            except StorageError as error:
                self._failure = error
                raise
        self._cache.drop_from(index, self.last_index)
        self._active = segment
        self._prepare_at = segment.size // 2
        segment.forget_from(index)
        self.cut_count += 1
        self.last_index = segment.last_index
        self.last_term = segment.last_term
        self.synced_index = min(self.synced_index, self.last_index)
        for job in self._jobs:
            job.index = min(job.index, self.last_index)
        self._close_retired()

    def compact_to(self, index: int) -> None:
        """Delete the segments whose entries are all at or below `index`, but keep the last synced entry's segment.

        The superblock records the deletion. The files are removed in another thread, or at the next opening.
        """
        if self._failure is not None:
            raise self._refusal()
        # Keep the segment with the last synced entry. Otherwise a power failure could leave no segment at all.
        last = min(index, self.synced_index - 1)
        kept = 0
        while self._segments[kept].last_index <= last:
            kept += 1
        if kept == 0:
            return
        victims = self._segments[:kept]
        self._segments = self._segments[kept:]
        self.first_index = self._segments[0].first_index
        self._store(self._superblock.store_durably, first_segment=self._segments[0].number)
        self._obsolete.extend(segment.file for segment in victims)
        self._cache.drop_before(self.first_index)
        self._close_retired()

    def reset(self, index: int, term: int) -> None:
        """Durably discard all entries, and continue the log after the given index and term.

        The snapshot that replaces the entries must be durable already. A DiskFullError leaves the entries unchanged.
        """
        if self._failure is not None:
            raise self._refusal()
        # Skip the number of the preallocated segment that is cancelled, as a power failure may bring that file back.
        header = SegmentHeader(self._superblock.now.cluster, self._active.number + 2, index + 1, term)
        with self._gate.shut():
            try:
                self._allocator.cancel()
                self._make_reset(header)
                self._begin_anew(header)
            except DiskFullError:
                if self._superblock.now.first_segment == header.number:
                    self._failure = StorageError("the disk was full in the middle of a reset")
                raise
            except StorageError as error:
                self._failure = error
                raise
        self._prepare_at = self._active.size // 2
        self.first_index = index + 1
        self.last_index = index
        self.last_term = term
        self.synced_index = index
        self._cache = PayloadCache(index + 1, self._options.cache_bytes)
        self.cut_count += 1
        for job in self._jobs:
            job.index = min(job.index, index)
        self._close_retired()

    def _make_reset(self, header: SegmentHeader) -> None:
        """Durably create the empty segment that will replace the whole journal, under a temporary name."""
        if self._disk.exists(RESET_NAME):
            self._disk.remove(RESET_NAME)
        file = self._disk.create(RESET_NAME)
        try:
            file.preallocate(min(self._options.first_segment_bytes, self._options.segment_bytes))
            file.pwrite(header.encode(), 0)
            file.fdatasync()
            self._disk.fsync_folder("journal")
        except DiskFullError:
            self._disk.remove(RESET_NAME)
            raise
        finally:
            file.close()

    def _begin_anew(self, header: SegmentHeader) -> None:
        """Switch to the segment from `_make_reset`: record it in the superblock, then give it its final name.

        After a crash between those two actions, the next start does the rename.
        """
        self._superblock.store_durably(
            first_segment=header.number, synced_index=header.first_index - 1, synced_term=header.previous_term
        )
        name = segment_name(header.number)
        self._disk.rename(RESET_NAME, name)
        self._disk.fsync_folder("journal")
        self._obsolete.extend(segment.file for segment in self._segments)
        self._active = JournalSegment(self._disk.open(name), header, self._superblock.now.salt, is_linked=True)
        self._segments = [self._active]

    def bytes_after(self, index: int) -> int:
        """Return how many bytes the entries after `index` take on disk."""
        total = 0
        for segment in reversed(self._segments):
            if segment.first_index <= index + 1:
                return total + segment.end - segment.offset_of(index + 1)
            total += segment.end - SEGMENT_HEADER_BYTES
        return total

    def index_before(self, tail_bytes: int) -> int:
        """Return the highest index that is followed by at least `tail_bytes` of entries, or `first_index - 1`."""
        left = tail_bytes
        for segment in reversed(self._segments):
            size = segment.end - SEGMENT_HEADER_BYTES
            if size >= left:
                return segment.first_index - 1 + bisect_right(segment.offsets, segment.end - left) - (left > 0)
            left -= size
        return self.first_index - 1

    def close(self) -> None:
        """Close the files without syncing. This waits for a running sync, and a job that has not started fails."""
        self._allocator.cancel()
        with self._gate.shut():
            self._jobs.clear()
            self._close_retired()
            for segment in self._segments:
                segment.file.close()
            self._superblock.close()
        for wait in self._discards:
            wait()
        self._failure = self._failure or StorageError("it was closed")

    def _segment_of(self, index: int) -> JournalSegment:
        assert self.first_index <= index <= self.last_index, (self.first_index, index, self.last_index)
        if index >= self._active.first_index:
            return self._active
        return self._segments[bisect_right(self._segments, index, key=lambda segment: segment.first_index) - 1]

    def _refusal(self) -> StorageError:
        return StorageError(f"the journal accepts nothing more after an error: {self._failure}")

    def _next_size(self) -> int:
        return min(self._options.segment_bytes, max(self._options.first_segment_bytes, 2 * self._active.size))

    def _prepare_next(self) -> None:
        self._prepare_at += max(1, self._active.size // 16)
        name = segment_name(self._active.number + 1)
        self._allocator.prepare(name, self._next_size(), is_filled=self._active.has_short_entries)

    def _roll_over(self, index: int, needed_bytes: int) -> JournalSegment:
        """Start writing to the next segment. A DiskFullError leaves the journal unchanged."""
        header = SegmentHeader(self._superblock.now.cluster, self._active.number + 1, index, self.last_term)
        name = segment_name(header.number)
        preparation = None
        if not self._active.is_linked:
            self._link_active()
        try:
            file, preparation = self._allocator.take(
                name, self._next_size(), size_min=SEGMENT_HEADER_BYTES + needed_bytes
            )
            file.pwrite(header.encode(), 0)
        except DiskFullError:
            if preparation is not None:
                preparation.cancel()
            raise
        except StorageError as error:
            self._failure = error
            raise
        segment = JournalSegment(file, header, self._superblock.now.salt, is_linked=preparation.is_linked())
        self._segments.append(segment)
        self._active = segment
        self._prepare_at = segment.size // 2
        return segment

    def _link_active(self) -> None:
        """Make the active segment's name durable. No fsync counts after a failed one, even on a full disk."""
        try:
            self._disk.fsync_folder("journal")
            self._failure = self._gate.failure
        except StorageError as error:
            self._failure = error
        if self._failure is not None:
            raise self._refusal()
        self._active.is_linked = True

    def _erase_half_written(self, segment: JournalSegment, start: int, stop: int) -> None:
        try:
            erase(segment.file, start, stop)
        except StorageError as error:
            self._failure = error

    def _truncate(self, segment: JournalSegment, index: int) -> None:
        """Erase the entries from `index` on, after recording that in the superblock so that a restart can finish.

        The folder is synced first, so that the superblock never names a segment that a power failure could lose.
        """
        if any(not each.is_linked for each in self._segments):
            self._disk.fsync_folder("journal")
        start = segment.offset_of(index)
        stop = segment.end
        self._superblock.store_durably(
            truncate_segment=segment.number, truncate_offset=start, **self._marks_at(min(self.synced_index, index - 1))
        )
        self._allocator.cancel()
        place = self._segments.index(segment) + 1
        victims = self._segments[place:]
        self._segments = self._segments[:place]
        self._remove(victims)
        self._disk.fsync_folder("journal")
        for each in self._segments:
            each.is_linked = True
        erase(segment.file, start, stop)
        segment.file.fdatasync()
        self._superblock.store_durably(truncate_segment=0, truncate_offset=0)

    def _remove(self, segments: list[JournalSegment]) -> None:
        for segment in segments:
            self._disk.remove(segment.file.name)
            self._retired.append(segment.file)

    def _close_retired(self) -> None:
        """Close the files of removed segments, unless an fsync job is running that may still use their descriptors."""
        if not self._jobs:
            for file in self._retired:
                file.close()
            self._retired.clear()
            if self._obsolete:
                self._discards.append(self._disk.discard(self._obsolete))
                self._obsolete = []
                if len(self._discards) > 8:
                    self._discards.pop(0)()  # Keep the list short. This wait is for an old deletion, so it is instant.
