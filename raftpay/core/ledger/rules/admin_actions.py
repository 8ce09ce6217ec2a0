"""The rules for admin actions: setting an account's limit or metadata, and changing access or settings. freezes.py has
those for freezes. This module also writes the audit log. ledger.py calls it.

Since command version 4, each change to an account adds a *note*, a row that records it (notes.py). `number` is
an account's index in the table of accounts, whose column `guards` has each account's state and limit flags as bits.

The audit log is an account, so it is stored and queried like any other. Each audit event is a transfer of amount 0,
whose reference says who did what (audit.py). The ids of that account and of its transfers contain a space. Clients
cannot send such ids, so they cannot write to the audit log.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from raftpay.core.ledger.items import Item
from raftpay.core.ledger.notes import NoteDetails, NoteKind
from raftpay.core.ledger.rules.freezes import change_freeze, change_freeze_without_id
from raftpay.core.ledger.tables.accounts import Accounts
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.model.audit import audit_id, subject_metadata, subject_of
from raftpay.model.days import PERIOD_SETTINGS
from raftpay.model.fields import decode_metadata, encode_metadata, is_amount, is_valid_metadata
from raftpay.model.flags import FROZEN, LIMITS_DEBITS, OPENED_CLOSED
from raftpay.model.internal_accounts import NO_CURRENCY
from raftpay.model.records import spendable
from raftpay.model.results import AccessResult, OperatorResult, Result, SettingResult
from raftpay.model.types import (
    AUDIT_ACCOUNT,
    AUDIT_SUBJECTS_VERSION,
    BACKDATE_RIGHT_VERSION,
    TOKEN_EXPIRY_VERSION,
    Access,
    Account,
    AuditEvent,
    ChangeFreeze,
    FreezeAccount,
    Operate,
    OperatorAction,
    SetSetting,
    UpdateAccount,
)

# Each transfer of the audit log goes from AUDIT_ACCOUNT to this account.
_AUDIT_CREDIT_ACCOUNT: Final = "raftpay people"


def operate(tables: LedgerTables, request: Operate, time: int, version: int) -> OperatorResult:
    """Set an account's limit, or freeze or unfreeze it, or return why not."""
    if request.action in (OperatorAction.FREEZE, OperatorAction.UNFREEZE):
        return change_freeze_without_id(tables, request, time, version)
    number = tables.accounts.rows.get(request.account_id)
    if number is None:
        return OperatorResult.ACCOUNT_NOT_FOUND
    is_forced = request.action == OperatorAction.FORCE_OVERDRAFT_LIMIT
    assert is_forced or request.action == OperatorAction.SET_OVERDRAFT_LIMIT
    result = _set_overdraft_limit(tables.accounts, number, request.overdraft_limit, is_forced=is_forced)
    if result is not OperatorResult.DONE:
        return result
    if is_forced:
        tables.use_cards()  # This prevents a downgrade to a version without forced limits.
    if tables.has_reached_version_4:
        details = NoteDetails(time=time, overdraft_limit=request.overdraft_limit)
        tables.add_note(NoteKind.OVERDRAFT_LIMIT, number, details)
    return OperatorResult.DONE


def _change_account(
    tables: LedgerTables, change: Operate | FreezeAccount | ChangeFreeze, time: int, version: int
) -> OperatorResult:
    if isinstance(change, ChangeFreeze):
        return change_freeze(tables, change, time)
    if isinstance(change, FreezeAccount):
        return change_freeze_without_id(tables, change, time, version)
    return operate(tables, change, time, version)


def _set_overdraft_limit(accounts: Accounts, number: int, limit: int, *, is_forced: bool) -> OperatorResult:
    if not is_amount(limit) or not accounts.guards[number] & LIMITS_DEBITS:
        return OperatorResult.OVERDRAFT_LIMIT_INVALID
    balance = accounts.credits_posted[number] - accounts.debits_posted[number]
    if spendable(balance, accounts.debits_pending[number], limit) < 0 and not is_forced:
        return OperatorResult.OVERDRAFT_LIMIT_BELOW_USE
    accounts.set_limit(number, limit)
    return OperatorResult.DONE


def update_account(tables: LedgerTables, update: UpdateAccount, time: int) -> OperatorResult:
    """Change an account's metadata, or return why not. The size limits apply to the merged metadata."""
    accounts = tables.accounts
    number = accounts.rows.get(update.account_id)
    if number is None:
        return OperatorResult.ACCOUNT_NOT_FOUND
    merged = decode_metadata(accounts.metadata_of(number)) | update.metadata
    pairs = {key: value for key, value in merged.items() if value is not None}
    if not is_valid_metadata(pairs):
        return OperatorResult.METADATA_INVALID
    accounts.save(number)
    encoded = encode_metadata(pairs)
    accounts.changed_metadata[number] = encoded
    for listener in accounts.on_metadata:
        listener(number, encoded)
    # Unlike `operate`, this needs no test of the version, because the request exists only since version 4.
    tables.add_note(NoteKind.METADATA, number, NoteDetails(time=time), encoded)
    return OperatorResult.DONE


