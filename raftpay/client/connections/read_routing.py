"""Takes read load off the leader: it finds nearby nodes and healthy followers, and sends history queries to followers.

A follower answers only once it has everything that the leader had committed, so such a query stays linearizable. The
follower gets one attempt. If that fails, or the follower falls behind meanwhile, the query goes to the leader.

A node is near if it is in the client's zone. While no node is known to be near, no node is preferred.
"""

import asyncio
import contextlib
import logging
import random
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Final

from raftpay.client.connections.attempts import send_with_retries, with_time_left
from raftpay.client.connections.connection import Connection, ReplyOrError
from raftpay.client.connections.deadlines import DeadlineTimer
from raftpay.client.connections.pool import ConnectionPool
from raftpay.client.log import log
from raftpay.client.retries import RetryState, is_final
from raftpay.client.routing import Destination, Router
from raftpay.errors import ClientError, ProtocolError
from raftpay.futures import cancel_and_wait, resolve
from raftpay.protocol import LookupRequest, Operations, Request, RetryKind, Scan
from raftpay.wire.rpc import Params, RpcResponse, decode_value

# Probe a follower that has answered no pending query for this long. Waiting for SUSPICION_S (core.py) would be too
# late: a follower that is busy with a long query would then be mistaken for a silent node.
QUIET_S: Final = 0.15
# A follower that needs longer than this to catch up with the leader is considered to lag, and is not used.
LAG_S_MAX: Final = 0.5
# Only queries with at least this deadline try a follower, so that there is time left to ask the leader afterwards.
DEADLINE_S_MIN: Final = 2.0
# At most this many grouped queries go to a follower in one write.
GROUP_SIZE_MAX: Final = 32

# How a query to a follower ends. None means that the follower was given up, and TimeoutError that the deadline passed.
_Ending = ReplyOrError | TimeoutError | None


def tries_follower(operation: object, retry_state: RetryState, given_count: int, deadline_s: float) -> bool:
    # A user who gives a single address wants exactly that node or proxy.
    has_choice = not retry_state.is_pinned and given_count > 1 and deadline_s >= DEADLINE_S_MIN
    return isinstance(operation, Scan) and retry_state.destination is Destination.LEADER and has_choice


class FollowerReads:
    """Sends queries to the least busy follower, and stops using followers that fail or lag."""

    def __init__(self, connections: ConnectionPool, rng: random.Random) -> None:
        self._connections = connections
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        # The followers in use. A follower that fails is left out until the next `renew`.
        self.addresses: list[str] = []
        # The queries that await a reply, by the address of the follower that was asked, each with the end of its
        # deadline.
        self._waiting: defaultdict[str, dict[asyncio.Future[_Ending], float]] = defaultdict(dict)
        self._deadlines = DeadlineTimer(self._expire_due)
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._have_answered: set[str] = set()

    async def renew(self, addresses: Sequence[str]) -> None:
        """Probe the followers at these addresses, and from now on use those that keep up with the leader."""
        are_current = await asyncio.gather(*map(self._try_probe, addresses))
        self.addresses = [address for address, is_current in zip(addresses, are_current, strict=True) if is_current]
        # Shuffle, so that clients that send one query at a time do not all prefer the same follower.
        self._rng.shuffle(self.addresses)

    def avoid(self, address: str) -> None:
        with contextlib.suppress(ValueError):
            self.addresses.remove(address)

    async def ask(
        self, retry_state: RetryState, params: Params, ends_s: float, *, is_grouped: bool
    ) -> RpcResponse | None:
        """Send a query to the least busy follower, and return its response, or None if the leader must be asked.

        With `is_grouped`, the queries of one loop iteration go to the same follower together, so that it asks the
        leader only once whether it is current. Raises TimeoutError if there is no response at the loop time `ends_s`.
        """
        connection = (is_grouped and self._try_join()) or self._choose()
        if connection is None:
            return None
        address = connection.address
        answer: asyncio.Future[_Ending] = self._loop.create_future()
        waiting = self._waiting[address]
        waiting[answer] = ends_s
        self._deadlines.add(ends_s)
        if address not in self._watches:
            self._watches[address] = self._loop.create_task(self._watch(address))
        try:
            method = with_time_left(
                retry_state.method_for(connection.epoch), connection.epoch, ends_s - self._loop.time()
            )
            coalesces = is_grouped or len(waiting) > 1
            connection.request(method, params, partial(resolve, answer), coalesces=coalesces)
            retry_state.sent()
            reply = await answer
        except ConnectionError:
            reply = None
        finally:
            del waiting[answer]
        if isinstance(reply, TimeoutError):
            raise TimeoutError
        if isinstance(reply, RpcResponse) and (reply.error is None or is_final(reply.error)):
            self._have_answered.add(address)
            # After "forbidden", ask the leader: the follower may not have applied a recent grant of access yet.
            return None if reply.error is not None and reply.error.code == "forbidden" else reply
        log(
            logging.DEBUG, "retrying method=%s reason=%s: this follower lags or has failed", retry_state.method, address
        )
        self.avoid(address)
        return None

    async def close(self) -> None:
        self._deadlines.close()
        await cancel_and_wait(*self._watches.values())

    def _try_join(self) -> Connection | None:
        """Return the connection that `_choose` returned last, if its queries are unwritten and have room for more."""
        connection = self._connections.ready(self.addresses[-1]) if self.addresses else None
        return connection if connection is not None and 0 < connection.coalesced_count < GROUP_SIZE_MAX else None

    def _choose(self) -> Connection | None:
        while self.addresses:
            address = min(self.addresses, key=lambda one: len(self._waiting[one]))
            self.addresses.remove(address)
            if (connection := self._connections.ready(address)) is not None:
                self.addresses.append(address)
                return connection
        return None

    def _expire_due(self, now_s: float) -> float:
        next_s = inf
        for waiting in self._waiting.values():
            for answer, ends_s in waiting.items():
                if ends_s <= now_s:
                    resolve(answer, TimeoutError())
                else:
                    next_s = min(next_s, ends_s)
        return next_s

    async def _watch(self, address: str) -> None:
        """Probe a follower whose queries go unanswered. If the probe fails, give them up, so they go to the leader.

        A node answers a connection's queries in order, so the probe also fails if an earlier read hangs on the disk.
        """
        waiting = self._waiting[address]
        while waiting:
            self._have_answered.discard(address)
            await asyncio.sleep(QUIET_S)
            if waiting and address not in self._have_answered and not await self._try_probe(address):
                for answer in waiting:
                    resolve(answer, None)
        del self._watches[address]

    async def _try_probe(self, address: str) -> bool:
        """Return whether the follower keeps up, by checking that it answers an empty linearizable lookup in time."""
        try:
            connection = await self._connections.connect(address)
            if self._connections.chooser.foreign_reason(connection) is not None:
                return False
            async with asyncio.timeout(LAG_S_MAX):
                reply = await connection.ask(Operations.lookup_accounts.name, LookupRequest([]))
        except OSError:
            return False
        return isinstance(reply, RpcResponse) and reply.error is None


