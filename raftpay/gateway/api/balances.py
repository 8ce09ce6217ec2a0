"""The HTTP routes that sum balances by account prefix, and that read and close accounting periods.

A sum can be read at a past booking time, or by *value date*, the day on which a transfer counts. Closing a period
forbids new transfers with a value date in it, so sums by value date within it are *final*. A *position* names a state
of the ledger, so that several requests can read the same state.
"""

from collections.abc import AsyncGenerator
from datetime import date
from functools import partial
from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from raftpay.app.view_cache import units_for
from raftpay.app.views import BalanceView, Timestamp
from raftpay.client.methods.reports import period_end
from raftpay.client.period_sums import PeriodTotals, Since
from raftpay.client.periods import Finality, start_of_sums, sums_as_of, sums_finality
from raftpay.errors import OutcomeUnknown, Rejected
from raftpay.gateway.connection import ReplyStream
from raftpay.gateway.downloads import CSV, download, mark_finality
from raftpay.gateway.fields import ByDate, Cursor, IsFinal, Limit, Notice, When, Zone
from raftpay.gateway.handlers import ApiInput, in_zone
from raftpay.gateway.problems import problem, problem_of
from raftpay.gateway.routes import ApiCall, route
from raftpay.model import ID_LENGTH_MAX, BalancesQuery, GroupTotals, PeriodLock
from raftpay.model.days import OFFSET_MINUTES_MAX
from raftpay.model.money.units import decimals_of
from raftpay.payment_files.csv_export import GROUP_COLUMNS, PERIOD_COLUMNS, groups_csv
from raftpay.payment_files.csv_writer import csv_of_rows
from raftpay.support.times import timestamp_of


class SumsParams(ApiInput, frozen=True, rename={"since": "from"}):
    prefix: Annotated[str, Meta(max_length=ID_LENGTH_MAX, description="Of the accounts' ids.")] = ""
    depth: Annotated[
        int, Meta(ge=0, le=ID_LENGTH_MAX, description="Group by so many parts of the id, split at colons.")
    ] = 0
    since: When = ""
    at: When = ""
    zone: Zone = "utc"
    by: ByDate = "booking"
    position: Annotated[str, Meta(description="Of an earlier answer, to read the same state of the ledger.")] = ""

    async def query(self, call: ApiCall, limit: int | None, cursor: str = "") -> tuple[BalancesQuery, Finality]:
        """Return the ledger query for these parameters, and whether its figures are final.

        With no `limit` it asks for all groups.
        """
        ledger_query = BalancesQuery(self.prefix, self.depth, position=self.position, limit=limit, cursor=cursor)
        if not self.at:
            return ledger_query, Finality()
        # A value date has no time zone.
        (at,) = [self.at] if self.by == "value" else await in_zone(call, self.zone, self.at)
        ledger_query = sums_as_of(ledger_query, at, by_value=self.by == "value")
        return ledger_query, sums_finality(await call.client.period(), ledger_query)

    async def start(self, call: ApiCall, ledger_query: BalancesQuery) -> Since:
        """Return the start of the period that ends with `ledger_query`."""
        (since,) = [self.since] if self.by == "value" else await in_zone(call, self.zone, self.since)
        return start_of_sums(ledger_query, since, by_value=self.by == "value")


class PagedSumsParams(SumsParams, frozen=True):
    limit: Annotated[Limit, Meta(description="Groups in a page, at most. Each has an item for each currency.")] = 100
    cursor: Cursor = ""


class GroupView(BalanceView, gc=False):
    group: Annotated[str, Meta(description="What the ids begin with, or the whole id of one account.")]
    accounts: int
    opening: Annotated[str, Meta(description="With `from`: the balance before the period.")] | UnsetType = UNSET
    debits: Annotated[str, Meta(description="With `from`: posted in the period.")] | UnsetType = UNSET
    credits: Annotated[str, Meta(description="With `from`: posted in the period.")] | UnsetType = UNSET
    closing: Annotated[str, Meta(description="With `from`: the same as `balance`.")] | UnsetType = UNSET


class BalancesPage(Struct):
    items: list[GroupView]
    next: Annotated[str | None, Meta(description="The `cursor` of the next page; null at the end.")]
    position: Annotated[str, Meta(description="Names the state of the ledger that was read.")]
    time: Annotated[Timestamp, Meta(description="Of the ledger's last entry in that state.")]
    is_final: IsFinal = None
    notice: Notice = ""


class ClockView(Struct):
    time: Timestamp
    today: Annotated[date, Meta(description="The value date of a transfer that is booked now.")]
    offset_minutes: Annotated[int, Meta(description="How far the ledger's days are ahead of UTC.")]


class PeriodEnd(ApiInput, frozen=True):
    through: Annotated[date, Meta(description="The last day to close. It must be over.")]
    confirm: Annotated[date, Meta(description="The same day again, because this cannot be undone.")]
    mid_month: Annotated[bool, Meta(description="Needed unless it is the last day of a month.")] = False


