"""Turns a sender's own lost requests into a replay, so that they come back by the same rules as in `raftpay reconcile`.

The sender gains no right by that. Its requests pass the same checks as new ones, and are made in its own name. It may
only claim an earlier time for them.
"""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from raftpay.errors import ProtocolError
from raftpay.model import CreateAccounts, CreateTransferResult, Transaction, Transfer
from raftpay.model.batch_codec import encode_items
from raftpay.model.days import Calendar, day_number
from raftpay.model.flags import IMPORTED, LINKED, OPENED_IMPORTED
from raftpay.model.freezes import FREEZE_ACTIONS
from raftpay.model.lost_requests import as_replayed, step_of
from raftpay.model.protocol import LostRequests, Operation, Operations
from raftpay.model.types import ExpireHold, SenderReplay, SpendId, Step
from raftpay.server.writes.ledger_actions import check_operate, freeze_event
from raftpay.server.writes.requests import BATCH_CHECKS, CheckedRequest, check_replay


def ordinary_form(lost: LostRequests) -> tuple[Operation[Any, Any], CheckedRequest | None]:
    """Return the operation whose rights these requests need, and the batch that must pass its checks, if any.

    Raises ProtocolError if the requests are malformed.
    """
    lists: list[Sequence[object]] = [
        lost.accounts,
        lost.transfers,
        lost.transactions,
        lost.freezes,
        lost.expiries,
        lost.given_up,
    ]
    if sorted(map(len, lists))[-2:] != [0, len(lost.times)]:
        raise ProtocolError("times: expected one for each request, and requests of only one kind")
    if lost.freezes:
        for freeze in lost.freezes:
            check_operate(freeze)
            if freeze.action not in FREEZE_ACTIONS or not freeze.id:
                raise ProtocolError("freezes: expected freezes and unfreezes, each with its id")
        return Operations.operate, None
    has_special_account = any(account.flags & (OPENED_IMPORTED | LINKED) for account in lost.accounts)
    if has_special_account or any(leg.flags & IMPORTED for leg in _legs(lost)):
        raise ProtocolError("found an import or a linked account, which only `raftpay reconcile` can bring back")
    if lost.accounts:
        return _check(Operations.create_accounts, lost.accounts)
    if lost.transactions:
        replayed = [replace(one, legs=[as_replayed(leg) for leg in one.legs]) for one in lost.transactions]
        return _check(Operations.create_transactions, replayed)
    # A void that cannot succeed would spend an id too. The ledger decides whose hold may be ended.
    voids = [Transfer.void(id_, id_) for id_ in (*lost.given_up, *(set_by for set_by, _ in lost.expiries))]
    return _check(Operations.create_transfers, [as_replayed(transfer) for transfer in lost.transfers] or voids)


def _check(operation: Operation[Any, Any], items: Sequence[Any]) -> tuple[Operation[Any, Any], CheckedRequest]:
    return operation, BATCH_CHECKS[operation](encode_items(items))


def _legs(lost: LostRequests) -> list[Transfer]:
    return [*lost.transfers, *(leg for transaction in lost.transactions for leg in transaction.legs)]


def value_days(lost: LostRequests) -> list[int]:
    """Return the numbers of the days that the requests name as value dates."""
    return [day_number(leg.value_date) for leg in _legs(lost) if leg.value_date]


def replay_of(lost: LostRequests, by: str, calendar: Calendar, *, earliest: int, may_force: bool) -> CheckedRequest:
    """Return the replay of requests that `ordinary_form` has accepted. No payment counts from before `earliest`."""
    payments: Sequence[list[Transfer] | Transaction] = [[transfer] for transfer in lost.transfers] or lost.transactions
    steps = [
        *(step_of(one, by, max(time, earliest), calendar) for one, time in zip(payments, lost.times, strict=False)),
        *(Step(freeze_event(freeze, by), time) for freeze, time in zip(lost.freezes, lost.times, strict=False)),
        *(Step(CreateAccounts([account], by)) for account in lost.accounts),
        *(Step(ExpireHold(set_by, hold_id, by)) for set_by, hold_id in lost.expiries),
        *(Step(SpendId(id_, CreateTransferResult.ID_ALREADY_FAILED, 0, by)) for id_ in lost.given_up),
    ]
    return check_replay(SenderReplay(steps, 0, by, may_force))
