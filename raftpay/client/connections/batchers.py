"""Combines the events or lookups of concurrent client calls into shared requests.

Calls queue while earlier requests are in flight, and then share the next request. There is one batcher for each kind of
event, and one for each kind of lookup and `read` mode.
1. A call's events stay together. A call gets its own request if it could affect other calls, because it has IMPORTED
   events or its last event is LINKED.
2. Each call has its own deadline. A shared request is retried as long as one of its calls is waiting.
3. If a node rejects a shared request, its calls are resent one by one, so that only the invalid call fails.
4. A long list is sent in parts, and a part can be sent before the previous one is answered (pipelined). The node keeps
   their order. A pipelined part that fails is retried only after the previous part has its results.
5. No call joins a request that was already sent. So a lookup sees all earlier writes, and stays linearizable.
6. A request that waits for history delays no other call. It is set aside, and no longer counts as in flight. If it is
   shared, it is halved until the calls that need no history have their results.
7. A request whose callers have all given up counts as in flight until its attempt ends. Otherwise impatient callers
   would send a slow node ever more requests.
8. Once a node has said that it cannot answer in time, the calls that have little time left fail early. Otherwise the
   oldest would always go first, and every answer would come just too late.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Sequence
from copy import copy
from functools import partial
from itertools import accumulate, pairwise
from math import inf
from operator import attrgetter
from typing import Any, Final, Generic, TypeVar

from msgspec import Raw, Struct

from raftpay.client.arguments import ENVELOPE_BYTES_MAX, EVENTS_BYTES_MAX, EventBatch, join_events
from raftpay.client.connections.attempts import DirectAttempt, Sent, send_with_retries, try_send
from raftpay.client.connections.connection import Connection, ReplyOrError
from raftpay.client.connections.deadlines import DeadlineTimer
from raftpay.client.connections.pool import ConnectionPool
from raftpay.client.in_doubt import InDoubtIds
from raftpay.client.retries import ASK_AGAIN, SEND_AGAIN, RetryState
from raftpay.client.routing import Destination, Router
from raftpay.errors import ClientError, NotCommitted, ProtocolError
from raftpay.ledger import BATCH_EVENTS_MAX
from raftpay.protocol import LookupRequest, Operation, Read
from raftpay.wire.rpc import RpcResponse, decode_value

# With two requests in flight, the next travels while the cluster works on the first. More would only shrink batches.
REQUESTS_IN_FLIGHT_MAX: Final = 2
# Once this many requests wait for history, shared ones stay whole, because each is sent about once a second.
SET_ASIDE_MAX: Final = 1024
# A request that waits for history is not sent again this shortly before its deadline, or in the last quarter of a short
# one. Otherwise the deadline could end an attempt before its refusal arrives, and leave the outcome unknown.
LAST_ATTEMPT_S: Final = 0.5
# A busy cluster ends calls at most this long before their deadline, and only in its second half.
SHED_S: Final = 1.0
# If more events than this are queued, new calls are refused at once.
WAITING_EVENTS_MAX: Final = 1_000_000
# LingerBatcher delays calls for at most LINGER_S, and not at all once LINGER_EVENTS_MAX events are queued.
LINGER_S: Final = 0.008
LINGER_EVENTS_MAX: Final = 256

# The results of one call: the timestamp of its first event, its result numbers, and, for transactions, the receipts.
CallResults = tuple[Any, ...]
# The start and end position of each call's events within a shared request.
Spans = Iterable[tuple[int, int]]
ResultsT = TypeVar("ResultsT")
_ARRAY_OF_ONE: Final = join_events((), 1)
_end_of: Final = attrgetter("ends_s")
_count_of: Final = attrgetter("batch.count")


class BatchedCall(Struct, eq=False):
    """One call in a batcher, whose caller is waiting for the results of its events."""

    batch: EventBatch
    # Whether the call needs its own request, because of its events' flags or because its shared request was rejected.
    is_alone: bool
    deadline_s: float
    # When the call's deadline expires, on the event loop's clock.
    ends_s: float
    done: asyncio.Future[Any]
    # The request that carries the call, or None while the call is queued.
    shared: "SharedRequest | None" = None

    def fail(self, error: ClientError) -> None:
        if not self.done.done():
            self.done.set_exception(error)


class SharedRequest(Struct, eq=False):
    """One request that carries the events of one or more calls, with its retry state."""

    # The calls whose events are in the latest attempt, in order. A retry leaves out calls whose callers gave up.
    calls: list[BatchedCall]
    retry_state: RetryState
    # The number of calls whose callers are still waiting.
    waiting_count: int
    event_count: int = 0
    # The task that connects and retries. None while the first attempt, sent on an open connection, has not failed.
    task: asyncio.Task[None] | None = None
    # The connection and message id of the first attempt, or None if no connection was open to send it at once.
    sent: Sent | None = None
    # For a request sent before the previous one was answered: a retry waits here until that one has its results.
    turn: asyncio.Future[None] | None = None
    _ids: frozenset[str] | None = None

    def joined(self) -> bytes:
        """Return the events of all calls that still wait, as one msgpack array. Raises ClientError if none waits."""
        if len(self.calls) == 1 and (call := self.calls[0]).batch.count == 1 and not call.done.done():
            self.event_count = 1
            self.retry_state.ends_s = call.ends_s
            return _ARRAY_OF_ONE + call.batch.body
        event_count = 0
        bodies = []
        for call in self.calls:
            if not call.done.done():
                event_count += call.batch.count
                bodies.append(call.batch.body)
        if len(bodies) < len(self.calls):
            if self.retry_state.may_have_happened:
                # `ids` caches its result. Call it now, so that it includes the calls that are dropped below.
                self.ids()
            if not bodies:
                raise self.retry_state.closed()
            self.calls = self.waited_for()
        self.event_count = event_count
        self.retry_state.ends_s = min(map(_end_of, self.calls))
        return join_events(bodies, event_count)

    def waited_for(self) -> list[BatchedCall]:
        return [call for call in self.calls if not call.done.done()]

    def ids(self) -> frozenset[str]:
        """Return the ids of all events that this request has carried in any attempt."""
        if self._ids is None:
            self._ids = frozenset(id_ for call in self.calls for id_ in call.batch.ids())
        return self._ids


def take_together(queue: deque[BatchedCall], size_bytes_max: int = EVENTS_BYTES_MAX) -> list[BatchedCall]:
    """Pop as many calls from the front of the queue as fit into one request. Calls that gave up are discarded."""
    taken: list[BatchedCall] = []
    count = size_bytes = 0
    while queue:
        call = queue[0]
        if call.done.done():
            queue.popleft()
            continue
        count += call.batch.count + call.batch.more
        size_bytes += len(call.batch.body)
        is_full = count > BATCH_EVENTS_MAX or size_bytes > size_bytes_max
        if taken and (is_full or call.is_alone):
            break
        taken.append(queue.popleft())
        if call.is_alone:
            break
    return taken


class Batcher(ABC, Generic[ResultsT]):
    """Queues the calls of one operation, and sends them in shared requests.

    The ids of events that were sent but not answered are added to `in_doubt`.
    """

    _requests_max = REQUESTS_IN_FLIGHT_MAX
    _size_bytes_max = EVENTS_BYTES_MAX
    # A call with at least this many events gets its own request.
    _alone_count = inf
    _destination = Destination.LEADER
    # The advice that ends the error message of a call that was never sent.
    _advice = SEND_AGAIN

    def __init__(
        self,
        operation: Operation[Any, Any],
        connections: ConnectionPool,
        router: Router,
        in_doubt: InDoubtIds,
    ) -> None:
        self._operation = operation
        self._method = operation.name
        self._connections = connections
        self._router = router
        self._in_doubt = in_doubt
        self._loop = asyncio.get_running_loop()
        self._queue: deque[BatchedCall] = deque()
        # The number of events in queued calls whose callers are still waiting.
        self._waiting_events = 0
        # The unfinished requests. This is a dict because it is ordered: a set would make simulations nondeterministic.
        self._in_flight: dict[SharedRequest, None] = {}
        # Those of `_in_flight` that wait for history.
        self._set_aside: set[SharedRequest] = set()
        # All unfinished calls, queued or sent.
        self._calls: dict[BatchedCall, None] = {}
        self._deadlines = DeadlineTimer(self._expire_due)
        self._is_flush_due = False
        # True if the last request had one call and none was queued. The next call is then sent without waiting.
        self._has_single_caller = False

    @abstractmethod
    def _params(self, joined: bytes) -> Sequence[object]:
        """Return the parameters of a request that carries `joined`, a msgpack array of events or ids."""

    @abstractmethod
    def _results(self, response: RpcResponse, count: int, spans: Spans) -> list[ResultsT]:
        """Decode the response to `count` events, and split it into each call's results. Raises ProtocolError."""

    def send(self, batch: EventBatch, deadline_s: float) -> BatchedCall:
        """Start a call, which the caller must end with `finish` or `drop`. Raises NotCommitted if the queue is full."""
        if self._waiting_events + batch.count > WAITING_EVENTS_MAX:
            raise NotCommitted(
                f"{self._method}: {self._waiting_events} events are waiting in this client already, and the limit is "
                f"{WAITING_EVENTS_MAX}",
                f"{self._advice}, when other calls have finished",
            )
        call = self._new_call(batch, deadline_s)
        if self._has_single_caller and not self._active_count and not self._queue:
            self._start([call])
        else:
            self._queue.append(call)
            if not self._is_flush_due:
                self._flush_soon()
        return call

    def request_for(self, batch: EventBatch) -> tuple[str, Sequence[object]]:
        """Return the method and the parameters that carry one call alone. Any thread may call this."""
        return self._method, self._params(join_events((batch.body,), batch.count))

    def try_results(self, attempt: DirectAttempt) -> ResultsT | None:
        """Return the results of an attempt, or None unless it has succeeded. Any thread may call this."""
        reply = attempt.reply
        if type(reply) is not RpcResponse or reply.error is not None:
            return None
        try:
            return self._results(reply, attempt.batch.count, ((0, attempt.batch.count),))[0]
        except ProtocolError:
            return None

    def adopt(self, attempt: DirectAttempt, deadline_s: float) -> BatchedCall:
        """Like `send`, for a call that began in its caller's thread. What was sent there is its first attempt."""
        if not attempt.is_sent:
            return self.send(attempt.batch, deadline_s)
        call = self._new_call(attempt.batch, deadline_s, spent_s=attempt.spent_s)
        shared = self._share([call])
        shared.event_count = attempt.batch.count
        shared.retry_state.address = attempt.address
        shared.retry_state.sent()
        attempt.on_reply = partial(self._first_attempt_ended, shared)
        if attempt.reply is not None:
            attempt.on_reply(attempt.reply)
        return call

    def send_ahead(self, batch: EventBatch, deadline_s: float, before: BatchedCall) -> BatchedCall | None:
        """Send a call without waiting for the results of the call `before`. It takes effect only after `before`.

        This works only while `before` is on its first attempt and the batcher has no other work. Otherwise nothing is
        sent, and None is returned. Pass the new call to `finish` if `before` succeeds, and to `drop` if it fails.
        """
        last = before.shared
        if last is None or last.sent is None or last.task is not None or self._queue or list(self._in_flight) != [last]:
            return None
        (connection, number) = last.sent
        call = self._new_call(batch, deadline_s)
        shared = self._share([call])
        shared.retry_state.address = connection.address
        shared.turn = self._loop.create_future()
        self._attempt(shared, connection, (*self._params(shared.joined()), number))
        return call

    async def finish(self, call: BatchedCall) -> ResultsT:
        """Wait for the results of a call's events, and return them. Raises ClientError."""
        if call.shared is not None and call.shared.turn is not None and not call.shared.turn.done():
            call.shared.turn.set_result(None)
        try:
            share: ResultsT = await call.done
            return share
        except BaseException:
            self._leave(call)
            # The exception's traceback refers to the call, so the call must not keep the exception.
            call.done = self._loop.create_future()
            call.done.cancel()
            raise
        finally:
            del self._calls[call]
            # The call and its request refer to each other. Break that cycle, so that the events are freed at once.
            call.shared = None

    def drop(self, call: BatchedCall) -> None:
        call.done.cancel()
        self._leave(call)
        del self._calls[call]
        call.shared = None

    def _new_call(self, batch: EventBatch, deadline_s: float, spent_s: float = 0.0) -> BatchedCall:
        is_alone = batch.is_alone or batch.count >= self._alone_count
        ends_s = self._loop.time() + deadline_s - spent_s
        call = BatchedCall(batch, is_alone, deadline_s, ends_s, self._loop.create_future())
        self._calls[call] = None
        self._deadlines.add(call.ends_s)
        self._waiting_events += batch.count
        return call

    @property
    def _active_count(self) -> int:
        """The number of requests that count towards the limit on requests in flight."""
        return len(self._in_flight) - len(self._set_aside)

    def is_in_flight(self, ids: list[str]) -> bool:
        """Return whether any of these ids is in an unfinished request that may already have taken effect."""
        in_flight = list(self._in_flight)  # Copy the dict, because the blocking client calls this from another thread.
        # The ids of a request that nobody waits for are in `_in_doubt`, where a later refusal can settle them.
        awaited = (shared for shared in in_flight if shared.waiting_count)
        return any(shared.retry_state.may_have_happened and not shared.ids().isdisjoint(ids) for shared in awaited)

    def mark_all_in_doubt(self) -> None:
        """Record the ids of all unfinished calls in `in_doubt`, after a fork or after the event loop was closed."""
        for call in list(self._calls):
            self._in_doubt.add(call.batch.ids())

    async def close(self) -> None:
        """Fail every waiting call, with an error that says whether the call may have taken effect."""
        self._deadlines.close()
        tasks = [shared.task for shared in self._in_flight if shared.task is not None]
        for call in self._queue:
            call.fail(NotCommitted(f"{self._method}: the client was closed before it was sent", self._advice))
        for shared in list(self._in_flight):
            self._fail(shared, shared.retry_state.closed())
            self._abandon(shared)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _flush_soon(self) -> None:
        """Send the queued calls in the next loop iteration, so that tasks that woke together share one request."""
        if self._active_count < self._requests_max:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        while self._queue and self._active_count < self._requests_max:
            if calls := take_together(self._queue, self._size_bytes_max):
                self._start(calls)

    def _start(self, calls: list[BatchedCall]) -> None:
        shared = self._share(calls)
        self._attempt(shared, self._connections.ready(shared.retry_state.address), self._params(shared.joined()))

    def _share(self, calls: list[BatchedCall]) -> SharedRequest:
        retry_state = RetryState(self._method, self._operation.kind, self._router, self._destination)
        shared = SharedRequest(calls, retry_state, len(calls))
        self._in_flight[shared] = None
        for call in calls:
            self._waiting_events -= call.batch.count
            call.shared = shared
        return shared

    def _attempt(self, shared: SharedRequest, connection: Connection | None, params: Sequence[object]) -> None:
        shared.sent = try_send(connection, shared.retry_state, params, partial(self._first_attempt_ended, shared))
        if shared.sent is None:
            shared.task = self._loop.create_task(self._carry(shared, None))

    def _first_attempt_ended(self, shared: SharedRequest, reply: ReplyOrError) -> None:
        """Hand out the results if a request's first attempt succeeded, or else start a task that retries it."""
        if shared not in self._in_flight:
            return
        if isinstance(reply, RpcResponse) and reply.error is None:
            shared.retry_state.succeeded()
            self._settle(shared, reply)
            self._end(shared)
        elif shared.turn is None:
            shared.task = self._loop.create_task(self._carry(shared, reply))
        else:
            shared.retry_state.failed_ahead(reply.error if isinstance(reply, RpcResponse) else None)
            shared.task = self._loop.create_task(self._carry(shared, None))

    async def _carry(self, shared: SharedRequest, reply: ReplyOrError | None) -> None:
        try:
            if shared.turn is not None:
                await shared.turn
                shared.retry_state.resume()
            response = await send_with_retries(
                self._connections,
                shared.retry_state,
                lambda: self._params(shared.joined()),
                reply,
                await_history=partial(self._await_history, shared),
                shed=partial(self._shed, shared),
            )
            self._settle(shared, response)
        except ClientError as error:
            if shared.retry_state.is_rejected and len(shared.calls) > 1:
                self._split(shared)
            else:
                self._fail(shared, error)
        finally:
            self._end(shared)

    async def _await_history(self, shared: SharedRequest, pause_s: float) -> None:
        """Pause a request that was refused for lack of history, and let the other calls go on without it."""
        self._set_aside.add(shared)
        if self._queue and not self._is_flush_due:
            self._flush_soon()
        if len(shared.waited_for()) > 1 and len(self._set_aside) < SET_ASIDE_MAX:
            self._halve(shared)
        await asyncio.sleep(pause_s)
        while ending := [call.done for call in shared.waited_for() if self._is_about_to_expire(call)]:
            await asyncio.wait(ending)

    def _shed(self, refused: SharedRequest) -> None:
        now_s = self._loop.time()
        for call in (*refused.calls, *self._queue):
            if call.done.done() or call.ends_s - now_s > min(SHED_S, call.deadline_s / 2):
                continue
            if call.shared is refused:
                call.fail(refused.retry_state.too_late(call.deadline_s))
            else:
                problem = f"{self._method}: the cluster is too busy to answer within {call.deadline_s:g} s (never sent)"
                call.fail(NotCommitted(problem, self._advice))

    def _is_about_to_expire(self, call: BatchedCall) -> bool:
        return call.ends_s - self._loop.time() < min(LAST_ATTEMPT_S, call.deadline_s / 4)

    def _halve(self, shared: SharedRequest) -> None:
        """Replace a request that is set aside by two that are sent at once, each with half of its calls."""
        calls = shared.waited_for()
        middle = len(calls) // 2
        for half in (calls[:middle], calls[middle:]):
            self._waiting_events += sum(map(_count_of, half))
            part = self._share(half)
            if shared.retry_state.may_have_happened:
                part.retry_state.mark_in_doubt()
            self._set_aside.add(part)
            self._attempt(part, self._connections.ready(part.retry_state.address), self._params(part.joined()))
        if shared.retry_state.may_have_happened:
            self._in_doubt.add(shared.ids())
        self._abandon(shared)

    def _fail(self, shared: SharedRequest, error: ClientError) -> None:
        """Fail all calls of a request. Each gets its own copy of the error, because a traceback belongs to one task."""
        if shared.retry_state.may_have_happened:
            # Record the ids as in doubt now. Another call may send one of them before these callers wake up.
            self._in_doubt.add(shared.ids())
        for call in shared.calls:
            call.fail(copy(error))

    def _split(self, shared: SharedRequest) -> None:
        """Requeue the calls of a rejected shared request to be sent one by one, so that only the invalid call fails."""
        if shared.retry_state.may_have_happened:
            # An earlier attempt may have taken effect. The new requests will not know that, so record its ids here.
            self._in_doubt.add(shared.ids())
        for call in reversed(shared.waited_for()):
            call.is_alone = True
            call.shared = None
            self._waiting_events += call.batch.count
            self._queue.appendleft(call)

    def _settle(self, shared: SharedRequest, response: RpcResponse) -> None:
        """Distribute the results to the calls, in the order in which their events were sent."""
        try:
            count = shared.event_count
            calls = shared.calls
            spans = ((0, count),) if len(calls) == 1 else pairwise(accumulate(map(_count_of, calls), initial=0))
            shares = self._results(response, count, spans)
        except ProtocolError as error:
            self._fail(shared, shared.retry_state.not_understood(f"the answer cannot be read: {error}"))
            return
        for place, call in enumerate(calls):
            if not call.done.done():
                call.done.set_result(shares[place])

    def _end(self, shared: SharedRequest) -> None:
        self._forget(shared)
        self._has_single_caller = len(shared.calls) == 1 and not self._queue
        if self._queue and not self._is_flush_due:
            self._flush_soon()

    def _forget(self, shared: SharedRequest) -> None:
        self._in_flight.pop(shared, None)
        self._set_aside.discard(shared)
        shared.task = None  # A cancelled task keeps its traceback, which refers to the request.

    def _expire_due(self, now_s: float) -> float:
        next_s = inf
        for call in self._calls:
            if call.ends_s <= now_s:
                self._expire(call)
            elif call.ends_s < next_s:
                next_s = call.ends_s
        return next_s

    def _expire(self, call: BatchedCall) -> None:
        if call.shared is not None:
            call.fail(call.shared.retry_state.out_of_time(call.deadline_s))
            return
        call.fail(
            NotCommitted(
                f"{self._method}: not sent within {call.deadline_s:g} s: {self._waiting_events} events wait behind "
                f"{self._active_count} unanswered requests",
                self._advice,
            )
        )

    def _leave(self, call: BatchedCall) -> None:
        """Clean up after a call that failed or was cancelled. If it is queued, `take_together` discards it later."""
        if call.done.done() and not call.done.cancelled():
            # A caller that is cancelled just as its call fails never reads the exception. Read it, or asyncio logs it.
            call.done.exception()
        shared = call.shared
        if shared is None:
            self._waiting_events -= call.batch.count
            return
        if shared.retry_state.may_have_happened:
            self._in_doubt.add(call.batch.ids())
        shared.waiting_count -= 1
        if shared.waiting_count or shared not in self._in_flight:
            return
        # A pipelined part is not kept, because after a failure it would wait for a turn that never comes.
        if shared.turn is not None or not shared.retry_state.try_abandon():
            self._abandon(shared)

    def _abandon(self, shared: SharedRequest) -> None:
        if shared.task is not None:
            shared.task.cancel()
        self._end(shared)


