"""Which ledger a client works with, when its addresses lead to more than one cluster.

Decides from the nodes' greetings alone; connection.py collects them. Rules:
1. The client's ledger is the first open one that it meets. Nodes refuse writes if payments may have been lost since.
2. A copy (`restore --copy`) becomes the client's ledger only if all its addresses belong to that copy.
3. A ledger that may not be the live one (live.py) counts only once no better one has been found.
"""

from typing import Final

from raftpay.client.live import KnownClusters
from raftpay.operations import EpochInfo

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
