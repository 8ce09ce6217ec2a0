"""Reads an account statement page by page: the bookings of a period, between an opening and a closing balance.

A line is a transfer that moved money. Holds and voids are left out, and so are transfers of amount 0, such as the one
that closes an account. The closing balance is read first, and transfers that arrive after it are not included. Only one
page is in memory at a time. This module also checks that the lines add up from the opening to the closing balance,
which is a real check because the ledger stores balances and amounts separately.

A statement goes either by booking time or, if `period.days` is set, by *value date*: the day on which a transfer
counts, which may be before it was booked. Statement makes blocking calls, and AsyncStatement awaits them.
The clients' method `statement` collects the pages of either in an AccountStatement.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from datetime import date, datetime, timedelta
from typing import Final, Protocol, Self, runtime_checkable

from msgspec import Struct
from msgspec.structs import replace

from raftpay.client.arguments import invalid
from raftpay.client.datetimes import time_bound
from raftpay.client.periods import Period
from raftpay.errors import QueryError
from raftpay.model import (
    TIME_MAX,
    AccountQuery,
    AccountRecord,
    BalanceRecord,
    BalanceSheet,
    BalancesQuery,
    Page,
    TransferRecord,
    ValueQuery,
)
from raftpay.model.flags import PENDING, POST, REVERSAL, VOID

# This page size limits the reader's memory, and costs a node's event loop only a few milliseconds per request.
PAGE_TRANSFERS: Final = 250
_HOLD_OR_VOID: Final = PENDING | VOID
# The balances of an account that had no bookings yet.
_ZERO_BALANCES: Final = BalanceRecord(0, 0, 0, 0, 0)


class StatementSource(Protocol):
    """What a statement is read from: a client or a ledger. Statements by value date need a client."""

    def lookup_accounts(self, ids: Sequence[str], /) -> list[AccountRecord | None]: ...

    def balance_at(self, account_id: str, time: int, /) -> BalanceRecord | None: ...

    def account_transfers(self, query: AccountQuery, /) -> Page[TransferRecord]: ...


@runtime_checkable
class ValueSource(Protocol):
    """What a statement by value date needs besides."""

    def balances(self, query: BalancesQuery, /) -> BalanceSheet: ...

    def value_transfers(self, query: ValueQuery, /) -> Page[TransferRecord]: ...


class AsyncSource(Protocol):
    """The methods of AsyncClient that a statement is read with."""

    async def balance_at(self, account_id: str, time: int, /) -> BalanceRecord | None: ...

    async def account_transfers(self, query: AccountQuery, /) -> Page[TransferRecord]: ...

    async def balances(self, query: BalancesQuery, /) -> BalanceSheet: ...

    async def value_transfers(self, query: ValueQuery, /) -> Page[TransferRecord]: ...


class StatementLine(Struct, frozen=True):
    """One booking on a statement. `balance` is the account's posted credits less debits after the transfer."""

    transfer: TransferRecord
    is_debit: bool
    balance: int

    @property
    def change(self) -> int:
        """The signed amount by which this line changes the balance."""
        return -self.transfer.amount if self.is_debit else self.transfer.amount

    @property
    def kind(self) -> str:
        """Return "post" for the capture of a hold, "reversal" for a refund, or "" for a plain transfer."""
        flags = self.transfer.flags
        if flags & POST:
            return "post"
        return "reversal" if flags & REVERSAL else ""

    @property
    def counterparty(self) -> str:
        """The id of the other account."""
        return self.transfer.credit_account if self.is_debit else self.transfer.debit_account


class AccountStatement(Struct, frozen=True):
    """The statement of an account for a period. Amounts are in minor units.

    account: the account as it is now.
    opening, closing: its balance before and after the period.
    debits, credits: what was posted in the period.
    lines: the transfers that moved money, oldest first. Holds are left out, and their captures are listed.
    """

    account: AccountRecord
    opening: int
    debits: int
    credits: int
    closing: int
    lines: list[StatementLine]


