"""Restored clusters: closed until an operator opens them, on every node and across restarts."""

import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import pytest

from raftpay.config import parse
from raftpay.ledger import Transfer, TransferFlag
from raftpay.ledger.window import WindowSizes
from raftpay.ops.ports import free_ports
from raftpay.recovery import succession
from raftpay.recovery.backups import Backups
from raftpay.recovery.heirs import Succession
from raftpay.recovery.restoring import restore
from raftpay.recovery.store import FolderStore
from tests.node.cluster import STEADY, Cluster, backup_to, cluster_text, run_scenario, until

RunCluster = Callable[..., AbstractAsyncContextManager[Cluster]]
HOUR_NS = 3600 * 10**9


@pytest.fixture
def target(tmp_path: Path) -> Path:
    folder = tmp_path / "target"
    folder.mkdir()
    return folder


def restored(target: Path, path: Path, settings: str = STEADY) -> Cluster:
    """A cluster in that folder, not started yet, with everything that was backed up."""
    config = parse(cluster_text(free_ports(6), settings), path / "cluster.toml")
    backups = Backups(FolderStore(target))
    history = backups.history(config.cluster_id)
    restore(backups, history.recipe(history.end), config, time.time_ns(), sizes=WindowSizes())
    return Cluster(config, is_founded=True)


@asynccontextmanager
async def running(cluster: Cluster, **options: object) -> AsyncIterator[Cluster]:
    try:
        await cluster.start(**options)
        yield cluster
    finally:
        await cluster.close()


def test_restored_books_are_closed_until_somebody_opens_them(
    run_cluster: RunCluster, target: Path, tmp_path: Path
) -> None:
    hold = Transfer("hold", "alice", "bob", 5, flags=TransferFlag.PENDING, timeout_s=60)

    def an_hour_later() -> int:
        return time.time_ns() + HOUR_NS

    async def scenario() -> None:
        async with run_cluster(f"{STEADY}{backup_to(target)}") as old:
            leader = await old.leader()
            client = await old.client(leader)
            await client.create_accounts("alice", "bob")
            assert (await client.result(client.send_transfers(hold)))[1] == b"\0"
            backups = Backups(FolderStore(target))
            await until(lambda: backups.states() and backups.history("test").end >= leader.raft.applied_index)
            digest = leader.replica.ledger.state_digest()
            cursor = (await client.call("list_accounts", {"limit": 1}))["cursor"]

        async with running(restored(target, tmp_path / "new"), clock_ns=an_hour_later) as new:
            leader = await new.leader()
            client = await new.client(leader)

            code, message = await client.refusal_of(client.send_transfers(Transfer("t", "alice", "bob", 1)))
            opening = await client.call("opening")

            assert (code, "Nothing was written" in message) == ("unavailable", True)
            assert (opening["epoch"]["number"], opening["due_count"], opening["due"]) == (2, 1, ["hold"])
            assert leader.replica.ledger.state_digest() == digest

            # Closed on disk, too: on a node that starts again, and in a snapshot that it takes.
            await new.close_node(leader)
            second = await new.leader()
            assert await second.raft.take_snapshot(20) is None
            await new.close_node(second)
            await new.start(leader.name, second.name, clock_ns=an_hour_later)
            leader = await new.leader()
            client = await new.client(leader)
            assert (await client.call("status"))["epoch"]["is_open"] is False

            await client.call("open_books")
            await client.call("open_books")

            await until(lambda: leader.replica.ledger.pending_count == 0)
            assert (await client.result(client.send_transfers(Transfer("t", "alice", "bob", 1))))[1] == b"\0"
            await until(lambda: all(node.replica.machine.epoch.is_open for node in new.nodes.values()))
            (record,) = (await client.call("account_transfers", {"account_id": "raftpay acts"}))["items"]
            assert record["reference"] == "a program on this machine open epoch 2"

            # Who knows the books of before may know payments that these lack. The cursor is theirs, too.
            lineage = (await client.call("greet", None))["lineage"]
            assert (await client.call("greet", 0))["lineage"] == lineage != 0
            code, message = await client.refusal_of(client.send_transfers(Transfer("t2", "alice", "bob", 1)))
            assert (code, "Nothing was written" in message) == ("restored", True)
            code, message = await client.refusal("list_accounts", {"cursor": cursor})
            assert (code, "belongs to another timeline" in message) == ("invalid", True)
            await client.call("greet", lineage)
            assert (await client.result(client.send_transfers(Transfer("t2", "alice", "bob", 1))))[1] == b"\0"
            page = await client.call("account_transfers", {"account_id": "alice", "limit": 1})
            following = await client.call("account_transfers", {"account_id": "alice", "cursor": page["cursor"]})
            assert [record["id"] for record in page["items"] + following["items"]] == ["hold", "t", "t2"]

            # A node with an empty disk does not know these books until it has them.
            lost, *_ = await new.followers()
            await new.close_node(lost)
            shutil.rmtree(lost.node_config.data)
            await new.start(lost.name, clock_ns=an_hour_later)
            client = await new.client(new.nodes[lost.name])
            while not (books := await client.call("greet", None))["is_open"]:
                """Ask again as the client library does."""
            assert books["lineage"] == lineage

    run_scenario(scenario)


def test_only_one_cluster_can_go_on_with_books_that_were_backed_up(
    run_cluster: RunCluster, target: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = f"{STEADY}{backup_to(target)}"

    async def scenario() -> None:
        backups = Backups(FolderStore(target))
        async with run_cluster(settings) as old:
            first = await old.leader()
            await until(lambda: backups.states() and backups.history("test").end >= first.raft.applied_index)
            async with running(restored(target, tmp_path / "new", settings)) as new:
                leader = await new.leader()
                client = await new.client(leader)

                # A trial must not end the cluster whose backup it uses.
                assert "remove [backup]" in (await client.refusal("open_books"))[1]

                monkeypatch.setattr(succession, "_ALIVE_NS", 0)
                # It may be cut off, and go on until its lease ends.
                Succession(backups.store, "test", first.raft.founding_id).promise(0.3)
                asked_s = time.monotonic()
                while (refusal := (await client.response(client.send("open_books"))).error) is not None:
                    assert (refusal.code, "lease_s" in refusal.message) == ("unknown", True)
                assert time.monotonic() - asked_s > 0.3

                await until(lambda: first.replica.machine.epoch.heir == leader.raft.founding_id)

            Succession(backups.store, "test", leader.raft.founding_id).claim(7)
            async with running(restored(target, tmp_path / "third", settings)) as third:
                code, message = await (await third.client(await third.leader())).refusal("open_books")
                assert (code, "goes on with these books already" in message) == ("invalid", True)

            # The way on if that heir is gone for good.
            (elsewhere := tmp_path / "elsewhere").mkdir()
            moved = settings.replace(target.as_uri(), elsewhere.as_uri())
            async with running(restored(target, tmp_path / "fourth", moved)) as fourth:
                client = await fourth.client(await fourth.leader())
                assert (await client.response(client.send("open_books"))).error is None

    run_scenario(scenario)


def test_a_node_without_a_leader_does_not_speak_for_the_books(run_cluster: RunCluster) -> None:
    """It may be what is left of a cluster that was replaced."""

    async def scenario() -> None:
        async with run_cluster() as cluster:
            leader = await cluster.leader()
            client = await cluster.client(leader)
            assert (await client.call("greet", None))["is_open"]

            for node in await cluster.followers():
                await cluster.close_node(node)
            await until(lambda: leader.raft.leader is None)

            assert not (await client.call("greet", None))["is_open"]

    run_scenario(scenario)
