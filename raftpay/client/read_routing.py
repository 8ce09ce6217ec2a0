"""Spreads the queries that go through history over the followers, which leaves the leader's time to payments.

A follower answers only once it has all that the leader had committed, so such a query stays linearizable. It gets one
attempt: if that fails, or the follower falls behind meanwhile, the query goes to the leader like any other.

Learns which nodes stand in the client's own zone, which any node knows from its cluster file, and which follow.

Until the first answer, and if there is no such node, all nodes count as equally near.
"""

import asyncio
import contextlib
import random
from collections.abc import Sequence
from typing import Final

from raftpay.client.attempts import send_with_retries
from raftpay.client.connection import Connection, ConnectionPool, ReplyOrError
from raftpay.client.routing import RetryState, Router, is_final
from raftpay.errors import ClientError, ProtocolError
from raftpay.protocol import LookupRequest, Operations, Request, RetryKind
from raftpay.wire.rpc import Params, RpcResponse, decode_value

# A follower that has answered no query for so long is probed. Sooner than leader_probe.py takes a long query for silence.
QUIET_S: Final = 0.15
# One that needs longer than this to catch up with the leader lags.
LAG_S_MAX: Final = 0.5
# A shorter deadline would leave no time to ask the leader afterwards.
DEADLINE_S_MIN: Final = 2.0


class FollowerReads:
    """addresses: of those that are in use. One that fails stays out until the next `renew`."""

    def __init__(self, connections: ConnectionPool, rng: random.Random) -> None:
        self._connections, self._rng = connections, rng
        self._loop = asyncio.get_running_loop()
        self.addresses: list[str] = []
        # By address: the queries under way, and the task that watches over them.
        self._waiting: dict[str, dict[asyncio.Future[ReplyOrError | None], None]] = {}
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._have_answered: set[str] = set()

    async def renew(self, addresses: Sequence[str]) -> None:
        """Use those of them that keep up."""
        are_current = await asyncio.gather(*map(self._is_current, addresses))
        self.addresses = [address for address, is_current in zip(addresses, are_current, strict=True) if is_current]
        # So that clients with one query at a time do not all prefer the same.
        self._rng.shuffle(self.addresses)

    def avoid(self, address: str) -> None:
        with contextlib.suppress(ValueError):
            self.addresses.remove(address)

    async def ask(self, retry_state: RetryState, params: Params) -> RpcResponse | None:
        """The answer of the least busy follower, or a rejection that any node would give; otherwise None."""
        connection = self._choose()
        if connection is None:
            return None
        address = connection.address
        answer: asyncio.Future[ReplyOrError | None] = self._loop.create_future()
        waiting = self._waiting.setdefault(address, {})
        waiting[answer] = None
        if address not in self._watches:
            self._watches[address] = self._loop.create_task(self._watch(address))
        try:
            method = retry_state.method_for(connection.epoch)
            connection.request(method, params, lambda reply: _settle(answer, reply), coalesces=len(waiting) > 1)
            retry_state.sent()
            reply = await answer
        except ConnectionError:
            reply = None
        finally:
            del waiting[answer]
        if isinstance(reply, RpcResponse) and (reply.error is None or is_final(reply.error)):
            self._have_answered.add(address)
            # A node checks rights before it has caught up, so only the leader is sure to know the latest grant.
            return None if reply.error is not None and reply.error.code == "forbidden" else reply
        self.avoid(address)
        return None

    async def close(self) -> None:
        watches = list(self._watches.values())
        for watch in watches:
            watch.cancel()
        await asyncio.gather(*watches, return_exceptions=True)

    def _choose(self) -> Connection | None:
        while self.addresses:
            address = min(self.addresses, key=lambda one: len(self._waiting.get(one, ())))
            self.addresses.remove(address)
            if (connection := self._connections.ready(address)) is not None:
                self.addresses.append(address)
                return connection
        return None

    async def _watch(self, address: str) -> None:
        """Gives up on a follower that neither answers nor passes a probe. A node answers the queries of a connection
        in order, so the probe also fails behind a read that hangs on its disk.
        """
        waiting = self._waiting[address]
        while waiting:
            self._have_answered.discard(address)
            await asyncio.sleep(QUIET_S)
            if waiting and address not in self._have_answered and not await self._is_current(address):
                for answer in waiting:
                    _settle(answer, None)
        del self._watches[address]

    async def _is_current(self, address: str) -> bool:
        """Whether it soon answers a linearizable lookup of nothing."""
        try:
            connection = await self._connections.connect(address)
            async with asyncio.timeout(LAG_S_MAX):
                reply = await connection.ask(Operations.lookup_accounts.name, LookupRequest([]))
        except OSError:
            return False
        return isinstance(reply, RpcResponse) and reply.error is None


def _settle(answer: asyncio.Future[ReplyOrError | None], reply: ReplyOrError | None) -> None:
    if not answer.done():
        answer.set_result(reply)


# A near node that failed is tried again after this time.
REFRESH_EVERY_S: Final = 10.0
DISCOVERY_TIMEOUT_S: Final = 5.0


class NodeDiscovery:
    """zone: the client's; "" if it has none. followers: those that are well, and as near as the leader."""

    def __init__(self, zone: str, connections: ConnectionPool, router: Router) -> None:
        self._zone, self._connections, self._router = zone, connections, router
        self._loop = asyncio.get_running_loop()
        self._next_s = float("-inf")
        self._asking: asyncio.Task[None] | None = None
        self.followers: Final = FollowerReads(connections, router.rng)
        self._wants_followers = False

    def refresh(self, *, for_followers: bool = False) -> None:
        """Ask which nodes are near, unless that was done a moment ago. Does not wait for the answer."""
        self._wants_followers |= for_followers
        if (self._zone or for_followers) and self._loop.time() >= self._next_s:
            self._next_s = self._loop.time() + REFRESH_EVERY_S
            self._asking = self._loop.create_task(self._ask())

    async def _ask(self) -> None:
        retry_state = RetryState(Operations.members.name, RetryKind.QUESTION, self._router, wants_leader=False)
        # What is known stays in use until the next look.
        with contextlib.suppress(ClientError, ProtocolError, TimeoutError):
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                response = await send_with_retries(self._connections, retry_state, Request)
            listed = decode_value(Operations.members.reply_decoder, response.result)
            # One that the others do not reach would be asked in vain, or keep the program waiting.
            members = [member for member in listed.members if member.connected]
            near = [member for member in members if self._zone and member.zone == self._zone]
            self._router.prefer([member.client for member in near])
            if self._wants_followers:
                healthy = {one.client for one in near or members if one.name != listed.leader and not one.sickness}
                await self.followers.renew([address for address in self._router.others("") if address in healthy])

    async def close(self) -> None:
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)
        await self.followers.close()
