"""Decides which cluster has the live ledger, when a client's addresses lead to several (a primary and a standby, say).

The gateway, the relay and the commands all use these rules. The rules rely only on the nodes' handshake replies (see
server/lifecycle.py), which ledger_choice.py collects. Foreign clusters are left out beforehand (given_ledger.py).
1. A cluster counts as permanently replaced once a ledger restored from it has been opened, even if it never finds out.
2. Of the other clusters, the one with the best `LedgerState` is used. A test copy never replaces or outranks a cluster.
3. A node's member list is trusted only if it contains the address at which the node was reached. Otherwise the node may
   be behind a tunnel, and the listed addresses may lead to another ledger.
4. A client belongs to the first open ledger that it meets. Nodes refuse its writes after a later loss of payments. But
   a replaced cluster may still call itself live. So until a ledger has answered the client, or may have taken one of
   its writes, the choice is tentative: the client has nothing to miss, and may go on at a successor.
5. A client uses a test copy (`restore --copy`) only if all the client's addresses belong to that copy.
6. Before a client accepts a ledger that might be stale, it searches its other addresses for a better one.
7. No write takes effect before its client belongs to a ledger. A node may win an election, or open its ledger, between
   its handshake and the write. So until then the client announces NO_LINEAGE, for which every ledger refuses writes.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec.structs import asdict

from raftpay.client.connections.given_ledger import BoundAddresses, GivenLedger
from raftpay.protocol import EpochInfo, Greeting, NodeStatus, Welcome
from raftpay.protocol.ledger_state import MAYBE_STALE, LedgerState, state_of

# A lineage is 0 or a random number of 63 bits, so no ledger has this one.
NO_LINEAGE: Final = 2**63 - 1


def greeting_of(status: NodeStatus) -> Welcome:
    """Build the handshake reply that a node with this status would send, without the member list."""
    state = state_of(status)
    epoch = status.epoch
    return Welcome(
        **asdict(epoch) | {"is_open": epoch.is_open and state is not LedgerState.LEADERLESS},
        standing=state.value,
        founding_id=status.founding_id,
        ancestors=status.ancestors or (epoch.origin_id,),
        leader_address=status.leader_address or "",
        is_ready=status.is_ready,
    )


def staleness_warning(leader: NodeStatus) -> str:
    """Return a warning if this leader's ledger is not the live one and so may lack the latest payments, or ""."""
    state = state_of(leader)
    # Warn of a standby or closed ledger. Warn of a possibly stale one only if its leader refuses writes, because every
    # new leader is UNCONFIRMED until it has checked the backup target.
    is_behind = state in (LedgerState.STANDBY, LedgerState.CLOSED) or (state in MAYBE_STALE and leader.refusal != "")
    return not_live_warning(state) if is_behind else ""


def not_live_warning(state: LedgerState) -> str:
    return f"This is not the live ledger ({state}): later transfers may be in another cluster, or in its backup."


def undecided_reason(node: Welcome, others: Iterable[Welcome]) -> str:
    """Return why a new client must not belong to this node's ledger yet, or "".

    A node without a leader does not say whether its ledger is open. If it descends from a ledger that is not known to
    be live, it may have replaced that one, and a client that chose the old ledger now could never write again.
    """
    for other in others if state_of(node) in MAYBE_STALE else ():
        if state_of(other) is LedgerState.LEADERLESS and not other.is_copy and node.founding_id in other.ancestors:
            return f"its ledger is {state_of(node)}, and a cluster that was restored from it has no leader yet"
    return ""