def period_of_times(time_from: int | datetime, time_to: int | datetime) -> Period:
    """Return the period between two times of booking, which are as in AccountQuery. Raises Rejected."""
    for name, time in (("time_from", time_from), ("time_to", time_to)):
        if type(time) is not int and not isinstance(time, datetime):
            advice = "For value dates, use first_day and last_day"
            raise invalid(name, f"found {time!r}, expected a datetime or nanoseconds. {advice}")
    period = Period(time_bound(time_from, "time_from"), time_bound(time_to, "time_to", offset_ns=-1))
    if period.last + 1 < period.first:
        raise invalid("time_to", "found a time before time_from, expected a later one")
    return period


def period_of_days(times: Period, first_day: date | None, last_day: date | None, offset_minutes: int) -> Period:
    """Return the period between two value dates. `times` is what the caller gave besides. Raises Rejected."""
    if (times.first, times.last) != (0, TIME_MAX):
        raise invalid("first_day", "found value dates and times of booking, expected only one kind")
    for name, day in (("first_day", first_day), ("last_day", last_day)):
        if day is not None and type(day) is not date:
            raise invalid(name, f"found {day!r}, expected a datetime.date. For times, use time_from and time_to")
    if first_day and last_day and last_day < first_day:
        raise invalid("last_day", f"found {last_day}, expected {first_day} or a later day")
    return Period.by_value(str(first_day) if first_day else None, str(last_day) if last_day else None, offset_minutes)


def lines_of(
    account_id: str, page: Page[TransferRecord], balance: int, *, newest_first: bool = False
) -> Iterator[StatementLine]:
    """Yield a statement line, with the running balance, for each transfer on the page that moved money.

    `balance` is the balance before the page's first transfer, or after it if the page is sorted newest first.
    """
    for transfer in page.items:
        if not transfer.amount or transfer.flags & _HOLD_OR_VOID:
            continue
        is_debit = transfer.debit_account == account_id
        change = -transfer.amount if is_debit else transfer.amount
        yield StatementLine(transfer, is_debit, balance if newest_first else balance + change)
        balance += -change if newest_first else change


class StatementState:
    """The progress of reading a statement. It is the base of Statement and AsyncStatement, and does no I/O.

    `opening` and `closing` are the balances that the ledger reported. `debits`, `credits` and `line_count` cover the
    lines read so far.
    """

    def __init__(
        self,
        account: AccountRecord,
        period: Period,
        *,
        opening: BalanceRecord | None,
        closing: BalanceRecord | None,
        position: str = "",
    ) -> None:
        """Start a statement. The caller must have read the balance `closing` before the balance `opening`.

        For a statement by value date, `position` identifies the state of the ledger from which both were read.
        """
        self.account = account
        self.period = period
        self.position = position
        self.closing = closing or _ZERO_BALANCES
        # If nothing was booked in the period, open with the closing balance. `opening` was read later, so it could
        # include newer transfers.
        if self.closing.timestamp < period.first:
            self.opening = self.closing
        else:
            self.opening = opening or _ZERO_BALANCES
        self.debits = 0
        self.credits = 0
        self.line_count = 0
        # The query for the next page, or None after the last page. It excludes transfers after the closing balance.
        self._query: AccountQuery | ValueQuery | None = (
            ValueQuery(account.id, *period.days, position, PAGE_TRANSFERS)
            if period.days
            else AccountQuery(account.id, period.first, self.closing.timestamp, limit=PAGE_TRANSFERS)
        )

    def _consume_page(self, page: Page[TransferRecord]) -> list[StatementLine]:
        """Return a page's lines, add them to the totals, and prepare the query for the next page."""
        lines = [*lines_of(self.account.id, page, self.opening.balance + self.credits - self.debits)]
        self.debits += sum(line.transfer.amount for line in lines if line.is_debit)
        self.credits += sum(line.transfer.amount for line in lines if not line.is_debit)
        self.line_count += len(lines)
        self._query = replace(self._query, cursor=page.cursor) if self._query and page.cursor else None
        return lines

    def difference(self) -> tuple[int, int]:
        """Return the opening balance plus the lines read so far, minus the closing balance, as (debits, credits).

        After the last page this is (0, 0), unless the ledger is wrong or an import has added to the period meanwhile.
        """
        debits = self.opening.debits_posted + self.debits - self.closing.debits_posted
        credits_ = self.opening.credits_posted + self.credits - self.closing.credits_posted
        return debits, credits_

    def check_total(self) -> None:
        """Raise QueryError if the lines do not add up to the closing balance. Call this after the last page."""
        if self.difference() != (0, 0):
            raise QueryError(
                f"the statement of {self.account.id} does not add up: ask again, then run `raftpay check --deep`"
            )

    def with_lines(self, lines: list[StatementLine]) -> AccountStatement:
        """Return the whole statement, given the lines of all pages. Raises QueryError if they do not add up."""
        self.check_total()
        opening, closing = self.opening.balance, self.closing.balance
        return AccountStatement(self.account, opening, self.debits, self.credits, closing, lines)


