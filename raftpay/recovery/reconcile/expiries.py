"""Plans the expiries that `raftpay reconcile --apply` must send as steps of their own.

Most holds need none. One that survived keeps its deadline, and one that expired in the old ledger comes back with
`Step.expired`. These two would stay open although they have run out, and keep later payments from their money:

1. A hold comes back with a new timeout, and a request that changed or ended it is left out.
2. The old ledger had expired a hold before its deadline, because it came back from an earlier loss. The hold has
   survived this loss, and its expiry has not.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.row_arithmetic import deadline
from raftpay.model import TransferRecord
from raftpay.model.continuations import next_continuation_id
from raftpay.model.flags import ADJUST, KEEP_REST, POST, VOID
from raftpay.model.types import ExpireHold, Step
from raftpay.recovery.reconcile.comparison import LedgerReader
from raftpay.recovery.reconcile.plan import PlanItem, PlanVerdict

EXPIRIES: Final = "expiries"


class ExpiryPlanner:
    """Follows the lost requests in their original order. A *setter* is a request that gave a hold its deadline."""

    def __init__(self, old: Ledger, new: LedgerReader, now_ns: int) -> None:
        self._old = old
        self._new = new
        self._now_ns = now_ns
        # The last setter of each open hold that is back or planned, if its original deadline has passed.
        self._setters: dict[str, TransferRecord] = {}
        # A heap of the deadlines, holds and setters' ids for case 1.
        self._due: list[tuple[int, str, str]] = []

    def record(self, then: TransferRecord, verdict: PlanVerdict) -> None:
        """Record what becomes of the next lost transfer. BRING also stands for one that is back already."""
        hold_id = then.hold_id
        if verdict is PlanVerdict.OMITTED:
            if setter := self._setters.get(hold_id):
                heappush(self._due, (_deadline_of(setter), hold_id, setter.id))
        elif verdict is PlanVerdict.LEFT or _ends_hold(then):
            # Until a person has decided, the hold keeps the money for the request that is left to them.
            self._setters.pop(hold_id, None)
        elif then.timeout_s and _deadline_of(then) <= self._now_ns:
            self._setters[hold_id] = then
        elif then.timeout_s:
            self._setters.pop(hold_id, None)

    def due_by(self, time: int) -> Iterator[PlanItem]:
        """Yield the expiries of case 1 whose original deadlines are no later than `time`."""
        while self._due and self._due[0][0] <= time:
            _, hold_id, setter_id = heappop(self._due)
            setter = self._setters.get(hold_id)
            if setter is None or setter.id != setter_id:
                continue
            del self._setters[hold_id]
            hold, now = self._new.lookup_transfers([hold_id, setter_id])
            if now is None or self._is_open_until(hold, _deadline_of(now)):
                yield _expiry(hold_id, setter_id, setter.by)

    def for_expiry(self, hold_id: str, time: int, shared_until: int) -> Iterator[PlanItem]:
        """Yield the expiry of case 2, if that is how the old ledger has expired this hold at `time`."""
        (row,) = self._old.lookup_transfers([hold_id])
        assert row is not None, "it has expired"
        expires_at = row.expires_at or 0
        if time >= expires_at or row.timestamp > shared_until:
            return
        if not self._is_open_until(self._new.lookup_transfers([hold_id])[0], expires_at):
            return
        # The row that continues a hold after an adjustment has the adjustment's timestamp and timeout.
        while _deadline_of(row) != expires_at:
            (row,) = self._old.lookup_transfers([next_continuation_id(row.id)])
            assert row is not None, "some row has set the deadline"
        yield _expiry(hold_id, row.id, row.by)

    def _is_open_until(self, hold: TransferRecord | None, expires_at: int) -> bool:
        return hold is not None and hold.pending_status == "pending" and hold.expires_at == expires_at > self._now_ns


def _deadline_of(setter: TransferRecord) -> int:
    return deadline(setter.timestamp, setter.timeout_s)


def _ends_hold(then: TransferRecord) -> bool:
    return bool(then.flags & (POST | VOID)) and not then.flags & (ADJUST | KEEP_REST)


def _expiry(hold_id: str, set_by: str, by: str) -> PlanItem:
    return PlanItem(EXPIRIES, [f"expiry {hold_id}"], Step(ExpireHold(set_by, hold_id, by)), what=f"expire {hold_id}")
