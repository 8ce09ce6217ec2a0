"""`python -m bench.pipeline [LOAD ...]`: the rate of each way into and out of one cluster, and their ratios.

Relays work off a backlog of payments between random accounts. NATS needs nats-server, which `make test-all` fetches.
"""

import argparse
import asyncio
import base64
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from itertools import count
from math import inf
from pathlib import Path
from random import sample
from typing import cast

import aiohttp
import msgspec
import nats
from aiohttp import web

from bench.cluster import ACCOUNTS, loaded_cluster
from raftpay import AsyncClient, Transfer, TransferFlag, new_id
from raftpay.app.requests import transfer_of
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import LOOPBACK, free_ports
from raftpay_lab.bench.accounts import account_id

SECONDS, BATCH, CONNECTIONS = 5.0, 8000, 64
# The receiver's delay in seconds, and the endpoint's keys.
WEBHOOKS = {
    "webhook_0ms": (0.0, ""),
    "webhook_50ms": (0.05, ""),
    "batch_50ms": (0.05, "batch = 1000"),
    "concurrency_50ms": (0.05, "concurrency = 64"),
}
REQUESTS: dict[str, Callable[[int], tuple[str, object]]] = {
    "http_empty": lambda _: ("GET /healthz", {}),
    "http_balance": lambda n: (f"GET /v1/accounts/{account_id(n % ACCOUNTS)}", {}),
    "http_last_20": lambda n: (f"GET /v1/accounts/{account_id(n % ACCOUNTS)}/transfers?limit=20&newest_first=true", {}),
    "http_transfer": lambda n: (f"PUT /v1/transfers/t{n:012}", leg(n)),
    "http_transaction": lambda n: (f"PUT /v1/transactions/x{n:012}", {"legs": [leg(n)] * 3}),
    "http_capture": lambda n: (f"POST /v1/holds/h{n:012}/post", {}),
}
LOADS = ["changes", "http_changes", "nats", *WEBHOOKS, *REQUESTS]
RATIOS = {
    "batch_50ms": "http_transfer",
    "concurrency_50ms": "webhook_50ms",
    "nats": "http_transfer",
    "changes": "bulk",
    "http_transaction": "http_transfer",
    "http_capture": "http_transfer",
    "http_last_20": "http_balance",
}


class _Http(asyncio.Protocol):
    """One connection, with one request at a time. An HTTP library would take more of the machine than the gateway."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport, self._received = cast(asyncio.Transport, transport), b""

    def call(self, line: str, value: object, key: str = "") -> asyncio.Future[tuple[bytes, bytes]]:
        """Return a future for the status and the body of the reply."""
        body = msgspec.json.encode(value)
        head = f"{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        head += f"\r\nIdempotency-Key: {key}" if key else ""
        self.transport.write(f"{head}\r\n\r\n".encode() + body)
        self._reply: asyncio.Future[tuple[bytes, bytes]] = asyncio.get_running_loop().create_future()
        return self._reply

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, end, body = self._received.partition(b"\r\n\r\n")
        if end and len(body) == int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]):
            self._received = b""
            self._reply.set_result((head[9:12], body))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._reply.done():
            self._reply.set_exception(ConnectionError("the gateway has hung up"))


def leg(n: int) -> dict[str, str]:
    return {"debit_account": account_id(n % (ACCOUNTS - 1) + 1), "credit_account": account_id(0), "amount": "5"}


@contextlib.contextmanager
def running(*command: object) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def usage(pid: int) -> tuple[float, float]:
    """A process's processor seconds and resident MiB; 0 where there is no /proc."""
    with contextlib.suppress(OSError):
        fields = [0, *map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1:])]
        return (fields[11] + fields[12]) / os.sysconf("SC_CLK_TCK"), fields[21] * os.sysconf("SC_PAGESIZE") / 2**20
    return 0.0, 0.0


