"""`raftpay node ready` asks whether payments are possible, also on a follower."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from raftpay.admin.probe import probe, readiness_problem, wait_for
from raftpay.config import parse
from tests.server.cluster import STEADY, Cluster, cluster_text


async def test_no_node_is_ready_while_the_leader_takes_no_payments(in_process_nodes, tmp_path: Path) -> None:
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


def test_a_node_that_stops_during_the_tls_handshake_counts_as_silent(made: Path) -> None:
    """`standby rejoin` asks nodes while they restart, and gives up if it takes one for a refusal."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        listener.settimeout(20)
        address = "{}:{}".format(*listener.getsockname())
        asking = thread.submit(probe, address, timeout_s=20, certificate=made / "client-alice.crt")
        with listener.accept()[0] as connection:
            assert connection.recv(65536)

        assert asking.result() is None
