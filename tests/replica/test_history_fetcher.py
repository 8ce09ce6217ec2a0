"""A node that lacks history takes only verified copies, and is no full copy of the ledger until it has them all."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from raftpay.backup.history_source import BackupSource
from raftpay.backup.rebuild import fetch_state
from raftpay.backup.upload import put_snapshot
from raftpay.errors import HistoryMissingError
from raftpay.history.missing import is_partial, mark_partial
from raftpay.ledger.slices import HistoryWait
from raftpay.replica.history_fetcher import HistoryFetcher
from raftpay.replica.stored import StoredReplica
from raftpay.storage.atomic_files import read_parts, run_steps
from raftpay.storage.marker_files import has_history_source, save_history_source
from raftpay_lab.sim.world.disk import SimDisk
from tests.lone_node import CLUSTER, OWN, PARTS, URL, node
from tests.replica.peer_files import PeerFiles
from tests.tables import table

__all__ = ["node"]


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


@table(
    "copies, has_backup, is_complete",
    {
        "the second peer": (["wrong", "intact"], False, True),
        "the backup": (["wrong", "none"], True, True),
        "nobody": (["wrong", "none"], False, False),
    },
)
def test_each_source_is_tried_until_one_has_the_right_rows(node, partial, copies, has_backup, is_complete):
    node.raft.files.copies = copies
    if not has_backup:
        node.objects.clear()

    partial.fetcher.look()
    node.run_s(1)

    assert node.raft.files.warned == {"n2"}
    signs = [node.raft.history.is_partial, is_partial(partial.disk), has_history_source(partial.disk)]
    signs += [bool(partial.fetcher.info), bool(partial.fetcher.probe_refusal())]
    assert signs == [not is_complete] * 5
    if is_complete:
        assert partial.ledger.lookup_transfers(["t3"]) == node.ledger.lookup_transfers(["t3"]) != [None]
    else:
        assert "is missing from the backup" in partial.fetcher.info.problem


def test_the_next_entry_waits_for_its_history_and_a_request_is_refused_at_once(node, partial):
    fetcher = partial.fetcher
    node.objects.clear()
    ended = []
    fetcher.applying_waits, request = HistoryWait([0]), HistoryWait([0])

    fetcher.wait(fetcher.applying_waits, lambda: ended.append("entry"))
    fetcher.wait(request, lambda: ended.append("request"))
    node.run_s(1)

    assert (ended, type(request.error), request.is_over) == (["request"], HistoryMissingError, True)
    assert "cannot apply the latest payments" in fetcher.read_refusal()

    node.raft.files.copies = ["intact"]
    fetcher.look()
    node.run_s(1)

    assert (ended, fetcher.applying_waits.is_over, fetcher.read_refusal()) == (["request", "entry"], True, "")
