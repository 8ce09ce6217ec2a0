"""`raftpay reconcile --apply` and `raftpay admit` on running nodes."""

import asyncio
import json
from functools import partial

import pytest

from raftpay import Account, AccountFlag, Client, Rejected, Transfer, TransferFlag
from raftpay.model import CreateTransfers
from raftpay.model.protocol import Operations, ReplayRequest, Role
from raftpay.model.types import Step
from raftpay.recovery.backup.repository import BackupRepository
from raftpay.recovery.backup.stores.store import FolderStore
from raftpay.server.rpc.callers import known_client
from raftpay.server.rpc.rpc_calls import RpcCall
from tests.cli.usage import assert_usage_error
from tests.harness.waiting import until
from tests.recovery.backup.states import saved_states
from tests.recovery.reconcile.commands import raftpay
from tests.server.cluster import STEADY, backup_to
from tests.server.fake_connections import Collected
from tests.server.restores import restored, running

FORGED = [Step(CreateTransfers([Transfer("forged", "a", "b", 1)], "ann"))]
LOST = [
    Transfer("early", "seller", "b", 5),
    Transfer("hold", "a", "seller", 5, flags=TransferFlag.PENDING),
    Transfer("capture", "", "", None, flags=TransferFlag.POST_PENDING, target_id="hold"),
    Transfer("payout", "seller", "b", 5),
]


def pay(addresses):
    with Client(addresses) as client:
        client.set_unit("USDC", 6)
        client.create_account(Account("seller", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS))
        client.create_transfers(LOST)
        with pytest.raises(Rejected, match="never recovered"):
            client.replay(FORGED, planned_at=0)


def recover(addresses, disks):
    def run(*words):
        return raftpay(*words, *(f"--address={address}" for address in addresses))

    apply = partial(run, "reconcile", *(f"--old={disk}" for disk in disks), "--apply")
    missing = json.loads(apply("--dry-run", "--json").stdout)["waiting"]
    assert ["raftpay open" in early.stderr for early in (apply("--yes"), run("admit", "--yes"))] == [True, True]
    assert run("open", "--yes").exit_code == run("account", "freeze", "b").exit_code == 0
    # Unconfirmed, and mistyped.
    assert_usage_error(apply(), "run it again with --yes")
    assert_usage_error(apply("--yes", "--skip=x"), "--skip x matches nothing")
    assert_usage_error(apply("--yes", "--mistake=x"), "--mistake x")

    stopped = apply("--yes", "--json")
    assert (stopped.exit_code, json.loads(stopped.stdout)["brought_back"]) == (1, missing[:-1])
    assert "credit_account_frozen" in json.loads(stopped.stdout)["left"][0]["why"]
    assert run("account", "unfreeze", "b").exit_code == apply("--yes").exit_code == apply().exit_code == 0
    assert_usage_error(run("admit"), "run it again with --yes")
    assert [run("admit", "--yes").exit_code for _ in range(2)] == [0, 6]
    with Client(addresses) as client:
        repeated = [outcome.result.wire_name for outcome in client.create_transfers(LOST)]
        assert (repeated, client.units()) == (["id_already_failed", "exists", "exists", "exists"], {"USDC": 6})


@pytest.mark.long
async def test_the_operator_brings_all_back_and_no_single_role_can(run_cluster, tmp_path):
    (target := tmp_path / "target").mkdir()

    async with run_cluster(f"{STEADY}{backup_to(target)}") as old:
        leader, backups = await old.leader(), BackupRepository(FolderStore(target))
        await (await old.client(leader)).create_accounts("a", "b")
        await until(lambda: saved_states(backups) and backups.history("test").end >= leader.raft.applied_index)
        new = restored(target, tmp_path / "new")
        await asyncio.to_thread(pay, old.config.client_addresses)
    async with running(new):
        await new.leader()
        await asyncio.to_thread(recover, new.config.client_addresses, [one.data for one in old.config.nodes.values()])
        for role in Role:
            connection = Collected(known_client("eve", role.value))
            (await new.leader()).service.begin(
                RpcCall(connection, 1), Operations.replay, lambda: ReplayRequest(FORGED, 2**62)
            )
            assert connection.only().error.code == "forbidden"


def capture_hold(addresses):
    """Return the hold's deadline."""
    with Client(addresses) as client:
        hold = Transfer.hold("hold", "a", "b", 5, timeout_s=3600)
        client.create_transfers([hold, Transfer.capture("capture", "hold"), Transfer("rent", "b", "a", 7)])
        return client.lookup_transfers(["hold"])[0].timestamp + 3600 * 10**9


def leave_out_capture(addresses, disks):
    def run(*words):
        return raftpay(*words, *(f"--address={address}" for address in addresses))

    def brought_back(*words):
        result = run("reconcile", *(f"--old={disk}" for disk in disks), "--apply", "--yes", "--json", *words)
        return json.loads(result.stdout)["brought_back"]

    assert run("open", "--yes").exit_code == 0
    with Client(addresses) as client, client.for_lineage(client.lineage().lineage, repeats=True) as repeater:
        repeater.create_transfers([Transfer("rent-again", "b", "a", 7)])
    assert brought_back("--skip=capture", "--skip=rent") == ["hold"]
    # The rent may have been paid again, so it is left to the operator.
    assert brought_back("--skip=capture", "--remember") == []
    assert brought_back("--skip=rent", "--remember") == ["expiry hold"]


@pytest.mark.long
async def test_a_hold_whose_capture_stays_out_expires_once_all_decisions_are_final(run_cluster, tmp_path, monkeypatch):
    (target := tmp_path / "target").mkdir()

    async with run_cluster(f"{STEADY}{backup_to(target)}") as old:
        leader, backups = await old.leader(), BackupRepository(FolderStore(target))
        await (await old.client(leader)).create_accounts("a", "b")
        await until(lambda: saved_states(backups) and backups.history("test").end >= leader.raft.applied_index)
        new = restored(target, tmp_path / "new")
        deadline = await asyncio.to_thread(capture_hold, old.config.client_addresses)
    monkeypatch.setattr("raftpay_cli.recovery.reconcile._now_ns", lambda _: deadline)
    async with running(new):
        await new.leader()
        disks = [one.data for one in old.config.nodes.values()]
        await asyncio.to_thread(leave_out_capture, new.config.client_addresses, disks)
