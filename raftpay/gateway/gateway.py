"""Takes a request through the door to its route, and turns every ending into a reply. server.py calls it."""

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import unquote

import msgspec
from aiohttp import web

from raftpay.client import AsyncClient
from raftpay.client.live import standing_of
from raftpay.errors import BooksRestored, ClientError, NotCommitted, OutcomeUnknown
from raftpay.gateway import door, reading
from raftpay.gateway.api import ROUTES
from raftpay.gateway.asked import Asked
from raftpay.gateway.clients import Admission, Clients, restored
from raftpay.gateway.doctors import Doctors
from raftpay.gateway.feeds import Feeds
from raftpay.gateway.foreseen import Foreseen
from raftpay.gateway.limits import Limits
from raftpay.gateway.metrics import CONTENT_TYPE, RequestCounts
from raftpay.gateway.problems import PROBLEM_JSON, ProblemError, problem, problem_of
from raftpay.gateway.replies import reply_with
from raftpay.gateway.routes import HEADERS, LINEAGE, Call, Route
from raftpay.gateway.site import Site

_log: Final = logging.getLogger("raftpay.gateway")
_encode: Final = msgspec.json.Encoder().encode
# Well within the 10 s for which Prometheus waits.
_SCRAPE_S_MAX: Final = 2.0


@dataclass(frozen=True, slots=True)
class Options:
    """addresses: of the nodes' client ports. nodes_ca: their CA; None for a cluster without TLS.

    lineage: the one that writes are for, unless their callers name another or `raftpay admit` has.
    """

    addresses: Sequence[str]
    nodes_ca: Path | None = None
    lineage: int = 0
    limits: Limits = field(default_factory=Limits)


