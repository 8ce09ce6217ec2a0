"""Adds up the parts in which nodes give a sum (ledger/query/report_queries.py). It does no I/O, so both clients use it.

The methods of AsyncClient for finance and support: sums, value dates, the period lock, and a payment's steps.
"""

import re
import time
from calendar import monthrange
from datetime import date
from operator import add
from typing import Final, Unpack

from msgspec.structs import replace

from raftpay import protocol as rows
from raftpay.client.arguments import invalid
from raftpay.client.core import ClientCore, How
from raftpay.errors import Rejected
from raftpay.ledger import BalanceSheet, BalancesQuery, Page, PeriodLock, TransferRecord, ValueQuery
from raftpay.ledger.reports import GroupTotals, SumPart
from raftpay.ledger.results import SettingResult
from raftpay.protocol import BalancesRequest, LedgerClock, Operations

# A position, and the last group of the page before in hex.
_CURSOR: Final = re.compile(r"([0-9a-f-]+)\.((?:[2-7][0-9a-f])+)")


class BalanceAggregator:
    """request: for the next part. It holds no more groups than a page and a part have. Raises Rejected."""

    def __init__(self, query: BalancesQuery) -> None:
        if not isinstance(query, BalancesQuery):
            raise invalid("query", f"found {type(query).__name__}, expected a BalancesQuery")
        self.request = BalancesRequest(query)
        if query.cursor:
            if (found := _CURSOR.fullmatch(str(query.cursor))) is None:
                raise invalid("query.cursor", "expected one from an earlier page of the same query")
            self.request = BalancesRequest(
                replace(query, position=found[1], cursor=""), bytes.fromhex(found[2]).decode()
            )
        self._lines: dict[tuple[str, str], list[int]] = {}

    def take(self, part: SumPart) -> BalanceSheet | None:
        """The answer, if that was the last part."""
        query, until = replace(self.request.query, position=part.position), self.request.until
        for line in part.lines:
            self._lines[line[:2]] = list(map(add, line[2:], self._lines.get(line[:2], (0,) * 5)))
        if query.limit and len(names := sorted({name for name, _ in self._lines})) > query.limit:
            until = names[query.limit - 1]
            self._lines = {key: line for key, line in self._lines.items() if key[0] <= until}
        self.request = replace(self.request, query=query, until=until, progress=part.progress)
        if part.progress is not None:
            return None
        items = [GroupTotals(*key, *self._lines[key]) for key in sorted(self._lines)]
        return BalanceSheet(items, until and f"{part.position}.{until.encode().hex()}", part.position, part.time)


class ReportMethods(ClientCore):
    async def balances(self, query: BalancesQuery, **how: Unpack[How]) -> BalanceSheet:
        """Return the sums over the accounts of a prefix, all at one instant.

        A large sum takes several requests, and the deadline applies to each. Raises CursorLost if a restore has come
        since the query's position or cursor.
        """
        aggregator, sheet = BalanceAggregator(query), None
        while sheet is None:
            sheet = aggregator.take(await self._ask(Operations.balances, aggregator.request, **how))
        return sheet

    async def value_transfers(self, query: ValueQuery, **how: Unpack[How]) -> Page[TransferRecord]:
        """Return one page of an account's statement by value date. It can be empty although it has a cursor."""
        return await self._ask(Operations.value_transfers, rows.ValueDatesRequest(query), **how)

    async def related_transfers(self, transfer_id: str, **how: Unpack[How]) -> list[TransferRecord]:
        """Return the first 256 steps of the payment that has this one: hold, changes, captures, void and refunds."""
        return await self._ask(Operations.related_transfers, rows.RelatedRequest(transfer_id), **how)

    async def period(self, **how: Unpack[How]) -> PeriodLock:
        """Return the last closed day, and the offset of the ledger's days."""
        try:
            return await self._ask(Operations.period, rows.ReadRequest(), **how)
        except Rejected as error:
            if error.code != "unsupported":
                raise
            return PeriodLock(None, 0)  # Neither can be set while a node runs an older release.

    async def clock(self, **how: Unpack[How]) -> LedgerClock:
        """Return the ledger's present time, and the offset of its days.

        Nodes before 0.5.0 do not tell their time. With those it is this machine's.
        """
        try:
            return await self._ask(Operations.clock, rows.ReadRequest(), **how)
        except Rejected as error:
            if error.code != "unsupported":
                raise
        offset_minutes = (await self.period(**how)).offset_minutes
        return LedgerClock(time.time_ns(), offset_minutes)

    async def close_period(
        self, through: date, *, confirm: date, mid_month: bool = False, deadline_s: float | None = None
    ) -> None:
        """Close all days up to and including one that is over. This cannot be undone. Safe to repeat.

        confirm: the same day again. mid_month: needed unless it is the last of its month. Raises Rejected.
        """
        request = period_end(through, confirm=confirm, mid_month=mid_month)
        check_closed(through, (await self._ask(Operations.close_period, request, deadline_s=deadline_s))[1])

    async def set_day_offset(self, minutes: int, *, deadline_s: float | None = None) -> None:
        """Let days end at midnight of a zone so many minutes ahead of UTC. Raises Rejected once a period is closed."""
        _, result = await self._ask(Operations.set_day_offset, rows.DayOffsetRequest(minutes), deadline_s=deadline_s)
        if result:
            raise invalid("minutes", "a period is closed, and another offset would change its figures")


def period_end(through: date, *, confirm: date, mid_month: bool) -> rows.ClosePeriodRequest:
    """Raises Rejected."""
    if type(through) is not date:
        raise invalid("through", f"found {type(through).__name__}, expected a datetime.date")
    if confirm != through:
        raise invalid("confirm", f"found {confirm}, expected {through} again. Nothing was closed")
    if through.day != monthrange(through.year, through.month)[1] and not mid_month:
        advice = "Nothing was closed. If you mean that day, add mid_month (--mid-month)"
        raise invalid("through", f"{through} is not the last day of its month. {advice}")
    return rows.ClosePeriodRequest(through)


def check_closed(through: date, result: int) -> None:
    if result == SettingResult.DAY_NOT_OVER:
        raise invalid("through", f"{through} is not over yet, by the ledger's clock and offset. Nothing was closed")
    # If a later day is closed, so is this one.
    if result not in (SettingResult.DONE, SettingResult.PERIOD_CLOSED):
        raise invalid("through", f"found {through}, expected a day after 1970-01-01")
