"""Answers sums and statements by value date, each from a position: `LINEAGE-ROW-ACCOUNT-TIME`, the ledger's end once.

Rows never change, so a position means the same on every node that has reached it, until a recovery loses some.
"""

import re
from typing import Final

from raftpay.errors import CursorLost, NotCommitted
from raftpay.ledger import Ledger, Page, TransferRecord
from raftpay.ledger.cursors import LedgerPosition
from raftpay.ledger.days import Calendar, date_of
from raftpay.ledger.query.value_dates import end_of_cursor
from raftpay.ledger.reports import PeriodLock, ValueQuery
from raftpay.ledger.slices import Slices
from raftpay.operations import BalancesRequest
from raftpay.service.cursors import RESTART_ADVICE

_POSITION: Final = re.compile(r"([0-9a-f]{1,16})-([0-9]{1,18})-([0-9]{1,18})-([0-9]{1,19})")


def sum_part(ledger: Ledger, lineage: int, asked: BalancesRequest) -> Slices[dict[str, object]]:
    """A SumPart. Its sums are decimal text, because a msgpack integer ends at 2^64-1."""
    end, time = _position(ledger, lineage, asked.query.position)
    if asked.progress:
        _check_reached(ledger, LedgerPosition(asked.progress.row, 0))
    part = ledger.queries.partial_sum(asked.query, end, (asked.after, asked.until))
    progress = yield from part.run(asked.progress, asked.work_max)
    lines = [(*key, line[0], *map(str, line[1:])) for key, line in part.sums.lines().items()]
    yield
    position = f"{lineage:x}-{end.row}-{end.account}-{time}"
    return {"lines": lines, "progress": progress, "position": position, "time": time}


def value_transfers(ledger: Ledger, lineage: int, query: ValueQuery) -> Slices[Page[TransferRecord]]:
    end = end_of_cursor(query.cursor) if query.cursor else _position(ledger, lineage, query.position)[0].row
    _check_reached(ledger, LedgerPosition(end, 0))
    return ledger.queries.value_transfers(query, end)


def period_lock(ledger: Ledger) -> PeriodLock:
    calendar = Calendar.of(ledger.settings)
    return PeriodLock(date_of(calendar.closed) if calendar.closed > 0 else None, calendar.offset_minutes)


def _position(ledger: Ledger, lineage: int, text: str) -> tuple[LedgerPosition, int]:
    if not text:
        return ledger.changes.extent, ledger.time
    if (found := _POSITION.fullmatch(text)) is None:
        raise ValueError(f"position: found {text!r}, expected that of an earlier answer")
    if int(found[1], 16) != lineage:
        raise CursorLost(
            f"query.position: the ledger was restored since {text}, so rows may be missing. {RESTART_ADVICE}"
        )
    _check_reached(ledger, end := LedgerPosition(int(found[2]), int(found[3])))
    return end, int(found[4])


def _check_reached(ledger: Ledger, position: LedgerPosition) -> None:
    end = ledger.changes.extent
    if position.row > end.row or position.account > end.account:
        raise NotCommitted("this node has not reached that position: it is behind, or that is of another ledger")
