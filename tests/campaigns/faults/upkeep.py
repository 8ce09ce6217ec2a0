"""`python -m tests.campaigns.faults.upkeep`: upgrade a cluster and replace a machine under load, with the commands of
docs/operate/upgrade.md and docs/operate/members.md.

Prints the longest time without an acknowledgement during each. At the end every acknowledged transfer is on every node
exactly once.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from raftpay.config import load
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import free_ports
from raftpay_lab.charts.timeline import TimeSpan, gap_around
from raftpay_lab.drills.load import Payers
from raftpay_lab.drills.verification import verify_ledger

# The load that passes between two steps, and after the last.
ACKNOWLEDGED_BETWEEN = 500


def raftpay(config: Path, *words: str) -> None:
    command = [sys.executable, "-m", "raftpay_cli", "--config", str(config), "--deadline", "60", *words]
    subprocess.run(command, check=True, capture_output=True)


def upgrade(cluster: LocalCluster, name: str) -> None:
    assert cluster.stop_node(name), f"{name} did not stop in order"
    # Here a new release would be installed.
    cluster.start_node(name)
    raftpay(cluster.config_path, "node", "ready", "--name", name)


def with_n4(cluster: LocalCluster) -> Path:
    """The cluster file for the new machine."""
    peer, client = free_ports(2)
    path = cluster.directory / "with-n4.toml"
    section = f'[nodes.n4]\npeer = "127.0.0.1:{peer}"\nclient = "127.0.0.1:{client}"\ndata = "n4"\njoins = true\n'
    path.write_text(f"{cluster.config_path.read_text()}\n{section}")
    return path


def add(config: Path) -> None:
    """The process of n4 runs already."""
    n4 = load(config).node("n4")
    raftpay(config, "member", "add", "n4", "--peer", n4.peer, "--client", n4.client)
    raftpay(config, "node", "ready", "--name", "n4")


def measured(payers: Payers, what: str, step: Callable[[], object]) -> None:
    began_s = time.monotonic()
    step()
    payers.wait_for_more(ACKNOWLEDGED_BETWEEN)
    gap = gap_around(payers.acks, TimeSpan(began_s, time.monotonic()))
    assert gap is not None
    print(f"{what:<20} longest silence {gap.length_s:5.3f} s", flush=True)


def run(cluster: LocalCluster, config: Path, rounds: int) -> None:
    with Payers(cluster.addresses) as payers:
        measured(payers, "nothing happens", lambda: None)
        for _ in range(rounds):
            for name in cluster.names:
                role = "leader" if name == cluster.leader() else "follower"
                measured(payers, f"upgrade of a {role}", lambda name=name: upgrade(cluster, name))
        old = cluster.wait_leader()
        measured(payers, "n4 added", lambda: add(config))
        measured(payers, "leader removed", lambda: raftpay(config, "member", "remove", old))
        measured(payers, "its process stopped", lambda: cluster.stop_node(old))
        payers.finish()
        nodes = {name: node.client for name, node in load(config).nodes.items() if name != old}
        wrong = [finding for finding in verify_ledger(nodes, payers).findings if not finding.is_good]
    assert not wrong, wrong
    print(f"{payers.sent:,} acknowledged, lost 0, doubled 0")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.faults.upkeep", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="how often each node is upgraded (3)")
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as folder, LocalCluster(Path(folder) / "data") as cluster:
        cluster.wait_ready()
        config = with_n4(cluster)
        run_n4 = [sys.executable, "-m", "raftpay_cli", "node", "run", "--config", str(config), "--name", "n4"]
        with (cluster.directory / "n4.log").open("wb") as log, subprocess.Popen(run_n4, stderr=log) as n4:
            try:
                run(cluster, config, rounds)
            finally:
                n4.kill()


if __name__ == "__main__":
    main()
