"""The continuous backup must not touch payments, nor the life of its node."""

import socket
from pathlib import Path

import pytest

from raftpay.client import Client
from raftpay.ledger import Account
from raftpay.ops.local import LocalCluster
from raftpay.ops.ports import LOOPBACK
from tests.conftest import QUICK

ASKED_TIMEOUT_S = 60


def test_a_node_serves_and_ends_while_the_place_of_its_backups_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes connections, and then never answers."""
    with socket.create_server((LOOPBACK, 0)) as silent:
        silent.settimeout(ASKED_TIMEOUT_S)
        endpoint = f"http://{LOOPBACK}:{silent.getsockname()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        with LocalCluster(tmp_path / "data", settings=f'{QUICK}[backup]\ntarget = "s3://bucket"\n') as cluster:
            cluster.wait_ready()
            asked, _ = silent.accept()
            with asked, Client(cluster.addresses) as client:
                client.create_accounts([Account("alice", "EUR")])

                killed = cluster.stop()

    assert killed == []
