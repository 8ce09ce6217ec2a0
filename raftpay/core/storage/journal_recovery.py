"""Recovers a journal when it is opened: erases a torn tail, and completes interrupted operations.

The *fault* is the first entry that is missing or wrong. The *superblock* is the journal's file of metadata, and its
*mirror* is a copy outside the journal's folder.

1. The scan says what is in the fault's place, and how far the journal was synced. Even a valid header after the fault
   counts as evidence of that. journal_damage.py then decides between a torn tail and corruption.
2. A torn tail is erased durably, with everything after it. In a corrupt journal, no entry is changed.
3. Entries that are kept, but not known to be synced, are rewritten and synced. After a failed fsync in the previous
   process, they may exist only in the page cache. The superblock is rewritten first for a similar reason: a killed
   process may not have synced it, and a power failure could then revive a truncation that was completed long ago.
4. The superblock also has the term of its last synced entry. If the journal has another term there, it is an older
   version, from before a truncation.
5. The mirror may hold a copy of the last sync's records, which were written to both files at once (tail_copy.py). They
   count as synced, so before anything else, what a power failure has torn of them is completed from the copy.

A torn tail has no acknowledged entry. An entry is acknowledged only after a sync has durably recorded in the mirror
that the journal reaches that far (journal.py). `superblock.current` includes what the mirror says, so rule 1 sees it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from raftpay.core.storage.advice import REBUILD_ADVICE
from raftpay.core.storage.disk import Disk, DiskFile
from raftpay.core.storage.journal_damage import Damage, damage_of_record, is_torn_tail
from raftpay.core.storage.journal_file import RESET_NAME, JournalFile, erase, journal_file_name, journal_file_number
from raftpay.core.storage.journal_format import (
    FILE_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    JournalFileHeader,
    decode_file_header,
    decode_header,
    find_headers,
    padded,
    scan_records,
)
from raftpay.core.storage.superblock import SUPERBLOCK_NAME, Superblock
from raftpay.core.storage.tail_copy import complete_tail
from raftpay.errors import CorruptionError, StorageError

_ZEROS = bytes(1 << 20)


@dataclass(slots=True)
class JournalRecovery:
    """Reports what opening the journal found and repaired, for the log and the operator."""

    files: int = 0
    entries: int = 0
    bytes_scanned: int = 0
    torn_file: str = ""  # The journal file that had a torn tail, or "" if none had.
    torn_index: int = 0  # The first entry that was removed with the torn tail.
    torn_offset: int = 0
    finished_truncation: bool = False  # True if a truncation that a crash interrupted was completed.
    completed_index: int = 0  # The last of the entries that were completed from the mirror's copy, or 0 if none was.
    removed_files: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        parts = [f"{self.entries} entries in {self.files} journal files, {self.bytes_scanned} bytes checked"]
        if self.torn_file:
            parts.append(
                f"removed a torn tail from entry {self.torn_index} on ({self.torn_file}, byte {self.torn_offset})"
            )
        if self.completed_index:
            parts.append(f"completed the entries up to {self.completed_index} from their copy")
        if self.finished_truncation:
            parts.append("completed a truncation interrupted by a crash")
        if self.removed_files:
            parts.append(f"removed {', '.join(self.removed_files)}")
        return "; ".join(parts)


def recover(disk: Disk, superblock: Superblock) -> tuple[list[JournalFile], JournalRecovery]:
    """Recover the journal. Return its files in order, with all entries durable, and a report of the repairs.

    A new journal has none. Raises CorruptionError, FormatVersionError, DataDirectoryError (another cluster's file) or
    StorageError. After such an error, only the superblock and any interrupted sync, truncation or compaction have been
    touched.
    """
    scan = _Scan(disk, superblock)
    try:
        scan.finish_sync()
        superblock.store_durably()
        # A killed process may have removed journal files without syncing the folder. They must not return.
        disk.fsync_folder("journal")
        # That process may also have created the mirror without syncing the mirror's name.
        disk.fsync_folder("")
        scan.finish_reset()
        scan.finish_compaction()
        scan.finish_truncation()
        scan.read_all()
        scan.check_not_corrupt()
        scan.erase_torn_tail()
        scan.write_again()
    except StorageError:
        scan.close()
        raise
    scan.close(scan.files)
    scan.recovery.files = len(scan.files)
    scan.recovery.entries = sum(len(journal_file.offsets) for journal_file in scan.files)
    return scan.files, scan.recovery


@dataclass(frozen=True, slots=True)
class _Fault:
    """Describes the first place at which the journal is missing or wrong."""

    name: str  # The journal file.
    offset: int  # The byte in that file, or 0 if the file or its header is at fault.
    index: int  # The entry that should be there.
    damage: Damage
    reason: str


class _Scan:
    """The state of one journal recovery: the valid files so far, the first fault, and how far the log was synced."""

    def __init__(self, disk: Disk, superblock: Superblock) -> None:
        self.disk = disk
        self.superblock = superblock
        self.recovery = JournalRecovery()
        self.opened: list[DiskFile] = []  # All journal files that were opened, including those that are not kept.
        self.files: list[JournalFile] = []
        # The last entry that is known to have been synced. The records that are read may raise it.
        self.durable_index = superblock.current.synced_index
        self.fault: _Fault | None = None
        # Describes an entry that was found in the wrong place, which proves a misdirected write.
        self.misplaced: str | None = None

    @property
    def next_index(self) -> int:
        return self.files[-1].last_index + 1 if self.files else 1

    def file_numbers(self) -> list[int]:
        numbers = (journal_file_number(name) for name in self.disk.list("journal"))
        return sorted(number for number in numbers if number is not None)

    def finish_sync(self) -> None:
        """Make the records durable of which the mirror has a copy (rule 5)."""
        copy = self.superblock.initial_copy
        if copy is not None and complete_tail(self.disk, copy, self.superblock.current.salt):
            self.recovery.completed_index = copy.synced_index

    def finish_reset(self) -> None:
        """Finish an interrupted `Journal.reset` if the superblock names its new file, or else delete that file."""
        if not self.disk.exists(RESET_NAME):
            return
        file = self.disk.open(RESET_NAME)
        try:
            header = decode_file_header(file.pread(FILE_HEADER_BYTES, 0), RESET_NAME, self.superblock.current.cluster)
        finally:
            file.close()
        if header is not None and header.number == self.superblock.current.first_file:
            self.disk.rename(RESET_NAME, journal_file_name(header.number))
        else:
            self.disk.remove(RESET_NAME)
        self.disk.fsync_folder("journal")

    def finish_compaction(self) -> None:
        """Remove the journal files that the superblock records as compacted away."""
        self.remove([number for number in self.file_numbers() if number < self.superblock.current.first_file])

    def finish_truncation(self) -> None:
        """Repeat a truncation that the superblock records as incomplete."""
        is_truncating = self.superblock.current.truncate_file != 0
        if is_truncating:
            self.erase_truncated()
            self.recovery.finished_truncation = True

    def erase_truncated(self) -> None:
        """Durably erase the data that the superblock records as truncated, and then clear that record."""
        number = self.superblock.current.truncate_file
        offset = self.superblock.current.truncate_offset
        if number not in self.file_numbers():
            raise CorruptionError(
                f"{journal_file_name(number)} is missing; {SUPERBLOCK_NAME} was cutting it", advice=REBUILD_ADVICE
            )
        self.remove([later for later in self.file_numbers() if later > number])
        file = self.disk.open(journal_file_name(number))
        erase(file, offset, file.size())
        file.fdatasync()
        file.close()
        self.superblock.store_durably(truncate_file=0, truncate_offset=0)

    def remove(self, numbers: list[int]) -> None:
        for number in numbers:
            self.disk.remove(journal_file_name(number))
            self.recovery.removed_files.append(journal_file_name(number))
        if numbers:
            self.disk.fsync_folder("journal")

    def read_all(self) -> None:
        """Read the journal files in order. After the first fault, only look for evidence of what was synced."""
        numbers = self.file_numbers()
        expected = self.superblock.current.first_file
        for number in numbers:
            if self.fault is None and number != expected:
                self.record_fault(journal_file_name(expected), 0, Damage.LAST_FILE_MISSING, "the file is missing")
            expected = number + 1
            file = self.disk.open(journal_file_name(number))
            self.opened.append(file)
            data = file.pread(file.size(), 0)
            self.recovery.bytes_scanned += len(data)
            if self.fault is not None and self.fault.damage is Damage.LAST_FILE_MISSING and not _is_zero(data, 0):
                self.fault = replace(self.fault, damage=Damage.EARLIER_FILE_MISSING)
            is_kept = self.fault is None and self.read_file(file, number, data, is_newest=number == numbers[-1])
            if not is_kept:
                self.scan_later_headers(file.name, data, 0)
        if self.fault is None and self.durable_index >= self.next_index:
            self.record_fault(journal_file_name(expected), 0, Damage.NOTHING, "the journal ends before it")

    def read_file(self, file: DiskFile, number: int, data: bytes, *, is_newest: bool) -> bool:
        """Add a file and its valid records to `self.files`. Return False if none of the file is usable."""
        slot = self.superblock.current
        header = decode_file_header(data[:FILE_HEADER_BYTES], file.name, slot.cluster)
        if header is None:
            is_only_preallocated = is_newest and _is_zero(data, 0)
            if not is_only_preallocated:
                self.record_fault(file.name, 0, Damage.UNWRITTEN_FILE, "the header was never written")
            return False
        if header.number != number:
            self.record_fault(file.name, 0, Damage.WRONG_FILE, f"it is journal file {header.number} under another name")
            return False
        if self.files and not self.try_continue_with(header):
            return False
        journal_file = JournalFile(file, header, slot.salt, is_name_durable=True)
        run = scan_records(data, slot.salt, header.first_index, header.previous_term)
        journal_file.offsets.extend(run.offsets)
        journal_file.terms.extend(run.terms)
        journal_file.end = run.end
        self.files.append(journal_file)
        self.durable_index = max(self.durable_index, run.durable_index)
        if not _is_zero(data, run.end):
            self.record_fault(file.name, run.end, *self.diagnose(data, journal_file))
            self.scan_later_headers(file.name, data, run.end)
        return True

    def try_continue_with(self, header: JournalFileHeader) -> bool:
        """Return whether a journal file starts where the previous one ends. If not, record a fault at that end."""
        previous = self.files[-1]
        if header.first_index == self.next_index and header.previous_term == previous.last_term:
            return True
        reason = (
            f"{journal_file_name(header.number)} goes on at entry {header.first_index} "
            f"after term {header.previous_term}, not after {previous.last_term}"
        )
        damage = Damage.FILE_ENDS_EARLY if header.first_index > self.next_index else Damage.WRONG_FILE
        self.record_fault(previous.file.name, previous.end, damage, reason)
        return False

    def diagnose(self, data: bytes, journal_file: JournalFile) -> tuple[Damage, str]:
        """Return what follows a journal file's last valid record, and the words for it."""
        start = journal_file.end
        header = decode_header(data, start, self.superblock.current.salt)
        if header is None:
            header_end = min(start + RECORD_HEADER_BYTES, len(data))
            return damage_of_record(data, start, header_end), "the record's header is wrong"
        stop = start + RECORD_HEADER_BYTES + header.length
        if header.index != journal_file.last_index + 1 or header.term < journal_file.last_term or stop > len(data):
            other = f"entry {header.index} of term {header.term} ({header.length} bytes)"
            return Damage.MISPLACED_RECORD, f"{other} lies in its place"
        return damage_of_record(data, start, padded(stop)), "the crc of the record is wrong"

    def record_fault(self, name: str, offset: int, damage: Damage, reason: str) -> None:
        self.fault = _Fault(name=name, offset=offset, index=self.next_index, damage=damage, reason=reason)

    def scan_later_headers(self, name: str, data: bytes, start: int) -> None:
        """Scan the record headers after a fault, to learn how far the journal was synced and find misplaced entries."""
        for position, header in find_headers(data, start, self.superblock.current.salt):
            self.durable_index = max(self.durable_index, header.durable_index)
            fault = self.fault
            if fault is None or header.index > fault.index:
                continue
            # This entry is misplaced unless it sits at the fault itself. If the fault is an unwritten file header
            # (offset 0), the entry belongs right after that header.
            expected_position = fault.offset or FILE_HEADER_BYTES
            if name != fault.name or position != expected_position:
                self.misplaced = f"entry {header.index} is in {name} at byte {position}, where it does not belong"

    def check_not_corrupt(self) -> None:
        """Raise CorruptionError if the scan found a fault, unless that is a torn tail."""
        self.check_synced_term()
        fault = self.fault
        if fault is None:
            return
        damage = fault.damage if self.misplaced is None else Damage.MISPLACED_RECORD
        if is_torn_tail(damage, index=fault.index, synced_index=self.durable_index):
            return
        reason = fault.reason if self.misplaced is None else f"{fault.reason}; {self.misplaced}"
        raise CorruptionError(
            f"{fault.name}: entry {fault.index} at byte {fault.offset}: {reason}; "
            f"entries up to {self.durable_index} were synced",
            advice=REBUILD_ADVICE,
        )

    def check_synced_term(self) -> None:
        """Raise CorruptionError if the last synced entry has another term than the superblock records (rule 4)."""
        slot = self.superblock.current
        is_term_recorded = slot.synced_term != 0  # An old slot lacks it.
        for journal_file in self.files:
            if is_term_recorded and journal_file.first_index <= slot.synced_index <= journal_file.last_index:
                term = journal_file.terms[slot.synced_index - journal_file.first_index]
                if term != slot.synced_term:
                    raise CorruptionError(
                        f"{journal_file.file.name} is an older version: entry {slot.synced_index} has term {term}, "
                        f"and was synced with term {slot.synced_term}",
                        advice=REBUILD_ADVICE,
                    )

    def erase_torn_tail(self) -> None:
        """Erase the torn tail and everything after it, and remove preallocated journal files that were never used."""
        last_kept_number = self.files[-1].number if self.files else 0
        # The newest goes first, and durably, so that an interruption leaves no file missing before a written one.
        for number in reversed(self.file_numbers()):
            if number > last_kept_number:
                self.remove([number])
        if self.fault is None:
            return
        self.recovery.torn_file = self.fault.name
        self.recovery.torn_index = self.fault.index
        self.recovery.torn_offset = self.fault.offset
        if self.files:
            last = self.files[-1]
            # Record the truncation first, because a half-erased record would look corrupt after another power failure.
            self.disk.fsync_folder("journal")
            self.superblock.store_durably(truncate_file=last.number, truncate_offset=last.end)
            self.erase_truncated()

    def write_again(self) -> None:
        """Rewrite and fsync the entries not known to be synced, because they may exist only in the page cache."""
        for journal_file in self.files:
            if journal_file.last_index > self.durable_index:
                has_synced_entries = journal_file.first_index <= self.durable_index
                start = journal_file.offset_of(self.durable_index + 1) if has_synced_entries else 0
                journal_file.file.pwrite(journal_file.file.pread(journal_file.end - start, start), start)
            # Sync every file, even an unchanged one, because the last process may have died during a repair of it.
            journal_file.file.fdatasync()
        self.disk.fsync_folder("journal")
        last_index = self.next_index - 1
        if last_index > self.superblock.current.synced_index:
            self.superblock.store_durably(synced_index=last_index, synced_term=self.files[-1].last_term)

    def close(self, kept: Sequence[JournalFile] = ()) -> None:
        """Close all files that the scan has opened, except those of the `kept` journal files."""
        kept_files = [journal_file.file for journal_file in kept]
        for file in self.opened:
            if file not in kept_files:
                file.close()


def _is_zero(data: bytes, start: int) -> bool:
    """Return whether all bytes from `start` on are zero, without copying them."""
    for offset in range(start, len(data), len(_ZEROS)):
        zeros = _ZEROS[: len(data) - offset]
        if not data.startswith(zeros, offset):
            return False
    return True
