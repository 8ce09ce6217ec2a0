"""A TLS layer for asyncio connections, with limits on the handshakes of unauthenticated clients.

`Handshakes` limits the number and the time of unfinished handshakes, and the application's protocol is created only
once a handshake has succeeded. The built-in TLS of asyncio and uvloop is not used, for these reasons:

- Neither tells the application anything until a handshake has succeeded, so handshakes could not be scheduled.
- Neither sends a reply after the caller has ended its side of the connection.
- Neither can lend a session to the thread of the blocking client (lent_socket.py).
- asyncio's, which a client without uvloop would get, takes 1.65 times the CPU for a message, and 297 KB for a
  connection instead of 37 KB. uvloop's costs about the same as this layer.

sockets.py puts a `TlsTransport` between the TCP transport and the application's protocol of each connection that it
dials, and gives each listening port a `Handshakes`, which does the same for the connections that it accepts.
"""

__lazy_modules__ = ["raftpay.support.wire.limits", "raftpay.support.wire.tls_expiry"]

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import Callable
from typing import Any, Final, cast

from raftpay.errors import TlsError
from raftpay.support.wire.limits import unauthenticated_max
from raftpay.support.wire.tcp_info import ESTABLISHED, tcp_info
from raftpay.support.wire.tls import TlsContext, explain
from raftpay.support.wire.tls_expiry import Expiry, chain_expiry, peer_chain

logger = logging.getLogger("raftpay.wire")

HANDSHAKE_TIMEOUT_S: Final = 3.0
# At most this many TLS handshakes may be in progress on a port. A new one evicts the oldest, so quick clients still get
# in during a flood. A lower limit would cause more work, because evicted clients reconnect.
HANDSHAKES_MAX: Final = 1024
# TLS handshakes on a port may use this share of the event loop's time, so that a flood of them cannot delay payments.
# After a quiet period they may use up to UNUSED_S_MAX seconds' worth of that share at once, so that clients reconnect
# quickly after an election.
HANDSHAKES_SHARE: Final = 0.1
UNUSED_S_MAX: Final = 20.0
# Each second in which the loop is idle while handshakes wait earns the handshakes this many more seconds of CPU time.
_IDLE_WEIGHT: Final = 3
# Handshakes run for at most one *turn* of _TURN_S, and then pause for _PAUSE_S, so that a crowd of clients delays no
# Raft heartbeat.
_TURN_S: Final = 0.005
_PAUSE_S: Final = 0.001
# At most this many failed handshakes are logged within _REFUSALS_WINDOW_S, and only one for each host and reason.
REFUSALS_LOGGED_MAX: Final = 100
_REFUSALS_WINDOW_S: Final = 3600.0
# OpenSSL reads and writes at most one TLS record, of this size, at a time.
_RECORD_BYTES: Final = 16 * 1024
# Every TLS handshake begins with this byte. A client that sends another is refused at once, without waiting for more.
_HANDSHAKE_RECORD_TYPE: Final = b"\x16"
# The reply to such a client: a TLS record with the fatal alert "protocol version". rpc.py recognises its first byte.
_PROTOCOL_VERSION_ALERT: Final = b"\x15\x03\x03\x00\x02\x02\x46"
# A long write is encrypted and passed on in slices of this size.
_WRITE_BYTES: Final = 256 * 1024

MakeProtocol = Callable[[], asyncio.Protocol]
# A function that says whether a host is a known peer, whose TLS handshakes get priority.
IsExpected = Callable[[str], bool]


def _is_whole_record(data: bytes) -> bool:
    """Return whether `data` begins with a complete TLS record. The 5-byte header ends with the body's length."""
    return len(data) >= 5 and len(data) >= 5 + int.from_bytes(data[3:5], "big")


def _host_of(transport: asyncio.BaseTransport) -> str:
    address = transport.get_extra_info("peername")
    return str(address[0]) if address else "unknown"


