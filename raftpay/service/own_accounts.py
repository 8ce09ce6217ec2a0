"""What callers may do whose role is limited to the accounts of a prefix.

Every account that is read, opened, debited, frozen, limited or closed must be theirs. They may credit any. And they
open only accounts that cannot be overdrawn: else they could make money, and give it to anybody.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgspec

from raftpay.ledger import Account, AccountFlag, CreateAccounts, CreateTransfers, TransferFlag, TransferRecord
from raftpay.operations import Operation, Operations, Role
from raftpay.service.requests import CheckedRequest

_batch_of: Final = msgspec.msgpack.Decoder(CreateAccounts | CreateTransfers).decode
# The ids that `raftpay pay` makes (payments/register.py, ids.py). They are predictable, and taking one blocks a file.
_OF_PAY: Final = re.compile(r"(file|name|run|through|done|ids|again|like:\d+):[0-9a-f]{24}|[0-9a-f]{32}:\d+:\d+$")


def _used_by_transfers(request: CreateTransfers) -> Iterator[str]:
    """A post or void may leave its accounts out, and a reversal has to: they count as somebody else's."""
    for event in request.events:
        yield event.debit_account
        # The amount of a balancing transfer tells the balance.
        if event.flags & (TransferFlag.CLOSING_CREDIT | TransferFlag.BALANCING_CREDIT):
            yield event.credit_account


# The accounts that a request uses. Operations that are missing here concern all accounts.
_USED: Final[dict[Operation[Any, Any], Callable[[Any], Iterable[str]]]] = {  # Any: each row has types of its own
    Operations.create_accounts: lambda request: (event.id for event in request.events),
    Operations.create_transfers: _used_by_transfers,
    Operations.operate: lambda request: [request.account_id],
    Operations.lookup_accounts: lambda request: request.ids,
    Operations.lookup_transfers: lambda _: (),  # see only_theirs
    Operations.account_transfers: lambda request: [request.query.account_id],
    Operations.account_balances: lambda request: [request.query.account_id],
    Operations.balance_at: lambda request: [request.account_id],
    Operations.list_accounts: lambda request: [request.query.prefix],
}


def only_theirs(reply: object, prefix: str) -> object:
    """The reply without transfers between other accounts: to the caller they do not exist."""
    if not isinstance(reply, list):
        return reply
    return [None if isinstance(one, TransferRecord) and not _concerns(one, prefix) else one for one in reply]


def _concerns(transfer: TransferRecord, prefix: str) -> bool:
    return transfer.debit_account.startswith(prefix) or transfer.credit_account.startswith(prefix)


def complaint_about(operation: Operation[Any, Any], request: Any, prefix: str) -> str:  # Any: the type of each row
    """Why a caller limited to that prefix may not do this; "" if it may."""
    if operation.role is Role.MONITOR:
        return ""
    if operation not in _USED:
        return f"{operation.name} concerns all accounts"
    if isinstance(request, CheckedRequest):
        request = _batch_of(request.encoded)
    foreign = next((name for name in _USED[operation](request) if not name.startswith(prefix)), None)
    if foreign is not None:
        used = f"uses {foreign!r}" if foreign else "does not name the account that it uses"
        return f"{operation.name} {used}"
    if operation is Operations.create_accounts:
        return _complaint_about_limits(request.events)
    if operation is Operations.create_transfers:
        ids = (event.id for event in request.events)
        if reserved := next(filter(_OF_PAY.match, ids), None):
            return f"ids like {reserved!r} are those of `raftpay pay`: begin yours with a name of your own"
    return ""


def _complaint_about_limits(accounts: Iterable[Account]) -> str:
    for account in accounts:
        if not account.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS or account.overdraft_limit:
            return (
                f"{account.id!r} could be overdrawn. Open it with the flag DEBITS_MUST_NOT_EXCEED_CREDITS "
                "(--no-overdraft) and no overdraft limit; a controller can set one"
            )
    return ""
