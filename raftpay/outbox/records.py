"""Asks the ledger what it has recorded for requests: when it carried them out, and what exactly they moved."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftpay import Account, AccountRecord, Transaction, TransactionRecord, Transfer, TransferFlag, to_json
from raftpay.model.lost_requests import as_sent, transaction_as_sent
from raftpay.outbox.binding import AnyClient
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
    """`as_paid` is the column of that name, or None if the request says everything itself."""

    time: int
    as_paid: str | None = None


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


def _recorded(request: Request, record: Any) -> Recorded:
    if isinstance(request, Freeze):
        return Recorded(record)
    if isinstance(record, AccountRecord):
        return Recorded(record.created_at)
    # `raftpay reconcile` may have given it a value date.
    if isinstance(record, TransactionRecord):
        legs = [as_sent(leg) for leg in record.legs if not leg.is_successor]
        paid: Transfer | Transaction = transaction_as_sent(record, legs)
    else:
        legs = [paid := as_sent(record)]
    is_different = is_completed_by_ledger(request) or any(leg.value_date for leg in legs)
    return Recorded(record.timestamp, to_json(paid) if is_different else None)
