"""Declares routes, finds the route for a path, and defines ApiCall, the context that a handler receives.

A handler's signature is its only declaration. Request decoding and the OpenAPI document both follow from it:

    @route("PUT", "/v1/accounts/{id}")
    async def put_account(call: ApiCall, body: NewAccount) -> AccountView:

`query` and `body` are structs, a parameter `key` takes the Idempotency-Key header, and the docstring describes the
operation.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, get_type_hints
from urllib.parse import unquote

import msgspec
from multidict import istr

from raftpay.client.record_client import RecordClient
from raftpay.errors import ConfigError
from raftpay.gateway.connection import HttpRequest, ReplyStream
from raftpay.gateway.cursors import with_bound_cursor
from raftpay.gateway.doctor_cache import DoctorCache
from raftpay.gateway.feeds import Feeds
from raftpay.gateway.limits import ActiveTokens, Limits
from raftpay.gateway.problems import problem
from raftpay.gateway.replies import SERVER
from raftpay.support.wire.fair_share import FairShare

JSON: Final = "application/json"
XML: Final = "application/xml"
LINEAGE: Final = "Raftpay-Lineage"
WAIT: Final = "Raftpay-Wait"
REPEAT: Final = "Raftpay-Repeat"
IDEMPOTENCY_KEY: Final = "Idempotency-Key"
REPLAYED: Final = "Idempotent-Replayed"
# How long a caller may take to read one piece of a streamed reply.
_WRITE_S_MAX: Final = 60.0

Handler = Callable[..., Awaitable[object]]


def header_names(*names: str) -> tuple[str, ...]:
    """Return the header names as `istr`, which a header lookup need not convert to lower case first."""
    return tuple(map(istr, names))


class HeadAnswered(Exception):
    """Raised to stop the handler of a HEAD request once the reply's headers have been sent."""


class ApiCall(msgspec.Struct):
    """One authenticated request, with everything that its handler needs to answer it."""

    request: HttpRequest
    # The value of `{id}` in the path, or "" if the route has none.
    id: str
    # The raftpay client for this token. The nodes refuse its writes once the ledger has been restored with a loss.
    client: RecordClient
    feeds: Feeds
    doctor_cache: DoctorCache
    limits: Limits
    # For each token, the bytes of replies that were written but not yet read.
    unread: FairShare
    token: str
    # True if the caller is resending a write that a restore lost. A refusal then leaves its id unused.
    is_repeat: bool = False
    # The status and extra headers of the reply, which the handler may change.
    status: int = 200
    headers: dict[str, str] = {}
    # Only a limited number of tokens may use the nodes at once. While this call holds such a place, this is the
    # ActiveTokens to which it must be given back.
    place: ActiveTokens | None = None

    def leave_place(self) -> None:
        if self.place is not None:
            self.place.leave(self.token)
            self.place = None

    @property
    def stream(self) -> ReplyStream:
        """The streamed reply that `begin` has started."""
        assert self.request.stream is not None
        return self.request.stream

    def begin(self, media_type: str, length: int | None = None) -> None:
        """Send the headers of a long or streamed reply. Raises HeadAnswered for a HEAD request.

        `length` is the size of the body, or None if it is not known in advance.
        """
        self.leave_place()  # A caller who reads slowly must not keep other tokens waiting.
        # Without X-Accel-Buffering, nginx would buffer a streamed reply.
        buffering = {"X-Accel-Buffering": "no"} if length is None else {}
        headers = {"Content-Type": media_type, **buffering, **self.headers, **SERVER}
        self.request.stream = ReplyStream(self.request, self.status, headers, length)
        if self.request.method == "HEAD":
            raise HeadAnswered

    @property
    def has_room(self) -> bool:
        """Whether this token's unread replies are still within its share of the memory."""
        return self.unread.has_room(self.token, 0, self.limits.held_bytes_max)

    async def write(self, piece: bytes) -> None:
        """Write a piece of a streamed reply. Raises ConnectionError if the caller has gone or has stopped reading."""
        # A token with too many unread replies gets no time: its connection is aborted if the write has to wait.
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
        """Abort the connection, so that the caller cannot mistake a partial reply for a complete one."""
        self.request.connection.transport.abort()


