"""Opens every TCP connection: listening, dialling, blocking calls, and their socket options.

`listen` and `dial` use the running loop, so the simulator's loop can replace the network. Host names are resolved at
each call, because a host may move.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from raftpay.addresses import split_address
from raftpay.errors import ConfigError
from raftpay.wire.tls import OutgoingTls, TlsContext
from raftpay.wire.tls_transport import Handshakes, IsExpected, TlsTransport

# Give up on a peer that acknowledges nothing for so long: an unplugged machine sends no FIN.
UNACKNOWLEDGED_MS_MAX: Final = 5000
# After so many idle seconds the kernel probes whether the other side is still there, then every 10 s, and gives up
# after 6 probes. Otherwise clients that lost power would count for ever.
IDLE_S_MAX: Final = 60
# How much unsent data the kernel may hold, since nothing overtakes it: what the line carries in 50 ms. That keeps a
# fast line busy while the loop applies a batch, and is little on a slow one.
UNSENT_S: Final = 0.05
UNSENT_BYTES_MIN: Final = 128 * 1024
UNSENT_BYTES_MAX: Final = 8 * 1024 * 1024
# Length of struct tcp_info (linux/tcp.h) up to tcpi_delivery_rate, a u64 of bytes per second, and that field's offset.
_TCP_INFO_BYTES: Final = 168
_DELIVERY_RATE: Final = 160
# The offset of tcpi_total_retrans, a u32.
_TOTAL_RETRANS: Final = 100
# TCP options that not every system has; None where it is missing. macOS calls the first TCP_KEEPALIVE.
_TCP_KEEPIDLE: Final[int | None] = getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", None))
_TCP_USER_TIMEOUT: Final[int | None] = getattr(socket, "TCP_USER_TIMEOUT", None)
_TCP_INFO: Final[int | None] = getattr(socket, "TCP_INFO", None) if sys.platform == "linux" else None
# A Python that was built for old systems, as conda's is, lacks this name of linux/tcp.h.
_TCP_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)

P = TypeVar("P", bound=asyncio.Protocol)


async def listen(
    make_protocol: Callable[[], asyncio.Protocol],
    address: str,
    *,
    key: str,
    tls: Callable[[], TlsContext] | None = None,
    is_expected: IsExpected = lambda _: False,
) -> "Listener":
    """Accept connections at "host:port".

    key: "peer" or "client", the address's key in the cluster file. tls: returns the context for each caller, who then
        must show a certificate. is_expected: callers from there need not wait for strangers. Raises ConfigError if the
        port is not available.
    """
    host, port = split_address(address)
    handshakes = None if tls is None else Handshakes(make_protocol, tls, is_expected)
    begin = make_protocol if handshakes is None else handshakes.begin
    try:
        server = await asyncio.get_running_loop().create_server(begin, host, port)
    except OSError as error:
        raise ConfigError(
            f"cannot listen for {key}s on {address}: {error.strerror or error}. "
            f"Stop what uses the port, or change `{key}` of this node in every node's cluster file"
        ) from error
    # Connections inherit the options of their listener.
    for listener in server.sockets:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        _tune(listener, _TCP_KEEPIDLE, IDLE_S_MAX)
        _tune(listener, socket.TCP_KEEPINTVL, 10)
        _tune(listener, socket.TCP_KEEPCNT, 6)
    return Listener(server, handshakes)


class Listener:
    """An open port."""

    def __init__(self, server: asyncio.AbstractServer, handshakes: Handshakes | None) -> None:
        self._server, self._handshakes = server, handshakes

    def close(self) -> None:
        """Accept no more connections. Established ones continue."""
        self._server.close()
        if self._handshakes is not None:
            self._handshakes.close()


async def dial(
    make_protocol: Callable[[], P], address: str, *, from_host: str | None = None, tls: OutgoingTls | None = None
) -> P:
    """Connect to "host:port" and return the connection's protocol; with tls, once both sides accept each other.

    from_host: the local address to call from, if that matters. Raises only OSError: no listener, no route, no such
        host, a certificate refused (TlsError). The caller limits the time.
    """
    host, port = split_address(address)
    own_end = (from_host, 0) if from_host is not None and _is_ipv4(from_host) and _is_ipv4(host) else None
    loop, protocol = asyncio.get_running_loop(), make_protocol()
    shaken: asyncio.Future[OSError | None] = loop.create_future()

    def on_handshake_done(_: TlsTransport, error: OSError | None) -> None:
        if not shaken.done():
            shaken.set_result(error)

    def make() -> asyncio.Protocol:
        if tls is None:
            return protocol
        return TlsTransport(lambda: protocol, tls.context, on_handshake_done, server_name=tls.name)

    try:
        transport, _ = await loop.create_connection(make, host, port, local_addr=own_end)
    except UnicodeError as error:
        raise ConnectionError(f"{host!r} is not a valid host name: {error}") from error
    if tls is not None:
        try:
            refusal = await shaken
        except asyncio.CancelledError:
            transport.abort()
            raise
        if refusal is not None:
            # A new exception, because the old one refers to this frame and this frame to it: a cycle for the garbage
            # collector.
            raise type(refusal)(*refusal.args)
    return protocol


def connect(address: str, *, timeout_s: float, tls: OutgoingTls | None = None) -> socket.socket:
    """A blocking connection to "host:port"; the timeout applies to each later call, too. Raises OSError.

    If the other side refuses our certificate, that shows only when reading, which then raises ssl.SSLError.
    """
    connection = socket.create_connection(split_address(address), timeout=timeout_s)
    if tls is None:
        return connection
    try:
        return tls.context.wrap_socket(connection, server_hostname=tls.name)
    except BaseException:
        connection.close()
        raise


def family_of(host: str) -> socket.AddressFamily:
    """For a listener off the event loop. A name counts as IPv4."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def try_reserve_port(host: str, port: int) -> socket.socket | None:
    """Reserve a port on this machine by listening until closed; None if the port is taken.

    port: 0 to let the kernel choose.
    """
    held = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        # As servers do: ignore an earlier owner's lingering connections, but not its listeners.
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind((host, port))
        # Two sockets with SO_REUSEADDR may share a port until one of them listens.
        held.listen(1)
    except OSError:
        held.close()
        return None
    return held


