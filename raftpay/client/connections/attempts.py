"""The client's retry loop: it sends a request, waits for the reply, and retries as the request's RetryState decides.

retries.py decides what a reply or a failure means. This module does the I/O, and is the only one that pauses between
attempts.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from math import ceil
from typing import Final

from msgspec import Struct

from raftpay.client.arguments import EventBatch
from raftpay.client.connections.connection import Connection, OnReply, ReplyOrError, TokenRefusedError
from raftpay.client.connections.live_ledger import COPY_SKIP_REASON
from raftpay.client.connections.pool import ConnectionPool
from raftpay.client.log import log
from raftpay.client.retries import Decision, GiveUp, Retry, RetryState
from raftpay.client.routing import Destination, Router
from raftpay.errors import detached
from raftpay.futures import resolve
from raftpay.protocol import Welcome
from raftpay.protocol.recovery import TIME_LEFT
from raftpay.wire.names import DnsPendingError
from raftpay.wire.rpc import Params, RpcError, RpcResponse

# Builds a request's parameters anew for each attempt, since a retry leaves out the events of callers that gave up.
MakeParams = Callable[[], Params]
# Identifies a sent request by its connection and its message id.
Sent = tuple[Connection, int]
# Even a standby or a replaced cluster answers these methods, so the client first checks that the node's ledger is live.
_OF_ANY_CLUSTER: Final = (
    "status",
    "members",
    "indicators",
    "add_member",
    "remove_member",
    "hand_over",
    "finish_upgrade",
)
# These methods are meant for a restored or standby cluster, so the client does not redirect them to the live ledger.
_OPENING: Final = ("opening", "open_books", "take_over")
# A node is not told of a longer deadline, because by default no write waits longer for its place in the log.
_TOLD_S_MAX: Final = 5.0


class DirectAttempt(Struct, eq=False):
    """The first attempt of a blocking call, made in its caller's thread (loan.py). A batcher can carry on from it."""

    batch: EventBatch
    # When the call began, by `time.monotonic`.
    began_s: float
    # How long it had lasted when it went to the loop. Only the caller can tell, because a test may freeze its clock.
    spent_s: float = 0.0
    # The caller's thread, and whether a signal handler or a finalizer in that thread has begun to wait for the loop.
    thread_id: int = 0
    is_interrupted: bool = False
    # Both are set just before the request is sent.
    address: str = ""
    message_id: int = 0
    reply: ReplyOrError | None = None
    # Set once a batcher has adopted the attempt.
    on_reply: OnReply | None = None

    @property
    def is_sent(self) -> bool:
        return self.message_id != 0

    def end(self, reply: ReplyOrError) -> None:
        self.reply = reply
        if self.on_reply is not None:
            self.on_reply(reply)


def with_time_left(method: str, node: Welcome, left_s: float) -> str:
    """Return the name of a method that tells the node how long its caller waits, if that is of use to the node."""
    if left_s >= _TOLD_S_MAX or TIME_LEFT not in node.methods:
        return method
    return f"{method}{TIME_LEFT}{max(0, ceil(left_s * 1000))}"


def _with_deadline(method: str, connection: Connection, retry_state: RetryState) -> str:
    return with_time_left(method, connection.epoch, retry_state.ends_s - connection.loop_time())


def try_send(connection: Connection | None, retry_state: RetryState, params: Params, on_reply: OnReply) -> Sent | None:
    """Send the request immediately if `connection` is open. Otherwise send nothing and return None."""
    if connection is None:
        return None
    try:
        method = retry_state.method_for(connection.epoch)
        number = connection.request(_with_deadline(method, connection, retry_state), params, on_reply)
    except ConnectionError:
        return None
    retry_state.sent()
    return connection, number


async def send_with_retries(
    connections: ConnectionPool,
    retry_state: RetryState,
    make_params: MakeParams,
    reply: ReplyOrError | None = None,
    *,
    await_history: Callable[[float], Awaitable[None]] = asyncio.sleep,
    shed: Callable[[], None] = lambda: None,
) -> RpcResponse:
    """Send a request, retrying until it succeeds, and return the response. The caller must set the time limit.

    `reply` is the result of a first attempt that the caller has already made, if any. `await_history` pauses a
    request that needs history which the cluster is still fetching. `shed` is called if the node is too busy to answer
    in time. Raises NotCommitted, OutcomeUnknown or Rejected if another attempt would be unsafe or useless.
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
                raise detached(step.error)
            log(
                logging.DEBUG,
                "retrying method=%s pause_s=%.3f reason=%s",
                retry_state.method,
                step.pause_s,
                retry_state.last_failure,
            )
            if step.lacks_time:
                shed()
            if step.awaits_history:
                await await_history(step.pause_s)
            elif step.pause_s > 0:
                await _pause(retry_state, step)
    finally:
        retry_state.end()


async def _pause(retry_state: RetryState, retry: Retry) -> None:
    if not retry.seeks_leader:
        await asyncio.sleep(retry.pause_s)
        return
    while not await _try_await_leader(retry_state.router, retry.pause_s) and retry_state.try_extend_pause():
        continue
    retry_state.resume()


async def _try_await_leader(router: Router, seconds: float) -> bool:
    """Wait up to `seconds` for another request to find the leader, and return whether one did."""
    loop = asyncio.get_running_loop()
    over: asyncio.Future[None] = loop.create_future()
    end = partial(resolve, over, None)
    timer = loop.call_later(seconds, end)
    router.on_found[end] = None
    try:
        await over
        return end not in router.on_found
    finally:
        timer.cancel()
        router.on_found.pop(end, None)


def next_step(retry_state: RetryState, reply: ReplyOrError) -> RpcResponse | Decision:
    """Record how an attempt ended. Return the response after a success, and Retry or GiveUp after a failure."""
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
    chooser = connections.chooser
    try:
        is_leader = retry_state.address == retry_state.router.leader
        connection = await connections.connect(
            retry_state.address, has_choice=retry_state.has_choice, is_leader=is_leader
        )
        if not retry_state.is_pinned and (why := chooser.foreign_reason(connection)):
            await chooser.review_foreign(connection)
            return retry_state.skip_node(why)
        if not retry_state.is_pinned and chooser.known.is_foreign_copy(connection.epoch):
            if not await chooser.try_adopt_copy(connection):
                return retry_state.skip_node(COPY_SKIP_REASON)
            # This repeats the handshake, in which the client records the test copy as its ledger.
            await connections.connect(connection.address)
        is_local = retry_state.destination is Destination.ANY_CLUSTER
        if not (retry_state.is_pinned or is_local or retry_state.method in _OPENING):
            why = await chooser.skip_reason(connection, any_would_answer=retry_state.method in _OF_ANY_CLUSTER)
            if why:
                return retry_state.skip_node(why)
        # The parameters may depend on the method that this node knows, and making them updates the deadline.
        method = retry_state.method_for(connection.epoch)
        params = make_params()
        sent = connection.ask(_with_deadline(method, connection, retry_state), params, retry_state.wait_s)
    except TokenRefusedError as error:
        return retry_state.refused(RpcError("forbidden", str(error), reason="token"))
    except DnsPendingError as error:
        return retry_state.unresolved(str(error))
    except OSError as error:
        return retry_state.unreachable(str(error) or type(error).__name__)
    retry_state.sent()
    return next_step(retry_state, await sent)