class KnownClusters:
    """What the nodes' handshakes have revealed about the clusters. Clients with the same addresses may share one."""

    def __init__(self) -> None:
        self.given_ledger: Final = GivenLedger()
        # The client addresses of the current members of all clusters.
        self.members: list[str] = []
        # The addresses that used to belong to a member, but no longer do.
        self.former: set[str] = set()
        # For each bootstrap id, the handshake reply that had the newest member list.
        self._newest: dict[int, Welcome] = {}
        self._replaced: set[int] = set()
        # The clusters that were standbys or closed at their last handshake.
        self._passive: set[int] = set()

    def meet(self, address: str, node: Welcome) -> None:
        if node.is_copy:
            return
        if node.is_open or node.is_ended:
            self._replaced.update(filter(None, node.ancestors))
        if state_of(node) in (LedgerState.STANDBY, LedgerState.CLOSED):
            self._passive.add(node.founding_id)
        elif node.is_open:
            self._passive.discard(node.founding_id)
        known = self._newest.get(node.founding_id)
        is_newer = known is None or node.members_index > known.members_index
        if is_newer and address in (*node.members, *self.members):
            self._newest[node.founding_id] = node
            members = list(dict.fromkeys(member for one in self._newest.values() for member in one.members))
            self.members, self.former = members, {*self.former, *self.members} - set(members)

    @property
    def serving(self) -> set[str]:
        """The client addresses of the clusters that have answered, unless they are standbys, closed or replaced."""
        idle = self._passive | self._replaced
        return {member for one in self._newest.values() if one.founding_id not in idle for member in one.members}

    def is_replaced(self, node: Welcome) -> bool:
        return node.founding_id in self._replaced

    def is_live(self, node: Welcome) -> bool:
        return state_of(node) is LedgerState.LIVE and not node.is_copy and not self.is_replaced(node)

    def is_past(self, node: Welcome) -> bool:
        """Return whether the node's cluster is obsolete: closed, replaced, or the standby of a replaced cluster."""
        state = state_of(node)
        is_orphan = state is LedgerState.STANDBY and node.origin_id in self._replaced
        return state is LedgerState.CLOSED or is_orphan or (state is not LedgerState.LIVE and self.is_replaced(node))

    def rank(self, node: Welcome) -> tuple[int, ...]:
        """Return a sort key that puts nodes in the order of how likely they are to have the live ledger."""
        is_empty = not node.founding_id and state_of(node) is LedgerState.LEADERLESS
        return is_empty, node.is_copy, self.is_replaced(node), state_of(node).rank, -node.number

    def skip_reason(self, node: Welcome, others: Iterable[Welcome] = ()) -> str:
        """Return why a request should not go to this node, or "". `others` are the nodes that currently answer."""
        if self.is_replaced(node):
            return "another cluster has taken over its ledger"
        for other in others:
            is_rival = not other.is_copy and not self.is_replaced(other)
            if (
                is_rival
                and state_of(other).rank < state_of(node).rank
                and not 0 != node.founding_id == other.founding_id
            ):
                return f"its ledger is {state_of(node)}, and that of another cluster {state_of(other)}"
        return ""


COPY_SKIP_REASON: Final = (
    "it serves a copy of a ledger (restore --copy), and this client knows another ledger or has addresses that may "
    "lead to one. To use the copy, make a new client with only the copy's addresses"
)


class KnownLedger:
    """Records which ledger a client works with. It lasts for the client's whole life, even in a forked child."""

    def __init__(self, lineage: int | None = None, bound: BoundAddresses | None = None) -> None:
        """Pass `lineage` if an earlier run of the program knew it. The lineage may also be that of a test copy."""
        self.bound: Final = bound
        # `lineage` identifies the client's ledger. It is None until the client meets an open ledger, because only that
        # can acknowledge payments. `copy` is the lineage of the one test copy that the client may use, if any.
        self.lineage = self.copy = lineage
        # The bootstrap id of the cluster whose handshake gave a tentative lineage, or 0 if there is no such lineage.
        self._tentative_id = 0
        # While the choice is tentative: how many requests are open or may have had an effect, by the lineage asked.
        self.requests: Counter[int] = Counter()
        self.clusters = KnownClusters()
        # The roles that the latest handshake granted to the client. It is empty if the node did not say.
        self.roles: frozenset[str] = frozenset()

    @property
    def is_tentative(self) -> bool:
        return self.lineage is None or self._tentative_id != 0

    @property
    def greeting(self) -> Greeting:
        """The handshake that tells a node which ledger this client may write to."""
        return Greeting(NO_LINEAGE if self.lineage is None else self.lineage)

    def meet(self, node: Welcome) -> None:
        if self.lineage is None and node.is_open and not self.is_foreign_copy(node):
            self.choose(node)

    def choose(self, node: Welcome) -> None:
        self.lineage = node.lineage
        self._tentative_id = node.founding_id

    def confirm(self) -> None:
        self._tentative_id = 0

    def is_successor(self, node: Welcome) -> bool:
        """Return whether this node's ledger has replaced the one that the client has chosen tentatively."""
        is_descendant = self._tentative_id != 0 and self._tentative_id in node.ancestors
        return is_descendant and node.is_open and not node.is_copy and node.lineage != self.lineage

    def is_foreign_copy(self, epoch: EpochInfo) -> bool:
        return epoch.is_copy and epoch.lineage != self.copy
