"""Writing a damaged journal anew from what is left of it and from a peer's entries."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import combinations, takewhile
from pathlib import Path

import pytest

from raftpay.core.raft.io.file_transfer import entry_name
from raftpay.core.replica.repair.entries import EntryFetcher
from raftpay.core.storage.disk import RealDisk
from raftpay.core.storage.journal import Entry, Journal
from raftpay.core.storage.journal_file import RESET_NAME
from raftpay.core.storage.journal_format import cluster_hash, encode_record
from raftpay.core.storage.journal_salvage import EntryId, Gap, SalvagedJournal
from raftpay.errors import CorruptionError
from raftpay_lab.sim.world.disk import PowerLossError, SimDisk
from tests.core.storage.damage import FIRST, RECORD, forget_hint, journal_files_of, overwrite
from tests.core.storage.journal_model import TINY

JOURNAL_FILE = "journal/00000001.seg"
NO_SNAPSHOT = EntryId(0, 0)
TERMS = (1, 1, 1, 2, 2, 4, 4, 4)


def log_of(terms: Sequence[int]) -> list[Entry]:
    return [Entry(index, term, bytes([index, term]) * 50) for index, term in enumerate(terms, 1)]


def disk_with(log: list[Entry], seed: int = 0) -> SimDisk:
    """A journal of which only the superblock knows that more than the first entry was synced."""
    disk = SimDisk(seed)
    with closing(Journal.open(disk, TINY)) as journal:
        for entry in log:
            journal.append(entry.index, entry.term, entry.payload)
            if entry in (log[0], log[-1]):
                journal.sync()
    return disk


def place(index: int) -> int:
    return FIRST + (index - 1) * RECORD


def salvaged(disk: SimDisk) -> SalvagedJournal:
    with pytest.raises(CorruptionError):
        Journal.open(disk, TINY)
    return SalvagedJournal(disk, cluster_hash(TINY.cluster_id))


@dataclass
class Peer:
    """Serves the entries that `read` finds by their names."""

    read: Callable[[str], bytes | None]
    snapshots: Sequence[EntryId] = ()
    requests: int = 0

    async def read_entries(self, _peer: str, first: EntryId, count: int) -> list[bytes]:
        self.requests += 1
        return list(takewhile(bool, (self.read(entry_name(first.log_index + at, first.term)) for at in range(count))))

    async def list_snapshots(self, _peer: str) -> Sequence[EntryId]:
        return self.snapshots


@dataclass
class DamagedLog:
    """A damaged journal with its snapshot and term, but without the other files of a data directory."""

    journal: SalvagedJournal
    base: EntryId
    term: int

    @property
    def first_gap(self) -> Gap | None:
        return self.journal.first_gap(self.base, self.term)

    def fetcher(self, peer: Peer) -> EntryFetcher:
        return EntryFetcher(
            journal=self.journal,
            base=self.base,
            current_term=self.term,
            peers=peer,
            peer="n2",
            is_stopping=lambda: False,
        )

    def ask(self, read: Callable[[str], bytes | None], snapshots: Sequence[EntryId] = ()) -> None:
        asyncio.run(self.fetcher(Peer(read, snapshots)).fill_gaps())


def damaged_log(disk: SimDisk, snapshot: EntryId = NO_SNAPSHOT, term: int = 4) -> DamagedLog:
    return DamagedLog(salvaged(disk), snapshot, term)


def served(log: list[Entry]) -> dict[str, bytes]:
    return {entry_name(entry.index, entry.term): entry.payload for entry in log}


def repair(disk: SimDisk, peer: list[Entry], snapshot: EntryId = NO_SNAPSHOT, term: int = 4) -> Gap | None:
    """Repair the journal from the peer's log, or return the gap that this cannot fill."""
    damage = damaged_log(disk, snapshot, term)
    damage.ask(served(peer).get)
    if (gap := damage.first_gap) is None:
        damage.journal.write(snapshot)
    return gap


def entries(disk: SimDisk) -> list[Entry]:
    with closing(Journal.open(disk, TINY)) as journal:
        return [journal.entry(index) for index in range(journal.first_index, journal.last_index + 1)]


