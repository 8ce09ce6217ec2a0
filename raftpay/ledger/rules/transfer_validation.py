"""The checks of a transfer's flags and fields that do not depend on balances. transfers.py runs them first.

A transfer's *kind* is the one flag that says what it does: PENDING, POST, VOID, ADJUST or REVERSAL. An ordinary payment
has none of these. The last four kinds act on an earlier transfer, their *target*. The checks here return CREATED if
they find nothing wrong.
"""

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
    VOID,
)
from raftpay.ledger.results import CREATED, CreateTransferResult
from raftpay.ledger.types import Transfer

# One of these flags, or none, gives the kind of a transfer.
_KIND_FLAGS: Final = PENDING | HAS_TARGET
_ORDINARY: Final = 0
# Which of the CARD_FLAGS (FORCED, KEEP_REST, ADJUST and TAKE_REST) each kind of transfer may have.
_CARD_FLAGS_BY_KIND: Final = {
    _ORDINARY: FORCED | TAKE_REST,
    PENDING: 0,
    POST: FORCED | KEEP_REST,
    VOID: 0,
    ADJUST: ADJUST,  # The flag that gives this kind is itself one of the CARD_FLAGS.
    REVERSAL: FORCED | TAKE_REST,
}


def check_form(event: Transfer, account_ids: Container[str]) -> CreateTransferResult:
    """Return CREATED if the transfer is well-formed, or else the result for the first invalid flag or field.

    `account_ids` contains the ids of existing accounts. They need no validation, and a lookup is three times as fast.
    """
    flags = event.flags
    kind = flags & _KIND_FLAGS
    if flags and _has_conflicting_flags(flags, kind):
        return CreateTransferResult.FLAGS_ARE_MUTUALLY_EXCLUSIVE
    debit_account = event.debit_account
    credit_account = event.credit_account
    # The ids of existing accounts are valid, so skip their checks. A reversal is checked anyway: it must name none.
    do_accounts_exist = debit_account in account_ids and credit_account in account_ids
    if not do_accounts_exist or kind & REVERSAL:
        if not _is_valid_account_field(debit_account, kind, account_ids):
            return CreateTransferResult.DEBIT_ACCOUNT_ID_INVALID
        if not _is_valid_account_field(credit_account, kind, account_ids):
            return CreateTransferResult.CREDIT_ACCOUNT_ID_INVALID
    if debit_account == credit_account and debit_account != "":
        return CreateTransferResult.ACCOUNTS_MUST_BE_DIFFERENT
    if kind & HAS_TARGET:
        result = _check_target_form(event)
        if result is not CREATED:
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
    if amount is None:
        # The ledger can work out an amount only from a target, or for TAKE_REST.
        if not flags & (HAS_TARGET | TAKE_REST):
            return CreateTransferResult.AMOUNT_INVALID
    elif flags & TAKE_REST or not is_amount(amount):
        return CreateTransferResult.AMOUNT_INVALID
    if reference and not is_reference(reference):
        return CreateTransferResult.REFERENCE_INVALID
    if not is_code(event.code):
        return CreateTransferResult.CODE_INVALID
    if event.metadata and not is_valid_metadata(event.metadata):
        return CreateTransferResult.METADATA_INVALID
    if flags & MAKER_ONLY and not kind & PENDING:
        return CreateTransferResult.MAKER_ONLY_TRANSFER_MUST_BE_PENDING
    return CREATED


def _has_conflicting_flags(flags: int, kind: int) -> bool:
    """Return whether the flags give more than one kind, or include one that the others rule out."""
    if kind.bit_count() > 1:
        return True
    forbidden = CARD_FLAGS & ~_CARD_FLAGS_BY_KIND[kind]
    # Only an ordinary payment or a new hold can balance or close an account, and only without any of the CARD_FLAGS.
    if flags & (HAS_TARGET | CARD_FLAGS):
        forbidden |= BALANCING | CLOSING
    # An imported transfer may end a hold but not continue it, as these two flags do by adding a row for its rest.
    if flags & IMPORTED:
        forbidden |= KEEP_REST | ADJUST
    return bool(flags & forbidden)


def _is_valid_account_field(account_id: str, kind: int, account_ids: Container[str]) -> bool:
    """A transfer with a target may leave its accounts empty, and a reversal must."""
    if not account_id:
        return bool(kind & HAS_TARGET)
    if kind & REVERSAL:
        return False
    return account_id in account_ids or is_id(account_id)


def _check_target_form(event: Transfer) -> CreateTransferResult:
    if not event.target_id:
        return CreateTransferResult.TARGET_ID_MUST_NOT_BE_EMPTY
    if not is_id(event.target_id):
        return CreateTransferResult.TARGET_ID_INVALID
    if event.target_id == event.id:
        return CreateTransferResult.TARGET_ID_MUST_BE_DIFFERENT
    return CREATED
