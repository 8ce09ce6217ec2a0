"""One HTTP connection. It takes requests from request_reader.py, and writes their replies in order.

server.py creates an HttpConnection for each accepted socket. The *caller* is the HTTP client at the other end, and the
*head* of a request or reply is its first line and its headers.

A connection has one task, which serves its requests one after another. The requests that arrive on different
connections in one turn of the event loop go through each step together: they are received, then parsed and checked,
sent to the cluster in one message (client/connections/batchers.py), and their replies are built and then written.

Received bytes are parsed only when the task needs them. So a caller who sends faster than it is answered fills a short
queue of bytes, and then has to wait.

A caller who ends its side of the connection still gets its replies (RFC 9112, section 9.6). A caller who has
closed the connection looks the same until a write to it fails. From then on, none of its requests is begun.
"""

import asyncio
import contextlib
import socket
import struct
import time
from collections import deque
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Final, cast

from raftpay.gateway.limits import ConnectionsByToken
from raftpay.gateway.replies import HttpReply, reply_of
from raftpay.gateway.request_reader import PIECE_BYTES, ParsedRequest, RequestReader

# The socket is not read while more than this many pieces wait for the parser.
_PIECES_MAX: Final = 32
# A refused request's body is read for this long. Closing at once could keep its sender from receiving the refusal.
_LINGER_S: Final = 2.0


class HttpRequest(ParsedRequest, kw_only=True):
    connection: HttpConnection
    # The reply, if the handler has begun to stream it.
    stream: ReplyStream | None = None

    @property
    def remote(self) -> str:
        return self.connection.remote


class ReplyStream:
    """A reply whose body is written piece by piece. The constructor writes the head.

    `length` is the size of the body, or None if it is not known in advance.
    """

    def __init__(self, request: HttpRequest, status: int, headers: dict[str, str], length: int | None) -> None:
        self.status: Final = status
        self._connection = request.connection
        has_open_end = length is None and request.method != "HEAD"
        self._is_chunked = has_open_end and request.version == "1.1"
        if length is not None:
            headers = {**headers, "Content-Length": str(length)}
        elif self._is_chunked:
            headers = {**headers, "Transfer-Encoding": "chunked"}
        elif has_open_end:
            # Without chunks, only closing the connection tells the reader where the body ends.
            request.keep_alive = False
            self._connection.reset_on_close(is_on=True)
        # If the caller still holds its body back until it gets a "100 Continue", it may or may not send that body now.
        # So nobody can tell where its next request would begin.
        request.keep_alive &= not request.awaits_continue
        head = _encode_head(int(time.time()), request.version, request.keep_alive, status, *headers.items())
        self._connection.write(head + b"\r\n")

    async def write(self, piece: bytes) -> None:
        """Raises ConnectionError if the caller has gone."""
        if piece:
            self._connection.write(b"%x\r\n%b\r\n" % (len(piece), piece) if self._is_chunked else piece)
        await self._connection.drain()

    def end(self) -> None:
        if self._is_chunked:
            self._connection.write(b"0\r\n\r\n")


@lru_cache(maxsize=64)
def _encode_head(time_s: int, version: str, keep_alive: bool, status: int, *headers: tuple[str, str]) -> bytes:
    """Return a reply's status line and headers. Raises ValueError if a header has a control character.

    The time is a parameter so that a cached head is reused only within the second of its Date header.
    """
    lines = [f"HTTP/{version} {status} {HTTPStatus(status).phrase}"]
    # Only a departure from the version's default needs the header: HTTP/1.0 closes, and HTTP/1.1 keeps alive.
    if version == ("1.0" if keep_alive else "1.1"):
        lines.append("Connection: keep-alive" if keep_alive else "Connection: close")
    lines += ["Cache-Control: no-store", "X-Content-Type-Options: nosniff", *map(": ".join, headers)]
    if not all(map(str.isprintable, lines)):
        raise ValueError("a header of the reply has a line break or another control character")
    return "\r\n".join([*lines, f"Date: {formatdate(time_s, usegmt=True)}", ""]).encode()


