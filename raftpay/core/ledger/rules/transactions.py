"""The rules for transactions, which make several transfers, their *legs*, atomically under one id.

The legs are applied like a linked chain, by the rules of transfers.py but with one timestamp. They are followed by a
*note*, a row that moves no money and has the transaction's id (notes.py). Transactions exist since command
version 4.

1. After a refusal, the transaction's id can never be used again, unless that id was invalid or already taken. The ids
   of the legs stay free.
2. A leg must always be new. If its id exists, the transaction is refused, even if the two transfers are identical.
3. A retry is compared with the stored rows. Its receipt is rebuilt from them later (server/writes/write_replies.py).
4. A leg that adjusts or partly captures a hold is followed by a row that reserves the rest (continuations.py). That row
   is the hold's continuation. It is not a leg, and is not in the receipt.

For example, the transaction `t` with two unnamed legs adds three rows: the transfers `t/0` and `t/1`, and the note `t`.
`item` is the transaction as it was sent, and `legs` reads its legs. A row is *hidden* from a caller whose token covers
neither of its accounts.
"""

from typing import Final, NamedTuple

from raftpay.core.ledger.apply.readers import TransferReader
from raftpay.core.ledger.items import DecodedCommand, Item, TransactionItem
from raftpay.core.ledger.notes import NoteDetails, encode_note_details, note_details
from raftpay.core.ledger.receipt_encoder import ReceiptEncoder, encode_receipt
from raftpay.core.ledger.row import LedgerRow, captured_before
from raftpay.core.ledger.row_cells import Row
from raftpay.core.ledger.rules import permissions
from raftpay.core.ledger.rules.transfers import TransferCreator
from raftpay.core.ledger.tables.holds import EXPIRED, VOIDED
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.model import continuations, fields
from raftpay.model.fields import decode_metadata, encode_metadata, is_valid_metadata
from raftpay.model.flags import IMPORTED, LINKED, NOTE, PENDING, VOID
from raftpay.model.results import CREATED, CreateTransferResult, Receipt, Refusal
from raftpay.model.types import (
    CONDITIONS_MAX,
    LEGS_MAX,
    SETTINGS_VERSION,
    Condition,
    CreateTransactions,
    Transaction,
    Transfer,
)
from raftpay.support.native import cells

_NOT_FOR_LEGS: Final = LINKED | IMPORTED


class _Failure(NamedTuple):
    result: CreateTransferResult
    # The number of the leg or condition that has failed, counted from 1. It is 0 if none in particular has.
    place: int = 0


