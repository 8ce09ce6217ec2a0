"""Restores books into the empty data directories of a new cluster.

All nodes begin with the same snapshot, which names them as the members, and belong to a new founding. So nodes that
still have the old books are refused by the new ones, and the other way round. The books are closed until an operator
opens them (replica/epochs.py). No directory counts before all of them are complete.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass

from raftpay.backup.rebuild import RebuiltLedger, copy_state, rebuild_ledger
from raftpay.backup.repository import BackupRepository, RestoreRecipe, SnapshotObject
from raftpay.config import ClusterConfig, NodeConfig
from raftpay.errors import DataDirectoryError, Rejected
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.raft.configurations import BOOTSTRAP_INDEX, Member, bootstrap_id, decode_members, encode_members
from raftpay.replica.state_machine import COMMAND_VERSION
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.directory import DataDirectory
from raftpay.storage.disk import Disk
from raftpay.storage.hard_state import HardStateFile, draw_incarnation
from raftpay.storage.journal_format import cluster_hash
from raftpay.storage.marker_files import save_origin_nodes, save_recovered, save_restore_point
from raftpay.storage.snapshots import SnapshotHeader, SnapshotResult


@dataclass(frozen=True, slots=True)
class RestoreSummary:
    """The restored books. index: the last log entry in them. time: what was acknowledged later may be
        missing.

    due: the ids of the pending transfers that expire as soon as the books are opened, the earliest first.
    """

    index: int
    time: int
    accounts: int
    transfers: int
    due: list[str]


def preview(
    backups: BackupRepository,
    recipe: RestoreRecipe,
    now_ns: int,
    *,
    sizes: WindowSizes,
    on_damage: Callable[[str], None] | None = None,
) -> RestoreSummary:
    """Rebuild the books without restoring them anywhere. on_damage: see `rebuild_ledger`."""
    with rebuild_ledger(backups, recipe, None, sizes, on_damage=on_damage) as state:
        return _described(state, now_ns)


def restore(
    backups: BackupRepository,
    recipe: RestoreRecipe,
    config: ClusterConfig,
    now_ns: int,
    *,
    sizes: WindowSizes,
    on_damage: Callable[[str], None] | None = None,
    is_copy: bool = False,
    point: str = "",
) -> RestoreSummary:
    """Begin a new cluster with the books of a backup. on_damage: see `rebuild_ledger`. is_copy: see `fill_disks`.

    point: see `restore_into`.
    Raises like `restore_into`, and CorruptionError if the backups are damaged, with the directories still empty.
    """
    data = next(iter(config.nodes.values())).data
    # Above a volume there may be little room, and no right to write.
    is_volume = data.is_dir() and (os.path.ismount(data) or not os.access(data.parent, os.W_OK))
    scratch = data if is_volume else data.parent
    state = rebuild_ledger(backups, recipe, scratch, sizes, on_damage=on_damage)
    return restore_into(recipe.cluster_id, state, config, now_ns, is_copy=is_copy, point=point)


def restore_into(
    cluster_id: str,
    rebuilding: AbstractContextManager[RebuiltLedger],
    config: ClusterConfig,
    now_ns: int,
    *,
    is_copy: bool = False,
    point: str = "",
    is_recovered: bool = False,
) -> RestoreSummary:
    """Fill the data directories of all nodes of the cluster file, which must be empty.

    rebuilding: gives the books, once it is known that there is room for them.
    point: the option that chose an earlier point, for `raftpay reconcile`; "" for none.
    is_recovered: the books are from surviving disks. They make no standby, whatever the file says.
    Raises DataDirectoryError if a directory is not empty; Rejected if the books are another cluster's.
    """
    if config.cluster_id != cluster_id:
        raise Rejected(
            f"{config.path}: [cluster] id is {config.cluster_id!r}, but the backup is of {cluster_id!r}. "
            "A restored ledger keeps its cluster id: write it into the file"
        )
    with ExitStack() as opened:
        directories = {}
        for node in config.nodes.values():
            directories[node.name] = _open_empty(node)
            opened.callback(directories[node.name].close)
        state = opened.enter_context(rebuilding)
        members = first_members(config)
        disks = {name: directory.disk for name, directory in directories.items()}
        fill_disks(disks, members, state, is_standby=config.standby is not None and not is_recovered, is_copy=is_copy)
        for name, directory in directories.items():
            if point:
                save_restore_point(directory.disk, point)
            if is_recovered:
                save_recovered(directory.disk)
            note_origin(directory.disk, state)
            directory.assign(config.cluster_id, name)
        return _described(state, now_ns)


def first_members(config: ClusterConfig) -> dict[str, Member]:
    """The nodes of the cluster file, as the members of a new founding."""
    return {
        node.name: Member(
            node.peer,
            node.client,
            is_voter=not node.spare,
            is_spare=node.spare,
            # A node that rejoins keeps its own file, which may lack this one.
            zone=node.zone if config.spares else "",
            incarnation=draw_incarnation(),
            command_version=COMMAND_VERSION,
        )
        for node in config.nodes.values()
    }


def fill_disks(
    disks: Mapping[str, Disk],
    members: Mapping[str, Member],
    state: RebuiltLedger,
    *,
    is_standby: bool,
    is_copy: bool = False,
) -> None:
    """Begin a new founding with these books, on the empty disks of its members.

    is_copy: for a test. Whatever its cluster file says, it never backs up, follows or takes over.
    Raises Rejected if there is nothing to begin with yet.
    """
    if state.index <= BOOTSTRAP_INDEX:
        # A node that loses its disk begins there too: it would get the log after that, but not the epoch.
        raise Rejected("the backup has no log entries yet, so there is nothing to restore. Wait a few seconds")
    new_id = bootstrap_id(encode_members(members))
    machine, end = state.replica.machine, state.replica.ledger.changes.end
    machine.epoch = machine.epoch.restored(
        state.bootstrap_id,
        # A standby follows the old books, and lacks nothing yet.
        lineage=machine.epoch.lineage if is_standby and not is_copy else new_id,
        index=state.index,
        time=state.complete_until,
        is_copy=is_copy,
        fork=None if is_standby or end is None else state.committed_end or end,
    )
    snapshot = _write_snapshot(state, members)
    for name, disk in disks.items():
        _fill(disk, members[name], new_id, state, snapshot)


def note_origin(disk: Disk, state: RebuiltLedger) -> None:
    """Where `raftpay open` looks for the nodes that had these books."""
    if state.members:
        save_origin_nodes(disk, {name: old.peer for name, old in decode_members(state.members).items()})


def _open_empty(node: NodeConfig) -> DataDirectory:
    try:
        return DataDirectory.open_empty(node.data)
    except DataDirectoryError as error:
        raise DataDirectoryError(
            f"{error}. A new cluster begins in empty directories only, and nothing was written. Stop {node.name}, "
            "and move its old data aside: keep it until you know that nothing in it is missing"
        ) from error


def _write_snapshot(state: RebuiltLedger, members: Mapping[str, Member]) -> SnapshotObject:
    """The books as the new cluster's first snapshot."""
    cluster, index = cluster_hash(state.cluster_id), state.index
    snapshot, written = state.replica.machine.snapshot(), SnapshotResult()
    header = SnapshotHeader(cluster, index, state.term, encode_members(members), list(snapshot.files))
    run_steps(state.replica.snapshots.write(header, snapshot.chunks(), written))
    snapshot.release()
    assert written.info is not None
    return SnapshotObject(index, state.term, written.info.digest.hex())


def _fill(disk: Disk, member: Member, new_id: int, state: RebuiltLedger, snapshot: SnapshotObject) -> None:
    hard_state = HardStateFile.open(disk, state.cluster_id, draw=lambda: member.incarnation)
    hard_state.save(snapshot.term, None)
    hard_state.join(new_id)
    copy_state(state.replica.disk, disk, state.cluster_id, snapshot)


def _described(state: RebuiltLedger, now_ns: int) -> RestoreSummary:
    ledger = state.replica.ledger
    return RestoreSummary(
        state.index, state.complete_until, ledger.account_count, ledger.transfer_count, ledger.due(now_ns)
    )
