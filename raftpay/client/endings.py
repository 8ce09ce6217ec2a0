"""The transactions that end the holds of another one, and that close an account. writes.py sends them."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from msgspec.structs import replace

from raftpay.client.arguments import check_deadline
from raftpay.client.creating import TIME_LEFT_S_MIN
from raftpay.client.transactions import TransactionCreation, TransactionOutcome
from raftpay.errors import NotCommitted, Rejected
from raftpay.ledger import CreateTransferResult, Transaction, TransactionRecord, Transfer, TransferFlag, TransferRecord
from raftpay.ledger.transfers import FORCED, PENDING, POST, TAKE_REST


def closing_legs(transaction_id: str, *, account_id: str, credit_account: str) -> list[Transfer]:
    """The payout is not forced, so a frozen account keeps its money."""
    return [
        Transfer("", account_id, credit_account, None, flags=TAKE_REST),
        Transfer("", account_id, credit_account, 0, flags=PENDING | TransferFlag.CLOSING_DEBIT.value),
        Transfer("", "", "", None, flags=POST | FORCED, target_id=f"{transaction_id}/1"),
    ]


async def end_holds(
    creation: TransactionCreation,
    look_up: Callable[..., Awaitable[list[TransactionRecord | None]]],
    request: Transaction,
    deadline_s: float,
    *,
    sent_before: bool,
) -> TransactionOutcome:
    """asked: has one leg, whose target is a transaction. It is sent with such a leg for each open hold of that.

    A retry finds no hold open, and names them all. If the first attempt had named fewer, it then names those.
    """
    clock, (leg,) = asyncio.get_running_loop().time, request.legs
    ends_s = clock() + check_deadline(deadline_s)

    async def attempt(*, is_taken: bool) -> TransactionOutcome:
        try:
            ids = [leg.target_id, request.id] if is_taken else [leg.target_id]
            found = await look_up(ids, deadline_s=max(ends_s - clock(), TIME_LEFT_S_MIN))
        except (NotCommitted, Rejected) as error:
            creation.check_not_in_doubt(error, [request], sent_before=sent_before or is_taken)
            raise
        # Without such a transaction the leg goes as it is: it ends a hold of that id, or its refusal is remembered.
        legs = [_leg_for_hold(leg, hold) for hold in _holds(*found)] or [replace(leg, flags=leg.flags & ~FORCED)]
        event = replace(request, legs=legs)
        outcomes = await creation.create(
            [event], max(ends_s - clock(), TIME_LEFT_S_MIN), sent_before=sent_before or is_taken
        )
        return cast(TransactionOutcome, outcomes[0])

    outcome = await attempt(is_taken=False)
    return (
        await attempt(is_taken=True) if outcome.result is CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS else outcome
    )


def _holds(target: TransactionRecord | None, earlier: TransactionRecord | None = None) -> Sequence[TransferRecord]:
    """The open ones, or else those that an earlier attempt has ended, or else legs for which the refusal says why."""
    legs, ended = target.legs if target else [], {leg.hold_id for leg in earlier.legs} if earlier else set()
    return (
        [leg for leg in legs if leg.pending_status == "pending"]
        or [leg for leg in legs if leg.id in ended]
        or [leg for leg in legs if leg.pending_status]
        or legs
    )


def _leg_for_hold(leg: Transfer, hold: TransferRecord) -> Transfer:
    # To force the post of a closing hold would close its account for good.
    is_closing = hold.flags & (TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT)
    return replace(leg, target_id=hold.id, flags=leg.flags & ~FORCED if is_closing else leg.flags)