class EventBatcher(Batcher[CallResults]):
    def _params(self, joined: bytes) -> Sequence[object]:
        return (joined,)

    def _results(self, response: RpcResponse, count: int, spans: Spans) -> list[CallResults]:
        timestamp, numbers = decode_value(self._operation.reply_decoder, response.result)
        if len(numbers) != count:
            raise ProtocolError(f"{len(numbers)} results came for {count} events")
        if count == 1:
            return [(timestamp, numbers)]
        return [(timestamp + start, numbers[start:end]) for start, end in spans]


class LingerBatcher(EventBatcher):
    """A batcher that briefly delays calls to form larger batches. It suits a gateway, whose calls arrive one by one.

    While a request is in flight, new calls wait for its reply. They wait at most LINGER_S, even if the link is slow.
    """

    _linger_timer: asyncio.TimerHandle | None = None

    def _flush_soon(self) -> None:
        if not self._active_count or self._waiting_events >= LINGER_EVENTS_MAX:
            super()._flush_soon()
        elif self._linger_timer is None:
            self._linger_timer = self._loop.call_later(LINGER_S, self._flush)

    def _flush(self) -> None:
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        super()._flush()

    def _end(self, shared: SharedRequest) -> None:
        # Send the next request before the callers of this one wake up, so that the cluster works while they do.
        self._forget(shared)
        if self._queue and not self._active_count and not self._is_flush_due:
            self._flush()
        super()._end(shared)


