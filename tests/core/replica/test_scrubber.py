"""Which copy a running node takes for a damaged file, and what it does without one."""

from itertools import groupby
from types import SimpleNamespace

import pytest

from raftpay.config import ScrubConfig
from raftpay.core.history.chain import lookup_of, number_in
from raftpay.core.raft.io.file_transfer import entry_name
from raftpay.core.replica.scrub_items import ScrubParts
from raftpay.core.replica.scrubber import Scrubber
from raftpay.core.storage.atomic_files import run_steps
from raftpay.core.storage.journal import Journal
from raftpay.core.storage.marker_files import read_scrub_position, save_scrub_position
from raftpay.errors import CorruptionError, DiskFullError, StorageError
from tests.core.replica.peer_files import PeerFiles
from tests.harness.lone_node import JOURNAL, START_INDEX
from tests.harness.tables import table

# The log of the `scrubber` fixture ends with this entry.
LAST_INDEX = 42


@pytest.fixture
def scrubber(node):
    """The node has a snapshot, sealed history, and a journal of which no entry is in memory."""
    node.pay(LAST_INDEX - START_INDEX)
    info = node.take_snapshot()
    node.journal.close()
    node.journal = Journal.open(node.disk, JOURNAL)
    entries = node.journal.entries(1, node.journal.last_index, bytes_max=1 << 20)
    payloads = {entry_name(entry.index, entry.term): entry.payload for entry in entries}
    node.raft.files = PeerFiles(node.disk.files() | payloads)
    # What Raft was asked to do without.
    node.given_up = []
    node.raft.snapshots = SimpleNamespace(
        store=node.snapshots,
        is_wanted=True,
        table_files=lambda: {file.name: file for file in info.header.table_files},
        compact_past=node.given_up.append,
        lose=lambda info, _error: node.given_up.append(info.name),
        lose_table_file=lambda file, _error: node.given_up.append(file.name),
    )
    parts = ScrubParts(node.journal, node.raft, node.archive, node.background)
    return Scrubber(ScrubConfig(interval_s=10), parts, node.clock_ns)


def run_with_syncs(node, seconds):
    for _ in range(2 * seconds):
        node.run_s(0.5)
        node.journal.sync()


def one_pass(node, scrubber):
    scrubber.start()
    run_with_syncs(node, 15)  # That is one and a half of its intervals.
    scrubber.stop()


def rot(node, name, offset=20):
    node.disk.flip_bit(name, offset)
    return name


def rot_entries(node, *indexes):
    journal_file = node.journal._file_of(indexes[0])
    for index in indexes:
        rot(node, journal_file.file.name, journal_file.offset_of(index) + 60)  # That is in the entry's payload.
    return journal_file.file.name


def lose(node, name):
    node.disk.remove(name)
    return name


def table_file(node, *, is_in_use):
    names = [file.name for file in node.snapshots.newest.header.table_files]
    return next(name for name in names if (name in node.snapshots.tables.in_use) == is_in_use)


def rot_several_entries(node):
    return rot_entries(node, 4, 5, 7)


def rot_table_that_is_in_memory(node):
    return rot(node, table_file(node, is_in_use=False))


IRREPLACEABLE = {
    "history": lambda node: rot(node, node.archive.files[0].name),
    "lost history": lambda node: lose(node, node.archive.files[-1].name),
    "a table that is only on disk": lambda node: rot(node, table_file(node, is_in_use=True)),
}


def scrub_with_copies(node, scrubber, harm, copies):
    """Check that a pass finds the harm, leaves no new file and does not stop the node. Return the harmed file."""
    names = set(node.disk.files())
    name = harm(node)
    node.raft.files.copies = copies

    one_pass(node, scrubber)

    assert scrubber.report.found == 1
    assert node.raft.failures == []
    assert set(node.disk.files()) <= names
    return name


@table("harm", {**IRREPLACEABLE, "entries": rot_several_entries, "a table in memory": rot_table_that_is_in_memory})
def test_an_intact_copy_repairs_a_file(node, scrubber, harm):
    name = scrub_with_copies(node, scrubber, harm, ["wrong", "intact"])

    assert scrubber.report.repaired == 1
    assert scrubber.damaged == []
    assert not node.disk.is_damaged(name)


