"""The TCP transport between Raft peers. It keeps connections open and moves whole messages, and knows no Raft rules.

Each node dials every other node. It sends on the connections that it dialled, and receives on those that it accepted.
Messages of one priority arrive in order, and nothing from an older connection is delivered after a newer one has opened
(PySyncObj defect S6). Heartbeats overtake entries, and entries overtake files, because little is buffered in the
kernel. It uses asyncio protocols rather than streams, so that a message is handled in the loop iteration in which its
bytes arrive.

A connection opens with the dialling node's *hello*, which says who it is and describes its data directory. The other
node accepts or refuses that in a `HelloReply`, and sends nothing else on this connection. `PeerTransport` accepts
connections, and has one `_Dialler` for each peer. A *configuration* is the list of the cluster's members in the log.
"""

import asyncio
import contextlib
import logging
import random
import re
import socket
import time
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, cast

from raftpay.core.raft import messages
from raftpay.core.raft.messages import FileChunk, Hello, HelloReply, Message
from raftpay.core.raft.options import RaftOptions
from raftpay.errors import ProtocolError, TlsError, WireError
from raftpay.support.addresses import split_address
from raftpay.support.backoff import backoff_s
from raftpay.support.futures import cancel_and_wait
from raftpay.support.shell import shell_quote
from raftpay.support.wire.frames import FrameDecoder, FramePriority, Outbox, encode_frames
from raftpay.support.wire.limits import LogThrottle
from raftpay.support.wire.names import is_name
from raftpay.support.wire.sockets import Listener, SendBuffer, dial, listen

logger = logging.getLogger("raftpay.raft")

HELLO_TIMEOUT_S: Final = 3.0
# When a peer connects to us, our own pending attempt to dial it is restarted, but only if it is this old. Otherwise two
# nodes could keep making each other restart their attempts.
STALE_DIAL_S: Final = 1.0
# A connection may buffer at most this many bytes before its hello is accepted.
HELLO_BYTES_MAX: Final = 4096
# At most this many connections may be waiting for a hello, so that a port scanner cannot use up the descriptors.
UNKNOWN_CONNECTIONS_MAX: Final = 64
# The last refusal is remembered for this many node names, so that a node which keeps dialling is logged only once.
REFUSED_MAX: Final = 100
# Two processes seem to share a peer's name if this many of its connections in a row are replaced by newer ones, each
# within _NEW_CONNECTION_S.
REPLACEMENTS_MAX: Final = 5
_NEW_CONNECTION_S: Final = 10.0
# The major and minor number of the oldest release that may be a peer.
_RELEASE_MIN: Final = (0, 14)
_RELEASE: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})\.")
# These two texts mark a refusal for an incompatible release. Other releases parse the second, so never reword it.
_TOO_OLD: Final = (
    "runs a release before 0.14.0, which cannot run beside this one. Stop all nodes, upgrade them, and start them"
)
_OTHER_VERSION: Final = re.compile(r"(\S+) speaks version (\d+) of the peer protocol, the caller (\d+)")


@dataclass(frozen=True, slots=True)
class PeerEvents:
    """The callbacks through which the transport talks to its owner. All are called on the event loop."""

    # Returns the hello to send when dialling the named peer.
    hello: Callable[[str], Hello]
    # Called when a peer has connected to this node and its hello was accepted.
    hello_received: Callable[[Hello], None]
    # Called with each message. It may raise WireError to have the connection closed.
    received: Callable[[str, Message], None]
    # Called when part of a long message or of a file has arrived.
    receiving: Callable[[str], None]
    # `connected` and `disconnected` are called when our outgoing connection to the peer opens and closes.
    connected: Callable[[str], None]
    disconnected: Callable[[str], None]
    # Called when the peer's connection to this node has closed.
    hung_up: Callable[[str], None]