def note_freezes_and_limits(tables: LedgerTables, time: int) -> None:
    """Add a NOTE row for each account that is frozen, and for each account whose overdraft limit has been changed.

    This runs once, at the first command of version 4, because older versions may have left no row for those changes.
    """
    accounts = tables.accounts
    frozen_numbers = [number for number, guards in enumerate(accounts.guards) if guards & FROZEN]
    for number in frozen_numbers:
        tables.add_note(NoteKind.FREEZE, number, NoteDetails(time=time))
    for number, first_limit in accounts.first_limits.items(0, len(accounts)):
        if accounts.limits[number] != first_limit:
            tables.add_note(
                NoteKind.OVERDRAFT_LIMIT, number, NoteDetails(time=time, overdraft_limit=accounts.limits[number])
            )


def apply_audit_event(tables: LedgerTables, request: AuditEvent, time: int, version: int) -> Result:
    """Apply an admin action and write it to the audit log, or return why not.

    `time` is in nanoseconds, and `version` is the command's version. If the request has no `change`, it is only logged.
    A change of access or of a setting that is already in force succeeds without being logged again.
    """
    change = request.change
    result: Result
    if isinstance(change, Access):
        current = tables.access.get(change.name)
        is_revocation = not change.role
        if is_revocation and current is not None and tables.has_reached_version_4:
            # Keep the account prefix, because it decides who may end this caller's holds.
            change = replace(change, accounts=current.accounts)
        if change == current:
            return AccessResult.DONE  # The access list already has this entry, so the request is a retry.
        if not is_revocation and current is not None:
            return AccessResult.NAME_TAKEN
        _set_access(tables, change)
        if not is_revocation and version >= TOKEN_EXPIRY_VERSION:
            tables.settings.put(_granted_key(change.name), b"%d" % time)
    elif isinstance(change, SetSetting):
        if tables.settings.values.get(change.key, b"") == change.value:
            return SettingResult.DONE  # The setting already has this value, so the request is a retry.
        result = _change_setting(tables, change, time)
        if result is not SettingResult.DONE:
            return result
    elif change is not None:
        result = _change_account(tables, change, time, version)
        if result is not OperatorResult.DONE:
            return result
    # DONE has the number 0 in all three kinds of result, so the one below serves for every kind of change.
    record_audit_event(tables, request, time, version)
    return OperatorResult.DONE


def _change_setting(tables: LedgerTables, change: SetSetting, time: int) -> SettingResult:
    if change.key.startswith(PERIOD_SETTINGS):
        result = tables.calendar.judge(change, time)
        if result is not SettingResult.DONE:
            return result
    return tables.settings.change(change)


def granted_at(settings: Mapping[str, bytes], name: str) -> int | None:
    """Return when this name got its token, or None if it has none or got it before command version 6."""
    time = int(settings.get(_granted_key(name), b"0"))
    return time or None


def _granted_key(name: str) -> str:
    return f"granted/{name}"


def withhold_later_rights(tables: LedgerTables) -> None:
    """Withhold the "capture" and "metadata" rights from existing payers that are limited to an account prefix.

    Before command version 4 these payers had neither right. Version 4 gave both to every such payer, and only later
    versions can withhold them. A ledger that skips version 4 in an upgrade calls this function, so that nobody's rights
    get wider.
    """
    for entry in list(tables.access.values()):
        if entry.accounts and entry.role == "payer":
            _set_access(tables, entry.without("capture", "metadata"))


def _set_access(tables: LedgerTables, entry: Access) -> None:
    """Store an entry of the access list, and prevent a downgrade to a command version that would misread it."""
    tables.access[entry.name] = entry
    if "backdate" in entry.withheld:
        tables.require_version(BACKDATE_RIGHT_VERSION)
    if entry.has_expiry:
        tables.require_version(TOKEN_EXPIRY_VERSION)
    if "force" in entry.extra:
        tables.use_cards()  # The right to force came with CARDS_VERSION.
    if entry.withheld or "relay" in entry.extra:
        # Nodes before command version 5 would misread these rights. Storing any setting prevents a downgrade.
        tables.settings.put("access/withholds", b"yes")


def record_audit_event(tables: LedgerTables, request: AuditEvent, time: int, version: int) -> None:
    """Append the event to the audit log, as a transfer whose id contains the event's real time.

    The transfer takes the timestamp of the previous row. An imported item must be later than the existing ones, so a
    row with the current time would block importing older items.
    """
    accounts = tables.accounts
    # Like the transfer, the audit log's accounts take the latest existing time, so that they block no import.
    opened_at = accounts.created_at[-1] if accounts else 0
    for account_id in (AUDIT_ACCOUNT, _AUDIT_CREDIT_ACCOUNT):
        if account_id not in accounts.rows:
            account = Item()
            account.load_account(Account(id=account_id, currency=NO_CURRENCY, flags=OPENED_CLOSED))
            tables.open_account(account, opened_at)
    subject = subject_metadata(subject_of(request)) if version >= AUDIT_SUBJECTS_VERSION else None
    debit, credit = accounts.rows[AUDIT_ACCOUNT], accounts.rows[_AUDIT_CREDIT_ACCOUNT]
    tables.enter_audit_event(audit_id(time), debit, credit, f"{request.by} {request.what}", encode_metadata(subject))
