"""The drill's HTTP client: one request to a port on loopback, with nothing of raftpay's in between."""

from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Final

from raftpay.local.ports import LOOPBACK

NO_REPLY: Final = 0
_TIMEOUT_S: Final = 30.0


def fetch(
    port: int, path: str, headers: Mapping[str, str] | None = None, *, method: str = "GET", body: str | None = None
) -> tuple[int, str]:
    """The status and the body of the reply; NO_REPLY and the reason if none came."""
    try:
        with closing(HTTPConnection(LOOPBACK, port, timeout=_TIMEOUT_S)) as connection:
            connection.request(method, path, body, headers or {})
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
    except (OSError, HTTPException) as error:
        return NO_REPLY, repr(error)
