"""The resource limits of one gateway worker, and the fair sharing of its connections and CPU time among tokens.

docs/develop/http.md states the limits. Memory is shared in the same way by wire/fair_share.py.
"""

import asyncio
import types
from collections.abc import Coroutine, Generator
from dataclasses import dataclass
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from raftpay.wire.fair_share import LoopTimeBudget


@dataclass(frozen=True, slots=True)
class Limits:
    # The largest request body for a single account, transfer or transaction.
    body_bytes_max: int = 256 * 1024
    # The largest request body for a batch or an ISO 20022 message.
    bulk_bytes_max: int = 8 * 1024 * 1024
    # The bodies of all requests in progress can use this much memory, and unread replies as much again.
    held_bytes_max: int = 128 * 1024 * 1024
    # How long a request body may take to arrive.
    body_s_max: float = 20.0
    # An idle connection is closed after this time. It exceeds the 60 s for which proxies commonly reuse one.
    idle_s_max: float = 75.0
    # How long the cluster may take to answer.
    deadline_s: float = 10.0
    # The longest wait that a long poll may ask for.
    wait_s_max: float = 60.0
    # This limits the open connections, and separately the requests in progress, which may outlast their connections.
    connections_max: int = 10_000
    # At most this many raftpay clients are cached. A token that both reads and writes needs two.
    clients_max: int = 256
    # An address gets 429 instead of 401 after this many wrong tokens within `failed_logins_s`.
    failed_logins_max: int = 10
    failed_logins_s: float = 60.0
    # After a wrong token, the next login from an address with recent failures waits this long.
    failed_login_pause_s: float = 0.05


Reply = TypeVar("Reply")
# At most this many of a token's waiting requests are woken in each iteration of the event loop.
_WOKEN_MAX: Final = 64
# While at most this many requests are in progress, quick ones run without the TokenScheduler, which would add a tenth
# to their cost. Together they take about as long as one token may use in an iteration of the event loop.
UNSCHEDULED_MAX: Final = 128


class ConnectionsByToken:
    """Tracks the open HTTP connections by the token that last used each. Unauthenticated ones count under ""."""

    def __init__(self) -> None:
        self._tokens: dict[asyncio.Transport, str] = {}
        # The connections of each token, oldest first.
        self._of_token: dict[str, dict[asyncio.Transport, None]] = {}

    def __len__(self) -> int:
        return len(self._tokens)

    def assign(self, connection: asyncio.Transport, token: str = "") -> None:
        if self._tokens.get(connection) != token and not connection.is_closing():
            self.forget(connection)
            self._tokens[connection] = token
            self._of_token.setdefault(token, {})[connection] = None

    def forget(self, connection: asyncio.Transport) -> None:
        if (token := self._tokens.pop(connection, None)) is not None:
            del self._of_token[token][connection]
            if not self._of_token[token]:
                del self._of_token[token]

    def make_room(self) -> None:
        """Close the oldest connection of the token that has the most connections."""
        most = max(self._of_token.values(), key=len)
        self.forget(oldest := next(iter(most)))
        oldest.abort()


class TokenScheduler:
    """Shares the event loop's CPU time fairly among tokens. It must be created on the running loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._turns = LoopTimeBudget(self._loop)
        self._queues: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @types.coroutine
    def run(self, token: str, work: Coroutine[Any, None, Reply]) -> Generator[Any, None, Reply]:
        """Await the coroutine `work`, and delay its next slice whenever its token has used up its share of CPU time."""
        turns, clock = self._turns, self._loop.time
        awaited: tuple[object, ...] = ()
        while True:
            interruption: BaseException | None = None
            try:
                yield from awaited
                if not turns.has_time(token):
                    yield from self._wait_turn(token).__await__()
            except BaseException as error:  # noqa: BLE001 - passed on to the work, as `await` would
                interruption = error
            begun_s = clock()
            try:
                awaited = (work.send(None) if interruption is None else work.throw(interruption),)
            except StopIteration as end:
                reply: Reply = end.value
                return reply
            finally:
                # uvloop's clock counts milliseconds, so it stands still during most slices.
                if clock() != begun_s:
                    turns.charge(token, begun_s)

    async def _wait_turn(self, token: str) -> None:
        async with self._queues.setdefault(token, asyncio.Semaphore(_WOKEN_MAX)):
            while not self._turns.try_start(token, (turn := asyncio.Event()).set):
                await turn.wait()