class SendBuffer:
    """Limits what the kernel buffers on a connection where urgent messages overtake long ones."""

    def __init__(self, transport: asyncio.BaseTransport) -> None:
        raw = transport.get_extra_info("socket")
        self._socket: socket.socket | None = None
        if raw is not None and raw.family in (socket.AF_INET, socket.AF_INET6):
            _tune(raw, socket.TCP_NODELAY, 1)
            _tune(raw, _TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)
            _tune(raw, _TCP_NOTSENT_LOWAT, UNSENT_BYTES_MIN)
            self._socket = raw

    def adapt_to_link(self) -> None:
        """Let the kernel buffer what the line carries in UNSENT_S. Called when the kernel takes no more."""
        if self._socket is None or _TCP_INFO is None:
            return
        info = self._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _TCP_INFO_BYTES)
        if len(info) < _TCP_INFO_BYTES:
            return  # a kernel before 4.9
        (rate_bytes_s,) = struct.unpack_from("=Q", info, _DELIVERY_RATE)
        unsent = min(max(UNSENT_BYTES_MIN, int(rate_bytes_s * UNSENT_S)), UNSENT_BYTES_MAX)
        _tune(self._socket, _TCP_NOTSENT_LOWAT, unsent)

    def retransmits(self) -> int:
        """How many segments the kernel has sent again; 0 if it does not tell, or the connection has just ended."""
        if self._socket is not None and _TCP_INFO is not None:
            with suppress(OSError, struct.error):
                info = self._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _TCP_INFO_BYTES)
                return int(struct.unpack_from("=I", info, _TOTAL_RETRANS)[0])
        return 0


def _tune(connection: socket.socket, option: int | None, value: int) -> None:
    """Set a TCP option if the system has it. macOS refuses all of them on a connection that has just been reset."""
    if option is not None:
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


def _is_ipv4(host: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET, host)
    except OSError:
        return False
    return True