def refusal(own: Hello, hello: Hello, known: Container[str]) -> str:
    """Return why a peer's hello is refused, or "" to accept it. `own` is our hello, and `known` the peers we dial.

    An unknown peer is accepted if its configuration is newer than ours, because it may have joined while this node was
    down. A removed node has an older configuration, and must not disrupt the cluster (Raft thesis 4.2.3).
    """
    if hello.version != own.version:
        return f"{own.sender} speaks version {own.version} of the peer protocol, the caller {hello.version}"
    if _is_too_old(hello.release):
        return f"{hello.sender} {_TOO_OLD}"
    if hello.cluster_id != own.cluster_id:
        return (
            f"{own.sender} belongs to cluster {own.cluster_id}, the caller to {hello.cluster_id}: "
            "give each cluster its own ports"
        )
    have_founding_ids = hello.founding_id != 0 and own.founding_id != 0
    if have_founding_ids and hello.founding_id != own.founding_id:
        return (
            f"{own.sender} and the caller have different founding ids for cluster {own.cluster_id}: one was restored "
            "from a backup, or bootstrapped separately, and their ledgers differ. Find out which nodes have the "
            "right one, and run `raftpay node rebuild` on the others, which keeps their old data aside"
        )
    if hello.receiver != own.sender:
        return f"this is {own.sender}'s address, the caller expected {hello.receiver}: compare the cluster files"
    if hello.sender == own.sender:
        return f"the caller claims to be {own.sender} itself: two nodes run under the same name"
    has_newer_configuration = hello.members_index > own.members_index
    if hello.sender not in known and not has_newer_configuration:
        return (
            f"{hello.sender} is not a member of the cluster as {own.sender} knows it: it was never added "
            f"(`raftpay member add {shell_quote(hello.sender)}`), or it has been removed"
        )
    return ""


def _is_too_old(release: str) -> bool:
    match = _RELEASE.match(release)
    return match is None or (int(match[1]), int(match[2])) < _RELEASE_MIN


def version_problem(reason: str) -> str:
    """Return advice for the operator if a connection was refused because the releases differ too much, else "".

    This has to read the text, because a `HelloReply` has nothing else, and may come from any release.
    """
    if reason.endswith(_TOO_OLD):
        return reason
    match = _OTHER_VERSION.fullmatch(reason)
    if match is None:
        return ""
    peer, theirs, ours = match.groups()
    age = "an older" if int(theirs) < int(ours) else "a newer"
    return (
        f"it cannot talk to {peer}, which runs {age} release (peer protocol {theirs}, this node has {ours}). Stop the "
        "nodes of the older release, upgrade them, and start them"
    )


