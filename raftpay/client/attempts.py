"""Carries one request through its attempts: send, wait, do what the effort decides. The only place that pauses.

Used by the client's calls and lanes; routing.py decides what a reply or a failure means.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftpay.client.connection import Connection, ConnectionPool, OnReply, ReplyOrError, TokenRefusedError
from raftpay.client.live_ledger import COPY_SKIP_REASON
from raftpay.client.routing import Decision, GiveUp, Retry, RetryState, Router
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


def try_send(connection: Connection | None, retry_state: RetryState, params: Params, on_reply: OnReply) -> Sent | None:
    """Send at once if there is an open connection; else do nothing and return None."""
    if connection is None:
        return None
    try:
        number = connection.request(retry_state.method_for(connection.epoch), params, on_reply)
    except ConnectionError:
        return None
    retry_state.sent()
    return connection, number


async def send_with_retries(
    connections: ConnectionPool, retry_state: RetryState, make_params: MakeParams, reply: ReplyOrError | None = None
) -> RpcResponse:
    """Return the successful response, after as many attempts as it takes; the caller sets the time limit.

    ending: the result of the first attempt, if there was one already.
    Raises NotCommitted, OutcomeUnknown or Rejected if another attempt would be wrong.
    """
    retry_state.begin()
    try:
        while True:
            step = (
                await _attempt(connections, retry_state, make_params)
                if reply is None
                else next_step(retry_state, reply)
            )
            reply = None
            if isinstance(step, RpcResponse):
                return step
            if isinstance(step, GiveUp):
                raise step.error
            if step.pause_s > 0:
                await _pause(retry_state, step)
    finally:
        retry_state.end()


async def _pause(retry_state: RetryState, retry: Retry) -> None:
    if not retry.seeks_leader:
        await asyncio.sleep(retry.pause_s)
        return
    while not await _is_found_within(retry_state.router, retry.pause_s) and retry_state.try_extend_pause():
        continue
    retry_state.resume()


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


def next_step(retry_state: RetryState, reply: ReplyOrError) -> RpcResponse | Decision:
    """Tell the effort how its attempt ended, and return what to do next."""
    if isinstance(reply, ConnectionError):
        return retry_state.lost(str(reply))
    if reply.error is not None:
        return retry_state.refused(reply.error)
    retry_state.succeeded()
    return reply


async def _attempt(
    connections: ConnectionPool, retry_state: RetryState, make_params: MakeParams
) -> RpcResponse | Decision:
    if connections.is_closed:
        return GiveUp(retry_state.closed())
    try:
        connection = await connections.connect(retry_state.address)
        is_copy = not retry_state.is_pinned and connections.known.is_foreign_copy(connection.epoch)
        if is_copy and not await connections.try_adopt_copy(connection):
            return retry_state.skip_node(COPY_SKIP_REASON)
        if not (retry_state.is_pinned or retry_state.is_local or retry_state.method in _OPENING):
            why = await connections.skip_reason(connection, any_would_answer=retry_state.method in _OF_ANY_CLUSTER)
            if why:
                return retry_state.skip_node(why)
        sent = connection.ask(retry_state.method_for(connection.epoch), make_params(), retry_state.wait_s)
    except TokenRefusedError as error:
        return retry_state.refused(RpcError("forbidden", str(error), reason="token"))
    except OSError as error:
        return retry_state.unreachable(str(error) or type(error).__name__)
    retry_state.sent()
    return next_step(retry_state, await sent)
