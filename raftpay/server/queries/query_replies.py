"""Builds the replies to lookups, sums and statements, and keeps their cursors safe across a restore.

The queries in ledger_queries.py call these functions. Everything here is a pure function of the ledger, so the
simulator can repeat it. A function that returns `Slices` is a generator, which yields between short steps.

A recovery that loses data starts a new version of the ledger's history, called a lineage. Old row numbers may then
point to other rows. So each cursor names its lineage, and a cursor of an older lineage is refused. For example, the
ledger's cursor "X" is sent as "7f3a.X" in lineage 0x7f3a, and unchanged in the first lineage, 0.

Sums and statements by value date are computed as of a position, `LINEAGE-ROW-ACCOUNT-TIME`, which was the end of the
ledger at some moment: ROW and ACCOUNT are the numbers that the next row and the next account would get, and TIME is the
ledger's time. Rows never change, so a position means the same on every node that has reached it.
"""

import re
from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from typing import Any, Final

from msgspec import Raw, msgpack
from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.query.report_queries import end_of_cursor
from raftpay.core.ledger.query.row_finder import ROWS_PER_SLICE
from raftpay.core.ledger.slices import QueryMemory, Slices
from raftpay.errors import CursorLost, NotCommitted, TooLargeError
from raftpay.model import AccountRecord, Page, TransactionRecord, TransferRecord
from raftpay.model.change_feed import LedgerPosition
from raftpay.model.days import OFFSET_SETTING, Calendar, date_of
from raftpay.model.protocol import (
    AccountsRequest,
    BalancesRequest,
    HistoryRequest,
    HoldsRequest,
    LedgerClock,
    LookupRequest,
    Request,
    TransfersRequest,
    ValueDatesRequest,
)
from raftpay.model.reports import PeriodLock, ValueQuery
from raftpay.server.writes.account_scope import is_visible_to

RESTART_ADVICE = "Start again at the first page, and compare it with what you have"
_LINEAGE_END = "."
_PAGED: Final = HistoryRequest, AccountsRequest, HoldsRequest, TransfersRequest, ValueDatesRequest


def strip_lineage(request: Request, lineage: int) -> Request:
    """Remove the prefix that `with_lineage` added to the request's cursor. Raises CursorLost if data was lost since."""
    # Ruling out the most common request first saves five slow tests of `isinstance`.
    if type(request) is LookupRequest or not isinstance(request, _PAGED) or not request.query.cursor:
        return request
    cursor_lineage, _, cursor = request.query.cursor.rpartition(_LINEAGE_END)
    if cursor_lineage != _lineage_text(lineage):
        raise CursorLost(
            f"query.cursor: {request.query.cursor!r} belongs to another lineage: the ledger was restored, so rows may "
            f"be missing. {RESTART_ADVICE}"
        )
    return replace(request, query=replace(request.query, cursor=cursor))


def with_lineage(reply: object, lineage: int) -> object:
    """Prefix the reply's cursor with `lineage`, an id that changes whenever a restore loses data."""
    if lineage and isinstance(reply, Page) and reply.cursor:
        return replace(reply, cursor=f"{_lineage_text(lineage)}{_LINEAGE_END}{reply.cursor}")
    return reply


def _lineage_text(lineage: int) -> str:
    return f"{lineage:x}" if lineage else ""


_encode: Final = msgpack.Encoder().encode