class _Connection(asyncio.Protocol):
    """Frames and decodes the messages on one TCP connection to or from a peer.

    `on_message` gets each whole message, and `on_lost` is called when the connection has ended. `on_part` is called
    when a part of a long message or a chunk of a file has arrived, which shows that the peer is alive.
    """

    def __init__(
        self,
        frame_bytes_max: int,
        on_message: Callable[[_Connection, Message], None],
        on_lost: Callable[[_Connection], None],
        on_part: Callable[[_Connection], None] = lambda _: None,
        *,
        throttle: LogThrottle,
    ) -> None:
        self.decoder = FrameDecoder(frame_bytes_max)
        self._on_message = on_message
        self._on_lost = on_lost
        self._on_part = on_part
        # Throttles the log lines about connections that broke the protocol before their hello.
        self._log_throttle = throttle
        self._outbox = Outbox()
        # True while the kernel's send buffer is full.
        self._is_full = False
        self.transport: asyncio.Transport | None = None
        self._send_buffer: SendBuffer | None = None
        # The name of the peer, once its hello has been accepted.
        self.peer: str | None = None
        self.opened_s = time.monotonic()
        self.received_bytes = 0
        # True once the peer has sent more than its hello, which it does only if it has waited for our reply.
        self.was_used = False
        # How many of this peer's connections in a row were replaced soon after they opened, up to this one.
        self.replacements = 0
        # True once the connection is closed or replaced by a newer one. Its messages are then ignored.
        self.is_closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # This is a cast, not an isinstance check, because uvloop's transports do not inherit from asyncio's.
        self.transport = cast(asyncio.Transport, transport)
        self._send_buffer = SendBuffer(transport)
        if self.is_closed:
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        has_file_chunk = False
        try:
            if self.peer is None and len(data) > HELLO_BYTES_MAX:
                # Refuse the data without decoding it. It could be thousands of tiny frames, which would stall the node.
                raise ProtocolError(f"{len(data)} bytes came at once, expected a hello")
            for payload in self.decoder.feed(data):
                if self.is_closed:
                    return
                message = messages.decode(payload)
                self._on_message(self, message)
                # Report a file chunk to the engine as a sign of life, because the engine never sees the chunk itself.
                if isinstance(message, FileChunk):
                    has_file_chunk = True
            if (has_file_chunk or self.decoder.has_partial_payload) and not self.is_closed:
                self._on_part(self)
        except WireError as error:
            self._log_protocol_error(error)
            self.close()

    def _log_protocol_error(self, error: WireError) -> None:
        """Log a protocol error. Errors from unauthenticated connections are throttled, as there may be thousands."""
        now_s = asyncio.get_running_loop().time()
        if suppressed := self._log_throttle.take_suppressed_count(now_s):
            logger.warning("more unauthenticated connections closed count=%d", suppressed)
        if self.peer is not None or self._log_throttle.should_log(now_s):
            logger.warning("peer connection closed peer=%s error=%s", self.describe(), error)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        self._on_lost(self)

    def pause_writing(self) -> None:
        self._is_full = True
        assert self._send_buffer is not None
        self._send_buffer.adapt_to_link()

    def resume_writing(self) -> None:
        self._is_full = False
        self._write()

    def send(self, priority: FramePriority, frames: Sequence[bytes]) -> int:
        """Queue a message's frames by priority and write what the socket takes. Return the bytes still queued."""
        assert self.transport is not None
        # Write a single frame directly. The queue is always empty while the send buffer has room.
        if len(frames) == 1 and not self._is_full:
            self.transport.write(frames[0])
        else:
            self._outbox.put(priority, frames)
            self._write()
        return self._outbox.size_bytes

    def _write(self) -> None:
        assert self.transport is not None
        while not self._is_full and (frame := self._outbox.take()) is not None:
            self.transport.write(frame)

    def close(self) -> None:
        self.is_closed = True
        if self.transport is not None:
            self.transport.abort()

    def retransmits(self) -> int:
        assert self._send_buffer is not None
        return self._send_buffer.retransmits()

    def describe(self) -> str:
        return self.remote_address() if self.peer is None else self.peer

    def remote_address(self) -> str:
        address = None if self.transport is None else self.transport.get_extra_info("peername")
        if not address:
            return "unknown"
        host, port, *_ = address
        return f"{host}:{port}"


