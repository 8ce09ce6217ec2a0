"""Which disks and backups `raftpay recover` trusts, and what it refuses. disks.py explains how a log is written."""

import shutil
from contextlib import closing
from functools import partial

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from raftpay.core.history.missing import is_partial, mark_partial
from raftpay.core.raft.log import NO_OP, REGULAR
from raftpay.core.raft.messages import Watermark
from raftpay.core.replica.epochs import Epoch, EpochChange, encode_epoch_change
from raftpay.core.replica.failed_entries import record_failure
from raftpay.core.replica.stored import StoredReplica
from raftpay.core.storage.atomic_files import run_steps
from raftpay.core.storage.directory import DataDirectory
from raftpay.core.storage.disk import RealDisk
from raftpay.core.storage.hard_state import HardStateFile
from raftpay.core.storage.marker_files import mark_if_diverged, may_be_standby, read_history_source, read_restore_point
from raftpay.errors import (
    ConfigError,
    CorruptionError,
    DataDirectoryError,
    DivergedLedgerError,
    EntryFailedError,
    HistoryMissingError,
    Rejected,
)
from raftpay.model import Command, CreateTransfers, Transfer, TransferFlag
from raftpay.recovery.backup.rebuild import RebuiltLedger
from raftpay.recovery.backup.takeover_records import SuccessorRecord
from raftpay.recovery.failover.backup_reach import BackupCheck, BackupReach, check_backup, obstacles
from raftpay.recovery.failover.quorum_loss import (
    check_backups,
    execute_plan,
    lineage_start,
    make_plan,
    read_plan,
    transfers_after,
)
from raftpay.recovery.failover.surviving_disks import survey_disks, survey_sides, surviving_ledger
from raftpay.recovery.reconcile.rollback_plan import make_rollback_plan
from tests.core.replica import data_directory
from tests.harness.lone_node import ACCOUNTS, CLUSTER, OWN, PARTS, START_INDEX, command, lose_history
from tests.harness.tables import case, raises_like, table
from tests.recovery.failover.disks import (
    FOUNDING_ID,
    SIZES,
    entries_of,
    new_cluster,
    opened,
    time_of,
    write_backup,
    write_disk,
    write_disks,
)

pytestmark = pytest.mark.usefixtures("without_fsync")


COVERED, ABSENT, FURTHER, SOURCE, REPLACED, UNKNOWN = BackupReach
MAJORITY = Rejected("a majority of the voters. If any is an older copy")
# The cluster knows the disk of n1 as incarnation 1, that of n2 as 2, and so on.
UNKNOWN_INCARNATION = 77

# ---- the disks


@table(
    "logs, sides",
    {
        "the longer log": (["111|", "111|11"], [("n2", 3)]),
        "the later term": (["1|1111", "11|22"], [("n2", 2)]),
        "another knows more to be committed": (["11|111", "1111|"], [("n1", 4)]),
        # Raft paper 5.4.2: a later leader has committed the entry of term 2, and none of its own entries is left.
        "the later term lacks a committed entry": (["11|33", "112|"], [("n2", 3)]),
    },
)
def test_the_best_disk_of_each_side_has_every_entry_that_any_knows_to_be_committed(tmp_path, logs, sides):
    paths = write_disks(tmp_path, logs)

    assert [(side.best.node, side.committed_index) for side in survey_sides(paths)] == sides
    assert survey_disks(paths).best.node == sides[0][0]


def test_disks_that_have_committed_different_entries_are_two_sides_of_a_fork(tmp_path):
    paths = write_disks(tmp_path, ["112|", "1133|", "113|"])

    assert [(side.best.node, side.committed_index) for side in survey_sides(paths)] == [("n2", 4), ("n1", 3)]
    with pytest.raises(Rejected, match="the log has forked"):
        survey_disks(paths)


