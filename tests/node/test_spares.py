"""Spares in clusters of real nodes. tests/raft/test_spare_rules.py has the conditions one by one."""

import shutil

import pytest

from raftpay import Account, AsyncClient, Transfer
from raftpay.config import parse, render_local
from raftpay.ledger import ACTS, AccountQuery
from raftpay.local.ports import free_pairs
from raftpay.raft.members import voters
from raftpay.replica.automatic import steps_of
from tests.node.cluster import Cluster, backup_to, run_scenario, until

pytestmark = pytest.mark.long


def with_spare(folder, settings=""):
    text = render_local(cluster_id="test", ports=free_pairs(4), spares=1)
    return parse(text.replace("[cluster]", "[cluster]\nreplace_after_s = 2") + settings, folder / "cluster.toml")


async def destroy(cluster, name):
    await cluster.close_node(cluster.nodes[name])
    shutil.rmtree(cluster.config.node(name).data)


def test_two_of_three_voters_are_destroyed_in_turn_and_nothing_is_lost(tmp_path):
    (tmp_path / "backup").mkdir()
    cluster = Cluster(with_spare(tmp_path, backup_to(tmp_path / "backup")))

    async def scenario():
        await cluster.start()
        spare = cluster.nodes["n4"]
        try:
            async with AsyncClient(cluster.config.client_addresses[:3], deadline_s=30) as client:
                await client.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
                await client.create_transfers([Transfer("t1", "a", "b", 1)])
                await client.pause_automation(3600, "new kernel")
                await destroy(cluster, "n1")
                await until(lambda: any("maintenance" in node.raft.spares.outlook for node in cluster.nodes.values()))
                assert (await client.status()).pause.reason == "new kernel"
                assert spare.raft.is_spare
                assert not spare.shipping.info.is_shipping

                await client.pause_automation(0.5)
                await until(lambda: len(steps_of(spare.replica.ledger)) == 2)
                assert voters(spare.raft.members) == ["n2", "n3", "n4"]
                await destroy(cluster, "n2")
                await client.create_transfers([Transfer("t2", "a", "b", 2)])

                assert [one.amount for one in await client.lookup_transfers(["t1", "t2"])] == [1, 2]
                acts = [one.reference async for one in client.iter_account_transfers(AccountQuery(ACTS))]
                assert acts[2].startswith("(automatic) promote_spare n4: n1 silent for ")
                assert acts[3:] == ["(automatic) demote n1: n4 votes in its place"]

                # It returns with an empty disk, and is the next spare.
                await cluster.start("n1")
                await until(lambda: voters(spare.raft.members) == ["n1", "n3", "n4"])
        finally:
            await cluster.close()

    run_scenario(scenario)
