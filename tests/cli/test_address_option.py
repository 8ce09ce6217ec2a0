"""No command ignores --address silently."""

import subprocess
import sys
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from raftpay.config import load, render_local
from raftpay.local.ports import free_pairs, free_ports
from raftpay_cli.exits import ExitCode
from raftpay_cli.root import root


def raftpay(*words, code=ExitCode.OK):
    done = CliRunner().invoke(root, words)
    assert done.exit_code == code, done.output
    return done.output


@pytest.fixture
def tunnel(processes, tmp_path, monkeypatch):
    """The options that reach three empty nodes. The addresses in the operator's cluster file lead nowhere."""
    peer, client, closed = free_ports(3)
    site = tmp_path / "pay"
    nodes = [f"--node=n{number}=127.0.0.{number}" for number in (1, 2, 3)]
    ports = [f"--peer-port={peer}", f"--client-port={client}", "--metrics-port=0"]
    raftpay("init", "--cluster=pay", f"--folder={site}", *nodes, *ports, "--token=shop=payer")
    monkeypatch.chdir(site)
    config = load("cluster.toml")
    config.path.write_text(config.path.read_text().replace(f":{client}", f":{closed}"))
    with ExitStack() as stack:
        for name in config.nodes:
            command = [sys.executable, "-m", "raftpay_cli", "node", "run", f"--name={name}"]
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=site / name)).kill)
        yield [*(f"--address={address}" for address in config.client_addresses), "--deadline=60"]


@pytest.mark.long
def test_commands_that_need_the_cluster_file_still_reach_the_given_addresses(tunnel, tmp_path):
    assert "bootstrapped with n1, n2, n3; granted the tokens of shop" in raftpay("found", *tunnel)
    assert "Warning" not in raftpay("account", "create", "a", "EUR", "--certificate=tls/shop.token", *tunnel)
    assert "still running" in raftpay("restore", f"--from={tmp_path.as_uri()}", *tunnel, code=ExitCode.USAGE)
    raftpay("member", "lead", "n1", "--certificate=tls/client-operator.crt", *tunnel)
    assert "n3 has no data" in raftpay("node", "rebuild", "--name=n3", *tunnel)


@pytest.mark.parametrize("words", [["down"], ["local", "kill", "n1"], ["local", "wipe", "n1"]])
def test_the_local_cluster_is_not_taken_for_the_one_at_an_address(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "raftpay-data").mkdir()
    (tmp_path / "raftpay-data/cluster.toml").write_text(render_local(cluster_id="local", ports=free_pairs(3)))

    said = raftpay(*words, "--address=127.0.0.1:1", code=ExitCode.USAGE)

    assert "--address names none of its nodes" in said
    raftpay("down", "--data=raftpay-data", "--address=127.0.0.1:1", code=ExitCode.NODE_FAILED)


def test_a_command_that_asks_no_node_still_works_and_says_so(tmp_path):
    (tmp_path / "cluster.toml").write_text(render_local(cluster_id="local", ports=free_pairs(3)))

    assert "--address had no effect" in raftpay(
        "backup", "key", f"--config={tmp_path}/cluster.toml", "--address=127.0.0.1:1"
    )
