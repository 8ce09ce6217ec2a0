"""What `raftpay backup now` takes from a running node's directory, and when a folder is accepted as the target."""

import time
from dataclasses import replace

import pytest

from raftpay.backup import objects, upload
from raftpay.backup.catalog import link_at
from raftpay.backup.repository import BackupRepository
from raftpay.backup.stores.bucket import END_MARKER
from raftpay.backup.stores.store import FolderStore, open_store
from raftpay.backup.target import BackupTarget
from raftpay.backup.upload import AppliedState, take_backup
from raftpay.config import BackupConfig
from raftpay.errors import CorruptionError, DamagedFileError, DiskFullError, HistoryMissingError, Rejected, StorageError
from raftpay.history.missing import mark_partial
from raftpay.storage.atomic_files import run_steps
from tests.backup.saving import fill_segment, object_of
from tests.backup.shipping import stored
from tests.lone_node import CLUSTER, OWN, RIVAL, command
from tests.tables import expecting, table

pytestmark = pytest.mark.usefixtures("without_fsync")


@pytest.fixture
def back_up(node, tmp_path):
    def take(index):
        node.copy_to(tmp_path / "n1")
        return take_backup(tmp_path / "n1", node.backups, lambda: AppliedState(OWN, index, ""))

    return take


@table(
    "applied, compacts, start",
    {
        "after both snapshots": (21, True, 20),
        "at the newest": (20, False, 20),
        "the newest was taken after the node had answered": (19, False, 4),
        "both were": (3, False, 0),
        "and the log was compacted": (19, True, CorruptionError("expected 5 to 19")),
        "the journal does not show the entry yet": (23, False, CorruptionError("expected 21 to 23")),
    },
)
def test_a_state_begins_with_the_newest_snapshot_that_is_not_ahead_of_it(node, back_up, applied, compacts, start):
    for count in (2, 16):
        node.pay(count)
        node.take_snapshot(compacts=compacts)
    node.pay(2)

    with expecting(start):
        assert back_up(applied).start == start

    assert len(node.backups.newest_states(CLUSTER, OWN)) == isinstance(start, int)
    assert f"states/{END_MARKER}" in node.objects


@pytest.mark.parametrize("dropped", [0, 1])
def test_the_journal_must_have_the_first_entry_after_the_snapshot(node, back_up, dropped):
    node.pay(20, is_applied=False)
    start = node.journal.segments[0].last_index - dropped
    node.raft.release(start)
    node.take_snapshot()
    node.journal.compact_to(start + dropped)

    with expecting(CorruptionError(f"expected {start + 1} to") if dropped else None):
        assert back_up(22).start == start


@pytest.mark.parametrize(("bytes_max", "ends"), [(1, [3, 4, 5, 6, 7, 8, 10]), (9999, [3, 5, 6, 8, 10])])
def test_only_applied_entries_that_the_backup_lacks_are_added_and_chained(node, back_up, monkeypatch, bytes_max, ends):
    monkeypatch.setattr(upload, "BLOCK_BYTES_MAX", bytes_max)
    node.pay(8)
    for first, last in [(1, 3), (6, 6), (10, 10)]:
        node.ship(first, last)

    back_up(8)

    blocks = node.backups.history(CLUSTER).blocks
    assert [block.last for block in blocks] == ends
    assert all(block.before == link_at(node.journal, block.first - 1) for block in blocks)


@pytest.mark.parametrize("index", [3, 4])
def test_another_log_is_not_continued(node, back_up, index):
    node.put_log(OWN, index, index, payload=command(1))

    with pytest.raises(Rejected, match=f"log entry {index} that this cluster lacks"):
        back_up(node.pay(2))


@pytest.mark.parametrize("place", [0, -1], ids=["the last piece", "an earlier piece"])
def test_a_file_that_lacks_a_piece_is_uploaded_again_and_no_other(node, monkeypatch, place):
    monkeypatch.setattr(objects, "PIECE_BYTES", 500)
    node.pay(3)
    info = node.take_snapshot()
    upload.put_snapshot(node.disk, node.backups, CLUSTER, OWN, info)
    whole = dict(node.objects)
    pieces = sorted(name for name in whole if name.startswith("snapshots-"))
    del node.objects[pieces[place]]
    node.route.changes.clear()

    upload.put_snapshot(node.disk, node.backups, CLUSTER, OWN, info)

    assert len(pieces) > 1
    assert (node.objects, sorted(node.route.changes)) == (whole, pieces)


