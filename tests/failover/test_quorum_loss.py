"""`raftpay recover`: a cluster whose majority of disks is destroyed goes on with what is left."""

import json
import shutil
import socket
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from raftpay.backup.keys import make_key_files
from raftpay.backup.repository import open_backups
from raftpay.backup.takeover_records import SuccessorRecord
from raftpay.backup.upload import AppliedState, take_backup
from raftpay.client import Client
from raftpay.config import parse, render_local
from raftpay.errors import ConfigError, CorruptionError, DataDirectoryError, Rejected
from raftpay.failover.quorum_loss import execute_plan, make_plan, read_plan, survey_disks, surviving_ledger
from raftpay.ledger import CreateTransferResult, Transfer
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import free_pairs
from raftpay.raft.log import NO_OP
from raftpay.storage.directory import DataDirectory
from raftpay.storage.disk import RealDisk
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Entry, Journal
from raftpay_cli.exits import ExitCode
from raftpay_cli.root import root
from raftpay_lab.drills.load import Payers
from tests.conftest import QUICK
from tests.replica.data_directory import CLUSTER, LAST, OPTIONS, SIZES, SNAPSHOT_AT, node

pytestmark = pytest.mark.medium


def raftpay(*words: str) -> Result:
    return CliRunner().invoke(root, list(words))


def pay_until_the_end(cluster: LocalCluster, *, is_stale: bool) -> tuple[str, Payers]:
    """Kill all nodes at once while payers pay. Returns the node whose disk will be left.

    is_stale: it was stopped before the last payments; otherwise it led.
    """
    with Payers(cluster.addresses) as payers:
        payers.wait_for_more(500)
        left = cluster.wait_leader()
        if is_stale:
            index, left = cluster.wait_answer(left).applied_index, next(name for name in cluster.names if name != left)
            cluster.wait(lambda: cluster.wait_answer(left).applied_index > index or None, 30, f"{left} lags")
            cluster.stop_node(left)
            payers.wait_for_more(500)
        cluster.kill_all()
    return left, payers


@pytest.mark.long
@pytest.mark.parametrize("is_stale", [False, True])
def test_all_that_was_certainly_acknowledged_is_in_the_new_ledger(tmp_path: Path, is_stale: bool) -> None:
    with LocalCluster(tmp_path / "old", settings=QUICK) as old:
        old.wait_ready()
        left, payers = pay_until_the_end(old, is_stale=is_stale)
        directories = {node.name: node.data for node in old.config.nodes.values()}
        old_address, cluster_id = old.config.node(left).client, old.config.cluster_id
    config, plan = tmp_path / "new" / "cluster.toml", tmp_path / "plan.json"
    config.parent.mkdir()
    # As in the file of a cluster that began as a standby.
    leftover = f'[standby]\nsource = "{tmp_path.as_uri()}"\n'
    config.write_text(render_local(cluster_id=cluster_id, ports=free_pairs(3)) + QUICK + leftover)

    with_majority = raftpay("recover", "plan", *map(str, directories.values()), "--out", str(plan))
    for name in directories.keys() - {left}:
        shutil.rmtree(directories[name])
    planned = raftpay("recover", "plan", str(directories[left]), "--out", str(plan), "--json")
    before = content(directories[left])
    host, port = old_address.rsplit(":", 1)
    with socket.create_server((host, int(port))):
        while_one_answers = raftpay("recover", "apply", str(plan), "--config", str(config))
    applied = raftpay("recover", "apply", str(plan), "--config", str(config), "--json")

    assert (with_majority.exit_code, "a majority of the voters" in with_majority.stderr) == (ExitCode.REFUSED, True)
    assert (while_one_answers.exit_code, "still running" in while_one_answers.stderr) == (ExitCode.USAGE, True)
    assert (planned.exit_code, applied.exit_code) == (ExitCode.OK, ExitCode.OK), planned.output + applied.output
    assert content(directories[left]) == before
    check(
        config.parent, json.loads(planned.stdout), payers, "standby promote --accept-loss" if is_stale else "open --yes"
    )


def content(path: Path) -> dict[str, bytes]:
    return {str(file): file.read_bytes() for file in path.rglob("*") if file.is_file()}