@pytest.mark.parametrize("is_hint_lost", [False, True])
def test_any_flipped_byte_of_any_entry_is_repaired(is_hint_lost: bool) -> None:
    log = log_of(TERMS)
    for offset in (place(index) + within for index in range(1, 9) for within in (0, 4, 8, 12, 16, 24, 32, 90)):
        disk = disk_with(log)
        if is_hint_lost:
            forget_hint(disk)
        disk.flip_bit(JOURNAL_FILE, offset, 5)

        assert (repair(disk, log), entries(disk)) == (None, log), offset


def test_any_lost_file_is_repaired() -> None:
    log = log_of([1] * 40 + [2] * 40 + [4] * 40)
    names = [name for name in journal_files_of(disk_with(log)) if disk_with(log).used_bytes(name)]
    assert len(names) > 2
    for name in names:
        disk = disk_with(log)
        disk.lose(name)

        assert (repair(disk, log), entries(disk)) == (None, log), name


@pytest.mark.parametrize("known_count", [1, 30, 60])
def test_entries_in_and_behind_a_lost_file_are_kept_although_nothing_shows_their_sync(known_count: int) -> None:
    log = log_of([1] * 40 + [2] * 40 + [4] * 40)
    names = [name for name in journal_files_of(disk_with(log)) if disk_with(log).used_bytes(name)]
    for name in names[:-1]:
        disk = disk_with(log[:known_count])
        with closing(Journal.open(disk, TINY)) as journal:
            for entry in log[known_count:]:
                journal.append(entry.index, entry.term, entry.payload)
            journal.sync()
        forget_hint(disk)
        disk.lose(name)

        assert (repair(disk, log), entries(disk)) == (None, log), name


def test_real_files_behind_a_lost_file_are_kept_until_a_peer_fills_the_hole(tmp_path: Path) -> None:
    log, disk = log_of([1] * 40 + [2] * 40 + [4] * 40), RealDisk(tmp_path)
    with closing(Journal.open(disk, TINY)) as journal:
        marks = (tmp_path / "journal/marks").read_bytes()
        for entry in log:
            journal.append(entry.index, entry.term, entry.payload)
        journal.sync()
        lost = journal._files[-2]
    # A power cut loses the hint of what was synced, which is written without an fsync.
    (tmp_path / "journal/marks").write_bytes(marks)
    (tmp_path / "journal-marks").unlink()
    (tmp_path / lost.file.name).unlink()

    assert repair(disk, []).index == lost.first_index
    assert (repair(disk, log), entries(disk)) == (None, log)


@pytest.mark.parametrize("covered_count", [0, 5])
def test_a_later_file_with_only_its_header_shows_where_a_lost_one_ended(covered_count: int) -> None:
    log, disk = log_of([4] * 120), SimDisk()
    with closing(Journal.open(disk, TINY)) as journal:
        for entry in log:
            journal.append(entry.index, entry.term, entry.payload)
        journal.sync()
        lost, newest = journal._files[-2:]
    forget_hint(disk)
    disk.lose(lost.file.name)
    overwrite(disk, newest.file.name, FIRST, bytes(newest.size - FIRST))
    kept, base = log[: newest.first_index - 1], lost.first_index - 1 + covered_count

    assert repair(disk, kept, EntryId(base, 4)) is None
    assert entries(disk)[-1] == kept[-1]


def test_a_gap_before_a_file_is_filled_from_a_peer_whose_log_ends_with_the_gap() -> None:
    log = log_of([1] * 10 + [2] * 50)
    disk = disk_with(log)
    with closing(Journal.open(disk, TINY)) as journal:
        count = journal._files[0].last_index
    disk.lose(JOURNAL_FILE)

    assert (repair(disk, log[:count]), entries(disk)) == (None, log)


def test_a_lost_end_is_taken_from_a_peer_whose_log_begins_right_after_the_same_snapshot() -> None:
    log, snapshot = log_of(TERMS), EntryId(3, 1)
    disk = disk_with(log)
    disk.lose(JOURNAL_FILE)
    damage = damaged_log(disk, snapshot)

    damage.ask(served(log[3:]).get, snapshots=[EntryId(2, 1)])
    assert damage.first_gap == Gap(4, range(1, 5), (snapshot, EntryId(8, 4)), following_count=4)
    damage.ask(served(log[3:]).get, snapshots=[snapshot])
    assert damage.first_gap is None
    damage.journal.write(snapshot)

    assert entries(disk) == log[3:]


