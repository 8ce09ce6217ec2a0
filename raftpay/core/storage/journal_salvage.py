"""Reads what is left of a damaged journal, says which entries it lacks, and writes it anew once peers have given them.

replica/start_repair.py uses this when a node cannot start. It asks for the `gaps`, passes the peers' entries to `fill`,
and finally calls `write`. The *superblock* is the journal's file of metadata.

The new journal must have every entry that this node may have acknowledged. Otherwise its vote could elect a leader that
lacks such an entry. So only a torn tail is dropped from the log's end, and journal_damage.py decides what is one.

An index and a term identify an entry on every node (Raft paper 5.3). A damaged entry may have lost its term too. Say
entry 5 is lost, entry 4 has term 2, and entry 6 has term 3. Then entry 5 may have either term. It is taken only from a
peer that has entry 6 of term 3, because that peer has the same log up to there. Entry 6 is called a *witness*.

If the journal ends in damaged bytes, it is unknown how many entries they held. The size of each fetched entry accounts
for some of those bytes, and entries are fetched until all are accounted for.

A journal cannot be salvaged if:
- its records are out of order, as after a misdirected write; or
- one of its files is an older version, with entries that a truncation had removed; or
- it has lost both its superblock and the superblock's mirror.
"""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from math import ceil
from typing import Final, NamedTuple

from raftpay.core.storage.atomic_files import read_whole, run_steps, temporary_name, write_temporary
from raftpay.core.storage.disk import SECTOR_BYTES, Disk
from raftpay.core.storage.journal import Entry
from raftpay.core.storage.journal_damage import Damage, damage_of_record, is_torn_tail
from raftpay.core.storage.journal_file import RESET_NAME, journal_file_name, journal_file_number
from raftpay.core.storage.journal_format import (
    FILE_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    JournalFileHeader,
    decode_file_header,
    decode_header,
    decode_payload,
    encode_record,
    find_headers,
    padded,
    unchecked_length,
)
from raftpay.core.storage.superblock import Superblock
from raftpay.errors import CorruptionError, UnreadableError

# An unreadable sector reads as this. Zeros would pass for a write that never happened.
_UNREADABLE: Final = b"\xff" * SECTOR_BYTES


class EntryId(NamedTuple):
    log_index: int
    term: int


@dataclass(frozen=True, slots=True)
class Gap:
    """An entry that is lacking. A peer's entry will do if it has one of `terms`, and the peer has all `witnesses`."""

    index: int
    terms: range
    witnesses: tuple[EntryId, ...] = ()
    # This many entries right after this one are lacking too, and the same terms and witnesses hold for them.
    following_count: int = 0


class _Span(NamedTuple):
    """Where a record is: the number of its journal file, and its offsets there."""

    number: int
    start: int
    stop: int


@dataclass(slots=True)
class _Record:
    term: int
    # None if the payload is damaged.
    payload: bytes | None
    # None for a fetched entry whose place in the old journal is unknown.
    span: _Span | None