class Pipeline:
    """Each load returns its rate a second. remark: on the last one."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient, *, port: int, events: int) -> None:
        self._cluster, self._client, self._port, self._events = cluster, client, port, events
        self._start = self.remark = ""

    async def measure(self, load: str) -> float:
        self.remark = ""
        if load in WEBHOOKS:
            return await self.webhook(load)
        return await (self.requests(load) if load in REQUESTS else getattr(self, load)())

    async def bulk(self) -> float:
        self._start = (await self._client.changes_page("end")).cursor
        pairs = (sample(range(ACCOUNTS), 2) for _ in range(self._events))
        work = [Transfer(new_id(), account_id(dr), account_id(cr), 1) for dr, cr in pairs]
        began = time.monotonic()
        for first in range(0, len(work), BATCH):
            assert await self._client.create_transfers(work[first : first + BATCH])
        rate = len(work) / (time.monotonic() - began)
        await asyncio.sleep(2)  # For the nodes to seal them.
        return rate

    async def _rate(self, progress: Callable[[], Awaitable[int]], first: int = 0) -> float:
        """progress: gets further, and returns the events so far."""
        began = time.monotonic()
        while (last := await progress()) < self._events and time.monotonic() < began + SECONDS:
            continue
        return (last - first) / (time.monotonic() - began)

    async def changes(self) -> float:
        cursor, seen = self._start, 0

        async def read() -> int:
            nonlocal cursor, seen
            page = await self._client.changes_page(cursor)
            cursor, seen = page.cursor, seen + len(page.items)
            return seen

        return await self._rate(read)

    async def http_changes(self) -> float:
        cursor, seen = self._start, 0

        async def read() -> int:
            nonlocal cursor, seen
            async with session.get(f"/v1/changes?after={cursor}&limit=1000") as reply:
                page = await reply.json()
            cursor, seen = page["next"], seen + len(page["items"])
            return seen

        async with aiohttp.ClientSession(f"http://{LOOPBACK}:{self._port}") as session:
            return await self._rate(read)

    async def _relayed(self, table: str, delivered: Callable[[], Awaitable[int]]) -> float:
        (path := self._cluster.directory / "relay.toml").write_text(f'{table}\nafter = "{self._start}"\n')
        with running(
            sys.executable, "-m", "raftpay_cli", "relay", path, "--config", self._cluster.config_path
        ) as relay:
            async with asyncio.timeout(60):
                while not (first := await delivered()):
                    continue
            before_s, _ = usage(relay.pid)
            rate = await self._rate(delivered, first)
            sent, (after_s, memory) = await delivered() - first, usage(relay.pid)
        self.remark = f"relay: {(after_s - before_s) / max(sent, 1) * 1e6:,.0f} us an event, {memory:.0f} MiB"
        return rate

    async def webhook(self, load: str) -> float:
        (delay_s, keys), taken = WEBHOOKS[load], 0

        async def take(request: web.BaseRequest) -> web.Response:
            nonlocal taken
            events = (await request.content.read()).count(b'"sequence"')
            await asyncio.sleep(delay_s)
            taken += events
            return web.Response(status=204)

        async def delivered() -> int:
            await asyncio.sleep(0.05)
            return taken

        runner = web.ServerRunner(web.Server(take, access_log=None, handler_cancellation=True))
        await runner.setup()
        await web.TCPSite(runner, LOOPBACK, 0).start()
        (self._cluster.directory / "secret").write_bytes(b"whsec_" + base64.b64encode(os.urandom(32)))
        url = f"http://{LOOPBACK}:{runner.addresses[0][1]}/"
        try:
            return await self._relayed(f'[webhook.{load}]\nurl = "{url}"\nsecret_file = "secret"\n{keys}', delivered)
        finally:
            await runner.cleanup()

    async def nats(self) -> float:
        async def delivered() -> int:
            await asyncio.sleep(0.05)
            return (await bus.jetstream().stream_info("S")).state.messages

        (port,), program = free_ports(1), shutil.which("nats-server") or Path(sys.prefix, "programs/bin/nats-server")
        with running(program, "-js", "-sd", self._cluster.directory / "nats", "-a", LOOPBACK, "-p", port):
            await asyncio.sleep(1)
            async with await nats.connect(url := f"nats://{LOOPBACK}:{port}") as bus:
                await bus.jetstream().add_stream(name="S", subjects=["raftpay.>"])
                return await self._relayed(f'[nats.bus]\nurl = "{url}"\nin_flight = 512', delivered)

    async def requests(self, load: str) -> float:
        async def keep_asking() -> None:
            transport, http = await asyncio.get_running_loop().create_connection(_Http, LOOPBACK, self._port)
            with contextlib.closing(transport):
                while time.monotonic() < began + SECONDS and (number := next(numbers)) < (holds or inf):
                    status, body = await http.call(*REQUESTS[load](number), key=f"c{number}" if holds else "")
                    assert status.startswith(b"2"), body

        holds = self._events // 4 if load == "http_capture" else 0
        placed = [transfer_of(leg(n) | {"id": f"h{n:012}"}, TransferFlag.PENDING) for n in range(holds)]
        assert (await self._client.create_transfers(placed)).are_ok
        numbers, began = count(), time.monotonic()
        await asyncio.gather(*(keep_asking() for _ in range(CONNECTIONS)))
        return next(numbers) / (time.monotonic() - began)


async def compare(cluster: LocalCluster, loads: list[str], *, port: int, events: int) -> None:
    async with AsyncClient(cluster.addresses, deadline_s=60) as client:
        pipeline, rates = Pipeline(cluster, client, port=port, events=events), {}
        for load in ("bulk", *loads):
            rates[load] = await pipeline.measure(load)
            print(f"{load:18} {rates[load]:9,.0f} a second  {pipeline.remark}".rstrip(), flush=True)
    for load, base in RATIOS.items():
        if load in rates and base in rates:
            print(f"{load} / {base}: {rates[load] / rates[base]:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"of {', '.join(LOADS)}; default: all")
    parser.add_argument("--events", type=int, default=400_000, help="in the backlog")
    given = parser.parse_args()
    if set(given.loads) - set(LOADS):
        parser.error(f"the loads are {', '.join(LOADS)}")
    with tempfile.TemporaryDirectory() as folder, loaded_cluster(Path(folder)) as cluster:
        (port,) = free_ports(1)
        options = "--config", cluster.config_path, "--listen", f"{LOOPBACK}:{port}"
        with running(sys.executable, "-m", "raftpay_cli", "serve", *options) as serve:
            assert serve.stdout is not None
            serve.stdout.readline()
            asyncio.run(compare(cluster, given.loads or LOADS, port=port, events=given.events))


if __name__ == "__main__":
    main()
