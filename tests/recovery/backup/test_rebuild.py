"""Which history a rebuild downloads, and what a new node's directory gets of it."""

from contextlib import closing
from dataclasses import replace
from itertools import pairwise

import pytest

from raftpay.core.history.chain import DERIVED_FOLDER
from raftpay.core.replica.stored import StoredReplica
from raftpay.core.storage.atomic_files import read_whole
from raftpay.core.storage.disk import RealDisk
from raftpay.core.storage.snapshots import StateFile
from raftpay.errors import CorruptionError
from raftpay.recovery.backup import rebuild
from raftpay.recovery.backup.rebuild import LazyRestore, _MissingFiles, copy_state, rebuild_ledger
from raftpay_lab.sim.world.disk import SimDisk
from tests.harness.lone_node import CLUSTER, PARTS, SIZES, URL, copy_of, lose_history
from tests.harness.tables import case, table
from tests.recovery.backup.saving import commit, fill_segment, history, rebuilt, save, transfers

pytestmark = pytest.mark.usefixtures("without_fsync")


def save_one_segment(node, *, has_summaries=True):
    """The snapshot ends with entry 4, which fills the segment with ids like "u05"."""
    node.machine.names_summaries = has_summaries
    node.pay()
    fill_segment(node, "u")
    return save(node).snapshot


def check_restore(node, tmp_path, last_id, *, is_lazy, lacks_history):
    """Back up one more transfer after the snapshot, and check the restored ledger. Return what the restore has said."""
    node.ship(5, commit(node, transfers(last_id)))
    said = []
    with rebuilt(node, tmp_path, lazy=LazyRestore(URL, said.append) if is_lazy else None) as state:
        assert state.replica.ledger.state_digest() == node.ledger.state_digest()
        assert state.replica.archive.is_partial == lacks_history
        assert state.history_source == ((URL, b"") if lacks_history else None)
    return "".join(said)


@table(
    "last_id, lacks_history",
    {
        "a full restore": case(is_lazy=False, last_id="v", lacks_history=False),
        "a lazy restore": case(last_id="v", lacks_history=True),
        "a lazy restore whose log repeats an old id": case(last_id="u05", lacks_history=False),
    },
    is_lazy=True,
)
def test_a_lazy_restore_leaves_the_history_that_it_does_not_need_in_the_backup(
    node, tmp_path, is_lazy, last_id, lacks_history
):
    save_one_segment(node)
    said = check_restore(node, tmp_path, last_id, is_lazy=is_lazy, lacks_history=lacks_history)
    assert said == ""


def test_a_lazy_restore_from_a_snapshot_without_summaries_fetches_all_history_and_says_so(node, tmp_path):
    save_one_segment(node, has_summaries=False)
    said = check_restore(node, tmp_path, "v", is_lazy=True, lacks_history=False)
    assert "All history must be fetched" in said


def test_two_rebuilds_give_the_same_index_files_if_the_caller_seeds_their_disks(node, tmp_path):
    """The simulator gives these files to its nodes, and must be able to repeat a run."""

    class SeededDisk(RealDisk):
        def random_u32(self):
            return 7

    def index_files():
        recipe = history(node).recipe(node.raft.last_index)
        with rebuild_ledger(node.backups, recipe, tmp_path, SIZES, replace(PARTS, scratch_disk=SeededDisk)) as state:
            disk = state.replica.disk
            return {name: read_whole(disk, f"{DERIVED_FOLDER}/{name}") for name in disk.list(DERIVED_FOLDER)}

    save_one_segment(node, has_summaries=False)

    first = index_files()

    assert first
    assert index_files() == first


@table(
    "asked, downloads, is_told",
    {
        "a few": case(asked="ge", downloads=["g", "e"], is_told=False),
        "many": case(asked="gfedcb", downloads=["g", "f", "cde", "", "", "ab"], is_told=True),
        "none twice": case(asked="fdg", downloads=["f", "d", "eg"], is_told=True),
    },
)
def test_a_replay_that_asks_for_many_files_gets_the_older_ones_ahead(monkeypatch, asked, downloads, is_told):
    """Each letter is a file, and "a" is the oldest. `downloads` has what is fetched for each file that is asked for."""

    def read(name, _digest):
        names.append(name)
        if name == "a":
            raise CorruptionError("a file that the replay does not need is damaged")
        yield name.encode()

    monkeypatch.setattr(rebuild, "_MANY_FILES", 3)
    monkeypatch.setattr(rebuild, "_READ_AT_ONCE", 3)
    files = {name: StateFile(name, 1, b"") for name in "abcdefg"}
    said = []
    missing = _MissingFiles(read, files.values(), said.append)
    for name, expected in zip(asked, downloads, strict=True):
        names = []
        assert missing.content(files[name]) == name.encode()
        assert "".join(sorted(names)) == expected
    assert len(said) == is_told


@pytest.mark.parametrize("lacks_history", [False, True])
def test_a_copied_state_has_the_ledger_and_its_indexes_even_after_a_power_cut(node, lacks_history):
    snapshot = save_one_segment(node)
    source = copy_of(node.disk)
    if lacks_history:
        lose_history(source, node.snapshots.newest)
    for seed in range(4):  # The seed decides what the power cut loses.
        disk = SimDisk(seed)
        copy_state(source, disk, CLUSTER, snapshot)
        disk.crash()
        assert sorted(disk.list(DERIVED_FOLDER)) == sorted(source.list(DERIVED_FOLDER))

    with closing(StoredReplica.open(disk, node.options, PARTS)) as replica:
        assert replica.ledger.state_digest() == node.ledger.state_digest()
        assert replica.archive.is_partial == lacks_history


def test_index_files_are_shared_within_a_file_system_and_copied_otherwise(node, tmp_path):
    snapshot = save_one_segment(node, has_summaries=False)
    for name in ("n1", "n2"):
        (tmp_path / name).mkdir()
    disks = [node.disk, RealDisk(tmp_path / "n1"), RealDisk(tmp_path / "n2"), SimDisk()]
    for source, disk in pairwise(disks):
        copy_state(source, disk, CLUSTER, snapshot)

    name = f"{DERIVED_FOLDER}/{min(node.disk.list(DERIVED_FOLDER))}"
    assert {read_whole(disk, name) for disk in disks} == {read_whole(node.disk, name)}
    assert (tmp_path / "n1" / name).samefile(tmp_path / "n2" / name)
