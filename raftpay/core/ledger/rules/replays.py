"""The rules for replays. A replay applies again the operations that were lost in a recovery, in the names of their
original callers. Each such operation is a `Step`. Replays exist since command version 5.

`raftpay reconcile` sends the steps of all callers, and an outbox its own. ledger.py calls this module. Every step
obeys the usual rules of its request, with these exceptions:

1. A step takes effect completely or not at all. If it is refused, its ids stay free and no later step is tried.
2. A balancing transfer moves its whole amount, or is refused.
3. If a hold has expired in the meantime, its post becomes a plain transfer with the same id, and its void or ADJUST
   becomes a transfer of amount 0. Like the post, that plain transfer passes a freeze of one direction. Since version
   8, its metadata names the hold (model/late_captures.py).
4. An imported item keeps its timestamp if nothing later is in the ledger. Otherwise it gets the current time, like all
   other items.
5. An account change or an audit event keeps its original time, so that a later plan can tell that it was replayed. A
   freeze or an unfreeze changes only the directions whose last change is older than that time (freezes.py).
6. A replay does nothing if another replay has taken effect since it was planned. Changes of limits and metadata have no
   ids, so they could otherwise be applied twice.
7. A transfer without a value date gets the day of its original booking as its value date, unless that day is today.
8. A value date in a period that has since been closed is dropped, so the transfer counts today. Since version 6, a
   reversal also loses its value date if its target now counts on a later day, and so do the other legs of its
   transaction.

A *sender's replay* has only its caller's own requests, and nothing shows that they were ever made. Rule 6 does not
apply to it, and it must give the caller no more than new requests could:

9. Its results are masked as usual. Rule 3 turns a post into a plain transfer only out of an account that the caller may
   debit, and that passes a freeze only if the caller may force.
10. The legs of a reversal must be those that undo its transaction.
11. A freeze or an unfreeze is skipped if the audit log has an event of its time, because it could not be recorded
    there. That is also how one that was made without its id is recognised.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftpay.core.ledger import row_arithmetic
from raftpay.core.ledger.apply.readers import AccountReader, ItemReader, TransferReader
from raftpay.core.ledger.items import DecodedAccounts, DecodedCommand, Item, Items, TransactionItem
from raftpay.core.ledger.row_cells import Row
from raftpay.core.ledger.rules import permissions
from raftpay.core.ledger.rules.accounts import AccountOpener
from raftpay.core.ledger.rules.admin_actions import apply_audit_event, operate, record_audit_event, update_account
from raftpay.core.ledger.rules.batches import ItemCreator
from raftpay.core.ledger.rules.freezes import change_freeze
from raftpay.core.ledger.rules.transactions import TransactionCreator
from raftpay.core.ledger.rules.transfers import TransferCreator
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.core.ledger.tables.settings import note_redated
from raftpay.model.audit import audit_id
from raftpay.model.days import DAY_MAX, PERIOD_SETTINGS, day_number
from raftpay.model.fields import decode_metadata, encode_metadata, is_id
from raftpay.model.flags import (
    ADJUST,
    BALANCING_DEBIT,
    IMPORTED,
    KEEP_REST,
    LIMITS_DEBITS,
    LINKED,
    PENDING,
    POST,
    REVERSAL,
    VOID,
)
from raftpay.model.late_captures import marks_of
from raftpay.model.results import CREATED, CreateTransferResult, OperatorResult, Result
from raftpay.model.types import (
    AUDIT_SUBJECTS_VERSION,
    FREEZE_REASON_LENGTH_MAX,
    ID_LENGTH_MAX,
    LEGS_MAX,
    NET_REFUNDS_VERSION,
    SENDER_REPLAYS_VERSION,
    UNIT_SETTINGS,
    Account,
    AuditEvent,
    ChangeFreeze,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    ExpireHold,
    FreezeAccount,
    Operate,
    ReplaySteps,
    SenderReplay,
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

_LAST_REPLAY_SETTING: Final = "recovery/replayed"
_AUDIT_TEXT_LENGTH_MAX: Final = 1024
# In place of a day's number, this gives a transfer no value date, so that it counts on the day of its timestamp.
_NO_DAY: Final = 0


def replay(tables: LedgerTables, request: ReplaySteps, time: int, version: int) -> list[int]:
    """Apply the request's lost operations (steps) in order until one fails. Return one result per item.

    The `weight` of a request or a step is its number of items, and each item takes one nanosecond from `time` on.
    All results are CREATED, except the first of the step that failed. If another replay has taken effect since this
    one was planned, nothing is applied and all results are STALE.
    """
    results = [int(CREATED)] * request.weight
    last_replay_at = int(tables.settings.values.get(_LAST_REPLAY_SETTING, b"0"))
    sender = request if isinstance(request, SenderReplay) else None
    if sender is None and last_replay_at > request.planned_at:
        return [STALE] * len(results)
    replayer = _Replayer(tables, version, sender)
    applied_count = 0
    for step in request.steps:
        result = replayer.apply(step, time + applied_count)
        if result != CREATED:
            results[applied_count] = int(result)
            break
        applied_count += step.weight
    if applied_count:
        if sender is None:
            tables.settings.put(_LAST_REPLAY_SETTING, b"%d" % time)
        tables.begin_request(request.by)
        verb = "reconcile" if sender is None else "repeat"
        summary = AuditEvent(by=request.by, what=f"{verb} {applied_count} events")
        _record_audit_event_once(tables, summary, time, version)
    return results


def _record_audit_event_once(tables: LedgerTables, event: AuditEvent, time: int, version: int) -> None:
    if tables.transfers.find(audit_id(time)) is None:
        record_audit_event(tables, event, time, version)


def _is_well_formed(step: Step, version: int) -> bool:
    """Return whether an operation to replay has a valid caller name and shape, such as exactly one linked chain."""
    request = step.request
    if len(request.by) > ID_LENGTH_MAX or not (request.by.isascii() and request.by.isprintable()):
        return False
    if isinstance(request, CreateAccounts | CreateTransfers):
        return _is_one_chain(request.items)
    if isinstance(request, CreateTransactions):
        return len(request.items) == 1 and _has_valid_ids(request.items[0])
    if isinstance(request, SpendId):
        is_known_result = request.result < len(CreateTransferResult)
        # `place` is the number of the leg or condition that failed, counted from 1, or 0 for none.
        is_possible_leg = request.place <= LEGS_MAX
        return is_id(request.id) and is_known_result and is_possible_leg
    if isinstance(request, AuditEvent):
        return _is_valid_audit_event(request, version)
    return True


def _is_one_chain(items: Sequence[Account | Transfer]) -> bool:
    if not items:
        return False
    *others, last = items
    return all(item.flags & LINKED for item in others) and not last.flags & LINKED


def _has_valid_ids(transaction: Transaction) -> bool:
    return is_id(transaction.id) and (not transaction.reverses or is_id(transaction.reverses))


def _is_valid_audit_event(event: AuditEvent, version: int) -> bool:
    if isinstance(event.change, SetSetting) and not _is_replayable(event.change):
        return False
    if isinstance(event.change, FreezeAccount | ChangeFreeze) and len(event.change.reason) > FREEZE_REASON_LENGTH_MAX:
        return False
    if isinstance(event.change, ChangeFreeze) and not is_id(event.change.id):
        return False
    # Older command versions refuse a description of one word, such as "finish_upgrade".
    if version < AUDIT_SUBJECTS_VERSION and " " not in event.what:
        return False
    return 0 < len(event.what) <= _AUDIT_TEXT_LENGTH_MAX


def _is_replayable(change: SetSetting) -> bool:
    """Return whether a replay may restore this setting.

    Only accounting periods and currency units are restored, because the other settings describe the old cluster.
    """
    if change.key.startswith(PERIOD_SETTINGS):
        return True
    is_count_of_decimals = change.value.isdigit() and len(change.value) <= 2
    return change.key.startswith(UNIT_SETTINGS) and is_count_of_decimals


class _Replayer:
    """Applies the steps of one replay, using variants of the usual rules for accounts, transfers and transactions."""

    def __init__(self, tables: LedgerTables, version: int, sender: SenderReplay | None) -> None:
        self._tables = tables
        self._sender = sender
        self._accounts = _AccountReplayer(tables)
        self._transfers = _TransferReplayer(tables, sender)
        self._transfers.version = version
        self._reader = TransferReader(tables)
        self._transactions = _TransactionReplayer(tables, self._transfers)

    def apply(self, step: Step, time: int) -> int:
        """Apply one step, and return its result number. Success has the number of CREATED for every kind of step."""
        if not _is_well_formed(step, self._transfers.version):
            return MALFORMED
        if step.time >= time:
            return AHEAD
        end_time = time + step.weight - 1
        self._expire_overdue_targets(step, time, end_time)
        self._tables.begin_request(step.request.by)
        self._transfers.original_day = step.day
        result = self._apply_request(step, time)
        if result != CREATED:
            return result
        if self._transfers.version >= NET_REFUNDS_VERSION:
            self._record_dropped_dates(step)
        self._repeat_expiries(step, end_time)
        return CREATED

    def _expire_overdue_targets(self, step: Step, time: int, end_time: int) -> None:
        """Expire the holds that the step targets, if their deadlines pass by `end_time`, the time of its last item.

        A post of such a hold becomes a plain transfer (rule 3), which needs the money that the hold still reserves.
        """
        target_ids = [item.target_id for item in step.transfers if item.target_id]
        for target_id in dict.fromkeys(target_ids):
            hold = self._open_hold_with_timeout(target_id)
            if hold is not None and hold.expiry() <= end_time:
                self._tables.expire(hold, time)

    def _repeat_expiries(self, step: Step, time: int) -> None:
        """Expire the holds that the step has placed or changed, if that is how they ended in the lost ledger."""
        expired_ids = set(step.expired)
        for item in step.transfers:
            if item.id in expired_ids:
                hold = self._open_hold_with_timeout(item.target_id or item.id)
                if hold is not None:
                    self._tables.expire(hold, time)

    def _expire_unless_changed(self, request: ExpireHold, time: int) -> None:
        hold = self._open_hold_with_timeout(request.hold_id)
        if hold is None or (self._sender and not permissions.may_target(self._tables, request.by, VOID, hold)):
            return
        expires_at = hold.expiry()
        setter = self._tables.transfers.find(request.set_by)
        if setter is not None and row_arithmetic.deadline(setter.timestamp, setter.timeout_s) == expires_at:
            self._tables.expire(hold, time)

    def _record_dropped_dates(self, step: Step) -> None:
        """Remember the value dates that rule 8 has dropped, so that a retry with such a date still gets EXISTS."""
        for item in step.transfers:
            if item.value_date is None:
                continue
            stored = self._tables.transfers.find(item.id)
            if stored is not None and not stored.value_date:
                note_redated(self._tables.settings, stored, day_number(item.value_date))

    def _open_hold_with_timeout(self, id_: str) -> Row | None:
        """Return the newest row of the hold with this id, or None unless it is an open hold that has a timeout."""
        hold = self._tables.transfers.target(id_)
        if hold is None or not hold.flags & PENDING or not hold.timeout_s:
            return None
        return hold if self._tables.holds.is_open(hold.hold_number()) else None

    def _apply_request(self, step: Step, time: int) -> int:
        """Apply the step's request, and return its result number."""
        tables = self._tables
        request = step.request
        result: Result
        match request:
            case CreateAccounts():
                return _create_chain(self._accounts, AccountReader(tables), DecodedAccounts(request.items), time)
            case CreateTransfers():
                return _create_chain(self._transfers, self._reader, DecodedCommand(request), time)
            case CreateTransactions():
                (item,) = request.items
                if self._sender and item.reverses:
                    result, item = self._transactions.check_reversal(item)
                    if result is not CREATED:
                        return result
                self._reader.begin(DecodedCommand(CreateTransactions([item])))
                legs = map(self._reader.at, range(len(item.legs)))
                if any(self._transfers.is_reversal_losing_its_date(leg, time) for leg in legs):
                    # All legs must count on the same day, so they all count today (rule 8).
                    self._transfers.original_day = _NO_DAY
                    item = replace(item, legs=[replace(leg, value_date=None) for leg in item.legs])
                return self._transactions.create_again(item, self._reader, time)
            case Operate():
                return operate(tables, request, step.time, self._transfers.version)
            case UpdateAccount():
                row = tables.accounts.rows.get(request.account_id)
                current = {} if row is None else decode_metadata(tables.accounts.metadata_of(row))
                # The step has the account's complete metadata, so remove every other key by setting it to None.
                metadata = dict.fromkeys(current) | request.metadata
                return update_account(tables, replace(request, metadata=metadata), step.time)
            case AuditEvent() if self._sender and tables.transfers.find(audit_id(step.time)) is not None:
                pass  # Rule 11.
            case AuditEvent(change=ChangeFreeze() as change):
                result = change_freeze(tables, change, step.time)
                if result is OperatorResult.DONE:
                    _record_audit_event_once(tables, request, step.time, self._transfers.version)
                elif result is not OperatorResult.EXISTS:
                    return result
            case ExpireHold():
                self._expire_unless_changed(request, time)
            # These two requests are skipped, and count as a success, if a row with their id exists already.
            case SpendId() if tables.transfers.find(request.id) is None:
                tables.record_failure(request.id, request.result, request.place)
            case AuditEvent() if tables.transfers.find(audit_id(step.time)) is None:
                result = apply_audit_event(tables, request, step.time, self._transfers.version)
                if result != CREATED:
                    return result
                # `apply_audit_event` logs nothing if the change was already in force, so make sure the event is logged.
                _record_audit_event_once(tables, request, step.time, self._transfers.version)
        return CREATED


