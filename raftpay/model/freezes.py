"""Checks and describes a freeze or an unfreeze, for every entrance. rules/freezes.py says what it does."""

import re
from typing import Final, get_args

from raftpay.errors import Rejected
from raftpay.model.fields import is_id
from raftpay.model.records import AccountRecord
from raftpay.model.types import FREEZE_REASON_LENGTH_MAX, FreezeOnly, OperatorAction

FREEZE_ACTIONS: Final = OperatorAction.FREEZE, OperatorAction.UNFREEZE
# An account that has been frozen for several reasons shows them with this in between.
REASON_SEPARATOR: Final = "; "
# The beginning of each refusal that is due to a cluster in which some node lacks command version 8.
UNTIL_UPGRADED: Final = "until every node runs 0.15.0"
# A reason is shown in a line of the audit log, so it must not be able to begin another line. Surrogates are not UTF-8.
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")


def freeze_complaint(only: object, reason: object, *, is_freeze: bool) -> tuple[str, str] | None:
    """Return the name of the argument that is wrong and what is wrong with it, or None if both are valid."""
    if only not in get_args(FreezeOnly):
        return "only", f'found {only!r:.80}, expected "debits" or "credits". Leave it out for both'
    if not isinstance(reason, str):
        return "reason", f"found {reason!r:.80}, expected text"
    if len(reason) > FREEZE_REASON_LENGTH_MAX:
        return "reason", f"found {len(reason)} characters, expected at most {FREEZE_REASON_LENGTH_MAX}"
    if control := _CONTROL.search(reason):
        return "reason", f"found {control[0]!r}, expected one line of text without control characters"
    if reason and not is_freeze:
        return "reason", "found it with another action than a freeze, to which alone it applies"
    return None


def operate_complaint(
    action: OperatorAction | None, only: object, reason: object, id_: object
) -> tuple[str, str] | None:
    """Do what `freeze_complaint` does for any change of an account. `id_` is None if the request has none."""
    if id_ is not None and not (isinstance(id_, str) and is_id(id_)):
        return "id", f"found {id_!r:.80}, expected 1 to 64 printable ASCII characters without spaces"
    if (only or id_) and action not in FREEZE_ACTIONS:
        return "only" if only else "id", "found it with another action than a freeze or an unfreeze"
    return freeze_complaint(only, reason, is_freeze=action is OperatorAction.FREEZE)


def combined_freeze(account: AccountRecord | None, only: FreezeOnly, reason: str) -> tuple[FreezeOnly, str]:
    """Return the direction and the reason of a freeze that includes both this one and the account's present one.

    Before command version 8 a freeze replaces the one before it, so a cluster that is being upgraded is sent the
    combined one. Raises Rejected if the reasons do not fit into one.
    """
    if account is None:
        return only, reason
    # The status of a closed account hides a freeze of both directions.
    may_stop_both = account.status != "open" and not account.freeze_only
    if may_stop_both or account.freeze_only not in ("", only):
        only = ""
    earlier = account.freeze_reason
    if _has_reason(earlier, reason):
        reason = earlier
    elif not _has_reason(reason, earlier):
        reason = earlier + REASON_SEPARATOR + reason
    if len(reason) > FREEZE_REASON_LENGTH_MAX:
        raise Rejected(
            f"reason: the account is frozen for another reason already, and {UNTIL_UPGRADED}, both together can have "
            f"only {FREEZE_REASON_LENGTH_MAX} characters. Nothing was changed. Give a shorter reason, or none",
            field="reason",
        )
    return only, reason


def _has_reason(reasons: str, reason: str) -> bool:
    separator = REASON_SEPARATOR
    return not reason or f"{separator}{reason}{separator}" in f"{separator}{reasons}{separator}"


def freeze_details(only: FreezeOnly, reason: str) -> str:
    """Return the words that follow an account's id in the description of a freeze, such as " only debits: fraud"."""
    return (f" only {only}" if only else "") + (f": {reason}" if reason else "")
