"""The hosts that `raftpay init` takes."""

from pathlib import Path

import pytest

from raftpay.config import load
from raftpay.errors import ConfigError
from raftpay.ops.new_cluster import make_cluster


def test_an_ipv6_address_means_the_same_with_and_without_brackets(tmp_path: Path) -> None:
    make_cluster(tmp_path / "pay", "pay", {"n1": "[2001:db8::1]", "n2": "2001:db8::1", "n3": "[::1]"})

    nodes = load(tmp_path / "pay/cluster.toml").nodes.values()

    assert [(node.peer, node.peer_listen) for node in nodes] == [
        ("[2001:db8::1]:7101", "[::]:7101"),
        ("[2001:db8::1]:7102", "[::]:7102"),
        ("[::1]:7101", ""),
    ]


@pytest.mark.parametrize("host", ["host1:7101", "[::1]:7101", "[host1]", "[::1", "https://host1"])
def test_more_than_a_host_is_refused_and_nothing_is_made(host: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="without a port"):
        make_cluster(tmp_path / "pay", "pay", {"n1": host, "n2": "host2", "n3": "host3"})

    assert list(tmp_path.iterdir()) == []
