"""Changes to one account: freeze, unfreeze, set the overdraft limit, change its metadata. Called by ledger.py.

Since command version 4 each of them leaves a note (notes.py).
"""

from raftpay.ledger.metadata import decode_metadata, encode_metadata, is_valid_metadata
from raftpay.ledger.notes import NoteDetails, NoteKind
from raftpay.ledger.results import OperatorResult
from raftpay.ledger.rules.forms import is_amount
from raftpay.ledger.tables.accounts import FROZEN, LIMITS_DEBITS, Accounts
from raftpay.ledger.tables.books import LedgerTables
from raftpay.ledger.types import Operate, OperatorAction, UpdateAccount


def operate(tables: LedgerTables, act: Operate, time: int) -> OperatorResult:
    """Executes the action, or returns why not. Freezing a frozen account succeeds."""
    accounts, limit = tables.accounts, 0
    row = accounts.rows.get(act.account_id)
    if row is None:
        return OperatorResult.ACCOUNT_NOT_FOUND
    is_forced = act.action == OperatorAction.FORCE_OVERDRAFT_LIMIT
    if is_forced or act.action == OperatorAction.SET_OVERDRAFT_LIMIT:
        limit = act.overdraft_limit
        if result := _set_overdraft_limit(accounts, row, limit, is_forced=is_forced):
            return result
        if is_forced:
            tables.use_cards()
    elif act.action == OperatorAction.FREEZE:
        accounts.guards[row] |= FROZEN
    else:
        assert act.action == OperatorAction.UNFREEZE
        accounts.guards[row] &= ~FROZEN
    if tables.v4_start is not None:
        tables.note(NoteKind.OVERDRAFT_LIMIT if is_forced else NoteKind(act.action), row, NoteDetails(time, limit))
    return OperatorResult.DONE


def _set_overdraft_limit(accounts: Accounts, row: int, limit: int, *, is_forced: bool) -> OperatorResult:
    if not is_amount(limit) or not accounts.guards[row] & LIMITS_DEBITS:
        return OperatorResult.OVERDRAFT_LIMIT_INVALID
    used = accounts.debits_pending[row] + accounts.debits_posted[row] - accounts.credits_posted[row]
    if used > limit and not is_forced:
        return OperatorResult.OVERDRAFT_LIMIT_BELOW_USE
    accounts.first_limits.setdefault(row, accounts.limits[row])
    accounts.limits[row] = limit
    return OperatorResult.DONE


def update_account(tables: LedgerTables, update: UpdateAccount, time: int) -> OperatorResult:
    """Changes the metadata, or returns why not. The limits apply to what would result."""
    accounts = tables.accounts
    row = accounts.rows.get(update.account_id)
    if row is None:
        return OperatorResult.ACCOUNT_NOT_FOUND
    merged = decode_metadata(accounts.metadata_of(row)) | update.metadata
    pairs = {key: value for key, value in merged.items() if value is not None}
    if not is_valid_metadata(pairs):
        return OperatorResult.METADATA_INVALID
    accounts.changed_metadata[row] = text = encode_metadata(pairs)
    accounts.stale[row] = None
    tables.note(NoteKind.METADATA, row, NoteDetails(time), text)
    return OperatorResult.DONE


def note_freezes_and_limits(tables: LedgerTables, time: int) -> None:
    """At the switch to version 4: notes for the freezes and limits that are in force, which may have left no row."""
    accounts = tables.accounts
    for row in [row for row, guards in enumerate(accounts.guards) if guards & FROZEN]:
        tables.note(NoteKind.FREEZE, row, NoteDetails(time))
    for row, first_limit in sorted(accounts.first_limits.items()):
        if accounts.limits[row] != first_limit:
            tables.note(NoteKind.OVERDRAFT_LIMIT, row, NoteDetails(time, accounts.limits[row]))