@table(
    "disks, to_index",
    {
        "one voter": ({"n1": 1}, None),
        "two voters, to an earlier entry": ({"n1": 1, "n2": 2}, 3),
        "a voter and a learner": ({"n1": 1, "n4": 4}, None),
        "a voter and a replaced disk": ({"n1": 1, "n2": UNKNOWN_INCARNATION}, None),
        "two copies of one disk": ({"n1": 1, "copy/n1": 1}, None),
    },
)
def test_disks_are_recovered_if_they_are_no_majority_or_entries_are_to_be_dropped(tmp_path, disks, to_index):
    paths = [write_disk(tmp_path / name, "1111|", incarnation=incarnation) for name, incarnation in disks.items()]

    assert make_plan(paths, SIZES, to_index=to_index).to_index == to_index


@table(
    "disks, to_index",
    {"two voters": ({"n1": 1, "n2": 2}, None), "two voters, to their last entry": ({"n1": 1, "n2": 2}, 4)},
)
def test_disks_that_could_elect_a_leader_are_not_recovered(tmp_path, disks, to_index):
    paths = [write_disk(tmp_path / name, "1111|", incarnation=incarnation) for name, incarnation in disks.items()]

    with raises_like(MAJORITY):
        make_plan(paths, SIZES, to_index=to_index)


def test_no_plan_reaches_beyond_the_log(tmp_path):
    path = write_disk(tmp_path / "n1", "1111|", incarnation=1)

    with pytest.raises(Rejected, match="found 5, expected 0 to 4"):
        make_plan([path], SIZES, to_index=5)


def test_a_majority_that_stops_at_an_entry_is_told_how_to_leave_it_out(tmp_path):
    paths = [write_disk(tmp_path / name, "1111|", last_payload=REGULAR + b"\x06?") for name in ("n1", "n2")]
    record_failure(RealDisk(paths[1]), EntryFailedError(4, NO_OP, KeyError()))

    with pytest.raises(Rejected, match="--to-index 3"):
        make_plan(paths, SIZES)
    assert make_plan(paths, SIZES, to_index=3).caution == ""


@table(
    "fork_index, is_same_disk, side_count",
    {
        "no fork is noted": case(fork_index=0, is_same_disk=True, side_count=1),
        "a fork from this disk is noted": case(fork_index=3, is_same_disk=True, side_count=2),
        "a fork from another disk is noted": case(fork_index=3, is_same_disk=False, side_count=1),
    },
)
def test_logs_that_no_longer_overlap_have_forked_if_a_node_has_noted_that(
    node, tmp_path, fork_index, is_same_disk, side_count
):
    node.pay()
    behind = node.copy_to(tmp_path / "n2")
    node.pay(2)
    node.take_snapshot()
    incarnation = node.hard_state.incarnation if is_same_disk else UNKNOWN_INCARNATION
    noted = Watermark(incarnation, term=3, index=3, fork_index=fork_index)
    node.hard_state.save_watermarks(msgpack.encode({"n2": noted}))

    assert len(survey_sides([behind, node.copy_to(tmp_path / "n1")])) == side_count


def test_logs_that_overlap_and_agree_are_one_side_whatever_a_node_has_noted(tmp_path):
    paths = [write_disk(tmp_path / "n1", "111|", forked_from=["n2"]), write_disk(tmp_path / "n2", "111|")]

    assert len(survey_sides(paths)) == 1


@pytest.fixture
def snapshot_at_4(node, tmp_path):
    """The survey of a disk with a snapshot at entry 4, and a log up to 6."""
    node.pay(2)
    node.take_snapshot()
    node.journal.committed_index = node.pay()
    node.pay()
    return survey_disks([node.copy_to(tmp_path / "n1")])


@pytest.mark.parametrize("to_index", [4, 6])
def test_a_disk_is_replayed_from_its_snapshot_on(node, snapshot_at_4, to_index):
    with surviving_ledger(snapshot_at_4, node.options.sizes, to_index=to_index) as state:
        assert state.replica.ledger.transfer_count == to_index - START_INDEX


def test_a_disk_cannot_go_back_before_its_snapshot(node, snapshot_at_4):
    with (
        pytest.raises(Rejected, match="expected 4 to 6"),
        surviving_ledger(snapshot_at_4, node.options.sizes, to_index=3),
    ):
        pass


def test_half_of_the_voters_are_no_majority(tmp_path):
    survey = survey_disks(write_disks(tmp_path, ["11|", "11|"]))

    assert not replace(survey, members=survey.members | {"n5": survey.members["n3"]}).has_majority