def _closing_query(account: AccountRecord, period: Period) -> BalancesQuery:
    return BalancesQuery(account_id=account.id, value_date=period.days[1] if period.days else None)


def _opening_query(account: AccountRecord, period: Period, position: str) -> BalancesQuery:
    assert period.days
    assert period.days[0]
    return BalancesQuery(account_id=account.id, value_date=period.days[0] - timedelta(1), position=position)


def _balances_in(sheet: BalanceSheet, time: int) -> BalanceRecord:
    """Convert one account's sums by value date to a BalanceRecord, dated `time` or the sheet's earlier time."""
    timestamp = min(time, sheet.time)
    if not sheet.items:
        return BalanceRecord(timestamp, 0, 0, 0, 0)
    sums = sheet.items[0]
    return BalanceRecord(timestamp, sums.debits_pending, sums.debits_posted, sums.credits_pending, sums.credits_posted)


class Statement(StatementState):
    """Reads one account statement with blocking calls. Its pages can be iterated only once."""

    def __init__(self, source: StatementSource, account: AccountRecord, period: Period) -> None:
        closing: BalanceRecord | None
        opening = None
        position = ""
        if period.days:
            assert isinstance(source, ValueSource)
            sheet = source.balances(_closing_query(account, period))
            closing = _balances_in(sheet, period.last)
            position = sheet.position
            if period.first:  # A period that has no start opens with zero balances.
                opening = _balances_in(source.balances(_opening_query(account, period, position)), period.first - 1)
        else:
            closing = source.balance_at(account.id, period.last)
            opening = source.balance_at(account.id, period.first - 1) if period.first else None
        super().__init__(account, period, opening=opening, closing=closing, position=position)
        self._source = source

    def pages(self) -> Iterator[list[StatementLine]]:
        """Yield the statement's lines in pages, oldest first. Each page is fetched only when it is needed."""
        while query := self._query:
            if isinstance(query, ValueQuery):
                assert isinstance(self._source, ValueSource)
                page = self._source.value_transfers(query)
            else:
                page = self._source.account_transfers(query)
            if lines := self._consume_page(page):
                yield lines


class AsyncStatement(StatementState):
    """Reads one account statement with an AsyncClient. Create it with `AsyncStatement.open`."""

    def __init__(
        self,
        client: AsyncSource,
        account: AccountRecord,
        period: Period,
        *,
        opening: BalanceRecord | None,
        closing: BalanceRecord | None,
        position: str,
    ) -> None:
        super().__init__(account, period, opening=opening, closing=closing, position=position)
        self._client = client

    @classmethod
    async def open(cls, client: AsyncSource, account: AccountRecord, period: Period) -> Self:
        """Read the closing and then the opening balance, and return a statement whose pages can be iterated once."""
        closing: BalanceRecord | None
        opening = None
        position = ""
        if period.days:
            sheet = await client.balances(_closing_query(account, period))
            closing = _balances_in(sheet, period.last)
            position = sheet.position
            if period.first:
                opening = _balances_in(
                    await client.balances(_opening_query(account, period, position)), period.first - 1
                )
        else:
            closing = await client.balance_at(account.id, period.last)
            opening = await client.balance_at(account.id, period.first - 1) if period.first else None
        return cls(client, account, period, opening=opening, closing=closing, position=position)

    async def pages(self) -> AsyncIterator[list[StatementLine]]:
        """Yield the statement's lines in pages, oldest first. Each page is fetched only when it is needed."""
        client = self._client
        while query := self._query:
            page = client.value_transfers(query) if isinstance(query, ValueQuery) else client.account_transfers(query)
            if lines := self._consume_page(await page):
                yield lines
