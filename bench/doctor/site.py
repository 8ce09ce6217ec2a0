"""A cluster of real processes in a private network, with a payer and the harmless events of its everyday life."""

import asyncio
import itertools
import multiprocessing
import os
import random
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bench.doctor import wires
from raftpay import Account, AsyncClient, ClientError, Transfer
from raftpay.local.cluster import LocalCluster
from raftpay_lab.drills.namespaces import enter_namespaces

_ACCOUNTS: Final = [f"account-{number}" for number in range(200)]
# Snapshots and scrubs come far more often than by default, and a node that was away soon needs a snapshot.
_SETTINGS: Final = "[snapshot]\nlog_bytes_max = 4194304\ntail_bytes = 1048576\n[scrub]\ninterval_s = 60.0\n"
_BULK_BATCH: Final = 2000
_BULK_SENDERS: Final = 2
_WAITING_MAX: Final = 500


class Site:
    """A LocalCluster whose nodes each have an address of their own, so that wires.py can disturb single links.

    It writes its own cluster file, because LocalCluster puts all nodes on 127.0.0.1, without a proxy in front.

    hosts: by node. orders: to the process of wires.py. is_yielding: the nodes do not get this process's priority.
    """

    def __init__(self, folder: Path, hosts: dict[str, str], orders: Connection, *, has_proxy: bool) -> None:
        self.folder, self.hosts, self.orders, self.has_proxy = folder, hosts, orders, has_proxy
        self.is_yielding = False
        text = '[cluster]\nid = "doctor"\n'
        for name, host in hosts.items():
            text += f'[nodes.{name}]\npeer = "{host}:{wires.PROXY_PORT if has_proxy else wires.PEER_PORT}"\n'
            text += f'peer_listen = "{host}:{wires.PEER_PORT}"\nclient = "127.0.0.1:720{name[1:]}"\ndata = "{name}"\n'
        (folder / "cluster.toml").write_text(text + _SETTINGS)
        library, source = folder / "slow_fsync.so", Path(__file__).with_name("slow_fsync.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        environment = {"LD_PRELOAD": str(library), "SLOW_FSYNC": str(folder)}
        self.cluster = LocalCluster(folder, is_new=True, environment=environment)

    def pid(self, name: str) -> int:
        pid = self.cluster.pid(name)
        assert pid is not None, self.cluster.describe_death(name)
        return pid

    def cpu_of(self, name: str) -> float:
        """The cores that a node uses at present."""
        before = self.cluster.wait_answer(name)
        time.sleep(1)
        after = self.cluster.wait_answer(name)
        assert before.usage is not None and after.usage is not None  # noqa: PT018
        return (after.usage.processor_s - before.usage.processor_s) / (after.uptime_s - before.uptime_s)

    def share_priority(self, name: str) -> None:
        """A node has a session of its own, and with it a scheduling group that inherits nothing."""
        with suppress(OSError, IndexError):
            nice = "0" if self.is_yielding else Path("/proc/self/autogroup").read_text().split()[2]
            Path(f"/proc/{self.pid(name)}/autogroup").write_text(nice)

    def start(self, name: str) -> None:
        """Start a node, and wait until it has caught up."""
        self.cluster.start_node(name)
        self.share_priority(name)
        index = self.cluster.wait_answer(self.cluster.wait_leader()).commit_index
        has_it = lambda: self.cluster.wait_answer(name).applied_index >= index or None  # noqa: E731
        self.cluster.wait(has_it, 120, f"{name} does not catch up", pause_s=0.2)


@contextmanager
def opened_site(nodes: int, *, has_proxy: bool) -> Iterator[Site]:
    """Moves this process into a network of its own permanently. Needs root."""
    enter_namespaces()
    hosts = {f"n{number}": f"127.0.0.1{number}" for number in range(1, nodes + 1)}
    orders, far_end = multiprocessing.Pipe()
    serve = partial(wires.run, far_end, list(hosts.values()), is_proxy=has_proxy)
    multiprocessing.get_context("spawn").Process(target=serve, daemon=True).start()
    far_end.close()
    orders.recv()
    with orders, TemporaryDirectory(prefix="raftpay-doctor-") as folder:
        site = Site(Path(folder), hosts, orders, has_proxy=has_proxy)
        with site.cluster:
            site.cluster.wait_ready()
            yield site


class Payer:
    """Sends `rate` requests a second whether or not earlier ones are answered. latencies: by the second of sending."""

    def __init__(self, client: AsyncClient, rate: float, batch: int) -> None:
        self._client, self.rate, self._batch = client, rate, batch
        self._numbers = itertools.count()
        self.latencies: dict[int, list[float]] = {}

    async def open_accounts(self) -> None:
        await self._client.create_accounts([Account(name, "EUR") for name in _ACCOUNTS])

    async def run(self) -> None:
        waiting: set[asyncio.Task[None]] = set()
        while True:
            await asyncio.sleep(min(1.0, random.expovariate(self.rate)) if self.rate else 1.0)
            if self.rate and len(waiting) < _WAITING_MAX:
                waiting.add(task := asyncio.create_task(self._pay_timed()))
                task.add_done_callback(waiting.discard)

    async def bulk(self, addresses: list[str], seconds: float) -> None:
        """As fast as the cluster takes them, from another client."""
        end_s = time.monotonic() + seconds

        async def send(client: AsyncClient) -> None:
            while time.monotonic() < end_s:
                with suppress(ClientError):
                    await client.create_transfers(self._transfers(_BULK_BATCH))

        async with AsyncClient(addresses) as client:
            await asyncio.gather(*(send(client) for _ in range(_BULK_SENDERS)))

    async def _pay_timed(self) -> None:
        sent_s = time.time()
        with suppress(ClientError):
            await self._client.create_transfers(self._transfers(self._batch))
        self.latencies.setdefault(int(sent_s), []).append(time.time() - sent_s)

    def _transfers(self, count: int) -> list[Transfer]:
        return [
            Transfer(f"{os.getpid()}-{number}", _ACCOUNTS[number % 199], _ACCOUNTS[number % 199 + 1], 1)
            for number in itertools.islice(self._numbers, count)
        ]


HARMLESS: Final = ("bulk", "catch-up", "rolling restart", "long bulk", "rush")


async def live_through(event: str, site: Site, payer: Payer) -> None:
    """One of HARMLESS. Bulk brings snapshots and sealing with it, and the scrub runs every minute."""
    cluster = site.cluster
    if event == "rolling restart":
        for name in cluster.names:
            await asyncio.to_thread(cluster.stop_node, name)
            await asyncio.to_thread(site.start, name)
            await asyncio.sleep(3)
    elif event == "catch-up":
        leader = await asyncio.to_thread(cluster.wait_leader)
        name = random.choice([name for name in cluster.names if name != leader])
        await asyncio.to_thread(cluster.stop_node, name)
        await payer.bulk(cluster.addresses, 2)
        await asyncio.to_thread(site.start, name)
    elif event == "rush":
        rate, payer.rate = payer.rate, max(1000, 2 * payer.rate)
        await asyncio.sleep(15)
        payer.rate = rate
    else:
        await payer.bulk(cluster.addresses, 12 if event == "long bulk" else 3)