class _Dialler:
    """Maintains the outgoing connection to one peer, and redials with jittered exponential backoff when it ends."""

    def __init__(
        self, options: RaftOptions, peer: str, address: str, events: PeerEvents, cut_to: Container[str]
    ) -> None:
        self._options = options
        self._peer = peer
        self.address = address
        self._events = events
        self._cut_to = cut_to  # The peers that must not be dialled, because a partition is simulated.
        # The host that the peer is expected to call from: the IP address last dialled, or else the configured host.
        self.host, _ = split_address(address)
        # The connection on which messages are sent, once the peer has accepted our hello.
        self.connection: _Connection | None = None
        # The IP address from which the peer last called. DNS may not know it yet.
        self._caller_ip: str | None = None
        self._wake = asyncio.Event()
        # While a connection attempt waits for the peer's reply: its timeout, and the time at which it began.
        self._dial_timeout: asyncio.Timeout | None = None
        self._dialled_s = 0.0
        # The connection of the latest attempt, and the futures for the peer's reply on it and for its end.
        # The reply is None if the connection ends first.
        self._attempt: _Connection | None = None
        self._hello_reply: asyncio.Future[HelloReply | None] | None = None
        self._ended: asyncio.Future[None] | None = None
        # The peer's latest reason for refusing us, or a TLS or DNS error. It is "" again once the peer accepts us.
        self.refusal = ""
        self._log_throttle = LogThrottle()

    def wake(self, caller_ip: str | None) -> None:
        """Dial the peer now, because it has just connected to us. Restart a pending attempt that seems stuck."""
        self._caller_ip = caller_ip
        self._wake.set()
        now_s = asyncio.get_running_loop().time()
        is_stale = now_s - self._dialled_s > STALE_DIAL_S
        if self._dial_timeout is not None and is_stale and not self._dial_timeout.expired():
            self._dial_timeout.reschedule(now_s)

    async def run(self) -> None:
        """Dial the peer, wait until the connection ends, and dial again, until this task is cancelled."""
        retry_count = 0
        try:
            while True:
                self._wake.clear()
                if self._peer not in self._cut_to:
                    was_accepted = await self._serve_at_any_address()
                    if was_accepted:
                        retry_count = 0
                wait_s = backoff_s(
                    retry_count, self._options.reconnect_min_s, self._options.reconnect_max_s, random.uniform
                )
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._wake.wait()
                retry_count += 1
        finally:
            self._attempt = None  # Break a reference cycle: the connection's callbacks refer to this object.

    async def _serve_at_any_address(self) -> bool:
        """Connect to the peer, wait until the connection ends, and return whether the peer accepted our hello.

        If the peer's address is a host name and fails, try once the IP address from which the peer last called.
        """
        if await self._serve_one_connection(self.address):
            return True
        host, port = split_address(self.address)
        caller_ip = self._caller_ip
        self._caller_ip = None
        if caller_ip is None or not is_name(host) or self._peer in self._cut_to:
            return False
        is_ipv6 = ":" in caller_ip
        return await self._serve_one_connection(f"[{caller_ip}]:{port}" if is_ipv6 else f"{caller_ip}:{port}")

    async def _serve_one_connection(self, address: str) -> bool:
        """Dial the peer once, and wait until the connection ends. Return whether the peer accepted our hello."""
        loop = asyncio.get_running_loop()
        self._hello_reply = loop.create_future()
        self._ended = loop.create_future()
        connection = _Connection(HELLO_BYTES_MAX, self._on_message, self._on_lost, throttle=self._log_throttle)
        self._attempt = connection
        # Dial from the address that we listen on, because firewalls and operators know this node by it.
        own_host, _ = split_address(self._options.own_address)
        tls = None if self._options.tls is None else self._options.tls.call(self._peer)
        try:
            self._dialled_s = loop.time()
            # In a local variable, the timeout would form a reference cycle with a cancelled task's traceback.
            self._dial_timeout = asyncio.timeout(HELLO_TIMEOUT_S)
            async with self._dial_timeout:
                await dial(lambda: connection, address, from_host=own_host, tls=tls)
                connection.send(*_encode_for_sending(self._events.hello(self._peer)))
                if (reply := await self._hello_reply) is None:
                    return False
        except OSError as error:
            if isinstance(error, TlsError | socket.gaierror):
                self._note_refusal(str(error))
            connection.close()
            return False
        except asyncio.CancelledError:
            connection.close()
            raise
        finally:
            self._dial_timeout = None
        if reply.refusal:
            self._note_refusal(reply.refusal)
            connection.close()
            return False
        self.refusal = ""
        self.host = _remote_ip(connection) or self.host
        connection.peer = self._peer
        self.connection = connection
        self._events.connected(self._peer)
        try:
            await self._ended
        finally:
            self.connection = None
            connection.close()
        self._events.disconnected(self._peer)
        return True

    def _on_message(self, connection: _Connection, message: Message) -> None:
        assert self._hello_reply is not None
        if self._hello_reply.cancelled():
            return  # The dial has just timed out or been cancelled.
        if not isinstance(message, HelloReply) or self._hello_reply.done():
            raise ProtocolError(f"expected one hello reply, found {type(message).__name__}")
        self._hello_reply.set_result(message)

    def _on_lost(self, connection: _Connection) -> None:
        if connection is not self._attempt:
            return  # The end of a connection that we closed may be reported after the next attempt has begun.
        if self._hello_reply is not None and not self._hello_reply.done():
            self._hello_reply.set_result(None)
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)

    def _note_refusal(self, refusal: str) -> None:
        if refusal != self.refusal:
            self.refusal = refusal
            logger.error("peer refuses the connection peer=%s reason=%s", self._peer, refusal)


def _remote_ip(connection: _Connection) -> str | None:
    assert connection.transport is not None
    address = connection.transport.get_extra_info("peername")
    return address[0] if address else None


