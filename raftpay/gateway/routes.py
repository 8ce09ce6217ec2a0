"""What a route is. A handler's signature is its one declaration: decoding and the OpenAPI document follow from it.

    @route("PUT", "/v1/accounts/{id}")
    async def put_account(call: Call, body: NewAccount) -> AccountView:

`query` and `body` are structs, `key` asks for an Idempotency-Key, and the docstring describes the operation.

Finds a request's route by its path, in the forms in which callers and proxies send it.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, get_type_hints
from urllib.parse import unquote

import msgspec
from aiohttp import web

from raftpay.client.record_client import RecordClient
from raftpay.errors import ConfigError
from raftpay.gateway.doctor_cache import DoctorCache
from raftpay.gateway.feeds import Feeds
from raftpay.gateway.limits import Limits
from raftpay.gateway.problems import problem
from raftpay.wire.fair_share import FairShare

JSON: Final = "application/json"
XML: Final = "application/xml"
LINEAGE: Final = "Raftpay-Lineage"
IDEMPOTENCY_KEY: Final = "Idempotency-Key"
REPLAYED: Final = "Idempotent-Replayed"
# Of every reply.
HEADERS: Final = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
_WRITE_S_MAX: Final = 60.0

Handler = Callable[..., Awaitable[object]]


class HeadAnswered(Exception):
    """Ends the handler of a HEAD request, once its reply has begun."""


class ApiCall(msgspec.Struct):
    """One request that has passed the door.

    id: from the path. client: for a GET one that reads, otherwise one whose writes the nodes refuse after a loss.
    unread: the bytes of replies that their readers have not taken yet, by token.
    status, headers: of the reply, if the handler returns a struct or bytes.
    """

    request: web.BaseRequest
    id: str
    client: RecordClient
    feeds: Feeds
    doctor_cache: DoctorCache
    limits: Limits
    unread: FairShare
    token: str
    # The lineage that this gateway last knew to be admitted.
    admitted_lineage: int
    status: int = 200
    headers: dict[str, str] = {}
    _stream: web.StreamResponse | None = None

    @property
    def stream(self) -> web.StreamResponse:
        """The reply that was begun."""
        assert self._stream is not None
        return self._stream

    async def begin(self, media_type: str, length: int | None = None) -> None:
        """Starts a reply that is long, or is sent in pieces. Raises HeadAnswered or ConnectionError."""
        # Otherwise nginx holds the pieces back.
        framing = {"X-Accel-Buffering": "no"} if length is None else {"Content-Length": str(length)}
        headers = {"Content-Type": media_type, **framing, **HEADERS, **self.headers}
        self._stream = web.StreamResponse(status=self.status, headers=headers)
        await self.stream.prepare(self.request)
        if self.request.method == "HEAD":
            raise HeadAnswered

    @property
    def has_room(self) -> bool:
        """False if this token has left its share of replies unread."""
        return self.unread.has_room(self.token, 0, self.limits.held_bytes_max)

    async def write(self, piece: bytes) -> None:
        """Raises ConnectionError if the reader has gone, or has stopped reading."""
        patience_s = _WRITE_S_MAX if self.has_room else 0
        self.unread.add(self.token, len(piece))
        try:
            async with asyncio.timeout(patience_s):
                await self.stream.write(piece)
        except TimeoutError:
            self.abort()
            raise ConnectionError("the reader takes nothing") from None
        finally:
            self.unread.add(self.token, -len(piece))

    def abort(self) -> None:
        """Ends a reply so that its reader cannot take it for complete."""
        if self.request.transport is not None:
            self.request.transport.abort()


@dataclass(frozen=True)
class Route:
    """takes, gives: media types. is_bulk: its body may be large. is_described: it is in the OpenAPI document.

    other_replies: what further statuses with the reply of 200 mean.
    writes_ledger: False for a POST that needs no lineage, and so no node that answers.
    roles: a write needs one of them. The nodes decide; this only spares the gateway the body.
    """

    method: str
    path: str
    handler: Handler
    takes: str = JSON
    gives: str = JSON
    is_bulk: bool = False
    creates: bool = False
    is_described: bool = True
    writes_ledger: bool = True
    roles: tuple[str, ...] = ("payer",)
    other_replies: dict[int, str] = field(default_factory=dict)
    # Any: type expressions.
    types: dict[str, Any] = field(default_factory=dict)
    decoder: msgspec.json.Decoder[Any] | None = None


def route(method: str, path: str, **options: Any) -> Callable[[Handler], Route]:  # Any: the fields of Route
    """A path has at most one `{id}`, as its third segment."""

    def declare(handler: Handler) -> Route:
        types = get_type_hints(handler, include_extras=True)
        decoder = msgspec.json.Decoder(types["body"]) if types.get("body", bytes) is not bytes else None
        return Route(method, path, handler, types=types, decoder=decoder, **options)

    return declare


_PREFIX: Final = re.compile(r"(/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")
# RFC 9112 3.2.2.
_ABSOLUTE_FORM: Final = re.compile(r"\Ahttps?://[^/]*/?", re.IGNORECASE)
# Some proxies decode %2F. Only the ids that the ledger gives to legs are recognised then, and never to create
# something: otherwise a mistyped route would become a new id, and pay again.
_LEG: Final = re.compile(r"\A(/v1/(?:transfers|holds)/[^/]+)/(?=[0-9]+(?:/|\Z))")


def check_prefix(text: str) -> str:
    """Returns it without a final slash. Raises ConfigError."""
    prefix = text.removesuffix("/")
    if not _PREFIX.fullmatch(prefix) or prefix == "/v1":
        raise ConfigError(f"--path-prefix: found {text!r}, expected the path that comes before /v1, such as /ledger")
    return prefix


def path_of(target: str, prefix: str) -> str:
    """Without the prefix, which a proxy may have removed already; "" for the prefix alone."""
    path = target.partition("?")[0]
    if not path.startswith("/"):
        path = _ABSOLUTE_FORM.sub("/", path)
    return path[len(prefix) :] if prefix and f"{path}/".startswith(f"{prefix}/") else path


class RouteTable:
    def __init__(self, routes: Iterable[Route]) -> None:
        self._routes: dict[str, dict[str, Route]] = {}
        for route in routes:
            for method in ("GET", "HEAD") if route.method == "GET" else (route.method,):
                self._routes.setdefault(route.path, {})[method] = route

    def find(self, method: str, path: str) -> tuple[dict[str, Route], str]:
        """The path's routes by method, and its id. path: as it was sent, because an id may contain an encoded slash."""
        methods, id_ = self._try_find(path)
        if methods is None and method != "PUT":
            methods, id_ = self._try_find(_LEG.sub(r"\1%2F", path))
        if methods is None:
            raise problem("not_found", f"there is no route {path[:200]!r}: see /docs. In an id, write a slash as %2F")
        return methods, id_

    def _try_find(self, path: str) -> tuple[dict[str, Route] | None, str]:
        methods, id_ = self._routes.get(path) if "{" not in path else None, ""
        segments = path.split("/")
        if methods is None and len(segments) > 3 and segments[3]:
            id_, segments[3] = unquote(segments[3]) if "%" in path else segments[3], "{id}"
            methods = self._routes.get("/".join(segments))
        return methods, id_
