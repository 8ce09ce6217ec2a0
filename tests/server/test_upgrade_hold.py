"""RAFTPAY_HOLD_UPGRADE, by which an operator of an earlier release has kept a way back."""

import pytest

from raftpay import __version__
from raftpay.errors import ConfigError
from raftpay.server.node import Node


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0", "0.11.0", "true"])
async def test_a_node_does_not_end_a_way_back_in_silence(make_config, monkeypatch, release):
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", release)
    config = make_config()

    with pytest.raises(ConfigError, match=rf"found '{release}', but .* only to 0\.12\.0\. .* remove the variable"):
        await Node.start(config, "n1")

    assert not config.node("n1").data.exists()


async def test_a_hold_at_the_last_release_stops_nothing_and_each_hello_names_the_release(run_cluster, monkeypatch):
    monkeypatch.setenv("RAFTPAY_HOLD_UPGRADE", "0.12.0")

    async with run_cluster() as cluster:
        hellos = (await cluster.leader()).raft._engine.membership.connected_hellos()

    assert {hello.release for hello in hellos.values()} == {__version__}
