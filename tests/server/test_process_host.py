"""`raftpay node run` as a process, on a host that misbehaves."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftpay.admin.certificates import make_node_certificate
from raftpay.admin.cluster_files import make_cluster
from raftpay.admin.probe import NamedNode, wait_for
from raftpay.config import ClusterConfig, load
from raftpay.core.storage.directory import DataDirectory, DirectorySwap
from raftpay.local.ports import free_ports
from raftpay.support.addresses import split_address
from raftpay_cli.root import root
from tests.server.cluster import cluster_text

pytestmark = pytest.mark.usefixtures("processes")


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    (tmp_path / "cluster.toml").write_text(cluster_text())
    return load(tmp_path / "cluster.toml")


@contextmanager
def started(config: ClusterConfig, name: str, *, log: int, files_max: int = 0) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "raftpay_cli", "node", "run", "--config", str(config.path), "--name", name]
    limited = ["sh", "-c", f'ulimit -n {files_max} && exec "$@"', "-"] if files_max else []
    with subprocess.Popen([*limited, *command], stderr=log) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_alive(config: ClusterConfig, name: str = "n1") -> None:
    node = NamedNode(name, config.cluster_id, [config.node(name).client])
    assert wait_for(node.liveness_problem, deadline_s=60, certificate=config.certificate) == ""


def read_until(process: subprocess.Popen[bytes], text: str) -> str:
    assert process.stderr is not None
    while text not in (line := process.stderr.readline().decode()):
        assert line, f"the node ended before it said {text!r}"
    return line


@pytest.mark.long
@pytest.mark.parametrize("pipe", ["full", "closed"])
def test_a_node_whose_log_is_not_read_answers_and_ends_when_its_data_is_deleted(
    config: ClusterConfig, pipe: str
) -> None:
    reading, writing = os.pipe()
    with open(reading, "rb") as reader, open(writing, "wb"):
        os.set_blocking(writing, False)
        with suppress(BlockingIOError):
            while True:
                os.write(writing, bytes(4096))
        os.set_blocking(writing, True)
        if pipe == "closed":
            reader.close()

        with started(config, "n1", log=writing) as process:
            wait_alive(config)
            shutil.rmtree(config.node("n1").data / "journal")

            assert process.wait(60) == 3

    with started(config, "n1", log=subprocess.PIPE) as process:
        read_until(process, "older than what it has acknowledged")
        assert process.wait(60) == 3


def test_signals_of_reloads_and_log_rotation_do_not_end_a_node(config: ClusterConfig) -> None:
    numbers = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE)
    with started(config, "n1", log=subprocess.PIPE, files_max=512) as process:
        # Logged before the data directory is opened.
        read_until(process, "connections_max is lowered")
        for number in numbers:
            process.send_signal(number)
        read_until(process, "SIGHUP ignored")
        wait_alive(config)

        for number in (*numbers, signal.SIGTERM):
            process.send_signal(number)

        assert process.wait(60) == 0


def test_a_start_puts_the_data_of_a_rejoin_in_place_and_keeps_the_old(config: ClusterConfig) -> None:
    data = config.node("n1").data
    swap = DirectorySwap(data)

    def fill(folder: Path, text: str) -> None:
        DataDirectory.open(folder, cluster_id=config.cluster_id, node_name="n1").close()
        (folder / "note").write_text(text)

    fill(data, "old")
    fill(swap.begin(), "new")
    swap.complete(7)
    swap.decide()

    with started(config, "n1", log=subprocess.DEVNULL):
        wait_alive(config)

    assert (data / "note").read_text() == "new"
    assert (swap.aside / "note").read_text() == "old"


def test_idle_clients_leave_a_node_the_files_that_it_needs(config: ClusterConfig) -> None:
    address = split_address(config.node("n1").client)
    with started(config, "n1", log=subprocess.DEVNULL, files_max=256) as process, ExitStack() as idle:
        wait_alive(config)

        clients = [idle.enter_context(socket.create_connection(address, 60)) for _ in range(260)]

        assert b"connections_max" in clients[-1].recv(1000)
        deadline = time.monotonic() + 60
        while len(os.listdir(f"/proc/{process.pid}/fd")) > 128:
            assert time.monotonic() < deadline
        # A node that is full is no reason for a restart.
        wait_alive(config)


@pytest.mark.parametrize(("limits", "allowed"), [("", 1984), ("[limits]\nconnections_max = 10000\n", 3904)])
def test_only_the_default_of_connections_leaves_files_to_history(config: ClusterConfig, limits, allowed) -> None:
    config.path.write_text(config.path.read_text() + limits)

    with started(config, "n1", log=subprocess.PIPE, files_max=4096) as process:
        read_until(process, f"connections_max={allowed}")


def test_a_node_refuses_to_start_with_too_few_files(config: ClusterConfig) -> None:
    with started(config, "n1", log=subprocess.PIPE, files_max=128) as process:
        assert "LimitNOFILE" in read_until(process, "may open 128 files")
        assert process.wait(60) == 2


def test_probes_of_a_running_node_outlast_a_bad_secret(tmp_path: Path) -> None:
    peer, client = free_ports(2)
    hosts = {"n1": "127.0.0.2", "n2": "127.0.0.1", "n3": "127.0.0.3"}
    folders = make_cluster(tmp_path / "pay", "pay", hosts, peer_port=peer, client_port=client)
    config = load(folders["n2"] / "cluster.toml")
    tls = folders["n2"] / "tls"

    def ask(question: str, deadline_s: int = 60) -> tuple[int, str]:
        words = ["--config", str(config.path), "--address", f"127.0.0.1:{client}", "--deadline", str(deadline_s)]
        done = CliRunner().invoke(root, [*words, "node", question, "--name", "n2"])
        return done.exit_code, done.stderr

    with started(config, "n2", log=subprocess.PIPE) as process:
        wait_alive(config, "n2")
        (tls / "node-n1.crt").write_text("another node's, and damaged")
        code, said = ask("ready", 1)
        assert (code, "node-n1" in said) == (3, False)

        (tls / "node-n2.key").write_text("")
        process.send_signal(signal.SIGHUP)
        read_until(process, "certificates are not used")
        code, said = ask("live")
        assert (code, "not checked that it is n2" in said) == (0, True)

        config.path.write_text("[")
        assert ask("live")[0] == 0

        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        assert ask("live", 1)[0] == 3


@pytest.mark.long
def test_a_node_loads_a_renewed_certificate_without_a_signal(tmp_path: Path) -> None:
    peer, client = free_ports(2)
    hosts = {"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"}
    make_cluster(tmp_path / "pay", "pay", hosts, peer_port=peer, client_port=client)
    config = load(tmp_path / "pay/cluster.toml")
    with started(config, "n1", log=subprocess.PIPE) as process:
        wait_alive(config)

        (config.tls.folder / "node-n1.key").write_text("")
        read_until(process, "certificates are not used")
        wait_alive(config)
        make_node_certificate("pay", config.tls.folder, "n1", days=100)

        assert "days_left=99 " in read_until(process, "certificates read")


NODE_WITH_A_BUG_AT_ITS_START = """
import asyncio, signal, sys
from pathlib import Path
from raftpay.config import load
from raftpay.server.node import Node
from raftpay.server.process import run_node_process

take_part = Node.take_part

async def take_part_with_a_bug(node):
    asyncio.get_running_loop().call_soon(divmod, 1, 0)
    await asyncio.sleep(0)
    await take_part(node)

Node.take_part = take_part_with_a_bug
# The signal ends a node that has missed the bug, with the exit code 0.
run_node_process(load(Path(sys.argv[1])), "n1", on_start=lambda _: signal.raise_signal(signal.SIGTERM))
"""


def test_an_unhandled_error_during_the_start_stops_the_node(config: ClusterConfig) -> None:
    command = [sys.executable, "-c", NODE_WITH_A_BUG_AT_ITS_START, str(config.path)]

    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert ended.returncode != 0
    assert "node n1 stopped itself: ZeroDivisionError" in ended.stderr
