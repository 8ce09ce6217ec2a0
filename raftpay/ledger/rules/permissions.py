"""Decides who may post, void or reverse a transfer, and what a *limited* caller may learn. A limited caller is one
whose token is restricted to the accounts with a given id prefix.

These are rules of the ledger, since command version 4, because only here can nothing happen between the check and the
write. The leader checks what needs no rows, such as whose account is debited, before it logs a request
(server/account_scope.py).

1. Only the caller who placed a MAKER_ONLY hold may end it. Once that caller's access is revoked, others may void it.
2. A limited caller may end a hold on its own account only if a caller with the same prefix placed the hold.
3. A limited caller may end a hold in its favour on another's account, unless the hold closes an account or the caller
   lacks the right to capture.
4. A limited caller may reverse a payment that it received.
5. A hold from before version 4 has no caller. Rule 3 does not apply to it, and the leader checks rule 2
   (server/limited_writes.py).
6. Whoever may post a hold may lower or shorten it. To raise or extend it, the debit account must be theirs too.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftpay.ledger.internal_accounts import SYSTEM_PREFIX
from raftpay.ledger.records import TransferRecord
from raftpay.ledger.results import CreateTransferResult
from raftpay.ledger.row import REVERSAL, VOID, LedgerRow
from raftpay.ledger.tables.ledger_tables import CLOSING, LedgerTables
from raftpay.ledger.types import Access, TransferFlag

MAKER_ONLY: Final = int(TransferFlag.MAKER_ONLY)

_R: Final = CreateTransferResult
# These results would reveal the state of someone else's account, so a caller who is limited to a prefix and pays that
# account is given the mapped result instead.
MASKED_RESULTS: Final[dict[int, CreateTransferResult]] = {
    _R.ACCOUNTS_MUST_HAVE_THE_SAME_CURRENCY: _R.CREDIT_ACCOUNT_NOT_FOUND,
    _R.CREDIT_ACCOUNT_FROZEN: _R.CREDIT_ACCOUNT_NOT_FOUND,
    _R.CREDIT_ACCOUNT_ALREADY_CLOSED: _R.CREDIT_ACCOUNT_NOT_FOUND,
    _R.EXCEEDS_DEBITS: _R.CREDIT_ACCOUNT_NOT_FOUND,
    # Overflows are checked before the payer's funds, so they would reveal the other account's turnover.
    **dict.fromkeys(range(_R.OVERFLOWS_DEBITS_PENDING, _R.OVERFLOWS_CREDITS + 1), _R.EXCEEDS_CREDITS),
}


class TargetTransfer(NamedTuple):
    """The fields of a targeted transfer that `may_target` needs, with the same names as in TransferRecord."""

    flags: int
    by: str
    debit_account: str
    credit_account: str


def is_in_prefix(account_id: str, prefix: str) -> bool:
    """Return whether the account's id starts with the prefix. The audit log's accounts belong to no prefix."""
    return account_id.startswith(prefix) and not account_id.startswith(SYSTEM_PREFIX)


def prefix_of(caller: str, access: Mapping[str, Access]) -> str:
    """Return the account prefix that the caller is limited to, even if its access is revoked, or "" if it has none."""
    entry = access.get(caller)
    return "" if entry is None else entry.accounts


def is_visible(tables: LedgerTables, row: LedgerRow) -> bool:
    """Return whether the caller of the current request may see the row, because it may see one of the two accounts."""
    prefix, ids = tables.prefix, tables.accounts.ids
    return not prefix or is_in_prefix(ids[row.debit], prefix) or is_in_prefix(ids[row.credit], prefix)


def may_target(access: Mapping[str, Access], caller: str, flags: int, target: TargetTransfer | TransferRecord) -> bool:
    """Return whether the caller may post, void, adjust or reverse `target` with a transfer that has these flags."""
    if target.flags & MAKER_ONLY and target.by != caller:
        maker = access.get(target.by)
        if not flags & VOID or maker is None or maker.role:
            return False
    prefix = prefix_of(caller, access)
    if not prefix:
        return True
    is_payee = is_in_prefix(target.credit_account, prefix)
    if flags & REVERSAL:
        return is_payee
    if is_in_prefix(target.debit_account, prefix):
        return not target.by or prefix_of(target.by, access) == prefix
    return is_payee and bool(target.by) and not target.flags & CLOSING and "capture" not in access[caller].withheld
