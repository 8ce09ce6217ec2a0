"""The HTTP routes that read the ledger's change stream, by long polling or as server-sent events.

The stream lists the ledger's events in order. A *cursor* is a position in it, and a reader asks for the events `after`
its last cursor. A long poll asks the nodes itself, while the streams of one token share a subscription (feeds.py).
`call.feeds.is_ended` means that the gateway is shutting down.
"""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from typing import Annotated, Final, cast

import msgspec
from msgspec import Meta, Struct

from raftpay.app.views import ChangeView
from raftpay.client.changes import without_internal
from raftpay.errors import ClientError
from raftpay.gateway.connection import HttpRequest, ReplyStream
from raftpay.gateway.feeds import HEARTBEAT_S, EncodedPage
from raftpay.gateway.fields import Limit
from raftpay.gateway.handlers import ApiInput
from raftpay.gateway.problems import Problem, problem_of
from raftpay.gateway.replies import SERVER, HttpReply, json_line
from raftpay.gateway.routes import JSON, ApiCall, route

_EVENT_STREAM: Final = "text/event-stream"
_STREAM_PATH: Final = "/v1/changes/stream"
# An idle event stream gets a keep-alive after this time, because proxies close connections that stay silent.
_SILENCE_S_MAX: Final = 10.0
# A long poll sends its headers after this time, so that proxies do not time out. Later errors cannot set the status.
_POLL_SILENCE_S_MAX: Final = 50.0

After = Annotated[str, Meta(max_length=200, description="A cursor, `start` or `end`.", examples=["start"])]
Internal = Annotated[bool, Meta(description="False leaves out the events that have `is_internal`.")]
# A reader may have acted on events beyond its saved cursor. If a restore loses only those events, the cursor
# survives, and the reader would never learn of the loss. So a loss ends all cursors, unless the reader sets `rewinds`.
Rewinds = Annotated[
    bool,
    Meta(description="Events that survive a restore keep their cursors. Only if you never act beyond `after`."),
]


class ChangesParams(ApiInput, frozen=True):
    after: After = "start"
    wait: Annotated[int, Meta(ge=0, le=60, description="If there is no event yet, wait up to so many seconds.")] = 0
    limit: Limit = 100
    internal: Internal = True
    rewinds: Rewinds = False


class StreamParams(ApiInput, frozen=True):
    after: After = "start"
    internal: Internal = True
    rewinds: Rewinds = False


class Changes(Struct):
    items: list[ChangeView]
    next: Annotated[str, Meta(description="Pass it as `after`. It is never empty.")]
    is_end: Annotated[bool, Meta(description="There were no further events.")]


@route("GET", "/v1/changes", waits_for_events=True)
async def list_changes(call: ApiCall, query: ChangesParams) -> Changes:
    """Read the ledger's events in order.

    A page never ends inside a transaction, so it may exceed `limit`. A cursor from before a restore gives 410, with
    `rewind_to` and `sequence`. With `rewinds`, that happens only if the restore lost the cursor's event. The reply may
    come empty before `wait` is over, if the operator has set a lower limit or the gateway is stopping.
    """
    wait_s = min(query.wait, call.limits.wait_s_max)
    ends_s = asyncio.get_running_loop().time() + wait_s
    # First wait for at most _POLL_SILENCE_S_MAX, during which an error can still set the status.
    changes = await _poll(call, query, query.after, ends_s - max(0.0, wait_s - _POLL_SILENCE_S_MAX))
    if changes.items or wait_s <= _POLL_SILENCE_S_MAX or call.feeds.is_ended:
        return changes
    with contextlib.suppress(ConnectionError):
        # Send a space, which JSON allows before a document, so that proxies do not time out.
        call.begin(JSON)
        await call.write(b" ")
        try:
            changes = await _poll(call, query, changes.next, ends_s)
        except ClientError:
            # The status is already sent, so return the empty page. The client's next poll will get the error.
            changes.is_end = False
        await call.write(json_line(changes))
    # The gateway recognises a streamed reply. The declared type is the one that the OpenAPI document shows.
    return cast(Changes, call.stream)


