"""Works out what has happened to a transfer since it was made: how much of a hold was captured, whether a hold is
still open, and which transfers belong to the same payment. queries.py calls this module.

All of it is derived from the later rows that target the transfer, so it adds no cost to a payment.

Rows never change, so an adjustment or a partial capture ends a hold's current row and adds a continuation, a new row
that reserves the rest. The hold "ID" thus has the rows "ID", "ID 1", "ID 2" and so on, and its *newest* row gives its
state (continuations.py).
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Sequence
from heapq import nsmallest
from itertools import compress
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from raftpay.core.ledger.query.history import RowHistory
from raftpay.core.ledger.row import LedgerRow, RowColumns, captured_before
from raftpay.core.ledger.sealed_history import RowQuery, TargetTotals
from raftpay.core.ledger.slices import Slices
from raftpay.core.ledger.tables.holds import HOLD_OPEN, POSTED, STATUS_NAMES, VOIDED, expiry_of, status_after
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.model.continuations import hold_id
from raftpay.model.flags import CONTINUING, PENDING
from raftpay.model.records import PendingStatus, TransferRecord
from raftpay.model.reports import RELATED_MAX


class HoldState(NamedTuple):
    """The current state of a hold: its status, the captured and the still reserved amount, and its deadline.

    `total` is the amount for which it was placed, or to which it was last adjusted.
    """

    pending_status: PendingStatus
    captured: int
    remaining: int
    expires_at: int
    total: int

    @classmethod
    def of(cls, newest: LedgerRow, status: int = HOLD_OPEN, posted: int = 0) -> HoldState:
        """Derive a hold's state from its newest row. `posted` is the amount that its final post moved, if any."""
        remaining = newest.amount if status == HOLD_OPEN else 0
        earlier = captured_before(newest)
        return cls(STATUS_NAMES[status], earlier + posted, remaining, expiry_of(newest), earlier + newest.amount)

    @classmethod
    def ended(cls, newest: LedgerRow, ending: TargetTotals) -> HoldState:
        """Derive a hold's state from its newest row, and from the post, void or expiry that ended that row."""
        status = status_after(ending.flags)
        return cls.of(newest, status, ending.amount if status == POSTED else 0)

    def applied_to(self, record: TransferRecord) -> TransferRecord:
        status, captured, remaining, expires_at, total = self
        return replace(
            record,
            pending_status=status,
            captured=captured,
            remaining=remaining,
            expires_at=expires_at,
            last_amount=total,
        )


