"""`python -m bench.chores [3000000 30000000]`: the memory and the time of each chore, as the history grows.

One node with an encrypted backup takes the wallet's payments of bench.history. At each size it is stopped, and the real
commands run on its data directory, which is on a cloud's volume, and on its backup. The exit code is 1 if a chore's
memory grows by more than the goal allows. It needs root, and 1,400 bytes for each transfer in the current directory.
"""

import argparse
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bench.cluster import processor_s
from bench.history.site import DEADLINE_S, Site, backup_settings, say, wait_until, wallet_for
from bench.history.volume import keep_mounts_private
from bench.history.wallet import FEES, customer_id
from bench.usage import Cost, memory_of, run_command
from raftpay import Client, Transfer, new_id
from raftpay.admin.node_rebuild import put_aside
from raftpay.config import load, render_local
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.ports import free_pairs
from raftpay_lab.drills.node_loss import wait_rebuilt

GROWTH_MAX: Final = 1.3
NODE: Final = "n1"
ACCOUNTS: Final = 100_000
# A standby follows this many transfers, and `reconcile` finds the last batches lost.
FOLLOWED: Final = 500_000
LOST: Final = 16_000

Costs = Iterator[tuple[str, Cost]]


def node_cost(cluster: LocalCluster, began_s: float, name: str = NODE) -> Cost:
    return Cost(memory_of(cluster.pid(name) or 0), time.monotonic() - began_s, processor_s(cluster, name))


def open_and_pay(cluster: LocalCluster) -> None:
    with Client(cluster.addresses, deadline_s=DEADLINE_S) as client:
        client.open_books()
        client.admit_writes()
        assert client.create_transfer(Transfer(new_id(), customer_id(0), FEES, 1)).is_ok


class Chores:
    """Runs each chore on the stopped site. What they make goes into `scratch`."""

    def __init__(self, site: Site, scratch: Path) -> None:
        self._site = site
        self._folder = site.folder
        self._scratch = scratch
        self._config = load(site.folder / CONFIG_NAME)
        self._data = self._config.node(NODE).data
        self._url = site.target.as_uri()
        self._identity = site.identity
        self._backup = ("--from", self._url, "--identity", self._identity)

    def check(self) -> Costs:
        with self._site.mounted(is_slow=True):
            yield "`check --deep`", run_command(self._scratch, "check", "--deep", "--data", self._data)

    def verify(self) -> Costs:
        yield "`backup verify`", run_command(self._scratch, "backup", "verify", *self._backup)

    def export(self) -> Costs:
        yield "`export --from`", run_command(self._scratch, "export", "--to", "export", *self._backup)
        with self._site.running(is_slow=False):
            self._site.fill(self._site.wallet.transfer_count + FOLLOWED)
            self._site.settle()
        with self._site.running(is_slow=True):
            yield (
                f"the next `export`, of {FOLLOWED:,}",
                run_command(self._folder, "export", "--to", self._scratch / "export"),
            )

    def lazy(self) -> Costs:
        began_s = time.monotonic()
        yield "`restore --lazy`", self._recover("--lazy")
        with LocalCluster(self._scratch) as cluster:
            open_and_pay(cluster)
            yield "its node, until the first payment", node_cost(cluster, began_s)
            wait_rebuilt(cluster.address(NODE), NODE, timeout_s=DEADLINE_S)
            yield "its node, until it has all history", node_cost(cluster, began_s)

    def refill(self) -> Costs:
        yield "`restore` of three nodes", self._recover(nodes=3)
        with LocalCluster(self._scratch) as cluster:
            open_and_pay(cluster)
            leader = cluster.wait_leader(timeout_s=DEADLINE_S)
            index = cluster.wait_answer(leader).applied_index
            name = next(name for name in cluster.names if name != leader)
            cluster.kill(name)
            began_s = time.monotonic()
            cluster.start_node(name)
            wait_until(cluster, name, lambda status: status.applied_index >= index)
            yield "a restart", node_cost(cluster, began_s, name)
            cluster.stop_node(name, timeout_s=DEADLINE_S)
            if aside := put_aside(cluster.config, name, leader_within_s=DEADLINE_S):
                shutil.rmtree(aside)
            began_s = time.monotonic()
            cluster.start_node(name)
            wait_until(cluster, name, lambda status: status.commit_index >= index)
            say(f"a wiped node votes after {time.monotonic() - began_s:.1f} s")
            wait_until(cluster, name, lambda status: status.applied_index >= index and not status.history)
            yield "a wiped node, until it has all history", node_cost(cluster, began_s, name)

    def restore(self) -> Costs:
        """Restore a standby, which misses the primary's next payments, and catches up once it is started."""
        settings = f'[standby]\nsource = "{self._url}"\nkey = "{self._identity}"\n'
        yield "`restore`", self._restore(self._url, settings=settings)
        site = self._site
        with site.running(is_slow=False):
            site.fill(site.wallet.transfer_count + LOST)
        new = load(self._scratch / CONFIG_NAME).node(NODE).data
        with site.mounted(is_slow=True):
            yield "`reconcile`", run_command(self._scratch, "reconcile", "--old", self._data, "--new", new, code=1)
        end = site.wallet.transfer_count + FOLLOWED
        with site.running(is_slow=False) as primary, LocalCluster(self._scratch) as standby, site.client() as client:
            began_s = time.monotonic()
            while site.wallet.transfer_count < end:
                # A log that outruns the backup leaves a gap, which a standby cannot pass.
                client.create_transfers(site.batch(), wait_for_backup=True).raise_for_refusal()
            end_ns = primary.wait_answer(NODE).ledger_time
            wait_until(standby, NODE, lambda status: status.ledger_time >= end_ns)
            yield f"a standby that follows {FOLLOWED:,} more", node_cost(standby, began_s)

    def _recover(self, *options: str, nodes: int = 1) -> Cost:
        """Restore a cluster that backs up. It gets a copy of the target, in which it can replace the original."""
        copy = Path(shutil.copytree(self._folder / "target", self._scratch / "target", copy_function=os.link))
        return self._restore(copy.as_uri(), *options, nodes=nodes, settings=backup_settings(copy, self._folder))

    def _restore(self, url: str, *options: str, nodes: int = 1, settings: str) -> Cost:
        text = render_local(cluster_id=self._config.cluster_id, ports=free_pairs(nodes))
        (self._scratch / CONFIG_NAME).write_text(f"{text}\n{settings}")
        return run_command(self._scratch, "restore", "--from", url, "--identity", self._identity, *options)


