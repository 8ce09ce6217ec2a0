"""Opens raftpay's TCP connections and sets their socket options: listening, dialling, and blocking connections.

`listen` and `dial` use the running event loop, so the simulator's loop can replace the network. names.py resolves the
host names that are dialled.
"""

__lazy_modules__ = ["asyncio", "raftpay.support.wire.tls", "raftpay.support.wire.tls_transport"]

import asyncio
import socket
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftpay.errors import ConfigError, TlsError
from raftpay.support.addresses import split_address
from raftpay.support.wire.names import is_name, resolve, resolve_blocking
from raftpay.support.wire.tcp_info import tcp_info
from raftpay.support.wire.tls import OutgoingTls, TlsContext
from raftpay.support.wire.tls_transport import Handshakes, IsExpected, TlsTransport

# Drop a connection whose sent data stays unacknowledged for this long, because an unplugged machine sends no FIN.
UNACKNOWLEDGED_MS_MAX: Final = 5000
# TCP keepalive starts after this many idle seconds, probes every 10 s, and gives up after 6 probes. Without it, the
# connections of clients that lost power would stay open forever.
IDLE_S_MAX: Final = 60
# The kernel's send buffer is limited to what the link can carry in this many seconds, because urgent messages cannot
# overtake buffered data. That is enough to keep a fast link busy while the event loop applies a batch.
UNSENT_S: Final = 0.05
UNSENT_BYTES_MIN: Final = 128 * 1024
UNSENT_BYTES_MAX: Final = 8 * 1024 * 1024
# Each of these TCP options is None on systems that lack it. On macOS, TCP_KEEPIDLE is named TCP_KEEPALIVE.
_TCP_KEEPIDLE: Final[int | None] = getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", None))
_TCP_USER_TIMEOUT: Final[int | None] = getattr(socket, "TCP_USER_TIMEOUT", None)
# Some Python builds, such as conda's, lack this constant, so fall back to its value in linux/tcp.h.
_TCP_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)

# If a name has further addresses, one that accepts no connection within this time is passed over.
NEXT_ADDRESS_S: Final = 0.3
# How often each "name:port" was dialled. The count rotates the name's IP addresses, so that each dial begins with the
# next one. Otherwise every dial could get stuck on an address that accepts connections and then stays silent, or could
# pass over one that is too far away to answer within NEXT_ADDRESS_S.
_dial_counts: Final[Counter[str]] = Counter()

# The kernel ignores connections beyond this many unaccepted ones, and their clients try again only after a second.
_BACKLOG: Final = 1024


async def listen(
    make_protocol: Callable[[], asyncio.Protocol],
    address: str,
    *,
    key: str,
    tls: Callable[[], TlsContext] | None = None,
    is_expected: IsExpected = lambda _: False,
    accepts_per_turn: int = 1,
) -> Listener:
    """Accept connections at "host:port". Raises ConfigError if the port is not available.

    `key` is the address's name in the cluster file, "peer" or "client", for the error message. `tls` returns the
    context for each new connection. Hosts for which `is_expected` is true get their TLS handshakes before others.

    uvloop accepts one connection for each listening descriptor in a turn of the loop. On a busy node a crowd would
    therefore time out in the kernel's queue, so `accepts_per_turn` gives the socket that many descriptors.
    """
    host, port = split_address(address)
    handshakes = None if tls is None else Handshakes(make_protocol, tls, is_expected)
    protocol_factory = make_protocol if handshakes is None else handshakes.begin
    loop = asyncio.get_running_loop()
    try:
        server = await loop.create_server(protocol_factory, host, port, backlog=_BACKLOG)
    except OSError as error:
        raise ConfigError(
            f"cannot listen for {key}s on {address}: {error.strerror or error}. "
            f"Stop what uses the port, or change `{key}` of this node in every node's cluster file"
        ) from error
    # Turn on TCP keepalive for the listening sockets. Accepted connections inherit these options.
    for listener in server.sockets:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        _set_tcp_option(listener, _TCP_KEEPIDLE, IDLE_S_MAX)
        _set_tcp_option(listener, socket.TCP_KEEPINTVL, 10)
        _set_tcp_option(listener, socket.TCP_KEEPCNT, 6)
    copies = [listener.dup() for listener in server.sockets for _ in range(1, accepts_per_turn)]
    servers = [server, *[await loop.create_server(protocol_factory, sock=copy, backlog=_BACKLOG) for copy in copies]]
    return Listener(servers, handshakes)


class Listener:
    """A listening socket, and the TLS handshakes that are in progress on it."""

    def __init__(self, servers: list[asyncio.Server], handshakes: Handshakes | None) -> None:
        self._servers = servers
        self._handshakes = handshakes

    def close(self) -> None:
        """Stop accepting connections. Established connections stay open."""
        for server in self._servers:
            server.close()
        if self._handshakes is not None:
            self._handshakes.close()


async def dial[P: asyncio.Protocol](
    make_protocol: Callable[[], P],
    address: str,
    *,
    from_host: str | None = None,
    tls: OutgoingTls | None = None,
) -> P:
    """Connect to "host:port", complete the TLS handshake if `tls` is given, and return the connection's protocol.

    `from_host` is the local address to connect from. It is used only if both hosts are IPv4 addresses. Every failure
    raises OSError, including a refused certificate (TlsError). There is no timeout, so the caller must set one.
    """
    host, port = split_address(address)
    own_end = None
    if from_host is not None and _is_ipv4(from_host) and _is_ipv4(host):
        own_end = (from_host, 0)  # Port 0 lets the kernel choose.
    # An IP address needs no lookup. Nor does a name in the simulator, whose network knows its hosts by name.
    if not is_name(host) or getattr(asyncio.get_running_loop(), "knows_names", False):
        return await _dial_host(make_protocol(), host, port, tls, own_end=own_end)
    ip_addresses = await resolve(host)
    # Try each of the name's IP addresses once, in rotated order. Only the last one may take any time to accept.
    first_index = _dial_counts[address] % len(ip_addresses)
    _dial_counts[address] += 1
    last_address = ip_addresses[first_index - 1]
    tls_refusal: str | None = None
    for ip_address in ip_addresses[first_index:] + ip_addresses[:first_index]:
        try:
            return await _dial_host(
                make_protocol(), ip_address, port, tls, accept_s=None if ip_address == last_address else NEXT_ADDRESS_S
            )
        except TlsError as error:
            # If all addresses fail, report this error. It is more useful than a failure to connect to another address.
            tls_refusal = str(error)
        except OSError:
            if ip_address == last_address and tls_refusal is None:
                raise
    raise TlsError(tls_refusal)


