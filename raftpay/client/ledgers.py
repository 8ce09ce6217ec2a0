"""Which ledger a client works with, when its addresses lead to more than one: a standby, a predecessor, or a copy.

Decides from the nodes' greetings alone; connection.py collects them. Rules:
1. The client's ledger is the first open one that it meets. Nodes refuse writes if payments may have been lost since.
2. A copy (`restore --copy`) becomes the client's ledger only if all its addresses belong to that copy.
3. A read-only ledger answers queries only while no cluster is known that has newer data.
"""

from collections.abc import Iterable
from typing import Final

from raftpay.operations import EpochInfo

COPY: Final = (
    "it serves a copy of a ledger (restore --copy), and this client knows another ledger or has addresses that may "
    "lead to one. To use the copy, make a new client with only the copy's addresses"
)
STANDBY: Final = 'it is a standby and may lack recent payments (read="local" accepts that)'
REPLACED: Final = "another cluster has taken over from it"


class KnownLedger:
    """What a client remembers for its whole life, also in a forked child.

    lineage: of its ledger; None until it has met an open one. A read-only one cannot have told it of a payment.
    number: the latest epoch of that lineage that it has seen open.
    copy: the lineage of the copy to which all its addresses belong, once that is established.
    """

    def __init__(self) -> None:
        self.lineage: int | None = None
        self.number = 0
        self.copy: int | None = None

    def meet(self, epoch: EpochInfo) -> None:
        if epoch.is_open and not self.is_foreign_copy(epoch) and self.lineage in (None, epoch.lineage):
            self.lineage, self.number = epoch.lineage, max(self.number, epoch.number)

    def is_foreign_copy(self, epoch: EpochInfo) -> bool:
        return epoch.is_copy and epoch.lineage != self.copy

    def is_current(self, epoch: EpochInfo) -> bool:
        """Whether this ledger takes payments, or did when it last had a leader."""
        return epoch.is_open or (not epoch.is_ended and (epoch.lineage, epoch.number) == (self.lineage, self.number))

    def why_outdated(self, epoch: EpochInfo, others: Iterable[EpochInfo]) -> str:
        """Why an answer from this read-only ledger may lack payments that another cluster has; "" if none is known.

        others: the latest greetings of the other nodes.
        """
        others = [other for other in others if not self.is_foreign_copy(other)]
        is_ours = epoch.lineage == self.lineage
        if epoch.is_ended:
            has_successor = any(other.is_open and other.number > epoch.number for other in others)
            return REPLACED if has_successor or (is_ours and self.number > epoch.number) else ""
        # A standby keeps the lineage of the ledger that it follows; a restored ledger has its own.
        has_origin = any(other.is_open and other.lineage == epoch.lineage for other in others)
        return STANDBY if has_origin or (is_ours and self.number < epoch.number) else ""