def _create_chain(creator: ItemCreator, reader: ItemReader, items: Items, time: int) -> int:
    """Apply all the items or none. Return CREATED, or else the first other result. No id is spent (rule 1)."""
    reader.begin(items)
    creator.set_savepoint()
    for position in range(items.count):
        result = creator.create(reader.at(position), time + position)
        if result != CREATED:
            creator.roll_back()
            return result
    return CREATED


def _set_value_date(item: Item, day: int) -> None:
    item.value_date = day
    item.has_value_date = day != _NO_DAY


class _AccountReplayer(AccountOpener):
    """Opens lost accounts again in a replay."""

    def create(self, item: Item, time: int) -> Result:
        can_keep_timestamp = item.timestamp < time and not self._is_too_old(item)
        if not can_keep_timestamp:
            item.timestamp = time  # Rule 4.
        return super().create(item, time)


class _TransferReplayer(TransferCreator):
    """Applies lost transfers again in a replay. After a refusal, the caller must roll back any rows that were added.

    `original_day` is the day on which the transfers were originally booked, or _NO_DAY if they are to count today.
    """

    def __init__(self, tables: LedgerTables, sender: SenderReplay | None) -> None:
        super().__init__(tables)
        self._sender = sender
        self.original_day = _NO_DAY
        self._falls_short = False
        # A replayed refund has an explicit amount even if its sender used TAKE_REST. Marking it as partial would make
        # the sender's retry with TAKE_REST fail to match it.
        self.marks_partial_refunds = False

    def create(self, item: Item, time: int) -> CreateTransferResult:
        self._set_replay_dates(item, time)
        self._falls_short = False
        result = super().create(item, time)
        # For a sender, rule 2 comes before the payee's limit, or it could test a stranger's balance with it.
        if self._falls_short and (self._sender or result is CREATED):
            is_debit = item.flags & BALANCING_DEBIT
            return CreateTransferResult.EXCEEDS_CREDITS if is_debit else CreateTransferResult.EXCEEDS_DEBITS
        if result in (
            CreateTransferResult.EXCEEDS_PENDING_TRANSFER_AMOUNT,
            CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_AMOUNT,
        ):
            # If the hold has ended, a replayed ADJUST could not change its amount, which may explain the mismatch. So
            # the result that says how the hold ended takes precedence.
            hold = self._find_target(item)
            assert hold is not None, "its amount was compared"
            hold_result = self._check_still_pending(hold, time)
            if hold_result is not CREATED:
                result = hold_result
        if result is CreateTransferResult.PENDING_TRANSFER_EXPIRED:
            return self._create_without_hold(item, time)  # Rule 3.
        return result

    def _balancing_amount(self, amount: int, flags: int, debit: int, credit: int) -> int:
        moved_amount = super()._balancing_amount(amount, flags, debit, credit)
        self._falls_short = moved_amount != amount
        return moved_amount

    def _set_replay_dates(self, item: Item, time: int) -> None:
        """Give the transfer the timestamp and the value date that rules 4, 7 and 8 give it."""
        calendar = self._tables.calendar
        if not item.flags & IMPORTED:
            value_day = self.original_day
        elif self._can_keep_timestamp(item, time):
            value_day = _NO_DAY  # It is booked on its original day, so it needs no value date.
        else:
            value_day = calendar.day_of(item.timestamp)
            item.timestamp = time
        today = min(DAY_MAX, calendar.day_of(time))
        if not item.has_value_date and _NO_DAY < value_day < today:
            _set_value_date(item, value_day)
        if self._check_value_date(item, time) is not CREATED:
            _set_value_date(item, _NO_DAY)

    def is_reversal_losing_its_date(self, item: Item, time: int) -> bool:
        """Return whether this is a reversal whose original value date would now be refused. This changes `item`."""
        if self.version < NET_REFUNDS_VERSION or not item.flags & REVERSAL:
            return False
        if not item.has_value_date and _NO_DAY < self.original_day < DAY_MAX:
            _set_value_date(item, self.original_day)
        return self._check_value_date(item, time) is not CREATED

    def _can_keep_timestamp(self, item: Item, time: int) -> bool:
        """Return whether an imported transfer is still later than its accounts and than every row of the ledger."""
        created_at = self._tables.accounts.created_at
        opened_at = max((created_at[account] for account in (item.debit, item.credit) if account >= 0), default=0)
        return opened_at < item.timestamp < time and not super()._is_too_old(item)

    def _is_too_old(self, item: Item) -> bool:
        """Accept every import. A transfer that was too old has been given the current time (rule 4).

        The usual check would still refuse it if a hold has expired at that same time.
        """
        return False

    def _mask_result(self, item: Item, result: CreateTransferResult) -> CreateTransferResult:
        """Return the true result, if the replay reports to the operator and not to the original caller."""
        return super()._mask_result(item, result) if self._sender else result

    def _may_replace(self, item: Item, hold: Row) -> bool:
        """Return whether a limited caller may have this item stored without its expired hold (rule 9)."""
        tables = self._tables
        is_own = permissions.is_in_prefix(tables.accounts.ids[hold.debit], tables.prefix)
        may_debit = is_own and bool(tables.accounts.guards[hold.debit] & LIMITS_DEBITS)
        may_end = permissions.may_target(tables, tables.caller, item.flags, hold)
        return may_end and (may_debit or not item.flags & POST)

    def _fill_in_from_hold(self, item: Item, hold: Row) -> None:
        """Complete a capture that its sender has stored as it was sent, and not as the ledger recorded it."""
        ids = self._tables.accounts.ids
        item.debit, item.credit = hold.debit, hold.credit
        item.debit_account, item.credit_account = ids[hold.debit], ids[hold.credit]
        item.reference, item.code = item.reference or hold.reference, item.code or hold.code
        item.metadata = item.metadata or hold.metadata

    def _create_without_hold(self, item: Item, time: int) -> CreateTransferResult:
        """Store a post, void or ADJUST whose hold has expired as a plain transfer (rule 3)."""
        hold = self._find_target(item)
        assert hold is not None, "it has expired"
        is_post = item.flags & POST
        if self._sender and self._tables.prefix and not self._may_replace(item, hold):
            return CreateTransferResult.PENDING_TRANSFER_EXPIRED
        if is_post and self._sender:
            # The hold does not show how much was left to capture, because a lost request may have changed that.
            if not item.has_amount:
                return CreateTransferResult.PENDING_TRANSFER_EXPIRED
            self._fill_in_from_hold(item, hold)
        if is_post and self.version >= SENDER_REPLAYS_VERSION:
            item.metadata = encode_metadata(decode_metadata(item.metadata) | marks_of(item.target_id, item.flags))
        item.flags &= ~(POST | VOID | KEEP_REST | ADJUST)
        item.target_id, item.timeout_s = "", 0
        if is_post:
            self.stands_for_post = self._sender is None or self._sender.may_force
            result = super().create(item, time)
            self.stands_for_post = False
            return result
        # Store the void or ADJUST as a transfer of 0. Skip the checks, which would refuse a frozen or closed account.
        row = self._draft(item, time, amount=0)
        row.debit, row.credit, row.timestamp = hold.debit, hold.credit, time
        self._tables.enter(row, None)
        return CREATED