@table("harm", IRREPLACEABLE)
def test_without_an_intact_copy_a_file_that_is_needed_stays_damaged(node, scrubber, harm):
    name = scrub_with_copies(node, scrubber, harm, ["wrong", "none"])

    assert scrubber.report.repaired == 0
    assert "no peer has an intact copy" in "".join(scrubber.damaged)
    assert node.given_up == []
    assert (name in node.snapshots.tables.damaged) == (name in scrubber.table_files)


def test_without_an_intact_copy_the_log_is_compacted_past_damaged_entries(node, scrubber):
    scrub_with_copies(node, scrubber, rot_several_entries, ["wrong", "none"])

    assert scrubber.report.repaired == 0
    assert "will be compacted past it" in "".join(scrubber.damaged)
    assert node.given_up == [node.journal.files[0].last_index]


def test_without_an_intact_copy_a_table_that_is_in_memory_gets_a_new_snapshot(node, scrubber):
    name = scrub_with_copies(node, scrubber, rot_table_that_is_in_memory, ["wrong", "none"])

    assert scrubber.report.repaired == 0
    assert "a new snapshot" in "".join(scrubber.damaged)
    assert node.given_up == [name]
    assert name in node.snapshots.tables.damaged
    assert name in scrubber.table_files


however_it_is_found = pytest.mark.parametrize("is_reported", [False, True], ids=["in a pass", "by a reader"])


def scrub_without_peers(node, scrubber, harm, is_reported):
    name = harm(node)
    node.raft.commit_index = LAST_INDEX - 1
    if is_reported:
        scrubber.check_soon(name)
        run_with_syncs(node, 1)
    else:
        one_pass(node, scrubber)


def reasons_to_stop(node):
    return "".join(map(str, node.raft.failures))


@table(
    "harm",
    {
        "an entry that is in memory": lambda node: rot_entries(node, node.pay()),
        "a journal file's header": lambda node: rot(node, node.journal.files[0].file.name),
        "the end of a journal file": lambda node: rot(node, node.journal.files[0].file.name, JOURNAL.file_bytes - 1),
        "a lookup file": lambda node: rot(node, lookup_of(node.archive.files[-1].name)),
    },
)
@however_it_is_found
def test_without_peers_a_node_repairs_what_it_can_write_again(node, scrubber, harm, is_reported):
    scrub_without_peers(node, scrubber, harm, is_reported)

    assert scrubber.report.repaired == 1
    assert scrubber.damaged == []
    assert node.raft.failures == []
    assert node.given_up == []


@table(
    "harm, remedy",
    {
        "a snapshot": (lambda node: rot(node, node.snapshots.newest.name), "another one is being taken"),
        "an old journal file is lost": (lambda node: lose(node, node.journal.files[0].file.name), "compacted"),
        "the last committed entry": (lambda node: rot_entries(node, LAST_INDEX - 1), "compacted"),
    },
)
@however_it_is_found
def test_without_peers_a_node_gives_up_what_a_new_snapshot_replaces(node, scrubber, harm, remedy, is_reported):
    scrub_without_peers(node, scrubber, harm, is_reported)

    assert scrubber.report.repaired == 0
    assert remedy in "".join(scrubber.damaged)
    assert node.raft.failures == []
    assert node.given_up


@table(
    "harm, failure",
    {
        "the last journal file is lost": (lambda node: lose(node, node.journal.files[-1].file.name), "writes to it"),
        "an entry that may not be committed": (lambda node: rot_entries(node, LAST_INDEX), "cannot be repaired"),
    },
)
@however_it_is_found
def test_without_peers_a_node_stops_for_damage_that_it_can_neither_repair_nor_leave_behind(
    node, scrubber, harm, failure, is_reported
):
    scrub_without_peers(node, scrubber, harm, is_reported)

    assert scrubber.report.repaired == 0
    assert scrubber.damaged == []
    assert failure in reasons_to_stop(node)
    assert node.given_up == []


def test_an_entry_counts_as_repaired_only_after_an_fsync(node, scrubber):
    scrubber.check_soon(rot_entries(node, node.pay()))

    node.run_s(1)
    assert scrubber.report.repaired == 0
    run_with_syncs(node, 1)
    assert scrubber.report.repaired == 1


@pytest.mark.parametrize("event", ["compacted", "cut off", "replaced"])
def test_a_copy_is_not_written_if_its_entry_has_gone_while_it_was_fetched(node, scrubber, event):
    def meanwhile():
        if event == "compacted":
            node.journal.compact_to(30)
        else:
            node.journal.truncate_from(5)
        if event == "replaced":
            node.journal.append(5, 4, bytes(size))

    size = len(node.journal.entry(5).payload)
    node.raft.files.copies = ["intact"]
    node.raft.files.meanwhile = meanwhile
    node.journal.rewrite = pytest.fail
    rot_entries(node, 5)

    one_pass(node, scrubber)

    assert scrubber.report.found == 1
    assert node.raft.failures == []
    assert node.given_up == []


