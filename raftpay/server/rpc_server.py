"""The client front: client connections, their bytes in and out, and the limits on each of them.

It uses protocols rather than streams: a request is handled in the turn of the event loop in which its bytes arrive, and
all responses of a turn leave in one write. This module knows no methods. Whatever bytes arrive, the worst consequence
is that their connection is closed.
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Mapping
from typing import Final, cast

from raftpay.config import LimitsConfig
from raftpay.errors import ProtocolError
from raftpay.ledger import Access
from raftpay.log import log_line
from raftpay.server.callers import (
    ACCESS_REVOKED,
    LOCAL,
    NODE,
    UNAUTHENTICATED,
    Caller,
    known_client,
    with_current_rights,
)
from raftpay.server.calls import BAD_TOKEN, OVERLOADED, PROTOCOL, Call
from raftpay.server.rpc_calls import BeginRequest, RpcCall, begin_request
from raftpay.server.slow_clients import CHECK_INTERVAL_S, SlowClientGuard
from raftpay.wire.fair_share import LoopTimeBudget
from raftpay.wire.limits import LogThrottle, unauthenticated_max
from raftpay.wire.rpc import RpcDecoder, RpcMessage, RpcRequest, encode_error
from raftpay.wire.sockets import Listener, listen
from raftpay.wire.tls import NodeTls, client_in

logger = logging.getLogger("raftpay.node")

# Bytes that neither the kernel nor the client has taken; beyond this, no more requests of that client are started.
_UNCOUNTED_BYTES_MAX: Final = 256 * 1024
# The memory of a request that is decoded and not started, apart from its bytes.
_MESSAGE_BYTES: Final = 200
# Responses of one turn of the event loop, beyond which no more requests of their client are started.
WRITE_BUFFER_BYTES_MAX: Final = 1024 * 1024
# So much is encrypted and written at a time. The longest reply at once would hold up heartbeats.
_PIECE_BYTES: Final = 2 * 1024 * 1024
# Requests started before that may still be answered, up to this many messages of the longest size.
UNSENT_MESSAGES_MAX: Final = 8
# A client that sends this much at once must wait for its next turn to send more; a few clients have one in each turn of
# the event loop. uvloop reads up to 8 MB of one connection in a row, which takes a tenth of a second.
BULK_BYTES: Final = 64 * 1024
BULK_PER_TURN: Final = 4
_TOGETHER_BYTES: Final = 32 * 1024
# How long a closing connection may take to deliver its last responses.
CLOSE_TIMEOUT_S: Final = 1.0
# Those without a certificate have to log in. One too many, and the oldest has to go, as with handshakes.
UNAUTHENTICATED_MAX: Final = 256
LOG_IN_TIMEOUT_S: Final = 3.0
LOG_IN_BYTES_MAX: Final = 1024


def _size_of(message: RpcMessage) -> int:
    return len(message.params if isinstance(message, RpcRequest) else message.result)


class _Connection(asyncio.Protocol):
    """One client. Reads as long as it may have more requests in flight and reads its responses; otherwise it
    must wait.
    """

    def __init__(self, server: "RpcServer") -> None:
        self._server = server
        self._loop = server.loop
        self._decoder = RpcDecoder(server.limits.message_bytes_max)
        # From connection_made on, which comes first.
        self._transport: asyncio.Transport
        self.caller = LOCAL
        # Received while its caller had no time left (wire/fair_share.py).
        self._unread = b""
        # Decoded but not started: requests beyond the in-flight limit that came in one read.
        self._backlog: deque[RpcMessage] = deque()
        # Started but not answered.
        self.in_flight = 0
        self.sent_several = False
        # A request is being started; more may have come with it.
        self._is_beginning = False
        # Responses of this turn of the event loop, written together at its end.
        self._responses: list[bytes | memoryview] = []
        self._responses_bytes = 0
        self._is_reading = True
        self._is_write_paused = False
        self.lineage: int | None = None
        self.last_write: Call | None = None
        # It is waiting for its next turn to send much.
        self._is_throttled = False
        # An incomplete message has been counted.
        self._is_part_known = False
        # Nothing more will be read: the connection is closing, or its bytes made no sense.
        self._is_closing = False
        self.closed: asyncio.Future[None] = self._loop.create_future()

    @property
    def is_held_back(self) -> bool:
        """Whether the client must read or await responses before more is read from it."""
        return not self._is_reading

    @property
    def unsent_bytes(self) -> int:
        """Bytes of responses that the client has not taken yet."""
        return self._transport.get_write_buffer_size() + self._responses_bytes

    @property
    def is_full(self) -> bool:
        """Whether this client's replies take so much memory that queries should be refused; also True if it has
        gone.
        """
        if self._is_write_paused and self._server.slow_clients.is_exhausted:
            return True
        return self._is_closing or self.unsent_bytes > UNSENT_MESSAGES_MAX * self._server.limits.message_bytes_max

    # ---- asyncio.Protocol -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast, because uvloop's transports do not inherit from asyncio's.
        self._transport = transport = cast(asyncio.Transport, transport)
        transport.set_write_buffer_limits(high=_UNCOUNTED_BYTES_MAX)
        if (certificate := transport.get_extra_info("peercert")) is not None:
            client = client_in(certificate)
            self.caller = UNAUTHENTICATED if not certificate else NODE if client is None else known_client(*client)
            if client is not None and self._server.tls is not None:
                self._server.tls.note_client(client[0], certificate["notAfter"])
        if self.caller is UNAUTHENTICATED:
            self._decoder.message_bytes_max = LOG_IN_BYTES_MAX
            self._server.await_log_in(self)
        else:
            self._enter()

    def _enter(self) -> None:
        limit = self._server.limits.connections_max
        if not self._server.admit(self):
            self.hang_up(OVERLOADED, f"{limit} clients are connected already (connections_max); try another node")

    def identify(self, caller: Caller) -> None:
        was_unauthenticated, self.caller = self.caller is UNAUTHENTICATED, caller
        if was_unauthenticated:
            self._decoder.message_bytes_max = self._server.limits.message_bytes_max
            self._server.forget(self)
            self._enter()

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        if self.caller is UNAUTHENTICATED and len(self._unread) + len(data) > LOG_IN_BYTES_MAX:
            # Not decoded: a quarter of a megabyte of tiny requests would hold up everybody for a tenth of a second.
            self.hang_up(PROTOCOL, f"more than {LOG_IN_BYTES_MAX} bytes came before a token: log in first")
            return
        self._unread += data
        if len(data) >= BULK_BYTES:
            self._is_throttled = True
            self._server.rest(self)
        self._start_requests()

    def wake(self) -> None:
        """Let it send more."""
        self._is_throttled = False
        self._set_reading()

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self._server.slow_clients.stopped_reading(self, self._loop.time())
        # Not from within a write of the transport that may be closed.
        self._loop.call_soon(self._server.slow_clients.limit_replies)
        self._set_reading()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._server.slow_clients.resumed_reading(self)
        self._start_requests()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closing = True
        self._backlog.clear()
        self._drop_responses()
        self.last_write = None  # A cycle would keep the buffers until the next garbage collection.
        self._server.forget(self)
        if not self.closed.done():
            self.closed.set_result(None)

    # ---- requests in, responses out ---------------------------------------------------------------------------------

    def _has_room(self) -> bool:
        """Whether one more request may be started.

        Requests answered in this turn of the event loop count as if in flight, so that one client's flood of quick
        queries leaves the others their turn.
        """
        return (
            self.in_flight + len(self._responses) < self._server.limits.requests_in_flight_max
            and self._responses_bytes < WRITE_BUFFER_BYTES_MAX
            and not self._is_write_paused
        )

    def _start_requests(self) -> None:
        """Start the requests that there is room and time for, then continue reading if there is still some."""
        turns, name, is_new = self._server.turns, self.caller.name, False
        while not self._is_closing and (self._has_room() if self._backlog else self._unread):
            if not turns.try_start(name, self._start_requests):
                break
            begun_s = self._loop.time()
            if not self._backlog:
                is_new |= self._decode()
            # Short requests that came together stay together: they may share a command or a read barrier.
            size_bytes = 0
            while self._backlog and size_bytes < _TOGETHER_BYTES and self._has_room() and not self._is_closing:
                size_bytes += _size_of(self._backlog[0])
                self._begin(self._backlog.popleft())
            turns.charge(name, begun_s)
        part_bytes = self._decoder.part_bytes + len(self._unread)
        if self._backlog:
            # Only the first can be longer than one read.
            part_bytes += _size_of(self._backlog[0]) + _MESSAGE_BYTES * len(self._backlog)
        if (part_bytes or self._is_part_known) and not self._is_closing:
            self._is_part_known = part_bytes > 0
            self._server.slow_clients.received(self, part_bytes, is_new=is_new, now_s=self._loop.time())
        self._set_reading()

    def _decode(self) -> bool:
        """Returns whether a message has been completed."""
        data, self._unread = self._unread, b""
        try:
            self._backlog += self._decoder.feed(data)
        except ProtocolError as error:
            self.hang_up(PROTOCOL, str(error))
        self.sent_several = len(self._backlog) > 1
        return bool(self._backlog)

    def _begin(self, message: RpcMessage) -> None:
        if not isinstance(message, RpcRequest):
            self.hang_up(PROTOCOL, "a response to nothing: clients send requests, [0, id, method, params]")
            return
        self.in_flight += 1
        self._is_beginning = True
        call = RpcCall(self, message.message_id, len(message.params), self._server.refused)
        begin_request(self._server.begin, call, message)
        self._is_beginning = False

    def send(self, response: bytes) -> None:
        """Send the response to a request that was started here; drop it if the client has gone."""
        self.in_flight -= 1
        if self._transport.is_closing():
            return
        if not self._responses:
            if not self.in_flight and not self._is_beginning and self._is_reading and len(response) <= _PIECE_BYTES:
                # No other response can join it, and the client can go on while others are answered.
                self._transport.write(response)
                return
            self._loop.call_soon(self._flush)
        self._responses.append(response)
        self._responses_bytes += len(response)
        if self.caller is UNAUTHENTICATED:
            self.close()

    def _flush(self) -> None:
        if self._responses:
            self._transport.write(self._take_piece())
            if self._is_write_paused:
                self._server.slow_clients.limit_replies()
        if self._backlog:
            self._start_requests()
        else:
            self._set_reading()

    def _take_piece(self) -> bytes | memoryview:
        """What is written in this turn of the event loop. The rest follows in the next."""
        taken, self._responses, size_bytes = self._responses, [], 0
        for place, response in enumerate(taken if self._responses_bytes > _PIECE_BYTES else ()):
            if len(response) > (room := _PIECE_BYTES - size_bytes):
                whole = memoryview(response)
                taken, self._responses = [*taken[:place], whole[:room]], [whole[room:], *taken[place + 1 :]]
                self._loop.call_soon(self._flush)
                break
            size_bytes += len(response)
        self._responses_bytes = max(0, self._responses_bytes - _PIECE_BYTES)
        return taken[0] if len(taken) == 1 else b"".join(taken)

    def _set_reading(self) -> None:
        """Read exactly while there is room for another request."""
        may_read = not (self._backlog or self._is_throttled or len(self._unread) >= BULK_BYTES) and self._has_room()
        if may_read is self._is_reading or self._is_closing:
            return
        self._is_reading = may_read
        self._transport.resume_reading() if may_read else self._transport.pause_reading()

    # ---- the end ----------------------------------------------------------------------------------------------------

    def hang_up(self, code: str, message: str) -> None:
        """Say why, after pending responses, and close."""
        peer = self._transport.get_extra_info("peername")
        self._server.note_hung_up(f"{peer[0]}:{peer[1]}" if peer else "unknown", code, message)
        self._backlog.clear()
        self._responses.append(encode_error(0, code, message))
        self.close()

    def close(self) -> None:
        """Write pending responses and close."""
        self._is_closing = True
        self._transport.write(b"".join(self._responses))
        self._drop_responses()
        self._transport.close()

    def _drop_responses(self) -> None:
        self._responses.clear()
        self._responses_bytes = 0

    def abort(self) -> None:
        self._transport.abort()


class RpcServer:
    """Listens for clients. begin: Service.begin, which must answer each call once.

    refused: requests by error code, since the sampler last cleared it.
    """

    def __init__(self, limits: LimitsConfig, begin: BeginRequest) -> None:
        self.limits = limits
        self.begin = begin
        self.refused: Counter[str] = Counter()
        self.loop = asyncio.get_running_loop()
        self._connections: set[_Connection] = set()
        # Clients that have yet to log in, the oldest first, with the timers that end them. Not among the connections.
        self._unauthenticated: dict[_Connection, asyncio.TimerHandle] = {}
        self._listener: Listener | None = None
        self.tls: NodeTls | None = None
        self._access: Callable[[], Mapping[str, Access]] = dict
        self.slow_clients, self.turns = SlowClientGuard(limits), LoopTimeBudget(self.loop)
        # Clients that have sent much, in the order of their next turns.
        self._throttled: deque[_Connection] = deque()
        self._hang_ups = LogThrottle()
        self._check_timer: asyncio.TimerHandle | None = None

    async def start(
        self, address: str, tls: NodeTls | None = None, *, access: Callable[[], Mapping[str, Access]] = dict
    ) -> None:
        """Listen on "host:port". Raises ConfigError if the port is not available.

        access: the access list. While it is empty, nobody gets in without a certificate.
        """
        self._access, self.tls = access, tls
        context = None if tls is None else lambda: tls.accepting_tokens if access() else tls.accepting_clients
        self._listener = await listen(self.connect, address, key="client", tls=context)
        self._check_clients()

    def _check_clients(self) -> None:
        """Check regularly who keeps the node waiting, and log whom it has disconnected."""
        now_s = self.loop.time()
        self.slow_clients.look(now_s)
        self._disconnect_revoked()
        if untold := self._hang_ups.take_suppressed_count(now_s):
            log_line(logger, logging.WARNING, "more clients disconnected", count=untold)
        self._check_timer = self.loop.call_later(CHECK_INTERVAL_S, self._check_clients)

    def _disconnect_revoked(self) -> None:
        """Hang up on clients whose access was taken back, once they have their answers: others need the place."""
        access = self._access()
        for connection in self.connections:
            caller = with_current_rights(connection.caller, access)
            if not caller.operations and not connection.in_flight:
                connection.hang_up(BAD_TOKEN, f"{caller.name} {ACCESS_REVOKED}")

    def connect(self) -> _Connection:
        """The protocol for a client that has just connected."""
        return _Connection(self)

    def stop_listening(self) -> None:
        """Accept no more connections."""
        if self._check_timer is not None:
            self._check_timer.cancel()
        if self._listener is not None:
            self._listener.close()

    async def stop(self) -> None:
        """Close every connection after sending its last responses."""
        self.stop_listening()
        connections = [*self._connections, *self._unauthenticated]
        for connection in connections:
            connection.close()
        if connections:
            await asyncio.wait([connection.closed for connection in connections], timeout=CLOSE_TIMEOUT_S)
        for connection in (*self._connections, *self._unauthenticated):
            connection.abort()

    @property
    def connections(self) -> frozenset[_Connection]:
        """Those of clients, now."""
        return frozenset(self._connections)

    # ---- for its connections ----------------------------------------------------------------------------------------

    def admit(self, connection: _Connection) -> bool:
        """Count a new connection; False if there are too many, and no other caller has more than its share."""
        if len(self._connections) >= self.limits.connections_max:
            counts = Counter(one.caller.name for one in self._connections)
            ((name, most),) = counts.most_common(1)
            if most <= counts[connection.caller.name] + 1:
                return False
            idlest = min((one for one in self._connections if one.caller.name == name), key=lambda one: one.in_flight)
            idlest.hang_up(OVERLOADED, f"{name} has {most} connections, and another caller needs one (connections_max)")
            self.forget(idlest)
            idlest.abort()
        self._connections.add(connection)
        return True

    def await_log_in(self, connection: _Connection) -> None:
        """Give somebody without a certificate a moment to log in."""
        if len(self._unauthenticated) >= unauthenticated_max(UNAUTHENTICATED_MAX):
            oldest = next(iter(self._unauthenticated))
            self.forget(oldest)
            oldest.abort()
        self._unauthenticated[connection] = self.loop.call_later(LOG_IN_TIMEOUT_S, connection.abort)

    def forget(self, connection: _Connection) -> None:
        self._connections.discard(connection)
        if (timer := self._unauthenticated.pop(connection, None)) is not None:
            timer.cancel()
        self.slow_clients.forget(connection)

    def rest(self, connection: _Connection) -> None:
        """Let it send more when it is its turn again."""
        if not self._throttled:
            self.loop.call_soon(self._wake_some)
        self._throttled.append(connection)

    def _wake_some(self) -> None:
        for _ in range(min(BULK_PER_TURN, len(self._throttled))):
            self._throttled.popleft().wake()
        if self._throttled:
            self.loop.call_soon(self._wake_some)

    def note_hung_up(self, address: str, code: str, reason: str) -> None:
        """Log only the first of many: a client may reconnect as fast as it likes."""
        if self._hang_ups.should_log(self.loop.time()):
            log_line(logger, logging.WARNING, "client disconnected", address=address, code=code, reason=reason)
