"""The reply to a request that has succeeded."""

import time
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final

from aiohttp import HttpVersion11, web

from raftpay.gateway.routes import HEADERS

_SHORT_BYTES: Final = 4096


def reply_with(request: web.BaseRequest, body: bytes, status: int, headers: dict[str, str]) -> web.StreamResponse:
    """headers: besides those of every reply. They contain no text of a caller."""
    if len(body) <= _SHORT_BYTES and request.keep_alive and request.version == HttpVersion11:
        return _ShortReply(b"%b%d\r\n\r\n%b" % (_head(int(time.time()), status, *headers.items()), len(body), body))
    return web.Response(body=body, status=status, headers={**HEADERS, **headers})


@lru_cache(maxsize=64)
def _head(time_s: int, status: int, *headers: tuple[str, str]) -> bytes:
    """Up to the value of Content-Length."""
    fields = (*HEADERS.items(), *headers, ("Date", formatdate(time_s, usegmt=True)), ("Content-Length", ""))
    return "\r\n".join([f"HTTP/1.1 {status} {HTTPStatus(status).phrase}", *map(": ".join, fields)]).encode()


class _ShortReply(web.StreamResponse):
    """Ready-made, on a connection that stays open. web.Response would take a quarter of the time of a payment."""

    keep_alive = True

    def __init__(self, whole: bytes) -> None:
        super().__init__()
        self._whole = whole

    async def prepare(self, request: web.BaseRequest) -> None:
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the caller has gone")
        transport.write(self._whole)
        if transport.get_write_buffer_size():
            await request.writer.drain()

    async def write_eof(self, data: bytes = b"") -> None:
        """All has been written."""
