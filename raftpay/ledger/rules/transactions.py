"""The rules for transactions, which make several transfers, their *legs*, atomically under one id.

The legs are applied like a linked chain, by the rules of transfers.py but with one timestamp. They are followed by a
*note*, a row that moves no money and has the transaction's id (system_rows.py). Transactions exist since command
version 4. native/rules/batches.pxi repeats the common case in compiled code.

1. After a refusal, the transaction's id can never be used again, unless that id was invalid or already taken. The ids
   of the legs stay free.
2. A leg must always be new. If its id exists, the transaction is refused, even if the two transfers are identical.
3. A retry is compared with the stored rows. Its receipt is rebuilt from them later (server/writes/write_replies.py).
4. A leg that adjusts or partly captures a hold is followed by a row that reserves the rest (system_rows.py). That row
   is the hold's *successor*. It is not a leg, and is not in the receipt.

For example, the transaction `t` with two unnamed legs adds three rows: the transfers `t/0` and `t/1`, and the note `t`.
`event` is the transaction as it was sent. A row is *hidden* from a caller whose token covers neither of its accounts.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raftpay.ledger.fields import decode_metadata, encode_metadata, is_id, is_valid_metadata
from raftpay.ledger.flags import IMPORTED, LINKED, NOTE, PENDING, VOID
from raftpay.ledger.results import CREATED, AccountBalances, CreateTransferResult, MovedLeg, Receipt, Refusal
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.rules.permissions import is_visible
from raftpay.ledger.rules.transfers import TransferCreator
from raftpay.ledger.system_rows import (
    NoteDetails,
    NoteKind,
    captured_before,
    has_successor,
    hold_id,
    is_successor,
    note_details,
)
from raftpay.ledger.tables.holds import EXPIRED, VOIDED
from raftpay.ledger.tables.ledger_tables import LedgerTables
from raftpay.ledger.types import CONDITIONS_MAX, LEGS_MAX, SETTINGS_VERSION, Condition, Transaction, Transfer

_NOT_FOR_LEGS: Final = LINKED | IMPORTED
_encode: Final = msgspec.msgpack.Encoder().encode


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

    def create(self, event: Transaction, time: int) -> tuple[int, bytes]:
        """Apply or refuse the transaction. Return the result and the encoded Receipt.

        The receipt is empty for a retry, whether the first attempt was applied or refused (rule 3).
        """
        tables = self._tables
        transfers = self._transfers
        if not is_id(event.id):
            return _refused(CreateTransferResult.ID_INVALID)
        stored = transfers.find(event.id)
        if stored is not None:
            result = self._compare(event, stored)
            if result is CreateTransferResult.EXISTS:
                return int(result), b""
            return _refused(result)
        if event.id in tables.failed_ids:
            return int(CreateTransferResult.ID_ALREADY_FAILED), b""
        first_row = len(transfers)
        failure = self._apply_atomically(event, time)
        if failure is not None:
            tables.record_failure(event.id, failure.result, failure.place)
            refusal = Refusal(result=int(failure.result), place=failure.place)
            return refusal.result, _encode(refusal.receipt())
        new_rows = [transfers.ledger_row(row) for row in range(first_row, len(transfers))]
        legs = [row for row in new_rows if not is_successor(row.flags)]  # Rule 4.
        metadata = encode_metadata(event.metadata)
        target = transfers.find(event.reverses) if event.reverses else None
        if target is not None and not metadata and self._leg_creator.version >= SETTINGS_VERSION:
            metadata = target.metadata  # A reversal inherits metadata, as each of its legs does.
        self._add_note(event, legs[0], metadata)
        return int(CREATED), _encode(self._receipt(legs))

    def _apply_atomically(self, event: Transaction, time: int) -> _Failure | None:
        """Apply all legs and return None, or undo those that were applied and return the failure."""
        savepoint = self._leg_creator.savepoint()
        # Each row that is added meanwhile stores this id.
        self._tables.transaction_id = event.id
        failure = self._apply(event, time)
        self._tables.transaction_id = ""
        if failure is not None:
            self._leg_creator.roll_back_to(savepoint)
        return failure

    def _apply(self, event: Transaction, time: int) -> _Failure | None:
        """Apply the legs and then check the conditions, up to the first failure."""
        failure = _check_form(event)
        if failure is not None:
            return failure
        legs = event.legs
        if event.reverses:
            original_rows = self._rows_of(event.reverses)
            if not original_rows:
                return _Failure(CreateTransferResult.REVERSED_TRANSACTION_NOT_FOUND)
            if self._is_partly_captured(original_rows):
                return _Failure(CreateTransferResult.PENDING_TRANSFER_ALREADY_POSTED)
            legs = self._undoing_legs(original_rows)
            if not legs:
                return _Failure(CreateTransferResult.REVERSED_TRANSFER_NOT_POSTED)
        for place, leg in enumerate(complete_legs(event.id, legs, event.metadata), start=1):
            if leg.id == event.id or leg.id in self._tables.failed_ids or self._transfers.find(leg.id) is not None:
                return _Failure(CreateTransferResult.LEG_ID_TAKEN, place)
            result = self._leg_creator.create(leg, time)
            if result is not CREATED:
                return _Failure(result, place)
        for place, condition in enumerate(event.conditions, start=1):
            result = self._check_condition(condition)
            if result is not CREATED:
                return _Failure(result, place)
        return None

    def _check_condition(self, condition: Condition) -> CreateTransferResult:
        accounts = self._tables.accounts
        account = accounts.rows.get(condition.account_id)
        if account is None:
            return CreateTransferResult.CONDITION_ACCOUNT_NOT_FOUND
        lowest_balance = highest_balance = accounts.credits_posted[account] - accounts.debits_posted[account]
        if condition.with_holds:
            lowest_balance -= accounts.debits_pending[account]
            highest_balance += accounts.credits_pending[account]
        is_too_low = condition.balance_min is not None and lowest_balance < condition.balance_min
        is_too_high = condition.balance_max is not None and highest_balance > condition.balance_max
        return CreateTransferResult.CONDITION_NOT_MET if is_too_low or is_too_high else CREATED

    def _add_note(self, event: Transaction, first_leg: LedgerRow, metadata: str) -> None:
        # Every row names an account, so the note gets the first leg's debit account. Its balances do not change.
        details = NoteDetails(conditions=tuple(event.conditions), reverses=event.reverses)
        self._tables.add_note(
            NoteKind.TRANSACTION,
            first_leg.debit,
            details,
            metadata,
            transaction_id=event.id,
            first_leg_row=first_leg.row,
        )

    def _receipt(self, legs: Sequence[LedgerRow]) -> Receipt:
        accounts = self._tables.accounts
        ids = accounts.ids
        moved = [
            MovedLeg(id=leg.id, debit_account=ids[leg.debit], credit_account=ids[leg.credit], amount=leg.amount)
            for leg in legs
        ]
        # The dict keeps each account once, in the order of the legs.
        touched_accounts = dict.fromkeys(account for leg in legs for account in (leg.debit, leg.credit))
        balances = [
            AccountBalances(
                account_id=ids[account],
                debits_pending=accounts.debits_pending[account],
                debits_posted=accounts.debits_posted[account],
                credits_pending=accounts.credits_pending[account],
                credits_posted=accounts.credits_posted[account],
            )
            for account in touched_accounts
        ]
        return Receipt(timestamp=legs[0].timestamp, legs=tuple(moved), balances=tuple(balances))

    # Reversing a transaction.

    def _undoing_legs(self, rows: Sequence[LedgerRow]) -> list[Transfer]:
        """Return the transfers that undo the legs among a transaction's rows, last leg first.

        Three kinds of leg are skipped: voids, holds that were voided or have expired, and holds that these legs posted.
        """
        target_ids = {row.target_id for row in rows}
        ended_hold_ids = set()
        for id_, newest_row in self._holds_of(rows):
            hold_number = newest_row.link
            is_ended_by_leg = newest_row.id in target_ids
            if is_ended_by_leg or self._tables.pendings.status(hold_number) in (VOIDED, EXPIRED):
                ended_hold_ids.add(id_)
        transfers = []
        for row in reversed(rows):
            if row.flags & VOID or is_successor(row.flags) or row.id in ended_hold_ids:
                continue
            if row.flags & PENDING:
                transfers.append(Transfer.void(id="", hold_id=row.id))
            else:
                transfers.append(Transfer.refund(id="", transfer_id=row.id))
        return transfers

    def _is_partly_captured(self, rows: Sequence[LedgerRow]) -> bool:
        """Return whether a later request has captured part of a hold that the transaction with these rows placed.

        Such a transaction cannot be reversed, because voiding the rest of the hold would not undo the capture.
        A hidden hold does not count here. As in transfers.py, it does not exist for this caller, so a leg that would
        void it is refused.
        """
        # A successor overwrites its hold's earlier row here, which leaves each hold as it was at the transaction's end.
        hold_at_end = {hold_id(row.id): row for row in rows if row.flags & PENDING}
        return any(
            captured_before(newest_row) > captured_before(hold_at_end[id_]) and is_visible(self._tables, newest_row)
            for id_, newest_row in self._holds_of(rows)
        )

    def _holds_of(self, rows: Sequence[LedgerRow]) -> list[tuple[str, LedgerRow]]:
        """Return the id and the newest row of each hold that the transaction with these rows placed."""
        holds = (row for row in rows if row.flags & PENDING and not is_successor(row.flags))
        return [(hold.id, self._transfers.target(hold.id) or hold) for hold in holds]

    def _rows_of(self, transaction_id: str) -> list[LedgerRow]:
        """Return the legs and successors of a transaction to reverse, or [] if it is unknown or hidden."""
        transfers = self._transfers
        note = transfers.find(transaction_id)
        # Transfers and transactions share their ids, so the row may be a transfer's.
        if note is None or note.flags != NOTE:
            return []
        rows = transfers.legs_of(note)
        return rows if any(is_visible(self._tables, row) for row in rows) else []

    # Comparing a retry with the stored transaction.

    def _compare(self, event: Transaction, note: LedgerRow) -> CreateTransferResult:
        """Return EXISTS if the transaction matches the stored row with its id, or else the first difference."""
        if note.flags != NOTE:
            return CreateTransferResult.ID_BELONGS_TO_A_TRANSFER
        stored = note_details(note)
        if event.reverses != stored.reverses or not _has_either_legs_or_reverses(event):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        if stored.reverses and not self._rows_of(stored.reverses):
            # The reversed transaction is hidden from this caller, so do not confirm that the request matches.
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        stored_metadata = decode_metadata(note.metadata)
        legs_result = self._compare_legs(event, note, stored_metadata) if event.legs else CreateTransferResult.EXISTS
        if legs_result is CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS:
            return legs_result
        if tuple(event.conditions) != stored.conditions:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CONDITIONS
        if event.metadata and event.metadata != stored_metadata:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_METADATA
        return legs_result

    def _compare_legs(self, event: Transaction, note: LedgerRow, metadata: dict[str, str]) -> CreateTransferResult:
        """Return EXISTS, EXISTS_WITH_DIFFERENT_LEGS, or EXISTS_WITH_DIFFERENT_METADATA if nothing else differs."""
        # The note links to the row of the first leg, and directly follows the last.
        next_row = note.link
        stored_row_count = note.row - next_row
        if len(event.legs) > stored_row_count:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        result = CreateTransferResult.EXISTS
        for sent, leg in zip(event.legs, complete_legs(event.id, event.legs, metadata), strict=True):
            stored = self._transfers.find(leg.id)
            is_valid = not sent.flags & _NOT_FOR_LEGS and not sent.timestamp
            if not is_valid or stored is None or stored.row != next_row:
                return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
            if not sent.metadata:
                leg = replace(leg, metadata=None)  # Metadata that was not sent is not compared.
            leg_result = self._leg_creator.compare(leg, stored)
            if leg_result is CreateTransferResult.EXISTS_WITH_DIFFERENT_METADATA:
                result = leg_result
            elif leg_result is not CreateTransferResult.EXISTS:
                return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
            next_row += 1
            if has_successor(stored.flags, stored.amount, stored.target_amount):
                next_row += 1  # Rule 4.
        if next_row != note.row:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_LEGS
        return result


def _refused(result: CreateTransferResult) -> tuple[int, bytes]:
    """Return the result number and the encoded receipt for a transaction whose id is invalid or taken."""
    return int(result), _encode(Receipt(reason=int(result)))


def _check_form(event: Transaction) -> _Failure | None:
    """Check the metadata, the conditions, and the legs' count, flags and dates. Other leg fields are checked later."""
    if not is_valid_metadata(event.metadata):
        return _Failure(CreateTransferResult.METADATA_INVALID)
    if not _has_either_legs_or_reverses(event) or len(event.legs) > LEGS_MAX:
        return _Failure(CreateTransferResult.LEGS_INVALID)
    for place, leg in enumerate(event.legs, start=1):
        if leg.flags & _NOT_FOR_LEGS:
            return _Failure(CreateTransferResult.LEGS_INVALID, place)
        if leg.timestamp:
            return _Failure(CreateTransferResult.TIMESTAMP_MUST_BE_ZERO, place)
        if leg.value_date != event.legs[0].value_date:
            return _Failure(CreateTransferResult.LEGS_INVALID, place)
    for place, condition in enumerate(event.conditions, start=1):
        if place > CONDITIONS_MAX or not is_id(condition.account_id) or not _has_valid_bounds(condition):
            return _Failure(CreateTransferResult.CONDITION_INVALID, place)
    return None


