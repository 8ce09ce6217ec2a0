"""Asks the ledger what it has recorded for requests: when it carried them out, and what exactly they moved."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftpay import Account, AccountRecord, Transaction, TransactionRecord, Transfer, TransferFlag, to_json
from raftpay.model.lost_requests import as_opened, as_sent, transaction_as_sent
from raftpay.model.types import AMOUNT_MAX
from raftpay.outbox.binding import DEADLINE_S, AnyClient
from raftpay.outbox.entries import Freeze, Request, transfers_in
from raftpay.outbox.store import result_of

_LOOKUPS: Final[dict[type, str]] = {
    Account: "lookup_accounts",
    Freeze: "lookup_freezes",
    Transfer: "lookup_transfers",
    Transaction: "lookup_transactions",
}
_FROM_A_BALANCE: Final = int(TransferFlag.BALANCING_DEBIT | TransferFlag.BALANCING_CREDIT | TransferFlag.TAKE_REST)


class Recorded(NamedTuple):
    """When the ledger carried a request out, and that request with the accounts and amounts that it has moved."""

    time: int
    request: Request

    @property
    def amount(self) -> int | None:
        return amount_of(self.request)

    def as_paid(self, sent: Request) -> str | None:
        """Return the column of that name. It is None if the request that was sent says everything itself."""
        if not isinstance(self.request, Transfer | Transaction):
            return None
        # `raftpay reconcile` may have given it a value date.
        is_different = is_completed_by_ledger(sent) or any(leg.value_date for leg in transfers_in(self.request))
        return to_json(self.request) if is_different else None


def amount_of(request: Request) -> int | None:
    """Return the sum of the request's transfers, or None if it has none, one has no amount, or it is too large."""
    amounts = [leg.amount for leg in transfers_in(request)]
    if not amounts or None in amounts:
        return None
    total = sum(filter(None, amounts))
    return total if 0 <= total <= AMOUNT_MAX else None


def is_completed_by_ledger(request: Request) -> bool:
    """Return whether the request takes an account or an amount from the ledger. A repeat must move the same."""
    if isinstance(request, Transaction) and request.reverses:
        return True
    return any(leg.target_id or int(leg.flags) & _FROM_A_BALANCE for leg in transfers_in(request))


async def look_up(client: AnyClient, requests: Sequence[Request], deadline_s: float) -> list[Recorded | None]:
    """Look up requests of one kind by their ids. The result is None for one that the ledger lacks."""
    ids = [(request.id, request.freeze_id) if isinstance(request, Freeze) else request.id for request in requests]
    method = getattr(client, _LOOKUPS[type(requests[0])])
    records = await result_of(method(ids, read="linearizable", deadline_s=deadline_s))
    return [record and _recorded(request, record) for request, record in zip(requests, records, strict=True)]


async def look_up_rows(
    client: AnyClient, requests: Mapping[int, Request | None], controller: AnyClient | None = None
) -> dict[int, Recorded]:
    """Return the records of those requests that the ledger has, by the numbers of their rows."""
    by_kind: dict[type, dict[int, Request]] = {}
    for number, request in requests.items():
        if request is not None:
            by_kind.setdefault(type(request), {})[number] = request
    found: dict[int, Recorded] = {}
    for kind, by_number in by_kind.items():
        reader = controller if controller and kind is Freeze else client
        records = await look_up(reader, list(by_number.values()), DEADLINE_S)
        found |= {number: record for number, record in zip(by_number, records, strict=True) if record}
    return found


def _recorded(request: Request, record: Any) -> Recorded:
    if isinstance(request, Freeze):
        return Recorded(record, request)
    if isinstance(record, AccountRecord):
        return Recorded(record.created_at, as_opened(record, is_last=True))
    if isinstance(record, TransactionRecord):
        legs = [as_sent(leg) for leg in record.legs if not leg.is_successor]
        return Recorded(record.timestamp, transaction_as_sent(record, legs))
    return Recorded(record.timestamp, as_sent(record))
