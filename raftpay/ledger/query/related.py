"""The transfers of one payment: its hold, the changes and captures of that, refunds, and their reversals."""

from heapq import nsmallest
from operator import attrgetter

from raftpay.ledger.query.history import RowHistory
from raftpay.ledger.reports import RELATED_MAX
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.sealed import RowQuery
from raftpay.ledger.slices import Slices
from raftpay.ledger.transfers import PENDING


def related_ids(history: RowHistory, row: LedgerRow, end: int) -> Slices[list[str]]:
    """The first RELATED_MAX before the row `end`, in order, without the rows that only continue a hold."""
    for _ in range(RELATED_MAX):
        # The id of such a row is that of the hold, a space and a number.
        earlier = (row.id if row.flags & PENDING else row.target_id).partition(" ")[0]
        if earlier in ("", row.id):
            break
        row = (yield from history.lookup([earlier]))[0] or row
        yield
    found, waiting = list[str](), [row]
    while waiting and len(found) < RELATED_MAX:
        row, *waiting = waiting
        hold_id, _, number = row.id.partition(" ") if row.flags & PENDING else ("", "", "")
        if not number:
            found.append(row.id)
        if hold_id:
            waiting += filter(None, (yield from history.lookup([f"{hold_id} {int(number or 0) + 1}"])))
        waiting += yield from history.rows(RowQuery(row.row + 1, end, RELATED_MAX - len(found), target=row.row))
        waiting = nsmallest(RELATED_MAX, (one for one in waiting if one.row < end), key=attrgetter("row"))
        yield
    return found
