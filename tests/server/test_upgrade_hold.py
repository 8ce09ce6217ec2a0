"""RAFTPAY_HOLD_UPGRADE. tests/releases goes back to the old release itself."""

import pytest

from raftpay import __version__
from raftpay.errors import ConfigError, Rejected
from raftpay.failover.rejoin import NodeRejoin
from raftpay.protocol import Rejoin
from raftpay.replica.state_machine import COMMAND_VERSION
from raftpay.server.node import Node
from tests.server.cluster import backup_to, run_scenario


def test_a_misspelt_hold_keeps_the_node_from_starting_and_so_from_upgrading_permanently(
    make_config, monkeypatch
) -> None:
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", "true")

    with pytest.raises(ConfigError, match=r"RAFTPAY_HOLD_UPGRADE: found 'true', expected 0\.3\.0"):
        run_scenario(lambda: Node.start(make_config(), "n1"))


@pytest.mark.parametrize("release", ["0.5.0", "0.6.0", "0.7.0", "0.8.0", __version__])
def test_a_hold_at_a_release_with_the_present_format_holds_nothing_back(run_cluster, monkeypatch, release) -> None:
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", release)

    async def scenario() -> None:
        async with run_cluster() as cluster:
            raft = (await cluster.leader()).raft
            assert (raft.upgrade_holders, raft.command_version) == ([], COMMAND_VERSION)

    run_scenario(scenario)


def test_a_site_does_not_lose_its_hold_by_rejoining(run_cluster, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", "0.3.0")

    async def scenario() -> None:
        async with run_cluster(backup_to(tmp_path)) as cluster:
            node = await cluster.leader()
            with pytest.raises(Rejected, match="raftpay upgrade finish"):
                await NodeRejoin(node.replica, node.config, node.name).rejoin(Rejoin("prepare"))

    run_scenario(scenario)