# The most bytes of ids in a shared lookup, about 100 UUIDs. Every node accepts a message of 4096 bytes, however it is
# configured, and larger batches would gain little. A lookup with more ids gets its own request.
SHARED_BYTES_MAX: Final = 4096 - ENVELOPE_BYTES_MAX
# A client keeps at most this many lookup batchers. Each value of `read` needs its own, and a program may use many.
LOOKUP_BATCHERS_MAX: Final = 16


class LookupBatcher(Batcher[list[Any]]):
    """Batches concurrent lookups by id that have the same operation and the same `read` mode."""

    # Lookups go to several nodes. The limit on requests in flight is high, so that one silent node does not use it up.
    _requests_max = 8
    _size_bytes_max = SHARED_BYTES_MAX
    _advice = ASK_AGAIN

    def __init__(
        self, operation: Operation[LookupRequest, Any], connections: ConnectionPool, router: Router, read: Read
    ) -> None:
        super().__init__(operation, connections, router, InDoubtIds())
        self._read = read
        self._destination = Destination.of_read(read)

    def _params(self, joined: bytes) -> Sequence[object]:
        return Raw(joined), self._read

    def _results(self, response: RpcResponse, count: int, spans: Spans) -> list[list[Any]]:
        records = decode_value(self._operation.reply_decoder, response.result)
        if len(records) != count:
            raise ProtocolError(f"{len(records)} results came for {count} ids")
        return [records[start:end] for start, end in spans]