def test_a_peers_snapshot_does_not_stand_in_for_the_entry_after_a_gap() -> None:
    snapshot = EntryId(3, 1)
    fetcher = DamagedLog(None, snapshot, 4).fetcher(Peer({}.get, [snapshot]))

    assert not asyncio.run(fetcher._peer_has([snapshot]))


def test_a_journal_without_any_intact_entry_is_repaired() -> None:
    log = log_of(TERMS[:5])
    disk = disk_with(log)
    disk.lose(JOURNAL_FILE)

    assert (repair(disk, log_of(TERMS)), entries(disk)) == (None, log)


def test_an_entry_of_unknown_term_is_not_taken_from_another_log() -> None:
    disk = disk_with(log_of(TERMS))
    disk.flip_bit(JOURNAL_FILE, place(6) + 24)

    assert repair(disk, log_of((1, 1, 1, 2, 2, 3, 3, 3))) == Gap(6, range(2, 5), (EntryId(7, 4),))


def test_an_entry_is_not_taken_from_a_peer_whose_log_changes_after_it_has_shown_the_witness() -> None:
    disk = disk_with(log_of(TERMS))
    disk.flip_bit(JOURNAL_FILE, place(6) + 24)
    damage, asked = damaged_log(disk), list[str]()

    def read(name: str) -> bytes | None:
        terms = (1, 1, 1, 2, 2, 3, 3, 3) if entry_name(7, 4) in asked else TERMS
        asked.append(name)
        return served(log_of(terms)).get(name)

    damage.ask(read)

    assert entry_name(6, 3) in asked
    assert damage.journal.term_at(6) is None


def test_a_last_entry_of_unknown_term_is_taken_only_from_the_log_of_the_current_term() -> None:
    disk = disk_with(log_of(TERMS[:6]))
    disk.flip_bit(JOURNAL_FILE, place(6) + 24)

    assert repair(disk, log_of((1, 1, 1, 2, 2, 3))) is not None
    assert repair(disk, log_of((1, 1, 1, 3, 3, 4))) is not None
    assert repair(disk, log_of(TERMS)) is None


def test_a_last_entry_from_before_the_current_term_is_taken_only_with_the_term_that_was_marked() -> None:
    log = log_of((1, 1, 2, 2))
    disk = disk_with(log)
    disk.flip_bit(JOURNAL_FILE, place(4) + 24)

    assert repair(disk, log_of((1, 1, 2, 3, 3, 3))) is not None
    assert (repair(disk, log_of((1, 1, 2, 2, 2, 3))), entries(disk)) == (None, log)


def test_an_unreadable_sector_across_the_snapshot_and_a_lost_last_file_are_repaired() -> None:
    log = log_of([4] * 13)
    disk = disk_with(log)
    disk.fail_sectors(JOURNAL_FILE, 1536, 1)
    disk.lose("journal/00000002.seg")
    damage = damaged_log(disk, EntryId(10, 4))

    damage.ask(served(log[10:]).get)
    assert (damage.journal.last_surviving, damage.first_gap) == (EntryId(7, 4), Gap(14, range(4, 5)))
    damage.ask(served(log[:10]).get)
    damage.journal.write(damage.base)

    assert entries(disk) == log


@pytest.mark.parametrize("count", [11, 13])
def test_any_two_faults_near_the_end_are_repaired_wherever_the_snapshot_is(count: int) -> None:
    """The first file holds ten entries. Each fault leaves the last entry's length, or loses its whole file."""
    peer = log_of([2] * 9 + [4] * 6)
    log, second = peer[:count], "journal/00000002.seg"
    faults = [
        lambda disk: disk.flip_bit(JOURNAL_FILE, place(9) + 12),
        lambda disk: disk.flip_bit(JOURNAL_FILE, place(10) + 24),
        lambda disk: disk.fail_sectors(JOURNAL_FILE, 1536, 1),
        lambda disk: disk.flip_bit(second, place(count - 10) + 24),
        lambda disk: disk.lose(JOURNAL_FILE),
        lambda disk: disk.lose(second),
    ]
    for pair in combinations(range(len(faults)), 2):
        for last in peer[7 : count + 1]:
            disk = disk_with(log)
            for number in pair:
                faults[number](disk)

            gap = repair(disk, peer[: max(count, last.index)], EntryId(last.index, last.term))

            assert gap is None, (pair, last.index)
            assert [entry for entry in entries(disk) if entry.index > last.index] == log[last.index :]