def _encode_for_sending(message: Message) -> tuple[FramePriority, list[bytes]]:
    priority = messages.priority_of(message)
    return priority, encode_frames(messages.encode(message), priority)


class PeerNetwork(Protocol):
    """Carries messages to and from peers: `PeerTransport`, or a simulated network. `sent_bytes` is a running total."""

    @property
    def sent_bytes(self) -> int: ...

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    def send(self, peer: str, message: Message) -> None: ...

    def set_peers(self, peers: Mapping[str, str]) -> None: ...

    def refusal(self) -> str:
        """Return a peer's reason for refusing this node, or "" if none does."""
        ...

    def retransmits(self) -> dict[str, int]: ...

    def received_bytes(self, peer: str) -> int: ...


class PeerTransport:
    """Manages all TCP connections between one node and its peers."""

    def __init__(self, options: RaftOptions, events: PeerEvents) -> None:
        self._options = options
        self._events = events
        self.sent_bytes = 0
        # A peer is disconnected if more than this is queued for it. A peer that keeps reading stays below the limit,
        # which allows for a full window of entries and two of the longest messages.
        self._unsent_bytes_max = options.window_bytes_max + 2 * options.frame_bytes_max
        self._server: Listener | None = None
        # The dialler of each peer, with the task that runs it. This is empty until `start`.
        self._diallers: dict[str, tuple[_Dialler, asyncio.Task[None]]] = {}
        # The address of each peer, as last given to `set_peers`.
        self._peers: dict[str, str] = {}
        # The addresses of peers that called us but are only in a newer configuration than ours. We dial them to reply.
        self._unlisted: dict[str, str] = {}
        # The peers that `set_peers` has dropped in this iteration of the event loop. To reconnect, a node drops all its
        # peers and names them again in the next iteration. A peer that calls in between is disconnected without a
        # reply, because a refusal would wrongly tell it that it is not a member.
        self._just_dropped: set[str] = set()
        # The tasks of dropped diallers that have not ended yet. `stop` waits for them.
        self._cancelled_tasks: set[asyncio.Task[None]] = set()
        # The newest incoming connection from each peer.
        self._incoming: dict[str, _Connection] = {}
        self._awaiting_hello: set[_Connection] = set()
        # The latest refusal of each caller.
        self._refused: dict[str, str] = {}
        self._log_throttle = LogThrottle()
        # The last encoded message is cached, because the same message often goes to several followers.
        self._cached_message: Message | None = None
        self._cached_frames: tuple[FramePriority, list[bytes]] = (FramePriority.URGENT, [])
        # For a simulated partition (`cut`): the peers that we do not dial, and the peers that we do not read from.
        self._cut_to: set[str] = set()
        self._cut_from: frozenset[str] = frozenset()

    async def start(self) -> None:
        """Listen on our own peer address and dial the peers. Raises ConfigError if the port is not available."""
        tls = self._options.tls
        context = None if tls is None else lambda: tls.accepting_peers
        # `key` names the address in an error message. The hosts that `is_expected` accepts get their TLS handshakes
        # before others.
        self._server = await listen(
            self._accept, self._options.own_address, key="peer", tls=context, is_expected=self._is_peer_host
        )
        self._update_diallers()

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Set the peers to dial, as a map from name to address. Connections to all other nodes are closed."""
        if dropped := self._diallers.keys() - peers.keys():
            self._just_dropped |= dropped
            asyncio.get_running_loop().call_soon(self._just_dropped.clear)
        self._peers = dict(peers)
        self._unlisted.clear()
        if self._server is not None:
            self._update_diallers()

    def refusal(self) -> str:
        """Return a peer's reason for refusing this node, or "" if none does. A version mismatch is reported first."""
        reasons = [dialler.refusal for dialler, _ in self._diallers.values() if dialler.refusal]
        too_old = [
            reason for peer, reason in self._refused.items() if peer in self._peers and reason.endswith(_TOO_OLD)
        ]
        for reason in [*too_old, *reasons]:
            if version_problem(reason):
                return reason
        return reasons[0] if reasons else ""

    def cut(self, *, to: frozenset[str], senders: frozenset[str]) -> None:
        """Simulate a partition: stop dialling the peers in `to`, and stop reading from `senders`.

        Open connections fall silent, as they do when packets are dropped. When a cut ends, they are closed, so that
        what was sent meanwhile is lost. Only the fault injector of a local cluster calls this, at both ends of a link.
        """
        newly_cut = senders - self._cut_from
        healed = self._cut_from - senders
        for peer, connection in list(self._incoming.items()):
            assert connection.transport is not None
            if peer in newly_cut and not connection.is_closed:
                connection.transport.pause_reading()
            elif peer in healed:
                connection.close()
        self._cut_from = senders
        self._cut_to.clear()
        self._cut_to.update(to)

    def outgoing(self) -> dict[str, _Connection]:
        """Return the open connection on which this node sends to each peer."""
        return {peer: dialler.connection for peer, (dialler, _) in self._diallers.items() if dialler.connection}

    def retransmits(self) -> dict[str, int]:
        """Return the number of TCP retransmissions on the open outgoing connection to each peer."""
        return {
            peer: connection.retransmits() for peer, connection in self.outgoing().items() if not connection.is_closed
        }

    def received_bytes(self, peer: str) -> int:
        """Return how much has arrived on the peer's present connection, including the parts of incomplete messages."""
        connection = self._incoming.get(peer)
        return 0 if connection is None else connection.received_bytes

    def _update_diallers(self) -> None:
        """Stop the diallers of peers that are gone or have moved, and start one for each peer that has none."""
        wanted = self._unlisted | self._peers
        for peer, (dialler, task) in list(self._diallers.items()):
            if wanted.get(peer) != dialler.address:
                del self._diallers[peer]
                if dialler.connection is not None:
                    self._events.disconnected(peer)
                task.cancel()
                self._cancelled_tasks.add(task)
                task.add_done_callback(self._cancelled_tasks.discard)
                if peer not in wanted and peer in self._incoming:
                    self._incoming[peer].close()
        for peer in sorted(wanted.keys() - self._diallers.keys()):
            dialler = _Dialler(self._options, peer, wanted[peer], self._events, self._cut_to)
            self._diallers[peer] = dialler, asyncio.create_task(dialler.run(), name=f"dial {peer}")

    async def stop(self) -> None:
        await cancel_and_wait(*(task for _, task in self._diallers.values()), *self._cancelled_tasks)
        if self._server is not None:
            self._server.close()
        for connection in [*self._incoming.values(), *self._awaiting_hello]:
            connection.close()

    def send(self, peer: str, message: Message) -> None:
        """Send to a peer if it is connected, else drop the message. A peer that does not read is disconnected."""
        if peer not in self._diallers:
            return
        dialler, _ = self._diallers[peer]
        connection = dialler.connection
        if connection is None or connection.is_closed or connection.transport is None:
            return
        if message is not self._cached_message:
            self._cached_frames = _encode_for_sending(message)
            self._cached_message = message
        priority, frames = self._cached_frames
        for frame in frames:
            self.sent_bytes += len(frame)
        limit = self._unsent_bytes_max
        unsent_bytes = connection.send(priority, frames)
        if unsent_bytes > limit:
            logger.warning("peer does not read, connection closed peer=%s unsent_bytes_max=%d", peer, limit)
            connection.close()

    def _is_peer_host(self, host: str) -> bool:
        return any(dialler.host == host for dialler, _ in self._diallers.values())

    def _accept(self) -> _Connection:
        """Make the object for a new incoming connection, which is closed unless an acceptable hello comes in time."""
        connection = _Connection(
            HELLO_BYTES_MAX, self._on_message, self._on_lost, self._on_part, throttle=self._log_throttle
        )
        if len(self._awaiting_hello) >= UNKNOWN_CONNECTIONS_MAX:
            self._awaiting_hello.pop().close()
        self._awaiting_hello.add(connection)
        asyncio.get_running_loop().call_later(HELLO_TIMEOUT_S, self._close_without_hello, connection)
        return connection

    def _close_without_hello(self, connection: _Connection) -> None:
        if connection in self._awaiting_hello:
            connection.close()

    def _on_message(self, connection: _Connection, message: Message) -> None:
        if connection.peer is not None:
            if isinstance(message, (Hello, HelloReply)):
                raise ProtocolError("a second hello on one connection")
            connection.was_used = True
            self._events.received(connection.peer, message)
            return
        if not isinstance(message, Hello):
            raise ProtocolError(f"expected a hello, found {type(message).__name__}")
        self._on_hello(connection, message)

    def _on_hello(self, connection: _Connection, hello: Hello) -> None:
        """Accept or refuse a new incoming connection. An accepted one replaces the peer's previous connection."""
        if hello.sender in self._cut_from or hello.sender in self._just_dropped:
            connection.close()
            return
        reason = (
            self._certificate_problem(connection, hello)
            or refusal(self._events.hello(hello.sender), hello, self._diallers)
            or self._address_problem(hello)
        )
        connection.send(*_encode_for_sending(HelloReply(refusal=reason)))
        if reason:
            self._note_refusal(connection, hello, reason)
            connection.is_closed = True
            assert connection.transport is not None
            connection.transport.close()  # Unlike `connection.close`, this still sends the buffered reply.
            return
        connection.peer = hello.sender
        self._refused.pop(hello.sender, None)
        connection.decoder.frame_bytes_max = self._options.frame_bytes_max
        self._awaiting_hello.discard(connection)
        older = self._incoming.get(hello.sender)
        self._incoming[hello.sender] = connection
        if older is not None:
            _note_replacement(older, connection)
            older.close()
        if hello.sender not in self._diallers:
            self._unlisted[hello.sender] = hello.address
            self._update_diallers()
        dialler, _ = self._diallers[hello.sender]
        dialler.wake(_remote_ip(connection))
        self._events.hello_received(hello)

    def _certificate_problem(self, connection: _Connection, hello: Hello) -> str:
        """Return why the caller's certificate does not match the name in its hello. "" means a match, or no TLS."""
        if self._options.tls is None:
            return ""
        assert connection.transport is not None
        return self._options.tls.name_mismatch(connection.transport.get_extra_info("peercert"), hello.sender)

    def _address_problem(self, hello: Hello) -> str:
        """Return why an unlisted caller cannot be dialled at the address in its hello, or "" if it can."""
        try:
            if hello.sender not in self._diallers:
                split_address(hello.address)
        except ValueError:
            return f"{hello.sender} gives the address {hello.address[:80]!r}, expected host:port: correct its `peer`"
        return ""

    def _on_part(self, connection: _Connection) -> None:
        if connection.peer is not None:
            self._events.receiving(connection.peer)

    def _note_refusal(self, connection: _Connection, hello: Hello, reason: str) -> None:
        """Log a refusal once for each caller and reason, because a removed node keeps dialling."""
        if self._refused.get(hello.sender) != reason:
            if len(self._refused) >= REFUSED_MAX:
                self._refused.clear()
            self._refused[hello.sender] = reason
            logger.error("caller refused address=%s reason=%s", connection.describe(), reason)

    def _on_lost(self, connection: _Connection) -> None:
        self._awaiting_hello.discard(connection)
        peer = connection.peer
        if peer is not None and self._incoming.get(peer) is connection:
            del self._incoming[peer]
            self._events.hung_up(peer)


def _note_replacement(older: _Connection, newer: _Connection) -> None:
    """Warn once if a peer's connections keep replacing each other. A single process closes one before it dials anew."""
    if newer.opened_s - older.opened_s >= _NEW_CONNECTION_S:
        return
    newer.replacements = older.replacements
    # Do not count a connection that carried only a hello. While this node is frozen, a single peer's abandoned
    # attempts pile up. This node then reads each of their hellos before it sees that the previous one was closed.
    if not older.was_used:
        return
    newer.replacements += 1
    if newer.replacements == REPLACEMENTS_MAX:
        logger.warning(
            "two processes seem to run under the same name, and take each other's connections. If one is a copy of the "
            "node's machine or disk, stop it peer=%s addresses=%s,%s",
            newer.peer,
            older.remote_address(),
            newer.remote_address(),
        )
