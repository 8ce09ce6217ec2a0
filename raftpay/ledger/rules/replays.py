"""The rules for replays. A replay applies again the operations that were lost in a recovery, in the names of their
original callers. Each such operation is a `Step`. Replays exist since command version 5.

reconcile/replay.py plans the steps, and ledger.py calls this module. Every step obeys the usual rules of its request,
with these exceptions:

1. A step takes effect completely or not at all. If it is refused, its ids stay free and no later step is tried.
2. A balancing transfer moves its whole amount, or is refused.
3. If a hold has expired in the meantime, its post becomes a plain transfer with the same id, and its void or ADJUST
   becomes a transfer of amount 0.
4. An imported event keeps its timestamp if nothing later is in the ledger. Otherwise it gets the current time, like all
   other events.
5. An account change or an audit event keeps its original time, so that a later plan can tell that it was replayed.
6. A replay does nothing if another replay has taken effect since it was planned. Account changes have no ids, so they
   could otherwise be applied twice.
7. A transfer without a value date gets the day of its original booking as its value date, unless that day is today.
8. A value date in a period that has since been closed is dropped, so the transfer counts today. Since version 6, a
   reversal also loses its value date if its target now counts on a later day, and so do the other legs of its
   transaction.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftpay.ledger.audit import audit_id
from raftpay.ledger.days import DAY_MAX, PERIOD_SETTINGS, date_of, day_number
from raftpay.ledger.fields import decode_metadata, encode_metadata, is_id
from raftpay.ledger.flags import (
    ADJUST,
    BALANCING,
    BALANCING_DEBIT,
    IMPORTED,
    KEEP_REST,
    LINKED,
    PENDING,
    POST,
    REVERSAL,
    VOID,
)
from raftpay.ledger.results import CreateAccountResult, CreateTransferResult
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.rules.accounts import AccountOpener
from raftpay.ledger.rules.admin_actions import apply_audit_event, operate, record_audit_event, update_account
from raftpay.ledger.rules.batches import EventCreator, EventT
from raftpay.ledger.rules.transactions import TransactionCreator
from raftpay.ledger.rules.transfers import CREATED, TransferCreator
from raftpay.ledger.system_rows import NoteDetails, NoteKind
from raftpay.ledger.tables.holds import expiry_of
from raftpay.ledger.tables.ledger_tables import LedgerTables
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
    UpdateAccount,
)

# Only replays have these three results. STALE means that another replay took effect after this one was planned.
# MALFORMED means that an operation to replay has an invalid form, and AHEAD that it is dated in the future.
STALE: Final = 255
MALFORMED: Final = 254
AHEAD: Final = 253

_R: Final = CreateTransferResult
_LAST_REPLAY: Final = "recovery/replayed"
_AUDIT_TEXT_LENGTH_MAX: Final = 1024


def replay(tables: LedgerTables, request: ReplaySteps, time: int, version: int) -> list[int]:
    """Apply the request's lost operations (steps) in order until one fails. Return one result per event.

    All results are 0, except the first result of the step that failed. If another replay has taken effect since this
    one was planned, nothing is applied and all results are STALE.
    """
    results = [0] * request.weight
    if int(tables.settings.values.get(_LAST_REPLAY, b"0")) > request.planned_at:
        return [STALE] * len(results)
    replayer = _Replayer(tables, version)
    used = 0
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
    """Return whether an operation to replay has a valid caller name and shape, such as exactly one linked chain."""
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
        self._accounts = _Accounts(tables)
        self._transfers = _Transfers(tables)
        self._transfers.version = version
        self._transactions = _Transactions(tables, self._transfers)

    def take(self, step: Step, time: int) -> int:
        if not _is_well_formed(step, self._transfers.version):
            return MALFORMED
        if step.time >= time:
            return AHEAD
        last = time + step.weight - 1
        # First expire any overdue hold that the step targets. Its post becomes a plain transfer, which needs the money
        # that the hold had reserved.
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
        tables = self._tables
        request = step.request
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
                # `apply_audit_event` logs nothing if the change was already in force, so make sure the event is logged.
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
    """Applies lost transfers again in a replay. After a refusal, the caller must roll back any rows that were added.

    `first_day` is the day on which the transfers were originally booked.
    """

    first_day = 0
    # A replayed refund has an explicit amount even if its sender used TAKE_REST. Marking it as partial would make the
    # sender's retry with TAKE_REST fail to match it.
    marks_partial_refunds = False

    def create(self, event: Transfer, time: int) -> CreateTransferResult:
        day = 0 if event.flags & IMPORTED else self.first_day
        if event.flags & IMPORTED and not self._keeps_its_date(event, time):
            day = self._tables.calendar.day_of(event.timestamp)
            event = replace(event, timestamp=time)
        if event.value_date is None and 0 < day < min(DAY_MAX, self._tables.calendar.day_of(time)):
            event = replace(event, value_date=date_of(day))
        if self._check_value_date(event, time):
            event = replace(event, value_date=None)
        result = super().create(event, time)
        # A hold may expire before the ADJUST that raised it is replayed, so the amount of its post or void no longer
        # fits. Report the expiry instead, which is handled below.
        if result is _R.EXCEEDS_PENDING_TRANSFER_AMOUNT or result is _R.PENDING_TRANSFER_HAS_DIFFERENT_AMOUNT:
            hold = self._target(event)
            result = (hold and self._check_still_pending(hold, time)) or result
        if result is _R.PENDING_TRANSFER_EXPIRED:
            return self._without_hold(event, time)
        if not result and event.flags & BALANCING and self._transfers.open.amounts[-1] != event.amount:
            return _R.EXCEEDS_CREDITS if event.flags & BALANCING_DEBIT else _R.EXCEEDS_DEBITS
        return result

    def is_reversal_moved(self, event: Transfer, time: int) -> bool:
        """Return whether this is a reversal whose original value date would now be refused."""
        if self.version < NET_REFUNDS_VERSION or not event.flags & REVERSAL:
            return False
        day = event.value_date or (date_of(self.first_day) if 0 < self.first_day < DAY_MAX else None)
        return bool(self._check_value_date(replace(event, value_date=day), time))

    def _keeps_its_date(self, event: Transfer, time: int) -> bool:
        rows = map(self._accounts.rows.get, (event.debit_account, event.credit_account))
        opened_at = max((self._accounts.created_at[row] for row in rows if row is not None), default=0)
        return opened_at < event.timestamp < time and not super()._regresses(event)

    def _regresses(self, event: Transfer) -> bool:
        """Never refuse an import as too old. In a replay it may get the current time, which an expiry may have too."""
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
        # Store the void or ADJUST as a transfer of 0. Skip the checks, which would refuse a frozen or closed account.
        self._tables.enter(plain, debit=hold.debit, credit=hold.credit, amount=0, timestamp=time, code=event.code)
        return CREATED


class _Transactions(TransactionCreator):
    def create_again(self, event: Transaction, time: int) -> int:
        """Apply a lost transaction again. Even a reversal lists its legs explicitly in `event`."""
        tables = self._tables
        transfers = self._transfers
        if transfers.find(event.id) is not None:
            return _R.EXISTS
        if event.id in tables.failed_ids:
            return _R.ID_ALREADY_FAILED
        first = len(transfers)
        mark = self._legs.mark()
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
