"""One HTTP connection. It reads requests with aiohttp's parser (llhttp), and writes their replies in order.

A connection has one task, and a request has none. So the requests that arrive in one turn of the event loop go through
each step together: they are received, then parsed and checked, sent to the cluster in one message (client/batchers.py),
and their replies are built and then written.

Received bytes are parsed only when the task needs them. So a caller who sends faster than it is answered fills a short
queue of bytes, and then has to wait.
"""

import asyncio
import contextlib
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, cast

from aiohttp import StreamReader
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpProcessingError, HttpRequestParser, HttpVersion, HttpVersion10, HttpVersion11
from aiohttp.http import RawRequestMessage as Message
from msgspec import Struct

from raftpay.gateway.limits import ConnectionsByToken
from raftpay.gateway.problems import problem
from raftpay.gateway.replies import HttpReply, reply_of

if TYPE_CHECKING:
    from multidict import CIMultiDictProxy
    from yarl import URL

# The longest URL or header, and the most headers.
_LINE_BYTES_MAX: Final = 8190
_HEADERS_MAX: Final = 128
# The parser gets this many bytes at a time, which limits the number of pipelined requests that it builds in advance.
_PIECE_BYTES: Final = 8 * 1024
# The socket is not read while more than this many pieces wait for the parser.
_PIECES_MAX: Final = 32
# A refused request's body is read for this long. Closing at once could keep its sender from receiving the refusal.
_LINGER_S: Final = 2.0


class HttpRequest(Struct):
    """A request whose head has arrived."""

    method: str
    # The target of the request line, with its query, and not decoded.
    raw_path: str
    url: "URL"
    version: HttpVersion
    headers: "CIMultiDictProxy[str]"
    # Whether the connection can carry another request after this one.
    keep_alive: bool
    # The part of the body that is parsed. `HttpConnection.read_body` adds to it.
    content: StreamReader
    connection: "HttpConnection"
    # The reply, if the handler has begun to stream it.
    stream: "ReplyStream | None" = None

    @property
    def remote(self) -> str:
        return self.connection.remote


class ReplyStream:
    """A reply that is written piece by piece, and whose head is written at once."""

    def __init__(self, request: HttpRequest, status: int, headers: dict[str, str], length: int | None) -> None:
        self.status: Final = status
        self._connection = request.connection
        has_open_end = length is None and request.method != "HEAD"
        self._is_chunked = has_open_end and request.version >= HttpVersion11
        if length is not None:
            headers = {**headers, "Content-Length": str(length)}
        elif self._is_chunked:
            headers = {**headers, "Transfer-Encoding": "chunked"}
        elif has_open_end:
            # Without chunks, only closing the connection tells the reader where the body ends.
            request.keep_alive = False
        head = _head(int(time.time()), request.version, request.keep_alive, status, *headers.items())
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
def _head(time_s: int, version: HttpVersion, keep_alive: bool, status: int, *headers: tuple[str, str]) -> bytes:
    """Return a reply's status line and headers. They are not escaped, so they must hold no text from a caller."""
    lines = [f"HTTP/{version.major}.{version.minor} {status} {HTTPStatus(status).phrase}"]
    if version == (HttpVersion10 if keep_alive else HttpVersion11):
        lines.append("Connection: keep-alive" if keep_alive else "Connection: close")
    lines += ["Cache-Control: no-store", "X-Content-Type-Options: nosniff", *map(": ".join, headers)]
    return "\r\n".join([*lines, f"Date: {formatdate(time_s, usegmt=True)}", ""]).encode()


def _encoded(reply: HttpReply, method: str, version: HttpVersion, *, keep_alive: bool) -> bytes:
    head = _head(int(time.time()), version, keep_alive, reply.status, *reply.headers.items())
    if method != "HEAD":
        return b"%bContent-Length: %d\r\n\r\n%b" % (head, len(reply.body), reply.body)
    return b"%bContent-Length: %d\r\n\r\n" % (head, len(reply.body)) if reply.body else head + b"\r\n"


class _NoFlowControl:
    """The protocol that the parser's bodies expect. None of them asks for a pause, because each is read as it grows."""

    def resume_reading(self, resume_parser: bool = True) -> None:
        """Do nothing, because nothing was paused."""


