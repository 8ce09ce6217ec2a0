"""The rules for replays, which apply again the operations that a recovery has lost, in the names of their original
callers. Replays exist since command version 5.

reconcile/replay.py plans the steps, and ledger.py calls this module. Every step obeys the usual rules of its request,
with these exceptions:

1. A step takes effect completely or not at all. A refusal does not use up an id, and no later step is tried.
2. A balancing transfer moves its whole amount, or is refused.
3. If a hold has expired in the meantime, its post becomes a plain transfer with the same id, and its void or ADJUST
   becomes a transfer of amount 0.
4. An imported event keeps its timestamp if nothing later is in the ledger. Otherwise it gets the current time, like all
   other events.
5. A note or an audit event keeps its original time, by which a later plan recognises it.
6. Notes have no ids to make them idempotent, so a replay does nothing if another replay has taken effect since it was
   planned.
7. A transfer without a value date gets the day of its first booking, unless it is booked on that day again. A value
   date in a period that has since been closed is dropped, so the transfer counts today. Since version 6, a reversal
   whose target now counts on a later day also loses its value date, as do the other legs of its transaction.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftpay.ledger.audit import audit_id
from raftpay.ledger.days import DAY_MAX, PERIOD_SETTINGS, date_of, day_number
from raftpay.ledger.fields import decode_metadata, encode_metadata, is_id
from raftpay.ledger.results import CreateAccountResult, CreateTransferResult
from raftpay.ledger.row import ADJUST, KEEP_REST, PENDING, POST, REVERSAL, VOID, LedgerRow
from raftpay.ledger.rules.accounts import AccountOpener
from raftpay.ledger.rules.admin_actions import apply_audit_event, operate, record_audit_event, update_account
from raftpay.ledger.rules.batches import LINKED, EventCreator, EventT
from raftpay.ledger.rules.transactions import TransactionCreator
from raftpay.ledger.rules.transfer_validation import BALANCING
from raftpay.ledger.rules.transfers import CREATED, TransferCreator
from raftpay.ledger.system_rows import NoteDetails, NoteKind
from raftpay.ledger.tables.holds import expiry_of
from raftpay.ledger.tables.ledger_tables import IMPORTED, LedgerTables
from raftpay.ledger.tables.settings import note_redated
from raftpay.ledger.types import (
    AUDIT_SUBJECTS_VERSION,
    ID_LENGTH_MAX,
    LEGS_MAX,
    NET_REFUNDS_VERSION,
    UNIT_SETTINGS,
    Account,
    AuditEvent,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Operate,
    ReplaySteps,
    SetSetting,
    SpendId,
    Step,
    Transaction,
    Transfer,
    TransferFlag,
    UpdateAccount,
)

# A replay has three results of its own. STALE means that another replay took effect after this one was planned,
# MALFORMED that no ledger can have made the step, and AHEAD that the step is dated in the future.
STALE: Final = 255
MALFORMED: Final = 254
AHEAD: Final = 253

_R: Final = CreateTransferResult
_LAST_REPLAY: Final = "recovery/replayed"
_AUDIT_TEXT_LENGTH_MAX: Final = 1024


def replay(tables: LedgerTables, request: ReplaySteps, time: int, version: int) -> list[int]:
    """Apply the steps in order until one fails. Return one result for each timestamp that the request uses.

    All results are 0, except the first result of the step that failed. A stale replay gets STALE throughout.
    """
    results = [0] * request.weight
    if int(tables.settings.values.get(_LAST_REPLAY, b"0")) > request.planned_at:
        return [STALE] * len(results)
    replayer, used = _Replayer(tables, version), 0
    for step in request.steps:
        if result := replayer.take(step, time + used):
            results[used] = int(result)
            break
        used += step.weight
    if used:
        tables.settings.put(_LAST_REPLAY, b"%d" % time)
        tables.begin_request(request.by)
        _record_once(tables, AuditEvent(request.by, f"reconcile {used} events"), time, version)
    return results


def _record_once(tables: LedgerTables, event: AuditEvent, time: int, version: int) -> None:
    if tables.transfers.find(audit_id(time)) is None:
        record_audit_event(tables, event, time, version)


def _is_well_formed(step: Step, version: int) -> bool:
    """Check the form of a step. For ordinary requests, the server or the batch rules make these checks."""
    request = step.request
    if len(request.by) > ID_LENGTH_MAX or not (request.by.isascii() and request.by.isprintable()):
        return False
    if isinstance(request, CreateAccounts | CreateTransfers):
        return [bool(event.flags & LINKED) for event in request.events] == [True] * (len(request.events) - 1) + [False]
    if isinstance(request, CreateTransactions):
        return len(request.events) == 1 and all(
            is_id(one.id) and is_id(one.reverses or one.id) for one in request.events
        )
    if isinstance(request, SpendId):
        return is_id(request.id) and request.result < len(_R) and request.place <= LEGS_MAX
    if not isinstance(request, AuditEvent):
        return True
    if isinstance(request.change, SetSetting) and not _is_replayable(request.change):
        return False
    # Older command versions refuse a description of one word, such as "finish_upgrade".
    has_words = bool(request.what) if version >= AUDIT_SUBJECTS_VERSION else " " in request.what
    return has_words and len(request.what) <= _AUDIT_TEXT_LENGTH_MAX


def _is_replayable(change: SetSetting) -> bool:
    """Return whether a replay may restore this setting.

    Only accounting periods and currency units are restored, because the other settings describe the old cluster.
    """
    if change.key.startswith(PERIOD_SETTINGS):
        return True
    return change.key.startswith(UNIT_SETTINGS) and change.value.isdigit() and len(change.value) <= 2


class _Replayer:
    def __init__(self, tables: LedgerTables, version: int) -> None:
        self._tables = tables
        self._accounts, self._transfers = _Accounts(tables), _Transfers(tables)
        self._transfers.version = version
        self._transactions = _Transactions(tables, self._transfers)

    def take(self, step: Step, time: int) -> int:
        if not _is_well_formed(step, self._transfers.version):
            return MALFORMED
        if step.time >= time:
            return AHEAD
        last = time + step.weight - 1
        # Expire overdue target holds first, because a post of an expired hold needs the money that it reserved.
        for target_id in dict.fromkeys(event.target_id for event in step.transfers if event.target_id):
            if (hold := self._timed_hold(target_id)) and expiry_of(hold) <= last:
                self._tables.expire(hold, time)
        self._tables.begin_request(step.request.by)
        self._transfers.first_day = step.day
        if result := self._make(step, time):
            return result
        if self._transfers.version >= NET_REFUNDS_VERSION:
            self._note_dropped_dates(step)
        expired = set(step.expired)
        for event in step.transfers:
            if event.id in expired and (hold := self._timed_hold(event.target_id or event.id)):
                self._tables.expire(hold, last)
        return CREATED

    def _note_dropped_dates(self, step: Step) -> None:
        for event in step.transfers:
            if event.value_date and (row := self._tables.transfers.find(event.id)) and not row.value_date:
                note_redated(self._tables.settings, row, day_number(event.value_date))

    def _timed_hold(self, id_: str) -> LedgerRow | None:
        """Return the hold with this id if it is still open and has a timeout, or else None."""
        hold = self._tables.transfers.target(id_)
        return (
            hold
            if hold and hold.flags & PENDING and hold.timeout_s and self._tables.pendings.is_open(hold.link)
            else None
        )

    def _make(self, step: Step, time: int) -> int:
        tables, request = self._tables, step.request
        match request:
            case CreateAccounts():
                return _chain(self._accounts, request.events, time)
            case CreateTransfers():
                return _chain(self._transfers, request.events, time)
            case CreateTransactions():
                (event,) = request.events
                if any(self._transfers.is_reversal_moved(leg, time) for leg in event.legs):
                    self._transfers.first_day = 0
                    event = replace(event, legs=[replace(leg, value_date=None) for leg in event.legs])
                return self._transactions.create_again(event, time)
            case Operate():
                return operate(tables, request, step.time)
            case UpdateAccount():
                row = tables.accounts.rows.get(request.account_id)
                removed = dict.fromkeys(() if row is None else decode_metadata(tables.accounts.metadata_of(row)))
                return update_account(tables, replace(request, metadata=removed | request.metadata), step.time)
            case SpendId() if tables.transfers.find(request.id) is None:
                tables.record_failure(request.id, request.result, request.place)
            case AuditEvent() if tables.transfers.find(audit_id(step.time)) is None:
                if result := apply_audit_event(tables, request, step.time, self._transfers.version):
                    return result
                # Record the audit event even if its change no longer has any effect.
                _record_once(tables, request, step.time, self._transfers.version)
        return CREATED


def _chain(creator: EventCreator[EventT], events: Sequence[EventT], time: int) -> int:
    mark = creator.mark()
    for at, event in enumerate(events, start=time):
        if result := creator.create(event, at):
            creator.roll_back_to(mark)
            return result
    return CREATED


class _Accounts(AccountOpener):
    def create(self, event: Account, time: int) -> CreateAccountResult:
        keeps_its_date = event.timestamp < time and not self._regresses(event)
        return super().create(event if keeps_its_date else replace(event, timestamp=time), time)


class _Transfers(TransferCreator):
    """Applies the transfers of a replay step. After a refusal, the caller must roll back any rows that were added.

    `first_day` is the day on which the step's transfers were originally booked.
    """

    first_day = 0
    # A step has an explicit amount even if the sender used TAKE_REST, and a retry with that flag must still match.
    marks_partial_refunds = False

    def create(self, event: Transfer, time: int) -> CreateTransferResult:
        day = 0 if event.flags & IMPORTED else self.first_day
        if event.flags & IMPORTED and not self._keeps_its_date(event, time):
            day, event = self._tables.calendar.day_of(event.timestamp), replace(event, timestamp=time)
        if event.value_date is None and 0 < day < min(DAY_MAX, self._tables.calendar.day_of(time)):
            event = replace(event, value_date=date_of(day))
        if self._check_value_date(event, time):
            event = replace(event, value_date=None)
        result = super().create(event, time)
        # If the hold expired before its increase was replayed, the post may exceed it. Report the expiry instead.
        if result is _R.EXCEEDS_PENDING_TRANSFER_AMOUNT or result is _R.PENDING_TRANSFER_HAS_DIFFERENT_AMOUNT:
            hold = self._target(event)
            result = (hold and self._check_still_pending(hold, time)) or result
        if result is _R.PENDING_TRANSFER_EXPIRED:
            return self._without_hold(event, time)
        if not result and event.flags & BALANCING and self._transfers.open.amounts[-1] != event.amount:
            return _R.EXCEEDS_CREDITS if event.flags & TransferFlag.BALANCING_DEBIT else _R.EXCEEDS_DEBITS
        return result

    def is_reversal_moved(self, event: Transfer, time: int) -> bool:
        """Return whether the transfer is a reversal that can no longer have its original value date."""
        if self.version < NET_REFUNDS_VERSION or not event.flags & REVERSAL:
            return False
        day = event.value_date or (date_of(self.first_day) if 0 < self.first_day < DAY_MAX else None)
        return bool(self._check_value_date(replace(event, value_date=day), time))

    def _keeps_its_date(self, event: Transfer, time: int) -> bool:
        rows = map(self._accounts.rows.get, (event.debit_account, event.credit_account))
        opened_at = max((self._accounts.created_at[row] for row in rows if row is not None), default=0)
        return opened_at < event.timestamp < time and not super()._regresses(event)

    def _regresses(self, event: Transfer) -> bool:
        """Accept any timestamp, because a replayed import that gets the current time may share it with an expiry."""
        return False

    def _mask_result(self, event: Transfer, result: CreateTransferResult) -> CreateTransferResult:
        """Return the true result, because a replay reports to the operator and not to the original caller."""
        return result

    def _without_hold(self, event: Transfer, time: int) -> CreateTransferResult:
        plain = replace(event, flags=event.flags & ~(POST | VOID | KEEP_REST | ADJUST), target_id="", timeout_s=0)
        hold = self._target(event)
        assert hold is not None, "it has expired"
        if event.flags & POST:
            return super().create(plain, time)
        # Skip the checks, because the original void also works on frozen and closed accounts.
        self._tables.enter(plain, debit=hold.debit, credit=hold.credit, amount=0, timestamp=time, code=event.code)
        return CREATED


class _Transactions(TransactionCreator):
    def create_again(self, event: Transaction, time: int) -> int:
        """Apply a lost transaction again. `event` lists its legs explicitly, even if it reverses another
        transaction."""
        tables, transfers = self._tables, self._transfers
        if transfers.find(event.id) is not None:
            return _R.EXISTS
        if event.id in tables.failed_ids:
            return _R.ID_ALREADY_FAILED
        first, mark = len(transfers), self._legs.mark()
        tables.transaction_id = event.id
        result, _ = self._try(replace(event, reverses=""), time)
        tables.transaction_id = ""
        if result:
            self._legs.roll_back_to(mark)
        else:
            found = NoteDetails(conditions=tuple(event.conditions), reverses=event.reverses)
            account = transfers.ledger_row(first).debit
            tables.note(NoteKind.TRANSACTION, account, found, encode_metadata(event.metadata), (event.id, first))
        return result
