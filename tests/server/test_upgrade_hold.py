"""RAFTPAY_HOLD_UPGRADE. tests/campaigns/releases goes back to the old release itself."""

import pytest

from raftpay import __version__
from raftpay.errors import ConfigError
from raftpay.replica.state_machine import COMMAND_VERSION
from raftpay.server.node import Node


async def test_a_misspelt_hold_keeps_the_node_from_starting_and_so_from_upgrading_permanently(
    make_config, monkeypatch
) -> None:
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", "true")

    with pytest.raises(ConfigError, match=r"RAFTPAY_HOLD_UPGRADE: found 'true', expected 0\.3\.0"):
        await Node.start(make_config(), "n1")


@pytest.mark.parametrize("release", ["0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", __version__])
async def test_a_hold_at_a_release_with_the_present_format_holds_nothing_back(
    run_cluster, monkeypatch, release
) -> None:
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", release)

    async with run_cluster() as cluster:
        raft = (await cluster.leader()).raft
        assert (raft.upgrade_holders, raft.command_version) == ([], COMMAND_VERSION)
