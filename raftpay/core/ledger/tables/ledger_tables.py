"""`LedgerTables`, which owns all tables of the ledger and is the only code that moves balances.

The modules in rules/ make all checks, and then call `enter`, which adds a row and never refuses. `roll_back_to` undoes
rows in reverse order, so a linked chain needs no separate undo log.

A *row* is a transfer, the expiry of a hold, or a note of another event (row.py). A *linked chain* is a run of transfers
or accounts that succeed or fail together. A hold's rows never change, so an adjustment or a partial capture ends the
hold's current row and adds a continuation, which reserves the rest (continuations.py).
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from raftpay.core.ledger import row_arithmetic
from raftpay.core.ledger.items import Item
from raftpay.core.ledger.notes import NoteDetails, NoteKind, encode_note_details
from raftpay.core.ledger.row import NO_LINK, RowBlock
from raftpay.core.ledger.row_cells import Row, RowCells
from raftpay.core.ledger.tables.account_histories import AccountHistories
from raftpay.core.ledger.tables.accounts import Accounts
from raftpay.core.ledger.tables.holds import EXPIRIES_PER_COMMAND_MAX, NANOSECONDS, HoldTable
from raftpay.core.ledger.tables.row_store import RowStore
from raftpay.core.ledger.tables.settings import SettingsTable
from raftpay.model import continuations
from raftpay.model.days import Calendar
from raftpay.model.flags import (
    CLOSING_CREDIT,
    CLOSING_DEBIT,
    CONTINUATION,
    ENDING,
    EXPIRY,
    FORCED,
    IMPORTED,
    LIMITS_CREDITS,
    LIMITS_DEBITS,
    LINKED,
    MAKER_ONLY,
    NOTE,
    PENDING,
    POST,
    REVERSAL,
    UNLIMITED,
    VOID,
)
from raftpay.model.results import NO_REFUSAL, Refusal
from raftpay.model.types import Access
from raftpay.support.native import cells

# The keys of two replicated settings (settings.py), in which the ledger records facts about itself.
_USES_CARDS: Final = "ledger/cards"
_VERSION_MIN: Final = "ledger/version_min"

# `count_work` calls the `on_progress` listeners once in this many calls.
_STEPS_PER_PROGRESS: Final = 128
# `replay` gives hints for the accounts of the row that lies this far ahead.
_AHEAD: Final = 12
_TRANSACTION: Final = NoteKind.TRANSACTION


class Version4Start(NamedTuple):
    """The ledger's position when it applied its first command of version 4: the next row and account numbers."""

    row: int
    account: int


