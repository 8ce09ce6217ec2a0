"""The client's connection to one node. Retries are decided elsewhere (retries.py).

Responses are matched to requests by message id, so they may arrive in any order. A stopped process keeps its sockets
open for ever, so a connection counts as lost if nothing arrives for `silence_s_max` while a response is due. After a
shorter silence, leader_probe.py already asks another node whether there is a new leader. Halfway, the
client repeats its handshake: a node that answers it is only slow, as with a slow synchronous backup.

Each connection begins with a greeting, a handshake in which the node says which ledger it serves (ledger_choice.py).
"""

import asyncio
import logging
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from raftpay.client.log import log
from raftpay.errors import ProtocolError
from raftpay.futures import resolve
from raftpay.protocol import Greeting, Operation, Operations, Reply, Request, RequestType, Token, Welcome
from raftpay.wire.lent_socket import LentSocket
from raftpay.wire.rpc import (
    MESSAGE_ID_MAX,
    SLOW_LINK_BYTES_S,
    Params,
    RpcDecoder,
    RpcRequest,
    RpcResponse,
    decode_value,
    encode_request,
)

# The size limit of a response. It fits the longest linked chain, even if every event has the largest metadata.
ANSWER_BYTES_MAX: Final = 128 * 1024 * 1024
UNANSWERED_MAX: Final = 1024
_TICK_S: Final = 0.001
# An election is usually over before a leader has been silent for _ELECTION_S. Until then, look this often for its end.
_ELECTION_S: Final = 1.2
_ELECTION_LOOK_S: Final = 0.1
# A node that has answered nothing but handshakes for this many times `silence_s_max` is sent no more of them.
_PINGED_SILENCES_MAX: Final = 4
_GREET: Final = Operations.greet.name

# The result of a sent request is its response, or the loss of the connection. OnReply gets it exactly once.
ReplyOrError = RpcResponse | ConnectionError
OnReply = Callable[[ReplyOrError], None]
# Is told of a request that is sent, with its method and its callback. Returns the callback to use instead.
Track = Callable[["Connection", str, OnReply], OnReply]


class TokenRefusedError(ConnectionError):
    """A node has refused the client's token as invalid or missing. Trying another node would not help."""


class DialTimeoutError(ConnectionError):
    """An address has neither answered nor refused for the CONNECT_TIMEOUT_S of pool.py."""


class NodeFullError(ConnectionError):
    """A node has closed a new connection, because it has too many."""


@dataclass(frozen=True, slots=True)
class SilenceTimeouts:
    """Says how long a node may be silent while a response is due, and whom to notify about the silence."""

    # After this much silence the connection counts as lost.
    silence_s_max: float
    # `on_silence` is called with the connection after this long without data, and then as `next_look_s` says.
    suspicion_s: float
    on_silence: Callable[["Connection"], None]
    # `ping` is called halfway through `silence_s_max`, and sends a handshake.
    ping: Callable[["Connection"], None]

    def next_look_s(self, silent_s: float) -> float:
        """Return how soon to look again at a node that has been silent for this long."""
        if silent_s < self.suspicion_s:
            next_s = self.suspicion_s - silent_s
        else:
            next_s = _ELECTION_LOOK_S if silent_s < _ELECTION_S else self.suspicion_s
        # A rounding error can leave a remainder so small that the loop's clock would never pass it.
        return max(_TICK_S, min(next_s, self.silence_s_max - silent_s))