class TransactionCreator:
    """Validates and applies transactions, using a TransferCreator for each leg."""

    def __init__(self, tables: LedgerTables, leg_creator: TransferCreator) -> None:
        self._tables = tables
        self._transfers = tables.transfers
        self._leg_creator = leg_creator
        self._receipts = ReceiptEncoder(tables)
        # These are used again and again.
        self._undoing_reader = TransferReader(tables)
        self._note = Row()
        self._leg = Row()

    def create(self, item: TransactionItem, legs: TransferReader, time: int) -> tuple[int, bytes]:
        """Apply or refuse the transaction. Return the result and the encoded Receipt.

        The receipt is empty for a retry, whether the first attempt was applied or refused (rule 3).
        """
        tables = self._tables
        transfers = self._transfers
        if not fields.is_id(item.id):
            return _refused(CreateTransferResult.ID_INVALID)
        stored = transfers.read_by_id(item.id, self._note)
        if stored is not None:
            result = self._compare(item, legs, stored)
            if result is CreateTransferResult.EXISTS:
                return int(result), b""
            return _refused(result)
        if tables.failed_ids and item.id in tables.failed_ids:
            return int(CreateTransferResult.ID_ALREADY_FAILED), b""
        first_row = transfers.end_row()
        failure = self._apply_atomically(item, legs, time)
        if failure is not None:
            tables.record_failure(item.id, failure.result, failure.place)
            refusal = Refusal(result=int(failure.result), place=failure.place)
            return refusal.result, encode_receipt(refusal.receipt())
        receipt = self._receipts.encode(first_row)
        metadata = item.metadata
        target = transfers.find(item.reverses) if item.reverses else None
        if target is not None and not metadata and self._leg_creator.version >= SETTINGS_VERSION:
            metadata = target.metadata  # A reversal inherits metadata, as each of its legs does.
        self._add_note(item, first_row, metadata)
        return int(CREATED), receipt

    def _apply_atomically(self, item: TransactionItem, legs: TransferReader, time: int) -> _Failure | None:
        """Apply all legs and return None, or undo those that were applied and return the failure."""
        self._leg_creator.set_savepoint()
        # Each row that is added meanwhile stores this id.
        self._tables.transaction_id = item.id
        failure = self._apply(item, legs, time)
        self._tables.transaction_id = ""
        if failure is not None:
            self._leg_creator.roll_back()
        return failure

    def _apply(self, item: TransactionItem, legs: TransferReader, time: int) -> _Failure | None:
        """Apply the legs and then check the conditions, up to the first failure."""
        failure = _check_form(item, legs)
        if failure is not None:
            return failure
        failure = self._undo(item, time) if item.reverses else self._apply_legs(item, legs, item.first, item.end, time)
        if failure is not None:
            return failure
        for place, condition in enumerate(item.conditions, 1):
            result = self._check_condition(condition)
            if result is not CREATED:
                return _Failure(result, place)
        return None

    def _apply_legs(
        self, item: TransactionItem, legs: TransferReader, first: int, end: int, time: int
    ) -> _Failure | None:
        """Apply the legs [first, end) as they are stored: linked together, and with the transaction's metadata."""
        for position in range(first, end):
            leg = legs.at(position)
            if leg.id == item.id or self._is_taken(leg):
                return _Failure(CreateTransferResult.LEG_ID_TAKEN, position - first + 1)
            if position + 1 < end:
                leg.flags |= LINKED
            _merge_metadata(leg, item.metadata)
            result = self._leg_creator.create(leg, time)
            if result is not CREATED:
                return _Failure(result, position - first + 1)
        return None

    def _is_taken(self, leg: Item) -> bool:
        failed_ids = self._tables.failed_ids
        if failed_ids and leg.id in failed_ids:
            return True
        return self._transfers.read_existing(leg, self._leg) is not None

    def _check_condition(self, condition: Condition) -> CreateTransferResult:
        accounts = self._tables.accounts
        account = accounts.number_of(condition.account_id)
        if account == cells.NOT_FOUND:
            return CreateTransferResult.CONDITION_ACCOUNT_NOT_FOUND
        lowest_balance = highest_balance = accounts.balance_of(account)
        if condition.with_holds:
            lowest_balance -= accounts.debits_pending_of(account)
            highest_balance += accounts.credits_pending_of(account)
        is_too_low = condition.balance_min is not None and lowest_balance < condition.balance_min
        is_too_high = condition.balance_max is not None and highest_balance > condition.balance_max
        return CreateTransferResult.CONDITION_NOT_MET if is_too_low or is_too_high else CREATED

    def _add_note(self, item: TransactionItem, first_row: int, metadata: str) -> None:
        details = ""
        if item.conditions or item.reverses:
            details = encode_note_details(NoteDetails(conditions=tuple(item.conditions), reverses=item.reverses))
        self._tables.add_transaction_note(item.id, first_row, details, metadata)

    # Reversing a transaction.

    def _undo(self, item: TransactionItem, time: int) -> _Failure | None:
        """Apply the legs that undo the transaction which `item` reverses, up to the first failure."""
        result, transfers = self._check_undo(self._rows_of(item.reverses))
        if result is not CREATED:
            return _Failure(result)
        self._undoing_reader.begin(DecodedCommand(CreateTransactions([Transaction(item.id, transfers)])))
        return self._apply_legs(item, self._undoing_reader, 0, len(transfers), time)

    def _check_undo(self, rows: list[LedgerRow]) -> tuple[CreateTransferResult, list[Transfer]]:
        """Return whether the transaction with these rows can be reversed, and the legs that would undo it."""
        if not rows:
            return CreateTransferResult.REVERSED_TRANSACTION_NOT_FOUND, []
        if self._is_partly_captured(rows):
            return CreateTransferResult.PENDING_TRANSFER_ALREADY_POSTED, []
        legs = self._undoing_legs(rows)
        return (CREATED if legs else CreateTransferResult.REVERSED_TRANSFER_NOT_POSTED), legs

    def _undoing_legs(self, rows: list[LedgerRow]) -> list[Transfer]:
        """Return the transfers that undo the legs among a transaction's rows, last leg first.

        Three kinds of leg are skipped: voids, holds that were voided or have expired, and holds that these legs posted.
        """
        target_ids = {row.target_id for row in rows}
        ended_hold_ids = set()
        for id_, newest_row in self._holds_of(rows):
            is_ended_by_leg = newest_row.id in target_ids
            if is_ended_by_leg or self._tables.holds.status(newest_row.hold_number()) in (VOIDED, EXPIRED):
                ended_hold_ids.add(id_)
        transfers = []
        for row in reversed(rows):
            if row.flags & VOID or continuations.is_continuation(row.flags) or row.id in ended_hold_ids:
                continue
            if row.flags & PENDING:
                transfers.append(Transfer.void(id="", hold_id=row.id))
            else:
                transfers.append(Transfer.refund(id="", transfer_id=row.id))
        return transfers

    def _is_partly_captured(self, rows: list[LedgerRow]) -> bool:
        """Return whether a later request has captured part of a hold that the transaction with these rows placed.

        Such a transaction cannot be reversed, because voiding the rest of the hold would not undo the capture.
        A hidden hold does not count here. As in transfers.py, it does not exist for this caller, so a leg that would
        void it is refused.
        """
        # A continuation overwrites its hold's earlier row here, leaving each hold as it was at the transaction's end.
        hold_at_end = {continuations.hold_id(row.id): row for row in rows if row.flags & PENDING}
        for id_, newest_row in self._holds_of(rows):
            is_captured_since = newest_row.captured_before() > captured_before(hold_at_end[id_])
            if is_captured_since and permissions.is_visible(self._tables, newest_row.debit, newest_row.credit):
                return True
        return False

    def _holds_of(self, rows: list[LedgerRow]) -> list[tuple[str, Row]]:
        """Return the id and the newest row of each hold that the transaction with these rows placed."""
        holds = []
        for row in rows:
            if row.flags & PENDING and not continuations.is_continuation(row.flags):
                newest_row = self._transfers.target(row.id)
                if newest_row is None:
                    newest_row = Row()
                    newest_row.load(row)
                holds.append((row.id, newest_row))
        return holds

    def _rows_of(self, transaction_id: str) -> list[LedgerRow]:
        """Return the legs and continuations of a transaction to reverse, or [] if it is unknown or hidden."""
        transfers = self._transfers
        note = transfers.find(transaction_id)
        # Transfers and transactions share their ids, so the row may be a transfer's.
        if note is None or note.flags != NOTE:
            return []
        rows = transfers.legs_of(note)
        for row in rows:
            if permissions.is_visible(self._tables, row.debit, row.credit):
                return rows
        return []

    # Comparing a retry with the stored transaction.

    def _compare(self, item: TransactionItem, legs: TransferReader, note: Row) -> CreateTransferResult:
        """Return EXISTS if the transaction matches the stored row with its id, or else the first difference."""
        if note.flags != NOTE:
            return CreateTransferResult.ID_BELONGS_TO_A_TRANSFER
        stored = note_details(note)
        if item.reverses != stored.reverses or not _has_either_legs_or_reverses(item):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        if stored.reverses and not self._rows_of(stored.reverses):
            # The reversed transaction is hidden from this caller, so do not confirm that the request matches.
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        legs_result = CreateTransferResult.EXISTS if item.reverses else self._compare_legs(item, legs, note)
        if legs_result is CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS:
            return legs_result
        if tuple(item.conditions) != stored.conditions:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CONDITIONS
        if item.metadata and item.metadata != note.metadata:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_METADATA
        return legs_result

    def _compare_legs(self, item: TransactionItem, legs: TransferReader, note: Row) -> CreateTransferResult:
        """Return EXISTS, EXISTS_WITH_DIFFERENT_LEGS, or EXISTS_WITH_DIFFERENT_METADATA if nothing else differs."""
        # The note directly follows the last leg.
        next_row = note.first_leg_row()
        stored_row_count = note.row - next_row
        if item.end - item.first > stored_row_count:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        result = CreateTransferResult.EXISTS
        for position in range(item.first, item.end):
            leg = legs.at(position)
            stored = self._transfers.read_existing(leg, self._leg)
            is_valid = not leg.flags & _NOT_FOR_LEGS and not leg.timestamp
            if not is_valid or stored is None or stored.row != next_row:
                return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
            if position + 1 < item.end:
                leg.flags |= LINKED
            if leg.metadata:  # Metadata that was not sent is not compared.
                _merge_metadata(leg, note.metadata)
            leg_result = self._leg_creator.compare(leg, stored)
            if leg_result is CreateTransferResult.EXISTS_WITH_DIFFERENT_METADATA:
                result = leg_result
            elif leg_result is not CreateTransferResult.EXISTS:
                return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
            next_row += 1
            if continuations.has_continuation(stored.flags, stored.amount, stored.target_amount):
                next_row += 1  # Rule 4.
        if next_row != note.row:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        return result


