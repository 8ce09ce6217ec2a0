"""`raftpay node ready` asks whether payments are possible, also on a follower."""

import asyncio
from functools import partial
from pathlib import Path

from raftpay.admin.probe import readiness_problem, wait_for
from raftpay.config import parse
from tests.server.cluster import STEADY, Cluster, cluster_text, run_scenario


def test_no_node_is_ready_while_the_leader_takes_no_payments(in_process_nodes, tmp_path: Path) -> None:
    async def scenario() -> None:
        cluster = Cluster(parse(cluster_text(STEADY), tmp_path / "cluster.toml"))
        try:
            await cluster.start()
            leader, addresses = await cluster.leader(), cluster.config.client_addresses
            for address in addresses:
                assert await asyncio.to_thread(partial(wait_for, readiness_problem, address, deadline_s=20)) == ""

            leader.host_refusal = lambda: "why"

            for address in addresses:
                said = await asyncio.to_thread(partial(readiness_problem, address, timeout_s=20))
                assert said == f"the leader {leader.name} takes no payments: why. See `raftpay status`"
        finally:
            await cluster.close()

    run_scenario(scenario)