async def _dial_host[P: asyncio.Protocol](
    protocol: P,
    host: str,
    port: int,
    tls: OutgoingTls | None,
    *,
    own_end: tuple[str, int] | None = None,
    accept_s: float | None = None,
) -> P:
    """Connect `protocol` to one host, and return it once the TLS handshake, if any, has succeeded.

    `own_end` is the local address to bind. `accept_s` is the timeout for the TCP connection alone, or None for none.
    """
    loop = asyncio.get_running_loop()
    handshake: asyncio.Future[OSError | None] = loop.create_future()

    def on_handshake_done(_: TlsTransport, error: OSError | None) -> None:
        if not handshake.done():
            handshake.set_result(error)

    def make_socket_protocol() -> asyncio.Protocol:
        if tls is None:
            return protocol
        return TlsTransport(lambda: protocol, tls.context, on_handshake_done, server_name=tls.name)

    async with asyncio.timeout(accept_s):
        transport, _ = await loop.create_connection(make_socket_protocol, host, port, local_addr=own_end)
    if tls is not None:
        try:
            handshake_error = await handshake
        except asyncio.CancelledError:
            transport.abort()
            raise
        if handshake_error is not None:
            # Raise a copy, because the original exception would form a reference cycle with this frame.
            raise type(handshake_error)(*handshake_error.args)
    return protocol


def connect(address: str, *, timeout_s: float, tls: OutgoingTls | None = None) -> socket.socket:
    """Open a blocking connection to "host:port". The timeout also applies to each later call. Raises OSError.

    If the other side refuses our certificate, only the first read shows it, by raising ssl.SSLError.
    """
    connection = _connect_any(*split_address(address), timeout_s)
    if tls is None:
        return connection
    try:
        return tls.context.wrap_socket(connection, server_hostname=tls.name)
    except BaseException:
        connection.close()
        raise


def _connect_any(host: str, port: int, timeout_s: float) -> socket.socket:
    """Return a blocking connection to the first of the host's IP addresses that accepts one. Raises OSError."""
    *others, last = resolve_blocking(host) if is_name(host) else [host]
    if others:
        # Each address gets a short try first, so that silent ones do not use up the caller's time.
        for ip_address in (*others, last):
            with suppress(OSError):
                connection = socket.create_connection((ip_address, port), timeout=min(NEXT_ADDRESS_S, timeout_s))
                connection.settimeout(timeout_s)
                return connection
    # Now each address gets the whole timeout. Only the error of the last one is raised.
    for ip_address in others:
        with suppress(OSError):
            return socket.create_connection((ip_address, port), timeout=timeout_s)
    return socket.create_connection((last, port), timeout=timeout_s)


def try_reserve_port(host: str, port: int) -> socket.socket | None:
    """Reserve a local port by listening on it until the returned socket is closed. Return None if it is taken.

    Port 0 lets the kernel choose.
    """
    reservation = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        # Count the port as free even if closed connections still linger on it, as a real server would.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind((host, port))
        # Listen as well, because otherwise another socket with SO_REUSEADDR could still bind the port.
        reservation.listen(1)
    except OSError:
        reservation.close()
        return None
    return reservation


class SendBuffer:
    """Keeps a connection's kernel send buffer small, so that urgent messages can overtake long ones."""

    def __init__(self, transport: asyncio.BaseTransport) -> None:
        raw_socket = transport.get_extra_info("socket")
        # This stays None if the transport has no TCP socket, and then there is nothing to adjust.
        self._socket: socket.socket | None = None
        if raw_socket is not None and raw_socket.family in (socket.AF_INET, socket.AF_INET6):
            _set_tcp_option(raw_socket, socket.TCP_NODELAY, 1)
            _set_tcp_option(raw_socket, _TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)
            _set_tcp_option(raw_socket, _TCP_NOTSENT_LOWAT, UNSENT_BYTES_MIN)
            self._socket = raw_socket

    def adapt_to_link(self) -> None:
        """Resize the send buffer to what the link carries in UNSENT_S seconds. Call this when the buffer is full."""
        if self._socket is None:
            return
        rate_bytes_s = tcp_info(self._socket).delivery_rate_bytes_s
        unsent = min(max(UNSENT_BYTES_MIN, int(rate_bytes_s * UNSENT_S)), UNSENT_BYTES_MAX)
        _set_tcp_option(self._socket, _TCP_NOTSENT_LOWAT, unsent)

    def retransmits(self) -> int:
        """Return how many TCP segments the kernel has retransmitted, or 0 if it cannot tell."""
        return 0 if self._socket is None else tcp_info(self._socket).retransmits


def _set_tcp_option(connection: socket.socket, option: int | None, value: int) -> None:
    """Set a TCP option if the system has it. Errors are ignored, because macOS raises one on a reset connection."""
    if option is not None:
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


def _is_ipv4(host: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET, host)
    except OSError:
        return False
    return True