def damage_hard_state(path):
    for file in path.glob("hard*state*"):
        file.write_bytes(b"\xff" * file.stat().st_size)


def remove_journal(path):
    shutil.rmtree(path / "journal")
    (path / "journal-marks").unlink()


@pytest.mark.parametrize(
    "damage",
    [damage_hard_state, remove_journal, lambda path: mark_if_diverged(RealDisk(path), DivergedLedgerError("wrong"))],
)
def test_a_damaged_disk_does_not_count_and_must_be_kept(tmp_path, damage):
    paths = write_disks(tmp_path, ["11|", "111|"])
    damage(paths[1])

    with pytest.raises(CorruptionError, match=r"n2: .*Keep this directory as it is, and try without it") as caught:
        survey_disks(paths)
    assert "rebuild" not in str(caught.value)


def test_a_disk_in_use_or_of_another_cluster_is_refused(tmp_path):
    paths = [write_disk(tmp_path / "n1", "11|"), tmp_path / "n2"]
    with closing(DataDirectory.open(paths[1], cluster_id=CLUSTER, node_name="n2")) as held:
        HardStateFile.open(held.disk, CLUSTER)
        with pytest.raises(DataDirectoryError, match="n2 is in use"):
            survey_disks(paths)

    with pytest.raises(Rejected, match="not from one cluster"):
        survey_disks(paths)


@table(
    "log, certain, doubtful",
    {"all is committed": ("11111|", 5, []), "two entries are in doubt": ("111|11", 3, ["4.1", "5.1"])},
)
def test_a_plan_for_the_whole_log_says_what_is_certain_and_in_doubt(tmp_path, log, certain, doubtful):
    plan = make_plan(write_disks(tmp_path, [log]), SIZES)

    assert plan.complete_until == time_of(certain)
    assert [record.id for record in plan.doubtful] == doubtful
    assert not plan.unapplied
    assert plan.caution == ""


@table(
    "log, to_index, certain, doubtful, left_out",
    {
        "an entry in doubt": ("111|11", 4, 3, ["4.1"], ["5.1"]),
        "committed entries": ("11111|", 3, 3, [], ["4.1", "5.1"]),
    },
)
def test_a_plan_warns_of_what_it_leaves_out(tmp_path, log, to_index, certain, doubtful, left_out):
    plan = make_plan(write_disks(tmp_path, [log]), SIZES, to_index=to_index)

    assert plan.complete_until == time_of(certain)
    assert [record.id for record in plan.doubtful] == doubtful
    assert [event.id for event in plan.unapplied] == left_out
    assert "may have been acknowledged" in plan.caution


def test_the_doubt_begins_one_nanosecond_after_the_last_certain_transfer(node):
    node.pay()
    (applied,) = node.apply(CreateTransfers([Transfer(id_, "alice", "bob", 1) for id_ in ("certain", "next")]))

    assert [record.id for record in transfers_after(node.ledger, applied.timestamp)] == ["next"]


def plan_for_disk_with(tmp_path, epoch):
    change = REGULAR + encode_epoch_change(EpochChange(Epoch(), epoch, command(time_ns=9000).removeprefix(REGULAR)))
    return make_plan([write_disk(tmp_path / "n1", "111|", last_payload=change)], SIZES)


@table(
    "epoch, caution",
    {
        "replaced": (Epoch(is_open=False, successor=0xABC), "taken over (founding id abc)"),
        "never opened": (Epoch(is_open=False), "never opened"),
    },
)
def test_a_plan_warns_of_disks_that_do_not_have_the_live_ledger(tmp_path, epoch, caution):
    assert caution in plan_for_disk_with(tmp_path, epoch).caution


def test_a_plan_does_not_warn_that_a_test_copy_was_never_opened(tmp_path):
    assert plan_for_disk_with(tmp_path, Epoch(is_open=False, is_copy=True)).caution == ""


# ---- the backup


