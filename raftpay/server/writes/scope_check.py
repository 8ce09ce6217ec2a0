"""The stage (admission.py) that checks a limited caller's transfers and transactions against the ledger's state.

A limited caller is restricted to the accounts of one prefix. account_scope.py has the rules that need no ledger state,
and this module those that do. From command version 4 on, the ledger itself decides who may post, void or reverse a
transfer (ledger/rules/permissions.py). This module checks the same beforehand, to give a clearer error message.
For holds from before that version, it is the only check.

Compiled code screens a request first (`screened`), and these checks run only on the transfers that it could not
approve. A transfer's *target* is the hold that it posts or voids, or the payment that it reverses.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from raftpay.config import KIB
from raftpay.ledger import Ledger, Transfer, TransferRecord
from raftpay.ledger.flags import LIMITS_DEBITS, MAKER_ONLY, PENDING, VOID
from raftpay.ledger.rules.permissions import is_in_prefix, may_target
from raftpay.ledger.slices import Slices
from raftpay.ledger.types import CALLERS_VERSION
from raftpay.server.load.write_queue import QueuedWrite
from raftpay.server.rpc.calls import FORBIDDEN
from raftpay.server.writes.account_scope import (
    RESERVED_WORDS,
    TransferVisibility,
    is_visible_to,
    scope_refusal,
    transfers_in,
    whole_actions,
)
from raftpay.server.writes.ownership_marks import foreign_hold
from raftpay.server.writes.requests import CheckedRequest


def screened(ledger: Ledger, request: CheckedRequest, caller_name: str) -> CheckedRequest:
    """Let compiled code check a limited caller's request, and return the request with `unchecked_positions` set."""
    if not request.is_transfers or ledger.version_min < CALLERS_VERSION:
        return request
    return replace(request, unchecked_positions=ledger.screen(request.encoded, caller_name, RESERVED_WORDS))


def write_violation(ledger: Ledger, request: CheckedRequest, caller_name: str, prefix: str) -> Slices[str]:
    """Return why the ledger's state forbids a limited caller these transfers or transactions, or "" if it does not.

    This generator may read the disk, and yields between the steps of a large request.
    """
    if request.unchecked_positions == []:
        return ""  # Compiled code has approved all of them.
    events = transfers_in(request)
    if request.unchecked_positions is not None:
        events = [events[position] for position in request.unchecked_positions]
    is_much_work = request.size_bytes > 64 * KIB

    def let_others_run() -> Slices[None]:
        if is_much_work:
            yield

    yield from let_others_run()
    # A dict drops the duplicates, and keeps the order.
    named_ids = {id_: None for event in events for id_ in (event.id, event.target_id) if id_}
    records = yield from ledger.queries.lookup_transfers(list(named_ids), with_metadata=False)
    yield from let_others_run()
    known = {record.id: record for record in records if record is not None}
    visibility = TransferVisibility(prefix, events, known)
    # By trying credits and undoing them, a caller could find out the balance of another's account that limits credits.
    credited = visibility.reversibly_credited()
    yield from let_others_run()
    debited = visibility.debited()
    yield from let_others_run()
    checked_ids = set[str]()
    for action in whole_actions(request):
        yield from let_others_run()
        original_id = action.reverses or _transaction_id_of(action.hold_ids, known, prefix)
        if not original_id or (original_id in checked_ids and not action.reverses):
            continue
        if (yield from ledger.queries.taken_among([action.id])):
            continue  # This is a retry, which changes nothing and must get its result.
        checked_ids.add(original_id)
        (original,) = yield from ledger.queries.lookup_transactions([original_id])
        legs = original.legs if original else []
        if complaint := _hidden_hold_violation(legs, prefix):
            return complaint
        if action.reverses:
            # A reversal sends these legs back. Legs that place or void a hold have moved no money.
            paid = [leg for leg in legs if not leg.flags & (PENDING | VOID) and is_visible_to(leg, prefix)]
            debited += [leg.credit_account for leg in paid if is_in_prefix(leg.credit_account, prefix)]
            if action.has_conditions:  # A failed condition undoes the credits.
                credited += [leg.debit_account for leg in paid if not is_in_prefix(leg.debit_account, prefix)]
    accounts = ((id_, ledger.queries.flags_of(id_)) for id_ in dict.fromkeys(credited))
    if complaint := visibility.complaint_about_credits(accounts):
        return complaint
    complaint = yield from _target_violation(ledger, caller_name, visibility.targets(), prefix)
    return complaint or _debit_violation(ledger, debited)


