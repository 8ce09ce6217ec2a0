"""Who may post, void or reverse a transfer, and what a caller learns that is limited to the accounts of a prefix.

These are rules of the ledger, since command version 4, because only here can nothing come between the check and the
entry. What needs no rows, such as whose account is debited, the leader checks before the log (server/account_scope.py).

1. Only its maker may end a MAKER_ONLY hold. Once the maker's access is revoked, others may void it.
2. A limited caller may end a hold on its own account only if that was placed with the same prefix.
3. It may end a hold on another's account that is in its favour, unless that closes an account, or the right to
   capture is withheld from it.
4. It may reverse what it was paid.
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
# What a limited caller is told instead of a result that would describe another's account that it credits.
MASKED_RESULTS: Final[dict[int, CreateTransferResult]] = {
    _R.ACCOUNTS_MUST_HAVE_THE_SAME_CURRENCY: _R.CREDIT_ACCOUNT_NOT_FOUND,
    _R.CREDIT_ACCOUNT_FROZEN: _R.CREDIT_ACCOUNT_NOT_FOUND,
    _R.CREDIT_ACCOUNT_ALREADY_CLOSED: _R.CREDIT_ACCOUNT_NOT_FOUND,
    _R.EXCEEDS_DEBITS: _R.CREDIT_ACCOUNT_NOT_FOUND,
    # These are checked before the payer's funds: the amount at which they begin tells the other account's turnover.
    **dict.fromkeys(range(_R.OVERFLOWS_DEBITS_PENDING, _R.OVERFLOWS_CREDITS + 1), _R.EXCEEDS_CREDITS),
}


class TargetTransfer(NamedTuple):
    """What the rules need of a row, named as in its record."""

    flags: int
    by: str
    debit_account: str
    credit_account: str


def is_in_prefix(account_id: str, prefix: str) -> bool:
    """The accounts that record admin actions have a space in their ids, and are nobody's."""
    return account_id.startswith(prefix) and not account_id.startswith(SYSTEM_PREFIX)


def prefix_of(caller: str, access: Mapping[str, Access]) -> str:
    """The prefix that the caller is limited to, or was until it was revoked; "" for none."""
    entry = access.get(caller)
    return "" if entry is None else entry.accounts


def is_visible(tables: LedgerTables, row: LedgerRow) -> bool:
    """Whether the current caller may know of the row."""
    prefix, ids = tables.prefix, tables.accounts.ids
    return not prefix or is_in_prefix(ids[row.debit], prefix) or is_in_prefix(ids[row.credit], prefix)


def may_target(access: Mapping[str, Access], caller: str, flags: int, target: TargetTransfer | TransferRecord) -> bool:
    """Whether the caller may make a transfer with these flags and this target."""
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
