"""The gateway's limits. Each holds for one worker. docs/guides/http.md states them.

Shares a worker's connections and time by token, as a node does by name. Memory is shared with wire/fair_share.py.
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
    """body_bytes_max: of one account, transfer or transaction. bulk_bytes_max: of a batch or an ISO 20022 message.

    held_bytes_max: of the bodies of all requests in progress, and of unread replies.
    body_s_max: for a body to arrive.
    idle_s_max: for the head of the next request to arrive. Proxies commonly reuse a connection for 60 s.
    deadline_s: for the cluster to answer. wait_s_max: of a long poll; the most that a caller may ask for.
    connections_max: also of requests in progress, which may outlast their connections.
    clients_max: native clients, each with a connection to some nodes: two for a token that reads and writes.
    failed_logins_max: wrong tokens from one address within failed_logins_s that get 401, and not 429.
    failed_login_pause_s: after a wrong token (authentication.py).
    """

    body_bytes_max: int = 256 * 1024
    bulk_bytes_max: int = 8 * 1024 * 1024
    held_bytes_max: int = 128 * 1024 * 1024
    body_s_max: float = 20.0
    idle_s_max: float = 75.0
    deadline_s: float = 10.0
    wait_s_max: float = 60.0
    connections_max: int = 10_000
    clients_max: int = 256
    failed_logins_max: int = 10
    failed_logins_s: float = 60.0
    failed_login_pause_s: float = 0.05


Reply = TypeVar("Reply")
# Of a token's waiting requests, so many are woken in each turn of the event loop.
_WOKEN_MAX: Final = 64


class ConnectionsByToken:
    """The open connections, each counted for the token that used it last. Until then it is a stranger's, ""."""

    def __init__(self) -> None:
        self._tokens: dict[asyncio.Transport, str] = {}
        # The oldest first.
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
        """Closes the oldest connection of whoever has the most."""
        most = max(self._of_token.values(), key=len)
        self.forget(oldest := next(iter(most)))
        oldest.abort()


class TokenScheduler:
    """Create it on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._turns = LoopTimeBudget(self._loop)
        self._queues: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @types.coroutine
    def run(self, token: str, work: Coroutine[Any, None, Reply]) -> Generator[Any, None, Reply]:  # Any: futures
        """Awaits the work, but continues it after each of its waits only when the token has time left."""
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
                turns.charge(token, begun_s)

    async def _wait_turn(self, token: str) -> None:
        async with self._queues.setdefault(token, asyncio.Semaphore(_WOKEN_MAX)):
            while not self._turns.try_start(token, (turn := asyncio.Event()).set):
                await turn.wait()
