"""The journal, which stores the Raft log on disk. It appends, syncs and reads entries, and truncates at both ends.

Raft calls `append` for each entry. To make the entries durable, it gets a job from `begin_sync`, runs that in another
thread, and passes it to `complete_sync`. Except for that job, only one thread uses the journal.

The entries are in journal files (journal_file.py). The *superblock* is a small file of metadata, such as the last
synced index (superblock.py). Its *mirror* is a copy outside the journal's folder, and each write to that is durable.
See journal_format.py for the bytes, and journal_recovery.py for opening after a crash. These rules hold:

1. An append is one write to preallocated space. Only entries up to the result of `complete_sync` are durable.
2. A file is all zeros after its last record. A truncation is first recorded in the superblock, then carried out, and
   then cleared from the superblock, with an fsync after each step. So an interrupted truncation is completed at the
   next start, and no truncated record ever returns.
3. After a disk error that leaves the state in doubt, the journal can only be read. A full disk is not such an error:
   the append did not happen, and can be repeated once there is space.
4. A new file's name is synced together with its first entries, and in any case before the next file is written. So a
   power failure cannot lose one file and keep a later one.
5. Corrupt data that was rewritten (`rewrite`) counts as synced only after the next sync. But the superblock keeps its
   synced index meanwhile, because those entries may have been acknowledged.
6. A sync first makes the entries durable, and then records the last one's index in the mirror. So the
   loss of a synced entry is never mistaken for an interrupted write. If the entries are small, the mirror gets a copy
   of them instead, and both files are written at the same time (tail_copy.py).
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

import msgspec

from raftpay.core.storage.disk import PAGE_BYTES, Disk, DiskFile
from raftpay.core.storage.disk_space import JournalFileAllocator
from raftpay.core.storage.fsync import SyncGate, SyncJob
from raftpay.core.storage.journal_file import RESET_NAME, JournalFile, erase, first_file, journal_file_name
from raftpay.core.storage.journal_format import (
    FILE_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    JournalFileHeader,
    cluster_hash,
    encode_record,
)
from raftpay.core.storage.journal_recovery import JournalRecovery, recover
from raftpay.core.storage.journal_scrub import ExpectedJournalFile
from raftpay.core.storage.payload_cache import PayloadCache
from raftpay.core.storage.superblock import Superblock
from raftpay.core.storage.tail_copy import RECORDS_BYTES_MAX, TailCopy
from raftpay.errors import DiskFullError, StorageError

__all__ = ["Entry", "Journal", "JournalOptions", "SyncJob"]

MIB = 1 << 20
# With more background deletions than this, the journal waits for the oldest, which has normally long ended.
_DELETIONS_MAX = 8


class Entry(msgspec.Struct, frozen=True, gc=False):
    index: int
    term: int
    payload: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalOptions:
    """Configures the journal's file sizes and memory use."""

    # Journal files start at `first_file_bytes`, and double in size up to `file_bytes`.
    file_bytes: int = 16 * MIB
    first_file_bytes: int = 4 * MIB
    # This many bytes of the newest payloads are kept in memory.
    cache_bytes: int = 8 * MIB
    # The size of a reserve file, whose space lets a node save its vote and a few urgent entries on a full disk.
    reserve_bytes: int = 16 * MIB
    # The largest allowed payload. A payload that is larger than a journal file gets a file of its own.
    payload_bytes_max: int = 16 * MIB
    # A hash of this id is stored in every file, so that another cluster's journal is refused.
    cluster_id: str = ""