def check(directory: Path, plan: dict[str, Any], payers: Payers, opening: str) -> None:  # Any: what json carries
    """Compare the new ledger with what clients were told."""
    told = {payers.transfer(number).id: payers.acknowledged_at(number) or 0 for number in payers.acknowledged()}
    debit, credit, *_ = payers.accounts
    with LocalCluster(directory) as new:
        new.wait_ready()
        assert raftpay(*opening.split(), "--config", str(new.config_path)).exit_code == ExitCode.OK
        status = new.wait_answer(new.wait_leader())
        assert (status.epoch.number, status.epoch.time) == (2, plan["complete_until"])
        with Client(new.addresses) as client:
            ids = list(told)
            found = [record for n in range(0, len(ids), 1000) for record in client.lookup_transfers(ids[n : n + 1000])]
            there = [record for record in found if record is not None]
            doubtful = [record["id"] for record in plan["doubtful"]]
            assert None not in client.lookup_transfers(doubtful)
            outcomes = client.create_transfers([payers.transfer(0), Transfer("new", debit, credit, 1)])
        new.kill_all()
    certain = {id_ for id_, time in told.items() if time <= plan["complete_until"]}
    # A node notes what is committed whenever it syncs its log, so only the last entries are in doubt.
    assert len(certain) >= 400
    assert certain <= {record.id for record in there}
    assert not certain & set(doubtful)
    assert {record.id for record in there if record.timestamp > plan["complete_until"]} <= set(doubtful)
    assert [outcome.result for outcome in outcomes] == [CreateTransferResult.EXISTS, CreateTransferResult.CREATED]


Log = tuple[str, int]


def directory(path: Path, log: Log) -> Path:
    """A data directory whose log has an entry of each of these terms, of which the first ones are known to be
    committed.
    """
    terms, committed_index = log
    held = DataDirectory.open(path, cluster_id=CLUSTER, node_name=path.name)
    HardStateFile.open(held.disk, CLUSTER).save(4, None)
    journal = Journal.open(held.disk, OPTIONS)
    for index, term in enumerate(map(int, terms), 1):
        journal.append(index, term, NO_OP)
    journal.committed_index = committed_index
    journal.sync()
    journal.close()
    held.close()
    return path


@pytest.mark.parametrize(
    ("logs", "best", "committed_index"),
    [
        ([("11111", 3), ("111", 3)], 0, 3),
        ([("11111", 1), ("1122", 2)], 1, 2),
        # Raft paper 5.4.2: entry 2 of term 2 was committed by the leader of term 4, of which no entry is left. The last
        # entry of the other log has a higher term, and its leader did not have that entry.
        ([("12", 2), ("133", 1)], 0, 2),
    ],
)
def test_the_best_disk_has_every_entry_that_any_knows_to_be_committed(
    tmp_path: Path, logs: list[Log], best: int, committed_index: int
) -> None:
    paths = [directory(tmp_path / f"n{number}", log) for number, log in enumerate(logs)]

    found = survey_disks(paths)

    assert (found.best.node, found.committed_index) == (f"n{best}", committed_index)


def test_a_plan_is_not_carried_out_on_disks_that_have_changed(tmp_path: Path) -> None:
    path = node(tmp_path / "n1")
    plan = make_plan([path], SIZES)
    config = parse(render_local(cluster_id=CLUSTER, ports=free_pairs(3)), tmp_path / "new" / "cluster.toml")
    journal = Journal.open(RealDisk(path), OPTIONS)
    journal.append(journal.last_index + 1, 2, NO_OP)
    journal.sync()
    journal.close()

    with pytest.raises(Rejected, match="not as the plan has seen them"):
        execute_plan(plan, config, 0, sizes=SIZES)

    assert [file.name for file in config.path.parent.rglob("*") if file.is_file()] == ["lock"] * 3
    assert execute_plan(make_plan([path], SIZES), config, 0, sizes=SIZES).index == LAST + 1


def test_a_plan_is_not_carried_out_if_the_disks_give_another_ledger(tmp_path: Path) -> None:
    plan = replace(make_plan([node(tmp_path / "n1")], SIZES), digest="another")
    config = parse(render_local(cluster_id=CLUSTER, ports=free_pairs(3)), tmp_path / "new" / "cluster.toml")

    with pytest.raises(Rejected, match="not as the plan has seen them"):
        execute_plan(plan, config, 0, sizes=SIZES)


@pytest.mark.parametrize("text", [None, b"", b"{}", b'{"digest": "\xff"}'])
def test_a_file_that_is_no_plan_is_named(tmp_path: Path, text: bytes | None) -> None:
    if text is not None:
        (tmp_path / "plan.json").write_bytes(text)

    with pytest.raises(ConfigError, match=r"plan\.json is not a plan"):
        read_plan(tmp_path / "plan.json")


