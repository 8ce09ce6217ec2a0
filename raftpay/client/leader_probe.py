"""Asks the other nodes when one falls silent while a response is due: does the cluster have a new leader?

A killed process's connections break at once. Those of a stopped or unreachable one stay open and silent, and waiting
until they count as lost would take seconds. So the other nodes are asked. The silent connection is closed only if
another node says that it leads itself: a leader that is merely slow keeps its clients. So does a follower that a caller
has asked by its address: that another node leads says nothing about it.
"""

import asyncio
from typing import Final

from raftpay.client.connection import Connection, ConnectionPool
from raftpay.client.routing import Router
from raftpay.errors import ProtocolError
from raftpay.protocol import NodeStatus, Operations, Request
from raftpay.wire.rpc import RpcResponse, decode_value

ANSWER_S_MAX: Final = 0.5


class LeaderProbe:
    """The inquiries in progress, one at a time per silent connection."""

    def __init__(self, connections: ConnectionPool, router: Router) -> None:
        self._connections = connections
        self._router = router
        self._probes: dict[Connection, asyncio.Task[None]] = {}

    def begin(self, silent: Connection) -> None:
        if silent not in self._probes:
            task = self._probes[silent] = asyncio.create_task(self._probe(silent))
            task.add_done_callback(lambda _: self._probes.pop(silent, None))

    async def close(self) -> None:
        tasks = list(self._probes.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _probe(self, silent: Connection) -> None:
        for address in self._router.others(silent.address):
            status = await self._status(address, silent)
            named = status.leader_address if status is not None else None
            if named is None or named == silent.address:
                continue
            leader = status if named == address else await self._status(named, silent)
            if leader is not None and _replaces(leader, silent) and not self._router.is_pinned_follower(silent.address):
                self._router.accept_leader_hint(named, by=silent.address)
                silent.abort(f"it is silent, and {leader.name} leads now")
                return

    async def _status(self, address: str, silent: Connection) -> NodeStatus | None:
        """The status of the node at this address; None if there is none, or if it is the silent node itself."""
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                connection = await self._connections.connect(address)
                if connection.peer == silent.peer:
                    return None
                reply = await connection.ask(Operations.status.name, Request())
        except OSError:
            return None
        if not isinstance(reply, RpcResponse) or reply.error is not None:
            return None
        try:
            return decode_value(Operations.status.reply_decoder, reply.result)
        except ProtocolError:
            return None


def _replaces(leader: NodeStatus, silent: Connection) -> bool:
    """The leader of a standby or of a copy says nothing about the silent node."""
    epoch, own = leader.epoch, silent.epoch
    return leader.is_ready and epoch.is_copy == own.is_copy and (epoch.is_open or epoch.number == own.number)
