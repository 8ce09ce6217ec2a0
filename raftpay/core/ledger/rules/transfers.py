"""Decides whether a transfer is created, is refused, or exists already. Begin with `TransferCreator.create`.

There are four kinds of transfer, each with its own section below:
1. a transfer between two accounts. With the flag PENDING it is a *hold*, which only reserves its amount;
2. a post, which pays a hold, or a void, which releases it;
3. an adjustment, which changes a hold's amount or deadline;
4. a reversal, which refunds an earlier payment.
The last three act on an earlier transfer, their *target*. The final section compares a retry with what is stored.

All checks come first, and storing cannot fail. A `check` method returns CREATED if it finds nothing wrong. `item` is
the transfer as it was sent (items.py), and `debit` and `credit` are the numbers of its accounts in the table of
accounts. An account's *guards* are its state and limits as bits, such as FROZEN, CLOSED and LIMITS_DEBITS.
A stored transfer is a *row* (row.py), which `tables.enter` adds. `tables.prefix` is the prefix of the account ids to
which the caller is limited, or "" if the caller is not limited. Rows of other accounts are hidden from such a caller.

A logged command keeps its meaning for ever, so some rules depend on its version. types.py lists the versions. One of
them, CARDS_VERSION, added the flags for card payments and new columns, such as the value date. `use_cards` records that
a ledger relies on that version, which prevents a downgrade.
"""

from functools import lru_cache
from typing import Final

from raftpay.core.ledger import row_arithmetic
from raftpay.core.ledger.items import Item
from raftpay.core.ledger.row_cells import Row
from raftpay.core.ledger.rules import permissions, transfer_validation
from raftpay.core.ledger.rules.batches import ItemCreator
from raftpay.core.ledger.rules.permissions import MASKED_RESULTS
from raftpay.core.ledger.tables.holds import EXPIRED, NEVER, POSTED, VOIDED
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.core.ledger.tables.settings import was_redated
from raftpay.model import continuations, fields
from raftpay.model.days import DAY_MAX
from raftpay.model.flags import (
    ADJUST,
    BALANCING,
    BALANCING_CREDIT,
    BALANCING_DEBIT,
    CARD_FLAGS,
    CLOSED,
    CLOSING,
    CLOSING_CREDIT,
    CLOSING_DEBIT,
    FORCED,
    FROZEN,
    HAS_TARGET,
    IMPORTED,
    KEEP_REST,
    LIMITS_CREDITS,
    LIMITS_DEBITS,
    MAKER_ONLY,
    NOTE,
    ONE_DIRECTION,
    ONLY_CREDITS,
    ONLY_DEBITS,
    PENDING,
    POST,
    REVERSAL,
    TAKE_REST,
    TARGETS_HOLD,
    VOID,
)
from raftpay.model.records import spendable
from raftpay.model.results import CREATED, CreateTransferResult, Result
from raftpay.model.spent_ids import spends_id
from raftpay.model.types import (
    AMOUNT_MAX,
    CALLERS_VERSION,
    CARDS_VERSION,
    COMMAND_VERSION,
    CORRECTIONS_VERSION,
    FREEZE_IDS_VERSION,
    NET_REFUNDS_VERSION,
    TIME_MAX,
    ZERO_HOLDS_VERSION,
    TransferFlag,
)
from raftpay.support.native import cells

_KNOWN_FLAGS: Final = sum(TransferFlag)
_OVERFLOW_RESULTS: Final = range(
    CreateTransferResult.OVERFLOWS_DEBITS_PENDING, CreateTransferResult.OVERFLOWS_TIMEOUT + 1
)
# A whole batch may be retried or refused, and looking up a member of an enum is slow.
_EXISTS: Final = CreateTransferResult.EXISTS
_spends_id: Final = lru_cache(maxsize=256)(spends_id)


