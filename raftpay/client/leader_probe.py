"""Asks the other nodes whether there is a new leader when a node falls silent while a response is due.

The connections of a stopped or unreachable process stay open, and waiting for their timeout would take seconds. So the
silent connection is closed early if another node confirms that it is the leader now. A leader that is merely slow keeps
its clients. So does a follower that a caller has chosen with `address`, because no other node can answer that caller.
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
    """Runs the probes for a new leader, at most one at a time for each silent connection."""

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
        """Return the status of the node at this address, or None if it does not answer or is the silent node itself."""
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
    """Return whether `leader` now leads the silent node's ledger, and not a standby or a test copy of that ledger."""
    epoch, own = leader.epoch, silent.epoch
    return leader.is_ready and epoch.is_copy == own.is_copy and (epoch.is_open or epoch.number == own.number)