def _refused(result: CreateTransferResult) -> tuple[int, bytes]:
    """Return the result number and the encoded receipt for a transaction whose id is invalid or taken."""
    return int(result), encode_receipt(Receipt(reason=int(result)))


def _check_form(item: TransactionItem, legs: TransferReader) -> _Failure | None:
    """Check the metadata, the conditions, and the legs' count, flags and dates. Other leg fields are checked later."""
    if not item.is_metadata_valid:
        return _Failure(CreateTransferResult.METADATA_INVALID)
    if not _has_either_legs_or_reverses(item) or item.end - item.first > LEGS_MAX:
        return _Failure(CreateTransferResult.LEGS_INVALID)
    legs.keep_together(item.first, item.end)
    for position in range(item.first, item.end):
        leg, first_leg = legs.at(position), legs.at(item.first)
        if leg.flags & _NOT_FOR_LEGS:
            return _Failure(CreateTransferResult.LEGS_INVALID, position - item.first + 1)
        if leg.timestamp:
            return _Failure(CreateTransferResult.TIMESTAMP_MUST_BE_ZERO, position - item.first + 1)
        if leg.has_value_date != first_leg.has_value_date or leg.value_date != first_leg.value_date:
            return _Failure(CreateTransferResult.LEGS_INVALID, position - item.first + 1)
    for place, condition in enumerate(item.conditions, 1):
        if place > CONDITIONS_MAX or not fields.is_id(condition.account_id) or not _has_valid_bounds(condition):
            return _Failure(CreateTransferResult.CONDITION_INVALID, place)
    return None


def _has_either_legs_or_reverses(item: TransactionItem) -> bool:
    return (item.end > item.first) != bool(item.reverses)


def _has_valid_bounds(condition: Condition) -> bool:
    if condition.balance_min is not None and condition.balance_max is not None:
        return condition.balance_min <= condition.balance_max
    return condition.balance_min is not None or condition.balance_max is not None


def _merge_metadata(leg: Item, shared: str) -> None:
    """Give the leg the pairs of its transaction's metadata too, unless it has the same key itself."""
    if not leg.metadata:
        leg.metadata = shared
    elif shared:
        pairs = decode_metadata(shared) | decode_metadata(leg.metadata)
        leg.metadata, leg.is_metadata_valid = encode_metadata(pairs), is_valid_metadata(pairs)
