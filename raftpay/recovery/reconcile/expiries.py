"""Plans the expiries that `raftpay reconcile --apply` must send as steps of their own.

Most holds need none. One that survived keeps its deadline, and one that expired in the old ledger comes back with
`Step.expired`. These two would stay open although they have run out, and keep later payments from their money:

1. A hold comes back with a new timeout, and a request that changed or ended it is left out.
2. The old ledger had expired a hold before its deadline, because it came back from an earlier loss. The hold has
   survived this loss, and its expiry has not.

A hold that a new request has changed is in use, and is left to its sender.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.row_arithmetic import deadline
from raftpay.model import TransferRecord
from raftpay.model.continuations import next_continuation_id
from raftpay.model.flags import ADJUST, KEEP_REST, PENDING, POST, VOID
from raftpay.model.types import ExpireHold, Step
from raftpay.recovery.reconcile.comparison import LedgerReader, TransferFinding
from raftpay.recovery.reconcile.new_activity import NewActivity
from raftpay.recovery.reconcile.plan import PlanItem, PlanVerdict

EXPIRIES: Final = "expiries"


class ExpiryPlanner:
    """Follows the lost requests in their original order. A *setter* is a request that gave a hold its deadline.

    The two ledgers have the same transfers up to the time `shared_until`.
    """

    def __init__(
        self, old: Ledger, new: LedgerReader, activity: NewActivity, *, shared_until: int, now_ns: int
    ) -> None:
        self._old = old
        self._new = new
        self._activity = activity
        self._shared_until = shared_until
        self._now_ns = now_ns
        # The last setter of each open hold that is back or planned, if its original deadline has passed.
        self._setters: dict[str, TransferFinding] = {}
        # A heap of the deadlines, holds and setters' ids for case 1.
        self._due: list[tuple[int, str, str]] = []

    def record(self, finding: TransferFinding, verdict: PlanVerdict) -> None:
        """Record what becomes of the next lost request on a hold. BRING also stands for one that is back already."""
        then = finding.record
        hold_id = then.hold_id
        if verdict is PlanVerdict.OMITTED:
            if setter := self._setters.get(hold_id):
                heappush(self._due, (_deadline_of(setter.record), hold_id, setter.record.id))
        elif verdict is PlanVerdict.LEFT or _ends_hold(then) or _deadline_of(then) > self._now_ns:
            self._setters.pop(hold_id, None)
        elif then.timeout_s:
            self._setters[hold_id] = finding

    def due_by(self, time: int) -> Iterator[PlanItem]:
        """Yield the expiries of case 1 whose original deadlines are no later than `time`."""
        while self._due and self._due[0][0] <= time:
            _, hold_id, setter_id = heappop(self._due)
            setter = self._setters.get(hold_id)
            if setter is None or setter.record.id != setter_id:
                continue
            del self._setters[hold_id]
            if (now := setter.now) is not None:
                hold = now if now.flags & PENDING else self._look_up(hold_id)
                if not self._is_open_until(hold, _deadline_of(now)):
                    continue
            yield from self._expire(hold_id, setter_id)

    def for_expiry(self, last_row: TransferRecord, time: int) -> Iterator[PlanItem]:
        """Yield the expiry of case 2, if that is how the old ledger has expired the hold of this row at `time`."""
        if time >= _deadline_of(last_row) or (last_row.timestamp > self._shared_until and not last_row.is_successor):
            return
        (row,) = self._old.lookup_transfers([last_row.hold_id])
        assert row is not None, "it has expired"
        expires_at = row.expires_at or 0
        if time >= expires_at or row.timestamp > self._shared_until:
            return
        if self._is_open_until(self._look_up(row.id), expires_at):
            # The row that continues a hold after an adjustment has the adjustment's timestamp and timeout.
            while _deadline_of(row) != expires_at:
                (row,) = self._old.lookup_transfers([next_continuation_id(row.id)])
                assert row is not None, "some row has set the deadline"
            yield from self._expire(row.hold_id, row.id)

    def _look_up(self, hold_id: str) -> TransferRecord | None:
        return self._new.lookup_transfers([hold_id])[0]

    def _is_open_until(self, hold: TransferRecord | None, expires_at: int) -> bool:
        return hold is not None and hold.pending_status == "pending" and hold.expires_at == expires_at > self._now_ns

    def _expire(self, hold_id: str, set_by: str) -> Iterator[PlanItem]:
        if not self._activity.has_new_change_of(hold_id):
            name = f"expiry {hold_id}"
            yield PlanItem(EXPIRIES, [name], Step(ExpireHold(set_by, hold_id, by="")), what=name)


def _deadline_of(setter: TransferRecord) -> int:
    return deadline(setter.timestamp, setter.timeout_s)


def _ends_hold(then: TransferRecord) -> bool:
    return bool(then.flags & (POST | VOID)) and not then.flags & (ADJUST | KEEP_REST)