class LookupReply:
    """Looks up records by id for a caller limited to `prefix`, and raises TooLargeError if the reply gets too long.

    A short request can ask for a huge reply, so the size is checked during the lookup and not only at the end.
    """

    def __init__(
        self, ledger: Ledger, ids: Sequence[str], prefix: str, size_bytes_max: int, memory: QueryMemory
    ) -> None:
        self._memory = memory
        self._queries = ledger.queries
        self._ids = ids
        self._prefix = prefix
        self._size_bytes = 0
        self._size_bytes_max = size_bytes_max

    def accounts(self) -> Slices[list[AccountRecord | None]]:
        """Read the accounts' details, and then all their balances without yielding, so that those are of one moment."""
        details = yield from self._queries.account_details(self._ids)
        # Before each further part, count the metadata of the previous one, so that a huge reply is refused early. The
        # last part is not counted here, because the size of the whole reply is checked when it is sent.
        records = part = self._queries.lookup_accounts(self._ids[:ROWS_PER_SLICE], details)
        while len(records) < len(self._ids):
            self._count(len(_encode([account.metadata for account in part if account and account.metadata])))
            part = self._queries.lookup_accounts(self._ids[len(records) : len(records) + ROWS_PER_SLICE], details)
            records += part
        return records

    def transfers(self) -> Slices[list[TransferRecord | None]]:
        def keep(record: TransferRecord) -> TransferRecord | None:
            # A limited caller gets "not found" for transfers between other callers' accounts.
            if self._prefix and not is_visible_to(record, self._prefix):
                return None
            # Only metadata, of up to 8 KiB, can make a transfer large. The others count when the whole reply is sent.
            if record.metadata:
                self._count(len(_encode(record)) * self._repeats[record.id])
            return record

        return self._queries.lookup_transfers(self._ids, keep)

    def transactions(self) -> Slices[list[Raw | None]]:
        """Look up the transactions, and return each one already encoded, or None if it is not found."""

        def keep(record: TransactionRecord) -> Raw:
            encoded = Raw(_encode(record))
            self._count(len(encoded) * self._repeats[record.id])
            return encoded

        return self._queries.map_transactions(self._ids, self._prefix, keep)

    @cached_property
    def _repeats(self) -> Counter[str]:
        """How often each id occurs in the request. Its record is that often in the reply."""
        return Counter(self._ids)

    def _count(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        if self._size_bytes > self._size_bytes_max:
            raise TooLargeError(
                f"the answer has {self._size_bytes} bytes or more, at most {self._size_bytes_max} are sent "
                "(message_bytes_max): ask for fewer at once"
            )
        self._memory.expect_reply(self._size_bytes)


_POSITION: Final = re.compile(r"([0-9a-f]{1,16})-([0-9]{1,18})-([0-9]{1,18})-([0-9]{1,19})")


def sum_part(ledger: Ledger, lineage: int, request: BalancesRequest) -> Slices[dict[str, Any]]:
    """Compute one part of a balances query, in the form of a SumPart. Sums are strings, as they may exceed 64 bits.

    `work_max` is the part's budget of work. The client asks for the next part with the reply's `progress`.
    """
    end, time = _parse_position(ledger, lineage, request.query.position)
    if request.progress:
        # An earlier part may have come from a node that is further ahead. With account 0, only the row is checked.
        _check_reached(ledger, LedgerPosition(request.progress.row, 0))
    part = ledger.queries.partial_sum(request.query, end, (request.after, request.until))
    progress = yield from part.run(request.progress, request.work_max)
    # A line has the group's name, the currency, the number of accounts, and the sums of the four balances.
    lines = [
        (group, currency, count, f"{debits_pending}", f"{debits}", f"{credits_pending}", f"{credits}")
        for (group, currency), (count, debits_pending, debits, credits_pending, credits) in part.sums.lines().items()
    ]
    yield  # Let other work run before the reply is encoded.
    position = f"{lineage:x}-{end.row}-{end.account}-{time}"
    return {"lines": lines, "progress": progress, "position": position, "time": time}


def value_transfers(ledger: Ledger, lineage: int, query: ValueQuery) -> Slices[Page[TransferRecord]]:
    """Return a page of a statement by value date. The cursor, or else the position, fixes the last row it covers."""
    end = end_of_cursor(query.cursor) if query.cursor else _parse_position(ledger, lineage, query.position)[0].row
    _check_reached(ledger, LedgerPosition(end, 0))
    return ledger.queries.value_transfers(query, end)


def ledger_clock(ledger: Ledger, now_ns: int) -> LedgerClock:
    return LedgerClock(now_ns, Calendar.of(ledger.settings).offset_minutes, OFFSET_SETTING in ledger.settings)


def period_lock(ledger: Ledger) -> PeriodLock:
    """Return the last day of the closed accounting period (None if none is closed), and the offset of the days."""
    calendar = Calendar.of(ledger.settings)
    return PeriodLock(date_of(calendar.closed) if calendar.closed > 0 else None, calendar.offset_minutes)


def _parse_position(ledger: Ledger, lineage: int, text: str) -> tuple[LedgerPosition, int]:
    """Parse `LINEAGE-ROW-ACCOUNT-TIME` into a position and its time. "" stands for the ledger's present end.

    Raises ValueError for a malformed text, CursorLost for another lineage, and NotCommitted if this node is behind.
    """
    if not text:
        return ledger.changes.extent, ledger.time
    if (match := _POSITION.fullmatch(text)) is None:
        raise ValueError(f"position: found {text!r}, expected that of an earlier answer")
    if int(match[1], 16) != lineage:
        raise CursorLost(
            f"query.position: the ledger was restored since {text}, so rows may be missing. {RESTART_ADVICE}"
        )
    _check_reached(ledger, end := LedgerPosition(int(match[2]), int(match[3])))
    return end, int(match[4])


def _check_reached(ledger: Ledger, position: LedgerPosition) -> None:
    end = ledger.changes.extent
    if position.row > end.row or position.account > end.account:
        raise NotCommitted("this node has not reached that position: it is behind, or that is of another ledger")