@table(
    "disk, backup, without, to_index, reach",
    {
        "the backup has the same log": ("1111|", "1111", None, None, COVERED),
        "the backup is shorter": ("1111|", "111", None, None, COVERED),
        "it confirms entries in doubt": ("11|12", "1112", None, None, COVERED),
        "the backup is longer": ("1111|", "11111", None, None, FURTHER),
        "the disk is a deposed leader's": ("111|111", "1112", None, None, FURTHER),
        "the disk has forked": ("11133|", "1112", None, None, FURTHER),
        "up to the chosen entry": ("11111|", "1111", None, 4, COVERED),
        "beyond the chosen entry": ("11111|", "1111", None, 3, FURTHER),
        "a gap before committed entries": ("11111|", "11111", 4, None, COVERED),
        "a gap before entries in doubt": ("1111|1", "11111", 4, None, UNKNOWN),
        "a gap before other entries": ("11111|", "11112", 4, None, UNKNOWN),
        "a gap before later entries": ("111|", "11111", 4, None, UNKNOWN),
        "a gap before entries that the plan leaves out": ("11111|", "11111", 4, 3, FURTHER),
    },
)
def test_a_backup_counts_as_covered_only_if_the_plan_is_known_to_have_all_its_entries(
    tmp_path, disk, backup, without, to_index, reach
):
    """`without` is the entry that the backup lacks."""
    survey = survey_disks(write_disks(tmp_path, [disk]))
    write_backup(tmp_path / "backup", backup, without=without)

    assert check_backup(survey, (tmp_path / "backup").as_uri(), None, to_index=to_index).reach is reach


@pytest.mark.parametrize(("disk", "reach"), [("11111|", COVERED), ("1111|1", COVERED), ("111|11", UNKNOWN)])
def test_the_blocks_of_a_backup_must_be_readable_only_if_it_ends_among_the_entries_in_doubt(tmp_path, disk, reach):
    survey = survey_disks(write_disks(tmp_path, [disk]))
    (block,) = write_backup(tmp_path / "backup", "1111").log(CLUSTER, FOUNDING_ID).since(1)
    (tmp_path / "backup" / block.name).write_bytes(bytes(block.size_bytes))

    assert check_backup(survey, (tmp_path / "backup").as_uri(), None).reach is reach


def claim(folder, backups):
    SuccessorRecord(backups.store, CLUSTER, FOUNDING_ID).claim(0xABC)


@table(
    "change, to_index, reach",
    {
        "a successor": (claim, None, REPLACED),
        "a successor, and later entries": (claim, 2, REPLACED),
        "a damaged state": (lambda folder, _: next(folder.glob("states/*")).write_bytes(b"?"), None, UNKNOWN),
        "no state": (lambda folder, _: shutil.rmtree(folder / "states"), None, ABSENT),
        "no folder": (lambda folder, _: shutil.rmtree(folder), None, UNKNOWN),
    },
)
def test_a_backup_whose_log_the_disks_have_may_still_stand_in_the_way(tmp_path, change, to_index, reach):
    survey = survey_disks(write_disks(tmp_path, ["111|"]))
    change(tmp_path / "backup", write_backup(tmp_path / "backup", "111"))

    check = check_backup(survey, (tmp_path / "backup").as_uri(), None, to_index=to_index)

    assert check.reach is reach
    assert check.found


@pytest.mark.parametrize(
    ("reaches", "in_the_way"),
    [
        ([COVERED, SOURCE, ABSENT], []),
        ([ABSENT], [ABSENT]),
        ([ABSENT, UNKNOWN], [ABSENT, UNKNOWN]),
        ([COVERED, FURTHER, REPLACED, UNKNOWN], [FURTHER, REPLACED, UNKNOWN]),
    ],
)
def test_an_empty_target_is_harmless_only_if_another_has_the_backup(reaches, in_the_way):
    assert [check.reach for check in obstacles([BackupCheck("", reach, "") for reach in reaches])] == in_the_way


# ---- older copies


def plan_rollback(tmp_path, logs, backup, without=None):
    backups = write_backup(tmp_path / "backup", backup, without=without)
    urls = [(tmp_path / "backup").as_uri()]
    return make_rollback_plan(write_disks(tmp_path, logs), SIZES, identity=None, backup_urls=urls), backups


def recover(tmp_path, plan, **options):
    """Carry the plan out, and return the new ledger's epoch."""
    config = new_cluster(tmp_path)
    execute_plan(plan, config, 0, sizes=SIZES, **options)
    with opened(config.node("n1").data) as replica:
        assert replica.ledger.state_digest() == plan.digest
        return replica.machine.epoch


