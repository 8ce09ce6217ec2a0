"""Decides which cluster holds the live ledger when a client's addresses lead to several, such as a primary and a
standby.

The gateway, the relay, the doctor and the commands all use these rules. They rely only on the nodes' handshake replies
("greetings", see server/authority.py), which connection.py collects.
1. A cluster is permanently replaced once a ledger that descends from it has been opened. It may never learn that
   itself.
2. Among the other clusters, the one with the best standing answers. A test copy never replaces or outranks a cluster.
3. A member list counts only if it contains the address from which it came. Behind a tunnel, the same addresses may lead
   to another ledger.
4. A client's ledger is the first open one that it meets. Nodes refuse its writes if payments may have been lost since.
5. A test copy (`restore --copy`) becomes a client's ledger only if all the client's addresses belong to that copy.
6. A ledger that may not be the live one is accepted only after a search has found no better one.
"""

from collections.abc import Iterable
from typing import Final, get_args

from msgspec.structs import asdict

from raftpay.protocol import EpochInfo, NodeStatus, Standing, Welcome

_STANDINGS: Final = get_args(Standing)
# A node in one of these states may answer queries and handshakes although the live ledger is in another cluster.
MAYBE_STALE: Final = ("unconfirmed", "unopened", "fenced")


def standing_of(node: NodeStatus | Welcome) -> str:
    """Return the state of a node's ledger, such as "live" or "standby". For an older release, infer it from the
    epoch."""
    epoch: EpochInfo = node.epoch if isinstance(node, NodeStatus) else node
    if node.standing in _STANDINGS:
        return node.standing
    if epoch.is_ended:
        return "closed"
    if isinstance(node, Welcome):
        return "live" if epoch.is_open else "standby"
    if node.following is not None:
        return "standby"
    return "leaderless" if node.leader is None else "live" if epoch.is_open else "unopened"


def greeting_of(status: NodeStatus) -> Welcome:
    """Build the handshake reply that a node with this status would send, without the member list."""
    standing, epoch = standing_of(status), status.epoch
    return Welcome(
        **asdict(epoch) | {"is_open": epoch.is_open and standing != "leaderless"},
        standing=standing,
        founding_id=status.founding_id,
        ancestors=status.ancestors or (epoch.origin_id,),
    )


def staleness_warning(leader: NodeStatus) -> str:
    """Return a warning if this leader's cluster may lack the latest payments because it is not live, or else ""."""
    standing = standing_of(leader)
    # If the leader refuses no writes, it is merely newly elected and about to check the backup target.
    is_behind = standing in ("standby", "closed") or (standing in MAYBE_STALE and leader.refusal != "")
    return not_live_warning(standing) if is_behind else ""


def not_live_warning(standing: str) -> str:
    return f"This is not the live ledger ({standing}): later transfers may be in another cluster, or in its backup."


class KnownClusters:
    """What the nodes' handshakes have revealed about the clusters. Clients with the same addresses may share one."""

    def __init__(self) -> None:
        # The client addresses of the current members of all clusters.
        self.members: list[str] = []
        # The addresses that used to belong to a member, but no longer do.
        self.former: set[str] = set()
        # For each bootstrap id, the handshake reply that had the newest member list.
        self._newest: dict[int, Welcome] = {}
        self._replaced: set[int] = set()

    def meet(self, address: str, node: Welcome) -> None:
        if node.is_copy:
            return
        if node.is_open or node.is_ended:
            self._replaced.update(filter(None, node.ancestors))
        known = self._newest.get(node.founding_id)
        is_newer = known is None or node.members_index > known.members_index
        if is_newer and address in (*node.members, *self.members):
            self._newest[node.founding_id] = node
            members = list(dict.fromkeys(member for one in self._newest.values() for member in one.members))
            self.members, self.former = members, {*self.former, *self.members} - set(members)

    def is_replaced(self, node: Welcome) -> bool:
        return node.founding_id in self._replaced

    def is_live(self, node: Welcome) -> bool:
        return standing_of(node) == "live" and not node.is_copy and not self.is_replaced(node)

    def is_past(self, node: Welcome) -> bool:
        """Return whether the node's cluster is obsolete: it is closed, replaced, or the standby of a replaced
        cluster."""
        standing = standing_of(node)
        is_orphan = standing == "standby" and node.origin_id in self._replaced
        return standing == "closed" or is_orphan or (standing != "live" and self.is_replaced(node))

    def rank(self, node: Welcome) -> tuple[int, ...]:
        """Return a sort key that puts the node most likely to have the live ledger first, and nodes without
        data last."""
        is_empty = not node.founding_id and standing_of(node) == "leaderless"
        return is_empty, node.is_copy, self.is_replaced(node), _STANDINGS.index(standing_of(node)), -node.number

    def skip_reason(self, node: Welcome, others: Iterable[Welcome] = ()) -> str:
        """Return why a request should not go to this node, or "". `others` are the nodes that currently answer."""
        if self.is_replaced(node):
            return "another cluster has taken over its ledger"
        better = _STANDINGS[: _STANDINGS.index(standing_of(node))]
        for other in others:
            is_rival = not other.is_copy and not self.is_replaced(other)
            if is_rival and standing_of(other) in better and not 0 != node.founding_id == other.founding_id:
                return f"its ledger is {standing_of(node)}, and that of another cluster {standing_of(other)}"
        return ""


COPY_SKIP_REASON: Final = (
    "it serves a copy of a ledger (restore --copy), and this client knows another ledger or has addresses that may "
    "lead to one. To use the copy, make a new client with only the copy's addresses"
)


class KnownLedger:
    """Records which ledger a client works with. It lasts for the client's whole life, even in a forked child."""

    def __init__(self, lineage: int | None = None) -> None:
        """`lineage` is the ledger's lineage if the caller knows it from an earlier run. It may be a test copy's."""
        # `lineage` is None until the client meets an open ledger, since a read-only one cannot have acknowledged a
        # payment. `copy` is the lineage of the test copy that the client may use, if any.
        self.lineage = self.copy = lineage
        self.clusters = KnownClusters()
        # The roles that the latest handshake granted to the client. It is empty if the node did not say.
        self.roles: frozenset[str] = frozenset()

    def meet(self, epoch: EpochInfo) -> None:
        if self.lineage is None and epoch.is_open and not self.is_foreign_copy(epoch):
            self.lineage = epoch.lineage

    def is_foreign_copy(self, epoch: EpochInfo) -> bool:
        return epoch.is_copy and epoch.lineage != self.copy
