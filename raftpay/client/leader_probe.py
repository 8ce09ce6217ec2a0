"""Asks the other nodes whether there is a new leader when a node falls silent while a response is due.

The connections of a stopped or unreachable process stay open, and waiting for their timeout would take seconds. So the
silent connection is closed early if another node confirms that it is the leader now. A leader that is merely slow keeps
its clients. So does a follower that a caller has chosen with `address`, because no other node can answer that caller.
"""

import asyncio
from functools import partial
from typing import Final

from raftpay.client.connection import Connection, ConnectionPool
from raftpay.client.live_ledger import KnownClusters, greeting_of
from raftpay.client.routing import Router
from raftpay.errors import ProtocolError
from raftpay.protocol import NodeStatus, Operations, Request, Welcome
from raftpay.protocol.ledger_state import LedgerState, state_of
from raftpay.wire.rpc import RpcResponse, decode_value

ANSWER_S_MAX: Final = 0.5


class LeaderProbe:
    """Runs the probes for a new leader. It asks all nodes at once, because some of them may be silent too."""

    def __init__(self, connections: ConnectionPool, router: Router) -> None:
        self._connections = connections
        self._router = router
        # The probes in progress, by the silent connection and the address that is asked about it.
        self._probes: dict[tuple[Connection, str], asyncio.Task[None]] = {}

    def begin(self, silent: Connection) -> None:
        for address in self._router.others(silent.address):
            if (silent, address) not in self._probes:
                task = self._probes[silent, address] = asyncio.create_task(self._probe(silent, address))
                task.add_done_callback(partial(self._forget, (silent, address)))

    def _forget(self, key: tuple[Connection, str], _: asyncio.Task[None]) -> None:
        del self._probes[key]

    async def close(self) -> None:
        tasks = list(self._probes.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _probe(self, silent: Connection, address: str) -> None:
        status = await self._status(address, silent)
        named = status.leader_address if status is not None else None
        if named is None or named == silent.address:
            return
        leader = status if named == address else await self._status(named, silent)
        if leader is None or not silent.is_open or self._router.is_pinned_follower(silent.address):
            return
        if _replaces(leader, silent.epoch, self._connections.known.clusters):
            self._router.accept_leader_hint(named, by=silent.address)
            silent.abort(f"it is silent, and {leader.name} leads now")

    async def _status(self, address: str, silent: Connection) -> NodeStatus | None:
        """Return the status of the node at this address, or None if it does not answer or is the silent node itself."""
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                connection = await self._connections.connect(address)
                if connection.peer == silent.peer:
                    return None
                reply = await connection.ask(Operations.status.name, Request(), is_internal=True)
        except OSError:
            return None
        if not isinstance(reply, RpcResponse) or reply.error is not None:
            return None
        try:
            return decode_value(Operations.status.reply_decoder, reply.result)
        except ProtocolError:
            return None


def _replaces(leader: NodeStatus, silent: Welcome, clusters: KnownClusters) -> bool:
    """Return whether `leader` now leads the silent node's ledger, and not a standby, a predecessor or a test copy."""
    epoch = leader.epoch
    if not leader.is_ready or epoch.is_copy != silent.is_copy or clusters.is_replaced(greeting_of(leader)):
        return False
    is_same_cluster = epoch.number == silent.number and leader.founding_id == silent.founding_id
    # Do not go by `epoch.is_open`: a replaced leader with a synchronous backup never applies its closing entry.
    return is_same_cluster or state_of(leader) is LedgerState.LIVE
