"""A sync that writes small entries to their journal file and to the mirror at the same time."""

from contextlib import closing, suppress
from dataclasses import replace
from itertools import count

import pytest

from raftpay.core.storage.disk import RealDisk
from raftpay.core.storage.journal import Journal
from raftpay.core.storage.journal_file import journal_file_name
from raftpay.core.storage.journal_format import RECORD_HEADER_BYTES, SUPERBLOCK_SLOT_BYTES, cluster_hash
from raftpay.core.storage.journal_salvage import EntryId, SalvagedJournal
from raftpay.core.storage.overlay import OverlayDisk
from raftpay.core.storage.superblock import Superblock
from raftpay.core.storage.superblock_mirror import MIRROR_NAME
from raftpay.core.storage.tail_copy import RECORDS_BYTES_MAX
from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay_lab.sim.world.disk import PowerLossError, SimDisk, SimFile
from tests.core.storage.even_journal import disk_with
from tests.core.storage.journal_model import TINY, payload_of
from tests.core.storage.tears import TEARS, Kept, Tear

OPTIONS = replace(TINY, file_bytes=128 * 1024, first_file_bytes=128 * 1024)
JOURNAL_FILE = journal_file_name(1)
SLOTS_BYTES = 4 * SUPERBLOCK_SLOT_BYTES
ONLY_THE_COPY = Tear(journal_file=Kept.NOTHING, copy=Kept.ALL)


def append(journal, size=1500, *, term=1):
    index = journal.last_index + 1
    journal.append(index, term, payload_of(index, size, 0))


def sync(journal):
    """Return whether the sync has used a copy."""
    job = journal.begin_sync()
    job.run()
    journal.complete_sync(job)
    return job.mirror_write.is_copy


def stop_after_both_writes(disk, journal):
    job = journal.begin_sync()
    disk.interrupt(1, PowerLossError())
    with pytest.raises(PowerLossError):
        job.run()


def check_refused(files, synced_index):
    with pytest.raises(CorruptionError, match=f"entries up to {synced_index} were synced"):
        Journal.open(disk_with(files), OPTIONS)


def only_mirror(disk):
    return {MIRROR_NAME: disk.synced_files()[MIRROR_NAME]}


@pytest.fixture
def disk():
    return SimDisk()


@pytest.fixture
def journal(disk):
    """Has the synced entries 1 to 3, and copies of the last two."""
    opened = Journal.open(disk, OPTIONS)
    for index in (1, 2, 3):
        append(opened)
        assert sync(opened) == (index > 1)
    return opened


@pytest.mark.parametrize("tear", TEARS, ids=str)
def test_an_interrupted_sync_keeps_its_entry_if_either_write_is_whole(disk, journal, tear):
    append(journal)
    stop_after_both_writes(disk, journal)
    left = disk_with(tear.strike(disk.files(), disk.synced_files()))
    proven_index = 4 if tear.copy is Kept.ALL else 3
    check_refused(only_mirror(left), proven_index)

    reopened = Journal.open(left, OPTIONS)

    assert reopened.last_index == (4 if tear.keeps_entries else 3)
    assert reopened.entry(reopened.last_index) == journal.entry(reopened.last_index)
    assert ("from their copy" in str(reopened.recovery)) == (tear.copy is Kept.ALL is not tear.journal_file)


def test_a_torn_entry_is_completed_although_the_power_fails_again_at_any_step(disk, journal):
    append(journal)
    append(journal)
    journal.record_commit(5)
    stop_after_both_writes(disk, journal)
    files = ONLY_THE_COPY.strike(disk.files(), disk.synced_files())

    for steps in count():
        left = SimDisk(seed=steps)
        left.put_files(files)
        left.interrupt(steps, PowerLossError())
        with suppress(PowerLossError):
            Journal.open(left, OPTIONS)
            break
        left.crash()
        reopened = Journal.open(left, OPTIONS)
        assert (reopened.entry(5), reopened.committed_index) == (journal.entry(5), 5)
    assert steps > 5


