"""`python -m bench.gateway`: HTTP against the native protocol, in turns, and what readers of the stream cost the nodes.

The HTTP payers use plain sockets, because an HTTP library would take more of the machine than the gateway.
"""

import asyncio
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from random import randrange
from typing import cast

import msgspec

from bench.cluster import ACCOUNTS, loaded_cluster, processor_s
from raftpay import AsyncClient, Transfer
from raftpay.ledger import BATCH_EVENTS_MAX
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import LOOPBACK, free_ports
from raftpay.wire.limits import raise_file_limit
from raftpay_lab.bench.accounts import account_id
from raftpay_lab.drills.load import run_load

ROUNDS, TURN_S = 5, 1.0
# Of the rates. Many short turns, because machines drift within seconds.
RATE_ROUNDS = 15
STREAM_PER_S, STREAM_S = 100, 4

Pay = Callable[[list[Transfer]], Awaitable[None]]
Connect = Callable[[], contextlib.AbstractAsyncContextManager[Pay]]


def transfers(count: int) -> list[Transfer]:
    first = randrange(ACCOUNTS)
    sides = [((first + 7 * n) % ACCOUNTS, (first + 7 * n + 1) % ACCOUNTS) for n in range(count)]
    stem = str(uuid.uuid4())[:-4]
    return [Transfer(f"{stem}{n:04}", account_id(dr), account_id(cr), 100) for n, (dr, cr) in enumerate(sides)]


def natively(cluster: LocalCluster) -> Connect:
    @contextlib.asynccontextmanager
    async def connect() -> AsyncIterator[Pay]:
        async def pay(batch: list[Transfer]) -> None:
            assert await client.create_transfers(batch)

        async with AsyncClient(cluster.addresses) as client:
            yield pay

    return connect


class _Http(asyncio.Protocol):
    """One connection, with one request at a time."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport, self._received = cast(asyncio.Transport, transport), b""

    def call(self, line: str, value: object, key: str = "") -> "asyncio.Future[tuple[bytes, bytes]]":
        """Gives the status and the body of the reply."""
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


def over_http(port: int) -> Connect:
    def fields(one: Transfer) -> dict[str, str]:
        return {"debit_account": one.debit_account, "credit_account": one.credit_account, "amount": str(one.amount)}

    @contextlib.asynccontextmanager
    async def connect() -> AsyncIterator[Pay]:
        async def pay(batch: list[Transfer]) -> None:
            if len(batch) == 1:
                assert (await http.call(f"PUT /v1/transfers/{batch[0].id}", fields(batch[0])))[0] == b"201"
            else:
                body = {"transfers": [{"id": one.id, **fields(one)} for one in batch]}
                assert (await http.call("POST /v1/batches", body))[1].startswith(b'{"refused":0,')

        transport, http = await asyncio.get_running_loop().create_connection(_Http, LOOPBACK, port)
        with contextlib.closing(transport):
            yield pay

    return connect


async def rate(connect: Connect, *, connections: int, batch: int) -> float:
    async def keep_paying(pay: Pay) -> int:
        count = 0
        while time.monotonic() < began + TURN_S:
            await pay(ready.pop() if ready else transfers(batch))
            count += batch
        return count

    ready = [transfers(batch) for _ in range(30 if batch > 1 else 15_000)]
    async with contextlib.AsyncExitStack() as stack:
        payers = [await stack.enter_async_context(connect()) for _ in range(connections)]
        await asyncio.gather(*(pay(transfers(1)) for pay in payers))
        began = time.monotonic()
        return sum(await asyncio.gather(*map(keep_paying, payers))) / (time.monotonic() - began)


async def stream_cost_s(cluster: LocalCluster, port: int, readers: int) -> float:
    """The processor time of all nodes for some payments, each of which every reader gets."""
    count = STREAM_PER_S * STREAM_S

    async def read(reader: asyncio.StreamReader) -> None:
        seen, last = 0, b""
        while seen < count:
            piece = await reader.read(65536)
            assert piece, "the stream has ended"
            seen, last = seen + (last + piece).count(b"\ndata: "), piece[-6:]

    async with contextlib.AsyncExitStack() as stack:
        pay = await stack.enter_async_context(natively(cluster)())
        reading = []
        for _ in range(readers):
            reader, writer = await asyncio.open_connection(LOOPBACK, port)
            stack.callback(writer.close)
            writer.write(b"GET /v1/changes/stream?after=end HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            reading.append(asyncio.create_task(read(reader)))
        before = sum(processor_s(cluster, name) for name in cluster.names)
        for _ in range(count):
            await asyncio.gather(pay(transfers(1)), asyncio.sleep(1 / STREAM_PER_S))
        await asyncio.gather(*reading)
        return sum(processor_s(cluster, name) for name in cluster.names) - before


async def compare(cluster: LocalCluster, port: int) -> None:
    for title, connections, batch in (("64 connections", 64, 1), ("batches of 8,190", 1, BATCH_EVENTS_MAX)):
        ways = natively(cluster), over_http(port)
        turns = [[await rate(way, connections=connections, batch=batch) for way in ways] for _ in range(RATE_ROUNDS)]
        native, http = map(statistics.median, zip(*turns, strict=True))
        print(f"{title}: native {native:,.0f} a second, HTTP {http:,.0f}, ratio {http / native:.2f}", flush=True)
    turns = [[await stream_cost_s(cluster, port, readers) for readers in (1, 1000)] for _ in range(ROUNDS)]
    one, many = map(statistics.median, zip(*turns, strict=True))
    print(f"nodes' processor time: {one:.2f} s with one reader, {many:.2f} s with 1,000, ratio {many / one:.2f}")


def main() -> None:
    raise_file_limit()
    with tempfile.TemporaryDirectory() as folder, loaded_cluster(Path(folder)) as cluster:
        (port,) = free_ports(1)
        options = ["--config", str(cluster.config_path), "--listen", f"{LOOPBACK}:{port}"]
        with subprocess.Popen(
            [sys.executable, "-m", "raftpay_cli", "serve", *options], stdout=subprocess.PIPE
        ) as serve:
            try:
                assert serve.stdout is not None
                serve.stdout.readline()
                run_load(compare(cluster, port))
            finally:
                serve.terminate()


if __name__ == "__main__":
    main()