class Journal:
    """Stores the entries from `first_index` to `last_index` in journal files. Create it with `Journal.open`."""

    def __init__(self, disk: Disk, options: JournalOptions, superblock: Superblock, files: list[JournalFile]) -> None:
        self._disk = disk
        self._options = options
        self._superblock = superblock
        self._files = files  # The journal files, oldest first. There is at least one.
        self._active = files[-1]  # The journal file to which entries are appended.
        self._allocator = JournalFileAllocator(disk, options.reserve_bytes)
        self._sync_gate = SyncGate()  # Lets one fsync run at a time, and remembers the first that failed.
        self._failure: StorageError | None = None  # Once this is set, the journal refuses all writes (rule 3).
        self._jobs: list[SyncJob] = []  # The fsync jobs that have begun and are not completed yet.
        self._retired: list[DiskFile] = []  # Files that a truncation deleted. They stay open for running fsync jobs.
        self._obsolete: list[DiskFile] = []  # Files that a compaction or reset dropped, and that are yet to be deleted.
        self._deletion_waits: list[Callable[[], None]] = []  # Each waits for the end of one background deletion.
        self._prepare_at_offset = self._active.size // 2  # Preallocate the next journal file once writes get this far.
        self.first_index = files[0].first_index
        self.last_index = self._active.last_index
        self.last_term = self._active.last_term
        self.cut_count = 0  # The number of truncations and resets so far. Nothing else lets an entry be replaced.
        # All entries up to this index are on disk. Truncating, resetting or rewriting lowers it.
        self.synced_index = self.last_index
        # The highest commit index that this node has known, even before a restart.
        self.committed_index = min(superblock.current.committed_index, self.last_index)
        # The highest commit index that is saved durably, and so would survive a power failure.
        self._durable_committed_index = self.committed_index
        self._cache = PayloadCache(self.last_index + 1, options.cache_bytes)
        # The records that were appended since the last sync began. None if the next sync cannot use a copy of them,
        # because they are too large, or are not all that was written.
        self._tail: bytearray | None = bytearray()
        self.recovery = JournalRecovery()  # What `open` found and repaired.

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
            files, recovery = recover(disk, superblock)
            if not files:
                header = JournalFileHeader(
                    cluster=cluster, number=superblock.current.first_file, first_index=1, previous_term=0
                )
                size = min(options.first_file_bytes, options.file_bytes)
                files = [first_file(disk, header, superblock.current.salt, size)]
            superblock.mirror.allocate_copy_areas()
        except StorageError:
            superblock.close()
            raise
        journal = cls(disk, options, superblock, files)
        journal.recovery = recovery
        return journal

    # ---- appending and syncing

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Write the next entry, without syncing it.

        Raises DiskFullError with nothing changed if a new journal file is needed and even the reserve lacks the space.
        Raises StorageError if the payload is too long, which it can be if the leader has a higher limit.
        """
        self._check_writable()
        assert index == self.last_index + 1, (index, self.last_index)
        assert term >= self.last_term, (term, self.last_term)
        if len(payload) > self._options.payload_bytes_max:
            raise StorageError(
                f"log entry {index:,} has {len(payload):,} bytes, more than this node's message_bytes_max allows",
                advice="Nothing is damaged. Under [limits] in the cluster file, set message_bytes_max to the highest "
                "value that any node has had, and start this node again",
            )
        journal_file = self._active
        # Each record says how far the journal was synced, which helps a recovery to tell damage from a torn write. The
        # random salt seeds its crcs, so that no client can craft a payload that passes for a record.
        record = encode_record(self._superblock.current.salt, index, term, self.synced_index, payload)
        start = journal_file.end
        if start + len(record) > journal_file.size:
            journal_file = self._roll_over(index, len(record))
            start = journal_file.end
        try:
            journal_file.file.pwrite(record, start)
        except DiskFullError:
            self._allocator.is_full = True
            self._erase_half_written(journal_file, start, start + len(record))
            raise
        except StorageError as error:
            self._failure = error
            raise
        journal_file.end = start + len(record)
        journal_file.offsets.append(start)
        journal_file.terms.append(term)
        self.last_index = index
        self.last_term = term
        self._cache.add(index, payload)
        if self._tail is not None and len(self._tail) + len(record) <= RECORDS_BYTES_MAX:
            self._tail += record
        else:
            self._tail = None
        if journal_file.end >= self._prepare_at_offset:
            self._prepare_next()

    def begin_sync(self, *, saves_commit: bool = False) -> SyncJob | None:
        """Return a job that fsyncs the unsynced entries, or None if there are none.

        With `saves_commit`, a job is also returned if all entries are synced but the commit index is not durable yet.
        Run the job in any thread, and then call `complete_sync`.
        """
        self._check_writable()
        is_commit_due = saves_commit and self._durable_committed_index < self.committed_index
        if self.synced_index >= self.last_index and not is_commit_due:
            return None
        # Go back to the journal file that has the first unsynced entry.
        position = len(self._files) - 1
        while position > 0 and self._files[position].first_index > self.synced_index + 1:
            position -= 1
        if (copy := self._copy_of_tail()) is not None:
            mirror_write = self._superblock.prepare_copy_write(copy)
        else:
            mirror_write = self._superblock.prepare_mirror_write(**self._fields_synced_to(self.last_index))
        self._tail = bytearray()
        job = SyncJob(self._disk, self._sync_gate, self._files[position:], mirror_write)
        self._jobs.append(job)
        return job

    def _copy_of_tail(self) -> TailCopy | None:
        """Return a copy of the unsynced records, or None if a start could not complete the journal from one."""
        slot = self._superblock.current
        journal_file = self._active
        # All else must be durable already: the record before them, and so the journal file's name and header too.
        follows_synced_record = journal_file.first_index <= self.synced_index == slot.synced_index
        if not self._tail or self._jobs or not follows_synced_record or not self._superblock.accepts_copy:
            return None
        offset = journal_file.offset_of(self.synced_index + 1)
        assert offset + len(self._tail) == journal_file.end, (offset, len(self._tail), journal_file.end)
        return TailCopy(
            sequence=slot.sequence,
            synced_index=self.last_index,
            synced_term=self.last_term,
            committed_index=min(self.committed_index, self.last_index),
            journal_file=journal_file.number,
            offset=offset,
            previous_offset=journal_file.offset_of(self.synced_index),
            previous_term=self.term_at(self.synced_index),
            records=bytes(self._tail),
        )

    def complete_sync(self, job: SyncJob) -> int:
        """Record a finished job and return `synced_index`.

        If the job failed, raise StorageError. The journal then refuses all further writes.
        """
        self._jobs.remove(job)
        if self._retired or self._obsolete:
            self._release_removed_files()
        if not job.is_done and self._failure is None:
            self._failure = self._sync_gate.failure or StorageError("a sync of the journal was given up")
        self._check_writable()
        if job.syncs_folder:
            for journal_file in job.files:
                journal_file.is_name_durable = True
        self.synced_index = max(self.synced_index, job.index)
        # The job has also recorded the synced index in the mirror (rule 6). Repeat that step if a full disk
        # prevented it, or if a vote or a truncation has changed the metadata since the job began.
        if job.is_mirrored and not self._superblock.is_outdated(job.mirror_write):
            self._superblock.complete_mirror_write(job.mirror_write)
        else:
            self._store(self._superblock.store_in_mirror, **self._fields_synced_to(self.ever_synced_index))
        self._durable_committed_index = self._superblock.current.committed_index
        if self.synced_index == self.last_index and self.committed_index > self._durable_committed_index:
            # Entries were committed during this sync, and no other sync is due that would save the commit index.
            self._store(self._superblock.store_unsynced, committed_index=self.committed_index)
        return self.synced_index

    def sync(self) -> int:
        """Sync everything that was written, blocking the caller, and return `synced_index`."""
        job = self.begin_sync()
        if job is None:
            return self.synced_index
        with suppress(StorageError):  # Ignore the error here, because `complete_sync` raises it below.
            job.run()
        return self.complete_sync(job)

    @property
    def ever_synced_index(self) -> int:
        """Return the last entry that may have been acknowledged. A repair lowers `synced_index`, but not this."""
        return max(self.synced_index, self._superblock.current.synced_index)

    def record_commit(self, index: int) -> None:
        """Record that the entries up to `index` are committed. The next sync saves that.

        If no sync is due, the index is written at once but not synced, so that it at least survives a killed process.
        """
        if index > self.committed_index:
            self.committed_index = index
            if self.synced_index == self.last_index:
                self._store(self._superblock.store_unsynced, committed_index=index)

    @property
    def vote_progress(self) -> int:
        """Return the recorded term and vote as one rising number: twice the term, plus 1 after a vote in it."""
        return self._superblock.current.vote_progress

    def record_vote_progress(self, vote_progress: int) -> None:
        """Durably record the node's term and vote, so that an older version of the hard state file is noticed."""
        if vote_progress > self.vote_progress:
            self._store(self._superblock.store_in_mirror, vote_progress=vote_progress)

    def _check_writable(self) -> None:
        if self._failure is not None:
            raise StorageError(f"the journal accepts nothing more after an error: {self._failure}")

    def _store(self, store: Callable[..., None], **changes: int) -> None:
        """Change fields of the superblock by calling `store`, a method of `Superblock`. A failure stops all writes."""
        self._check_writable()
        try:
            store(**changes)
        except StorageError as error:
            self._failure = error
            raise

    def _fields_synced_to(self, index: int) -> dict[str, int]:
        """Return the superblock's fields for a journal that is synced up to `index`."""
        committed_index = min(self.committed_index, index)
        return {"synced_index": index, "synced_term": self.term_at(index), "committed_index": committed_index}

    # ---- disk space and new journal files

    @property
    def is_full(self) -> bool:
        """Return whether the disk lacks space for a normal journal file. Appends then draw on the reserve file."""
        return self._allocator.is_full

    def recheck_space(self) -> None:
        """Refill the reserve file and clear `is_full` if the disk has space again."""
        if self._failure is None:
            self._allocator.recheck_space(journal_file_name(self._active.number + 1), self._next_size())

    def _next_size(self) -> int:
        doubled_bytes = max(self._options.first_file_bytes, 2 * self._active.size)
        return min(doubled_bytes, self._options.file_bytes)

    def _prepare_next(self) -> None:
        """Begin to preallocate the next journal file. In case the disk lacks space, try again a little further on."""
        self._prepare_at_offset += max(1, self._active.size // 16)
        name = journal_file_name(self._active.number + 1)
        # Filling a file with zeros speeds up its later fsyncs, which pays only if there are many small ones.
        is_worth_filling = self._active.has_short_entries
        self._allocator.prepare(name, self._next_size(), is_filled=is_worth_filling)

    def _roll_over(self, index: int, needed_bytes: int) -> JournalFile:
        """Start the next journal file at entry `index`, with room for a record of `needed_bytes`.

        A DiskFullError leaves the journal unchanged.
        """
        header = JournalFileHeader(
            cluster=self._superblock.current.cluster,
            number=self._active.number + 1,
            first_index=index,
            previous_term=self.last_term,
        )
        name = journal_file_name(header.number)
        preparation = None
        if not self._active.is_name_durable:
            self._sync_active_name()
        try:
            file, preparation = self._allocator.take(name, self._next_size(), size_min=FILE_HEADER_BYTES + needed_bytes)
            file.pwrite(header.encode(), 0)
        except DiskFullError:
            if preparation is not None:
                preparation.cancel()
            raise
        except StorageError as error:
            self._failure = error
            raise
        journal_file = JournalFile(
            file, header, self._superblock.current.salt, is_name_durable=preparation.is_name_durable()
        )
        self._files.append(journal_file)
        self._active = journal_file
        self._prepare_at_offset = journal_file.size // 2
        return journal_file

    def _sync_active_name(self) -> None:
        """Make the active journal file's name durable. Any failure is final, even one for a full disk."""
        try:
            self._disk.fsync_folder("journal")
            self._failure = self._sync_gate.failure  # This fsync proves nothing if an earlier one has failed.
        except StorageError as error:
            self._failure = error
        self._check_writable()
        self._active.is_name_durable = True

    def _erase_half_written(self, journal_file: JournalFile, start: int, stop: int) -> None:
        """Zero what a failed append may have left (rule 2). If that fails too, the journal refuses all later writes."""
        self._tail = None
        try:
            erase(journal_file.file, start, stop)
        except StorageError as error:
            self._failure = error

    # ---- reading

    def term_at(self, index: int) -> int:
        """Return an entry's term. This also works for `first_index - 1`, and gives 0 before entry 1."""
        active = self._active
        if index >= active.first_index:
            return active.terms[index - active.first_index]
        if index == self.first_index - 1:
            return self._files[0].previous_term
        journal_file = self._file_of(index)
        return journal_file.terms[index - journal_file.first_index]

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`. Raises DamagedFileError if it must be read from disk and is corrupt."""
        payload = self._cache.get(index)
        if payload is None:
            payload = self._file_of(index).read(index, index)[0]
        return Entry(index=index, term=self.term_at(index), payload=payload)

    def entries(self, first: int, last: int, *, bytes_max: int) -> list[Entry]:
        """Return the entries from `first` to `last` that fit in `bytes_max`, but at least one.

        Raises DamagedFileError if an entry is corrupt on disk.
        """
        assert self.first_index <= first <= last <= self.last_index, (self.first_index, first, last, self.last_index)
        if first == last and (payload := self._cache.get(first)) is not None:
            return [Entry(index=first, term=self.term_at(first), payload=payload)]
        entries: list[Entry] = []
        left_bytes = bytes_max
        # Read in runs. Each run lies within one journal file, and is either all in the cache or all on disk.
        run_first = first
        while run_first <= last:
            journal_file = self._file_of(run_first)
            is_cached = run_first >= self._cache.first
            run_last = min(last, journal_file.last_index)
            if not is_cached:
                run_last = min(run_last, self._cache.first - 1)
            run_last = journal_file.last_fitting(run_first, run_last, left_bytes)
            if run_last < run_first:  # Not even one more entry fits.
                if entries:
                    break
                run_last = run_first
            left_bytes -= journal_file.offset_of(run_last + 1) - journal_file.offset_of(run_first)
            payloads = (
                self._cache.get_range(run_first, run_last) if is_cached else journal_file.read(run_first, run_last)
            )
            indexes = range(run_first, run_last + 1)
            terms = journal_file.terms[run_first - journal_file.first_index : run_last + 1 - journal_file.first_index]
            entries.extend(map(Entry, indexes, terms, payloads, strict=True))
            run_first = run_last + 1
        return entries

    def indexes_starting_with(self, byte: int) -> list[int]:
        """Return the indexes of the entries whose payload starts with this byte. It costs one read per entry."""
        indexes: list[int] = []
        for journal_file in self._files:
            for index, offset in enumerate(journal_file.offsets, start=journal_file.first_index):
                payload_offset = offset + RECORD_HEADER_BYTES
                has_payload = payload_offset < journal_file.offset_of(index + 1)
                if has_payload and journal_file.file.pread(1, payload_offset)[0] == byte:
                    indexes.append(index)
        return indexes

    def bytes_after(self, index: int) -> int:
        """Return how many bytes the entries after `index` take on disk."""
        total = 0
        for journal_file in reversed(self._files):
            if journal_file.first_index <= index + 1:
                return total + journal_file.end - journal_file.offset_of(index + 1)
            total += journal_file.end - FILE_HEADER_BYTES
        return total

    def index_before(self, tail_bytes: int) -> int:
        """Return the highest index that is followed by at least `tail_bytes` of entries, or `first_index - 1`."""
        if tail_bytes <= 0:
            return self.last_index
        left_bytes = tail_bytes
        for journal_file in reversed(self._files):
            size_bytes = journal_file.end - FILE_HEADER_BYTES
            if size_bytes >= left_bytes:
                # The tail begins within the record at this position of the journal file.
                position = bisect_right(journal_file.offsets, journal_file.end - left_bytes) - 1
                return journal_file.first_index + position - 1
            left_bytes -= size_bytes
        return self.first_index - 1

    def _file_of(self, index: int) -> JournalFile:
        assert self.first_index <= index <= self.last_index, (self.first_index, index, self.last_index)
        if index >= self._active.first_index:
            return self._active
        next_position = bisect_right(self._files, index, key=lambda journal_file: journal_file.first_index)
        return self._files[next_position - 1]

    # ---- removing entries

    def truncate_from(self, index: int) -> None:
        """Durably remove entry `index` and all later entries. This waits for a running sync."""
        self._check_writable()
        assert self.first_index <= index <= self.last_index + 1, (self.first_index, index, self.last_index)
        if index == self.last_index + 1:
            return
        journal_file = self._file_of(index)
        with self._sync_gate.lock:
            try:
                self._truncate(journal_file, index)
            except StorageError as error:
                self._failure = error
                raise
        self._cache.drop_from(index, self.last_index)
        self._tail = None
        self._active = journal_file
        self._prepare_at_offset = journal_file.size // 2
        journal_file.forget_from(index)
        self.cut_count += 1
        self.last_index = journal_file.last_index
        self.last_term = journal_file.last_term
        self.synced_index = min(self.synced_index, self.last_index)
        for job in self._jobs:
            job.index = min(job.index, self.last_index)
        self._release_removed_files()

    def _truncate(self, journal_file: JournalFile, index: int) -> None:
        """Erase the entries from `index` on, after recording that in the superblock so that a restart can finish.

        The folder is synced first, so that the superblock never names a journal file that a power failure could lose.
        """
        if any(not other.is_name_durable for other in self._files):
            self._disk.fsync_folder("journal")
        start = journal_file.offset_of(index)
        stop = journal_file.end
        synced_fields = self._fields_synced_to(min(self.ever_synced_index, index - 1))
        self._superblock.store_durably(truncate_file=journal_file.number, truncate_offset=start, **synced_fields)
        self._allocator.cancel()
        kept_count = self._files.index(journal_file) + 1
        removed = self._files[kept_count:]
        self._files = self._files[:kept_count]
        self._remove(removed)
        self._disk.fsync_folder("journal")
        for other in self._files:
            other.is_name_durable = True
        erase(journal_file.file, start, stop)
        journal_file.file.fdatasync()
        self._superblock.store_durably(truncate_file=0, truncate_offset=0)  # 0 means that no truncation is pending.

    def _remove(self, files: list[JournalFile]) -> None:
        for journal_file in files:
            self._disk.remove(journal_file.file.name)
            self._retired.append(journal_file.file)

    def compact_to(self, index: int) -> None:
        """Delete the journal files whose entries are all at or below `index`, but keep the last synced entry's file.

        The superblock records the deletion. The files are removed in another thread, or at the next opening.
        """
        self._check_writable()
        # Keep the journal file with the last synced entry. Otherwise a power failure could leave no file at all.
        last_removable_index = min(index, self.synced_index - 1)
        removed_count = 0
        while self._files[removed_count].last_index <= last_removable_index:
            removed_count += 1
        if removed_count == 0:
            return
        removed = self._files[:removed_count]
        self._files = self._files[removed_count:]
        self.first_index = self._files[0].first_index
        self._store(self._superblock.store_durably, first_file=self._files[0].number)
        self._obsolete.extend(journal_file.file for journal_file in removed)
        self._cache.drop_before(self.first_index)
        self._release_removed_files()

    def reset(self, index: int, term: int) -> None:
        """Durably discard all entries, and continue the log after the given index and term.

        The snapshot that replaces the entries must be durable already. A DiskFullError leaves the entries unchanged.
        """
        self._check_writable()
        # Skip the number of the preallocated file that is cancelled, as a power failure may bring that file back.
        header = JournalFileHeader(
            cluster=self._superblock.current.cluster,
            number=self._active.number + 2,
            first_index=index + 1,
            previous_term=term,
        )
        with self._sync_gate.lock:
            try:
                self._allocator.cancel()
                self._create_reset_file(header)
                self._switch_to_reset_file(header)
            except DiskFullError:
                has_begun_switch = self._superblock.current.first_file == header.number
                if has_begun_switch:
                    self._failure = StorageError("the disk was full in the middle of a reset")
                raise
            except StorageError as error:
                self._failure = error
                raise
        self._prepare_at_offset = self._active.size // 2
        self.first_index = index + 1
        self.last_index = index
        self.last_term = term
        self.synced_index = index
        self._cache = PayloadCache(index + 1, self._options.cache_bytes)
        self._tail = None
        self.cut_count += 1
        for job in self._jobs:
            job.index = min(job.index, index)
        self._release_removed_files()

    def _create_reset_file(self, header: JournalFileHeader) -> None:
        """Durably create the empty journal file that will replace the whole journal, under a temporary name."""
        if self._disk.exists(RESET_NAME):
            self._disk.remove(RESET_NAME)
        file = self._disk.create(RESET_NAME)
        try:
            file.preallocate(min(self._options.first_file_bytes, self._options.file_bytes))
            file.pwrite(header.encode(), 0)
            file.fdatasync()
            self._disk.fsync_folder("journal")
        except DiskFullError:
            self._disk.remove(RESET_NAME)
            raise
        finally:
            file.close()

    def _switch_to_reset_file(self, header: JournalFileHeader) -> None:
        """Record the new journal file in the superblock, and then give it its final name.

        After a crash between those two actions, the next start does the rename.
        """
        self._superblock.store_durably(
            first_file=header.number, synced_index=header.first_index - 1, synced_term=header.previous_term
        )
        name = journal_file_name(header.number)
        self._disk.rename(RESET_NAME, name)
        self._disk.fsync_folder("journal")
        self._obsolete.extend(journal_file.file for journal_file in self._files)
        self._active = JournalFile(self._disk.open(name), header, self._superblock.current.salt, is_name_durable=True)
        self._files = [self._active]

    def _release_removed_files(self) -> None:
        """Close the `_retired` files, and have the `_obsolete` ones deleted in the background.

        This does nothing while an fsync job is running, because the job may still use their descriptors.
        """
        if self._jobs:
            return
        for file in self._retired:
            file.close()
        self._retired.clear()
        if self._obsolete:
            self._deletion_waits.append(self._disk.discard(self._obsolete))
            self._obsolete = []
            if len(self._deletion_waits) > _DELETIONS_MAX:
                wait_for_oldest = self._deletion_waits.pop(0)
                wait_for_oldest()

    # ---- scrubbing and repair

    @property
    def file_numbers(self) -> list[int]:
        return [journal_file.number for journal_file in self._files]

    @property
    def files(self) -> Sequence[JournalFile]:
        return self._files

    @property
    def superblock_file(self) -> DiskFile:
        return self._superblock.file

    @property
    def mirror_file(self) -> DiskFile:
        return self._superblock.mirror.file

    def expected_file(self, number: int) -> ExpectedJournalFile | None:
        """Return what a file must contain on disk, so that another thread can check it. None means it is gone."""
        journal_file = next((journal_file for journal_file in self._files if journal_file.number == number), None)
        if journal_file is None:
            return None
        last_synced_index = min(journal_file.last_index, self.synced_index)
        synced_count = max(0, last_synced_index + 1 - journal_file.first_index)
        return ExpectedJournalFile(
            name=journal_file.file.name,
            header=self._header_of(journal_file),
            salt=self._superblock.current.salt,
            offsets=journal_file.offsets[:synced_count],
            terms=journal_file.terms[:synced_count],
            end=journal_file.offset_of(journal_file.first_index + synced_count),
            is_finished=journal_file is not self._active and journal_file.last_index <= self.synced_index,
        )

    def _header_of(self, journal_file: JournalFile) -> JournalFileHeader:
        return JournalFileHeader(
            cluster=self._superblock.current.cluster,
            number=journal_file.number,
            first_index=journal_file.first_index,
            previous_term=journal_file.previous_term,
        )

    def payload_in_memory(self, index: int) -> bytes | None:
        """Return the entry's payload if it is cached, and None otherwise."""
        return self._cache.get(index)

    def length_of(self, index: int) -> int:
        """Return the size of the entry's record on disk, in bytes."""
        journal_file = self._file_of(index)
        return journal_file.offset_of(index + 1) - journal_file.offset_of(index)

    def rewrite(self, first: int, payloads: Sequence[bytes]) -> None:
        """Repair entries of one journal file by rewriting them in place. They count as unsynced afterwards.

        Each payload must have its old length. An unreadable page can only be rewritten whole. So the write also covers
        the file header before a file's first entry, and the rest of the page after its last entry.
        """
        self._check_writable()
        journal_file = self._file_of(first)
        last = first + len(payloads) - 1
        assert first <= last <= journal_file.last_index, (first, last, journal_file.last_index)
        start = journal_file.offset_of(first)
        stop = journal_file.offset_of(last + 1)
        # Each record names an earlier index that was synced. The rewritten entries do not count as synced (rule 5).
        durable_index = min(first - 1, self.synced_index)
        data = b"".join(
            encode_record(self._superblock.current.salt, index, self.term_at(index), durable_index, payload)
            for index, payload in enumerate(payloads, first)
        )
        assert len(data) == stop - start, (first, last, len(data), stop - start)
        if first == journal_file.first_index:
            start = 0
            data = self._header_of(journal_file).encode() + data
        if last == journal_file.last_index:
            rest_of_page_bytes = -stop % PAGE_BYTES
            data += bytes(min(rest_of_page_bytes, journal_file.size - stop))
        self._write_again(journal_file, data, start, index=first)

    def rewrite_header(self, number: int) -> None:
        """Repair a journal file's header by rewriting it. The file counts as unsynced afterwards."""
        self._check_writable()
        journal_file = next(journal_file for journal_file in self._files if journal_file.number == number)
        # A sync covers all files from that of the first unsynced entry on. So mark this file's first entry as
        # unsynced, or the entry before the journal file if it is empty.
        index = min(journal_file.first_index, journal_file.last_index)
        self._write_again(journal_file, self._header_of(journal_file).encode(), 0, index=index)

    def erase_unused_end(self, number: int, start: int, stop: int) -> None:
        """Repair the unused end of a finished journal file by zeroing the bytes from `start` to `stop`."""
        self._check_writable()
        journal_file = next(journal_file for journal_file in self._files if journal_file.number == number)
        assert journal_file is not self._active, number
        assert start >= journal_file.end, (number, start, journal_file.end)
        zeros = bytes(min(stop, journal_file.size) - start)
        self._write_again(journal_file, zeros, start, index=journal_file.last_index)

    def _write_again(self, journal_file: JournalFile, data: bytes, start: int, *, index: int) -> None:
        """Overwrite part of a journal file, and mark the entries from `index` on as unsynced."""
        self._tail = None
        try:
            journal_file.file.pwrite(data, start)
        except StorageError as error:
            self._failure = error
            raise
        compacted_index = self.first_index - 1
        last_untouched_index = max(index - 1, compacted_index)
        self.synced_index = min(self.synced_index, last_untouched_index)
        for job in self._jobs:
            job.index = min(job.index, self.synced_index)

    # ---- closing

    def close(self) -> None:
        """Close the files without syncing entries. This waits for a running sync, and a job not yet started fails."""
        self._allocator.cancel()
        with self._sync_gate.lock:
            self._jobs.clear()
            if self._superblock.mirror.has_copied and self._sync_gate.failure is None:
                # Record the synced index in a slot too, so that a lost entry is noticed even if its copy is lost.
                with suppress(StorageError):
                    self._store(self._superblock.store_in_mirror)
            self._release_removed_files()
            for journal_file in self._files:
                journal_file.file.close()
            self._superblock.close()
        for wait in self._deletion_waits:
            wait()
        self._failure = self._failure or StorageError("it was closed")
