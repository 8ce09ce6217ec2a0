"""The stage (admission.py) that checks a limited caller's transfers and transactions against the ledger's state.

A limited caller is restricted to the accounts of one prefix. transfer_scope.py checks its items, and this module
looks up what that needs. From command version 4 on, the ledger itself decides who may post, void or reverse a
transfer (ledger/rules/permissions.py). This module checks the same beforehand, to give a clearer error message.
For holds from before that version, it is the only check.

Most items pass at once, when their request arrives (`screened`), and this stage checks only the others. A transfer's
*target* is the hold that it posts or voids, or the payment that it reverses.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from raftpay.config import KIB
from raftpay.core.ledger.command_codec import read_request
from raftpay.core.ledger.items import Item
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.row_cells import Row
from raftpay.core.ledger.rules.permissions import is_in_prefix, may_target, prefix_of
from raftpay.core.ledger.slices import Slices
from raftpay.model import TransferRecord
from raftpay.model.flags import MAKER_ONLY, PENDING, TARGETS_HOLD, VOID
from raftpay.model.types import CALLERS_VERSION
from raftpay.server.load.write_queue import QueuedWrite
from raftpay.server.rpc.calls import FORBIDDEN
from raftpay.server.writes.account_scope import is_visible_to, scope_refusal, whole_actions
from raftpay.server.writes.ownership_marks import foreign_hold
from raftpay.server.writes.requests import CheckedRequest
from raftpay.server.writes.transfer_scope import TransferScope, items_at


def screened(ledger: Ledger, request: CheckedRequest, caller_name: str) -> CheckedRequest:
    """Check a limited caller's request without the disk. Set `unchecked_positions` unless it breaks a rule already."""
    if not request.is_transfers or ledger.version_min < CALLERS_VERSION:
        return request
    prefix = prefix_of(caller_name, ledger.access)
    if not prefix:
        return request
    doubtful = TransferScope(ledger.tables, caller_name, prefix).doubtful_positions(read_request(request.encoded))
    return replace(request, unchecked_positions=doubtful)


def write_violation(
    ledger: Ledger, request: CheckedRequest, caller_name: str, prefix: str, missing_accounts: set[str]
) -> Slices[str]:
    """Return why the ledger's state forbids a limited caller these transfers or transactions, or "" if it does not.

    The accounts that they debit, but that do not exist, are added to `missing_accounts`.

    This generator may read the disk, and yields between the steps of a large request.
    """
    if request.unchecked_positions == []:
        return ""
    command = read_request(request.encoded)
    items = items_at(
        command, range(command.count) if request.unchecked_positions is None else request.unchecked_positions
    )
    is_much_work = request.size_bytes > 64 * KIB

    def let_others_run() -> Slices[None]:
        if is_much_work:
            yield

    yield from let_others_run()
    # A dict drops the duplicates, and keeps the order.
    named_ids = {id_: None for item in items for id_ in (item.id, item.target_id) if id_}
    records = yield from ledger.queries.lookup_transfers(list(named_ids), with_metadata=False)
    yield from let_others_run()
    known = {record.id: record for record in records if record is not None}
    # Only new items are checked. An item whose id exists is a retry: it changes nothing, and must get its result.
    new_items = [(item, _target_of(item, known, prefix)) for item in items if item.id not in known]
    scope = TransferScope(ledger.tables, caller_name, prefix)
    credited = [scope.reversibly_credited(item, _row_of(ledger, target)) for item, target in new_items]
    yield from let_others_run()
    debited = [scope.debited(item, _row_of(ledger, target), _total_of(target)) for item, target in new_items]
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
    if complaint := _first_violation(scope.credit_violation, credited):
        return complaint
    targets = [(item, target) for item, target in new_items if target is not None]
    complaint = yield from _target_violation(ledger, caller_name, targets, prefix)
    missing_accounts.update(id_ for id_ in set(debited) if id_ and not ledger.queries.has_account(id_))
    return complaint or _first_violation(scope.debit_violation, debited)


def _target_of(item: Item, known: Mapping[str, TransferRecord], prefix: str) -> TransferRecord | None:
    """Return the open hold that the item settles or the payment that it reverses, if the caller may see that."""
    target = known.get(item.target_id)
    if target is None or not is_visible_to(target, prefix):
        return None
    is_open_hold = target.pending_status == "pending"
    is_payment = not target.pending_status  # Only a hold has a pending status.
    is_right_kind = is_open_hold if item.flags & TARGETS_HOLD else is_payment
    return target if is_right_kind else None


def _row_of(ledger: Ledger, target: TransferRecord | None) -> Row | None:
    """Return a row with those fields of the target that `TransferScope` reads."""
    if target is None:
        return None
    numbers, row = ledger.tables.accounts.rows, Row()
    row.flags, row.caller = target.flags, target.by
    row.debit, row.credit = numbers[target.debit_account], numbers[target.credit_account]
    return row


def _total_of(hold: TransferRecord | None) -> int:
    return 0 if hold is None else (hold.captured or 0) + (hold.remaining or 0)


def _first_violation(violation_of: Callable[[str], str], account_ids: Iterable[str]) -> str:
    """Return the first violation among these accounts, or "". An empty id stands for no account."""
    return next(filter(None, map(violation_of, filter(None, dict.fromkeys(account_ids)))), "")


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


def _target_violation(
    ledger: Ledger, caller_name: str, targets: Sequence[tuple[Item, TransferRecord]], prefix: str
) -> Slices[str]:
    """Return why the caller may not settle or reverse one of these targets, or "" if it may."""
    access = ledger.access
    for item, target in targets:
        row = _row_of(ledger, target)
        assert row is not None
        if may_target(ledger.tables, caller_name, item.flags, row):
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
        missing_accounts = set[str]()
        complaint = yield from write_violation(
            self._ledger, write.request.as_asked, call.caller.name, write.prefix, missing_accounts
        )
        write.missing_accounts = frozenset(missing_accounts)
        if complaint:
            call.refuse(FORBIDDEN, scope_refusal(call.caller.name, write.prefix, complaint))