def _has_either_legs_or_reverses(event: Transaction) -> bool:
    return bool(event.legs) != bool(event.reverses)


def _has_valid_bounds(condition: Condition) -> bool:
    if condition.balance_min is not None and condition.balance_max is not None:
        return condition.balance_min <= condition.balance_max
    return condition.balance_min is not None or condition.balance_max is not None


def complete_legs(transaction_id: str, legs: Sequence[Transfer], metadata: dict[str, str] | None) -> Iterator[Transfer]:
    """Yield the legs as they are stored: with default ids, linked together, and with the transaction's metadata."""
    for index, leg in enumerate(legs):
        is_last = index == len(legs) - 1
        yield replace(
            leg,
            id=leg.id or leg_id(transaction_id, index),
            flags=leg.flags if is_last else leg.flags | LINKED,
            metadata=(metadata or {}) | (leg.metadata or {}),
        )


def leg_id(transaction_id: str, index: int) -> str:
    return f"{transaction_id}/{index}"


def ids_named_by(transaction: Transaction) -> Iterator[str]:
    """Yield the ids that applying the transaction may look up, apart from those in its legs. Some may be empty strings.

    For a reversal, the default ids of all LEGS_MAX possible legs are included, because its legs are not known yet.
    """
    yield transaction.id
    yield transaction.reverses
    for index, leg in enumerate(transaction.legs):
        if not leg.id:
            yield leg_id(transaction.id, index)
    if transaction.reverses:
        yield from (leg_id(transaction.id, index) for index in range(LEGS_MAX))