def test_a_peers_entry_that_does_not_fit_its_place_is_refused() -> None:
    disk = disk_with(log_of(TERMS))
    disk.flip_bit(JOURNAL_FILE, place(3) + 90)

    assert repair(disk, [Entry(3, 1, b"shorter")]) == Gap(3, range(1, 2))


def test_an_unreadable_end_is_not_taken_for_the_end_of_the_log() -> None:
    log = log_of(TERMS)
    disk = disk_with(log)
    disk.fail_sectors(JOURNAL_FILE, place(8) + RECORD, 1)

    assert repair(disk, log) == Gap(9, range(4, 5))


def test_a_header_that_was_written_to_the_wrong_file_is_ignored() -> None:
    log = log_of([1] * 40 + [2] * 40 + [4] * 40)
    disk = disk_with(log)
    later_file = journal_files_of(disk)[1]
    overwrite(disk, JOURNAL_FILE, 0, disk.files()[later_file][:FIRST])

    assert (repair(disk, log), entries(disk)) == (None, log)


def test_a_file_whose_records_are_all_garbled_is_not_taken_for_the_end_of_the_log() -> None:
    log = log_of(TERMS)
    disk = disk_with(log)
    forget_hint(disk)
    overwrite(disk, JOURNAL_FILE, FIRST, b"\xff" * (len(log) * RECORD))

    assert repair(disk, []) is not None
    assert (repair(disk, log), entries(disk)) == (None, log)


def test_a_torn_tail_behind_the_damage_is_dropped() -> None:
    log = log_of(TERMS)
    disk = disk_with(log)
    forget_hint(disk)
    overwrite(disk, JOURNAL_FILE, place(8) + 64, bytes(RECORD - 64))
    disk.flip_bit(JOURNAL_FILE, place(2) + 90)

    assert (repair(disk, log[:3]), entries(disk)) == (None, log[:7])


@pytest.mark.parametrize(
    ("damaged", "snapshot", "first"),
    [(2, EntryId(5, 2), 4), (5, EntryId(5, 2), 6), (8, EntryId(8, 4), 9), (7, EntryId(5, 3), 9), (4, EntryId(4, 3), 9)],
    ids=["before it", "its last entry", "the last entry", "another log", "another log, by a later entry"],
)
def test_damage_that_a_snapshot_makes_obsolete_needs_no_peer(damaged: int, snapshot: EntryId, first: int) -> None:
    log = log_of(TERMS)
    disk = disk_with(log)
    disk.flip_bit(JOURNAL_FILE, place(damaged) + 16)

    assert (repair(disk, [], snapshot), entries(disk)) == (None, log[first - 1 :])


def test_a_journal_with_a_misplaced_entry_is_not_salvaged() -> None:
    disk = disk_with(log_of(TERMS))
    with closing(Journal.open(disk, TINY)) as journal:
        overwrite(disk, JOURNAL_FILE, place(3), encode_record(journal._superblock.current.salt, 7, 2, 0, bytes(100)))

    assert not salvaged(disk).is_usable


def test_a_journal_without_its_superblock_is_not_salvaged() -> None:
    disk = disk_with(log_of(TERMS))
    disk.lose("journal/marks")
    disk.lose("journal-marks")

    assert not salvaged(disk).is_usable


def test_a_journal_that_has_lost_the_file_of_an_interrupted_truncation_is_not_salvaged() -> None:
    disk = disk_with(log_of(TERMS))
    with closing(Journal.open(disk, TINY)) as journal:
        journal._superblock.store_durably(truncate_file=1, truncate_offset=place(5), synced_index=4)
    disk.lose(JOURNAL_FILE)

    assert not salvaged(disk).is_usable