# How often the member list is refreshed. A nearby node that has failed is tried again after this time.
REFRESH_EVERY_S: Final = 10.0
DISCOVERY_TIMEOUT_S: Final = 5.0


class NodeDiscovery:
    """Learns from the member list which nodes are in the client's zone, and which are healthy followers.

    `zone` is "" if the client has none. If any node is in the zone, only followers in that zone are used.
    """

    def __init__(self, zone: str, connections: ConnectionPool, router: Router) -> None:
        self._zone = zone
        self._connections = connections
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._next_s = float("-inf")
        self._asking: asyncio.Task[None] | None = None
        self.followers: Final = FollowerReads(connections, router.rng)
        self._wants_followers = False

    @property
    def is_running(self) -> bool:
        return self._asking is not None and not self._asking.done()

    def refresh(self, *, for_followers: bool = False) -> None:
        """Start refreshing the member list in the background, unless that was done within REFRESH_EVERY_S."""
        self._wants_followers |= for_followers
        if (self._zone or for_followers) and self._loop.time() >= self._next_s:
            self._next_s = self._loop.time() + REFRESH_EVERY_S
            self._asking = self._loop.create_task(self._ask())

    async def _ask(self) -> None:
        retry_state = RetryState(Operations.members.name, RetryKind.QUERY, self._router, Destination.ANY_NODE)
        # If the refresh fails, keep using what is already known until the next refresh.
        with contextlib.suppress(ClientError, ProtocolError, TimeoutError):
            async with asyncio.timeout(DISCOVERY_TIMEOUT_S):
                response = await send_with_retries(self._connections, retry_state, Request)
            listed = decode_value(Operations.members.reply_decoder, response.result)
            # Skip members that the cluster itself cannot reach, because asking them would fail or hang.
            members = [member for member in listed.members if member.connected]
            near = [member for member in members if self._zone and member.zone == self._zone]
            self._router.prefer([member.client for member in near])
            if self._wants_followers:
                healthy = {one.client for one in near or members if one.name != listed.leader and not one.sickness}
                await self.followers.renew([address for address in self._router.others("") if address in healthy])

    async def close(self) -> None:
        await cancel_and_wait(self._asking)
        self._asking = None  # A cancelled task keeps its traceback, which refers to this object.
        await self.followers.close()