@dataclass(frozen=True)
class Route:
    """One route of the API: its method, path and handler, and how its requests and replies are encoded."""

    method: str
    path: str
    handler: Handler
    # The media types of the request body and of the reply.
    takes: str = JSON
    gives: str = JSON
    # Whether the larger size limit for bulk requests applies to the body.
    is_bulk: bool = False
    # Whether the route reads or makes only one record, and so takes little time unless its body is long.
    is_quick: bool = False
    # Whether a request may stay open without any work, and so does not count against the capacity.
    waits_for_events: bool = False
    # Whether the route answers 201 for a new record, and 200 for one that an earlier request has created.
    creates: bool = False
    # Whether the OpenAPI document lists the route.
    is_described: bool = True
    # A write needs one of these roles. The nodes enforce that; the gateway checks too, to avoid reading the body.
    roles: tuple[str, ...] = ("payer",)
    # Further statuses that have the same body as 200, each with its description.
    other_replies: dict[int, str] = field(default_factory=dict)
    # The type annotations of the handler, by parameter name.
    types: dict[str, Any] = field(default_factory=dict)
    # `route` works out the remaining fields once, because every request needs them. `decoder` is None if the route has
    # no body, or takes it as plain bytes.
    decoder: msgspec.json.Decoder[Any] | None = None
    has_body: bool = False
    has_key_or_query: bool = False
    needs_key: bool = False
    is_write: bool = False


def route(method: str, path: str, *, writes_ledger: bool = True, **options: Any) -> Callable[[Handler], Route]:
    """Return a decorator that makes a handler a Route. A path may have one `{id}`, which must be its third segment.

    `writes_ledger` is False for a POST that does not write to the ledger, and so works even if no node answers.
    """

    def declare(handler: Handler) -> Route:
        types = get_type_hints(handler, include_extras=True)
        decoder = msgspec.json.Decoder(types["body"]) if types.get("body", bytes) is not bytes else None
        if "cursor" in getattr(types.get("query"), "__struct_fields__", ()):
            handler = with_bound_cursor(handler, path)
        return Route(
            method,
            path,
            handler,
            types=types,
            decoder=decoder,
            has_body="body" in types,
            has_key_or_query="key" in types or "query" in types,
            needs_key=types.get("key") is str,
            is_write=method != "GET" and writes_ledger,
            **options,
        )

    return declare


_PREFIX: Final = re.compile(r"(/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")
# Matches the scheme and host of a request target in absolute form (RFC 9112, section 3.2.2).
_ABSOLUTE_FORM: Final = re.compile(r"\Ahttps?://[^/]*/?", re.IGNORECASE)
# Finds the slash in a transaction leg's id (ID/0, ID/1, …) after a proxy has decoded its %2F. It is never used for a
# PUT, where a mistyped path would then become a new id and pay again.
_LEG: Final = re.compile(r"\A(/v1/(?:transfers|holds)/[^/]+)/(?=[0-9]+(?:/|\Z))")


def check_prefix(text: str) -> str:
    """Validate the value of --path-prefix, and return it without a trailing slash. Raises ConfigError."""
    prefix = text.removesuffix("/")
    if not _PREFIX.fullmatch(prefix) or prefix == "/v1":
        raise ConfigError(f"--path-prefix: found {text!r}, expected the path that comes before /v1, such as /ledger")
    return prefix


def path_of(target: str, prefix: str) -> str:
    """Return the path of a request's URL, without the query and without the --path-prefix if it is present."""
    path = target.partition("?")[0]
    if path[:1] != "/":
        path = _ABSOLUTE_FORM.sub("/", path)
    return path[len(prefix) :] if prefix and f"{path}/".startswith(f"{prefix}/") else path


class RouteTable:
    """Finds the routes for a URL path. A GET route also serves HEAD."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._routes: dict[str, dict[str, Route]] = {}
        for route in routes:
            for method in ("GET", "HEAD") if route.method == "GET" else (route.method,):
                self._routes.setdefault(route.path, {})[method] = route

    def find(self, method: str, path: str) -> tuple[dict[str, Route], str]:
        """Return the routes for a path, by method, and the id in the path. Pass it undecoded: an id may contain %2F."""
        methods, id_ = self._try_find(path)
        if methods is None and method != "PUT":
            methods, id_ = self._try_find(_LEG.sub(r"\1%2F", path))
        if methods is None:
            raise problem("not_found", f"there is no route {path[:200]!r}: see /docs. In an id, write a slash as %2F")
        return methods, id_

    def _try_find(self, path: str) -> tuple[dict[str, Route] | None, str]:
        """Return the routes by method, or None for an unknown path, and the decoded id, or "" if the path has none."""
        if path in self._routes and "{" not in path:
            return self._routes[path], ""
        # "/v1/accounts/ann" splits into "", "v1", "accounts" and "ann", so the id has the index 3.
        segments = path.split("/")
        if len(segments) <= 3 or not (id_ := segments[3]):
            return None, ""
        segments[3] = "{id}"
        return self._routes.get("/".join(segments)), unquote(id_) if "%" in id_ else id_
