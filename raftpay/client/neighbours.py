"""Learns which nodes stand in the client's own zone, which any node knows from its cluster file, and which follow.

Until the first answer, and if there is no such node, all nodes count as equally near.
"""

import asyncio
import contextlib
from typing import Final

from raftpay.client.attempts import send_with_retries
from raftpay.client.connection import ConnectionPool
from raftpay.client.followers import FollowerReads
from raftpay.client.routing import RetryState, Router
from raftpay.errors import ClientError, ProtocolError
from raftpay.operations import Operations, Request, RetryKind
from raftpay.wire.rpc import decode_value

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
                well = {one.client for one in near or members if one.name != listed.leader and not one.sickness}
                await self.followers.renew([address for address in self._router.others("") if address in well])

    async def close(self) -> None:
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)
        await self.followers.close()