CHORES: Final[dict[str, Callable[[Chores], Costs]]] = {
    chore.__name__: chore
    for chore in (Chores.check, Chores.verify, Chores.export, Chores.lazy, Chores.refill, Chores.restore)
}


def make_history(site: Site, transfers: int) -> None:
    """End with all sealed, and a snapshot with no log after it. A chore's cost would otherwise depend on the moment."""
    with site.running(is_slow=False):
        site.open_accounts()
        site.fill(transfers)
        site.settle()
        site.fill(site.wallet.transfer_count + LOST)
        site.settle()
        say(f"{transfers:,} transfers: the node that took them had {site.memory_mb()} MB")
    with site.running(is_slow=False):
        run_command(site.folder, "backup", "now", "--to", site.target.as_uri(), "--deadline", DEADLINE_S)


def measure(folder: Path, transfers: int, names: Sequence[str], *, has_rising_ids: bool) -> dict[str, Cost]:
    site = Site(folder, wallet_for(transfers, ACCOUNTS, has_rising_ids=has_rising_ids), nodes=1)
    site.rent_volumes(transfers)
    make_history(site, transfers)
    costs = {}
    for name in names:
        with TemporaryDirectory(dir=folder) as scratch:
            reads = site.reads
            for what, cost in CHORES[name](Chores(site, Path(scratch))):
                say(f"{transfers:,} transfers: {what} took {cost}, and {site.reads - reads:,} reads of the volume")
                reads = site.reads
                costs[what] = cost
    return costs


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.chores", description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", default=[3_000_000, 30_000_000], help="numbers of transfers")
    parser.add_argument("--only", nargs="*", choices=CHORES, default=list(CHORES), help="run only these chores")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the histories there, for the next run")
    parser.add_argument("--ids", choices=("random", "rising"), default="random", help="the kind of UUIDs (random)")
    arguments = parser.parse_args()
    keep_mounts_private()
    with TemporaryDirectory(prefix="raftpay-bench-", dir=Path.cwd()) as made:
        root = Path(arguments.keep or made).absolute()
        columns = [
            measure(root / str(size), size, arguments.only, has_rising_ids=arguments.ids == "rising")
            for size in arguments.sizes
        ]
    growths = {what: cost.peak_mb / columns[0][what].peak_mb for what, cost in columns[-1].items()}
    for what, growth in growths.items():
        say(f"{what}: {growth:.2f} times the memory (goal: at most {GROWTH_MAX})")
    return int(any(growth > GROWTH_MAX for growth in growths.values()))


if __name__ == "__main__":
    sys.exit(main())
