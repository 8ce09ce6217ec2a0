"""A TLS layer for asyncio connections, with limits on the handshakes of unauthenticated clients.

The TLS of asyncio and uvloop is not used, because it calls the protocol only after the handshake. Clients that never
finish one would not be counted, and a wrong certificate would be an unhandled error. uvloop also takes 256 KiB for each
read. Here the protocol is created once the other side is known. Until then, `Handshakes` limits the number of
connections and the time that they get.
"""

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import Callable
from typing import Any, Final, cast

from raftpay.errors import TlsError
from raftpay.wire.limits import unauthenticated_max
from raftpay.wire.tls import TlsContext, explain

logger = logging.getLogger("raftpay.wire")

HANDSHAKE_TIMEOUT_S: Final = 3.0
# At most this many handshakes are open on a port. A new one evicts the oldest, so quick clients get in during a flood.
# A lower limit would cost more, because an evicted client dials again.
HANDSHAKES_MAX: Final = 1024
# Handshakes on a port get this share of the event loop's time, so that payments never wait for a thousand of them. Up
# to UNUSED_S_MAX seconds of unused time may be spent at once, so that clients reconnect quickly after an election.
HANDSHAKES_SHARE: Final = 0.1
UNUSED_S_MAX: Final = 3.0
# At most this many refusals are logged within _REFUSALS_WINDOW_S, and only one for each host and reason.
REFUSALS_LOGGED_MAX: Final = 100
_REFUSALS_WINDOW_S: Final = 3600.0
# OpenSSL reads and writes at most one TLS record, of this size, at a time.
_RECORD_BYTES: Final = 16 * 1024
# Every TLS handshake begins with this byte. Anything else gets an alert at once, because OpenSSL would wait for more.
_HANDSHAKE: Final = b"\x16"
_ALERT: Final = b"\x15\x03\x03\x00\x02\x02\x46"
_WRITE_BYTES: Final = 256 * 1024

MakeProtocol = Callable[[], asyncio.Protocol]
# A function that says whether a connection from this host is expected, as it is from a known peer.
IsExpected = Callable[[str], bool]


def _is_whole_record(data: bytes) -> bool:
    """Return whether `data` holds a whole TLS record, whose 5-byte header ends with the length of the rest."""
    return len(data) >= 5 and len(data) >= 5 + int.from_bytes(data[3:5], "big")


