"""The stage (admission.py) that checks a limited caller's transfers and transactions against the ledger's state.

A limited caller is restricted to the accounts of one prefix. account_scope.py has the rules that need no ledger state,
and this module those that do. From command version 4 on, the ledger itself decides who may post, void or reverse a
transfer (ledger/rules/permissions.py). This module checks the same beforehand, to give a clearer error message.
For holds from before that version, it is the only check.

Compiled code screens a request first (`screened`), and these checks run only on the transfers that it could not
approve. A transfer's *target* is the hold that it posts or voids, or the payment that it reverses.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from raftpay.config import KIB
from raftpay.ledger import Ledger, TransactionRecord, Transfer, TransferRecord
from raftpay.ledger.flags import MAKER_ONLY, PENDING, VOID
from raftpay.ledger.rules.permissions import is_in_prefix, may_target
from raftpay.ledger.slices import Slices
from raftpay.ledger.types import CALLERS_VERSION
from raftpay.server.load.write_queue import QueuedWrite
from raftpay.server.rpc.calls import FORBIDDEN
from raftpay.server.writes.account_scope import (
    RESERVED_WORDS,
    TransferVisibility,
    reversed_on_conditions,
    scope_refusal,
    transfers_in,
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
    is_wholly_unchecked = request.unchecked_positions is None
    if is_wholly_unchecked:
        events = transfers_in(request)
    elif request.unchecked_positions:
        transfers = transfers_in(request)
        events = [transfers[position] for position in request.unchecked_positions]
    else:
        events = []  # Compiled code has approved all of them.
    is_much_work = request.size_bytes > 64 * KIB and request.unchecked_positions != []

    def let_others_run() -> Slices[None]:
        if is_much_work:
            yield

    yield from let_others_run()
    # A dict drops the duplicates, and keeps the order.
    named_ids = {id_: None for event in events for id_ in (event.id, event.target_id) if id_}
    records = yield from ledger.queries.lookup_transfers(list(named_ids), with_metadata=False)
    yield from let_others_run()
    visibility = TransferVisibility(prefix, events, {record.id: record for record in records if record is not None})
    # By trying credits and undoing them, a caller could find out the balance of another's account that limits credits.
    credited = visibility.reversibly_credited()
    yield from let_others_run()
    if is_wholly_unchecked:  # Compiled code approves no part of a request that has a conditional reversal.
        credited += yield from _conditionally_refunded(ledger, request, prefix)
        yield from let_others_run()
    accounts = ((id_, ledger.queries.flags_of(id_)) for id_ in dict.fromkeys(credited))
    if complaint := visibility.complaint_about_credits(accounts):
        return complaint
    return (yield from _target_violation(ledger, caller_name, visibility.targets(), prefix))


def _conditionally_refunded(ledger: Ledger, request: CheckedRequest, prefix: str) -> Slices[list[str]]:
    """Return other callers' accounts that the request's conditional reversals would credit.

    A failed condition undoes such a credit, so it could be used to find out the account's balance.
    """

    def payers(record: TransactionRecord) -> list[str]:
        # A reversal pays these accounts back. Legs that place or void a hold have moved no money.
        return [leg.debit_account for leg in record.legs if not leg.flags & (PENDING | VOID)]

    credited: list[str] = []
    for reversal_id, original_id in reversed_on_conditions(request):
        reversal_payers, original_payers = yield from ledger.queries.map_transactions(
            (reversal_id, original_id), prefix, payers
        )
        is_retry = reversal_payers is not None
        if original_payers and not is_retry:
            credited += original_payers
    return [account_id for account_id in credited if not is_in_prefix(account_id, prefix)]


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