class _TransactionReplayer(TransactionCreator):
    def check_reversal(self, reversal: Transaction) -> tuple[CreateTransferResult, Transaction]:
        """Check rule 10, and return the reversal to apply. It may void a hold that has expired since.

        If it lists no legs, it gets those and the metadata which an ordinary reversal would get.
        """
        if self._tables.transfers.find(reversal.id) is not None:
            return CreateTransferResult.EXISTS, reversal
        rows = {row.id: row for row in self._rows_of(reversal.reverses)}
        result, legs = self._check_undo([*rows.values()])
        may_void_expired_holds = reversal.legs and result is CreateTransferResult.REVERSED_TRANSFER_NOT_POSTED
        if result is not CREATED and not may_void_expired_holds:
            return result, reversal
        if not reversal.legs:
            note = self._tables.transfers.find(reversal.reverses)
            assert note is not None, "it has rows"
            metadata = reversal.metadata or decode_metadata(note.metadata) or None
            return CREATED, replace(reversal, legs=legs, metadata=metadata)
        targets = [rows[leg.target_id] for leg in legs]
        # A transfer of 0 may have been a void or an ADJUST (rule 3), for which the reversal has no leg.
        needed = {row.id for row in targets if row.amount or row.flags & PENDING}

        def undoes_its_target(leg: Transfer) -> bool:
            row = rows.get(leg.target_id)
            if row is None or row.flags & PENDING:
                return row is not None and bool(leg.flags & VOID)
            return bool(leg.flags & REVERSAL) and leg.amount == row.amount

        is_whole = needed <= {leg.target_id for leg in reversal.legs} and all(map(undoes_its_target, reversal.legs))
        return (CREATED if is_whole else CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS), reversal

    def create_again(self, transaction: Transaction, legs: TransferReader, time: int) -> int:
        """Apply a lost transaction again, and return its result number.

        Unlike an ordinary reversal, a replayed one lists its legs. So those legs are applied, and `reverses` is only
        stored in the transaction's note.
        """
        tables = self._tables
        if tables.transfers.find(transaction.id) is not None:
            return CreateTransferResult.EXISTS
        if transaction.id in tables.failed_ids:
            return CreateTransferResult.ID_ALREADY_FAILED
        command = DecodedCommand(CreateTransactions([replace(transaction, reverses="")]))
        item = TransactionItem()
        command.load_transaction(0, item)
        legs.begin(command)
        first_row = len(tables.transfers)
        failure = self._apply_atomically(item, legs, time)
        if failure is not None:
            return failure.result
        item.reverses = transaction.reverses
        self._add_note(item, first_row, item.metadata)
        return CREATED
