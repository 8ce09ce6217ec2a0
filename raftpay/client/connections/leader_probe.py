"""Looks for the leader in the background: when a node is silent while a response is due, or a follower stands in.

The connections of a stopped or unreachable process stay open, and waiting for their timeout would take seconds. So the
silent connection is closed early if another node confirms that it is the leader now. A leader that is merely slow keeps
its clients. So does a follower that a caller has chosen with `address`, because no other node can answer that caller.

A leader is often slow because the cluster is overloaded, and then every client probes. So a probe is one handshake with
one node, and probes become rarer while that node still names the silent one.

A follower answers a linearizable lookup only after asking the leader, so the leader is quicker. Lookups move once the
leader itself has answered a handshake. No call waits for that, so a client that cannot reach the leader loses nothing.
"""

import asyncio
from collections import Counter
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from raftpay.backoff import backoff_s
from raftpay.client.connections.connection import Connection
from raftpay.client.connections.live_ledger import KnownClusters, greeting_of
from raftpay.client.connections.pool import ConnectionPool
from raftpay.client.routing import Router
from raftpay.errors import ProtocolError
from raftpay.futures import cancel_and_wait
from raftpay.protocol import Operations, Request, Welcome
from raftpay.protocol.ledger_state import LedgerState, state_of

ANSWER_S_MAX: Final = 0.5
# The first and the longest pause after a node has named a leader that does not answer, such as the silent one.
CONFIRMED_PAUSE_S: Final = 0.1
CONFIRMED_PAUSE_S_MAX: Final = 0.4
# The node with the fewest misses is asked. Naming no usable leader is one miss, and these count as more.
_DIAL_MISSES: Final = 3
_OTHER_CLUSTER_MISSES: Final = 6
_SILENCE_MISSES: Final = 12


@dataclass
class _Inquiry:
    """What the probes have found during one silence of a connection."""

    began_s: float
    misses: Counter[str] = field(default_factory=Counter)
    # The nodes whose answer is awaited. They may be silent too, so the next probe does not wait for them.
    asked: set[str] = field(default_factory=set)
    pause_count: int = 0
    next_s: float = float("-inf")


class LeaderProbe:
    """Runs the probes for a new leader."""

    def __init__(self, connections: ConnectionPool, router: Router) -> None:
        self._connections = connections
        self._chooser = connections.chooser
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._inquiries: WeakKeyDictionary[Connection, _Inquiry] = WeakKeyDictionary()
        self._probes: dict[asyncio.Task[None], None] = {}
        self._is_leaving = False
        router.on_stand_in = self._check_stand_in

    def _check_stand_in(self) -> None:
        """Ask whom the node follows now, because its last handshake may be from before an election."""
        connection = self._connections.ready(self._router.leader or "")
        if connection is not None and connection.epoch.leader_address is not None and len(self._chooser.given) > 1:
            self._chooser.ping(connection)

    def leave_if_follower(self, greeted: Connection) -> None:
        """Look for the leader if its requests go to this node, whose handshake has just named another."""
        node = greeted.epoch
        named = node.leader_address
        if greeted.address != self._router.leader or node.is_ready or not named or self._is_leaving:
            return
        given = self._chooser.given
        # Behind tunnels the named address may lead anywhere, but one of the user's own may lead to the leader.
        addresses = [named] if greeted.address in node.members or named in given else given
        self._is_leaving = True
        self._start(self._leave(greeted, addresses))

    async def _leave(self, follower: Connection, addresses: Sequence[str]) -> None:
        for address in addresses:
            node = await self._greet(address, follower)
            if self._router.leader != follower.address:
                break
            if node is not None and node.is_ready and _is_same_cluster(node, follower.epoch):
                self._router.found_leader(address)
                break
        self._is_leaving = False

    def begin(self, silent: Connection) -> None:
        inquiry = self._inquiries.get(silent)
        if inquiry is None or inquiry.began_s != silent.served_at:
            inquiry = self._inquiries[silent] = _Inquiry(silent.served_at)
        others = [one for one in self._router.others(silent.address) if one not in inquiry.asked]
        if not others or self._loop.time() < inquiry.next_s:
            return

        def rank(address: str) -> tuple[int, float]:
            misses = inquiry.misses[address] + (0 if address in silent.epoch.members else _OTHER_CLUSTER_MISSES)
            return misses + (0 if self._connections.ready(address) else _DIAL_MISSES), self._router.rng.random()

        self._start(self._probe(silent, min(others, key=rank), inquiry))

    def _start(self, probe: Coroutine[object, object, None]) -> None:
        task = self._loop.create_task(probe)
        self._probes[task] = None
        task.add_done_callback(self._probes.pop)

    async def close(self) -> None:
        self._router.on_stand_in = lambda: None
        await cancel_and_wait(*self._probes)

    async def _probe(self, silent: Connection, address: str, inquiry: _Inquiry) -> None:
        inquiry.asked.add(address)
        witness = await self._greet(address, silent)
        inquiry.asked.remove(address)
        if witness is None or not witness.leader_address:
            inquiry.misses[address] += _SILENCE_MISSES if witness is None else 1
            return
        named = witness.leader_address
        if named == silent.address:
            self._pause(inquiry)
            return
        leader = witness if named == address else await self._greet(named, silent)
        if leader is None and address in silent.epoch.members:
            # A new leader is slow to accept a crowd of clients. Dialling further followers would not help.
            self._pause(inquiry)
        elif leader is None or not _replaces(leader, silent.epoch, self._chooser.known.clusters):
            inquiry.misses[address] += 1
        elif silent.is_open and not self._router.is_pinned_follower(silent.address):
            self._router.accept_leader_hint(named, by=silent.address)
            silent.abort(f"it is silent, and {named} leads now")

    def _pause(self, inquiry: _Inquiry) -> None:
        pause_s = backoff_s(inquiry.pause_count, CONFIRMED_PAUSE_S, CONFIRMED_PAUSE_S_MAX, self._router.rng.uniform)
        inquiry.next_s = self._loop.time() + pause_s
        inquiry.pause_count += 1

    async def _greet(self, address: str, silent: Connection) -> Welcome | None:
        """Return whom the node at this address follows, or None if it is down, foreign or the silent node itself."""
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                connection = await self._connections.connect(address)
                if connection.peer == silent.peer or self._chooser.foreign_reason(connection) is not None:
                    return None
                if connection.epoch.leader_address is None:
                    # An older release names the leader only in its status.
                    return greeting_of(await connection.fetch(Operations.status, Request(), is_internal=True))
                return await connection.fetch(Operations.greet, self._chooser.known.greeting, is_internal=True)
        except (OSError, ProtocolError):
            return None


def _replaces(leader: Welcome, silent: Welcome, clusters: KnownClusters) -> bool:
    """Return whether `leader` now leads the silent node's ledger, and not a standby, a predecessor or a test copy."""
    if not leader.is_ready or leader.is_copy != silent.is_copy or clusters.is_replaced(leader):
        return False
    # Do not go by `is_open`: a replaced leader with a synchronous backup never applies its closing entry.
    return _is_same_cluster(leader, silent) or state_of(leader) is LedgerState.LIVE


def _is_same_cluster(one: Welcome, other: Welcome) -> bool:
    return (one.number, one.founding_id, one.is_copy) == (other.number, other.founding_id, other.is_copy)
