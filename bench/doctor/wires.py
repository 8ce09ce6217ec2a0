"""Two ways to make a link sick from outside the nodes, run by a process of their own in a private network.

A TUN device delays and drops real packets, so TCP sends them again. A TCP proxy delays and stalls the stream, which
TCP does not notice.
"""

import asyncio
import fcntl
import os
import random
import struct
import subprocess
import time
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

PEER_PORT: Final = 7100
PROXY_PORT: Final = 7300
_DEVICE: Final = "sick0"
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001


@dataclass(frozen=True, slots=True)
class Order:
    """What happens to all that passes between this host and the others. loss: a chance, from 0 to 1."""

    host: str = ""
    delay_s: float = 0.0
    loss: float = 0.0


def ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True)


def divert(verb: str, host: str, hosts: list[str]) -> None:
    """Send the packets between this host and the others through the TUN device (verb "add"), or no longer ("del")."""
    for other in set(hosts) - {host}:
        for sender, receiver in ((host, other), (other, host)):
            ip("rule", verb, "pref", "10", "iif", "lo", "from", sender, "to", receiver, "lookup", "200")


class _Wires:
    def __init__(self) -> None:
        self.order = Order()
        self._loop = asyncio.get_running_loop()

    def open_device(self) -> None:
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN_NO_PI))
        for name in ("route_localnet", "accept_local"):
            Path("/proc/sys/net/ipv4/conf", _DEVICE, name).write_text("1")
        ip("link", "set", _DEVICE, "mtu", "65535", "up")
        ip("route", "add", "default", "dev", _DEVICE, "table", "200")
        self._loop.add_reader(device, self._forward, device)

    def _forward(self, device: int) -> None:
        packet = os.read(device, 65536)
        if random.random() >= self.order.loss:
            self._loop.call_later(self.order.delay_s, os.write, device, packet)

    async def serve(self, host: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ends = host, writer.get_extra_info("peername")[0]
        try:
            back, forth = await asyncio.open_connection(host, PEER_PORT)
        except OSError:
            writer.close()
            return
        await asyncio.gather(self._pass(reader, forth, ends), self._pass(back, writer, ends))

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: tuple[str, str]) -> None:
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while (piece := await under_way.get())[1] and not writer.is_closing():
                if (early_s := piece[0] - time.monotonic()) > 0:
                    await asyncio.sleep(early_s)
                writer.write(piece[1])
            writer.close()

        delivering, data = asyncio.create_task(deliver()), b"-"
        while data:
            try:
                data = await reader.read(1 << 18)
            except OSError:
                data = b""
            order = self.order if self.order.host in ends else Order()
            stall_s = random.uniform(0.2, 0.3) if random.random() < order.loss else 0.0
            under_way.put_nowait((time.monotonic() + order.delay_s * random.uniform(0.8, 1.2) + stall_s, data))
        await delivering


def run(orders: Connection, hosts: list[str], *, is_proxy: bool) -> None:
    """Serve until the other end of `orders` is closed."""

    async def serve() -> None:
        wires = _Wires()
        if is_proxy:
            for host in hosts:
                await asyncio.start_server(partial(wires.serve, host), host, PROXY_PORT)
        else:
            wires.open_device()
        orders.send("ready")
        try:
            while True:
                wires.order = await asyncio.to_thread(orders.recv)
        except EOFError:
            os._exit(0)

    asyncio.run(serve())
