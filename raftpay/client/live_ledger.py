"""Which of the clusters at a client's addresses has the live ledger, and where their members are now.

The gateway, the relay, the doctor and the commands all choose through this. It decides from what nodes say of
themselves (server/authority.py); connection.py asks them. Rules:
1. A cluster is replaced for good once a ledger that comes from it has been opened. It may never learn that itself.
2. Of the others, the one with the best standing answers. A test copy replaces and outranks nobody.
3. A list of members counts only if it has the address at which it was heard. Behind a tunnel, the same addresses may
   lead to another ledger.

Which ledger a client works with, when its addresses lead to more than one cluster.

Decides from the nodes' greetings alone; connection.py collects them. Rules:
1. The client's ledger is the first open one that it meets. Nodes refuse writes if payments may have been lost since.
2. A copy (`restore --copy`) becomes the client's ledger only if all its addresses belong to that copy.
3. A ledger that may not be the live one (live_ledger.py) counts only once no better one has been found.
"""

from collections.abc import Iterable
from typing import Final, get_args

from msgspec.structs import asdict

from raftpay.protocol import EpochInfo, NodeStatus, Standing, Welcome

_STANDINGS: Final = get_args(Standing)
# Such a node may answer queries, or name its lineage, although the live ledger is elsewhere.
MAYBE_STALE: Final = ("unconfirmed", "unopened", "fenced")


def standing_of(node: NodeStatus | Welcome) -> str:
    """See `NodeStatus.standing`. Also for a node of an older release, which does not say."""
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
    """What this node would say in a greeting, without its members."""
    standing, epoch = standing_of(status), status.epoch
    return Welcome(
        **asdict(epoch) | {"is_open": epoch.is_open and standing != "leaderless"},
        standing=standing,
        founding_id=status.founding_id,
        ancestors=status.ancestors or (epoch.origin_id,),
    )


def staleness_warning(leader: NodeStatus) -> str:
    """Why the files of this leader's cluster may lack the latest payments; "" if nothing says so."""
    standing = standing_of(leader)
    # Without a refusal, a new leader is only about to look at the backup target.
    is_behind = standing in ("standby", "closed") or (standing in MAYBE_STALE and leader.refusal != "")
    return not_live_warning(standing) if is_behind else ""


def not_live_warning(standing: str) -> str:
    return f"This is not the live ledger ({standing}): later transfers may be in another cluster, or in its backup."


class KnownClusters:
    """What the greetings so far have shown. Clients with the same addresses may share one.

    members: the client addresses of all clusters. former: those that no member has any more.
    """

    def __init__(self) -> None:
        self.members: list[str] = []
        self.former: set[str] = set()
        # By bootstrap id: the greeting with the newest list of members.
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
        """Whether it takes no payments, and the ledger has gone on elsewhere, from it or from its origin."""
        standing = standing_of(node)
        is_orphan = standing == "standby" and node.origin_id in self._replaced
        return standing == "closed" or is_orphan or (standing != "live" and self.is_replaced(node))

    def rank(self, node: Welcome) -> tuple[int, ...]:
        """Sorts by rules 1 and 2, the best first. A node without a ledger comes last."""
        is_empty = not node.founding_id and standing_of(node) == "leaderless"
        return is_empty, node.is_copy, self.is_replaced(node), _STANDINGS.index(standing_of(node)), -node.number

    def skip_reason(self, node: Welcome, others: Iterable[Welcome] = ()) -> str:
        """Why this node should not be asked; "" if it may be. others: the nodes that answer at present."""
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
    """What a client remembers for its whole life, also in a forked child.

    lineage: of its ledger; None until it has met an open one. A read-only one cannot have told it of a payment.
    copy: the lineage of the copy to which all its addresses belong, once that is established.
    roles: whose operations it may call, as of the last greeting; none if the node did not say.
    """

    def __init__(self, lineage: int | None = None) -> None:
        """lineage: as the caller knows it, which may be that of a copy."""
        self.lineage = self.copy = lineage
        self.clusters = KnownClusters()
        self.roles: frozenset[str] = frozenset()

    def meet(self, epoch: EpochInfo) -> None:
        if self.lineage is None and epoch.is_open and not self.is_foreign_copy(epoch):
            self.lineage = epoch.lineage

    def is_foreign_copy(self, epoch: EpochInfo) -> bool:
        return epoch.is_copy and epoch.lineage != self.copy