class Gateway:
    """One worker's handler of requests. more_routes: besides the API's; `raftpay up` adds those for testers."""

    def __init__(
        self, options: Options, more_routes: Sequence[Route] = (), counts: RequestCounts | None = None
    ) -> None:
        self._counts = counts or RequestCounts()
        self.options: Final = options
        self._clients = Clients(options.addresses, options.nodes_ca, options.limits)
        self._feeds, self._doctors, self._foreseen = Feeds(), Doctors(), Foreseen()
        self._site = Site(has_tokens=options.nodes_ca is not None, more_paths=[route.path for route in more_routes])
        self._routes: dict[str, dict[str, Route]] = {}
        for route in (*ROUTES, *more_routes):
            self._routes.setdefault(route.path, {})[route.method] = route
        self._held_bytes = 0
        self._admission = Admission(options.lineage)

    async def __call__(self, request: web.BaseRequest) -> web.StreamResponse:
        began_s, code = time.monotonic(), "ok"
        try:
            return await self._answer(request)
        except ProblemError as error:
            code = error.problem.code
            return _reply_of(error)
        except Exception:  # noqa: BLE001 - the end of this request's task
            _log.exception("%s %s failed", request.method, request.raw_path[:200])
            code = "internal"
            return _reply_of(problem(code, "a fault of the gateway, which its log describes"))
        finally:
            self._counts.add(request.method, request.raw_path, code, time.monotonic() - began_s)

    def end_streams(self) -> None:
        self._feeds.end()

    async def close(self) -> None:
        await self._feeds.close()
        await self._clients.close()

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        clients, has_tokens = self._clients, self.options.nodes_ca is not None
        if not has_tokens:
            door.check_local(request)
        path, _, query = request.raw_path.partition("?")
        if not path.startswith("/v1/"):
            if path == "/metrics" and request.method == "GET":
                return await self._metrics(request, door.token_of(request) if has_tokens else "")
            return self._site.reply(request.method, path)
        route, id_ = self._find(request.method, path)
        token = door.token_of(request) if has_tokens else ""
        is_write = route.method != "GET" and route.writes_ledger
        lineage = reading.lineage_of(request, self._admission.lineage) if is_write else None
        try:
            # Before the body is read, so that strangers cannot fill the memory.
            client = clients.try_get(token, lineage) or await clients.reader(token, source=request.remote or "")
            id_ = id_ and reading.check_path_id(id_, route.method)
            call = Call(request, id_, client, self._feeds, self._doctors, self._foreseen)
            length = self._reserve(request, route) if "body" in route.types else 0
            clients.hold(client)
            try:
                given = await self._read(request, route, length, has_query=bool(query))
                handle = partial(route.handler, call, **given)
                reply = await (handle() if lineage is None else self._write(call, handle, token, lineage))
            finally:
                self._held_bytes -= length
                clients.release(call.client)
        except ClientError as error:
            raise self._problem_of(error, token, lineage) from error
        if not isinstance(reply, msgspec.Struct) and isinstance(reply, web.StreamResponse):
            return reply
        return reply_with(request, _encode(reply), call.status, {"Content-Type": route.gives, **call.headers})

    async def _metrics(self, request: web.BaseRequest, token: str) -> web.Response:
        """This port may be public, so the counts take a token like /v1/activity."""
        try:
            client = await self._clients.reader(token, source=request.remote or "")
            self._clients.hold(client)
            try:
                is_live = standing_of(await client.status(deadline_s=_SCRAPE_S_MAX)) == "live"
            except NotCommitted:
                is_live = False
            finally:
                self._clients.release(client)
        except ClientError as error:
            raise self._problem_of(error, token, None) from error
        text = "".join(self._counts.lines(reaches_ledger=is_live))
        return web.Response(body=text.encode(), headers={"Content-Type": CONTENT_TYPE, **HEADERS})

    async def _write(self, call: Call, handle: Callable[[], Awaitable[object]], token: str, lineage: int) -> object:
        """A write that names no lineage is repeated, under the same ids, for one that has been admitted since."""
        try:
            await self._take_writer(call, token, lineage)
            return await handle()
        except (ClientError, ProblemError) as error:
            found = problem_of(error) if isinstance(error, ClientError) else error
            if found.problem.code != "restored" or LINEAGE in call.request.headers:
                raise
            try:
                self._hand(call, await self._clients.reader(token, source=call.request.remote or ""))
                if await self._admission.look(call.client) == lineage:
                    raise
                await self._take_writer(call, token, self._admission.lineage)
                return await handle()
            except NotCommitted as later:
                if isinstance(error, OutcomeUnknown):
                    raise OutcomeUnknown(later.args[0], "Send the same request again") from later
                raise

    async def _take_writer(self, call: Call, token: str, lineage: int) -> None:
        call.headers[LINEAGE] = str(lineage)
        if call.client is not self._clients.try_get(token, lineage):
            self._hand(call, await self._clients.writer(token, lineage, reader=call.client))

    def _hand(self, call: Call, client: AsyncClient) -> None:
        self._clients.hold(client)
        self._clients.release(call.client)
        call.client = client

    def _find(self, method: str, path: str) -> tuple[Route, str]:
        """By the path as it was sent, because an id may contain an encoded slash."""
        methods, id_ = self._routes.get(path) if "{" not in path else None, ""
        segments = path.split("/")
        if methods is None and len(segments) > 3 and segments[3]:
            id_, segments[3] = unquote(segments[3]) if "%" in path else segments[3], "{id}"
            methods = self._routes.get("/".join(segments))
        if methods is None:
            raise problem("not_found", f"there is no route {path[:200]!r}: see /docs. In an id, write a slash as %2F")
        if method not in methods:
            allowed = ", ".join(methods)
            raise problem("method", f"found {method}, expected {allowed}", headers={"Allow": allowed})
        return methods[method], id_

    def _reserve(self, request: web.BaseRequest, route: Route) -> int:
        """Counts the body as held, and returns the most bytes that it can have."""
        limits = self.options.limits
        length = reading.length_of(request, route, limits.bulk_bytes_max if route.is_bulk else limits.body_bytes_max)
        # Small requests go on while large ones are turned away.
        if self._held_bytes + length > limits.held_bytes_max - (limits.bulk_bytes_max if route.is_bulk else 0):
            raise problem("unavailable", "the gateway is busy with other requests. Send the same request again")
        self._held_bytes += length
        return length

    async def _read(self, request: web.BaseRequest, route: Route, length: int, *, has_query: bool) -> dict[str, object]:
        """The handler's arguments. length: the most that the body can have."""
        given: dict[str, object] = {}
        if "key" in route.types:
            given["key"] = reading.key_of(request)
        if "query" in route.types:
            given["query"] = reading.query_of(request, route.types["query"])
        elif has_query:
            reading.query_of(request, Asked)
        if "body" in route.types:
            data = await reading.read_body(request, length, self.options.limits.body_s_max)
            given["body"] = data if route.decoder is None else reading.decode_body(data, route.decoder)
        return given

    def _problem_of(self, error: ClientError, token: str, lineage: int | None) -> ProblemError:
        found = problem_of(error)
        if found.problem.code == "token":
            self._clients.forget(token)
        if lineage is not None and BooksRestored in (type(error), type(error.__cause__)):
            found.problem.detail = restored(lineage).problem.detail
        return found


def _reply_of(error: ProblemError) -> web.Response:
    found = error.problem
    headers = {"Content-Type": PROBLEM_JSON, **HEADERS}
    if found.retry == "same_id":
        headers["Retry-After"] = "1"
    if found.code == "token":
        headers["WWW-Authenticate"] = "Bearer"
    reply = web.Response(body=_encode(found), status=found.status, headers={**headers, **error.headers})
    if found.code in ("slow_request", "limit"):
        reply.force_close()
    return reply