class TransferCreator(ItemCreator):
    """Validates and applies transfers."""

    def __init__(self, tables: LedgerTables) -> None:
        super().__init__(IMPORTED, CREATED, _EXISTS)
        # The version of the command that is being applied, which selects the rules.
        self.version = COMMAND_VERSION
        # True while a replay makes a plain transfer in place of a post whose hold has expired (replays.py).
        self.stands_for_post = False
        # Whether a partial refund may be marked as such in its row (`_needs_partial_mark`). replays.py turns this off.
        self.marks_partial_refunds = True
        self._tables = tables
        self._accounts = tables.accounts
        self._transfers = tables.transfers
        # Each item fills these in again: the row to add, the row of its target, and the row that has its id already.
        self._new_row = Row()
        self._target = Row()
        self._stored = Row()

    def create(self, item: Item, time: int) -> CreateTransferResult:
        """Apply the transfer, or return the reason for refusing it. `time` is the item's time in nanoseconds."""
        self._tables.count_work()  # This only reports progress during a long command. The count is not replicated.
        flags = item.flags
        if flags & ~_KNOWN_FLAGS:
            return CreateTransferResult.RESERVED_FLAG
        if flags & MAKER_ONLY and self.version < CALLERS_VERSION:
            return CreateTransferResult.RESERVED_FLAG
        needs_cards_version = flags & CARD_FLAGS != 0 or item.has_value_date
        if needs_cards_version and self.version < CARDS_VERSION:
            return CreateTransferResult.RESERVED_FLAG
        # If the id is on disk, its row was prefetched before this command began.
        retry_result = self.compare_with_existing(item)
        if retry_result is not None:
            return retry_result
        if not fields.is_id(item.id):
            return CreateTransferResult.ID_INVALID
        if self._tables.failed_ids and item.id in self._tables.failed_ids:
            return CreateTransferResult.ID_ALREADY_FAILED
        result = transfer_validation.check_form(item)
        if result is not CREATED:
            return result
        if needs_cards_version:
            # This record stays even if the transfer is refused below. It is replicated state, so do not move the call.
            self._tables.use_cards()
            result = self._check_value_date(item, time)
            if result is not CREATED:
                return result
        if flags & TARGETS_HOLD:
            result = self._act_on_hold(item, time)
        elif flags & REVERSAL:
            result = self._reverse(item, time)
        else:
            result = self._transfer(item, time)
        # A caller that is limited to an account prefix must not learn the state of other people's accounts.
        if result is not CREATED and self._tables.prefix and result in MASKED_RESULTS:
            return self._mask_result(item, result)
        return result

    def record_refusal(self, item: Item, result: Result) -> None:
        """Remember the id as failed, if this refusal means that it must never succeed later (spent_ids.py)."""
        if result is _EXISTS:
            return
        # Before that version an overflow left the id free, and a replay of an old log must do the same.
        if self.version < CORRECTIONS_VERSION and result in _OVERFLOW_RESULTS:
            return
        if _spends_id(result, flags=item.flags):
            self._tables.record_failure(item.id, result)

    def set_savepoint(self) -> None:
        self._saved_end_row = self._transfers.end_row()
        self._saved_timestamp = self._transfers.last_timestamp

    def roll_back(self) -> None:
        self._tables.roll_back_to(self._saved_end_row, self._saved_timestamp)

    # Transfers between two accounts that the item names.

    def _transfer(self, item: Item, time: int) -> CreateTransferResult:
        accounts = self._accounts
        flags, debit, credit = item.flags, item.debit, item.credit
        if debit == cells.NOT_FOUND:
            return CreateTransferResult.DEBIT_ACCOUNT_NOT_FOUND
        if credit == cells.NOT_FOUND:
            return CreateTransferResult.CREDIT_ACCOUNT_NOT_FOUND
        currency = accounts.currency_of(debit)
        if currency != accounts.currency_of(credit):
            return CreateTransferResult.ACCOUNTS_MUST_HAVE_THE_SAME_CURRENCY
        if item.currency and item.currency != currency:
            return CreateTransferResult.TRANSFER_MUST_HAVE_THE_SAME_CURRENCY_AS_ACCOUNTS
        if flags & IMPORTED:
            result = self._check_import(item)
            if result is not CREATED:
                return result
        result = self._check_open(debit, credit, flags)
        if result is not CREATED:
            return result
        amount = item.amount
        if not item.has_amount:
            # This is a TAKE_REST: move all that is not reserved, without using an overdraft.
            amount = max(0, accounts.balance_of(debit) - accounts.debits_pending_of(debit))
        elif flags & BALANCING:
            amount = self._balancing_amount(amount, flags, debit, credit)
        expires_at = row_arithmetic.deadline(time, item.timeout_s)
        result = self._check_limits(debit, credit, amount, flags, expires_at)
        if result is not CREATED:
            return result
        # All checks have passed, and nothing below may fail.
        self._tables.enter(self._draft(item, time, amount), None)
        return CREATED

    def _check_import(self, item: Item) -> CreateTransferResult:
        if self._is_too_old(item):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        if item.timestamp <= self._accounts.created_at_of(item.debit):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_POSTDATE_DEBIT_ACCOUNT
        if item.timestamp <= self._accounts.created_at_of(item.credit):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_POSTDATE_CREDIT_ACCOUNT
        if item.timeout_s:
            return CreateTransferResult.IMPORTED_EVENT_TIMEOUT_MUST_BE_ZERO
        return CREATED

    def _is_too_old(self, item: Item) -> bool:
        """Return whether an imported transfer is too old: not later than every existing row, or in a closed period.

        Both cases share one result. Another one would need a new command version.
        """
        transfers = self._transfers
        if self._tables.calendar.is_closed_at(item.timestamp):
            return True
        # `last_timestamp` leaves out the rows that record expiries of holds. Older versions let an import predate them.
        if self.version < CORRECTIONS_VERSION:
            return item.timestamp <= transfers.last_timestamp
        return item.timestamp <= max(transfers.last_timestamp, transfers.last_expiry_at)

    def _balancing_amount(self, amount: int, flags: int, debit: int, credit: int) -> int:
        """Reduce a balancing transfer's amount to what the balances allow, even for accounts without limit flags."""
        accounts = self._accounts
        if flags & BALANCING_DEBIT:
            available = spendable(
                accounts.balance_of(debit), accounts.debits_pending_of(debit), accounts.limit_of(debit)
            )
            amount = min(amount, max(0, available))
        if flags & BALANCING_CREDIT:
            room = accounts.debits_posted_of(credit) - accounts.credits_of(credit)
            amount = min(amount, max(0, room))
        return amount

    # Posting or voiding a hold.

    def _act_on_hold(self, item: Item, time: int) -> CreateTransferResult:
        """Post, void or adjust the hold that `item` targets, or return the reason for refusing."""
        hold = self._find_target(item)
        if hold is None:
            return CreateTransferResult.PENDING_TRANSFER_NOT_FOUND
        result = self._check_matches_hold(item, hold)
        if result is not CREATED:
            return result
        if item.flags & ADJUST:
            return self._adjust(item, hold, time)
        reserved = hold.amount
        amount = item.amount if item.has_amount else reserved
        if amount > reserved and not item.flags & FORCED:
            return CreateTransferResult.EXCEEDS_PENDING_TRANSFER_AMOUNT
        if item.flags & VOID and amount < reserved:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_AMOUNT
        result = self._check_still_pending(hold, time)
        if result is not CREATED:
            return result
        if not self._may_target(item, hold):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        if item.flags & IMPORTED and self._is_too_old(item):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        if item.flags & POST:
            result = self._check_post(item.flags, hold, amount)
            if result is not CREATED:
                return result
        row = self._draft_with_target(item, time, hold, amount)
        self._tables.enter(row, hold)
        if continuations.has_continuation(item.flags, amount, reserved):
            # Only a part was posted, and a new row keeps the rest reserved.
            total = hold.captured_before() + reserved
            self._tables.continue_hold(hold, row, rest=reserved - amount, total=total, expires_at=hold.expiry())
        return CREATED

    def _check_matches_hold(self, item: Item, hold: Row) -> CreateTransferResult:
        if not hold.flags & PENDING:
            return CreateTransferResult.PENDING_TRANSFER_NOT_PENDING
        if item.debit_account and item.debit != hold.debit:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_DEBIT_ACCOUNT
        if item.credit_account and item.credit != hold.credit:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_CREDIT_ACCOUNT
        if item.currency and item.currency != self._accounts.currency_of(hold.debit):
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_CURRENCY
        if item.code and item.code != hold.code:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_CODE
        return CREATED

    def _check_still_pending(self, hold: Row, time: int) -> CreateTransferResult:
        status = self._tables.holds.status(hold.hold_number())
        if status == POSTED:
            return CreateTransferResult.PENDING_TRANSFER_ALREADY_POSTED
        if status == VOIDED:
            return CreateTransferResult.PENDING_TRANSFER_ALREADY_VOIDED
        expires_at = hold.expiry()
        is_overdue = expires_at != NEVER and expires_at <= time
        if status == EXPIRED or is_overdue:
            return CreateTransferResult.PENDING_TRANSFER_EXPIRED
        return CREATED

    def _check_post(self, flags: int, hold: Row, amount: int) -> CreateTransferResult:
        # A CLOSING hold keeps an account closed until the hold is voided or expires. Only a FORCED post of it is
        # accepted. That must end the hold (no KEEP_REST), and so nothing is left that could reopen the account.
        closes_permanently = hold.flags & CLOSING != 0 and flags & FORCED != 0 and not flags & KEEP_REST
        if closes_permanently:
            result = self._check_permanent_closing(hold, amount)
        else:
            result = self._check_open(hold.debit, hold.credit, flags)
        if result is not CREATED:
            return result
        # What the hold has reserved was checked when it was placed. Only a FORCED post can exceed that.
        if amount > hold.amount:
            return self._check_limits(hold.debit, hold.credit, amount - hold.amount, flags, NEVER)
        return CREATED

    def _check_permanent_closing(self, hold: Row, amount: int) -> CreateTransferResult:
        """Refuse a post that closes an account permanently if money or holds would remain, or an account is closed."""
        accounts = self._accounts
        # The hold itself has closed the accounts that its flags name, which is no reason to refuse.
        if accounts.guards_of(hold.debit) & CLOSED and not hold.flags & CLOSING_DEBIT:
            return CreateTransferResult.DEBIT_ACCOUNT_ALREADY_CLOSED
        if accounts.guards_of(hold.credit) & CLOSED and not hold.flags & CLOSING_CREDIT:
            return CreateTransferResult.CREDIT_ACCOUNT_ALREADY_CLOSED
        if hold.flags & CLOSING_DEBIT and not self._is_emptied(hold.debit, hold, balance_change=-amount):
            return CreateTransferResult.ACCOUNT_NOT_EMPTY
        if hold.flags & CLOSING_CREDIT and not self._is_emptied(hold.credit, hold, balance_change=amount):
            return CreateTransferResult.ACCOUNT_NOT_EMPTY
        return CREATED

    def _is_emptied(self, account: int, hold: Row, balance_change: int) -> bool:
        """Return whether posting `hold` leaves the account with no money and no other hold."""
        accounts = self._accounts
        balance_after = accounts.balance_of(account) + balance_change
        reserved_after = accounts.debits_pending_of(account) + accounts.credits_pending_of(account) - hold.amount
        if balance_after != 0 or reserved_after != 0:
            return False
        if self.version < ZERO_HOLDS_VERSION:
            return True
        # Holds of amount 0 show in no balance, so they are counted separately.
        zero_hold_count = self._tables.holds.empty_holds.get(account, 0)
        if hold.amount == 0:
            zero_hold_count -= 1
        return zero_hold_count == 0

    # Adjusting a hold.

    def _adjust(self, item: Item, hold: Row, time: int) -> CreateTransferResult:
        """Give a hold a new total or deadline. The total includes what has been captured (posted) of it so far."""
        result = self._check_still_pending(hold, time)
        if result is not CREATED:
            return result
        captured = hold.captured_before()
        rest = item.amount - captured if item.has_amount else hold.amount
        old_expires_at = hold.expiry()
        expires_at = row_arithmetic.deadline(time, item.timeout_s) if item.timeout_s else old_expires_at
        is_raised = rest > hold.amount
        is_extended = old_expires_at != NEVER and expires_at > old_expires_at
        if not self._may_target(item, hold):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        if (is_raised or is_extended) and not permissions.owns(self._tables, self._tables.prefix, hold.debit):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        if rest < 0:
            return CreateTransferResult.TOTAL_BELOW_CAPTURED
        # A hold may be lowered even on a frozen or closed account, unless it is a hold that closes an account.
        if is_raised or is_extended or hold.flags & CLOSING:
            result = self._check_open(hold.debit, hold.credit, flags=0)
            if result is not CREATED:
                return result
        if expires_at > TIME_MAX:
            return CreateTransferResult.OVERFLOWS_TIMEOUT
        if is_raised:
            result = self._check_limits(hold.debit, hold.credit, rest - hold.amount, PENDING, NEVER)
            if result is not CREATED:
                return result
        # Rows never change. So void the hold's present row, and add a new one that reserves the rest.
        void = self._draft_with_target(item, time, hold, hold.amount)
        void.flags |= VOID
        void.hold_total = captured + rest
        self._tables.enter(void, hold)
        self._tables.continue_hold(hold, void, rest=rest, total=captured + rest, expires_at=expires_at)
        return CREATED

    # Reversing a posted transfer.

    def _reverse(self, item: Item, time: int) -> CreateTransferResult:
        target = self._find_target(item)
        if target is None:
            return CreateTransferResult.REVERSED_TRANSFER_NOT_FOUND
        # The money goes back, so the accounts swap sides.
        debit = target.credit
        credit = target.debit
        if item.currency and item.currency != self._accounts.currency_of(debit):
            return CreateTransferResult.TRANSFER_MUST_HAVE_THE_SAME_CURRENCY_AS_ACCOUNTS
        if target.flags & (PENDING | VOID):
            return CreateTransferResult.REVERSED_TRANSFER_NOT_POSTED
        if not self._may_target(item, target):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        refundable = self._left_to_refund(target.row, target.amount)
        if item.flags & TAKE_REST:
            if refundable == 0:
                return CreateTransferResult.EXCEEDS_REVERSIBLE_AMOUNT
            amount = refundable
        else:
            amount = item.amount if item.has_amount else target.amount
        if amount > refundable or self._exceeds_an_ancestor(target, amount):
            return CreateTransferResult.EXCEEDS_REVERSIBLE_AMOUNT
        if item.flags & IMPORTED and self._is_too_old(item):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        result = self._check_open(debit, credit, item.flags)
        if result is not CREATED:
            return result
        result = self._check_limits(debit, credit, amount, item.flags, NEVER)
        if result is not CREATED:
            return result
        row = self._draft_with_target(item, time, target, amount)
        row.debit, row.credit = debit, credit
        if amount < refundable and self._needs_partial_mark(target):
            row.mark_partial_refund()
            self._tables.use_cards()  # The mark's column came with CARDS_VERSION.
        self._tables.enter(row, target)
        if amount > 0:
            # This includes refunds that were reversed.
            gross_refunded = self._transfers.reversed_amounts.of(target.row)
            if gross_refunded > target.amount:
                self._tables.require_version(NET_REFUNDS_VERSION)  # Older rules would see too large a refund.
        return CREATED

    def _left_to_refund(self, row: int, amount: int) -> int:
        """Return how much of a row's amount can still be refunded. In older versions, even a reversed refund counts."""
        amounts = self._transfers.reversed_amounts
        refunded = amounts.net(row) if self.version >= NET_REFUNDS_VERSION else amounts.of(row)
        return max(0, amount - refunded)

    def _needs_partial_mark(self, target: Row) -> bool:
        """Return whether a partial refund of `target` must say in its row that it is partial.

        A retry with TAKE_REST must not match a stored refund that was partial. Usually the sum of the target's refunds
        shows that, but not once an earlier refund was reversed. Say 60 of 100 are refunded, that refund is reversed,
        and 50 are refunded. The refunds add up to 110, although 50 are left. So the row then needs a mark.
        """
        if self.version < NET_REFUNDS_VERSION or not self.marks_partial_refunds:
            return False
        return bool(self._transfers.reversed_amounts.reversed_refunds.get(target.row))

    def _exceeds_an_ancestor(self, target: Row, amount: int) -> bool:
        """Return whether reversing `target` by `amount` would refund an earlier payment beyond its amount.

        For example, a payment is refunded, `target` undoes that refund, and the payment is refunded a second time.
        Reversing `target` would now restore the first refund, on top of the second.
        """
        if self.version < NET_REFUNDS_VERSION or not target.flags & REVERSAL:
            return False
        # In that example the ancestors are [first refund, payment]. A longer chain goes on in such pairs, and the
        # second of each pair is refunded again.
        refunded_again = self._transfers.ancestors(target)[1::2]
        return any(amount > self._left_to_refund(ancestor.row, ancestor.amount) for ancestor in refunded_again)

    # What several kinds of transfer share.

    def _check_open(self, debit: int, credit: int, flags: int) -> CreateTransferResult:
        """Refuse a transfer if an account is closed or frozen. A FORCED transfer ignores a freeze."""
        blocking_states = CLOSED if flags & FORCED else FROZEN | CLOSED
        debit_state = self._accounts.guards_of(debit) & blocking_states
        credit_state = self._accounts.guards_of(credit) & blocking_states
        if not debit_state and not credit_state:
            return CREATED
        # A freeze of one direction lets the other direction pass, unless the transfer would close the account. It also
        # lets a post pass, because that money was promised before the freeze. But a limited caller must not empty its
        # own frozen account through a hold.
        if flags & POST or self.stands_for_post:
            debit_passes = credit_passes = ONE_DIRECTION
            prefix = self._tables.prefix
            if self.version >= FREEZE_IDS_VERSION and prefix and permissions.owns(self._tables, prefix, debit):
                debit_passes = ONLY_CREDITS
        else:
            debit_passes = 0 if flags & CLOSING_DEBIT else ONLY_CREDITS
            credit_passes = 0 if flags & CLOSING_CREDIT else ONLY_DEBITS
        if debit_state & FROZEN and not self._accounts.guards_of(debit) & debit_passes:
            return CreateTransferResult.DEBIT_ACCOUNT_FROZEN
        if credit_state & FROZEN and not self._accounts.guards_of(credit) & credit_passes:
            return CreateTransferResult.CREDIT_ACCOUNT_FROZEN
        if debit_state & CLOSED:
            return CreateTransferResult.DEBIT_ACCOUNT_ALREADY_CLOSED
        if credit_state & CLOSED:
            return CreateTransferResult.CREDIT_ACCOUNT_ALREADY_CLOSED
        return CREATED

    def _check_limits(self, debit: int, credit: int, amount: int, flags: int, expires_at: int) -> CreateTransferResult:
        """Return CREATED if the transfer causes no overflow and keeps both accounts within their limits."""
        accounts = self._accounts
        debits = accounts.debits_of(debit) + amount
        credits = accounts.credits_of(credit) + amount
        if debits > AMOUNT_MAX or credits > AMOUNT_MAX:
            return self._overflow_result(debit, credit, amount, flags)
        if expires_at > TIME_MAX:
            return CreateTransferResult.OVERFLOWS_TIMEOUT
        if flags & FORCED:
            return CREATED
        limits_debits = accounts.guards_of(debit) & LIMITS_DEBITS
        if limits_debits and debits > accounts.credits_posted_of(debit) + accounts.limit_of(debit):
            return CreateTransferResult.EXCEEDS_CREDITS
        limits_credits = accounts.guards_of(credit) & LIMITS_CREDITS
        if limits_credits and credits > accounts.debits_posted_of(credit):
            return CreateTransferResult.EXCEEDS_DEBITS
        return CREATED

    def _overflow_result(self, debit: int, credit: int, amount: int, flags: int) -> CreateTransferResult:
        """Return the result that names the balance that would overflow.

        OVERFLOWS_DEBITS and OVERFLOWS_CREDITS mean that only the sum of pending and posted overflows.
        """
        accounts = self._accounts
        if flags & PENDING:
            if accounts.debits_pending_of(debit) + amount > AMOUNT_MAX:
                return CreateTransferResult.OVERFLOWS_DEBITS_PENDING
            if accounts.credits_pending_of(credit) + amount > AMOUNT_MAX:
                return CreateTransferResult.OVERFLOWS_CREDITS_PENDING
        if accounts.debits_posted_of(debit) + amount > AMOUNT_MAX:
            return CreateTransferResult.OVERFLOWS_DEBITS_POSTED
        if accounts.credits_posted_of(credit) + amount > AMOUNT_MAX:
            return CreateTransferResult.OVERFLOWS_CREDITS_POSTED
        if accounts.debits_of(debit) + amount > AMOUNT_MAX:
            return CreateTransferResult.OVERFLOWS_DEBITS
        return CreateTransferResult.OVERFLOWS_CREDITS

    def _check_value_date(self, item: Item, time: int) -> CreateTransferResult:
        if not item.has_value_date:
            return CREATED
        day = item.value_date
        calendar = self._tables.calendar
        booked_at = item.timestamp if item.flags & IMPORTED else time
        latest_day = min(DAY_MAX, calendar.day_of(booked_at))
        if not 0 < day <= latest_day:
            return CreateTransferResult.VALUE_DATE_OUT_OF_RANGE
        if day <= calendar.closed:
            return CreateTransferResult.PERIOD_CLOSED
        if item.flags & REVERSAL and self.version >= NET_REFUNDS_VERSION:
            # A refund must not count on an earlier day than its payment.
            target = self._find_target(item)
            if target is not None and day < calendar.value_day(target.value_date, target.timestamp):
                return CreateTransferResult.VALUE_DATE_OUT_OF_RANGE
        return CREATED

    def _mask_result(self, item: Item, result: CreateTransferResult) -> CreateTransferResult:
        """Replace `result` with a vaguer one if the caller's token does not cover the credited account."""
        credit_account = item.credit_account
        target = self._transfers.read_target(item, self._target)
        if target is not None:
            credit_account = self._accounts.ids.text(target.debit if item.flags & REVERSAL else target.credit)
        return result if permissions.is_in_prefix(credit_account, self._tables.prefix) else MASKED_RESULTS[result]

    def _find_target(self, item: Item) -> Row | None:
        """Return the row named by `target_id`, or None if it is unknown, a transaction, or hidden from the caller."""
        target = self._transfers.read_target(item, self._target)
        if target is None:
            return None
        is_transaction = target.flags == NOTE  # A transaction's id names a row of its own, with only this flag.
        if is_transaction or not permissions.is_visible(self._tables, target.debit, target.credit):
            return None
        return target

    def _may_target(self, item: Item, target: Row) -> bool:
        return permissions.may_target(self._tables, self._tables.caller, item.flags, target)

    def _draft(self, item: Item, time: int, amount: int) -> Row:
        """Return the row for a transfer that has passed all checks. `amount` is what actually moves."""
        row = self._new_row
        row.id, row.key = item.id, item.key
        row.debit = item.debit
        row.credit = item.credit
        row.amount = amount
        row.timestamp = item.timestamp if item.flags & IMPORTED else time
        row.code = item.code
        # TAKE_REST asked the rules to compute the amount. The row stores that amount, and not the flag.
        row.flags = item.flags & ~TAKE_REST
        row.reference = item.reference
        row.timeout_s = item.timeout_s
        row.caller = self._tables.caller
        row.metadata = item.metadata
        row.value_date = item.value_date
        row.hold_total = row.expires_at = 0
        return row

    def _draft_with_target(self, item: Item, time: int, target: Row, amount: int) -> Row:
        """Return the row for a post, void, adjustment or reversal, with what it inherits from its target."""
        row = self._draft(item, time, amount)
        row.debit, row.credit = target.debit, target.credit
        row.reference = self._reference_for(item, target)
        row.code = self._code_for(item, target)
        row.metadata = item.metadata or target.metadata
        return row

    def _reference_for(self, item: Item, target: Row) -> str:
        """Return the reference to store for a post, void or reversal: its own, or else its target's."""
        may_inherit = self.version >= CORRECTIONS_VERSION
        return target.reference if may_inherit and not item.reference else item.reference

    def _code_for(self, item: Item, target: Row) -> int:
        """Return the code to store for a post, void or reversal: its own, or else its target's."""
        may_inherit = self.version >= CORRECTIONS_VERSION or not item.flags & REVERSAL
        return target.code if may_inherit and not item.code else item.code

    # Comparing a retry with the stored transfer.

    def compare_with_existing(self, item: Item) -> CreateTransferResult | None:
        """Return None if the transfer's id is new, EXISTS for a retry, or the result naming the first difference."""
        stored = self._transfers.read_existing(item, self._stored)
        if stored is None:
            return None
        is_transaction = stored.flags == NOTE
        belongs_to_transaction = is_transaction or stored.transaction_id != ""
        if belongs_to_transaction and permissions.is_visible(self._tables, stored.debit, stored.credit):
            # The id belongs to a transaction or a leg, so this is no retry. The command version fixes the result.
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_FLAGS
        return self.compare(item, stored)

    def compare(self, item: Item, stored: Row) -> CreateTransferResult:
        """Return EXISTS if `item` is a retry of the stored row, or else the result naming the first difference."""
        self._tables.count_work()
        if not permissions.is_visible(self._tables, stored.debit, stored.credit):
            # The caller may learn only that the id is taken.
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT
        # A row never stores TAKE_REST, and the row of an adjustment has VOID added.
        sent_flags = item.flags if self.version < CARDS_VERSION else item.flags & ~TAKE_REST
        stored_flags = stored.flags & ~VOID if stored.flags & ADJUST else stored.flags
        if sent_flags != stored_flags:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_FLAGS
        # The rows of a changed hold "ID" are "ID 1", "ID 2" and so on. `hold_id` drops that number, if there is one.
        if item.target_id != continuations.hold_id(stored.target_id):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_TARGET_ID
        if item.timeout_s != stored.timeout_s:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_TIMEOUT
        if not _matches_account(item.debit_account, item.debit, stored.debit, item.flags):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT
        if not _matches_account(item.credit_account, item.credit, stored.credit, item.flags):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CREDIT_ACCOUNT
        if not self._matches_amount(item, stored):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_AMOUNT
        # Command version 1 stored the reference and code as sent, and later versions fill in empty ones from the
        # target. Accept either form.
        reference, code = item.reference, item.code
        if item.target_id:
            target = self._transfers.read_target(item, self._target)
            assert target is not None, "the command names it, so it is in memory or prefetched"
            reference, code = self._reference_for(item, target), self._code_for(item, target)
        if stored.reference not in (item.reference, reference):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_REFERENCE
        if item.currency and item.currency != self._accounts.currency_of(stored.debit):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CURRENCY
        if stored.code not in (item.code, code):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CODE
        # Compare the metadata and value date only if the retry has them. The command version fixes that.
        if item.metadata and item.metadata != stored.metadata:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_METADATA
        if item.has_value_date and not self._matches_value_date(item.value_date, stored):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_VALUE_DATE
        return _EXISTS

    def _matches_amount(self, item: Item, stored: Row) -> bool:
        """Return whether a retry's amount matches the stored row, even if the ledger chose that amount."""
        if item.flags & TAKE_REST:
            # A row does not say whether it was sent with TAKE_REST or with a fixed amount. So any stored amount
            # matches, except that of a refund which is known to be partial (docs/reference/ledger-rules.md).
            return not item.has_amount and not self._is_partial_refund(stored)
        if item.flags & ADJUST:
            return not item.has_amount or item.amount == stored.hold_total
        if not item.has_amount:
            # No amount means all of the target's.
            return bool(item.flags & HAS_TARGET) and stored.amount == stored.target_amount
        if item.flags & BALANCING:
            return stored.amount <= item.amount
        return stored.amount == item.amount

    def _is_partial_refund(self, stored: Row) -> bool:
        """Return whether this is a refund that is marked as partial, or whose target's refunds fall short so far."""
        if not stored.flags & REVERSAL:
            return False
        if self.version >= NET_REFUNDS_VERSION and stored.is_marked_partial_refund():
            return True
        # Count even the refunds that were reversed, so that reversing one never changes the result of a retry.
        gross_refunded = self._transfers.reversed_amounts.of(stored.target_row())
        return gross_refunded < stored.target_amount

    def _matches_value_date(self, sent_day: int, stored: Row) -> bool:
        stored_day = stored.value_date or self._tables.calendar.day_of(stored.timestamp)
        if sent_day == stored_day:
            return True
        # A replay after data loss may have had to drop the date that was sent (replays.py).
        return self.version >= NET_REFUNDS_VERSION and was_redated(self._tables.settings, stored, sent_day)


def _matches_account(sent_id: str, sent: int, stored: int, flags: int) -> bool:
    """Return whether a retry names the stored account. `sent` is the number of the account `sent_id`."""
    # A transfer with a target may leave its accounts out.
    return sent == stored if sent_id else bool(flags & HAS_TARGET)