def _host_of(transport: asyncio.BaseTransport) -> str:
    """Return the IP address of a connection's other side."""
    address = transport.get_extra_info("peername")
    return str(address[0]) if address else "unknown"


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """Encrypts one connection. It is the transport for the application's protocol, and the protocol for the socket.

    `on_handshake_done` is called once, with None or the reason for the failure. `on_step` is called when more of the
    handshake has arrived, and must call `continue_handshake` sooner or later.
    """

    def __init__(
        self,
        make_protocol: MakeProtocol,
        context: TlsContext,
        on_handshake_done: Callable[["TlsTransport", OSError | None], None],
        *,
        on_step: Callable[["TlsTransport"], None] | None = None,
        server_name: str | None = None,
    ) -> None:
        super().__init__()
        self._make_protocol, self._on_handshake_done, self._on_step = make_protocol, on_handshake_done, on_step
        self._context, self._server_name = context, server_name
        context.connections.add(self)
        self._is_dialled = server_name is not None
        # False until `continue_handshake` is first called. Until then the connection costs little memory and no CPU.
        self.has_begun = False
        # The bytes that the client has sent before the handshake began.
        self._first = b""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls: ssl.SSLObject
        # The other side's certificate, saved after the handshake, because OpenSSL may withhold it during a key update.
        self._certificate: dict[str, Any] | None = None  # Any: as the ssl module gives it
        self._below: asyncio.Transport | None = None
        # On an outgoing connection, the bytes received since our handshake ended. They show if the server accepts us.
        self._verdict: bytes | None = None
        # The application's protocol, which is None until the handshake has succeeded.
        self._protocol: asyncio.Protocol | None = None
        # Why the connection is ending. If this is set before `connection_made`, that aborts the connection.
        self._error: OSError | None = None
        # True once the other side has closed its TLS stream.
        self._has_ended = False

    # ---- events from the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # This is a cast, because uvloop's transports do not inherit from asyncio's.
        self._below = cast(asyncio.Transport, transport)
        if self._error is not None:
            self.abort()
        elif self._is_dialled:
            self.continue_handshake()

    def data_received(self, data: bytes) -> None:
        if self.is_closing():
            return
        self._incoming.write(data)
        if not self.has_begun:
            self._first += data
            if self._first[:1] != _HANDSHAKE:
                assert self._below is not None
                self._below.write(_ALERT)
                self._error = TlsError("it does not speak TLS")
                self._below.close()
                return
            if not _is_whole_record(self._first) and len(self._first) < _RECORD_BYTES:
                return
        if self._verdict is not None:
            self._verdict += data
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

    def connection_lost(self, exc: Exception | None) -> None:
        # Break the reference cycle with the protocol, which would keep the connection until a garbage collection.
        protocol, self._protocol = self._protocol, None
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

        In TLS 1.3 the client finishes first, and may still be refused. So it waits for the server's next record, which
        is a session ticket or an alert.
        """
        if not self.has_begun:
            self.has_begun, self._first = True, b""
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
            if self._is_dialled and self._verdict is None:
                self._verdict = b""
                return
            received = self._decrypt()
            if self._verdict is not None and not _is_whole_record(self._verdict):
                return
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError as error:
            self._fail(error)
            return
        finally:
            self._flush()
        self._verdict = None
        protocol = self._protocol = self._make_protocol()
        self._on_handshake_done(self, None)
        # Drop these callbacks, because they may refer to the protocol and so form a reference cycle with us.
        del self._make_protocol, self._on_handshake_done
        protocol.connection_made(self)
        self._deliver(received)

    def _decrypt(self) -> bytes:
        """Decrypt and return all application data that has arrived."""
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := self._tls.read(_RECORD_BYTES):
                parts.append(part)
                # Stop when nothing is pending, because an unneeded read costs an exception.
                if not self._incoming.pending and not self._tls.pending():
                    break
            else:
                self._has_ended = True
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _deliver(self, received: bytes) -> None:
        assert self._protocol is not None
        self._flush()
        if received and not self.is_closing():
            self._protocol.data_received(received)
        if self._has_ended:
            self.close()

    def _flush(self) -> None:
        if self._outgoing.pending and not self.is_closing():
            assert self._below is not None
            self._below.write(self._outgoing.read())

    def _fail(self, error: ssl.SSLError) -> None:
        """Send OpenSSL's alert, which tells the other side what failed, and close the connection."""
        self._error = explain(error)
        self._flush()
        assert self._below is not None
        self._below.close()

    # ---- calls from the protocol

    def write(self, data: Any) -> None:  # Any: asyncio accepts any bytes-like object.
        assert self._below is not None
        if self._below.is_closing():
            return
        left = memoryview(data)
        try:
            while left:
                left = left[self._tls.write(left[:_WRITE_BYTES]) :]
                self._below.write(self._outgoing.read())
        except ssl.SSLError as error:  # The other side stopped in the middle of a TLS protocol message.
            self._fail(error)

    def close(self) -> None:
        if self._below is None or self._below.is_closing():
            return
        # `unwrap` sends a close notification, and raises because the other side's has not arrived.
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()
        self._below.close()

    def abort(self) -> None:
        if self._below is not None:
            self._below.abort()
        elif self._error is None:
            # The connection was only just accepted, so `connection_made` will abort it.
            self._error = ConnectionAbortedError("closed before it was made")

    def give_up(self, reason: str) -> None:
        """Abort the handshake, with a reason for the log."""
        self._error = TlsError(reason)
        self.abort()

    def is_closing(self) -> bool:
        return self._below is None or self._below.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # Any: this is asyncio's signature.
        if name == "peercert":
            # This is empty if the other side showed no certificate. A connection without TLS gives None.
            return self._certificate
        return default if self._below is None else self._below.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert self._below is not None
        self._below.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return 0 if self._below is None else self._below.get_write_buffer_size()

    def pause_reading(self) -> None:
        assert self._below is not None
        self._below.pause_reading()

    def resume_reading(self) -> None:
        assert self._below is not None
        self._below.resume_reading()


