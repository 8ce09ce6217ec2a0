"""The checks of a transfer's flags and fields that do not depend on balances. transfers.py runs them first."""

from collections.abc import Container
from typing import Final

from raftpay.ledger.fields import is_amount, is_code, is_id, is_reference, is_valid_metadata
from raftpay.ledger.flags import (
    ADJUST,
    BALANCING,
    CARD_FLAGS,
    CLOSING,
    FORCED,
    HAS_TARGET,
    IMPORTED,
    KEEP_REST,
    MAKER_ONLY,
    PENDING,
    POST,
    REVERSAL,
    TAKE_REST,
)
from raftpay.ledger.results import CreateTransferResult
from raftpay.ledger.types import Transfer

_KIND_FLAGS: Final = PENDING | HAS_TARGET
# Maps each kind of transfer (0 is an ordinary one) to those flags among CARD_FLAGS that it may have.
_ALLOWED: Final = {0: FORCED | TAKE_REST, REVERSAL: FORCED | TAKE_REST, POST: FORCED | KEEP_REST, ADJUST: ADJUST}


def check_form(event: Transfer, known: Container[str]) -> CreateTransferResult:
    """Return CREATED if the transfer is well-formed, or else the result for the first invalid flag or field.

    `known` contains the ids of existing accounts. They need no validation, and a lookup is three times as fast.
    """
    flags = event.flags
    kind = flags & _KIND_FLAGS
    if flags and _are_exclusive(flags, kind):
        return CreateTransferResult.FLAGS_ARE_MUTUALLY_EXCLUSIVE
    debit_account = event.debit_account
    credit_account = event.credit_account
    # The ids of existing accounts are valid, so they need no check. The exception is a reversal, whose account ids must
    # be empty.
    is_known = not kind & REVERSAL and debit_account in known and credit_account in known
    if not is_known and not _may_name_account(debit_account, kind, known):
        return CreateTransferResult.DEBIT_ACCOUNT_ID_INVALID
    if not is_known and not _may_name_account(credit_account, kind, known):
        return CreateTransferResult.CREDIT_ACCOUNT_ID_INVALID
    if debit_account == credit_account and debit_account:
        return CreateTransferResult.ACCOUNTS_MUST_BE_DIFFERENT
    if kind & HAS_TARGET:
        result = _check_target_form(event)
        if result:
            return result
    elif event.target_id:
        return CreateTransferResult.TARGET_ID_MUST_BE_EMPTY
    if not kind & PENDING:
        if event.timeout_s and kind != ADJUST:
            return CreateTransferResult.TIMEOUT_RESERVED_FOR_PENDING_TRANSFER
        if flags & CLOSING:
            return CreateTransferResult.CLOSING_TRANSFER_MUST_BE_PENDING
    amount = event.amount
    reference = event.reference
    if not flags & (HAS_TARGET | TAKE_REST) if amount is None else flags & TAKE_REST or not is_amount(amount):
        return CreateTransferResult.AMOUNT_INVALID
    if reference and not is_reference(reference):
        return CreateTransferResult.REFERENCE_INVALID
    if not is_code(event.code):
        return CreateTransferResult.CODE_INVALID
    if event.metadata and not is_valid_metadata(event.metadata):
        return CreateTransferResult.METADATA_INVALID
    if flags & MAKER_ONLY and not kind & PENDING:
        return CreateTransferResult.MAKER_ONLY_TRANSFER_MUST_BE_PENDING
    return CreateTransferResult.CREATED


def _are_exclusive(flags: int, kind: int) -> bool:
    return bool(
        kind & (kind - 1)
        or flags & CARD_FLAGS & ~_ALLOWED.get(kind, 0)
        or (flags & (HAS_TARGET | CARD_FLAGS) and flags & (BALANCING | CLOSING))
        or (flags & IMPORTED and flags & (KEEP_REST | ADJUST))
    )


def _may_name_account(account_id: str, kind: int, known: Container[str]) -> bool:
    if kind & REVERSAL or not account_id:
        return not account_id and bool(kind & HAS_TARGET)
    return account_id in known or is_id(account_id)


def _check_target_form(event: Transfer) -> CreateTransferResult:
    if not event.target_id:
        return CreateTransferResult.TARGET_ID_MUST_NOT_BE_EMPTY
    if not is_id(event.target_id):
        return CreateTransferResult.TARGET_ID_INVALID
    return (
        CreateTransferResult.TARGET_ID_MUST_BE_DIFFERENT
        if event.target_id == event.id
        else CreateTransferResult.CREATED
    )
