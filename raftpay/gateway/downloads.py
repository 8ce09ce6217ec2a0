"""Replies that are files of any length."""

import contextlib
from collections.abc import AsyncGenerator
from typing import Final

from aiohttp import web

from raftpay.app.finality import Finality
from raftpay.errors import ClientError, ConfigError, QueryError
from raftpay.gateway.problems import problem
from raftpay.gateway.routes import ApiCall

CSV: Final = "text/csv; charset=utf-8"


def mark_finality(call: ApiCall, finality: Finality) -> None:
    """Say in a header whether the file has final figures, because its format has no place for that."""
    call.headers["Raftpay-Final"] = "true" if finality.is_final else "false"


async def download(call: ApiCall, media_type: str, pieces: AsyncGenerator[bytes]) -> web.StreamResponse:
    """An error before the first piece is a problem. A later one cuts the connection, so that no file looks whole."""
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
