"""A node that lacks history takes only verified copies, and is no full copy of the ledger until it has them all."""

from contextlib import closing
from itertools import pairwise
from types import SimpleNamespace

import pytest

from raftpay.core.history.missing import is_partial, mark_partial
from raftpay.core.ledger.slices import HistoryWait
from raftpay.core.raft.io.file_transfer import FileTransfers
from raftpay.core.raft.state_machine import SnapshotOptions
from raftpay.core.replica.history_fetcher import HistoryFetcher
from raftpay.core.replica.stored import StoredReplica
from raftpay.core.storage.atomic_files import read_parts, run_steps
from raftpay.core.storage.marker_files import has_history_source, save_history_source
from raftpay.errors import DiskFullError, HistoryMissingError, StorageError
from raftpay.recovery.backup.history_source import BackupSource
from raftpay.recovery.backup.rebuild import fetch_state
from raftpay.recovery.backup.upload import put_snapshot
from raftpay_lab.sim.world.disk import SimDisk
from tests.core.replica.peer_files import PeerFiles
from tests.harness.lone_node import CLUSTER, OWN, PARTS, URL
from tests.harness.tables import case, nothing, table


@pytest.fixture
def partial(node):
    """A replica that was restored lazily. Its peers and its backup have the node's files."""
    node.machine.names_summaries = True
    node.pay(40)
    info = node.take_snapshot()
    snapshot = put_snapshot(node.disk, node.backups, CLUSTER, OWN, info)
    disk = SimDisk()
    fetch_state(disk, CLUSTER, snapshot, lambda name, _digest: read_parts(node.disk, name), is_lazy=True)
    run_steps(mark_partial(disk, info.header.files))
    save_history_source(disk, URL, b"")
    node.raft.files = PeerFiles(node.disk.files())
    node.raft.snapshot_index = info.index
    node.raft.history = SimpleNamespace(
        is_holding_up_log=False, is_known_partial=lambda _peer: False, has_up_to=lambda _peer, _index: True
    )
    with closing(StoredReplica.open(disk, node.options, PARTS)) as replica:
        replica.fetcher = HistoryFetcher(replica.archive, node.raft, node.background)
        BackupSource(replica, node.environment, "", None).start()
        yield replica
    assert node.raft.failures == []


def assert_every_sign_says(node, replica, *, lacks_history):
    assert node.raft.history.is_partial == lacks_history
    assert is_partial(replica.disk) == lacks_history
    assert has_history_source(replica.disk) == lacks_history
    assert bool(replica.fetcher.info) == lacks_history


@table(
    "copies, has_backup",
    {
        "the second peer": case(copies=["wrong", "intact"], has_backup=False),
        "the backup": case(copies=["wrong", "none"], has_backup=True),
    },
)
def test_each_source_is_tried_until_one_has_the_right_rows(node, partial, copies, has_backup):
    node.raft.files.copies = copies
    if not has_backup:
        node.objects.clear()

    partial.fetcher.look()
    node.run_s(1)

    assert node.raft.files.warned == {"n2"}
    assert_every_sign_says(node, partial, lacks_history=False)
    (transfer,) = partial.ledger.lookup_transfers(["t3"])
    assert transfer is not None
    assert [transfer] == node.ledger.lookup_transfers(["t3"])


def test_a_node_lacks_history_while_no_source_has_the_right_rows(node, partial):
    node.raft.files.copies = ["wrong", "none"]
    node.objects.clear()

    partial.fetcher.look()
    node.run_s(1)

    assert node.raft.files.warned == {"n2"}
    assert_every_sign_says(node, partial, lacks_history=True)
    assert "is missing from the backup" in partial.fetcher.info.problem