def test_damage_is_counted_once_and_repaired_when_a_peer_is_back(node, scrubber):
    rot(node, node.archive.files[0].name)

    for copies in ([], [], ["intact"]):
        node.raft.files.copies = copies
        one_pass(node, scrubber)
        assert bool(scrubber.damaged) == (not copies)

    assert scrubber.report.passes == 3
    assert scrubber.report.found == 1
    assert scrubber.report.repaired == 1


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_file_that_reads_well_or_is_obsolete_at_the_second_look_is_not_damaged(node, scrubber, is_removed):
    def open_file(opened):
        looks.append(opened)
        if len(looks) == 2 and is_removed:
            node.snapshots.newest = None
        elif len(looks) == 2:
            rot(node, opened)  # That flips the bit back.
        return node.disk.open(opened)

    looks = []
    node.background.open = open_file

    node.result_of(scrubber.check_now(rot(node, node.snapshots.newest.name)))

    assert len(looks) == 2
    assert scrubber.report.found == 0
    assert node.given_up == []


def raising(error):
    def fail(*_):
        raise error

    return fail


def check_history_file(node, scrubber, open_file):
    node.raft.files.copies = ["intact"]
    node.background.open = open_file
    node.result_of(scrubber.check_now(node.archive.files[0].name))


def test_a_file_is_not_replaced_because_the_process_has_too_many_open_files(node, scrubber):
    for open_file in (raising(StorageError("EMFILE")), node.disk.open):
        check_history_file(node, scrubber, open_file)

        assert scrubber.report.found == 0
        assert scrubber.report.repaired == 0
        assert scrubber.damaged == []


def test_a_repair_counts_only_once_the_file_reads_well(node, scrubber):
    check_history_file(node, scrubber, raising(CorruptionError("bad")))
    assert scrubber.report.found == 1
    assert scrubber.report.repaired == 0
    assert "is corrupt again" in "".join(scrubber.damaged)

    check_history_file(node, scrubber, node.disk.open)
    assert scrubber.report.repaired == 1
    assert scrubber.damaged == []


def seal_three_segments(node):
    node.pay(60)  # That makes 100 payments, and a segment has 32.
    for segment in node.ledger.segments():
        run_steps(node.archive.seal(segment.rows()))


def test_a_pass_goes_on_where_the_last_one_was_interrupted_and_misses_nothing(node, scrubber, monkeypatch):
    def open_file(name):
        if name.endswith("-transfers.parquet"):
            seen.append((number_in(name), read_scrub_position(node.disk)))
        return node.disk.open(name)

    monkeypatch.setattr("raftpay.core.replica.scrubber._SAVE_S", 0)
    seen = []
    seal_three_segments(node)
    run_steps(save_scrub_position(node.disk, 2))
    node.background.open = open_file

    one_pass(node, scrubber)

    assert seen == [(2, 2), (0, 0), (1, 1)]
    assert read_scrub_position(node.disk) == 0


def test_a_repair_that_ends_while_the_history_is_checked_is_logged_before_the_pass_ends(node, scrubber, caplog):
    def open_file(name):
        if name.endswith("-transfers.parquet"):
            seen.append(caplog.messages.count("scrub: repaired"))
            node.raft.snapshots.is_wanted = False  # A new snapshot has replaced the damaged one.
        return node.disk.open(name)

    seen = []
    seal_three_segments(node)
    rot(node, node.snapshots.newest.name)
    node.background.open = open_file

    one_pass(node, scrubber)

    assert seen == [0, 1, 1]


def test_a_file_of_any_segment_is_repaired_each_time_that_a_reader_reports_it(node, scrubber):
    seal_three_segments(node)
    name = lookup_of(node.archive.files[-1].name)

    for count in (1, 2):
        scrubber.check_soon(rot(node, name))
        node.run_s(1)
        assert scrubber.report.repaired == count


def test_a_stopped_scrubber_writes_nothing(node, scrubber):
    node.raft.files.copies = ["intact"]
    name = rot(node, node.archive.files[0].name)
    scrubber.check_soon(name, pytest.fail)

    scrubber.stop()
    node.run_s(1)

    assert node.disk.is_damaged(name)