class TransferStatusReader:
    """Derives the current state of holds from the ledger's rows."""

    def __init__(self, tables: LedgerTables, history: RowHistory) -> None:
        self._tables = tables
        self._history = history

    def statuses(self, holds: Sequence[LedgerRow]) -> Slices[list[int]]:
        """Return the current status of the hold to which each row belongs, which is that of its newest row."""
        transfers = self._tables.transfers
        newest = [transfers.newest_continuation(hold_id(row.id)) or row for row in holds] if transfers.newest else holds
        statuses = yield from self._history.statuses(newest)
        if not self._tables.uses_cards:
            return statuses
        # A row that was posted or voided may go on in rows that are only on disk. The search for them takes first rows.
        ended = (row for row, status in zip(newest, statuses, strict=True) if status in (POSTED, VOIDED))
        old = [replace(row, id=hold_id(row.id), flags=PENDING) for row in ended if row.row < transfers.firsts[0]]
        on_disk = yield from self._history.last_continuations(old)
        if not on_disk:
            return statuses
        final = dict(zip(on_disk, (yield from self._history.statuses([*on_disk.values()])), strict=True))
        return [final.get(hold_id(row.id), status) for row, status in zip(holds, statuses, strict=True)]

    def states(self, holds: Sequence[LedgerRow]) -> Slices[dict[str, HoldState]]:
        """Return the state of each hold by id, as it is when this generator starts.

        Open holds are read before the first yield. Ended holds can be read later, because they never change.
        """
        transfers = self._tables.transfers
        status_of = self._tables.holds.try_status
        newest = {hold.id: replace(transfers.newest_continuation(hold.id) or hold, metadata="") for hold in holds}
        # A status is None if it has left memory, which means that the hold has ended.
        statuses = {row.row: status_of(row.hold_number()) for row in newest.values()}
        # The row that ended a hold is needed if the status is unknown, or for the amount that was posted.
        endings = yield from self._history.endings(
            {row for row, status in statuses.items() if status in (None, POSTED)}
        )

        def may_go_on(row: LedgerRow) -> bool:
            ending = endings.get(row.row)
            return bool(ending.flags & CONTINUING) if ending else statuses[row.row] == VOIDED

        # Add the newest rows that are only on disk. Those holds have ended, so `endings` has a row for each of them.
        if on_disk := (yield from self._history.last_continuations([*filter(may_go_on, newest.values())])):
            newest |= on_disk
            endings |= yield from self._history.endings({row.row for row in on_disk.values()})
        states = {}
        for id_, row in newest.items():
            if ending := endings.get(row.row):
                states[id_] = HoldState.ended(row, ending)
            else:
                states[id_] = HoldState.of(row, statuses[row.row] or HOLD_OPEN)
        return states

    def open_holds(
        self, first: int, account: int | None, is_shown: Callable[[int], bool], take: Callable[[LedgerRow], bool]
    ) -> Slices[int | None]:
        """Call `take` with the newest row of each open hold, from row `first` on. Open holds are always in memory.

        `account`, if given, selects the holds that debit or credit it. `is_shown` says whether the caller may see an
        account. If `take` returns False because the page is full, the number of that row is returned. Returns None if
        no open hold is left.
        """
        # Searching the bytes of a column is ten times as fast as comparing its numbers. A false match only costs time.
        # Without an account, b"" matches every column.
        account_bytes = b"" if account is None else array("i", [account]).tobytes()
        while group := self._rows_from(first):
            rows, cells = group
            start = bisect_left(rows, first)
            first = rows[-1] + 1
            if account_bytes in cells.debits.tobytes() or account_bytes in cells.credits.tobytes():
                for place in compress(range(start, len(rows)), self._tables.holds.open_among(cells)[start:]):
                    sides = cells.debits[place], cells.credits[place]
                    is_wanted = (account is None or account in sides) and any(map(is_shown, sides))
                    if is_wanted and not take(cells.at(place, rows[place])):
                        return rows[place]
            # `transfers.open` is the last block, to which new rows are appended. It has nothing to do with open holds.
            if cells is self._tables.transfers.open:
                break
            yield
        return None

    def _rows_from(self, first: int) -> tuple[Sequence[int], RowColumns] | None:
        """Return (row numbers, columns) of the first group of rows in memory with a hold from row `first` on."""
        transfers = self._tables.transfers
        # `retained` has the holds that were still open when their blocks left memory. They precede all of `blocks`.
        if (part := transfers.retained.part_from(first)) is not None:
            return part.rows, part.cells
        for block in transfers.blocks:
            if block.hold_rows and block.hold_rows[-1] >= first:
                return range(block.first, block.end), block
        return None


def related_ids(history: RowHistory, row: LedgerRow, end: int) -> Slices[list[str]]:
    """Return the ids of the transfers of one payment: its hold, adjustments, captures, refunds and their reversals.

    The result has the first RELATED_MAX such ids before row `end`, in order. It omits the rows that the ledger adds to
    reserve the rest of a changed hold.
    """
    for _ in range(RELATED_MAX):
        # Go back to the row's target. From a hold's later row, whose id is like "ID 2", go back to the hold "ID".
        earlier_id = (row.id if row.flags & PENDING else row.target_id).partition(" ")[0]
        if earlier_id in ("", row.id):
            break
        row = (yield from history.lookup([earlier_id]))[0] or row
        yield
    # `row` is now the payment's first row. Go forward from it in row order, to the continuations of each hold and to
    # the rows that target each row.
    ids = list[str]()
    unvisited = [row]
    while unvisited and len(ids) < RELATED_MAX:
        row, *unvisited = unvisited
        # `hold` is "" unless the row is a hold, and `number` is "" unless it is a continuation.
        hold, _, number = row.id.partition(" ") if row.flags & PENDING else ("", "", "")
        if not number:
            ids.append(row.id)
        if hold:
            unvisited += filter(None, (yield from history.lookup([f"{hold} {int(number or 0) + 1}"])))
        unvisited += yield from history.rows(RowQuery(row.row + 1, end, RELATED_MAX - len(ids), target=row.row))
        unvisited = nsmallest(RELATED_MAX, (later for later in unvisited if later.row < end), key=attrgetter("row"))
        yield
    return ids