def test_a_journal_with_an_unfinished_reset_is_not_salvaged():
    disk = disk_with(log_of(TERMS))
    disk.put_files({RESET_NAME: b"what a reset has written"})

    assert not SalvagedJournal(disk, cluster_hash(TINY.cluster_id)).is_usable


def test_a_damaged_header_of_a_file_needs_no_peer() -> None:
    log = log_of(TERMS)
    disk = disk_with(log)
    disk.flip_bit(JOURNAL_FILE, 28)

    assert (repair(disk, []), entries(disk)) == (None, log)


def test_a_power_loss_at_any_step_leaves_the_old_journal_or_the_new_one() -> None:
    log, outcomes = log_of(TERMS), set()
    for steps in range(40):
        for seed in range(3):
            disk = disk_with(log, seed)
            disk.flip_bit(JOURNAL_FILE, place(3) + 90)
            journal = salvaged(disk)
            assert journal.fill(3, 1, log[2].payload)
            disk.interrupt(steps, PowerLossError())
            with suppress(PowerLossError):
                journal.write(NO_SNAPSHOT)
                entries(disk)
            disk.crash()

            try:
                entries(disk)
                outcomes.add("new")
            except CorruptionError:
                assert repair(disk, log[2:3]) is None
                outcomes.add("old")
            assert entries(disk) == log
    assert outcomes == {"old", "new"}


def test_a_lost_journal_takes_a_few_requests_for_each_term_and_logs_its_progress(caplog) -> None:
    log = log_of([1] * 80 + [2] * 80 + [4] * 80)
    disk = disk_with(log)
    for name in disk.list("journal"):
        disk.lose(f"journal/{name}")
    damage = damaged_log(disk)
    peer = Peer(served(log).get)

    with caplog.at_level("INFO"):
        asyncio.run(damage.fetcher(peer).fill_gaps())
    damage.journal.write(NO_SNAPSHOT)

    assert entries(disk) == log
    assert peer.requests < 20
    assert caplog.messages.count("fetching lost entries") == 3


def test_a_journal_is_not_written_without_a_synced_entry() -> None:
    disk = disk_with(log_of(TERMS))
    disk.flip_bit(JOURNAL_FILE, place(8) + 50)

    with pytest.raises(AssertionError, match="entry 8 may have been acknowledged"):
        salvaged(disk).write(NO_SNAPSHOT)


@pytest.mark.parametrize("stale_count", [2, 5, 7])
@pytest.mark.parametrize("new_count", [4, 7, 30])
def test_entries_that_a_truncation_removed_never_return_with_an_older_file(stale_count, new_count) -> None:
    disk = disk_with(log_of([1] * 3 + [2] * stale_count))
    older = disk.files()[JOURNAL_FILE]
    log = log_of([1] * 3 + [4] * new_count)
    with closing(Journal.open(disk, TINY)) as journal:
        journal.truncate_from(4)
        for entry in log[3:]:
            journal.append(entry.index, entry.term, entry.payload)
        journal.sync()
    disk.put_files({JOURNAL_FILE: older})

    assert not salvaged(disk).is_usable or repair(disk, log) is not None


@pytest.mark.parametrize(("peer_terms", "is_repaired"), [((*TERMS, 6), True), ((*TERMS[:5], 3, 3, 3), False)])
def test_a_lost_journal_is_fetched_although_the_last_term_had_no_leader(peer_terms, is_repaired):
    disk = disk_with(log_of(TERMS))
    for name in disk.list("journal"):
        disk.remove(f"journal/{name}")

    assert (repair(disk, log_of(peer_terms), term=5) is None) == is_repaired


def test_a_lost_last_entry_gives_way_to_the_log_of_the_current_terms_leader():
    disk = disk_with(log_of((1, 1, 2, 2)))
    disk.flip_bit(JOURNAL_FILE, place(4) + 24)

    assert repair(disk, log_of((1, 1, 2, 3, 3, 4))) is None
    assert entries(disk) == log_of((1, 1, 2, 3))
