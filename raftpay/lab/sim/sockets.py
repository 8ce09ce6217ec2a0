"""Simulated TCP between programs and nodes, as seen through asyncio: `create_connection`, `create_server`, transports.

The client library and a node's front run on it unchanged. A connection delivers what was written, in order, until one
side ends it or is gone. If a process is killed, its kernel tells the other side; if a machine loses power nobody does,
until it is back and does not know the connection. Data for a stopped process waits there, and is read when it resumes,
even if the other side has long closed the connection. node.py decides when a node's process ends.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final

from raftpay.lab.sim.runtime import NodeLoop, SimScheduler
from raftpay.wire.tls import client_name

WAY_S: Final = (0.0002, 0.0015)
# Responses to the program at this address take so much longer.
FAR_ADDRESS: Final = "127.0.0.3:1"
FAR_S: Final = 0.06
# TCP tries again within this time after a machine is back, and learns that the connection does not exist.
RETRANSMIT_S: Final = 0.3

# All programs are known by one name, and may do everything.
_CERTIFICATE: Final = {"subjectAltName": (("DNS", client_name("sim", "payers")),)}

MakeProtocol = Callable[[], asyncio.Protocol]


class Socket(asyncio.Transport):
    """One end of a connection. host: its process. other: the far end, set from the start."""

    other: "Socket"

    def __init__(self, net: "Sockets", host: "SocketHost", peer: str) -> None:
        super().__init__()
        self.host, self.peer = host, peer
        self._net = net
        self._protocol: asyncio.Protocol | None = None
        # Closed here, or lost: no more writing or reading.
        self._is_closed = False
        self._is_reading = True
        self._unread: list[bytes] = []
        # Data written in one moment travels together.
        self._packet: list[bytes] = []
        self._packet_s = -1.0
        # When the last data written arrives at the far end.
        self.arrival_s = 0.0

    # ---- calls from the protocol

    def write(self, data: Any) -> None:  # Any: whatever asyncio takes for bytes
        # Tasks that end with their process may still try to write.
        if self._is_closed or not data or self.host.loop.is_dead:
            return
        now_s = self._net.schedule.now_s
        if self._packet_s == now_s:
            self._packet.append(data)
        else:
            self._packet, self._packet_s = [data], now_s
            self._net.carry(self, self.other.arrive, self._packet)

    def abort(self) -> None:
        self.close()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._net.carry(self, self.other.hear_end)
            self.host.loop.call_soon(self._lose, None)

    def is_closing(self) -> bool:
        return self._is_closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # Any: as asyncio has it
        if name == "peercert":
            return _CERTIFICATE
        return self.peer if name == "peername" else default

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Everything written is sent at once."""

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        if self._unread:
            self.host.loop.call_soon(self._read, b"")

    # ---- events from the network

    def connect(self, protocol: asyncio.Protocol) -> None:
        """On this side's loop."""
        self._protocol = protocol
        protocol.connection_made(self)

    def arrive(self, packet: list[bytes]) -> None:
        self.host.loop.deliver(self._read, packet[0] if len(packet) == 1 else b"".join(packet))

    def hear_end(self) -> None:
        self.host.loop.deliver(self._hear_end)

    def _hear_end(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._lose(ConnectionResetError("the other side has closed the connection"))

    def _read(self, data: bytes) -> None:
        if self._protocol is None or self._is_closed:
            return
        if not self._is_reading:
            self._unread.append(data)
            return
        if self._unread:
            data, self._unread = b"".join([*self._unread, data]), []
        if data:
            self._protocol.data_received(data)

    def _lose(self, error: Exception | None) -> None:
        self.host.sockets.pop(self, None)
        if self._protocol is not None:
            self._protocol.connection_lost(error)


class SocketHost:
    """One process, as the network sees it. listener: creates the protocol for each accepted connection."""

    def __init__(self, address: str, loop: "ConnectedLoop") -> None:
        self.address, self.loop = address, loop
        self.listener: MakeProtocol | None = None
        self.sockets: dict[Socket, None] = {}


class Sockets:
    """All connections of a run. Addresses are "host:port", one per process."""

    def __init__(self, schedule: SimScheduler, rng: random.Random) -> None:
        self.schedule, self._rng = schedule, rng
        # Shortest and longest time one way.
        self.delays_s = WAY_S
        self._listening: dict[str, SocketHost] = {}
        # Machines without power: nobody answers there, not even to refuse.
        self._dark: set[str] = set()
        # Far ends of connections to machines that lost power.
        self._orphans: dict[str, list[Socket]] = {}

    def carry(self, sender: Socket, act: Callable[..., None], *args: object) -> None:
        """Run it at the far end, after everything that was sent before."""
        arrival_s = self.schedule.moment_s + self._way_s()
        if sender.peer == FAR_ADDRESS:
            arrival_s += FAR_S
        sender.arrival_s = arrival_s = max(arrival_s, sender.arrival_s)
        self.schedule.at(arrival_s, act, *args)

    def listen(self, host: SocketHost, listener: MakeProtocol) -> None:
        host.listener = listener
        self._listening[host.address] = host
        self._dark.discard(host.address)
        for orphan in self._orphans.pop(host.address, []):
            self.schedule.after(self._rng.uniform(0.0, RETRANSMIT_S), orphan.hear_end)

    def end(self, host: SocketHost, *, is_power_lost: bool = False) -> None:
        """The process is gone, and with it all data that had arrived but was not read."""
        self._listening.pop(host.address, None)
        if is_power_lost:
            self._dark.add(host.address)
            self._orphans.setdefault(host.address, []).extend(socket.other for socket in host.sockets)
        else:
            for socket in host.sockets:
                self.carry(socket, socket.other.hear_end)
        host.sockets.clear()

    def dial(self, host: SocketHost, address: str, dialled: "asyncio.Future[Socket]") -> None:
        """Connect: the other kernel accepts, whatever the process is doing."""
        there = self._listening.get(address)
        if there is None and address in self._dark:
            return
        self.schedule.after(self._way_s(), self._reach, host, address, dialled)

    def _reach(self, host: SocketHost, address: str, dialled: "asyncio.Future[Socket]") -> None:
        there = self._listening.get(address)
        if there is None or there.listener is None:
            self.schedule.after(self._way_s(), host.loop.deliver, _refuse, dialled, address)
            return
        near, far = Socket(self, host, address), Socket(self, there, host.address)
        near.other, far.other = far, near
        there.sockets[far] = None
        there.loop.deliver(lambda: far.connect(there.listener()))  # type: ignore[misc]  # it listens, as was asked above
        self.schedule.after(self._way_s(), host.loop.deliver, _accept, dialled, near)

    def _way_s(self) -> float:
        low, high = self.delays_s
        return low + (high - low) * self._rng.random()


def _refuse(dialled: "asyncio.Future[Socket]", address: str) -> None:
    if not dialled.done():
        dialled.set_exception(ConnectionRefusedError(f"nobody listens at {address}"))


def _accept(dialled: "asyncio.Future[Socket]", near: Socket) -> None:
    near.host.sockets[near] = None
    if dialled.done():
        near.close()
    else:
        dialled.set_result(near)


class _Server:
    """The result of `create_server`; it listens as long as its process lives."""

    sockets: Final = ()

    def close(self) -> None:
        """Simulated processes do not stop gracefully."""


class ConnectedLoop(NodeLoop):
    """The loop of a process that has sockets."""

    def __init__(self, sockets: Sockets, address: str, *, rate: float, offset_s: float) -> None:
        super().__init__(sockets.schedule, rate=rate, offset_s=offset_s)
        self._sockets = sockets
        self.host: Final = SocketHost(address, self)

    # asyncio's declarations have two dozen more parameters, and are abstract.
    async def create_connection(  # type: ignore[override]  # as above
        self, protocol_factory: Any, host: Any = None, port: Any = None, *, local_addr: Any = None
    ) -> Any:
        socket = await self._dialled(f"{host}:{port}")
        protocol = protocol_factory()
        socket.connect(protocol)
        return socket, protocol

    def _dialled(self, address: str) -> "asyncio.Future[Socket]":
        dialled: asyncio.Future[Socket] = self.create_future()
        self._sockets.dial(self.host, address, dialled)
        return dialled

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None) -> Any:  # type: ignore[override]  # as above
        self._sockets.listen(self.host, protocol_factory)
        return _Server()