class SalvagedJournal:
    """The records of a journal that have an intact header, in memory. Create it after `Journal.open` was tried.

    It has the methods of `Journal` that are needed to find the members, and to serve entries to peers.
    If the journal cannot be salvaged, `is_usable` is False and there are no records.
    """

    first_index = 1

    def __init__(self, disk: Disk, cluster: int) -> None:
        self._disk = disk
        self._cluster = cluster
        self._records: dict[int, _Record] = {}  # By log index.
        self._files: dict[int, bytes] = {}  # The content of each journal file, by its number.
        # The number of each journal file with an intact header, by its first index.
        self._file_starts: dict[int, int] = {}
        # The term of the entry just before each of these journal files, by that entry's index.
        self._terms_before_files: dict[int, int] = {}
        self._salt = 0
        # The last entry that is known to have been synced, according to the superblock or to any record's header.
        self._synced_index = 0
        # The superblock's copy of the node's term and vote: twice the term, plus 1 after a vote in that term. This
        # number only rises, so a start can use it to notice that the file with the term and vote is outdated.
        self.vote_progress = 0
        self.committed_index = 0
        # The last synced entry according to the superblock alone. In an old slot its term is 0.
        self.last_synced = EntryId(log_index=0, term=0)
        # The number of entries that have come from peers.
        self.filled_count = 0
        # The last entry with an intact header. If there is none, it is the entry before the last journal file.
        self.last_surviving = EntryId(log_index=0, term=0)
        try:
            self._read()
            self.is_usable = True
        except CorruptionError:
            self._records.clear()
            self.is_usable = False
        # The entries whose headers have survived on this disk, as opposed to those that peers will give.
        self._surviving_indexes = sorted(self._records)
        last_surviving_index = max(self._surviving_indexes, default=self._synced_index)
        self.last_index = max(self._synced_index, last_surviving_index)
        self._index_max = self._highest_possible_index(last_surviving_index)

    def _highest_possible_index(self, last_surviving_index: int) -> int:
        """Return the highest index that the journal can have had, whatever its damaged end was."""
        newest_file_start = max(self._file_starts, default=1)
        certainly_written_index = max(last_surviving_index, newest_file_start - 1)
        damaged_count_max = sum(_records_max(tail) for tail in self._unexplained_tails())
        return max(self._synced_index, certainly_written_index + damaged_count_max)

    def _open_superblock(self) -> Superblock:
        if (superblock := Superblock.open(self._disk, self._cluster)) is None:
            raise CorruptionError("the superblock is lost")
        return superblock

    def _read(self) -> None:
        """Load the superblock and all journal files. Raises CorruptionError if the journal cannot be salvaged."""
        with closing(self._open_superblock()) as superblock:
            slot = superblock.current
        self._salt = slot.salt
        self._synced_index = slot.synced_index
        self.vote_progress = slot.vote_progress
        self.committed_index = slot.committed_index
        self.last_synced = EntryId(log_index=slot.synced_index, term=slot.synced_term)
        # These mark an interrupted truncation or reset. `Journal.open` finishes those, so it must have failed at that.
        if slot.truncate_file or self._disk.exists(RESET_NAME):
            raise CorruptionError("a truncation could not be completed")
        numbers = [number for name in self._disk.list("journal") if (number := journal_file_number(name))]
        for number in sorted(number for number in numbers if number >= slot.first_file):
            data = _read_despite_bad_sectors(self._disk, journal_file_name(number))
            self._files[number] = data
            with suppress(CorruptionError):
                self._read_file_header(number, data)
            self._read_records(number, data)
        # The journal files' headers and the superblock each name the term of an entry. A term of 0 is unknown.
        for index, named_term in (*self._terms_before_files.items(), self.last_synced):
            stored_term = self.term_at(index)
            if named_term and stored_term is not None and stored_term != named_term:
                raise CorruptionError(f"entry {index} is from before a truncation")

    def _read_file_header(self, number: int, data: bytes) -> None:
        header = decode_file_header(data, journal_file_name(number), self._cluster)
        if header is None or header.number != number:
            return
        self._file_starts[header.first_index] = number
        self._terms_before_files[header.first_index - 1] = header.previous_term
        if not self._records:
            self.last_surviving = EntryId(log_index=header.first_index - 1, term=header.previous_term)

    def _read_records(self, number: int, data: bytes) -> None:
        for start, header in find_headers(data, 0, self._salt):
            span = _Span(number=number, start=start, stop=start + _record_bytes(header.length))
            is_in_order = header.index > self.last_surviving.log_index and header.term >= self.last_surviving.term
            if not is_in_order or not _are_adjacent(self._span_of(header.index - 1), span):
                raise CorruptionError(f"entry {header.index} is misplaced")
            payload = decode_payload(data, start, self._salt, index=header.index, term=header.term)
            self._records[header.index] = _Record(term=header.term, payload=payload, span=span)
            self._synced_index = max(self._synced_index, header.durable_index)
            self.last_surviving = EntryId(log_index=header.index, term=header.term)

    def _span_of(self, index: int) -> _Span | None:
        return self._records[index].span if index in self._records else None

    def _unexplained_tails(self) -> Iterator[bytes]:
        """Yield the bytes that are in use after the last record that was found, for each journal file."""
        last_span = self._span_of(self.last_surviving.log_index)
        for number, data in self._files.items():
            if last_span is None or number > last_span.number:
                yield data[FILE_HEADER_BYTES:].rstrip(b"\0")
            elif number == last_span.number:
                yield data[last_span.stop :].rstrip(b"\0")

    # ---- reading

    def term_at(self, index: int) -> int | None:
        return self._records[index].term if index in self._records else None

    def _payload_at(self, index: int) -> bytes | None:
        return self._records[index].payload if index in self._records else None

    def entry(self, index: int) -> Entry:
        if (payload := self._payload_at(index)) is None:
            raise CorruptionError(f"entry {index} is damaged")
        return Entry(index=index, term=self._records[index].term, payload=payload)

    def entries(self, first: int, last: int, *, bytes_max: int) -> list[Entry]:
        entries = [self.entry(first)]
        size_bytes = _record_bytes(len(entries[0].payload))
        for index in range(first + 1, last + 1):
            payload = self._payload_at(index)
            if payload is None:
                break
            size_bytes += _record_bytes(len(payload))
            if size_bytes > bytes_max:
                break
            entries.append(self.entry(index))
        return entries

    def intact_entries_after(self, snapshot: EntryId) -> Iterator[Entry]:
        """Yield this disk's entries after a snapshot, skipping gaps. A log that conflicts with it yields nothing."""
        if self._conflicts_with(snapshot):
            return
        for index in self._surviving_indexes:
            if index > snapshot.log_index and self._payload_at(index) is not None:
                yield self.entry(index)

    def indexes_starting_with(self, byte: int) -> list[int]:
        payloads = ((index, self._payload_at(index)) for index in self._surviving_indexes)
        return [index for index, payload in payloads if payload and payload[0] == byte]

    # ---- filling the gaps

    def gaps(self, snapshot: EntryId, current_term: int) -> Iterator[Gap]:
        """Yield the lacking entries after a snapshot, in order. Each is yielded again until `fill` has taken it.

        `snapshot` is the snapshot's last entry. If the log's end is lost, its witness must be of `current_term`.
        """
        if self._conflicts_with(snapshot):
            return
        before = snapshot
        while True:
            index = before.log_index + 1
            if self._payload_at(index) is not None:
                before = EntryId(log_index=index, term=self._records[index].term)
            elif self._ends_before(index):
                return
            else:
                yield self._gap_after(before, current_term)

    def first_gap(self, snapshot: EntryId, current_term: int) -> Gap | None:
        return next(self.gaps(snapshot, current_term), None)

    def _conflicts_with(self, snapshot: EntryId) -> bool:
        """Return whether the log differs from the snapshot's, so that none of its later entries can be committed."""
        if (term := self.term_at(snapshot.log_index)) is not None:
            return term != snapshot.term
        later = self._next_surviving(snapshot.log_index)
        return later is not None and later.term < snapshot.term

    def _next_surviving(self, index: int) -> EntryId | None:
        """Return the first entry after `index` whose header has survived."""
        position = bisect_right(self._surviving_indexes, index)
        if position == len(self._surviving_indexes):
            return None
        next_index = self._surviving_indexes[position]
        return EntryId(log_index=next_index, term=self._records[next_index].term)

    def _gap_after(self, before: EntryId, current_term: int) -> Gap:
        """Describe the lacking entry that follows the entry `before`.

        Its term lies between those of `before` and of a `later` entry, which is the usual witness. `before` is a
        witness too where `later` alone does not show that the peer's log continues this one.
        """
        index = before.log_index + 1
        if (term := self.term_at(index)) is not None:
            return Gap(index=index, terms=range(term, term + 1))  # Only its payload is damaged.
        if (later := self._next_surviving(index)) is not None:
            last_lacking_index = later.log_index - 1
            needs_both_witnesses = self._is_cut_short(before.log_index, later.log_index)
            # A journal file's header names the entry before it. That is a better witness, because more peers have it.
            if (term := self._terms_before_files.get(last_lacking_index)) is not None:
                later = EntryId(log_index=last_lacking_index, term=term)
        else:
            # The end of the log is lost, so no later entry can be a witness. Demand one of the current term instead.
            # A peer that has it has the log of this term's leader, which may replace ours as it would in replication.
            last_lacking_index = max(index, self._synced_index)
            needs_both_witnesses = before.log_index > 0  # No entry precedes the first, so none can be a witness.
            later = EntryId(log_index=last_lacking_index, term=current_term)
        witnesses: tuple[EntryId, ...]
        if before.term == later.term:
            witnesses = ()  # All entries in between have that term too, which identifies them.
        elif needs_both_witnesses:
            witnesses = (before, later)
        else:
            witnesses = (later,)
        terms = range(before.term, later.term + 1)
        return Gap(index=index, terms=terms, witnesses=witnesses, following_count=last_lacking_index - index)

    def _is_cut_short(self, index: int, next_index: int) -> bool:
        """Return whether a journal file ends with entry `index`, although the next one begins only with `next_index`.

        The file may then be an older version, whose last entries were replaced since.
        """
        span = self._span_of(index)
        surviving = self._next_surviving(index - 1)
        has_survived = surviving is not None and surviving.log_index == index
        if span is None or not has_survived:
            return False
        rest_of_file = self._files[span.number][span.stop :]
        is_last_in_file = not rest_of_file.strip(b"\0")
        return is_last_in_file and self._file_starts.get(next_index) == span.number + 1

    def _ends_before(self, index: int) -> bool:
        """Return whether the log ends before entry `index`, which is not intact, so that no peer need supply it."""
        return is_torn_tail(self._damage_at(index), index=index, synced_index=self._synced_index)

    def _damage_at(self, index: int) -> Damage:
        """Return what is in the place of entry `index`, which is not intact."""
        if (span := self._span_of(index)) is not None:
            return damage_of_record(self._files[span.number], span.start, span.stop)
        if self._span_of(index - 1) is not None:
            return self._damage_after(index - 1)
        if index > self._index_max:
            return Damage.NOTHING
        # It is unknown where the entry would be. So look after the last entry whose place is known. That shows nothing
        # if a synced entry lies between the two, as one must have been written there.
        for earlier in range(index - 2, self._synced_index - 1, -1):
            if self._span_of(earlier) is not None:
                return self._damage_after(earlier)
        return Damage.PLACE_UNKNOWN

    def _damage_after(self, index: int) -> Damage:
        """Return what follows entry `index`, whose place must be known."""
        span = self._span_of(index)
        assert span is not None
        if self._is_in_lost_file(index + 1, span.number):
            return Damage.EARLIER_FILE_MISSING
        is_in_same_file = self._has_altered_header(span.number, span.stop)
        is_in_next_file = self._has_altered_header(span.number + 1, FILE_HEADER_BYTES)
        return Damage.ALTERED_RECORD if is_in_same_file or is_in_next_file else Damage.NOTHING

    def _is_in_lost_file(self, index: int, number: int) -> bool:
        """Return whether file `number` or the next is missing, and a later one shows that `index` was written."""
        missing_files = {number, number + 1} - self._files.keys()
        return any(missing < written for missing in missing_files for written in self._files_beyond(index))

    def _files_beyond(self, index: int) -> list[int]:
        """Return the numbers of the journal files that begin after entry `index`, or have the next surviving entry."""
        numbers = [number for first_index, number in self._file_starts.items() if first_index > index]
        surviving = self._next_surviving(index)
        if surviving is not None and (span := self._span_of(surviving.log_index)) is not None:
            numbers.append(span.number)
        return numbers

    def _has_altered_header(self, number: int, start: int) -> bool:
        """Return whether file `number` has a record header at `start` that was fully written, but is invalid."""
        data = self._files.get(number, b"")
        stop = start + RECORD_HEADER_BYTES
        is_invalid = stop <= len(data) and decode_header(data, start, self._salt) is None
        return is_invalid and damage_of_record(data, start, stop) is Damage.ALTERED_RECORD

    def fill(self, index: int, term: int, payload: bytes) -> bool:
        """Take a peer's entry for a gap. Return False if its size does not match the gap's space in the old file."""
        size = _record_bytes(len(payload))
        span = self._span_of(index) or self._span_after(index - 1, size)
        if span is not None:
            fits = span.stop - span.start == size and _are_adjacent(span, self._span_of(index + 1))
            if not fits:
                return False
        self._records[index] = _Record(term=term, payload=payload, span=span)
        self.filled_count += 1
        self.last_index = max(self.last_index, index)
        self._place_entries_after(index)
        return True

    def _place_entries_after(self, index: int) -> None:
        """Work out where the entries after `index` were, if they were fetched before their places could be known."""
        while self._span_of(index) is not None:
            following = self._records.get(index + 1)
            if following is None or following.span is not None:
                return
            following.span = self._span_after(index, _record_bytes(len(following.payload or b"")))
            index += 1

    def _span_after(self, index: int, size: int) -> _Span | None:
        """Return where a record of this size was written after entry `index`, or None if that is unknown."""
        if (number := self._file_starts.get(index + 1)) is not None:
            return _Span(number=number, start=FILE_HEADER_BYTES, stop=FILE_HEADER_BYTES + size)
        if (before := self._span_of(index)) is None:
            return None
        # A journal file is preallocated, so its length is its capacity.
        is_file_full = before.number in self._files and before.stop + size > len(self._files[before.number])
        if is_file_full:
            return _Span(number=before.number + 1, start=FILE_HEADER_BYTES, stop=FILE_HEADER_BYTES + size)
        return _Span(number=before.number, start=before.stop, stop=before.stop + size)

    # ---- writing

    def record_vote_progress(self, vote_progress: int) -> None:
        """Raise the stored `vote_progress` durably. Writing the mirror is enough, because it is read with the rest."""
        with closing(self._open_superblock()) as superblock:
            superblock.store_in_mirror(vote_progress=vote_progress)

    def write(self, snapshot: EntryId) -> None:
        """Replace the journal with one file, once it has no gap after this durable snapshot.

        This takes the steps of `Journal.reset`, and leaves the last ones to the next `Journal.open`.
        """
        assert self.is_usable
        before, last = self._range_to_keep(snapshot)
        assert last >= self._synced_index or self._conflicts_with(snapshot), (
            f"the repaired journal ends with entry {last}, but entry {self._synced_index} may have been acknowledged"
        )
        last_term = snapshot.term if last == snapshot.log_index else self._records[last].term
        with closing(self._open_superblock()) as superblock:
            # Skip one number, which a preallocated journal file may have had.
            number = max([superblock.current.first_file, *self._files]) + 2
            header = JournalFileHeader(
                cluster=self._cluster, number=number, first_index=before.log_index + 1, previous_term=before.term
            )
            name = RESET_NAME.removesuffix(temporary_name(""))  # `write_temporary` adds that suffix again.
            run_steps(write_temporary(self._disk, name, self._encode(header, last)))
            self._disk.fsync_folder("journal")
            superblock.store_durably(first_file=number, synced_index=last, synced_term=last_term)

    def _range_to_keep(self, snapshot: EntryId) -> tuple[EntryId, int]:
        """Return the entry before the first one to keep, and the last index to keep.

        Intact entries from before the snapshot are kept too, because peers may need them.
        """
        before = snapshot
        last = snapshot.log_index
        if self._conflicts_with(snapshot):
            return before, last
        while self._payload_at(last + 1) is not None:
            last += 1
        while self._payload_at(before.log_index) is not None:
            index = before.log_index - 1
            term = 0 if index == 0 else self.term_at(index)
            if term is None:
                break
            before = EntryId(log_index=index, term=term)
        return before, last

    def _encode(self, header: JournalFileHeader, last: int) -> Iterator[bytes]:
        yield header.encode()
        for entry in map(self.entry, range(header.first_index, last + 1)):
            yield encode_record(
                self._salt, entry.index, entry.term, durable_index=entry.index - 1, payload=entry.payload
            )


