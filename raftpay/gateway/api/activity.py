"""The HTTP route for an account's activity: its payments and holds in one list, each with the balance after it."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from raftpay.app.view_cache import units_for
from raftpay.app.views import PageOf, TransferView
from raftpay.gateway.api.transfers import PeriodParams, period_in_zone
from raftpay.gateway.handlers import require_record
from raftpay.gateway.routes import ApiCall, route
from raftpay.model import ActivityLine, ActivityQuery
from raftpay.model.money.units import Units
from raftpay.model.records import ActivityKind, PendingStatus


class AccountActivityParams(PeriodParams, frozen=True):
    newest_first: bool = True
    direction: Literal["debit", "credit"] | UnsetType = UNSET
    holds_only: Annotated[bool, Meta(description="Only holds, in any state. `/v1/holds` has the open ones.")] = False


class ActivityLineView(Struct, gc=False):
    """A transfer that moved money, or a hold in its present state. Amounts are in minor units."""

    kind: ActivityKind
    amount: Annotated[
        str, Meta(description="Negative for a debit. A hold has its total after adjustments, and changes no balance.")
    ]
    change: Annotated[str, Meta(description="What the line did to the balance, so 0 for a hold. Add these up.")]
    counterparty: str
    transaction_id: Annotated[str, Meta(description="Of which it is a leg, or empty.")]
    balance: Annotated[str, Meta(description="Posted credits less posted debits, after this line.")]
    state: Annotated[PendingStatus, Meta(description="A hold's present state; else empty.")]
    held: Annotated[str, Meta(description="What a hold still reserves; else 0.")]
    transfer: TransferView


def _view(line: ActivityLine, units: Units) -> ActivityLineView:
    # The properties of a line are mostly avoided, because each call takes time.
    transfer, amount = line.transfer, str(line.amount)
    return ActivityLineView(
        line.kind if transfer.flags else "payment",
        amount,
        "0" if transfer.pending_status else amount,
        transfer.credit_account if line.is_debit else transfer.debit_account,
        transfer.transaction_id,
        str(line.credits_posted - line.debits_posted),
        transfer.pending_status,
        str(transfer.remaining) if transfer.remaining else "0",
        TransferView.of(transfer, units),
    )


@route("GET", "/v1/accounts/{id}/activity")
async def list_account_activity(call: ApiCall, query: AccountActivityParams) -> PageOf[ActivityLineView]:
    """List an account's payments and holds, with the balance after each.

    A hold is one line, at the time when it was placed, and each capture is another. `limit` also counts the transfers
    that only void, adjust or continue a hold, so a page can be short or empty before the end.
    """
    period = await period_in_zone(call, query)
    page = await call.client.account_activity(
        ActivityQuery(
            call.id,
            period.first,
            period.last,
            direction=query.direction or "",
            limit=query.limit,
            newest_first=query.newest_first,
            cursor=query.cursor,
            holds_only=query.holds_only,
        )
    )
    # An empty page may mean that the account does not exist, which must give a 404.
    if not page.items:
        require_record(await call.client.lookup_accounts([call.id]), "account", call.id)
    units = await units_for(call.client, [line.transfer.currency for line in page.items[:1]])
    return PageOf([_view(line, units) for line in page.items], page.cursor or None)