def _has_peer_closed(transport: asyncio.BaseTransport) -> bool:
    """Return whether the kernel knows that the other side has closed or reset the connection."""
    connection = transport.get_extra_info("socket")
    return connection is not None and tcp_info(connection).state != ESTABLISHED


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """Adds TLS to one connection. It acts as the socket's protocol, and as the application's transport.

    `on_handshake_done` is called once, with None or the error. `on_step` is called whenever more handshake bytes have
    arrived, and must call `continue_handshake`, either at once or later. Without it, the handshake continues at once.

    `server_name` is the name that the server's certificate must have if we have dialled. It is None for a connection
    that we have accepted.
    """

    def __init__(
        self,
        make_protocol: MakeProtocol,
        context: TlsContext,
        on_handshake_done: Callable[[TlsTransport, OSError | None], None],
        *,
        on_step: Callable[[TlsTransport], None] | None = None,
        server_name: str | None = None,
    ) -> None:
        super().__init__()
        self._make_protocol = make_protocol
        self._on_handshake_done = on_handshake_done
        self._on_step = on_step
        self._context = context
        self._server_name = server_name
        context.connections.add(self)
        self._is_dialled = server_name is not None
        # False until `continue_handshake` is first called. Until then the connection costs little memory and no CPU.
        self.has_begun = False
        # The first bytes from the client, which are collected until they form a whole TLS record.
        self._first = b""
        # OpenSSL reads the received bytes from `_incoming`, and leaves the bytes to send in `_outgoing`.
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # The first call of `continue_handshake` creates this.
        self._tls: ssl.SSLObject
        # The other side's certificate, {} if it showed none, or None until OpenSSL has finished our side of the
        # handshake. It is saved because `getpeercert` can fail later, during a TLS key update.
        self._certificate: dict[str, Any] | None = None
        # When that certificate ends. Only an accepted connection has this.
        self._expiry: Expiry | None = None
        # The unencrypted transport below this one, or None until `connection_made`.
        self._tcp: asyncio.Transport | None = None
        # On an outgoing connection, the bytes received after our side of the handshake finished. The first whole record
        # among them shows whether the server accepted our certificate. It is None whenever we do not wait for that
        # record.
        self._server_reply: bytes | None = None
        # The application's protocol, which is None until the handshake has succeeded.
        self._protocol: asyncio.Protocol | None = None
        # The error that is ending the connection. If it is already set, `connection_made` aborts the connection.
        self._error: OSError | None = None
        # True once the other side has closed its TLS stream.
        self._has_received_eof = False
        # True once `write_eof` or `close` has closed our TLS stream.
        self._has_sent_eof = False

    # ---- events from the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because uvloop's transports do not inherit from asyncio's.
        self._tcp = cast(asyncio.Transport, transport)
        if self._error is not None:
            self.abort()
        elif self._is_dialled:
            self.continue_handshake()

    def data_received(self, data: bytes) -> None:
        if self._has_received_eof or self._has_sent_eof or self.is_closing():
            return
        self._incoming.write(data)
        if not self.has_begun:
            self._first += data
            if self._first[:1] != _HANDSHAKE_RECORD_TYPE:
                assert self._tcp is not None
                self._tcp.write(_PROTOCOL_VERSION_ALERT)
                self._error = TlsError("it does not speak TLS")
                self._tcp.close()
                return
            if not _is_whole_record(self._first) and len(self._first) < _RECORD_BYTES:
                return
        if self._server_reply is not None:
            self._server_reply += data
        if self._protocol is None:
            if self._on_step is None:
                self.continue_handshake()
            else:
                self._on_step(self)
            return
        try:
            received = self._decrypt()
        except ssl.SSLError as error:
            self._fail(error)
            return
        self._deliver(received)

    def eof_received(self) -> bool:
        """Return whether the connection stays open for writing, which the application decides."""
        return self._protocol is not None and bool(self._protocol.eof_received())

    def connection_lost(self, exc: Exception | None) -> None:
        # Drop the reference to the protocol. The cycle would keep this connection in memory until a garbage collection.
        protocol = self._protocol
        self._protocol = None
        if protocol is not None:
            protocol.connection_lost(self._error or exc)
        else:
            self._on_handshake_done(self, self._error or ConnectionResetError("closed during the handshake"))

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    def continue_handshake(self) -> None:
        """Continue the handshake as far as the received bytes allow.

        In TLS 1.3 the client finishes its handshake before the server has checked the client's certificate. So a client
        also waits for the server's next record, which is a session ticket on success and an alert on refusal.
        """
        if not self.has_begun:
            self.has_begun = True
            self._first = b""
            self._tls = self._context.wrap_bio(
                self._incoming, self._outgoing, server_side=not self._is_dialled, server_hostname=self._server_name
            )
        try:
            if self._certificate is None:
                self._tls.do_handshake()
                self._certificate = self._tls.getpeercert() or {}
                # Check the expiry here, because OpenSSL does not check it again when a session is resumed.
                if self._certificate and ssl.cert_time_to_seconds(str(self._certificate["notAfter"])) < time.time():
                    self.give_up("its certificate has expired")
                    return
                if self._certificate and not self._is_dialled:
                    self._expiry = chain_expiry(peer_chain(self._tls))
            # Our side has just finished. From now on, `_server_reply` collects what the server sends.
            if self._is_dialled and self._server_reply is None:
                self._server_reply = b""
                return
            received = self._decrypt()
            # An alert would have raised an error in `_decrypt`, so a whole record means that the server accepts us.
            if self._server_reply is not None and not _is_whole_record(self._server_reply):
                return
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError as error:
            self._fail(error)
            return
        finally:
            self._flush()
        self._server_reply = None
        protocol = self._protocol = self._make_protocol()
        self._on_handshake_done(self, None)
        # Delete the callbacks, because they may refer to the protocol and so form a reference cycle.
        del self._make_protocol, self._on_handshake_done
        protocol.connection_made(self)
        self._deliver(received)

    def _decrypt(self) -> bytes:
        """Return the plaintext of all whole records that have arrived, and note if the other side has closed TLS."""
        parts = []
        try:
            while part := self._tls.read(_RECORD_BYTES):
                parts.append(part)
                # Stop as soon as no data is left, because a further read would raise an exception, which is slow.
                # No plaintext stays behind in OpenSSL, because each read has room for a whole record.
                if not self._incoming.pending:
                    break
            else:
                self._has_received_eof = True  # An empty read means that the other side has closed TLS.
        except ssl.SSLWantReadError:
            pass  # The rest of a record has not arrived yet.
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _deliver(self, received: bytes) -> None:
        """Pass decrypted bytes to the application, and then the end of the stream if that has arrived."""
        assert self._protocol is not None
        if self._outgoing.pending:
            self._flush()
        if received and not self.is_closing():
            self._protocol.data_received(received)
        if self._has_received_eof and not self.eof_received():
            self.close()

    def _flush(self) -> None:
        if self._outgoing.pending and not self.is_closing():
            assert self._tcp is not None
            self._tcp.write(self._outgoing.read())

    def _fail(self, error: ssl.SSLError) -> None:
        """Send OpenSSL's alert, which tells the other side what failed, and close the connection."""
        self._error = explain(error)
        self._flush()
        assert self._tcp is not None
        self._tcp.close()

    # ---- calls from a thread that has borrowed the socket (lent_socket.py). Both raise ssl.SSLError.

    def encrypt(self, data: bytes) -> bytes:
        while data:
            data = data[self._tls.write(data) :]
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        self._incoming.write(data)
        received = self._decrypt()
        if self._has_received_eof and not received:
            raise ssl.SSLZeroReturnError(ssl.SSL_ERROR_ZERO_RETURN, "the other side closed the connection")
        return received

    # ---- calls from the protocol

    def write(self, data: Any) -> None:
        assert self._tcp is not None
        if self._tcp.is_closing():
            return
        # Slicing short data costs less than making views of it.
        unsent = data if len(data) <= _RECORD_BYTES else memoryview(data)
        try:
            while unsent:
                unsent = unsent[self._tls.write(unsent[:_WRITE_BYTES]) :]
                self._tcp.write(self._outgoing.read())
        except ssl.SSLError as error:  # A write fails if the other side has left a TLS protocol message unfinished.
            self._fail(error)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def write_eof(self) -> None:
        """End our side. Whatever the other side still sends is discarded."""
        assert self._tcp is not None
        self._shut_down()
        self._tcp.write_eof()

    def close(self) -> None:
        if self._tcp is not None and not self._tcp.is_closing():
            self._shut_down()
            self._tcp.close()

    def _shut_down(self) -> None:
        if self._has_sent_eof:
            return
        self._has_sent_eof = True
        # `unwrap` sends TLS's close notification. It then raises because the reply has not arrived, which is harmless.
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()

    def abort(self) -> None:
        if self._tcp is not None:
            self._tcp.abort()
        elif self._error is None:
            # There is no socket yet. Setting an error makes `connection_made` abort the connection.
            self._error = ConnectionAbortedError("closed before it was made")

    def give_up(self, reason: str) -> None:
        """Abort the handshake, with a reason for the log."""
        self._error = TlsError(reason)
        self.abort()

    def is_closing(self) -> bool:
        return self._tcp is None or self._tcp.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "peercert":
            # The result is {} if the other side showed no certificate. Only a connection without TLS gives None.
            return self._certificate
        if name == "peer_expiry":
            return self._expiry
        if name == "sslcontext":
            return self._context
        return default if self._tcp is None else self._tcp.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert self._tcp is not None
        self._tcp.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return 0 if self._tcp is None else self._tcp.get_write_buffer_size()

    def pause_reading(self) -> None:
        assert self._tcp is not None
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        assert self._tcp is not None
        self._tcp.resume_reading()


