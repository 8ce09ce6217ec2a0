"""Ties a client to one lineage, so that it never writes to a ledger that may have lost its earlier payments.

live_ledger.py shows when the lineage changes. A client announces its lineage in each handshake, and a node with another
one refuses its writes. The client's choice goes through three states:

| state | the client announces | the state ends when |
| --- | --- | --- |
| none | NO_LINEAGE, for which every ledger refuses writes | the client meets an open ledger |
| tentative | that ledger's lineage | the ledger has answered a request, or may have taken a write |
| final | the same | never |

The first state is needed because a node may open its ledger between a handshake and a write. The second is needed
because a replaced cluster may still call itself live. While its choice is tentative, the client has relied on nothing,
so it may move on to that cluster's successor.

A client uses a test copy only if all its addresses belong to that copy, or if it was given the copy's lineage.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from raftpay.client.connections.given_ledger import BoundAddresses
from raftpay.client.connections.live_ledger import KnownClusters
from raftpay.model.protocol import EpochInfo, Greeting, Welcome
from raftpay.model.protocol.ledger_state import MAYBE_STALE, LedgerState, state_of

# A real lineage is 0 or a random number of 63 bits, so in practice no ledger has this one.
NO_LINEAGE: Final = 2**63 - 1
COPY_SKIP_REASON: Final = (
    "it serves a copy of a ledger (restore --copy), and this client knows another ledger or has addresses that may "
    "lead to one. To use the copy, make a new client with only the copy's addresses"
)


class KnownLedger:
    """Records which ledger a client works with. It lasts for the client's whole life, even in a forked child."""

    def __init__(self, lineage: int | None = None, bound: BoundAddresses | None = None) -> None:
        """Pass `lineage` if an earlier run of the program knew it. The lineage may also be that of a test copy."""
        # The cluster file's addresses and id, if the client was made from such a file.
        self.bound: Final = bound
        # This is None until the client meets an open ledger, because only that can acknowledge payments.
        self.lineage = lineage
        # The lineage of the one test copy that the client may use, if any.
        self.copy_lineage = lineage
        # While the lineage is tentative, the founding id of the cluster that it came from. Otherwise None.
        self._tentative_id: int | None = None
        # While the choice is tentative, this counts for each lineage the requests that are in flight, were answered, or
        # may have had an effect. ledger_choice.py moves to a successor only if no other ledger has any.
        self.request_counts: Counter[int] = Counter()
        self.clusters = KnownClusters()
        # The roles that the latest handshake granted to the client. It is empty if the node did not say.
        self.roles: frozenset[str] = frozenset()

    @property
    def is_tentative(self) -> bool:
        return self.lineage is None or self._tentative_id is not None

    @property
    def greeting(self) -> Greeting:
        """The handshake that tells a node which ledger this client may write to."""
        return Greeting(NO_LINEAGE if self.lineage is None else self.lineage)

    def record_handshake(self, node: Welcome) -> None:
        """Choose this node's ledger if the client has none yet, and the ledger is open and may be used."""
        if self.lineage is None and node.is_open and not self.is_unadopted_copy(node):
            self.choose(node)

    def choose(self, node: Welcome) -> None:
        """Make this node's ledger the client's, tentatively."""
        self.lineage = node.lineage
        # The ledger in memory has no founding id. No successor could be recognized, so that choice is final.
        self._tentative_id = node.founding_id or None

    def confirm(self) -> None:
        """Make the tentative choice final."""
        self._tentative_id = None

    def is_successor(self, node: Welcome) -> bool:
        """Return whether this node's ledger has replaced the one that the client has chosen tentatively."""
        is_descendant = self._tentative_id is not None and self._tentative_id in node.ancestors
        return is_descendant and node.is_open and not node.is_copy and node.lineage != self.lineage

    def is_unadopted_copy(self, epoch: EpochInfo) -> bool:
        """Return whether this is a test copy that the client may not use."""
        return epoch.is_copy and epoch.lineage != self.copy_lineage


def undecided_reason(node: Welcome, others: Iterable[Welcome]) -> str | None:
    """Return why a new client must not belong to this node's ledger yet, or None.

    Another cluster may have been restored from this node's ledger, and have no leader yet. That cluster cannot say
    whether it has taken over. If it has, a client that chose this node's ledger now could never write again.
    """
    # In a MAYBE_STALE state, a node answers queries although another cluster might have the live ledger.
    if state_of(node) not in MAYBE_STALE:
        return None
    for other in others:
        is_restored_from_node = node.founding_id in other.ancestors and not other.is_copy
        if is_restored_from_node and state_of(other) is LedgerState.LEADERLESS:
            return f"its ledger is {state_of(node)}, and a cluster that was restored from it has no leader yet"
    return None