COPIED = {
    "history": lambda node: node.archive.files[0].name,
    "a table": lambda node: table_file(node, is_in_use=True),
}


@table("choose", COPIED)
def test_a_download_that_breaks_off_leaves_no_file_behind(node, scrubber, choose):
    def break_off(_name, _size_max, take, then, **_):
        take(b"a beginning", 0)
        then(None)

    node.raft.files.fetch = break_off
    names = set(node.disk.files())

    node.result_of(scrubber.check_now(rot(node, choose(node))))

    assert set(node.disk.files()) == names


def fail_to_store_a_copy(node, scrubber, name, error):
    node.raft.files.copies = ["intact"]
    node.disk.rename = raising(error)
    node.result_of(scrubber.check_now(rot(node, name)))


@table("choose", COPIED)
def test_a_copy_that_does_not_fit_on_the_disk_does_not_stop_the_node(node, scrubber, choose):
    fail_to_store_a_copy(node, scrubber, choose(node), DiskFullError("full"))

    assert node.raft.failures == []
    assert scrubber.report.repaired == 0


@table("choose", COPIED)
def test_a_copy_whose_write_fails_stops_the_node(node, scrubber, choose):
    fail_to_store_a_copy(node, scrubber, choose(node), StorageError("io"))

    assert "io" in reasons_to_stop(node)
    assert scrubber.report.repaired == 0


def fail_to_save_the_position(node, scrubber, error):
    run_steps(save_scrub_position(node.disk, 1))
    node.disk.interrupt(0, error)
    scrubber.start()
    node.run_s(15)


def test_a_position_that_does_not_fit_on_the_disk_does_not_stop_the_node(node, scrubber):
    fail_to_save_the_position(node, scrubber, DiskFullError("full"))

    assert node.raft.failures == []


def test_a_position_whose_write_fails_stops_the_node(node, scrubber):
    fail_to_save_the_position(node, scrubber, StorageError("io"))

    assert "io" in reasons_to_stop(node)


def test_a_copy_in_other_bytes_than_the_snapshot_names_gets_a_new_snapshot(node, scrubber):
    def change_digest():
        node.archive.has = lambda _file: False

    reasons = []
    node.raft.snapshots.request = reasons.append
    node.raft.files.copies = ["intact"]
    node.raft.files.meanwhile = change_digest

    node.result_of(scrubber.check_now(rot(node, node.archive.files[0].name)))

    assert len(reasons) == 1
    assert scrubber.damaged == []


def test_a_table_that_an_operator_has_put_back_is_trusted_again(node, scrubber):
    name = rot(node, table_file(node, is_in_use=True))
    node.result_of(scrubber.check_now(name))
    assert name in node.snapshots.tables.damaged

    node.disk.put_files({name: node.raft.files.files[name]})
    node.result_of(scrubber.check_now(name))

    assert node.snapshots.tables.damaged == set()
    assert scrubber.damaged == []


def test_a_snapshot_counts_as_repaired_once_another_has_been_taken(node, scrubber):
    node.result_of(scrubber.check_now(rot(node, node.snapshots.newest.name)))

    node.raft.snapshots.is_wanted = False

    assert scrubber.damaged == []
    assert scrubber.report.repaired == 1


def test_a_pass_reads_each_file_once_and_reports_how_much_and_when(node, scrubber):
    def open_file(name):
        names.append(name)
        return open_counted(name)

    names = []
    open_counted = node.background.open
    node.background.open = open_file
    begun_ns = node.clock_ns()

    one_pass(node, scrubber)

    assert len(names) == len(set(names))
    assert set(names) > {*node.archive.derived, *scrubber.table_files}
    assert scrubber.report.last_pass_bytes == node.background.read_bytes
    assert begun_ns < scrubber.report.last_pass_ended < node.clock_ns()


@table("save_s, positions", {"a slow pass": (0, [0, 1, 2, 0]), "a quick one": (60, [0])})
def test_a_restart_during_the_indexes_would_go_on_with_the_oldest_segment(
    node, scrubber, monkeypatch, save_s, positions
):
    def open_file(name):
        seen.append(read_scrub_position(node.disk))
        return node.disk.open(name)

    monkeypatch.setattr("raftpay.core.replica.scrubber._SAVE_S", save_s)
    seen = []
    seal_three_segments(node)
    node.background.open = open_file

    one_pass(node, scrubber)

    assert [position for position, _ in groupby(seen)] == positions