def _record_bytes(payload_bytes: int) -> int:
    return RECORD_HEADER_BYTES + padded(payload_bytes)


def _records_max(data: bytes) -> int:
    """Return the most records that these damaged bytes can have been."""
    # Trust the first length field if it accounts for exactly these bytes. Otherwise assume records without payloads.
    is_one_record = _record_bytes(unchecked_length(data)) == padded(len(data))
    return 1 if is_one_record else ceil(len(data) / RECORD_HEADER_BYTES)


def _are_adjacent(first: _Span | None, second: _Span | None) -> bool:
    """Return whether two consecutive entries can be at these places. None is an unknown place."""
    if first is None or second is None:
        return True
    begins_file = second.start == FILE_HEADER_BYTES
    if begins_file:
        return True
    return (first.number, first.stop) == (second.number, second.start)


def _read_despite_bad_sectors(disk: Disk, name: str) -> bytes:
    """Read a whole file, with _UNREADABLE in place of each sector that the disk cannot read."""
    with suppress(UnreadableError):
        return read_whole(disk, name)
    sectors = []
    with closing(disk.open(name)) as file:
        for offset in range(0, file.size(), SECTOR_BYTES):
            try:
                sectors.append(file.pread(SECTOR_BYTES, offset))
            except UnreadableError:
                sectors.append(_UNREADABLE)
    return b"".join(sectors)
