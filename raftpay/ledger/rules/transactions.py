"""The rules for transactions, which make several transfers atomically under one id. They exist since command version 4.
ledger.py calls this module.

The legs are applied like a linked chain, by the rules of transfers.py but with one timestamp. A note row with the
transaction's id follows them (system_rows.py). native/rules/batches.pxi repeats the common case in compiled code.

1. After a refusal, the transaction's id can never be used again, unless that id was invalid or already taken. The ids
   of the legs stay free.
2. A leg must always be new. If its id exists, the transaction is refused, even if the two transfers are identical.
3. A retry is compared with the stored rows. Its receipt is rebuilt from them later (server/writes/write_replies.py).
4. A leg that adjusts or partly captures a hold is followed by a row that reserves the rest (system_rows.py). That row
   is not a leg, and is not in the receipt.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftpay.ledger.fields import decode_metadata, encode_metadata, is_id, is_valid_metadata
from raftpay.ledger.flags import IMPORTED, LINKED, NOTE, PENDING, REVERSAL, VOID
from raftpay.ledger.results import AccountBalances, CreateTransferResult, MovedLeg, Receipt, Refusal
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.rules.permissions import is_visible
from raftpay.ledger.rules.transfers import CREATED, TransferCreator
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

_R: Final = CreateTransferResult
# A result, and the number of the leg or condition that caused it. The number counts from 1, and is 0 if none did.
_Verdict = tuple[CreateTransferResult, int]
_PASSED: Final[_Verdict] = CREATED, 0
_encode: Final = msgspec.msgpack.Encoder().encode


def leg_id(transaction_id: str, index: int) -> str:
    return f"{transaction_id}/{index}"


def ids_named_by(transaction: Transaction) -> Iterator[str]:
    """Yield the ids that applying the transaction may look up, apart from those in its legs. Some may be empty strings.

    For a reversal, the default ids of all LEGS_MAX possible legs are included, because its legs are not known yet.
    """
    yield from (transaction.id, transaction.reverses)
    for index, leg in enumerate(transaction.legs):
        if not leg.id:
            yield leg_id(transaction.id, index)
    if transaction.reverses:
        yield from (leg_id(transaction.id, index) for index in range(LEGS_MAX))


class TransactionCreator:
    """Validates and applies transactions, using a TransferCreator for each leg."""

    def __init__(self, tables: LedgerTables, legs: TransferCreator) -> None:
        self._tables = tables
        self._transfers = tables.transfers
        self._legs = legs

    def create(self, event: Transaction, time: int) -> tuple[int, bytes]:
        """Apply or refuse the transaction. Return the result and the encoded Receipt, which is empty for a retry."""
        tables = self._tables
        transfers = self._transfers
        if not is_id(event.id):
            return _refused(_R.ID_INVALID)
        if (found := transfers.find(event.id)) is not None:
            result = self._compare(event, found)
            return (int(result), b"") if result.is_ok else _refused(result)
        if event.id in tables.failed_ids:
            return int(_R.ID_ALREADY_FAILED), b""
        first = len(transfers)
        mark = self._legs.mark()
        tables.transaction_id = event.id
        result, place = self._try(event, time)
        tables.transaction_id = ""
        if result:
            self._legs.roll_back_to(mark)
            tables.record_failure(event.id, result, place)
            return int(result), _encode(Refusal(int(result), place).receipt())
        legs = [transfers.ledger_row(row) for row in range(first, len(transfers))]
        found_details = NoteDetails(conditions=tuple(event.conditions), reverses=event.reverses)
        metadata = encode_metadata(event.metadata)
        target = transfers.find(event.reverses) if event.reverses else None
        if target is not None and not metadata and self._legs.version >= SETTINGS_VERSION:
            metadata = target.metadata  # A reversal inherits metadata, as each of its legs does.
        tables.note(NoteKind.TRANSACTION, legs[0].debit, found_details, metadata, (event.id, first))
        return int(CREATED), _encode(self._receipt([leg for leg in legs if not is_successor(leg.flags)]))

    def _try(self, event: Transaction, time: int) -> _Verdict:
        """Apply the legs and check the conditions. After a refusal, the caller must roll the legs back."""
        if (verdict := _check_form(event))[0]:
            return verdict
        legs = event.legs
        if event.reverses:
            undone = self._legs_of(event.reverses)
            if self._is_partly_captured(undone):
                return _R.PENDING_TRANSFER_ALREADY_POSTED, 0
            if not (legs := self._undoing(undone)):
                return _R.REVERSED_TRANSFER_NOT_POSTED if undone else _R.REVERSED_TRANSACTION_NOT_FOUND, 0
        for place, leg in enumerate(complete_legs(event.id, legs, event.metadata), start=1):
            if leg.id == event.id or leg.id in self._tables.failed_ids or self._transfers.find(leg.id) is not None:
                return _R.LEG_ID_TAKEN, place
            if result := self._legs.create(leg, time):
                return result, place
        verdicts = ((self._check(condition), place) for place, condition in enumerate(event.conditions, start=1))
        return next((verdict for verdict in verdicts if verdict[0]), _PASSED)

    def _undoing(self, legs: Sequence[LedgerRow]) -> list[Transfer]:
        """Return the transfers that undo these legs, last leg first.

        Three kinds of leg are skipped: voids, holds that were voided or have expired, and holds that these legs posted.
        """
        status = self._tables.pendings.status
        targets = {leg.target_id for leg in legs}
        ended = {
            id_
            for id_, newest in self._holds_of(legs)
            if newest.id in targets or status(newest.link) in (VOIDED, EXPIRED)
        }
        return [
            Transfer("", "", "", None, flags=VOID if leg.flags & PENDING else REVERSAL, target_id=leg.id)
            for leg in reversed(legs)
            if not (leg.flags & VOID or is_successor(leg.flags) or leg.id in ended)
        ]

    def _is_partly_captured(self, legs: Sequence[LedgerRow]) -> bool:
        """Return whether a later request has captured part of a hold that was placed by one of these legs.

        Such a transaction cannot be reversed, because voiding the rest of the hold would not undo the capture.
        """
        then = {hold_id(leg.id): captured_before(leg) for leg in legs if leg.flags & PENDING}
        return any(
            captured_before(newest) > then[id_] and is_visible(self._tables, newest)
            for id_, newest in self._holds_of(legs)
        )

    def _holds_of(self, legs: Sequence[LedgerRow]) -> list[tuple[str, LedgerRow]]:
        """Return the id and the newest row of each hold that these legs placed."""
        holds = (leg for leg in legs if leg.flags & PENDING and not is_successor(leg.flags))
        return [(hold.id, self._transfers.target(hold.id) or hold) for hold in holds]

    def _legs_of(self, transaction_id: str) -> list[LedgerRow]:
        """Return the legs of a transaction that is being reversed, or [] if it is unknown or hidden from the caller."""
        transfers = self._transfers
        note = self._transfers.find(transaction_id)
        if note is None or note.flags != NOTE:
            return []
        legs = transfers.legs_of(note)
        return legs if any(is_visible(self._tables, leg) for leg in legs) else []

    def _check(self, condition: Condition) -> CreateTransferResult:
        accounts = self._tables.accounts
        row = accounts.rows.get(condition.account_id)
        if row is None:
            return _R.CONDITION_ACCOUNT_NOT_FOUND
        least = most = accounts.credits_posted[row] - accounts.debits_posted[row]
        if condition.with_holds:
            least = least - accounts.debits_pending[row]
            most = most + accounts.credits_pending[row]
        is_low = condition.balance_min is not None and least < condition.balance_min
        is_high = condition.balance_max is not None and most > condition.balance_max
        return _R.CONDITION_NOT_MET if is_low or is_high else CREATED

    def _compare(self, event: Transaction, note: LedgerRow) -> CreateTransferResult:
        """Return EXISTS if the transaction matches the stored row with its id, or else the first difference."""
        if note.flags != NOTE:
            return _R.ID_BELONGS_TO_A_TRANSFER
        known = note_details(note)
        if (
            event.reverses != known.reverses
            or bool(event.legs) == bool(known.reverses)
            or len(event.legs) > note.row - note.link
        ):
            return _R.EXISTS_WITH_DIFFERENT_LEGS
        if known.reverses and not self._legs_of(known.reverses):
            # The reversed transaction is hidden from this caller, so do not confirm that the request matches.
            return _R.EXISTS_WITH_DIFFERENT_LEGS
        shared = decode_metadata(note.metadata)
        has_other_metadata = bool(event.metadata) and event.metadata != shared
        row = note.link
        for sent, leg in zip(event.legs, complete_legs(event.id, event.legs, shared), strict=True):
            found = self._transfers.find(leg.id)
            if found is None or found.row != row or _is_misplaced(sent) or sent.timestamp:
                return _R.EXISTS_WITH_DIFFERENT_LEGS
            result = self._legs.compare(leg if sent.metadata else replace(leg, metadata=None), found)
            has_other_metadata |= result is _R.EXISTS_WITH_DIFFERENT_METADATA
            if result not in (_R.EXISTS, _R.EXISTS_WITH_DIFFERENT_METADATA):
                return _R.EXISTS_WITH_DIFFERENT_LEGS
            row += 1 + has_successor(found.flags, found.amount, found.target_amount)
        if event.legs and row != note.row:
            return _R.EXISTS_WITH_DIFFERENT_LEGS
        if tuple(event.conditions) != known.conditions:
            return _R.EXISTS_WITH_DIFFERENT_CONDITIONS
        return _R.EXISTS_WITH_DIFFERENT_METADATA if has_other_metadata else _R.EXISTS

    def _receipt(self, legs: Sequence[LedgerRow]) -> Receipt:
        accounts = self._tables.accounts
        ids = accounts.ids
        columns = accounts.balance_columns()
        touched = dict.fromkeys(account for leg in legs for account in (leg.debit, leg.credit))
        return Receipt(
            legs[0].timestamp,
            tuple(MovedLeg(leg.id, ids[leg.debit], ids[leg.credit], leg.amount) for leg in legs),
            tuple(AccountBalances(ids[account], *(column[account] for column in columns)) for account in touched),
        )


def _refused(result: CreateTransferResult) -> tuple[int, bytes]:
    return int(result), _encode(Receipt(reason=int(result)))


def _is_misplaced(leg: Transfer) -> bool:
    return bool(leg.flags & (LINKED | IMPORTED))


def _check_form(event: Transaction) -> _Verdict:
    """Check the metadata, the conditions, and the legs' count, flags and dates. Other leg fields are checked later."""
    if not is_valid_metadata(event.metadata):
        return _R.METADATA_INVALID, 0
    if bool(event.legs) == bool(event.reverses) or len(event.legs) > LEGS_MAX:
        return _R.LEGS_INVALID, 0
    for place, leg in enumerate(event.legs, start=1):
        if _is_misplaced(leg) or leg.timestamp:
            return _R.LEGS_INVALID if _is_misplaced(leg) else _R.TIMESTAMP_MUST_BE_ZERO, place
        if leg.value_date != event.legs[0].value_date:
            return _R.LEGS_INVALID, place
    for place, condition in enumerate(event.conditions, start=1):
        bounds = [bound for bound in (condition.balance_min, condition.balance_max) if bound is not None]
        if place > CONDITIONS_MAX or not is_id(condition.account_id) or not bounds or bounds[0] > bounds[-1]:
            return _R.CONDITION_INVALID, place
    return _PASSED


def complete_legs(transaction_id: str, legs: Sequence[Transfer], shared: dict[str, str] | None) -> Iterable[Transfer]:
    """Return the legs as they are stored: with default ids, linked together, and with the transaction's metadata."""
    return (
        replace(
            leg,
            id=leg.id or leg_id(transaction_id, index),
            flags=leg.flags | LINKED * (index < len(legs) - 1),
            metadata=(shared or {}) | (leg.metadata or {}),
        )
        for index, leg in enumerate(legs)
    )