@table(
    "logs, backup, without, reach, last, shared, others",
    {
        "the disks have all": (["1111|", "111|"], "111", None, COVERED, 4, 0, 0),
        "the backup has more": (["111|", "111|"], "11111", None, SOURCE, 5, 5, 1),
        "the backup has another log": (["111222|"], "1111", None, SOURCE, 4, 3, 1),
        "the backup has more, but a gap": (["111|"], "111111", 5, FURTHER, 3, 0, 0),
        "the longest side": (["1112|", "11113|", "111144|"], "111", None, COVERED, 6, 3, 2),
        "the side that has the backup": (["1112|", "11133|"], "1112", None, COVERED, 4, 3, 1),
    },
)
def test_after_a_rollback_the_ledger_has_all_of_the_backup_and_readers_rewind_to_what_all_copies_share(
    tmp_path, logs, backup, without, reach, last, shared, others
):
    """The new ledger ends with entry `last`, all copies agree up to `shared`, and `others` counts the unused sides.

    Without another side or a usable backup that goes further, nothing shows when the loss began, and `shared` is 0.
    """
    plan, _ = plan_rollback(tmp_path, logs, backup, without)

    epoch = recover(tmp_path, plan)

    assert [check.reach for check in check_backups(plan, [(tmp_path / "backup").as_uri()], None)] == [reach]
    # The two accounts are events too, so there are as many events as entries.
    assert epoch.index == last
    assert sum(epoch.fork) == shared
    assert len(plan.others) == others
    assert epoch.time in ((time_of(shared) - 1, time_of(shared)) if shared else (0,))
    assert read_restore_point(RealDisk(tmp_path / "new/n1")) == "--rolled-back"


def test_a_backup_that_was_replaced_after_the_plan_is_no_source_any_more(tmp_path):
    plan, backups = plan_rollback(tmp_path, ["111|"], "1111")
    claim(tmp_path, backups)

    assert [check.reach for check in check_backups(plan, [plan.backup_source], None)] == [REPLACED]


# ---- carrying a plan out


@pytest.mark.parametrize("text", [None, b"", b"{}", b'{"digest": "\xff"}'])
def test_a_file_that_is_no_plan_is_named(tmp_path, text):
    if text is not None:
        (tmp_path / "plan.json").write_bytes(text)

    with pytest.raises(ConfigError, match=r"plan\.json is not a plan"):
        read_plan(tmp_path / "plan.json")


@table(
    "forked_from, to_index, is_backup_ahead, point, shared",
    {
        "an ordinary recovery": case((), None, is_backup_ahead=False, point="", shared=3),
        "the backup is ignored": case((), None, is_backup_ahead=True, point="--ignore-backup", shared=3),
        "to an entry": case((), 4, is_backup_ahead=True, point="--to-index 4", shared=3),
        "the other side of a fork is gone": case(["n2"], None, is_backup_ahead=False, point="", shared=0),
    },
)
def test_the_new_nodes_know_what_may_be_missing(tmp_path, forked_from, to_index, is_backup_ahead, point, shared):
    plan = make_plan([write_disk(tmp_path / "n1", "111|11", forked_from=forked_from)], SIZES, to_index=to_index)

    epoch = recover(tmp_path, plan, is_backup_ahead=is_backup_ahead)

    disk = RealDisk(tmp_path / "new/n1")
    assert epoch.is_open is False
    assert epoch.time == time_of(3)
    assert sum(epoch.fork) == shared
    assert read_restore_point(disk) == epoch.chosen_point == point
    assert may_be_standby(disk) is False


def test_a_recovery_from_older_copies_remembers_that_the_backup_was_ignored(tmp_path):
    plan = make_plan([write_disk(tmp_path / "n1", "111|11")], SIZES)

    epoch = recover(tmp_path, replace(plan, is_rolled_back=True), is_backup_ahead=True)

    assert (read_restore_point(RealDisk(tmp_path / "new/n1")), epoch.chosen_point) == (
        "--rolled-back",
        "--ignore-backup",
    )


