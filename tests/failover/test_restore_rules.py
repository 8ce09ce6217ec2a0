"""What a restore refuses, and what it tells the new nodes about their ledger."""

from contextlib import closing, nullcontext

import pytest

from raftpay.backup.rebuild import RebuiltLedger
from raftpay.errors import DataDirectoryError, Rejected
from raftpay.failover.restore import fill_disks, restore_into, scratch_folder
from raftpay.ledger import Account, CreateAccounts
from raftpay.raft.configurations import bootstrap_id, encode_members
from raftpay.replica.stored import StoredReplica
from raftpay.storage.directory import lock_if_unused, read_identity
from raftpay.storage.marker_files import (
    has_synchronous_origin,
    may_be_standby,
    read_history_key,
    read_history_source,
    read_origin_nodes,
)
from raftpay_lab.sim.world.disk import SimDisk
from tests.failover.disks import MEMBERS, new_cluster, opened
from tests.lone_node import CLUSTER, OLD, URL
from tests.tables import expecting, table

pytestmark = pytest.mark.usefixtures("without_fsync")


STANDBY = f'[standby]\nsource = "{URL}"\n'


def rebuilt(node, index=10, **fields):
    return RebuiltLedger(CLUSTER, OLD, index, 4, 1234, node, MEMBERS, **fields)


@table(
    "settings, options, keeps_lineage, keeps_cursors, may_follow",
    {
        "a restore": ("", {}, False, True, True),
        "to a point in time": ("", {"point": "--to-index 10"}, False, True, False),
        "a standby": (STANDBY, {}, True, False, True),
        "a test copy with a standby's file": (STANDBY, {"is_copy": True}, False, False, True),
        "a recovery with a standby's file": (STANDBY, {"is_recovered": True}, False, True, False),
    },
)
def test_every_new_ledger_is_closed_and_only_a_standby_keeps_the_lineage(
    node, tmp_path, settings, options, keeps_lineage, keeps_cursors, may_follow
):
    node.apply(CreateAccounts([Account("alice", "EUR")]))
    config = new_cluster(tmp_path, settings)

    restore_into(CLUSTER, nullcontext(rebuilt(node)), config, 0, **options)

    assert read_identity(config.node("n3").data) == (CLUSTER, "n3")
    with opened(config.node("n3").data, node.options.sizes) as replica:
        epoch = replica.machine.epoch
        assert (epoch.is_open, epoch.origin_id, epoch.index, epoch.time) == (False, OLD, 10, 1234)
        assert epoch.is_copy == ("is_copy" in options)
        assert epoch.lineage == (0 if keeps_lineage else replica.hard_state.bootstrap_id)
        assert epoch.fork == (node.ledger.changes.end if keeps_cursors else None)
        assert may_be_standby(replica.disk) == may_follow
        assert read_origin_nodes(replica.disk)["n2"] == "127.0.0.1:2"


@pytest.mark.parametrize(("is_synchronous", "is_from_disks"), [(True, False), (True, True), (False, False)])
def test_only_the_restore_of_a_synchronous_backup_may_prove_to_be_complete(node, is_synchronous, is_from_disks):
    if is_synchronous:
        node.begin_synchronous_backup()
    state = rebuilt(node, committed_end=node.ledger.changes.end if is_from_disks else None)
    disk = SimDisk()

    fill_disks({"n2": disk}, node.raft.members, state, is_standby=False)

    assert has_synchronous_origin(disk) == (is_synchronous and not is_from_disks)


def test_a_filled_disk_outlasts_a_power_cut(node):
    node.apply(CreateAccounts([Account("alice", "EUR")]))
    disk = SimDisk()

    fill_disks({"n2": disk}, node.raft.members, rebuilt(node, history_source=(URL, b"key")), is_standby=False)
    disk.crash()

    assert (read_history_source(disk), read_history_key(disk)) == (URL, b"key")
    with closing(StoredReplica.open(disk, node.options)) as replica:
        assert replica.ledger.state_digest() == node.ledger.state_digest()
        assert replica.hard_state.bootstrap_id == bootstrap_id(encode_members(node.raft.members))
        assert (replica.hard_state.term, replica.hard_state.incarnation) == (4, 2)


@table(
    "cluster_id, index, files, refusal",
    {
        "another cluster id": ("pay-2", 10, [], Rejected("keeps its cluster id")),
        "only the first entry": (CLUSTER, 1, [], Rejected("no log entries yet")),
        "a directory with data": (CLUSTER, 10, ["payments"], DataDirectoryError("Stop n3")),
    },
)
def test_a_refused_restore_writes_into_no_directory(node, tmp_path, cluster_id, index, files, refusal):
    config = new_cluster(tmp_path, cluster_id=cluster_id)
    config.node("n3").data.mkdir(parents=True)
    for name in files:
        (config.node("n3").data / name).touch()

    with expecting(refusal):
        restore_into(CLUSTER, nullcontext(rebuilt(node, index)), config, 0)

    assert [file.name for file in tmp_path.glob("new/*/*") if file.name != "lock"] == files


@table(
    "exists, is_mounted, may_write_beside, is_inside",
    {
        "an ordinary directory": (True, False, True, False),
        "a volume": (True, True, True, True),
        "a read-only parent": (True, False, False, True),
        "no directory yet": (False, False, False, False),
    },
)
def test_where_a_ledger_is_rebuilt(tmp_path, monkeypatch, exists, is_mounted, may_write_beside, is_inside):
    data = tmp_path if exists else tmp_path / "n1"
    monkeypatch.setattr("os.path.ismount", lambda _path: is_mounted)
    monkeypatch.setattr("os.access", lambda _path, _mode: may_write_beside)

    assert scratch_folder(data) == (data if is_inside else data.parent)


def test_a_node_can_start_in_its_directory_as_soon_as_the_restore_has_ended(node, tmp_path):
    config = new_cluster(tmp_path)

    restore_into(CLUSTER, nullcontext(rebuilt(node)), config, 0)

    with lock_if_unused(config.node("n1").data) as is_unused:
        assert is_unused