class Handshakes:
    """Limits and schedules the TLS handshakes that are in progress on one port.

    `context` is called for each connection, because certificates may be reloaded. Hosts for which `is_expected` is true
    go first.
    """

    def __init__(
        self, make_protocol: MakeProtocol, context: Callable[[], TlsContext], is_expected: IsExpected = lambda _: False
    ) -> None:
        self._make_protocol, self._context, self._is_expected = make_protocol, context, is_expected
        self._loop = asyncio.get_running_loop()
        # The handshakes in progress, oldest first, each with its timeout timer.
        self._under_way: dict[TlsTransport, asyncio.TimerHandle] = {}
        # The handshakes that wait for CPU time, and whether each is from an expected host. `_turn` is the timer for the
        # next step, which may run from `_paid_s` on.
        self._waiting: dict[TlsTransport, bool] = {}
        self._turn: asyncio.TimerHandle | None = None
        self._paid_s = 0.0
        self._logged: set[tuple[str, str]] = set()
        self._logged_since_s = 0.0

    def begin(self) -> TlsTransport:
        """Return the transport for a new connection, evicting the oldest handshake if there are too many."""
        if len(self._under_way) >= (most := unauthenticated_max(HANDSHAKES_MAX)):
            oldest = next(iter(self._under_way))
            self._under_way.pop(oldest).cancel()
            oldest.give_up(f"more than {most} handshakes are under way")
        transport = TlsTransport(self._make_protocol, self._context(), self._ended, on_step=self._step)
        self._under_way[transport] = self._loop.call_later(
            HANDSHAKE_TIMEOUT_S, transport.give_up, f"no whole handshake within {HANDSHAKE_TIMEOUT_S:g} s"
        )
        return transport

    def close(self) -> None:
        """Abort all handshakes that are in progress."""
        if self._turn is not None:
            self._turn.cancel()
        for transport in self._under_way:
            transport.abort()

    def _step(self, transport: TlsTransport) -> None:
        if not self._waiting and self._paid_s <= self._loop.time():
            self._work(transport)
            return
        transport.pause_reading()
        self._waiting[transport] = self._is_expected(_host_of(transport))
        if self._turn is None:
            self._turn = self._loop.call_at(self._paid_s, self._take_turn)

    def _take_turn(self) -> None:
        self._turn = None
        if self._waiting:
            # Prefer expected hosts, then handshakes that have progressed, which few do in a flood. Among equals take
            # the newest, because a client that has waited long may have given up.
            latest = reversed(self._waiting)
            transport = max(latest, key=lambda caller: (self._waiting[caller], caller.has_begun))
            del self._waiting[transport]
            if not transport.is_closing():
                transport.resume_reading()
                self._work(transport)
        if self._waiting:
            self._turn = self._loop.call_at(self._paid_s, self._take_turn)

    def _work(self, transport: TlsTransport) -> None:
        began_s = time.thread_time()
        transport.continue_handshake()
        used_s = time.thread_time() - began_s
        self._paid_s = max(self._paid_s, self._loop.time() - UNUSED_S_MAX) + used_s / HANDSHAKES_SHARE

    def _ended(self, transport: TlsTransport, error: OSError | None) -> None:
        self._waiting.pop(transport, None)
        if transport in self._under_way:
            self._under_way.pop(transport).cancel()
        # Log only TLS errors, because a monitor may connect every few seconds to see whether the port is open.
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