def test_copied_entries_that_a_kill_left_in_the_page_cache_are_durable_before_a_slot_names_them(disk, journal):
    append(journal)
    stop_after_both_writes(disk, journal)
    disk.interrupt(5, PowerLossError())
    with pytest.raises(PowerLossError):
        Journal.open(disk, OPTIONS)

    assert Journal.open(disk_with(disk.synced_files()), OPTIONS).last_index == 4


def test_a_copy_does_not_hide_the_loss_of_an_earlier_entry(disk, journal):
    older = disk.files()[JOURNAL_FILE]
    for _ in range(2):
        append(journal)
        assert sync(journal)

    check_refused(disk.files() | {JOURNAL_FILE: older}, 5)


def test_a_copy_does_not_hide_a_file_from_before_a_truncation(disk, journal):
    older = disk.files()[JOURNAL_FILE]
    journal.truncate_from(3)
    for is_copied in (False, True):
        append(journal, term=2)
        assert sync(journal) == is_copied

    check_refused(disk.files() | {JOURNAL_FILE: older}, 4)


@pytest.mark.parametrize("intact_index", [4, 5])
def test_a_copy_completes_records_of_which_a_header_is_intact_although_the_entry_before_is_damaged(
    disk, journal, intact_index
):
    append(journal)
    append(journal)
    stop_after_both_writes(disk, journal)
    offset_of = journal.files[0].offset_of
    whole = disk.files()[JOURNAL_FILE]
    header = slice(offset_of(intact_index), offset_of(intact_index) + RECORD_HEADER_BYTES)
    torn = bytearray(whole[: offset_of(4)].ljust(len(whole), b"\0"))
    torn[header] = whole[header]
    torn[offset_of(3) + 20] ^= 1
    left = disk_with(disk.files() | {JOURNAL_FILE: bytes(torn)})
    with pytest.raises(CorruptionError, match="entry 3 at"):
        Journal.open(left, OPTIONS)

    salvaged = SalvagedJournal(left, cluster_hash(OPTIONS.cluster_id))

    assert salvaged.first_gap(EntryId(0, 0), 1).index == 3
    assert salvaged.fill(3, 1, journal.entry(3).payload)
    assert (salvaged.first_gap(EntryId(0, 0), 1), salvaged.entry(5)) == (None, journal.entry(5))


def test_a_copy_does_not_hide_corruption(disk, journal):
    disk.flip_bit(JOURNAL_FILE, journal.files[0].offset_of(3) + RECORD_HEADER_BYTES)

    check_refused(disk.files(), 3)


@pytest.mark.parametrize("is_overtaken", [False, True], ids=["after the sync", "during the sync"])
def test_a_truncated_entry_does_not_return_from_its_copy(disk, journal, is_overtaken):
    append(journal)
    job = journal.begin_sync()
    if is_overtaken:
        journal.truncate_from(4)
    job.run()
    if not is_overtaken:
        journal.complete_sync(job)
        journal.truncate_from(4)

    assert job.mirror_write.is_copy
    assert Journal.open(disk_with(disk.synced_files()), OPTIONS).last_index == 3


def compact(journal):
    while len(journal.files) == 1:
        append(journal, 20_000)
        sync(journal)
    journal.compact_to(journal.last_index)


@pytest.mark.parametrize("position", range(4))
@pytest.mark.parametrize("change", [compact, lambda journal: journal.record_vote_progress(7)], ids=["compact", "vote"])
def test_no_damaged_slot_makes_the_mirror_forget_later_syncs_or_a_vote(disk, journal, change, position):
    change(journal)
    for _ in range(3):
        append(journal)
        sync(journal)
    left = disk_with(only_mirror(disk))
    left.flip_bit(MIRROR_NAME, position * SUPERBLOCK_SLOT_BYTES + 20)

    known = Superblock.open(left, cluster_hash(OPTIONS.cluster_id)).current

    assert (known.synced_index, known.vote_progress) == (journal.synced_index, journal.vote_progress)