@table(
    "now_there, is_restarted, refusal",
    {
        "an empty mount point": (None, False, StorageError("Mount its volume")),
        "the same after a restart": (None, True, StorageError("Mount its volume")),
        "another cluster's backup": (RIVAL, True, StorageError("Mount its volume")),
        "a copy of the backup": (OWN, False, None),
    },
)
def test_another_folder_at_the_same_path_must_have_this_backup(node, tmp_path, now_there, is_restarted, refusal):
    def start():
        return BackupTarget(node, CLUSTER, BackupConfig(folder.as_uri()), environment)

    environment = replace(node.environment, open_store=open_store)
    folder = tmp_path / "target"
    folder.mkdir()
    target = start()
    target.check_writable()
    assert list(folder.iterdir()) == []
    folder.rename(tmp_path / "unmounted")
    folder.mkdir()
    if now_there:
        BackupRepository(FolderStore(folder)).add(node.put_state(now_there))

    with expecting(refusal):
        (start() if is_restarted else target).open()


@table(
    "errors, refusal",
    {
        "a file has changed four times": ([StorageError("changed")] * 4, None),
        "five times": ([StorageError("changed")] * 5, StorageError("changed")),
        "the target is full": ([DiskFullError("full")], DiskFullError("full")),
    },
)
def test_how_often_a_backup_is_tried(node, tmp_path, errors, refusal):
    def applied():
        if error := next(remaining, None):
            raise error.with_traceback(None)
        return AppliedState(OWN, 3, "")

    remaining = iter(errors)
    node.pay()
    with expecting(refusal):
        assert take_backup(node.copy_to(tmp_path / "n1"), node.backups, applied).index == 3


@pytest.fixture
def snapshot(node):
    """It names one segment of history, and table files."""
    node.pay()
    fill_segment(node, "u")
    return node.take_snapshot()


@table(
    "is_fetching, folder, refusal",
    {
        "a segment that it has yet to fetch": (True, "archive/", None),
        "a segment that it has lost": (False, "archive/", DamagedFileError("", "is missing or damaged")),
        "a table file": (True, "tables/", DamagedFileError("", "is missing or damaged")),
    },
)
def test_which_file_a_node_may_lack_if_the_backup_has_it(node, snapshot, is_fetching, folder, refusal):
    upload.put_snapshot(node.disk, node.backups, CLUSTER, OWN, snapshot)
    if is_fetching:
        run_steps(mark_partial(node.disk, node.archive.files))
    node.disk.remove(next(file.name for file in snapshot.header.files if file.name.startswith(folder)))
    with expecting(refusal):
        upload.put_snapshot(node.disk, node.backups, CLUSTER, OWN, snapshot)


def test_while_neither_has_a_segment_a_node_uploads_the_rest_of_its_history_and_no_snapshot(node, snapshot):
    absent, *fetched = node.archive.files
    run_steps(mark_partial(node.disk, node.archive.files))
    node.disk.remove(absent.name)
    with pytest.raises(HistoryMissingError, match=absent.name):
        upload.put_snapshot(node.disk, node.backups, CLUSTER, OWN, snapshot)
    assert stored(node, ("history/", "snapshots-")) == sorted(map(object_of, fetched)) != []


def test_a_segment_that_vanishes_during_an_upload_is_not_taken_for_one_that_will_be_fetched(node, snapshot):
    files = upload.snapshot_files(node.disk, CLUSTER, OWN, snapshot, {})
    node.disk.remove(node.archive.files[0].name)
    with pytest.raises(StorageError) as raised:
        upload.put_files(node.disk, node.backups, files)
    assert not isinstance(raised.value, HistoryMissingError)


@pytest.fixture
def pieces(node, snapshot, monkeypatch):
    """The last piece and then the others of a stored file, beside which a failed upload has left one more."""
    monkeypatch.setattr(objects, "PIECE_BYTES", 1000)
    upload.put_snapshot(node.disk, BackupRepository(node.backups.store), CLUSTER, OWN, snapshot)
    names = stored(node, object_of(node.archive.files[0]))
    node.objects[f"{names[0]}.{'0' * 64}"] = node.objects[names[1]]
    return names


@pytest.mark.parametrize("place", [0, 1], ids=["the last", "an earlier one"])
def test_a_piece_that_a_failed_upload_has_left_does_not_make_up_for_another(node, snapshot, pieces, place):
    del node.objects[pieces[place]]

    upload.put_snapshot(node.disk, node.backups, CLUSTER, OWN, snapshot)

    assert b"".join(node.backups.objects.file(pieces[0])) == node.disk.files()[node.archive.files[0].name]


def test_no_backup_builds_on_a_file_whose_list_of_pieces_is_damaged(node, snapshot, pieces):
    node.objects[pieces[0]] += b"rot"

    with pytest.raises(CorruptionError, match=f"Move {pieces[0]} out of the target"):
        upload.put_snapshot(node.disk, node.backups, CLUSTER, OWN, snapshot)


def test_a_backup_is_never_dated_before_its_last_payment(node, tmp_path):
    node.copy_to(tmp_path / "n1")
    applied = AppliedState(OWN, node.raft.applied_index, "", ledger_time=time.time_ns() + 3600 * 10**9)

    assert take_backup(tmp_path / "n1", node.backups, lambda: applied).taken_ns == applied.ledger_time
