"""How the ledger answers each query. Pure: the simulator repeats the queries on its own ledger."""

from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from raftpay.ledger import Ledger
from raftpay.ledger.slices import Slices
from raftpay.operations import AccessInfo, Operation, Operations, StateDigest
from raftpay.service.tails import changes_after


class Setting(Struct, frozen=True):
    """index: of the last entry applied. timeline: see tails.py. name, prefix: of the caller; "" for all accounts."""

    index: int
    timeline: str = ""
    name: str = ""
    prefix: str = ""


# Returns the reply, or the slices that compute it. Any: the request type is that of the row.
Answer = Callable[[Ledger, Setting, Any], object]


def _state_digest(ledger: Ledger, at: Setting, _: object) -> Slices[StateDigest]:
    return StateDigest(at.index, (yield from ledger.state_digest_in_slices()))


ANSWERS: Final[dict[Operation[Any, Any], Answer]] = {  # Any: each row has its own types
    Operations.lookup_accounts: lambda ledger, _, asked: ledger.lookup_accounts(asked.ids),
    Operations.lookup_transfers: lambda ledger, _, asked: ledger.queries.lookup_transfers(asked.ids),
    Operations.lookup_transactions: lambda ledger, at, asked: ledger.queries.lookup_transactions(asked.ids, at.prefix),
    Operations.lookup_refusals: lambda ledger, at, asked: ledger.queries.lookup_refusals(
        asked.ids, at.name if at.prefix else None
    ),
    Operations.account_transfers: lambda ledger, _, asked: ledger.queries.account_transfers(asked.query),
    Operations.account_balances: lambda ledger, _, asked: ledger.queries.account_balances(asked.query),
    Operations.balance_at: lambda ledger, _, asked: ledger.queries.balance_at(asked.account_id, asked.time),
    Operations.query_transfers: lambda ledger, at, asked: ledger.queries.query_transfers(asked.query, at.prefix),
    Operations.list_accounts: lambda ledger, _, asked: ledger.queries.list_accounts(asked.query),
    Operations.changes: lambda ledger, at, asked: changes_after(ledger, asked, at.timeline, at.prefix),
    Operations.trial_balance: lambda ledger, at, _: {
        "index": at.index,
        "totals": [line.in_decimal() for line in ledger.trial_balance()],
    },
    Operations.list_access: lambda ledger, _, asked: [
        AccessInfo(entry.name, entry.role, entry.accounts if entry.role else "") for entry in ledger.access.values()
    ],
    Operations.state_digest: _state_digest,
}