def test_the_copy_of_another_journal_is_ignored(disk, journal):
    other = SimDisk(seed=1)
    other_journal = Journal.open(other, OPTIONS)
    append(other_journal)
    sync(other_journal)
    other.put_files({MIRROR_NAME: other.files()[MIRROR_NAME][:SLOTS_BYTES] + disk.files()[MIRROR_NAME][SLOTS_BYTES:]})

    assert Journal.open(other, OPTIONS).last_index == 1


@pytest.mark.parametrize(("excess_bytes", "is_copied"), [(0, True), (1, False)])
def test_the_largest_copy_leaves_the_other_one_intact(disk, journal, excess_bytes, is_copied):
    for _ in range(2):
        append(journal, RECORDS_BYTES_MAX - RECORD_HEADER_BYTES + excess_bytes)
        job = journal.begin_sync()
        job.run()
        left = disk_with(only_mirror(disk))
        left.flip_bit(MIRROR_NAME, job.mirror_write.offset)

        assert job.mirror_write.is_copy == is_copied
        check_refused(left.files(), journal.synced_index)
        check_refused(only_mirror(disk), journal.complete_sync(job))


def fill_the_file(_, journal):
    while len(journal.files) == 1:
        append(journal)
        sync(journal)
    journal.truncate_from(journal.last_index)


def fail_an_append(disk, journal):
    disk.interrupt(0, DiskFullError("no room"))
    with pytest.raises(DiskFullError):
        append(journal, 3000)


@pytest.mark.parametrize(
    "before",
    [
        fill_the_file,
        fail_an_append,
        lambda _, journal: journal.reset(20, 1),
        lambda _, journal: journal.rewrite(2, [journal.entry(2).payload]),
    ],
    ids=["a new journal file", "a half-written record", "a reset", "a repair"],
)
def test_a_sync_that_has_more_to_write_than_new_records_uses_no_copy(disk, journal, before):
    before(disk, journal)

    for is_copied in (False, True):
        append(journal)
        assert sync(journal) == is_copied


@pytest.mark.parametrize("step", range(3), ids=["writing the copy", "syncing the journal file", "syncing the copy"])
def test_after_a_failed_step_nothing_is_reported_or_written_and_the_next_start_succeeds(disk, journal, step):
    append(journal)
    disk.interrupt(step, StorageError("Input/output error"))
    with pytest.raises(StorageError):
        journal.sync()
    operations = disk.operations
    journal.close()

    assert (journal.synced_index, disk.operations) == (3, operations)
    assert Journal.open(disk_with(disk.synced_files()), OPTIONS).last_index >= 3


def test_a_copy_for_which_the_disk_has_no_room_is_replaced_by_a_slot(disk, journal, monkeypatch):
    write = SimFile.pwrite

    def write_only_slots(file, data, offset):
        if file.name == MIRROR_NAME and offset >= SLOTS_BYTES:
            raise DiskFullError("no room")
        write(file, data, offset)

    monkeypatch.setattr(SimFile, "pwrite", write_only_slots)
    append(journal)

    assert journal.sync() == 4
    check_refused(only_mirror(disk), 4)


@pytest.mark.parametrize("is_full", [False, True])
def test_a_mirror_without_copy_areas_gets_them_if_the_disk_has_room(disk, journal, is_full):
    journal.close()
    files = disk.files() | {MIRROR_NAME: disk.files()[MIRROR_NAME][:SLOTS_BYTES]}
    left = disk_with(files)
    if is_full:
        left.capacity_bytes = sum(map(len, files.values()))
    check_refused(only_mirror(left), 3)

    reopened = Journal.open(left, OPTIONS)
    for is_copied in (False, not is_full):
        append(reopened)
        assert sync(reopened) == is_copied

    check_refused(only_mirror(left), 5)


def test_a_reader_of_a_running_journal_goes_on_seeing_its_newest_file(tmp_path):
    with closing(Journal.open(RealDisk(tmp_path), OPTIONS)) as running:
        for _ in range(2):
            append(running)
            sync(running)
        overlay = OverlayDisk(tmp_path)
        Journal.open(overlay, OPTIONS).close()
        append(running)

        with closing(overlay.open(JOURNAL_FILE)) as file:
            assert file.pread(file.size(), 0) == (tmp_path / JOURNAL_FILE).read_bytes()