def _encode_reply(reply: HttpReply, method: str, version: str, *, keep_alive: bool) -> bytes:
    head = _encode_head(int(time.time()), version, keep_alive, reply.status, *reply.headers.items())
    if method != "HEAD":
        return b"%bContent-Length: %d\r\n\r\n%b" % (head, len(reply.body), reply.body)
    return b"%bContent-Length: %d\r\n\r\n" % (head, len(reply.body)) if reply.body else head + b"\r\n"


class HttpConnection(asyncio.Protocol):
    """Passes each request to `answer`, which returns None if it has streamed the reply.

    The connection's task is in `tasks` until it ends, which may be after the caller has gone.
    """

    def __init__(
        self,
        answer: Callable[[HttpRequest], Awaitable[HttpReply | None]],
        by_token: ConnectionsByToken,
        tasks: dict[HttpConnection, asyncio.Task[None]],
        *,
        connections_max: int,
        idle_s_max: float,
    ) -> None:
        self._answer = answer
        self._by_token = by_token
        self._tasks = tasks
        self._connections_max = connections_max
        self._idle_s_max = idle_s_max
        self._loop = asyncio.get_running_loop()
        self._reader = RequestReader(partial(HttpRequest, connection=self))
        self._unparsed: deque[bytes] = deque()
        self._is_reading_paused = False
        self._is_writing_paused = False
        self._resets_on_close = False
        # True once the caller has ended its side, or the connection is lost.
        self.has_ended = False
        # Since when the connection has waited for a request's head, or None while it serves a request.
        self._idle_since_s: float | None = self._loop.time()
        # The task waits on this for bytes, for room to write, or for the loss of the connection.
        self._wakeup: asyncio.Future[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because uvloop's transports do not inherit from asyncio's.
        self.transport = cast(asyncio.Transport, transport)
        self.remote: str = (transport.get_extra_info("peername") or [""])[0]
        self.scheme = "https" if transport.get_extra_info("sslcontext") else "http"
        self._set_option(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._set_option(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # `_by_token` has all open connections. To make room, it closes the oldest one of the token that has the most.
        if len(self._by_token) >= self._connections_max:
            self._by_token.make_room()
        # The connection counts under the token "" until a request has shown its own.
        self._by_token.assign(self.transport)
        self._idle_timer = self._loop.call_later(self._idle_s_max, self._check_idle)
        self._tasks[self] = task = self._loop.create_task(self._serve())
        task.add_done_callback(self._close)

    def connection_lost(self, exc: Exception | None) -> None:
        self.has_ended = True
        self._by_token.forget(self.transport)
        self._idle_timer.cancel()
        self._wake()

    def eof_received(self) -> bool:
        self.has_ended = True
        self._wake()
        return True  # This keeps the transport open for the replies.

    def data_received(self, data: bytes) -> None:
        if len(data) <= PIECE_BYTES:
            self._unparsed.append(data)
        else:
            self._unparsed += (data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES))
        if len(self._unparsed) > _PIECES_MAX and not self._is_reading_paused:
            self._is_reading_paused = True
            self.transport.pause_reading()
        self._wake()

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._wake()

    @property
    def is_idle(self) -> bool:
        return self._idle_since_s is not None

    def write(self, data: bytes) -> None:
        """Write to the caller, unless it has gone."""
        if not self.transport.is_closing():
            self.transport.write(data)

    async def drain(self) -> None:
        """Wait until the caller has read most of what was written. Raises ConnectionError if it has gone."""
        while self._is_writing_paused and not self.transport.is_closing():
            await self._next_wakeup()
        if self.transport.is_closing():
            raise ConnectionResetError("the caller has gone")

    def reset_on_close(self, *, is_on: bool) -> None:
        """Choose whether closing the socket sends a TCP reset, even if this process is killed.

        A reply that ends only with its connection needs this, or else a body that was cut short would look complete.
        """
        self._resets_on_close = is_on
        self._set_option(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_on, 0))

    async def read_body(self, request: HttpRequest) -> bytes:
        """Return the next piece of a body, or b"" at its end. Raises ConnectionError if it is cut short or broken."""
        while not (piece := request.take_body()) and not request.is_complete:
            if self._reader.error is not None or (self.has_ended and not self._unparsed):
                raise ConnectionResetError("the body is incomplete")
            if self._unparsed:
                self._parse()
            else:
                await self._next_wakeup()
        return piece

    async def _serve(self) -> None:
        """Answer the connection's requests one after another, until it ends."""
        reader = self._reader
        while True:
            # Wait for a request. This is inline, because a call here would cost each request a coroutine.
            while not reader.requests:
                if reader.error is not None:
                    self.write(_encode_reply(reply_of(reader.error), "", "1.0", keep_alive=False))
                    await self._linger()
                    return
                if self._unparsed:
                    self._parse()
                elif self.has_ended:
                    return
                else:
                    await self._next_wakeup()
            if self.transport.is_closing():
                return
            self._idle_since_s = None
            request = reader.requests.popleft()
            reply = await self._answer(request)
            if reply is not None:
                if not request.is_complete and (request.awaits_continue or reader.error is not None):
                    # Nobody can tell where the next request would begin (RFC 9110, section 10.1.1).
                    request.keep_alive = False
                # Let the other requests of this turn build their replies first. Each write wakes its reader, which may
                # take over the core, so doing the writes together saves processor time on both sides.
                encoded = _encode_reply(reply, request.method, request.version, keep_alive=request.keep_alive)
                self._loop.call_soon(self.write, encoded)
            # Usually the next step is to wait for a request, and the reply is written meanwhile. In any other case, the
            # reply must be written first.
            is_ending = self.has_ended or not request.keep_alive
            must_finish = self._has_more(request) or is_ending or self._is_writing_paused
            if must_finish and not await self._try_finish(request):
                return
            self._idle_since_s = self._loop.time()

    def _has_more(self, request: HttpRequest) -> bool:
        """Return whether there is input to deal with after this request, or the rest of its own body."""
        return bool(self._reader.requests or self._unparsed or self._reader.error or not request.is_complete)

    async def _try_finish(self, request: HttpRequest) -> bool:
        """Wait until the reply is written, skip the rest of the body, and return whether another request may follow."""
        await asyncio.sleep(0)  # This lets the write run that `_serve` has scheduled.
        try:
            await self.drain()
            if self._resets_on_close:
                # Wait until the kernel has the last byte. The reply is then complete, and a normal close is right.
                self.transport.set_write_buffer_limits(0)
                await self.drain()
                self.reset_on_close(is_on=False)
            if not request.keep_alive:
                if self._has_more(request):
                    await self._linger()
            elif not request.is_complete:
                async with asyncio.timeout(_LINGER_S):
                    while await self.read_body(request):
                        continue
        except ConnectionError, TimeoutError:
            return False
        return request.keep_alive

    async def _linger(self) -> None:
        """End our side, and discard what the caller still sends."""
        if self.transport.is_closing():
            return
        with contextlib.suppress(OSError):  # That includes the timeout.
            self.transport.write_eof()
            async with asyncio.timeout(_LINGER_S):
                while not self.has_ended:
                    self._unparsed.clear()
                    self._resume_reading()
                    await self._next_wakeup()

    def _close(self, _task: asyncio.Task[None]) -> None:
        if self._resets_on_close:
            self.transport.abort()  # With TLS, `close` would announce a regular end.
        else:
            self.transport.close()
        self._reader.close()
        del self._tasks[self]

    def _parse(self) -> None:
        self._reader.feed(self._unparsed.popleft())
        if self._is_reading_paused and not self._unparsed:
            self._resume_reading()

    def _resume_reading(self) -> None:
        if self._is_reading_paused and not self.transport.is_closing():
            self._is_reading_paused = False
            self.transport.resume_reading()

    def _set_option(self, level: int, option: int, value: int | bytes) -> None:
        if not self.transport.is_closing() and (own_socket := self.transport.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError):  # The caller may have gone already.
                own_socket.setsockopt(level, option, value)

    def _next_wakeup(self) -> asyncio.Future[None]:
        self._wakeup = wakeup = self._loop.create_future()
        return wakeup

    def _wake(self) -> None:
        if (wakeup := self._wakeup) is not None and not wakeup.done():
            wakeup.set_result(None)

    def _check_idle(self) -> None:
        """Close the connection if it has waited too long for a request, or else set the timer again."""
        idle_s = 0.0 if self._idle_since_s is None else self._loop.time() - self._idle_since_s
        if idle_s >= self._idle_s_max:
            self.transport.close()
        else:
            self._idle_timer = self._loop.call_later(self._idle_s_max - idle_s, self._check_idle)
