"""Sends the handshakes by which a client finds its ledger, and acts on them.

The rules are in given_ledger.py and live_ledger.py.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from raftpay.client.connections.connection import Connection, DialTimeoutError, OnReply, ReplyOrError
from raftpay.client.connections.live_ledger import KnownLedger, undecided_reason
from raftpay.client.retries import leaves_no_trace
from raftpay.errors import ProtocolError
from raftpay.protocol import Operations, Request, Welcome
from raftpay.protocol.ledger_state import MAYBE_STALE, LedgerState
from raftpay.wire.rpc import RpcError, RpcResponse, decode_value

# How often a client with several addresses asks the nodes for new members, and whether a standby has taken over.
GREET_EVERY_S: Final = 5.0
# A cluster that has closed the client's connection to make room is dialled in only one of this many such turns.
_FULL_GREET_TURNS: Final = 13
# How long a search for the live ledger waits for nodes to answer. Its result is then reused for the same time.
SEARCH_S: Final = 0.75
# Replaces the error `restored` for a client that has nothing to miss, so that the request is sent again.
_MOVING: Final = RpcError("unavailable", "nothing was written: the client has yet to greet the ledger that is open now")


class LedgerChooser:
    """Says which nodes serve the client's ledger. It only reads the pool's `connections` and `overdue`."""

    def __init__(
        self,
        known: KnownLedger,
        given: Sequence[str],
        connections: Mapping[str, Connection],
        overdue: Mapping[str, OSError],
        begin_dial: Callable[[str], asyncio.Future[Any]],
    ) -> None:
        self.given: Final = given
        self._open = connections
        self._overdue = overdue
        # None once the pool is closed.
        self._begin_dial: Callable[[str], asyncio.Future[Any]] | None = begin_dial
        # What the client knows about its ledger. Until it has met an open ledger, each request needs a new handshake.
        self.known: Final = known
        # How many of `known.requests` may still get a reply. After a fork, those of the parent never do.
        self._awaited: Counter[int] = Counter()
        # Called after each handshake, so that the router can follow changes of membership and of the leader.
        self.on_greeting: Callable[[Connection], None] = lambda _: None
        # Runs work once no connection is lent. The blocking Client replaces it (loan.py).
        self.recall: Callable[[Callable[[], None]], None] = lambda work: work()
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        # The handshakes that the current search for the live ledger has sent, and the loop time at which it gives up.
        self._search: list[asyncio.Future[Any]] = []
        self._search_end_s = float("-inf")

    def foreign_reason(self, connection: Connection) -> str | None:
        """Return why this node is not one of the ledger that the client was given, or None if it is."""
        if self._is_accepted(connection):
            return None
        if (reason := self._wrong_id_reason(connection)) is not None:
            return reason
        is_given = connection.address in self.given
        return self.known.clusters.given_ledger.foreign_reason(connection.epoch, is_given=is_given)

    def _is_accepted(self, connection: Connection) -> bool:
        return connection.epoch.founding_id in self.known.clusters.given_ledger.accepted_ids

    def _wrong_id_reason(self, connection: Connection) -> str | None:
        bound = self.known.bound
        if bound is None or connection.cluster_id == bound.cluster_id:
            return None
        return (
            f"the node there belongs to the cluster {connection.cluster_id}, but {bound.path} is for "
            f"{bound.cluster_id}. Use the file of the cluster that you mean, or stop the one that has taken its ports"
        )

    async def review_foreign(self, foreign: Connection) -> None:
        """Renew the evidence against a foreign node, so that the next attempt uses the node if that was outdated."""
        if self._wrong_id_reason(foreign) is not None:
            return
        if foreign.address not in self.given:
            # The node that has named this address may still have been empty at its last handshake.
            for connection in list(self._open.values()):
                if connection.address in self.given and connection.is_idle and not self._is_accepted(connection):
                    self.ping(connection)
        elif not await self._try_reach_own_ledger():
            self.known.clusters.given_ledger.allow_new_ledger()

    async def _try_reach_own_ledger(self) -> bool:
        """Return whether any node of the client's ledger answers."""

        def is_reached() -> bool:
            return any(node.founding_id for node in self._greetings())

        if not is_reached():
            awaited = {self._greet_again(address) for address in self._addresses()}
            while awaited and not is_reached():
                _, awaited = await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        return is_reached()

    async def skip_reason(self, connection: Connection, *, any_would_answer: bool) -> str:
        """Return why a request should go to another cluster instead of this node, or "" if this node is fine.

        Pass `any_would_answer` for a request that a standby or a closed cluster would answer rather than refuse. The
        node is then checked even if it does not seem stale.
        """
        clusters = self.known.clusters
        node = connection.epoch
        if clusters.is_replaced(node) or not (self.is_suspect(node) or (any_would_answer and self._has_others(node))):
            return clusters.skip_reason(node)
        await asyncio.wait([self._greet_again(connection.address)])
        if not clusters.is_live(connection.epoch):
            await self._search_live()
        why = self.foreign_reason(connection) or clusters.skip_reason(connection.epoch, self._greetings())
        if not why and self.known.lineage is None:
            why = undecided_reason(connection.epoch, self._greetings())
        if not why:
            self._learn_lineage(connection)
        return why

    def _has_others(self, node: Welcome) -> bool:
        """Return whether any known address may belong to a different cluster than this node."""
        known = {*node.members, *self.known.clusters.former}
        return len(self.given) > 1 and not node.is_copy and not known.issuperset(self._addresses())

    def is_suspect(self, node: Welcome) -> bool:
        return self.known.clusters.is_replaced(node) or (node.standing in MAYBE_STALE and self._has_others(node))

    def _addresses(self) -> list[str]:
        return list(dict.fromkeys([*self.given, *self.known.clusters.members]))

    def _greetings(self) -> list[Welcome]:
        return [one.epoch for one in self._open.values() if one.is_open and self.foreign_reason(one) is None]

    async def _search_live(self) -> None:
        """Send a handshake to all known nodes, and wait until one reports the live ledger or the search times out.

        Do not wait for an address that was silent throughout its last dial. Its reply counts from when it arrives.
        """
        if self._loop.time() > self._search_end_s + SEARCH_S:
            asked = {address: self._greet_again(address) for address in self._addresses()}
            self._search = [asked[one] for one in asked if not isinstance(self._overdue.get(one), DialTimeoutError)]
            self._search_end_s = self._loop.time() + SEARCH_S
        while not any(map(self.known.clusters.is_live, self._greetings())):
            awaited = [one for one in self._search if not one.done()]
            left_s = self._search_end_s - self._loop.time()
            if not awaited or left_s <= 0:
                return
            await asyncio.wait(awaited, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)

    def _greet_periodically(self, turn: int) -> None:
        self._timer = self._loop.call_later(GREET_EVERY_S, self._greet_periodically, turn + 1)
        self.recall(lambda: self._greet_known(turn))

    def _greet_known(self, turn: int) -> None:
        """Repeat the handshake with all connected nodes, and with one node of another cluster, chosen in turn."""
        connected = [address for address, connection in self._open.items() if connection.is_open]
        covered = {*connected, *(member for node in self._greetings() for member in node.members)}
        if (turn + 1) % _FULL_GREET_TURNS:
            covered.update(member for one in self._open.values() if one.was_turned_away for member in one.epoch.members)
        others = [one for one in self._addresses() if one not in covered and one not in self.known.clusters.former]
        for address in connected + ([others[turn % len(others)]] if others else []):
            self._greet_again(address)

    def ping(self, connection: Connection) -> None:
        """Repeat the handshake, so that the node can show that it is alive, and whom it follows."""
        if connection.is_open and self._open.get(connection.address) is connection:
            self._greet_again(connection.address)

    def _greet_again(self, address: str) -> asyncio.Future[Any]:
        """Repeat the handshake with a node, connecting first if necessary. Return a future for its completion.

        A handshake on an open connection has no timeout: closing that connection could interrupt payments in flight.
        """
        connection = self._open.get(address)
        if self._begin_dial is not None and (connection is None or not connection.is_open):
            return self._begin_dial(address)
        done: asyncio.Future[None] = self._loop.create_future()

        def take(reply: ReplyOrError) -> None:
            done.set_result(None)
            if connection is not None and isinstance(reply, RpcResponse) and reply.error is None:
                connection.epoch = decode_value(Operations.greet.reply_decoder, reply.result)
                self._meet(connection)

        with contextlib.suppress(ConnectionError):
            if connection is not None:
                connection.request(Operations.greet.name, self.known.greeting, take)
                return done
        done.set_result(None)
        return done

    async def try_adopt_copy(self, connection: Connection) -> bool:
        """Return whether the client may use the test copy that this node serves.

        The client adopts a test copy as its ledger only if all the addresses that the user gave belong to that copy.
        """
        copy = connection.epoch.lineage
        if self.known.lineage is None:
            if self._begin_dial is not None:
                await asyncio.wait([self._begin_dial(address) for address in self.given])
            greetings = {address: one.epoch for address, one in self._open.items() if one.is_open}
            unsure = {address for address in self.given if address not in greetings or not greetings[address].is_copy}
            unsure -= await self._members(connection) if unsure else set()
            is_alone = not unsure and all(one.lineage == copy for one in greetings.values() if one.is_copy)
            if is_alone and self.known.lineage is None:
                self.known.copy = copy
        return not self.known.is_foreign_copy(connection.epoch)

    async def _members(self, connection: Connection) -> set[str]:
        """Return the client addresses of all members of this node's cluster, or an empty set if they are unknown."""
        with contextlib.suppress(ConnectionError, ProtocolError):
            listed = await connection.fetch(Operations.members, Request())
            addresses = {member.client for member in listed.members}
            # Trust the list only if this node is on it. A copied cluster file may list another cluster's nodes.
            if connection.address in addresses:
                return addresses
        return set()

    async def greet(self, connection: Connection) -> None:
        """Tell the node which ledger the client uses, in a handshake. Even a standby is told: it may take over."""
        announced = self.known.lineage
        epoch = await connection.greet(self.known.greeting)
        if self.known.bound is not None and not self._is_accepted(connection):
            self.known.bound.follow_file(await connection.identify())
        self._meet(connection)
        if announced == self.known.lineage and not self.is_suspect(epoch):
            self._learn_lineage(connection)
            return
        while announced != self.known.lineage:
            # The client has meanwhile learned its lineage from another node, so tell this node too.
            announced = self.known.lineage
            await connection.greet(self.known.greeting)

    def _learn_lineage(self, connection: Connection) -> None:
        # A node that knows of a successor takes no payment, although its epoch stays open until its last entry.
        if connection.epoch.standing == LedgerState.CLOSED.value or self.foreign_reason(connection) is not None:
            return
        before = self.known.lineage
        self.known.meet(connection.epoch)
        if before != self.known.lineage:
            for one in dict.fromkeys([connection, *self._open.values()]):
                one.tell(Operations.greet, self.known.greeting)

    def track(self, connection: Connection, method: str, on_reply: OnReply) -> OnReply:
        """Count a request while the client's ledger is tentative, and reconsider that choice if it gets `restored`."""
        known = self.known
        if not known.is_tentative:
            return on_reply
        announced = known.lineage
        asked = connection.epoch.lineage
        known.requests[asked] += 1
        self._awaited[asked] += 1

        def reconsider(refusal: RpcResponse) -> None:
            goes_on = announced is None or announced != known.lineage or self._follow_successor(connection.epoch)
            on_reply(replace(refusal, error=_MOVING) if goes_on else refusal)

        def take(reply: ReplyOrError) -> None:
            self._awaited[asked] -= 1
            error = reply.error if isinstance(reply, RpcResponse) else None
            is_success = isinstance(reply, RpcResponse) and error is None
            if not is_success and leaves_no_trace(method, error):
                known.requests[asked] -= 1
            elif asked == known.lineage:
                known.confirm()
            if isinstance(reply, RpcResponse) and error is not None and error.code == "restored":
                # The node may have been a standby at its last handshake.
                self._greet_again(connection.address).add_done_callback(lambda _: reconsider(reply))
            else:
                on_reply(reply)

        return take

    def _follow_successor(self, node: Welcome) -> bool:
        """Move to this node's ledger if the client can miss nothing there. Return False if it never can move.

        While a request is open at another ledger, the client stays where it is, because that request decides.
        """
        known = self.known
        relied_on = set(known.requests - self._awaited)
        if not known.is_successor(node) or relied_on - {node.lineage}:
            known.confirm()
            return False
        if not any(count for lineage, count in self._awaited.items() if lineage != node.lineage):
            known.choose(node)
            for connection in self._open.values():
                connection.tell(Operations.greet, known.greeting)
        return True

    def _meet(self, connection: Connection) -> None:
        if self.foreign_reason(connection) is not None:
            return
        is_given = connection.address in self.given
        self.known.clusters.given_ledger.accept(connection.address, connection.epoch, is_given=is_given)
        self.known.roles = frozenset(connection.epoch.roles)
        # A user who gives a single address wants exactly that node or proxy, so do not track other members.
        if len(self.given) > 1 and connection.epoch.founding_id:
            self.known.clusters.meet(connection.address, connection.epoch)
            self.on_greeting(connection)
            if self._timer is None and self._begin_dial is not None:
                self._timer = self._loop.call_later(GREET_EVERY_S, self._greet_periodically, 0)

    def stop_greeting(self) -> None:
        """Send no periodic handshakes until the next connection is opened."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def close(self) -> None:
        """Dial no more, and break the reference cycles with the pool, the session and the connections."""
        self.stop_greeting()
        self._begin_dial = None
        self._search.clear()
        self.on_greeting = lambda _: None
