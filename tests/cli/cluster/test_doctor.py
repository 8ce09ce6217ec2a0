"""`raftpay doctor` on real processes. The tests share one cluster, and leave it healthy."""

import json
import signal
import subprocess
import sys

import pytest
from click.testing import CliRunner

from raftpay import Account, Client, Transfer
from raftpay.local.sickness import Sickness
from raftpay_cli.exits import ExitCode
from raftpay_cli.root import root
from tests.cli.usage import assert_usage_error
from tests.conftest import own_cluster

cluster = own_cluster

PATIENCE_S = 90.0


@pytest.fixture
def raftpay(cluster):
    return lambda *words: CliRunner().invoke(root, ["--config", str(cluster.config_path), *words])


def found_in(result):
    return [(finding["node"], finding["cause"]) for finding in json.loads(result.stdout)["findings"]]


def wait_for(cluster, raftpay, holds, *words):
    def look():
        result = raftpay("doctor", "--json", *words)
        return result if result.stdout and holds(found_in(result)) else None

    return cluster.wait(look, PATIENCE_S, "the doctor does not say so", pause_s=1)


def follower_of(cluster):
    leader = cluster.wait_ready()
    return next(name for name in cluster.names if name != leader)


@pytest.mark.long
def test_a_slow_disk_is_found_and_can_be_asked_about_after_a_restart(cluster, raftpay):
    name = follower_of(cluster)

    cluster.slow(name, Sickness(disk_ms=300))
    sick = wait_for(cluster, raftpay, lambda found: (name, "slow_disk") in found)
    # Until it has lasted for long enough to be in the history whatever follows.
    wait_for(cluster, raftpay, lambda found: (name, "slow_disk") in found, "--ago", "14")
    told, status = raftpay("doctor", "--explain"), raftpay("status")
    cluster.cure(name)
    cluster.kill(name)
    down = wait_for(cluster, raftpay, lambda found: (name, "node_down") in found, "--deadline", "2")
    cluster.start_node(name)
    healthy = wait_for(cluster, raftpay, lambda found: not found)

    assert (sick.exit_code, told.exit_code, status.exit_code, down.exit_code, healthy.exit_code) == (1, 1, 0, 1, 0)
    assert f"{name} has a slow disk" in told.stdout.split(".")[0]
    assert all(word in told.stdout for word in ("when", "evidence", "effect", "what to do", "why", "fsync time"))
    assert f"Finding: {name} has a slow disk" in status.stdout
    assert (name, "slow_disk") in found_in(raftpay("doctor", "--history", "--json"))


def test_a_bundle_has_indicators_but_no_payment_or_path_and_replaces_no_file(cluster, raftpay, tmp_path):
    with Client(cluster.addresses) as client:
        client.create_accounts([Account("secret-a", "EUR"), Account("secret-b", "EUR")])
        client.create_transfer(Transfer("secret-1", "secret-a", "secret-b", 5, reference="secret"))
        cluster.wait(lambda: client.indicators(address=cluster.address("n1")).samples or None, PATIENCE_S, "no sample")
    path = tmp_path / "report.json"

    raftpay("doctor", "--bundle", str(path))
    text = path.read_text()
    again = raftpay("doctor", "--bundle", str(path))

    assert "fsync_s" in json.loads(text)["nodes"][0]["samples"][-1]
    assert "secret" not in text
    assert str(cluster.directory) not in text
    assert_usage_error(again, "Name a new file")
    assert path.read_text() == text


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--ago 5000", "the indicators reach back"),
        ("--ago -1", "not in the range"),
        ("--watch --history", "use only one of"),
    ],
)
def test_what_cannot_be_answered_is_a_usage_error(raftpay, words, message):
    refused = raftpay("doctor", *words.split())

    assert_usage_error(refused, message)
    assert "reach back -" not in refused.stderr


def test_watching_prints_a_line_at_once_and_ends_with_ctrl_c(cluster):
    command = [sys.executable, "-m", "raftpay_cli", "doctor", "--watch", "--json", "--config", cluster.config_path]

    with subprocess.Popen(command, stdout=subprocess.PIPE) as watching:
        first = json.loads(watching.stdout.readline())
        watching.send_signal(signal.SIGINT)

    assert {"summary", "findings"} <= first.keys()
    # The last if the signal arrives within the write.
    assert watching.returncode in (ExitCode.OK, ExitCode.REFUSED, ExitCode.NOT_WRITTEN)