class Handshakes:
    """Limits and schedules the TLS handshakes that are in progress on one port.

    `context` returns the TLS context for each new connection, so that reloaded certificates take effect. Handshakes
    from hosts for which `is_expected` is true have priority.
    """

    def __init__(
        self, make_protocol: MakeProtocol, context: Callable[[], TlsContext], is_expected: IsExpected = lambda _: False
    ) -> None:
        self._make_protocol = make_protocol
        self._context = context
        self._is_expected = is_expected
        self._loop = asyncio.get_running_loop()
        # The handshakes in progress, oldest first, each with its timeout timer.
        self._under_way: dict[TlsTransport, asyncio.TimerHandle] = {}
        # The handshakes that wait for CPU time. The value says whether the handshake is from a known peer.
        self._waiting: dict[TlsTransport, bool] = {}
        # The timer that calls `_take_turn` after a pause, or None if no call is scheduled.
        self._turn_timer: asyncio.TimerHandle | None = None
        # The time at which handshakes may use the CPU again. This is a token bucket in the form of a timestamp: work
        # moves it forward, and the further it lies in the past, the more work is allowed at once.
        self._blocked_until_s = 0.0
        # The processor time that handshakes have used since they last paused.
        self._unpaused_s = 0.0
        # The host and the reason of each refusal that was logged since `_logged_since_s`.
        self._logged: set[tuple[str, str]] = set()
        self._logged_since_s = 0.0

    def begin(self) -> TlsTransport:
        """Return the transport for a new connection, evicting the oldest handshake if there are too many."""
        if len(self._under_way) >= (limit := unauthenticated_max(HANDSHAKES_MAX)):
            oldest = next(iter(self._under_way))
            self._under_way.pop(oldest).cancel()
            oldest.give_up(f"more than {limit} handshakes are under way")
        transport = TlsTransport(self._make_protocol, self._context(), self._ended, on_step=self._step)
        self._under_way[transport] = self._loop.call_later(
            HANDSHAKE_TIMEOUT_S, transport.give_up, f"no whole handshake within {HANDSHAKE_TIMEOUT_S:g} s"
        )
        return transport

    def close(self) -> None:
        if self._turn_timer is not None:
            self._turn_timer.cancel()
        for transport in self._under_way:
            transport.abort()

    def _step(self, transport: TlsTransport) -> None:
        """Continue a handshake for which bytes have arrived: at once if the budget allows, or else in a later turn."""
        if not self._waiting and self._may_work():
            self._work(transport)
            return
        transport.pause_reading()
        self._waiting[transport] = self._is_expected(_host_of(transport))
        if self._turn_timer is None:
            self._pause()

    def _may_work(self) -> bool:
        return self._blocked_until_s <= self._loop.time() and self._unpaused_s < _TURN_S

    def _pause(self) -> None:
        self._turn_timer = self._loop.call_later(_PAUSE_S, self._take_turn, self._loop.time(), time.thread_time())

    def _take_turn(self, paused_at_s: float, paused_at_cpu_s: float) -> None:
        """Continue waiting handshakes after a pause, for as long as the budget allows.

        The arguments are the loop's time and this thread's CPU time at the start of the pause.
        """
        self._turn_timer = None
        self._unpaused_s = 0.0
        idle_s = self._loop.time() - paused_at_s - (time.thread_time() - paused_at_cpu_s)
        # The loop had nothing else to do for that long, so the handshakes get extra time.
        self._blocked_until_s -= max(0.0, idle_s) * _IDLE_WEIGHT / HANDSHAKES_SHARE
        # Serve known peers first, and then handshakes that have already begun, since few in a flood get that far.
        # Among equals take the newest, because a client that has waited long may have given up. The queue is taken
        # from its end, and the stable sort keeps equals in the order of their arrival.
        queue = (
            sorted(self._waiting, key=lambda other: (self._waiting[other], other.has_begun)) if self._may_work() else []
        )
        while queue and self._may_work():
            transport = queue.pop()
            if self._waiting.pop(transport, None) is not None and not transport.is_closing():
                transport.resume_reading()
                self._work(transport)
        if self._waiting and self._turn_timer is None:
            self._pause()

    def _work(self, transport: TlsTransport) -> None:
        """Run one step of a handshake, and charge its CPU time to the budget."""
        # The first step costs the most, so do not spend it on a client that gave up while it waited. The ClientHello of
        # such a client is still in the buffer.
        if not transport.has_begun and _has_peer_closed(transport):
            transport.abort()
            return
        began_s = time.thread_time()
        transport.continue_handshake()
        used_s = time.thread_time() - began_s
        self._unpaused_s += used_s
        # Drop any credit older than UNUSED_S_MAX, and charge this step. At a share of 0.1, 1 ms of work costs 10 ms.
        self._blocked_until_s = max(self._blocked_until_s, self._loop.time() - UNUSED_S_MAX) + used_s / HANDSHAKES_SHARE

    def _ended(self, transport: TlsTransport, error: OSError | None) -> None:
        """Forget a handshake that has succeeded or failed, and log it if TLS has refused it."""
        self._waiting.pop(transport, None)
        if transport in self._under_way:
            self._under_way.pop(transport).cancel()
        # Do not log a connection that simply closed. It is probably a monitor that checks whether the port is open.
        if not isinstance(error, TlsError):
            return
        now_s = self._loop.time()
        if now_s > self._logged_since_s + _REFUSALS_WINDOW_S:
            self._logged.clear()
            self._logged_since_s = now_s
        host = _host_of(transport)
        if (host, str(error)) not in self._logged and len(self._logged) < REFUSALS_LOGGED_MAX:
            self._logged.add((host, str(error)))
            logger.warning("caller refused address=%s reason=%s", host, error)