def test_a_plan_does_not_end_before_entries_that_are_sealed(tmp_path: Path) -> None:
    with pytest.raises(Rejected, match="choose a later --to-index"):
        make_plan([node(tmp_path / "n1")], SIZES, to_index=SNAPSHOT_AT + 1)


def test_a_damaged_survivor_is_named_and_must_be_kept(tmp_path: Path) -> None:
    whole, damaged = directory(tmp_path / "n1", ("1", 0)), directory(tmp_path / "n2", ("1", 0))
    for file in damaged.glob("hard*state*"):
        file.write_bytes(b"\xff" * file.stat().st_size)

    with pytest.raises(CorruptionError, match=r"n2: .*Keep this directory as it is, and try without it") as caught:
        survey_disks([whole, damaged])
    assert "rebuild" not in str(caught.value)


def test_a_survivor_without_its_journal_does_not_count(tmp_path: Path) -> None:
    whole, emptied = directory(tmp_path / "n1", ("1", 0)), directory(tmp_path / "n2", ("1", 0))
    HardStateFile.open(RealDisk(emptied), CLUSTER).save(9, None)
    shutil.rmtree(emptied / "journal")
    (emptied / "journal-marks").unlink()

    with pytest.raises(CorruptionError, match=r"n2: .*had a journal.*try without it"):
        survey_disks([whole, emptied])


def test_directories_that_do_not_belong_together_and_those_in_use_are_refused(tmp_path: Path) -> None:
    one, other = directory(tmp_path / "n1", ("1", 0)), directory(tmp_path / "n2", ("1", 0))
    held = DataDirectory.open(other, cluster_id=CLUSTER, node_name="n2")
    HardStateFile.open(held.disk, CLUSTER).join(5)

    with pytest.raises(DataDirectoryError, match="n2 is in use"):
        survey_disks([one, other])
    held.close()
    with pytest.raises(Rejected, match="not from one cluster"):
        survey_disks([one, other])


def backed_up(tmp_path: Path, *, lacking: int = 0, then: int = 0, is_encrypted: bool = False) -> list[str]:
    """A backup, and a surviving disk of its cluster. Returns the options that name the new cluster file.

    lacking: how many of the backup's last entries the disk lacks. then: how many uncommitted ones it has instead.
    """
    (tmp_path / "backup").mkdir()
    url, key = (tmp_path / "backup").as_uri(), None
    if is_encrypted:
        make_key_files(CLUSTER, key := tmp_path / "backup.key", tmp_path / "backup.identity")
    left = node(tmp_path / "left", sizes=WindowSizes())
    lost = shutil.copytree(left, tmp_path / "lost")
    for path, term, count in ((lost, 3, lacking), (left, 2, then)):
        journal = Journal.open(RealDisk(path), OPTIONS)
        for index in range(LAST + 1, LAST + 1 + count):
            journal.append(index, term, NO_OP)
        journal.sync()
        journal.close()
    with surviving_ledger(survey_disks([lost]), WindowSizes()) as state:
        applied = AppliedState(state.bootstrap_id, state.index, state.replica.ledger.state_digest())
    take_backup(lost, open_backups(url, key), lambda: applied)
    config = tmp_path / "cluster.toml"
    config.write_text(render_local(cluster_id=CLUSTER, ports=free_pairs(3)) + f'[backup]\ntarget = "{url}"\n')
    return ["--config", str(config)]


def plan_and_apply(tmp_path: Path, *words: str) -> tuple[Result, Result]:
    plan = str(tmp_path / "plan.json")
    planned = raftpay("recover", "plan", str(tmp_path / "left"), "--out", plan, *words)
    assert planned.exit_code == ExitCode.OK, planned.output
    return planned, raftpay("recover", "apply", plan, *words)


@pytest.mark.parametrize(("then", "is_encrypted"), [(0, False), (0, True), (5, False)])
def test_a_backup_with_entries_that_the_disks_lack_is_not_given_up_silently(
    tmp_path: Path, then: int, is_encrypted: bool
) -> None:
    config = backed_up(tmp_path, lacking=2, then=then, is_encrypted=is_encrypted)

    planned, refused = plan_and_apply(tmp_path, *config)
    was_written = (tmp_path / "n1").exists()
    forced = raftpay("recover", "apply", str(tmp_path / "plan.json"), "--ignore-backup", *config)

    assert ("raftpay restore --from" in planned.stderr, "raftpay recover apply" in planned.stderr) == (True, False)
    assert (refused.exit_code, "raftpay restore --from" in refused.stderr, was_written) == (1, True, False)
    assert (forced.exit_code, "raftpay reconcile --old file://" in forced.stderr) == (ExitCode.OK, True)


