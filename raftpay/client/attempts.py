"""Carries one request through its attempts: send, wait, do what the effort decides. The only place that pauses.

Used by the client's calls and lanes; routing.py decides what a reply or a failure means.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftpay.client.connection import Connection, Connections, Ending, OnEnding, TokenRefusedError
from raftpay.client.ledgers import COPY
from raftpay.client.routing import Decision, Effort, GiveUp, Retry, Router
from raftpay.wire.rpc import Params, RpcError, RpcResponse

# Params are built for each attempt: a shared request drops events whose callers gave up.
MakeParams = Callable[[], Params]
# A connection, and the number of a request on it.
Sent = tuple[Connection, int]
# What a cluster does whether or not it has the live ledger, and what is meant for one that does not have it yet.
_OF_ANY_CLUSTER: Final = (
    "status",
    "members",
    "indicators",
    "add_member",
    "remove_member",
    "hand_over",
    "finish_upgrade",
)
_OPENING: Final = ("opening", "open_books", "take_over")


def try_send(connection: Connection | None, effort: Effort, params: Params, on_ending: OnEnding) -> Sent | None:
    """Send at once if there is an open connection; else do nothing and return None."""
    if connection is None:
        return None
    try:
        number = connection.request(effort.method_for(connection.epoch), params, on_ending)
    except ConnectionError:
        return None
    effort.sent()
    return connection, number


async def carry(
    connections: Connections, effort: Effort, make_params: MakeParams, ending: Ending | None = None
) -> RpcResponse:
    """Return the successful response, after as many attempts as it takes; the caller sets the time limit.

    ending: the result of the first attempt, if there was one already.
    Raises NotCommitted, OutcomeUnknown or Rejected if another attempt would be wrong.
    """
    effort.begin()
    try:
        while True:
            step = await _attempt(connections, effort, make_params) if ending is None else judge(effort, ending)
            ending = None
            if isinstance(step, RpcResponse):
                return step
            if isinstance(step, GiveUp):
                raise step.error
            if step.pause_s > 0:
                await _rest(effort, step)
    finally:
        effort.end()


async def _rest(effort: Effort, retry: Retry) -> None:
    if not retry.seeks_leader:
        await asyncio.sleep(retry.pause_s)
        return
    while not await _is_found_within(effort.router, retry.pause_s) and effort.rests_on():
        continue
    effort.go_on()


async def _is_found_within(router: Router, seconds: float) -> bool:
    """Wait for so long, or until a leader has answered another effort."""
    loop = asyncio.get_running_loop()
    over: asyncio.Future[None] = loop.create_future()

    def end() -> None:
        if not over.done():
            over.set_result(None)

    timer = loop.call_later(seconds, end)
    router.on_found[end] = None
    try:
        await over
        return end not in router.on_found
    finally:
        timer.cancel()
        router.on_found.pop(end, None)


def judge(effort: Effort, ending: Ending) -> RpcResponse | Decision:
    """Tell the effort how its attempt ended, and return what to do next."""
    if isinstance(ending, ConnectionError):
        return effort.lost(str(ending))
    if ending.error is not None:
        return effort.refused(ending.error)
    effort.succeeded()
    return ending


async def _attempt(connections: Connections, effort: Effort, make_params: MakeParams) -> RpcResponse | Decision:
    if connections.is_closed:
        return GiveUp(effort.closed())
    try:
        connection = await connections.connect(effort.address)
        is_copy = not effort.is_aimed and connections.known.is_foreign_copy(connection.epoch)
        if is_copy and not await connections.try_adopt_copy(connection):
            return effort.pass_over(COPY)
        if not (effort.is_aimed or effort.is_local or effort.method in _OPENING):
            why = await connections.why_not(connection, any_would_answer=effort.method in _OF_ANY_CLUSTER)
            if why:
                return effort.pass_over(why)
        sent = connection.ask(effort.method_for(connection.epoch), make_params(), effort.wait_s)
    except TokenRefusedError as error:
        return effort.refused(RpcError("forbidden", str(error), reason="token"))
    except OSError as error:
        return effort.unreachable(str(error) or type(error).__name__)
    effort.sent()
    return judge(effort, await sent)