async def _poll(call: ApiCall, query: ChangesParams, after: str, ends_s: float) -> Changes:
    """Return the events after the cursor, waiting for some until the loop time `ends_s`.

    The wait ends early if the caller leaves or the gateway stops.
    """
    clock = asyncio.get_running_loop().time
    while True:
        wait_s = max(0.0, min(ends_s - clock(), HEARTBEAT_S))
        page = await call.client.changes_page(
            after, wait_s=wait_s, limit=query.limit, internal=query.internal, rewinds=query.rewinds
        )
        has_ended = call.feeds.is_ended or call.request.connection.has_ended
        if page.items or clock() >= ends_s or has_ended:
            break
        after = page.cursor
    bodies = await call.feeds.encoder.encode(call.client, page.items)
    return Changes(cast(list[ChangeView], [*map(msgspec.Raw, bodies)]), page.cursor, page.is_end)


@route("GET", _STREAM_PATH, gives=_EVENT_STREAM, waits_for_events=True)
async def stream_changes(call: ApiCall, query: StreamParams) -> ReplyStream:
    """Follow the ledger's events as server-sent events.

    Each `data` is a ChangeView, and each `id` its cursor. `Last-Event-ID` takes precedence over `after`. An error ends
    the stream with an event `problem`: connect again with your last id, or with the problem's `rewind_to` if it has
    one. With `Accept: text/event-stream`, an outage while you connect also gives 200 and a `problem` event.
    """
    after = call.request.headers.get("Last-Event-ID") or query.after
    if after == "end":
        # Resolve "end" to a cursor now, so that the reader misses no event that happens after the reply has begun.
        after = (await call.client.changes_page(after, rewinds=query.rewinds)).cursor
    async with contextlib.aclosing(call.feeds.follow(call.client, after, rewinds=query.rewinds)) as pages:
        # Read the first page before sending headers, so that an invalid cursor gets an HTTP error status.
        first = await anext(pages, EncodedPage((), (), after, is_end=True))
        with contextlib.suppress(ConnectionError):
            call.begin(_EVENT_STREAM)
            await _write_stream(call, first, pages, internal=query.internal)
    return call.stream


def try_outage_event(request: HttpRequest, path: str, problem: Problem) -> HttpReply | None:
    """Return a 200 reply that reports an outage as a server-sent event, or None if that does not apply.

    A browser's EventSource gives up permanently on any other status, but reconnects after a stream that ends.
    """
    is_stream = (request.method, path) == ("GET", _STREAM_PATH) and _EVENT_STREAM in request.headers.get("Accept", "")
    # An outage is a server error after which the same request may be sent again, which "same_id" says.
    if not is_stream or problem.status < 500 or problem.retry != "same_id":
        return None
    # Send the reader's last event id back. Otherwise a browser would forget it, as the HTML standard requires.
    last_id = request.headers.get("Last-Event-ID", "")
    id_line = b"id: %b\n" % last_id.encode() if re.fullmatch("[!-~]+", last_id) else b""
    return HttpReply(200, {"Content-Type": _EVENT_STREAM, **SERVER}, id_line + _problem_frame(problem))


def _problem_frame(problem: Problem) -> bytes:
    return b"event: problem\ndata: %b\n\n" % msgspec.json.encode(problem)


async def _frames(call: ApiCall, events: EncodedPage, *, internal: bool) -> bytes:
    """Encode a page as server-sent events. Unless `internal` is set, raftpay's own events are left out."""
    changes = events.changes
    bodies = events.bodies
    if not internal and len(changes := without_internal(changes)) < len(bodies):
        bodies = await call.feeds.encoder.encode(call.client, changes)
    pairs = zip(changes, bodies, strict=True)
    return b"".join([b"id: %b\ndata: %b\n\n" % (change.cursor.encode(), body) for change, body in pairs])


async def _write_stream(
    call: ApiCall, first: EncodedPage, pages: AsyncIterator[EncodedPage], *, internal: bool
) -> None:
    """Write `first` and then all `pages` to the event stream.

    An error of the cluster ends it with a `problem` event.
    """
    clock = asyncio.get_running_loop().time
    try:
        # End with an `id:` line that has no data, so that the reader learns its cursor even if no event comes.
        await call.write(b"%bid: %b\n\n" % (await _frames(call, first, internal=internal), first.cursor.encode()))
        sent_at = clock()
        async for events in pages:
            frames = await _frames(call, events, internal=internal)
            if frames or clock() - sent_at > _SILENCE_S_MAX:
                await call.write(frames or b"id: %b\n\n" % events.cursor.encode())
                sent_at = clock()
    except ClientError as error:
        await call.write(_problem_frame(problem_of(error).problem))
