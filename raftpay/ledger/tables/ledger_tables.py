"""`LedgerTables`, which owns all tables of the ledger and is the only Python code that moves balances.

The modules in rules/ make all checks, and then call `enter`, which adds a row and never refuses. `roll_back_to` undoes
rows in reverse order, so a linked chain needs no separate undo log. native/tables/rows.pxi makes the same changes to
the same tables in compiled code.

A *row* is a transfer, the expiry of a hold, or a note of another event (row.py). A *linked chain* is a run of transfers
or accounts that succeed or fail together. A hold's rows never change, so an adjustment or a partial capture ends the
hold's current row and adds a *successor*, a new row that reserves the rest (system_rows.py).
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from raftpay.ledger.days import Calendar, day_number
from raftpay.ledger.fields import encode_metadata
from raftpay.ledger.flags import (
    CLOSED,
    CLOSING,
    CLOSING_CREDIT,
    CLOSING_DEBIT,
    ENDING,
    EXPIRY,
    FORCED,
    IMPORTED,
    KINDS,
    LIMITS_CREDITS,
    LIMITS_DEBITS,
    LINKED,
    MAKER_ONLY,
    NOTE,
    PENDING,
    POST,
    REVERSAL,
    SUCCESSOR,
    TAKE_REST,
    UNLIMITED,
    VOID,
)
from raftpay.ledger.results import NO_REFUSAL, Refusal
from raftpay.ledger.row import NO_LINK, LedgerRow, balance_change
from raftpay.ledger.system_rows import (
    NoteDetails,
    NoteKind,
    encode_note_details,
    hold_id,
    is_successor,
    next_successor_id,
)
from raftpay.ledger.tables.account_histories import AccountHistories
from raftpay.ledger.tables.accounts import Accounts
from raftpay.ledger.tables.holds import EXPIRIES_PER_COMMAND_MAX, NANOSECONDS, PendingTable, deadline, status_after
from raftpay.ledger.tables.row_store import RowStore
from raftpay.ledger.tables.settings import SettingsTable
from raftpay.ledger.types import Access, Account, Transfer

# The keys of two replicated settings (settings.py), in which the ledger records facts about itself.
_USES_CARDS: Final = "ledger/cards"
_VERSION_MIN: Final = "ledger/version_min"

# Expiry rows are added with this placeholder transfer, because no client sends an expiry.
_EXPIRY_EVENT: Final = Transfer("", "", "", None, flags=EXPIRY)
# `count_work` calls the `on_progress` listeners once in this many calls.
_STEPS_PER_PROGRESS: Final = 128


class Version4Start(NamedTuple):
    """The ledger's position when it applied its first command of version 4: the next row and account numbers."""

    row: int
    account: int


