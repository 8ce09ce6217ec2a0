"""TLS between a TCP connection and its protocol: ciphertext below, the protocol's own bytes above.

Not asyncio's or uvloop's own TLS, because they call the protocol only after the handshake: clients that never finish
one would not be counted, and a wrong certificate would be an unhandled error. uvloop also takes 256 KiB for each read.
A protocol is created once the other side is known; until then `Handshakes` limits the number of strangers and their
time.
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
# Per port. Any more push out the oldest: in a flood, those that are quick still get in. Not fewer, because one that is
# pushed out calls again, and accepting it costs more than letting it wait.
HANDSHAKES_MAX: Final = 1024
# The share of the event loop's time for handshakes, per port: each takes a millisecond or two, and payments must not
# wait for a thousand. Up to UNUSED_S_MAX seconds of unused time may be spent at once, so that clients return quickly
# after an election.
HANDSHAKES_SHARE: Final = 0.1
UNUSED_S_MAX: Final = 3.0
# Log lines about refused callers, one per caller and reason, within _FORGET_TOLD_S seconds.
REFUSALS_TOLD_MAX: Final = 100
_FORGET_TOLD_S: Final = 3600.0
# The largest piece that OpenSSL reads or writes: a TLS record.
_RECORD_BYTES: Final = 16 * 1024
# The first byte of every handshake. Anything else gets an alert at once, because OpenSSL would wait for more.
_HANDSHAKE: Final = b"\x16"
_ALERT: Final = b"\x15\x03\x03\x00\x02\x02\x46"
_WRITE_BYTES: Final = 256 * 1024

MakeProtocol = Callable[[], asyncio.Protocol]
# Whether somebody calls from that host.
IsExpected = Callable[[str], bool]


def _is_whole_record(data: bytes) -> bool:
    """Whether a whole TLS record has arrived: a header of 5 bytes, ending with the length of the rest, and the rest."""
    return len(data) >= 5 and len(data) >= 5 + int.from_bytes(data[3:5], "big")


def _host_of(transport: asyncio.BaseTransport) -> str:
    """Where the other side is, as an IP address."""
    address = transport.get_extra_info("peername")
    return str(address[0]) if address else "unknown"


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The transport of a protocol, and the protocol of a TCP transport.

    on_handshake_done: called once with the result of the handshake: None, or why it failed.
    on_step: called when the other side has continued the handshake; must call `continue_handshake` sooner or later.
    has_begun: whether `continue_handshake` was called. Until then a connection takes little memory, and no work.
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
        self.has_begun = False
        # What a caller has said until then.
        self._first = b""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls: ssl.SSLObject
        # The other side's, once the handshake is done. Later OpenSSL may refuse to show it: while keys are changed.
        self._certificate: dict[str, Any] | None = None  # Any: as the ssl module gives it
        self._below: asyncio.Transport | None = None
        # For an outgoing connection whose handshake is done on our side: the bytes received since.
        self._verdict: bytes | None = None
        # None until the handshake has succeeded.
        self._protocol: asyncio.Protocol | None = None
        # Why it ends; then also `connection_made` aborts.
        self._error: OSError | None = None
        # The other side will send no more.
        self._has_ended = False

    # ---- events from the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast, because uvloop's transports do not inherit from asyncio's.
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
        # The protocol refers to us: this cycle would keep the connection in memory until a garbage collection.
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
        """Continue the handshake as far as possible.

        In TLS 1.3 the caller finishes first, and may still be refused: the server's next record is a ticket or an
        alert.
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
                # OpenSSL does not look at it again when a session is resumed.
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
        # The function that made the protocol may refer to it, and so to us.
        del self._make_protocol, self._on_handshake_done
        protocol.connection_made(self)
        self._deliver(received)

    def _decrypt(self) -> bytes:
        """Everything that can be read now."""
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := self._tls.read(_RECORD_BYTES):
                parts.append(part)
                # One read more than needed costs an exception each time.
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
        """Tell the other side why, and close."""
        self._error = explain(error)
        self._flush()
        assert self._below is not None
        self._below.close()

    # ---- calls from the protocol

    def write(self, data: Any) -> None:  # Any: whatever asyncio takes for bytes
        assert self._below is not None
        if self._below.is_closing():
            return
        left = memoryview(data)
        try:
            while left:
                left = left[self._tls.write(left[:_WRITE_BYTES]) :]
                self._below.write(self._outgoing.read())
        except ssl.SSLError as error:  # The other side has stopped in the middle of a message of TLS itself.
            self._fail(error)

    def close(self) -> None:
        if self._below is None or self._below.is_closing():
            return
        # Sends a close notification, then would wait for the other side's.
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()
        self._below.close()

    def abort(self) -> None:
        if self._below is not None:
            self._below.abort()
        elif self._error is None:
            # Accepted a moment ago: connection_made will do it.
            self._error = ConnectionAbortedError("closed before it was made")

    def give_up(self, reason: str) -> None:
        """End a handshake, and say why in the log."""
        self._error = TlsError(reason)
        self.abort()

    def is_closing(self) -> bool:
        return self._below is None or self._below.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # Any: as asyncio has it
        if name == "peercert":
            # Empty for one who showed none, unlike on a connection without TLS.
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
    """Callers at one port that have not identified themselves yet.

    context: called for each caller, because certificates may be replaced. is_expected: callers from there go first.
    """

    def __init__(
        self, make_protocol: MakeProtocol, context: Callable[[], TlsContext], is_expected: IsExpected = lambda _: False
    ) -> None:
        self._make_protocol, self._context, self._is_expected = make_protocol, context, is_expected
        self._loop = asyncio.get_running_loop()
        # With the timer that ends each; the oldest first.
        self._under_way: dict[TlsTransport, asyncio.TimerHandle] = {}
        # Those whose next step has to wait, and whether they are expected. The timer for the next one, and when the
        # time already used is paid for.
        self._waiting: dict[TlsTransport, bool] = {}
        self._turn: asyncio.TimerHandle | None = None
        self._paid_s = 0.0
        self._told: set[tuple[str, str]] = set()
        self._told_since_s = 0.0

    def begin(self) -> TlsTransport:
        """The transport for a new caller."""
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
        """Close all connections."""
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
            # First whoever is expected, then whoever has answered us: in a flood, few get so far. Then the latest,
            # because a caller that has waited long may have given up.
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
        # No log line: a monitor may connect every few seconds to see whether the port is open.
        if not isinstance(error, TlsError):
            return
        now_s = self._loop.time()
        if now_s > self._told_since_s + _FORGET_TOLD_S:
            self._told.clear()
            self._told_since_s = now_s
        host = _host_of(transport)
        if (host, str(error)) not in self._told and len(self._told) < REFUSALS_TOLD_MAX:
            self._told.add((host, str(error)))
            logger.warning("caller refused address=%s reason=%s", host, error)
