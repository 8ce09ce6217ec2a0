"""Reads what is left of a damaged journal, says which entries it lacks, and writes it anew once peers have given them.

The new journal must have every entry that this node may have acknowledged, or its vote could elect a leader without
one. So the end of the log is judged as in journal_recovery.py: only an unsynced, interrupted write is dropped.

An index and a term identify an entry on every node (Raft paper 5.3). If the term of a damaged entry is lost too, and
those of its neighbours differ, it is taken only from a peer that has the next known entry, and so has the same log.
The end of the log is found by placing the fetched entries where they were, until no damaged bytes are left.

These journals are not salvaged: one whose records are out of order, as after a misdirected write; one with entries that
a truncation had removed, from an older version of a file; and one that has lost its superblock with the mirror.
"""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftpay.errors import CorruptionError, UnreadableError
from raftpay.storage.atomic_files import read_whole, run_steps, temporary_name, write_temporary
from raftpay.storage.disk import SECTOR_BYTES, Disk
from raftpay.storage.journal import Entry
from raftpay.storage.journal_format import (
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    SegmentHeader,
    decode_header,
    decode_payload,
    decode_segment_header,
    encode_record,
    find_headers,
    has_lost_sector,
    unchecked_length,
)
from raftpay.storage.segment import RESET_NAME, segment_name, segment_number
from raftpay.storage.superblock import Superblock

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
    # So many entries right after this one are lacking too, and the same terms and witnesses hold for them.
    following_count: int = 0