def _transaction_id_of(hold_ids: Sequence[str], known: Mapping[str, TransferRecord], prefix: str) -> str:
    """Return the id of the transaction that has placed all these holds, or "" if there is none or one is hidden."""
    holds = map(known.get, hold_ids)
    transaction_ids = {hold.transaction_id if hold and is_visible_to(hold, prefix) else "" for hold in holds}
    return transaction_ids.pop() if len(transaction_ids) == 1 else ""


def _hidden_hold_violation(legs: Sequence[TransferRecord], prefix: str) -> str:
    """Return why a limited caller may not post, void or reverse the transaction with these legs, or "" if it may."""
    hidden = [leg for leg in legs if not is_visible_to(leg, prefix)]
    # If all legs are hidden, the ledger answers that there is no such transaction.
    if len(hidden) == len(legs) or not any(leg.flags & PENDING for leg in hidden):
        return ""
    return (
        f"the transaction {legs[0].transaction_id!r} also has a hold between other accounts, so only a payer for all "
        "accounts can post, void or reverse it. To capture, void or refund one of your legs, send a single transfer "
        "that names that leg"
    )


def _debit_violation(ledger: Ledger, account_ids: Iterable[str]) -> str:
    """Return why a limited caller may not debit one of these accounts of its own, or "" if it may debit all."""
    for account_id in dict.fromkeys(account_ids):
        # A missing account is refused too, because it could be opened without a limit before this write is applied.
        if not ledger.queries.has_account(account_id):
            return f"there is no account {account_id!r} to debit. Correct the id or open the account, and send it again"
        if not ledger.queries.flags_of(account_id) & LIMITS_DEBITS:
            return (
                f"{account_id!r} has no overdraft limit, so a debit could create money. Use an account that was opened "
                "with --no-overdraft or --overdraft-limit, or send it with a token for all accounts"
            )
    return ""


def _target_violation(
    ledger: Ledger, caller_name: str, targets: Sequence[tuple[Transfer, TransferRecord]], prefix: str
) -> Slices[str]:
    """Return why the caller may not settle or reverse one of these targets, or "" if it may."""
    access = ledger.access
    for event, target in targets:
        if may_target(access, caller_name, event.flags, target):
            continue
        if not target.flags & PENDING:
            return f"{target.id!r} was not paid to one of them. Its payee, or a payer for all accounts, can reverse it"
        if target.flags & MAKER_ONLY:
            return f"somebody else placed the hold {target.id!r} with MAKER_ONLY. Only {target.by} can post or void it"
        if "capture" in access[caller_name].withheld and not is_in_prefix(target.debit_account, prefix):
            return f"somebody else placed the hold {target.id!r}, and this token lacks the right to capture"
        return _describe_foreign_hold(target.id)
    # The rows of holds from before command version 4 do not say who placed them.
    old_holds = [target for _, target in targets if target.flags & PENDING and not target.by]
    if old_holds:
        hold_id = yield from foreign_hold(ledger, old_holds, prefix, access[caller_name].token)
        if hold_id is not None:
            return _describe_foreign_hold(hold_id)
    return ""


def _describe_foreign_hold(hold_id: str) -> str:
    return f"somebody else placed the hold {hold_id!r}. A payer for all accounts can post or void it"


class ScopeCheck:
    """Refuses the writes with a `prefix` that their callers may not make."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    def try_pass(self, write: QueuedWrite) -> bool:
        # A caller without a prefix is not limited, and passes at once. For any other write, admission.py calls `check`.
        return not write.prefix

    def check(self, write: QueuedWrite) -> Slices[None]:
        call = write.call
        complaint = yield from write_violation(self._ledger, write.request, call.caller.name, write.prefix)
        if complaint:
            call.refuse(FORBIDDEN, scope_refusal(call.caller.name, write.prefix, complaint))