def test_the_next_entry_waits_for_its_history_and_a_request_is_refused_at_once(node, partial):
    fetcher = partial.fetcher
    node.objects.clear()
    ended = []
    fetcher.next_entry_wait = HistoryWait([0])
    request = HistoryWait([0])

    fetcher.wait(fetcher.next_entry_wait, lambda: ended.append("entry"))
    fetcher.wait(request, lambda: ended.append("request"))
    node.run_s(1)

    assert ended == ["request"]
    assert type(request.error) is HistoryMissingError
    assert request.is_over is True
    assert "cannot apply the latest payments" in fetcher.read_refusal()

    node.raft.files.copies = ["intact"]
    fetcher.look()
    node.run_s(1)

    assert ended == ["request", "entry"]
    assert fetcher.next_entry_wait.is_over is True
    assert fetcher.read_refusal() == ""


@pytest.mark.parametrize(("copy", "share_done"), [("intact", 1), ("wrong", 0)])
def test_only_history_that_is_kept_counts_as_progress(node, partial, copy, share_done):
    node.objects.clear()
    node.raft.files.copies = [copy]
    size_bytes = sum(file.size_bytes for file in node.archive.files)

    partial.fetcher.look()
    node.run_s(1)
    partial.fetcher.look()

    history = node.raft.history
    assert history.fetched_bytes == share_done * size_bytes
    assert history.left_bytes == (1 - share_done) * size_bytes


def test_files_that_are_on_disk_already_need_no_source(node, partial):
    node.objects.clear()
    partial.disk.put_files({file.name: node.disk.files()[file.name] for file in node.archive.files})

    partial.fetcher.look()
    node.run_s(1)

    assert partial.fetcher.info is None


def fail_to_store_a_segment(node, replica, error):
    replica.disk.interrupt(1, error)
    replica.fetcher.look()
    node.run_s(0.4)  # A second attempt would follow after 0.5 s.


def test_a_segment_that_does_not_fit_on_the_disk_waits_for_room(node, partial):
    fail_to_store_a_segment(node, partial, DiskFullError("full"))

    assert "is full" in partial.fetcher.info.problem
    assert node.raft.failures == []


def test_a_segment_whose_write_fails_stops_the_node(node, partial):
    fail_to_store_a_segment(node, partial, StorageError("io"))

    assert partial.fetcher.info.problem == ""
    assert len(node.raft.failures) == 1
    node.raft.failures.clear()  # The fixture expects none at its end.


def test_a_segment_that_nobody_has_is_asked_for_less_and_less_often(node, partial):
    node.objects.clear()
    times_s = []
    node.before["get history/"] = lambda: times_s.append(node.loop.time())

    for _ in range(45):
        partial.fetcher.look()
        node.run_s(0.1)

    pauses_s = [later - earlier for earlier, later in pairwise(times_s)]
    assert pauses_s == pytest.approx([0.5, 1, 2], abs=0.15)  # An attempt also waits for the next look.


def test_a_snapshot_ends_the_wait_of_the_entry_that_it_replaces(node, partial):
    fetcher = partial.fetcher
    node.objects.clear()
    assert node.raft.history.is_partial is True
    assert node.raft.history.needed_index == node.raft.snapshot_index
    fetcher.next_entry_wait = HistoryWait([0])
    fetcher.wait(fetcher.next_entry_wait, nothing)
    node.raft.leader_commit_index = 99

    fetcher.note_snapshot_loaded()
    node.run_s(1)

    assert fetcher.next_entry_wait.is_over is True
    assert node.raft.history.needed_index == 99


def test_a_stopped_fetcher_writes_nothing(node, partial):
    files = partial.disk.files()
    partial.fetcher.look()

    partial.fetcher.stop()
    for _ in range(2):
        node.run_s(1)
        partial.fetcher.look()

    assert partial.disk.files() == files


def test_a_stopped_fetcher_asks_its_peers_for_nothing_more(node, partial):
    asked = []
    files = node.raft.files = FileTransfers(
        journal=partial.journal,
        disk=partial.disk,
        options=SnapshotOptions(),
        now=node.loop.time,
        send=lambda peer, _request: asked.append(peer),
        connected=lambda: ["n2"],
    )
    partial.fetcher.look()
    node.run_s(0.1)
    assert asked
    asked.clear()

    partial.fetcher.stop()
    node.run_s(0.1)
    files.on_reconnected("n2")  # A download that is still under way would repeat its request.
    files.tick()

    assert asked == []