def test_readers_rewind_to_the_start_if_the_upgrade_that_ordered_the_events_is_in_doubt(node, tmp_path):
    of_version_3 = REGULAR + bytes([3]) + msgpack.encode(Command(1, [ACCOUNTS]))
    node.journal.committed_index = node.raft.commit(of_version_3)
    node.pay()

    plan = make_plan([node.copy_to(tmp_path / "n1")], SIZES)

    assert sum(recover(tmp_path, plan).fork) == 0


def test_without_the_other_side_of_a_fork_readers_rewind_no_further_than_to_the_last_loss(node):
    node.pay()
    fork = node.ledger.changes.end
    node.restore(lineage=OWN)
    node.change_epoch(is_open=True, fork=fork)

    assert lineage_start(RebuiltLedger(CLUSTER, OWN, node.pay(), 1, 0, node)) == fork


@pytest.mark.parametrize("changed", ["n1", "n2", "the backup", "the digest"])
def test_nothing_is_written_if_anything_has_changed_since_the_plan(tmp_path, changed):
    plan, backups = plan_rollback(tmp_path, ["1112|", "1113|"], "1111")
    if changed == "the backup":
        backups.put_entries(CLUSTER, FOUNDING_ID, entries_of("11111"))
    elif changed == "the digest":
        plan = replace(plan, digest="another")
    else:
        HardStateFile.open(RealDisk(tmp_path / changed), CLUSTER).save(10, None)

    with pytest.raises(Rejected, match="changed since the plan was made"):
        recover(tmp_path, plan)

    assert {file.name for file in (tmp_path / "new").glob("*/*")} == {"lock"}


def test_a_recovery_cannot_stop_before_history_that_is_sealed(tmp_path):
    path = data_directory.node(tmp_path / "n1")

    with pytest.raises(Rejected, match="has applied and sealed entries after"):
        make_plan([path], data_directory.SIZES, to_index=data_directory.SNAPSHOT_AT + 1)


# ---- disks that lack history


@pytest.fixture
def sealed(node, monkeypatch):
    """The transfer t3 is in the first of three sealed segments, and the log after the snapshot refunds it."""
    monkeypatch.setattr(StoredReplica, "open", partial(StoredReplica.open, parts=PARTS))
    node.machine.names_summaries = True
    node.pay()
    for segment in "abc":
        ids = [f"{segment}{number}" for number in range(node.options.sizes.segment_entries)]
        node.apply(CreateTransfers([Transfer(id_, "alice", "bob", 1) for id_ in ids]))
    snapshot = node.take_snapshot()
    refund = Transfer("refund", "", "", None, flags=TransferFlag.REVERSAL, target_id="t3")
    node.raft.release(node.raft.commit(command(node.ledger.time + 1, CreateTransfers([refund]))))
    node.journal.sync()
    return snapshot


def test_a_disk_that_lacks_history_is_recovered_only_with_a_backup_that_has_it(node, sealed, tmp_path):
    backups = write_backup(tmp_path / "backup", "11")
    url = (tmp_path / "backup").as_uri()
    contents = node.disk.files()
    lose_history(node.disk, sealed)
    paths = [node.copy_to(tmp_path / "n1")]
    with pytest.raises(HistoryMissingError, match="cannot all be read from"):
        make_plan(paths, node.options.sizes, backup_urls=[url])

    for file in sealed.header.files:
        backups.objects.put_file(f"history/{file.digest.hex()}", [contents[file.name]], file.name)
    plan = make_plan(paths, node.options.sizes, backup_urls=[url])
    summary = execute_plan(plan, new_cluster(tmp_path), 0, sizes=node.options.sizes)

    assert plan.digest == node.ledger.state_digest()
    assert summary.missing_segments > 0
    assert read_history_source(RealDisk(tmp_path / "new/n1")) == url


def test_a_disk_that_had_just_fetched_all_its_history_needs_no_backup(node, sealed, tmp_path):
    run_steps(mark_partial(node.disk, sealed.header.files))

    plan = make_plan([node.copy_to(tmp_path / "n1")], node.options.sizes)
    execute_plan(plan, new_cluster(tmp_path), 0, sizes=node.options.sizes)

    assert plan.history_source == ""
    assert not is_partial(RealDisk(tmp_path / "new/n1"))