class Connection(asyncio.Protocol):
    """One TCP connection to a node. ConnectionPool creates it, and it may be used only from its event loop."""

    def __init__(self, address: str, timeouts: SilenceTimeouts, track: Track) -> None:
        self.address: Final = address
        self._loop = asyncio.get_running_loop()
        self.loop_time: Final = self._loop.time
        self._timeouts = timeouts
        self._track = track
        self._decoder = RpcDecoder(ANSWER_BYTES_MAX)
        # `connection_made` sets the transport before any other method is called.
        self._transport: asyncio.Transport
        self._last_id = 0
        self._coalesced: list[bytes] = []
        # The callbacks of unanswered requests, by message id. Even if its caller gave up, a request stays here until
        # its response arrives or the connection closes.
        self._unanswered: dict[int, OnReply] = {}
        # A timer for each long poll, by message id. The node's silence does not count until the poll's wait is over.
        self._held: dict[int, asyncio.TimerHandle] = {}
        # The loop time at which the node's current silence began: when it last sent bytes, or a response became due.
        self._heard_at = 0.0
        # The same without the replies to handshakes, and the message id of the latest handshake.
        self.served_at = 0.0
        self._greeting_id = 0
        # The largest request since no response was due.
        self._request_bytes = 0
        self._watchdog: asyncio.TimerHandle | None = None
        # Why the connection is closing: our own reason, or the error that the node sent with message id 0.
        self._close_reason = ""
        self.is_open = False
        # True while a blocking caller may be using the socket (loan.py).
        self.is_lent = False
        # The node's latest handshake reply, which says which ledger it serves.
        self.epoch = Welcome(is_open=False)
        # The id in the node's cluster file, once `identify` has learned it.
        self.cluster_id: str | None = None
        self.closed: Final[asyncio.Future[None]] = self._loop.create_future()

    def request(
        self,
        method: str,
        params: Params,
        on_reply: OnReply,
        wait_s: float = 0.0,
        *,
        coalesces: bool = False,
        is_internal: bool = False,
    ) -> int:
        """Send a request and return its message id. `on_reply` is later called with the response or the error.

        `wait_s` is how long the node may delay the response to a long poll. With `coalesces`, the requests of one loop
        iteration are written to the socket together. `is_internal` says that the program never sees the response.
        Raises ConnectionError if nothing was sent.
        """
        if not self.is_open:
            raise ConnectionError("the connection is closed")
        if self.is_lent:
            raise ConnectionError("a blocking call is using the connection")
        if len(self._unanswered) >= UNANSWERED_MAX:
            raise ConnectionError(f"{UNANSWERED_MAX} requests are unanswered on this connection")
        data = encode_request(self.next_message_id(), method, params)
        if method == _GREET:
            self._greeting_id = self._last_id
        elif not is_internal:
            on_reply = self._track(self, method, on_reply)
        if wait_s:
            self._held[self._last_id] = self._loop.call_later(wait_s, self._fall_due, self._last_id)
        else:
            self._expect()
        self._unanswered[self._last_id] = on_reply
        self._request_bytes = max(self._request_bytes, len(data))
        if not coalesces:
            self._transport.write(data)
        else:
            if not self._coalesced:
                self._loop.call_soon(self._write_coalesced)
            self._coalesced.append(data)
        return self._last_id

    def next_message_id(self) -> int:
        self._last_id = self._last_id % MESSAGE_ID_MAX + 1
        return self._last_id

    @property
    def is_idle(self) -> bool:
        return not self._unanswered and not self._decoder.part_bytes and not self._transport.is_closing()

    def lend(self) -> LentSocket:
        """Stop using the socket of this idle connection, and return it. Raises OSError."""
        socket = LentSocket(self._transport)
        self.is_lent = True
        return socket

    def adopt(self, message_id: int, on_reply: OnReply, *, silent_s: float) -> None:
        """Await the response to a request that a borrower sent `silent_s` ago."""
        if not self.is_open:
            on_reply(ConnectionError(self._close_reason))
            return
        self._unanswered[message_id] = on_reply
        self._heard_at = self.served_at = self._loop.time() - silent_s
        if self._watchdog is not None:
            self._watchdog.cancel()
        self._watch_after(max(0.0, self._timeouts.suspicion_s - silent_s))

    @property
    def coalesced_count(self) -> int:
        """The number of requests that wait to be written together."""
        return len(self._coalesced)

    def _write_coalesced(self) -> None:
        coalesced = self._coalesced
        self._coalesced = []
        if not self._transport.is_closing():
            self._transport.write(b"".join(coalesced))

    def _expect(self) -> None:
        """Start timing the node's silence, unless a response is already due on this connection."""
        if len(self._unanswered) == len(self._held):
            self._heard_at = self.served_at = self._loop.time()
            self._request_bytes = 0
            if self._watchdog is None:
                self._watch_after(self._timeouts.suspicion_s)

    def _fall_due(self, number: int) -> None:
        self._expect()
        del self._held[number]

    def ask(
        self, method: str, params: Params, wait_s: float = 0.0, *, coalesces: bool = False, is_internal: bool = False
    ) -> asyncio.Future[ReplyOrError]:
        """Send a request like `request`, but return a future for its result instead of taking a callback."""
        future: asyncio.Future[ReplyOrError] = self._loop.create_future()
        self.request(method, params, partial(resolve, future), wait_s, coalesces=coalesces, is_internal=is_internal)
        return future

    async def fetch(
        self, operation: Operation[RequestType, Reply], request: RequestType, *, is_internal: bool = False
    ) -> Reply:
        """Send a request once, and return its reply. Raises TokenRefusedError, ConnectionError or ProtocolError."""
        reply = await self.ask(operation.name, request, is_internal=is_internal)
        if isinstance(reply, ConnectionError):
            raise copy(reply)  # The original would form a reference cycle with this frame.
        if reply.error is not None:
            raise (TokenRefusedError if reply.error.code == "forbidden" else ConnectionError)(reply.error.message)
        return decode_value(operation.reply_decoder, reply.result)

    def tell(self, operation: Operation[RequestType, Any], request: RequestType) -> None:
        """Send a request and ignore its reply. If it cannot be sent, close the connection, so nothing overtakes it."""
        try:
            self.request(operation.name, request, lambda _: None)
        except ConnectionError as error:
            self.abort(str(error))

    async def log_in(self, token: str) -> None:
        """Authenticate this connection with a token. Raises TokenRefusedError, ConnectionError or ProtocolError."""
        await self._begin(Operations.log_in, Token(str(token)))

    async def greet(self, greeting: Greeting) -> Welcome:
        """Tell the node which ledger the client knows, and return which ledger the node serves."""
        self.epoch = await self._begin(Operations.greet, greeting)
        return self.epoch

    async def identify(self) -> str:
        """Return the node's cluster id. Call this after `greet`."""
        if self.cluster_id is None:
            self.cluster_id = self.epoch.cluster_id or (await self._begin(Operations.status, Request())).cluster_id
        return self.cluster_id

    async def _begin(self, operation: Operation[RequestType, Reply], request: RequestType) -> Reply:
        """Send a login or handshake request, and return its reply. Any failure closes the connection."""
        try:
            return await self.fetch(operation, request, is_internal=True)
        except (asyncio.CancelledError, ConnectionError, ProtocolError) as error:
            self.abort()
            if self.was_turned_away and isinstance(error, ConnectionError):
                raise NodeFullError(self._close_reason) from None
            raise

    @property
    def peer(self) -> object:
        """The node's IP address and port, which identify it whatever host name was used to reach it."""
        return self._transport.get_extra_info("peername")

    @property
    def was_turned_away(self) -> bool:
        """Whether the node has closed this connection for lack of room."""
        return self._close_reason.startswith("overloaded: ")

    def abort(self, why: str = "") -> None:
        """Close the connection immediately. Its unanswered requests fail with ConnectionError."""
        self.is_open = False
        self._close_reason = self._close_reason or why
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because uvloop's transports do not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self.is_open = True

    def data_received(self, data: bytes) -> None:
        self._heard_at = self._loop.time()
        try:
            for message in self._decoder.feed(data):
                self._take(message)
        except ProtocolError as error:
            self.abort(f"its answer broke the protocol: {error}")

    def connection_lost(self, error: Exception | None) -> None:
        # The client gives no reason if it closes a connection that it no longer needs.
        is_loss = self.is_open or bool(self._close_reason)
        self.is_open = False
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._watchdog = None
        while self._held:
            self._held.popitem()[1].cancel()
        why = self._close_reason or (str(error) if error else "the node closed the connection")
        if is_loss:
            log(
                logging.INFO,
                "connection lost address=%s unanswered=%d reason=%s",
                self.address,
                len(self._unanswered),
                why,
            )
        unanswered = self._unanswered
        self._unanswered = {}
        for on_reply in unanswered.values():
            on_reply(ConnectionError(why))
        resolve(self.closed, None)

    def _take(self, message: RpcRequest | RpcResponse) -> None:
        if isinstance(message, RpcRequest):
            raise ProtocolError("a node sent a request")
        on_reply = self._unanswered.pop(message.message_id, None)
        if on_reply is None:
            if message.message_id == 0 and message.error is not None:
                self._close_reason = f"{message.error.code}: {message.error.message}"
                # The node is about to close the connection. A write that is sent now would be in doubt for no reason.
                self.abort()
                return
            raise ProtocolError(f"a node answered request {message.message_id}, which is not open")
        if message.message_id in self._held:
            self._held.pop(message.message_id).cancel()
        if message.message_id != self._greeting_id:
            self.served_at = self._heard_at
        on_reply(message)

    def _watch_after(self, delay_s: float) -> None:
        self._watchdog = self._loop.call_later(delay_s, self._watch, self._loop.time() + delay_s)

    def _watch(self, due_s: float) -> None:
        """Check whether the node has been silent for too long, and schedule the next check."""
        self._watchdog = None
        if len(self._unanswered) == len(self._held):
            return
        timeouts = self._timeouts
        now_s = self._loop.time()
        # If this check is late, the process was held up, and a response may be waiting unread. That is no silence.
        self._heard_at = min(now_s, self._heard_at + max(0.0, now_s - due_s))
        silent_s = now_s - self._heard_at
        if silent_s >= timeouts.silence_s_max:
            self.abort(f"no byte came for {timeouts.silence_s_max:g} s")
            return
        if self._is_ping_due(silent_s):
            timeouts.ping(self)
        if silent_s >= timeouts.suspicion_s:
            log(logging.DEBUG, "waiting for a node address=%s silent_s=%.1f", self.address, silent_s)
            timeouts.on_silence(self)
        self._watch_after(timeouts.next_look_s(silent_s))

    def _is_ping_due(self, silent_s: float) -> bool:
        limit_s = self._timeouts.silence_s_max
        carrying_s = self._request_bytes / SLOW_LINK_BYTES_S
        is_hopeless = self._loop.time() - self.served_at > _PINGED_SILENCES_MAX * limit_s + carrying_s
        return silent_s >= limit_s / 2 and self._greeting_id not in self._unanswered and not is_hopeless