class LedgerTables:
    """Owns every table of the ledger. Between commands, debits equal credits in each currency, pending and posted."""

    __slots__ = (
        "access",
        "accounts",
        "caller",
        "evicts_outcomes",
        "failed_ids",
        "histories",
        "on_progress",
        "pendings",
        "prefix",
        "settings",
        "spends_ids",
        "steps",
        "transaction_id",
        "transfers",
        "v4_start",
        "volume",
    )

    def __init__(self, first_number: int = 0) -> None:
        # The access list by caller name, including callers whose access has been revoked.
        self.access: dict[str, Access] = {}
        self.settings = SettingsTable()
        self.accounts = Accounts()
        self.transfers = RowStore(first_number)
        self.histories = AccountHistories(self.accounts, self.transfers)
        self.pendings = PendingTable(first_number)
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

    def count_work(self) -> None:
        """Count one unit of work, and periodically call the `on_progress` listeners. The count is not replicated."""
        self.steps += 1
        if not self.steps % _STEPS_PER_PROGRESS:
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
        return Calendar.of(self.settings.values)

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
        if not self.uses_cards:
            self.settings.put(_USES_CARDS, b"yes")

    @property
    def required_version(self) -> int:
        """Return the highest command version that was ever passed to `require_version`, or 0."""
        return int(self.settings.values.get(_VERSION_MIN, 0))

    def require_version(self, version: int) -> None:
        """Forbid commands older than `version`, whose rules would misread this state. A rollback does not undo this."""
        if version > self.required_version:
            self.settings.put(_VERSION_MIN, b"%d" % version)

    @property
    def first_row_of_new_accounts(self) -> int:
        """Return the value that an account gets in `Accounts.first_rows` if it is opened now."""
        # That column says how many rows the ledger had when each account was opened. It is 0 before command version 4.
        return 0 if self.v4_start is None else len(self.transfers)

    def open_account(self, event: Account, created_at: int) -> None:
        self.accounts.add(event, created_at, caller=self.caller, first_row=self.first_row_of_new_accounts)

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

    def enter(
        self,
        event: Transfer,
        *,
        debit: int,
        credit: int,
        amount: int,
        timestamp: int,
        code: int,
        target: LedgerRow | None = None,
        hold_total: int = 0,
        expires_at: int = 0,
    ) -> None:
        """Add the row of a transfer that has passed all checks, or of an expiry, and move the balances. Cannot fail.

        `debit` and `credit` are account numbers, and `amount` is what actually moves. `target` is the transfer being
        posted, voided, reversed or expired. If the new row reserves the rest of a hold, `target` is that hold.
        An adjustment and a successor have a `hold_total`: what was captured plus what is still reserved. `expires_at`
        is a successor's deadline in nanoseconds, or PARTIAL_REFUND_MARK in some reversals. Otherwise both are 0.
        """
        transfers = self.transfers
        accounts = self.accounts
        # TAKE_REST asked the rules to compute the amount. The row stores that amount, and not the flag.
        flags = event.flags & ~TAKE_REST
        block = transfers.open
        row = block.first + len(block.ids)
        link = NO_LINK
        target_id = ""
        target_amount = 0
        assert debit != credit
        assert amount >= 0
        # Existing views of the accounts must keep seeing the values from before this change (account_views.py).
        accounts.save(debit)
        accounts.save(credit)
        # KINDS has the flags of a hold, a capture, a void, an expiry and a reversal. Any other row is a plain payment.
        if flags & KINDS:
            if target is not None and not flags & PENDING:
                _assert_fits_target(target, flags, debit, credit, amount)
                target_id, target_amount = target.id, target.amount
            link = self._update_holds_and_refunds(
                row, flags, amount, expires_at or deadline(timestamp, event.timeout_s), target
            )
            self._move(debit, credit, balance_change(flags, amount, target_amount))
            if step := _change_in_empty_holds(flags, amount, target_amount):
                self.pendings.count_empty_hold(debit, credit, step)
        else:
            self._move(debit, credit, (0, amount))
        # A row that is forced, or that ends or continues a hold, may leave an account beyond its limit.
        if amount and not flags & UNLIMITED:
            self._assert_within_limits(debit, credit)
        self._register_row(row, event.id, flags, timestamp)
        block.ids.append(event.id)
        block.references.append(event.reference)
        block.target_ids.append(target_id)
        block.debits.append(debit)
        block.credits.append(credit)
        block.amounts.append(amount)
        block.timestamps.append(timestamp)
        block.codes.append(code)
        block.flags.append(flags)
        block.links.append(link)
        block.target_amounts.append(target_amount)
        block.timeouts.append(event.timeout_s)
        block.callers.append(target.caller if target is not None and flags & PENDING else self.caller)
        inherited_metadata = "" if target is None or flags == EXPIRY else target.metadata
        block.metadata.append(encode_metadata(event.metadata) or inherited_metadata)
        block.transaction_ids.append(self.transaction_id)
        block.value_dates.append(day_number(event.value_date) if event.value_date else 0)
        block.hold_totals.append(hold_total)
        block.deadlines.append(expires_at)
        block.pad()
        self.volume += amount
        if flags & CLOSING:
            self._set_closed(flags, debit, credit, is_closed=True)
        elif target is not None and flags & (VOID | EXPIRY):
            self._set_closed(target.flags, debit, credit, is_closed=False)
        self.histories.add(row, debit=debit, credit=credit)

    def continue_hold(self, hold: LedgerRow, *, rest: int, total: int, expires_at: int) -> None:
        """Add a row that reserves the rest of a hold. Call it right after adding the adjustment or partial capture.

        `rest` is the amount to reserve, and `total` is that plus all that was captured. `expires_at` is the deadline in
        nanoseconds, or 0 for never.
        """
        block = self.transfers.open
        time = self.transfers.last_timestamp
        # The successor takes LINKED from the row that was just added, so that a chain continues past it.
        flags = SUCCESSOR | (hold.flags & MAKER_ONLY) | (block.flags[-1] & LINKED)
        # The remaining time in seconds, rounded up.
        timeout_s = -((time - expires_at) // NANOSECONDS) if expires_at else 0
        event = Transfer(
            next_successor_id(hold.id), "", "", rest, flags=flags, reference=hold.reference, timeout_s=timeout_s
        )
        self.enter(
            event,
            debit=hold.debit,
            credit=hold.credit,
            amount=rest,
            timestamp=time,
            code=hold.code,
            target=hold,
            hold_total=total,
            expires_at=expires_at,
        )
        self.transfers.newest[hold_id(hold.id)] = block.end - 1

    def add_note(
        self,
        kind: NoteKind,
        account: int,
        details: NoteDetails,
        metadata: str = "",
        *,
        transaction_id: str = "",
        first_leg_row: int = NO_LINK,
    ) -> None:
        """Add a NOTE row, which records an account change or a transaction. It moves no money and is never rolled back.

        The last two arguments are for the note of a transaction.
        """
        transfers = self.transfers
        row = len(transfers)
        note = LedgerRow(
            row=row,
            id=transaction_id,
            debit=account,
            credit=account,
            amount=0,
            timestamp=max(transfers.last_timestamp, transfers.last_expiry_at),
            code=kind,
            flags=NOTE,
            reference=encode_note_details(details),
            link=first_leg_row,
            target_id="",
            target_amount=0,
            timeout_s=0,
            caller=self.caller,
            metadata=metadata,
        )
        transfers.open.extend([note])
        transfers.notes += 1
        if transaction_id:
            transfers.rows[transaction_id] = row

    def _register_row(self, row: int, id_: str, flags: int, timestamp: int) -> None:
        """Record a new row in the id index or in the count of expiries, and remember its timestamp."""
        transfers = self.transfers
        if flags == EXPIRY:
            transfers.expiries += 1
            transfers.last_expiry_at = timestamp
        else:
            # Timestamps never decrease. Audit events, legs and the remainders of holds may repeat the previous one.
            assert timestamp >= transfers.last_timestamp
            transfers.rows[id_] = row
            transfers.last_timestamp = timestamp
            # An imported transfer brings its own timestamp, which may be before that of an earlier expiry row. Queries
            # by time can then no longer assume that the timestamps ascend with the row numbers.
            if flags & IMPORTED and timestamp < transfers.last_expiry_at:
                transfers.is_out_of_order = True

    def _update_holds_and_refunds(
        self, row: int, flags: int, amount: int, expires_at: int, target: LedgerRow | None
    ) -> int:
        """Open or end a hold, or count a refund, as the new row's flags require.

        Returns the row's `link`: the number of the new hold, or else the row number of the target.
        """
        transfers = self.transfers
        if flags & PENDING:
            transfers.open.pending_rows.append(row)
            return self.pendings.open(expires_at)
        assert target is not None
        assert target.row < row
        if flags & REVERSAL:
            transfers.reversed_amounts.add(target.row, amount)
            # If the target is itself a refund, reversing it lowers the net refunds of the payment that it refunded.
            transfers.count_reversed_refund(target, amount)
        else:
            self.pendings.end(target.link, status_after(flags))
            # An old hold is kept in memory while it is open. Count one more ended hold, so that it can be freed.
            transfers.note_ended(target, 1)
        return target.row

    def _move(self, debit: int, credit: int, change: tuple[int, int]) -> None:
        """Add the same change to the debits of one account and to the credits of the other."""
        pending, posted = change
        accounts = self.accounts
        accounts.debits_pending[debit] += pending
        accounts.credits_pending[credit] += pending
        accounts.debits_posted[debit] += posted
        accounts.credits_posted[credit] += posted
        assert accounts.debits_pending[debit] >= 0
        assert accounts.credits_pending[credit] >= 0
        assert accounts.debits_posted[debit] >= 0
        assert accounts.credits_posted[credit] >= 0

    def _assert_within_limits(self, debit: int, credit: int) -> None:
        accounts = self.accounts
        if accounts.guards[debit] & LIMITS_DEBITS:
            debits = accounts.debits_pending[debit] + accounts.debits_posted[debit]
            assert debits <= accounts.credits_posted[debit] + accounts.limits[debit]
        if accounts.guards[credit] & LIMITS_CREDITS:
            credits = accounts.credits_pending[credit] + accounts.credits_posted[credit]
            assert credits <= accounts.debits_posted[credit]

    def _set_closed(self, flags: int, debit: int, credit: int, *, is_closed: bool) -> None:
        """Close or reopen the accounts that the CLOSING_DEBIT and CLOSING_CREDIT bits in `flags` select."""
        guards = self.accounts.guards
        for flag, account in ((CLOSING_DEBIT, debit), (CLOSING_CREDIT, credit)):
            if flags & flag:
                guards[account] = guards[account] | CLOSED if is_closed else guards[account] & ~CLOSED

    def roll_back_to(self, count: int, last_timestamp: int) -> None:
        """Undo every row from number `count` on, and restore `last_timestamp` to its value at that point."""
        while len(self.transfers) > count:
            self._roll_back()
        self.transfers.last_timestamp = last_timestamp

    def _roll_back(self) -> None:
        """Undo the newest row, and its effects on the balances and the other tables."""
        transfers = self.transfers
        row = len(transfers) - 1
        ledger_row = transfers.ledger_row(row)
        flags = ledger_row.flags
        debit = ledger_row.debit
        credit = ledger_row.credit
        assert not flags & EXPIRY, "a sweep is not part of a chain"
        self.histories.rows.roll_back(credit)
        self.histories.rows.roll_back(debit)
        if flags & CLOSING:
            self._set_closed(flags, debit, credit, is_closed=False)
        pending, posted = balance_change(flags, ledger_row.amount, ledger_row.target_amount)
        self._move(debit, credit, (-pending, -posted))
        self.volume -= ledger_row.amount
        if step := _change_in_empty_holds(flags, ledger_row.amount, ledger_row.target_amount):
            self.pendings.count_empty_hold(debit, credit, -step)
        if flags & PENDING:
            self.pendings.roll_back_open(ledger_row)
            if is_successor(flags):
                self._roll_back_successor(hold_id(ledger_row.id), transfers.ledger_row(row - 1))
        elif flags & REVERSAL:
            transfers.reversed_amounts.add(ledger_row.link, -ledger_row.amount)
            target = transfers.find(ledger_row.target_id)
            assert target is not None, "its target was found in this command"
            transfers.count_reversed_refund(target, -ledger_row.amount)
        elif flags & (POST | VOID):
            self._roll_back_settlement(ledger_row)
        transfers.pop()

    def _roll_back_successor(self, hold: str, ending: LedgerRow) -> None:
        """Make the row that `ending` ended the newest row of the hold again.

        `ending` is the adjustment or partial capture that came just before the successor that is being undone.
        """
        if ending.target_id == hold:
            del self.transfers.newest[hold]  # A hold that has only its original row has no entry.
        else:
            self.transfers.newest[hold] = ending.link

    def _roll_back_settlement(self, settlement: LedgerRow) -> None:
        """Reopen the hold that a post or void ended. After a void, close again any accounts that the hold closed."""
        target = self.transfers.find(settlement.target_id)
        assert target is not None, "its target was found in this command"
        self.pendings.roll_back_end(target.link)
        self.transfers.note_ended(target, -1)
        if settlement.flags & VOID:
            self._set_closed(target.flags, target.debit, target.credit, is_closed=True)

    def release_due(self, time: int) -> None:
        """Expire the holds that are due at `time`, earliest first, up to a fixed number per command."""
        for _ in range(EXPIRIES_PER_COMMAND_MAX):
            # This is (deadline, hold number) of the open hold that expires next.
            earliest = self.pendings.deadlines.first()
            if earliest is None or earliest[0] > time:
                return
            self.expire(self.transfers.open_pending(earliest[1]), time)

    def expire(self, hold: LedgerRow, time: int) -> None:
        """Add the expiry row of a hold. This also clears the current caller, because an expiry has no caller."""
        self.begin_request("")
        self.enter(
            _EXPIRY_EVENT, debit=hold.debit, credit=hold.credit, amount=hold.amount, timestamp=time, code=0, target=hold
        )


def _assert_fits_target(target: LedgerRow, flags: int, debit: int, credit: int, amount: int) -> None:
    """Assert that a reversal, post, void or expiry moves the money of the transfer that it targets."""
    if flags & REVERSAL:
        assert not target.flags & (PENDING | VOID)
        assert (debit, credit) == (target.credit, target.debit)
        return
    assert target.flags & PENDING
    assert (debit, credit) == (target.debit, target.credit)
    if flags & POST:
        assert amount <= target.amount or flags & FORCED
    else:
        assert amount == target.amount


def _change_in_empty_holds(flags: int, amount: int, reserved: int) -> int:
    """Return 1 if the row opens a hold of amount 0, -1 if it ends one, and otherwise 0.

    No balance shows such holds. They are counted because they can still be raised, and so prevent a permanent closure.
    """
    if flags & PENDING:
        return 0 if amount else 1
    return -1 if flags & ENDING and not reserved else 0
