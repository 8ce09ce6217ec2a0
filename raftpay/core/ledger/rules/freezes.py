"""The rules for freezing and unfreezing an account. transfers.py says what a freeze stops.

Since command version 8:

1. A freeze only adds directions and a reason. An unfreeze removes one direction or both, with their reasons.
2. A request has an id, which takes effect once in its account. The id is stored for ever in the request's note.
3. A request counts as of its time, which for a replay is the original one. It changes a direction only if it is later
   than that direction's last change (tables/freeze_state.py), and it uses up its id either way.
4. The note describes the account's freeze after the request. So an unfreeze that leaves a direction frozen adds a
   FREEZE note.

The requests of older versions have no id. In a command of version 8 they follow the other rules. In an older command,
a freeze replaces any earlier one.
"""

from raftpay.core.ledger.notes import NoteDetails, NoteKind, freeze_note_id, note_details
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.model.results import OperatorResult
from raftpay.model.types import (
    FREEZE_IDS_VERSION,
    FREEZE_VERSION,
    ChangeFreeze,
    FreezeAccount,
    Operate,
    OperatorAction,
)


def change_freeze(tables: LedgerTables, request: ChangeFreeze, time: int) -> OperatorResult:
    """Freeze or unfreeze an account as of `time`, or return why not."""
    accounts = tables.accounts
    number = accounts.rows.get(request.account_id)
    if number is None:
        return OperatorResult.ACCOUNT_NOT_FOUND
    if (original := original_of(tables, request)) is not None:
        return OperatorResult.EXISTS if original.request == request else OperatorResult.EXISTS_WITH_DIFFERENT_FIELDS
    tables.require_version(FREEZE_IDS_VERSION)
    before = accounts.freeze_state(number)
    if request.is_freeze:
        after = before.after_freeze(time, request.only, request.reason)
    else:
        after = before.after_unfreeze(time, request.only)
    accounts.set_freeze_state(number, after)
    details = NoteDetails(
        time=time, freeze_only=after.only, freeze_reason=after.reason, request=request if request.id else None
    )
    note_id = freeze_note_id(request.account_id, request.id) if request.id else ""
    tables.add_note(NoteKind.FREEZE if after.is_frozen else NoteKind.UNFREEZE, number, details, id_=note_id)
    return OperatorResult.DONE


def original_of(tables: LedgerTables, request: ChangeFreeze) -> NoteDetails | None:
    """Return the details of the note that has the request's id, or None if the id is unused."""
    note = tables.transfers.find(freeze_note_id(request.account_id, request.id)) if request.id else None
    return None if note is None else note_details(note)


def change_freeze_without_id(
    tables: LedgerTables, old_request: Operate | FreezeAccount, time: int, version: int
) -> OperatorResult:
    """Apply a freeze or an unfreeze of the kind that was written before command version 8."""
    if isinstance(old_request, FreezeAccount):
        # Even a refused request is in the log, which releases before 0.14.0 then cannot apply.
        tables.require_version(FREEZE_VERSION)
        request = ChangeFreeze(
            old_request.account_id, "", is_freeze=True, only=old_request.only, reason=old_request.reason
        )
    else:
        request = ChangeFreeze(old_request.account_id, "", old_request.action == OperatorAction.FREEZE)
    if max(version, tables.required_version) >= FREEZE_IDS_VERSION:
        return change_freeze(tables, request, time)
    number = tables.accounts.rows.get(request.account_id)
    if number is None:
        return OperatorResult.ACCOUNT_NOT_FOUND
    tables.accounts.set_freeze(number, request.only, request.reason, is_frozen=request.is_freeze)
    if tables.has_reached_version_4:
        details = NoteDetails(time=time, freeze_only=request.only, freeze_reason=request.reason)
        tables.add_note(NoteKind.FREEZE if request.is_freeze else NoteKind.UNFREEZE, number, details)
    return OperatorResult.DONE
