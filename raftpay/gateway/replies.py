"""Builds the gateway's HTTP replies: short replies, error replies, and streamed file downloads."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Iterable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final

import msgspec
from aiohttp import HttpVersion11, web

from raftpay.app.periods import Finality
from raftpay.errors import ClientError, ConfigError, QueryError
from raftpay.gateway.problems import PROBLEM_JSON, ProblemError, problem
from raftpay.gateway.routes import HEADERS, ApiCall

# A reply up to this size usually fits into the socket's buffer. A longer one is charged to its token until it is read.
SHORT_BYTES: Final = 16 * 1024


def reply_with(call: ApiCall, media_type: str, body: bytes) -> web.StreamResponse:
    """Return a reply with a short body. The call's headers are not escaped, so they must hold no text from a caller."""
    request = call.request
    if request.keep_alive and request.version == HttpVersion11 and request.method != "HEAD":
        head = _head(int(time.time()), call.status, media_type, *call.headers.items())
        return _ShortReply(b"%b%d\r\n\r\n%b" % (head, len(body), body), call.status)
    return web.Response(body=body, status=call.status, headers={**HEADERS, "Content-Type": media_type, **call.headers})


def reply_of(error: ProblemError) -> web.Response:
    found = error.problem
    headers = {"Content-Type": PROBLEM_JSON, **HEADERS}
    if found.retry == "same_id":
        headers["Retry-After"] = "1"
    if found.code == "token":
        headers["WWW-Authenticate"] = "Bearer"
    reply = web.Response(body=msgspec.json.encode(found), status=found.status, headers={**headers, **error.headers})
    if found.code in ("slow_request", "limit"):
        reply.force_close()
    return reply


def reply_to_other(method: str, methods: Iterable[str]) -> web.Response:
    """Answer a method for which the path has no route: 200 for OPTIONS, which health probes use, or else a 405."""
    allowed = ", ".join([*methods, "OPTIONS"])
    if method != "OPTIONS":
        raise problem("method", f"found {method}, expected {allowed}", headers={"Allow": allowed})
    return web.Response(headers={"Allow": allowed, **HEADERS})


@lru_cache(maxsize=64)
def _head(time_s: int, status: int, media_type: str, *headers: tuple[str, str]) -> bytes:
    """Return a reply's encoded status line and headers, ending in "Content-Length: " for the caller to complete."""
    date = formatdate(time_s, usegmt=True)
    fields = (*HEADERS.items(), ("Content-Type", media_type), *headers, ("Date", date), ("Content-Length", ""))
    return "\r\n".join([f"HTTP/1.1 {status} {HTTPStatus(status).phrase}", *map(": ".join, fields)]).encode()


class _ShortReply(web.StreamResponse):
    """A reply that is already encoded. Using web.Response would take a quarter of the time spent on each payment."""

    # These replace properties of the base class, whose state is not needed, and so is never built.
    keep_alive = prepared = True
    status = 0

    def __init__(self, whole: bytes, status: int) -> None:
        self._whole, self.status = whole, status

    def force_close(self) -> None:
        self.keep_alive = False
        self._whole = self._whole.replace(b"\r\n", b"\r\nConnection: close\r\n", 1)

    async def prepare(self, request: web.BaseRequest) -> None:
        # Let the other requests of this batch build their replies first. Each write wakes its reader, which may take
        # over the core, so doing the writes together saves processor time on both sides.
        await asyncio.sleep(0)
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the caller has gone")
        transport.write(self._whole)
        if transport.get_write_buffer_size():
            await request.writer.drain()

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing, because `prepare` has already written the whole reply."""


CSV: Final = "text/csv; charset=utf-8"


def mark_finality(call: ApiCall, finality: Finality) -> None:
    """Say in a header whether a report's figures can no longer change. CSV and XML have no field for that."""
    call.headers["Raftpay-Final"] = "true" if finality.is_final else "false"


async def download(call: ApiCall, media_type: str, pieces: AsyncGenerator[bytes]) -> web.StreamResponse:
    """Stream a file to the caller.

    An error before the first piece becomes an error reply. A later error aborts the connection, so that a partial file
    never looks complete.
    """
    async with contextlib.aclosing(pieces):
        try:
            first = await anext(pieces)
        except ConfigError as error:
            raise problem("field", str(error), field="id") from error
        try:
            await call.begin(media_type)
            await call.write(first)
            async for piece in pieces:
                await call.write(piece)
        except (ClientError, ConfigError, ConnectionError, QueryError):
            call.abort()
    return call.stream