class HttpConnection(asyncio.Protocol):
    """Passes each request to `answer`, which returns None if it has streamed the reply.

    The connection's task is in `tasks` until it ends, which may be after the caller has gone.
    """

    def __init__(
        self,
        answer: Callable[[HttpRequest], Awaitable[HttpReply | None]],
        by_token: ConnectionsByToken,
        tasks: dict["HttpConnection", asyncio.Task[None]],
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
        self._parser = HttpRequestParser(
            cast(BaseProtocol, _NoFlowControl()),
            self._loop,
            _PIECES_MAX * _PIECE_BYTES,
            max_line_size=_LINE_BYTES_MAX,
            max_field_size=_LINE_BYTES_MAX,
            max_headers=_HEADERS_MAX,
            payload_exception=ConnectionError,
            auto_decompress=False,
        )
        self._unparsed: deque[bytes] = deque()
        # The requests that are parsed and not yet begun, each with its body.
        self._parsed: deque[tuple[Message, StreamReader]] = deque()
        # True once the caller has sent something that is not HTTP.
        self._is_malformed = False
        self._is_reading_paused = False
        self._is_writing_paused = False
        self.is_lost = False
        # Since when the connection has waited for a request's head, or None while it serves a request.
        self._idle_since_s: float | None = self._loop.time()
        # The task waits on this for bytes, for room to write, or for the loss of the connection.
        self._change: asyncio.Future[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because uvloop's transports do not inherit from asyncio's.
        self.transport = cast(asyncio.Transport, transport)
        self.remote: str = (transport.get_extra_info("peername") or [""])[0]
        self.scheme = "https" if transport.get_extra_info("sslcontext") else "http"
        if (own_socket := transport.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError):  # The caller may have gone already.
                own_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                own_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if len(self._by_token) >= self._connections_max:
            self._by_token.make_room()
        self._by_token.assign(self.transport)
        self._idle_timer = self._loop.call_later(self._idle_s_max, self._check_idle)
        self._tasks[self] = task = self._loop.create_task(self._serve())
        task.add_done_callback(self._end)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        self._by_token.forget(self.transport)
        self._idle_timer.cancel()
        self._wake()

    def data_received(self, data: bytes) -> None:
        if len(data) <= _PIECE_BYTES:
            self._unparsed.append(data)
        else:
            self._unparsed += (data[start : start + _PIECE_BYTES] for start in range(0, len(data), _PIECE_BYTES))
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
        while self._is_writing_paused and not self.is_lost:
            await self._next_change()
        if self.transport.is_closing():
            raise ConnectionResetError("the caller has gone")

    async def read_body(self, content: StreamReader) -> bytes:
        """Return the next piece of a body, or b"" at its end. Raises ConnectionError if it is cut short or broken."""
        while not (piece := content.read_nowait()) and not content.is_eof():
            if self.is_lost or self._is_malformed:
                raise ConnectionResetError("the body is incomplete")
            if self._unparsed:
                self._parse()
            else:
                await self._next_change()
        return piece

    async def _serve(self) -> None:
        parsed, unparsed, loop = self._parsed, self._unparsed, self._loop
        while True:
            while not parsed:
                if self._is_malformed:
                    self._refuse_malformed()
                    return
                if unparsed:
                    self._parse()
                elif self.is_lost:
                    return
                else:
                    await self._next_change()
            self._idle_since_s = None
            head, content = parsed.popleft()
            request = HttpRequest(
                head.method, head.path, head.url, head.version, head.headers, not head.should_close, content, self
            )
            if (reply := await self._answer(request)) is not None:
                # Let the other requests of this turn build their replies first. Each write wakes its reader, which may
                # take over the core, so doing the writes together saves processor time on both sides.
                loop.call_soon(self.write, _encoded(reply, head.method, head.version, keep_alive=request.keep_alive))
            # Usually the next step is to wait for a request, and the reply is written meanwhile.
            has_more = parsed or unparsed or self._is_malformed or not content.is_eof()
            if (has_more or self._is_writing_paused or not request.keep_alive) and not await self._try_finish(request):
                return
            self._idle_since_s = loop.time()

    async def _try_finish(self, request: HttpRequest) -> bool:
        """Wait until the reply is written, skip the rest of the body, and return whether another request may follow."""
        await asyncio.sleep(0)
        try:
            await self.drain()
            if not request.content.is_eof():
                async with asyncio.timeout(_LINGER_S):
                    while await self.read_body(request.content):
                        continue
        except (ConnectionError, TimeoutError):
            return False
        return request.keep_alive

    def _end(self, _task: asyncio.Task[None]) -> None:
        self.transport.close()
        del self._tasks[self]

    def _parse(self) -> None:
        try:
            requests, is_upgrade, rest = self._parser.feed_data(self._unparsed.popleft())
        except HttpProcessingError:
            self._is_malformed = True
            return
        self._parsed.extend(requests)
        if is_upgrade:
            # No other protocol is offered, so what follows is HTTP again.
            self._parser.set_upgraded(False)
            self._unparsed.appendleft(rest)
        if self._is_reading_paused and not self._unparsed and not self.transport.is_closing():
            self._is_reading_paused = False
            self.transport.resume_reading()

    def _refuse_malformed(self) -> None:
        error = problem("malformed", "expected valid HTTP/1.1, with at most 8,190 bytes in the URL and in each header")
        # Do not claim that the payment never happened: a proxy may have broken only this attempt, after a good one.
        error.problem.happened = "not_this_time"
        self.write(_encoded(reply_of(error), "", HttpVersion10, keep_alive=False))

    def _next_change(self) -> asyncio.Future[None]:
        self._change = change = self._loop.create_future()
        return change

    def _wake(self) -> None:
        if (change := self._change) is not None and not change.done():
            change.set_result(None)

    def _check_idle(self) -> None:
        idle_s = 0.0 if self._idle_since_s is None else self._loop.time() - self._idle_since_s
        if idle_s >= self._idle_s_max:
            self.transport.close()
        else:
            self._idle_timer = self._loop.call_later(self._idle_s_max - idle_s, self._check_idle)