class DayOffset(ApiInput, frozen=True):
    offset_minutes: Annotated[
        int, Meta(ge=-OFFSET_MINUTES_MAX, le=OFFSET_MINUTES_MAX, description="Ahead of UTC: 60 for +01:00.")
    ]


def _view(line: GroupTotals, decimals: int) -> GroupView:
    view = GroupView(
        balance=str(line.balance),
        debits_pending=str(line.debits_pending),
        debits_posted=str(line.debits_posted),
        credits_pending=str(line.credits_pending),
        credits_posted=str(line.credits_posted),
        currency=line.currency,
        decimals=decimals,
        group=line.group,
        accounts=line.accounts,
    )
    if isinstance(line, PeriodTotals):
        view.opening, view.closing = str(line.opening), str(line.closing)
        view.debits, view.credits = str(line.debits), str(line.credits)
    return view


@route("GET", "/v1/balances")
async def get_balances(call: ApiCall, query: PagedSumsParams) -> BalancesPage:
    """Sum the accounts of a prefix, now, at a past time or for a period.

    All pages show the same instant. A date in `at` means the end of that day. If your token is limited to some
    accounts, give their `prefix`. If no account matches, there are no items.

    With `from`, each item also has the opening balance, debits, credits and closing balance of the period from then
    through `at`.

    To get all groups in one request, use `/v1/balances.csv`.
    """
    ledger_query, finality = await query.query(call, query.limit, query.cursor)
    sheet = await (
        call.client.period_balances(ledger_query, await query.start(call, ledger_query))
        if query.since
        else call.client.balances(ledger_query)
    )
    units = await units_for(call.client, [line.currency for line in sheet.items])
    items = [_view(line, decimals_of(line.currency, units)) for line in sheet.items]
    # Only the first page reports `is_final`. A period that is closed while the caller pages must not make figures that
    # were read earlier look final.
    is_final, notice = (None, "") if query.cursor else finality
    return BalancesPage(items, sheet.cursor or None, sheet.position, timestamp_of(sheet.time), is_final, notice)


@route("GET", "/v1/balances.csv", gives=CSV)
async def get_balances_csv(call: ApiCall, query: SumsParams) -> ReplyStream:
    """Get all sums of a prefix as CSV.

    With `from`, the columns of sums are `opening`, `debits`, `credits` and `closing`. If the cluster fails during the
    download, the connection is aborted.
    """

    async def pieces(ledger_query: BalancesQuery) -> AsyncGenerator[bytes]:
        # The header row goes out with the first page, so that an error in that page still gets an error reply.
        header_row = csv_of_rows([PERIOD_COLUMNS if query.since else GROUP_COLUMNS])
        async for lines in (
            call.client.iter_period_balance_pages(ledger_query, await query.start(call, ledger_query))
            if query.since
            else call.client.iter_balance_pages(ledger_query)
        ):
            units = await units_for(call.client, [line.currency for line in lines])
            yield (header_row + groups_csv(lines, partial(decimals_of, units=units))).encode()
            header_row = ""

    first_query, finality = await query.query(call, None)
    mark_finality(call, finality)
    return await download(call, CSV, pieces(first_query))


@route("GET", "/v1/clock")
async def get_clock(call: ApiCall) -> ClockView:
    """Get the ledger's present time and day."""
    clock = await call.client.clock()
    return ClockView(timestamp_of(clock.time), clock.now.date(), clock.offset_minutes)


@route("GET", "/v1/period")
async def get_period(call: ApiCall) -> PeriodLock:
    """Get the last day that is closed for accounting."""
    return await call.client.period()


@route("POST", "/v1/period/close", roles=("controller",))
async def close_period(call: ApiCall, body: PeriodEnd) -> PeriodLock:
    """Permanently close all days up to a given day.

    Transfers with a value date on a closed day are then refused. The request is safe to repeat.
    """
    return await call.client.lock_period(period_end(body.through, confirm=body.confirm, mid_month=body.mid_month))


@route("POST", "/v1/period/offset", roles=("controller",))
async def set_day_offset(call: ApiCall, body: DayOffset) -> DayOffset:
    """Choose the time zone in which the ledger's days end.

    The offset decides the value date of all transfers that have no explicit one, including past transfers. Once a
    period is closed, the offset cannot change.
    """
    try:
        await call.client.set_day_offset(body.offset_minutes)
    except OutcomeUnknown as error:
        # This change has no id by which the ledger could recognise a retry, so a blind retry could undo a later one.
        unknown = problem_of(error)
        unknown.problem.retry = "look_first"
        raise unknown from error
    except Rejected as error:
        if error.field != "minutes":
            raise
        # The client's message begins with its own name for the field, "minutes". Turn that into "offset_minutes".
        raise problem("field", f"offset_{error.args[0]}", field="offset_minutes") from error
    return body
