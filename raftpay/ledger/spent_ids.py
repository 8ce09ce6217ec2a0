"""Decides whether a refusal spends its id, and what the ledger's client or a gateway then advises.

A spent id is recorded and stays refused, so that no delayed copy of the request can succeed next to the caller's next
attempt. Advising a new id is safe only then: in any other case it could pay twice.
"""

from typing import Final, Literal

from raftpay.ledger.flags import KEEP_REST
from raftpay.ledger.results import DEFINITE, STATE, CreateTransferResult, Result

RetryAdvice = Literal["same_id", "new_id", "look_first", "never"]

_R: Final = CreateTransferResult
_DUPLICATION: Final = "AM05"


def _is_taken(result: Result) -> bool:
    """Return whether an accepted event has the id already. It may be the very payment that the caller means."""
    return result.iso_reason == _DUPLICATION and result.result_class is DEFINITE


def spends_id(result: Result, *, flags: int = 0, is_transaction: bool = False) -> bool:
    """Return whether the ledger records the id with this result.

    This does not cover a repeat after a data loss, whose id is never recorded (tables/ledger_tables.py).
    """
    if not isinstance(result, _R) or result.is_ok or result is _R.ID_ALREADY_FAILED:
        return False
    if is_transaction:
        # Every refusal does, once the transaction's own id has been found valid and unused.
        return result is _R.LEG_ID_TAKEN or not (result is _R.ID_INVALID or _is_taken(result))
    if result is _R.EXCEEDS_PENDING_TRANSFER_AMOUNT:
        # A delayed copy of a partial capture could succeed once the hold is raised, on top of the one sent instead.
        return bool(flags & KEEP_REST)
    return result.result_class is STATE


# The same for the compiled ledger, by result number. It leaves out the flags, for which that code has its own test.
SPENDS_ID: Final = tuple(map(spends_id, CreateTransferResult))


def retry_advice(
    result: Result, *, flags: int = 0, is_transaction: bool = False, is_repeat: bool = False
) -> RetryAdvice:
    """Return how to go on after a refusal. `flags` are those of the transfer that was sent."""
    if _is_taken(result):
        return "look_first"
    if spends_id(result, flags=flags, is_transaction=is_transaction):
        return "same_id" if is_repeat else "new_id"
    if result is _R.ID_ALREADY_FAILED or (is_transaction and result is _R.ID_INVALID):
        return "new_id"
    return "never"


def repeat_sentence(result: Result) -> str:
    """Return the sentence that replaces a result's own if the advice is `same_id`."""
    return (
        f"{result.cause}. The id is not spent: send it again under the same id, when "
        "what it depends on is back. For a final answer, send it as an ordinary request."
    )