class LedgerTables:
    """Owns every table of the ledger. Between commands, debits equal credits in each currency, pending and posted."""

    def __init__(self, first_number: int = 0) -> None:
        # The access list by caller name, including callers whose access has been revoked.
        self.access: dict[str, Access] = {}
        self.settings = SettingsTable()
        self.accounts = Accounts()
        self.transfers = RowStore(first_number)
        self.histories = AccountHistories(self.accounts, self.transfers)
        self.row_lists = self.histories.rows
        self.holds = HoldTable(first_number)
        # The transfer ids that were refused and can never be used again, with the reasons. This covers only the blocks
        # in memory, plus any older ids that were read from disk for the current command.
        self.failed_ids: dict[str, Refusal] = {}
        # The sum of all amounts ever transferred. Snapshots store it.
        self.volume = 0
        # The position at which the first command of version 4 was applied, or None before that. While it is None, the
        # ledger keeps the stored form and the digest of the earlier versions.
        self.v4_start: Version4Start | None = None
        # Whether hold statuses and refunded amounts leave memory with their rows. Command version 4 turns this on.
        self.evicts_outcomes = False
        # These describe the request being applied: who sent it, the account prefix that the sender is limited to, and
        # the transaction whose legs are being added. Each is "" if there is none.
        self.caller = self.prefix = self.transaction_id = ""
        # False while applying a request that is repeated after data loss, because its refused ids must stay usable.
        self.spends_ids = True
        # `steps` counts the calls of `count_work`. The listeners let a node keep Raft alive during a long command.
        self.steps = 0
        self.on_progress: list[Callable[[], None]] = []
        # These are filled in again and again: a row that this class adds or undoes by itself, and that row's target.
        self._row = Row()
        self._target = Row()

    def count_work(self) -> None:
        """Count one unit of work, and periodically call the `on_progress` listeners. The count is not replicated."""
        self.steps += 1
        if self.steps == _STEPS_PER_PROGRESS:
            self.steps = 0
            self.report_progress()

    def report_progress(self) -> None:
        for listener in self.on_progress:
            listener()

    def begin_request(self, caller: str) -> None:
        """Set the caller of the next request, and the account prefix that this caller is limited to."""
        self.caller = "" if self.v4_start is None else caller
        entry = self.access.get(self.caller)
        self.prefix = "" if entry is None else entry.accounts

    @property
    def calendar(self) -> Calendar:
        return self.settings.calendar

    @property
    def has_reached_version_4(self) -> bool:
        return self.v4_start is not None

    @property
    def uses_cards(self) -> bool:
        """Return whether any request has ever tried to use a feature of CARDS_VERSION, such as a value date."""
        return _USES_CARDS in self.settings.values

    def use_cards(self) -> None:
        """Record permanently that a feature of CARDS_VERSION, such as a value date, is in use.

        The setting is part of the digest, so every node must store it at the same entry. A ledger that has any setting
        never goes back to an older command version (`Ledger.version_min`).
        """
        if _USES_CARDS not in self.settings.values:
            self.settings.put(_USES_CARDS, b"yes")

    @property
    def required_version(self) -> int:
        """Return the highest command version that was ever passed to `require_version`, or 0."""
        return int(self.settings.values.get(_VERSION_MIN, 0))

    def require_version(self, version: int) -> None:
        """Forbid commands older than `version`, whose rules would misread this state. A rollback does not undo this."""
        if version > self.required_version:
            self.settings.put(_VERSION_MIN, b"%d" % version)

    def open_account(self, item: Item, created_at: int) -> None:
        # `first_rows` says how many rows the ledger had when each account was opened. It is 0 before command version 4.
        first_row = 0 if self.v4_start is None else self.transfers.end_row()
        self.accounts.open(item, created_at, self.caller, first_row)

    def roll_back_accounts_to(self, count: int) -> None:
        while len(self.accounts) > count:
            self.accounts.roll_back()

    def record_failure(self, transfer_id: str, result: int, place: int = 0) -> None:
        """Record a refused id, so that it can never succeed later.

        For a transaction, `place` is the number of the leg or condition that failed, counted from 1.
        """
        if self.spends_ids and transfer_id not in self.failed_ids:
            refusal = NO_REFUSAL if self.v4_start is None else Refusal(int(result), place, self.caller)
            self.failed_ids[transfer_id] = refusal
            self.transfers.open.failed.append(transfer_id)
            self.transfers.open.refusals.append(refusal)

    # Adding rows. Nothing here can fail.

    def enter(self, row: Row, target: Row | None) -> None:
        """Add the row of a transfer that has passed all checks, or of an expiry, and move the balances.

        `target` is the transfer being posted, voided, reversed or expired. This fills in the row's number, its link,
        its transaction, and its target's id and amount.
        """
        assert row.debit != row.credit
        assert row.amount >= 0
        row.row = self.transfers.end_row()
        row.transaction_id = self.transaction_id
        if target is None:
            row.target_id = ""
            row.target_amount = 0
            row.link = self._open_hold(row) if row.flags & PENDING else NO_LINK
        else:
            row.target_id = target.id
            row.target_amount = target.amount
            row.link = target.row
            self._update_target(row, target)
        self._move(row, 1)
        # A row that is forced, or that ends or continues a hold, may leave an account beyond its limit.
        if row.amount and not row.flags & UNLIMITED:
            self._assert_within_limits(row.debit, row.credit)
        self._note_timestamp(row)
        self.transfers.append(row)
        self._add_to_histories(row)

    def _open_hold(self, hold: Row) -> int:
        """Register a new hold, and return its number."""
        self._set_closed(hold, is_closed=True)
        return self.holds.open(hold.expiry())

    def _update_target(self, row: Row, target: Row) -> None:
        """Count the row as a refund of its target, or end the hold that it posts, voids or expires."""
        _assert_fits_target(row, target)
        if row.flags & REVERSAL:
            self.transfers.count_refund(target, row.amount)
        else:
            self.holds.end(target.hold_number(), row.flags)
            # An old hold is kept in memory while it is open. Count one more ended hold, so that it can be freed.
            self.transfers.note_ended(target, 1)
            if row.flags & (VOID | EXPIRY):
                self._set_closed(target, is_closed=False)

    def _move(self, row: Row, sign: int) -> None:
        """Apply the row to the balances and the counts if `sign` is 1, or undo that if it is -1."""
        pending = sign * row_arithmetic.pending_change(row.flags, row.amount, row.target_amount)
        posted = sign * row_arithmetic.posted_change(row.flags, row.amount)
        are_totals_valid = self.accounts.move(row.debit, row.credit, pending, posted)
        assert are_totals_valid
        self.volume += sign * row.amount
        # No balance shows a hold of 0. It is counted because it can still be raised, and so prevents a closure.
        if row.flags & (PENDING | ENDING) and not pending:
            self.holds.count_empty_hold(row.debit, row.credit, sign if row.flags & PENDING else -sign)

    def _assert_within_limits(self, debit: int, credit: int) -> None:
        accounts = self.accounts
        if accounts.guards_of(debit) & LIMITS_DEBITS:
            assert accounts.debits_of(debit) <= accounts.credits_posted_of(debit) + accounts.limit_of(debit)
        if accounts.guards_of(credit) & LIMITS_CREDITS:
            assert accounts.credits_of(credit) <= accounts.debits_posted_of(credit)

    def _set_closed(self, hold: Row, is_closed: bool) -> None:
        """Close or reopen the accounts that the hold's flags CLOSING_DEBIT and CLOSING_CREDIT select."""
        if hold.flags & CLOSING_DEBIT:
            self.accounts.set_closed(hold.debit, is_closed)
        if hold.flags & CLOSING_CREDIT:
            self.accounts.set_closed(hold.credit, is_closed)

    def _note_timestamp(self, row: Row) -> None:
        transfers = self.transfers
        if row.flags == EXPIRY:
            transfers.expiries += 1
            transfers.last_expiry_at = row.timestamp
        else:
            # Timestamps never decrease. Audit events, legs and the remainders of holds may repeat the previous one.
            assert row.timestamp >= transfers.last_timestamp
            transfers.last_timestamp = row.timestamp
            # An imported transfer brings its own timestamp, which may be before that of an earlier expiry row. Queries
            # by time can then no longer assume that the timestamps ascend with the row numbers.
            if row.flags & IMPORTED and row.timestamp < transfers.last_expiry_at:
                transfers.is_out_of_order = True

    def _add_to_histories(self, row: Row) -> None:
        self.row_lists.add(row.debit, row.row, self.transfers.base)
        self.row_lists.add(row.credit, row.row, self.transfers.base)

    def continue_hold(self, hold: Row, ending: Row, rest: int, total: int, expires_at: int) -> None:
        """Add a row that reserves the rest of a hold, right after the adjustment or partial capture `ending`.

        `rest` is the amount to reserve, and `total` is that plus all that was captured. `expires_at` is the deadline in
        nanoseconds, or 0 for never.
        """
        row = self._new_row(hold.debit, hold.credit, rest, ending.timestamp)
        row.id = continuations.next_continuation_id(hold.id)
        row.code, row.reference, row.caller, row.metadata = hold.code, hold.reference, hold.caller, hold.metadata
        # The continuation takes LINKED from the row that was just added, so that a chain continues past it.
        row.flags = CONTINUATION | (hold.flags & MAKER_ONLY) | (ending.flags & LINKED)
        row.hold_total = total
        row.expires_at = expires_at
        # The remaining time in seconds, rounded up.
        row.timeout_s = (expires_at - row.timestamp + NANOSECONDS - 1) // NANOSECONDS if expires_at else 0
        row.key = cells.key_of(row.id)
        self.enter(row, None)
        hold_id = continuations.hold_id(hold.id)
        key = cells.key_of(hold_id)
        if continuations.is_continuation(hold.flags):
            self.transfers.newest.discard(key, hold_id, hold.row)
        self.transfers.newest.add(key, hold_id, row.row)

    def release_due(self, time: int) -> None:
        """Expire the holds that are due at `time`, earliest first, up to a fixed number per command."""
        for _ in range(EXPIRIES_PER_COMMAND_MAX):
            hold_number = self.holds.deadlines.first_due(time)
            if hold_number < 0:
                break
            self.expire(self.transfers.read(self.transfers.row_of_hold(hold_number), self._target), time)

    def expire(self, hold: Row, time: int) -> None:
        """Add the expiry row of a hold. It has no id and no caller."""
        row = self._new_row(hold.debit, hold.credit, hold.amount, time)
        row.flags = EXPIRY
        self.enter(row, hold)

    def enter_audit_event(self, id_: str, debit: int, credit: int, line: str, metadata: str) -> None:
        """Add a transfer of nothing that takes the timestamp of the previous row."""
        row = self._new_row(debit, credit, 0, max(self.transfers.last_timestamp, self.transfers.last_expiry_at))
        row.id, row.key = id_, cells.key_of(id_)
        row.reference, row.caller, row.metadata = line, self.caller, metadata
        self.enter(row, None)

    def add_note(self, kind: NoteKind, account: int, details: NoteDetails, metadata: str = "", id_: str = "") -> None:
        """Add a NOTE row that records a change to an account. It moves no money and is never rolled back."""
        note = self._new_note(kind, account, encode_note_details(details), metadata)
        if id_:
            note.id, note.key = id_, cells.key_of(id_)
            note.link = note.row  # Sealed history tells by the link whether a note has an id.
        self.transfers.append(note)

    def add_transaction_note(self, transaction_id: str, first_leg_row: int, details: str, metadata: str) -> None:
        """Add the NOTE row that follows the legs of a transaction. `details` are encoded already."""
        block = self.transfers.open_cells
        # Every row names an account, so the note gets the first leg's debit account. Its balances do not change.
        note = self._new_note(_TRANSACTION, block.debit(first_leg_row - block.first), details, metadata)
        note.id, note.key = transaction_id, cells.key_of(transaction_id)
        note.link = first_leg_row
        self.transfers.append(note)

    def _new_note(self, kind: int, account: int, details: str, metadata: str) -> Row:
        transfers = self.transfers
        transfers.notes += 1
        note = self._new_row(account, account, 0, max(transfers.last_timestamp, transfers.last_expiry_at))
        note.row, note.link, note.flags, note.code = transfers.end_row(), NO_LINK, NOTE, kind
        note.reference, note.caller, note.metadata = details, self.caller, metadata
        return note

    def _new_row(self, debit: int, credit: int, amount: int, timestamp: int) -> Row:
        row = self._row
        row.clear()
        row.debit, row.credit, row.amount, row.timestamp = debit, credit, amount, timestamp
        return row

    # Rolling rows back.

    def roll_back_to(self, count: int, last_timestamp: int) -> None:
        """Undo every row from number `count` on, and restore `last_timestamp` to its value at that point."""
        transfers = self.transfers
        while transfers.end_row() > count:
            self._roll_back(transfers.read(transfers.end_row() - 1, self._row))
        transfers.last_timestamp = last_timestamp

    def _roll_back(self, row: Row) -> None:
        """Undo the newest row, and its effects on the balances and the other tables."""
        assert not row.flags & (EXPIRY | NOTE), "neither is part of a chain"
        self.row_lists.roll_back(row.credit)
        self.row_lists.roll_back(row.debit)
        self._move(row, -1)
        if row.flags & PENDING:
            self._set_closed(row, is_closed=False)
            self.holds.roll_back_open(row.hold_number(), row.expiry())
            if continuations.is_continuation(row.flags):
                self._roll_back_continuation(
                    continuations.hold_id(row.id), self.transfers.read(row.row - 1, self._target)
                )
        elif row.flags & (REVERSAL | POST | VOID):
            target = self.transfers.read_by_id(row.target_id, self._target)
            assert target is not None, "its target was found in this command"
            self._restore_target(row, target)
        self.transfers.roll_back(row)

    def _roll_back_continuation(self, hold: str, ending: Row) -> None:
        """Make the row that `ending` ended the newest row of the hold again.

        `ending` is the adjustment or partial capture that came just before the continuation that is being undone.
        """
        if ending.target_id == hold:
            del self.transfers.newest[hold]  # A hold that has only its original row has no entry.
        else:
            self.transfers.newest[hold] = ending.target_row()

    def _restore_target(self, row: Row, target: Row) -> None:
        """Undo `_update_target`."""
        if row.flags & REVERSAL:
            self.transfers.count_refund(target, -row.amount)
            return
        self.holds.roll_back_end(target.hold_number())
        self.transfers.note_ended(target, -1)
        if row.flags & VOID:
            self._set_closed(target, is_closed=True)

    def replay(self, block: RowBlock) -> None:
        """Apply a block's rows to the balances and the histories, while a snapshot is loaded.

        Raises IndexError or OverflowError if the block is corrupt.
        """
        columns = RowCells(block, block.first)
        account_count = cells.size(self.accounts.codes)
        row = Row()
        for place in range(columns.count()):
            if cells.HAS_HINTS and place + _AHEAD < columns.count():
                self._prefetch_accounts(columns.debit(place + _AHEAD), columns.credit(place + _AHEAD))
            columns.read_move(place, row)
            row.row = columns.first + place
            if not (0 <= row.debit < account_count and 0 <= row.credit < account_count):
                raise IndexError(f"row {row.row} names an unknown account")
            if row.flags != NOTE:  # A note moves no money, and is in no account's history.
                pending = row_arithmetic.pending_change(row.flags, row.amount, row.target_amount)
                self.accounts.move(row.debit, row.credit, pending, row_arithmetic.posted_change(row.flags, row.amount))
                self._add_to_histories(row)

    def _prefetch_accounts(self, debit: int, credit: int) -> None:
        # Both sides of both accounts are read, because their values are saved.
        self.accounts.prefetch(debit, credit)
        self.accounts.prefetch(credit, debit)
        self.row_lists.lists.prefetch(debit, 0)
        self.row_lists.lists.prefetch(credit, 0)


def _assert_fits_target(row: Row, target: Row) -> None:
    """Assert that a reversal, post, void or expiry moves the money of the transfer that it targets."""
    assert target.row < row.row
    if row.flags & REVERSAL:
        assert not target.flags & (PENDING | VOID)
        assert row.debit == target.credit
        assert row.credit == target.debit
    else:
        assert target.flags & PENDING
        assert row.debit == target.debit
        assert row.credit == target.credit
        if row.flags & POST:
            assert row.amount <= target.amount or row.flags & FORCED
        else:
            assert row.amount == target.amount