class _Span(NamedTuple):
    """Where a record is: the number of its segment, and its offsets there."""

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
    """

    first_index = 1

    def __init__(self, disk: Disk, cluster: int) -> None:
        self._disk = disk
        self._cluster = cluster
        self._records: dict[int, _Record] = {}
        self._segments: dict[int, bytes] = {}
        # The number of each segment with an intact header, by its first index.
        self._segment_starts: dict[int, int] = {}
        # The term of the entry before each of these segments, by its index.
        self._terms_before_segments: dict[int, int] = {}
        self._salt = self._synced_index = 0
        # How far the hard state is known to have come.
        self.ballot = 0
        self.committed_index = 0
        # The last synced entry by the superblock. Releases up to 0.6.0 leave its term at 0.
        self.last_marked = EntryId(0, 0)
        # The number of entries that have come from peers.
        self.filled_count = 0
        # The last entry with an intact header. If there is none, it is the entry before the last segment.
        self.last_found = EntryId(0, 0)
        try:
            self._read()
            self.is_usable = True
        except CorruptionError:
            self._records.clear()
            self.is_usable = False
        self._found = sorted(self._records)
        found_max = self._found[-1] if self._found else self._synced_index
        self.last_index = max(self._synced_index, found_max)
        # No entry beyond this one can have been in the journal, whatever its damaged end was.
        written_max = max(found_max, max(self._segment_starts, default=1) - 1)
        self._index_max = max(self._synced_index, written_max + sum(map(_records_max, self._unexplained())))

    def _open_superblock(self) -> Superblock:
        if (superblock := Superblock.open(self._disk, self._cluster)) is None:
            raise CorruptionError("the superblock is lost")
        return superblock

    def _read(self) -> None:
        with closing(self._open_superblock()) as superblock:
            now = superblock.now
        self._salt = now.salt
        self._synced_index = now.synced_index
        self.ballot = now.ballot
        self.committed_index = now.committed_index
        self.last_marked = EntryId(now.synced_index, now.synced_term)
        if now.truncate_segment or self._disk.exists(RESET_NAME):
            raise CorruptionError("a truncation could not be completed")
        numbers = filter(None, map(segment_number, self._disk.list("journal")))
        for number in sorted(number for number in numbers if number >= now.first_segment):
            data = self._segments[number] = _read_readable(self._disk, segment_name(number))
            with suppress(CorruptionError):
                if (head := decode_segment_header(data, segment_name(number), self._cluster)) and head.number == number:
                    self._segment_starts[head.first_index] = number
                    self._terms_before_segments[head.first_index - 1] = head.previous_term
                    if not self._records:
                        self.last_found = EntryId(head.first_index - 1, head.previous_term)
            for start, header in find_headers(data, 0, self._salt):
                span = _Span(number, start, start + _record_bytes(header.length))
                is_later = header.index > self.last_found.log_index and header.term >= self.last_found.term
                if not is_later or not _are_adjacent(self._span_of(header.index - 1), span):
                    raise CorruptionError(f"entry {header.index} is misplaced")
                payload = decode_payload(data, start, self._salt, index=header.index, term=header.term)
                self._records[header.index] = _Record(header.term, payload, span)
                self._synced_index = max(self._synced_index, header.durable_index)
                self.last_found = EntryId(header.index, header.term)
        for index, term in (*self._terms_before_segments.items(), (now.synced_index, now.synced_term)):
            if term and self.term_at(index) not in (None, term):
                raise CorruptionError(f"entry {index} is from before a truncation")

    def _span_of(self, index: int) -> _Span | None:
        return self._records[index].span if index in self._records else None

    def _unexplained(self) -> Iterator[bytes]:
        """Yield the bytes that are in use after the last record that was found, for each segment."""
        last = self._span_of(self.last_found.log_index) or _Span(0, 0, 0)
        for number, data in self._segments.items():
            if number >= last.number:
                yield data[last.stop if number == last.number else SEGMENT_HEADER_BYTES :].rstrip(b"\0")

    # ---- reading

    def term_at(self, index: int) -> int | None:
        return self._records[index].term if index in self._records else None

    def _payload_at(self, index: int) -> bytes | None:
        return self._records[index].payload if index in self._records else None

    def entry(self, index: int) -> Entry:
        if (payload := self._payload_at(index)) is None:
            raise CorruptionError(f"entry {index} is damaged")
        return Entry(index, self._records[index].term, payload)

    def entries(self, first: int, last: int, *, bytes_max: int) -> list[Entry]:
        found = [self.entry(first)]
        left_bytes = bytes_max - _record_bytes(len(found[0].payload))
        for index in range(first + 1, last + 1):
            if (payload := self._payload_at(index)) is None or (
                left_bytes := left_bytes - _record_bytes(len(payload))
            ) < 0:
                break
            found.append(self.entry(index))
        return found

    def intact_entries_after(self, snapshot: EntryId) -> Iterator[Entry]:
        if not self._conflicts_with(snapshot):
            later = self._found[bisect_right(self._found, snapshot.log_index) :]
            yield from (self.entry(index) for index in later if self._payload_at(index) is not None)

    def indexes_starting_with(self, byte: int) -> list[int]:
        return [index for index in self._found if (self._payload_at(index) or b"")[:1] == bytes((byte,))]

    # ---- filling the gaps

    def gaps(self, snapshot: EntryId, current_term: int) -> Iterator[Gap]:
        """Yield the lacking entries after a snapshot, in order. Each is yielded again until `fill` has taken it."""
        if self._conflicts_with(snapshot):
            return
        before = snapshot
        while True:
            index = before.log_index + 1
            if self._payload_at(index) is not None:
                before = EntryId(index, self._records[index].term)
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
        later = self._next_found(snapshot.log_index)
        return later is not None and later.term < snapshot.term

    def _next_found(self, index: int) -> EntryId | None:
        place = bisect_right(self._found, index)
        return next((EntryId(later, self._records[later].term) for later in self._found[place : place + 1]), None)

    def _gap_after(self, before: EntryId, current_term: int) -> Gap:
        index = before.log_index + 1
        if (term := self.term_at(index)) is not None:
            return Gap(index, range(term, term + 1))
        if (later := self._next_found(index)) is not None:
            last_index = later.log_index - 1
            may_be_stale = self._is_cut_short(before.log_index, later.log_index)
            # A segment's header names the entry before it, which more peers have.
            if (term := self._terms_before_segments.get(later.log_index - 1)) is not None:
                later = EntryId(later.log_index - 1, term)
            witnesses: tuple[EntryId, ...] = (before, later) if may_be_stale else (later,)
        else:
            # The end of the log is lost. The log of the current term's leader may replace it, as in replication.
            later = EntryId(max(index, self._synced_index), current_term)
            witnesses = (before, later) if before.log_index else (later,)
            last_index = later.log_index
        if before.term == later.term:
            witnesses = ()
        return Gap(index, range(before.term, later.term + 1), witnesses, last_index - index)

    def _is_cut_short(self, index: int, next_index: int) -> bool:
        """Return whether a segment ends with entry `index`, although the next one begins only with `next_index`.

        It may then be an older version of its file, whose last entries were replaced since.
        """
        span = self._span_of(index)
        if span is None or self._next_found(index - 1) != (index, self.term_at(index)):
            return False
        is_last = not self._segments[span.number][span.stop :].strip(b"\0")
        return is_last and self._segment_starts.get(next_index) == span.number + 1

    def _ends_before(self, index: int) -> bool:
        """Return whether an entry that is not intact was never written, or only by an interrupted, unsynced write."""
        if index <= self._synced_index:
            return False
        if (own := self._span_of(index)) is not None:
            return has_lost_sector(self._segments[own.number], own.start, own.stop)
        if (before := self._span_of(index - 1)) is None:
            placed = [earlier for earlier, record in self._records.items() if earlier < index and record.span]
            return index > self._index_max or (bool(placed) and self._ends_before(max(placed) + 1))
        if self._is_in_lost_segment(index, before.number):
            return False
        places = (before.number, before.stop), (before.number + 1, SEGMENT_HEADER_BYTES)
        return not any(self._has_damaged_header(*place) for place in places)

    def _is_in_lost_segment(self, index: int, number: int) -> bool:
        """Return whether segment `number` or the next is missing, and a later one shows that `index` was written."""
        later = [one for first_index, one in self._segment_starts.items() if first_index > index]
        if (found := self._next_found(index)) and (span := self._span_of(found.log_index)):
            later.append(span.number)
        return any(lost not in self._segments and lost < max(later, default=0) for lost in (number, number + 1))

    def _has_damaged_header(self, number: int, start: int) -> bool:
        data = self._segments.get(number, b"")
        stop = start + RECORD_HEADER_BYTES
        is_written = stop <= len(data) and not has_lost_sector(data, start, stop)
        return is_written and decode_header(data, start, self._salt) is None

    def fill(self, index: int, term: int, payload: bytes) -> bool:
        """Take a peer's entry for a gap. Return False if it does not fit between its neighbours."""
        size = _record_bytes(len(payload))
        span = self._span_of(index) or self._span_after(index - 1, size)
        if span is not None and (span.stop - span.start != size or not _are_adjacent(span, self._span_of(index + 1))):
            return False
        self._records[index] = _Record(term, payload, span)
        self.filled_count += 1
        self.last_index = max(self.last_index, index)
        # Later entries that were fetched first get their places now.
        while span and (later := self._records.get(index + 1)) and later.span is None:
            span = later.span = self._span_after(index, _record_bytes(len(later.payload or b"")))
            index += 1
        return True

    def _span_after(self, index: int, size: int) -> _Span | None:
        if (number := self._segment_starts.get(index + 1)) is not None:
            return _Span(number, SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES + size)
        if (before := self._span_of(index)) is None:
            return None
        if before.number in self._segments and before.stop + size > len(self._segments[before.number]):
            return _Span(before.number + 1, SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES + size)
        return _Span(before.number, before.stop, before.stop + size)

    # ---- writing

    def record_ballot(self, ballot: int) -> None:
        with closing(self._open_superblock()) as superblock:
            superblock.store_in_mirror(ballot=ballot)

    def write(self, snapshot: EntryId) -> None:
        """Replace the journal with one segment, once it has no gap after this durable snapshot.

        This takes the steps of `Journal.reset`, and leaves the last ones to the next `Journal.open`.
        """
        assert self.is_usable
        before, last = self._kept(snapshot)
        assert last >= self._synced_index or self._conflicts_with(snapshot), (
            f"the repaired journal ends with entry {last}, but entry {self._synced_index} may have been acknowledged"
        )
        last_term = snapshot.term if last == snapshot.log_index else self._records[last].term
        with closing(self._open_superblock()) as superblock:
            number = max([superblock.now.first_segment, *self._segments]) + 2
            header = SegmentHeader(self._cluster, number, before.log_index + 1, before.term)
            name = RESET_NAME.removesuffix(temporary_name(""))
            run_steps(write_temporary(self._disk, name, self._encode(header, last)))
            self._disk.fsync_folder("journal")
            superblock.store_durably(first_segment=number, synced_index=last, synced_term=last_term)

    def _kept(self, snapshot: EntryId) -> tuple[EntryId, int]:
        """Return the entry before the first one to keep, and the last index. Peers may need the old entries too."""
        before = snapshot
        last = snapshot.log_index
        if self._conflicts_with(snapshot):
            return before, last
        while self._payload_at(last + 1) is not None:
            last += 1
        while self._payload_at(before.log_index) is not None:
            index = before.log_index - 1
            if (term := self.term_at(index) if index else 0) is None:
                break
            before = EntryId(index, term)
        return before, last

    def _encode(self, header: SegmentHeader, last: int) -> Iterator[bytes]:
        yield header.encode()
        for entry in map(self.entry, range(header.first_index, last + 1)):
            yield encode_record(self._salt, entry.index, entry.term, entry.index - 1, entry.payload)


def _record_bytes(payload_bytes: int) -> int:
    return RECORD_HEADER_BYTES + payload_bytes + -payload_bytes % 8


def _records_max(data: bytes) -> int:
    """Return how many records these damaged bytes can have been. It is one if its length field accounts for all."""
    if _record_bytes(unchecked_length(data)) == len(data) + -len(data) % 8:
        return 1
    return -(-len(data) // RECORD_HEADER_BYTES)


def _are_adjacent(first: _Span | None, second: _Span | None) -> bool:
    """Return whether two consecutive entries can be at these places. None is an unknown place."""
    if first is None or second is None or second.start == SEGMENT_HEADER_BYTES:
        return True
    return (first.number, first.stop) == (second.number, second.start)


def _read_readable(disk: Disk, name: str) -> bytes:
    try:
        return read_whole(disk, name)
    except UnreadableError:
        sectors = []
    with closing(disk.open(name)) as file:
        for offset in range(0, file.size(), SECTOR_BYTES):
            try:
                sectors.append(file.pread(SECTOR_BYTES, offset))
            except UnreadableError:
                sectors.append(_UNREADABLE)
    return b"".join(sectors)