def test_the_command_that_a_plan_prints_works_and_names_the_directories(tmp_path, monkeypatch):
    backed_up(tmp_path, then=1, is_encrypted=True)
    monkeypatch.chdir(tmp_path)

    planned = raftpay("recover", "plan", "left", "--identity", "backup.identity")
    applied = raftpay(*planned.stderr.split("`")[-2].split()[1:])

    assert applied.exit_code == ExitCode.OK, applied.output
    assert str(tmp_path / "n1") in applied.stderr


def test_a_close_call_needs_the_identity_of_an_encrypted_backup(tmp_path: Path) -> None:
    config = backed_up(tmp_path, then=1, is_encrypted=True)

    _, refused = plan_and_apply(tmp_path, *config)
    identity = ["--identity", str(tmp_path / "backup.identity")]
    applied = raftpay("recover", "apply", str(tmp_path / "plan.json"), *identity, *config)

    assert (refused.exit_code, "--identity" in refused.stderr) == (ExitCode.REFUSED, True)
    assert applied.exit_code == ExitCode.OK, applied.output


@pytest.mark.parametrize("is_mount_point", [False, True])
def test_a_target_that_is_away_is_not_taken_for_an_empty_one(tmp_path: Path, is_mount_point: bool) -> None:
    config = backed_up(tmp_path)
    (tmp_path / "backup").rename(tmp_path / "unmounted")
    if is_mount_point:
        (tmp_path / "backup").mkdir()

    _, refused = plan_and_apply(tmp_path, *config)

    assert (refused.exit_code, "--ignore-backup" in refused.stderr) == (ExitCode.REFUSED, True)


def test_a_backup_that_goes_on_behind_a_gap_is_not_taken_for_one_that_the_disks_cover(tmp_path: Path) -> None:
    config = backed_up(tmp_path)
    bootstrap_id = survey_disks([tmp_path / "left"]).founding_id
    open_backups((tmp_path / "backup").as_uri(), None).put_entries(CLUSTER, bootstrap_id, [Entry(LAST + 2, 1, NO_OP)])

    _, refused = plan_and_apply(tmp_path, *config)

    assert (refused.exit_code, "is missing from the backup" in refused.stderr) == (ExitCode.REFUSED, True)


def test_a_cluster_with_a_successor_is_not_recovered_even_with_another_target(tmp_path: Path) -> None:
    config = backed_up(tmp_path)
    raftpay("recover", "plan", str(tmp_path / "left"), "--out", str(tmp_path / "plan.json"), *config)
    bootstrap_id = survey_disks([tmp_path / "left"]).founding_id
    SuccessorRecord(open_backups((tmp_path / "backup").as_uri(), None).store, CLUSTER, bootstrap_id).claim(0xABC)
    (tmp_path / "cluster.toml").write_text(render_local(cluster_id=CLUSTER, ports=free_pairs(3)))

    refused = raftpay("recover", "apply", str(tmp_path / "plan.json"), "--ignore-backup", *config)

    assert (refused.exit_code, "taken over (bootstrap id abc)" in refused.stderr) == (ExitCode.REFUSED, True)


@pytest.mark.parametrize("words", [[], ["--copy"]])
def test_disks_that_never_had_the_live_ledger_do_not_pass_for_it(tmp_path: Path, words: list[str]) -> None:
    config = backed_up(tmp_path)
    assert raftpay("restore", "--from", (tmp_path / "backup").as_uri(), *config, *words).exit_code == ExitCode.OK
    new = parse(render_local(cluster_id=CLUSTER, ports=free_pairs(3)), tmp_path / "new" / "cluster.toml")

    plan = make_plan([tmp_path / "n1"], WindowSizes())
    execute_plan(plan, new, 0, sizes=WindowSizes())

    with surviving_ledger(survey_disks([new.nodes["n1"].data]), WindowSizes()) as state:
        assert (state.replica.machine.epoch.is_copy, "two ledgers" in plan.caution) == (bool(words), not words)
