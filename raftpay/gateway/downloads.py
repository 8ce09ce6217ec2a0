"""Streams reports, such as statements, as CSV or XML files. The routes in api/ produce the pieces."""

import contextlib
from collections.abc import AsyncGenerator
from typing import Final

from raftpay.client.periods import Finality
from raftpay.errors import ClientError, ConfigError, QueryError
from raftpay.gateway.connection import ReplyStream
from raftpay.gateway.problems import problem
from raftpay.gateway.routes import ApiCall

CSV: Final = "text/csv; charset=utf-8"


def mark_finality(call: ApiCall, finality: Finality) -> None:
    """Say in a header whether a report's figures can no longer change. CSV and XML have no field for that."""
    call.headers["Raftpay-Final"] = "true" if finality.is_final else "false"


async def download(call: ApiCall, media_type: str, pieces: AsyncGenerator[bytes]) -> ReplyStream:
    """Stream a file to the caller.

    An error before the first piece becomes an error reply. A later error aborts the connection, so that a partial file
    never looks complete.
    """
    async with contextlib.aclosing(pieces):
        try:
            first = await anext(pieces)
        except ConfigError as error:  # The file format cannot express something, such as the account's currency.
            # The error blames the `id` in the path, which names the account of a statement.
            raise problem("field", str(error), field="id") from error
        try:
            call.begin(media_type)
            await call.write(first)
            async for piece in pieces:
                await call.write(piece)
        except ClientError, ConfigError, ConnectionError, QueryError:
            call.abort()
    return call.stream
