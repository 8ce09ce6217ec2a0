"""The rules for transfers. The checks run in the order of CreateTransferResult, and then the transfer is stored.

There are four kinds of transfer, each with its own sequence of checks: a transfer between two named accounts (ordinary,
pending or balancing), the settlement of a hold (post or void), the adjustment of a hold, and a reversal. batches.py
calls `create` for each event after its own checks of chains and imports. This module is the specification:
native/rules/batches.pxi repeats the common cases in compiled code, and calls this module for all others.

A logged command keeps its meaning permanently, so version 1 commands follow the version 1 rules:
1. a post, void or reversal does not inherit its target's reference, and a reversal does not inherit its code;
2. an imported transfer may be dated before an expiry that is already in the ledger;
3. after an overflow, the transfer's id stays free, so a late retry can succeed once the pending sums have fallen.

Version 4 adds metadata, MAKER_ONLY and the rules of permissions.py. Version 5 adds value dates and the CARD_FLAGS.

Version 6 changes these rules:
1. reversing a refund makes its amount refundable again (tables/reversed_amounts.py);
2. a reversal must not have a value date before the day on which its target counts;
3. an open hold, even of amount 0, prevents its accounts from being closed permanently;
4. if a replay had to drop a transfer's value date, a retry with that date still gets EXISTS (`was_redated`);
5. a partial refund is marked as partial if an earlier refund of the same transfer was reversed. A retry with TAKE_REST
   must not match a partial refund, and after such a reversal the sums alone cannot tell.
"""

from itertools import islice
from typing import Final

from msgspec import structs

from raftpay.ledger.days import DAY_MAX, day_number
from raftpay.ledger.fields import encode_metadata, is_id
from raftpay.ledger.flags import (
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
    PENDING,
    POST,
    REVERSAL,
    TAKE_REST,
    VOID,
)
from raftpay.ledger.records import spendable
from raftpay.ledger.results import CreateTransferResult, Result
from raftpay.ledger.row import PARTIAL_REFUND_MARK, LedgerRow
from raftpay.ledger.rules.permissions import MASKED_RESULTS, TargetTransfer, is_in_prefix, is_visible, may_target
from raftpay.ledger.rules.transfer_validation import check_form
from raftpay.ledger.spent_ids import spends_id
from raftpay.ledger.system_rows import captured_before, has_successor, hold_id
from raftpay.ledger.tables.holds import EXPIRED, NANOSECONDS, POSTED, VOIDED, deadline, expiry_of
from raftpay.ledger.tables.ledger_tables import LedgerTables
from raftpay.ledger.tables.settings import was_redated
from raftpay.ledger.types import (
    AMOUNT_MAX,
    CALLERS_VERSION,
    CARDS_VERSION,
    COMMAND_VERSION,
    NET_REFUNDS_VERSION,
    TIME_MAX,
    Transfer,
    TransferFlag,
)

CREATED: Final = CreateTransferResult.CREATED
_KNOWN_FLAGS: Final = sum(TransferFlag)


class TransferCreator:
    """Validates and applies transfers. It implements the EventCreator protocol of batches.py."""

    imported_flag: Final = IMPORTED
    marks_partial_refunds = True

    def __init__(self, tables: LedgerTables) -> None:
        # The version of the command that is being applied, which selects the rules.
        self.version = COMMAND_VERSION
        self._tables = tables
        self._accounts = tables.accounts
        self._transfers = tables.transfers

    def mark(self) -> tuple[int, int]:
        return len(self._transfers), self._transfers.last_timestamp

    def roll_back_to(self, mark: tuple[int, int]) -> None:
        count, last_timestamp = mark
        self._tables.roll_back_to(count, last_timestamp)

    def record(self, event: Transfer, result: Result) -> None:
        """Record the id as failed if the refusal spends it. In command version 1, an overflow did not."""
        if spends_id(result, flags=event.flags) and (self.version > 1 or not result.name.startswith("OVERFLOWS_")):
            self._tables.record_failure(event.id, result)

    def create(self, event: Transfer, time: int) -> CreateTransferResult:
        """Apply the transfer, or return the reason for refusing it. `time` is the event's time in nanoseconds."""
        self._tables.step()
        transfer_id = event.id
        flags = event.flags
        transfers = self._transfers
        if flags & ~_KNOWN_FLAGS or (flags & MAKER_ONLY and self.version < CALLERS_VERSION):
            return CreateTransferResult.RESERVED_FLAG
        uses_cards = flags & CARD_FLAGS or event.value_date
        if uses_cards and self.version < CARDS_VERSION:
            return CreateTransferResult.RESERVED_FLAG
        if transfer_id in transfers.rows or transfer_id in transfers.prefetched:
            existing = self.find_existing(event)
            assert existing is not None
            return existing
        if not is_id(transfer_id):
            return CreateTransferResult.ID_INVALID
        if transfer_id in self._tables.failed_ids:
            return CreateTransferResult.ID_ALREADY_FAILED
        result = check_form(event, self._accounts.rows)
        if result:
            return result
        if uses_cards:
            self._tables.use_cards()
            if result := self._check_value_date(event, time):
                return result
        if flags & (POST | VOID | ADJUST):
            result = self._settle(event, time)
        else:
            result = self._reverse(event, time) if flags & REVERSAL else self._transfer(event, time)
        return self._mask_result(event, result) if self._tables.prefix and result in MASKED_RESULTS else result

    def _check_value_date(self, event: Transfer, time: int) -> CreateTransferResult:
        if event.value_date is None:
            return CREATED
        day = day_number(event.value_date)
        calendar = self._tables.calendar
        if not 0 < day <= min(DAY_MAX, calendar.day_of(event.timestamp if event.flags & IMPORTED else time)):
            return CreateTransferResult.VALUE_DATE_OUT_OF_RANGE
        if day <= calendar.closed:
            return CreateTransferResult.PERIOD_CLOSED
        target = self._target(event) if event.flags & REVERSAL and self.version >= NET_REFUNDS_VERSION else None
        if target is not None and day < calendar.value_day(target.value_date, target.timestamp):
            return CreateTransferResult.VALUE_DATE_OUT_OF_RANGE
        return CREATED

    def _mask_result(self, event: Transfer, result: CreateTransferResult) -> CreateTransferResult:
        """Replace `result` with a vaguer one if the caller's token does not cover the credited account."""
        credited = event.credit_account
        target = self._transfers.target(event.target_id)
        if target is not None:
            credited = self._accounts.ids[target.debit if event.flags & REVERSAL else target.credit]
        return result if is_in_prefix(credited, self._tables.prefix) else MASKED_RESULTS[result]

    def _target(self, event: Transfer) -> LedgerRow | None:
        """Return the row named by `target_id`, or None if it is unknown, a transaction, or hidden from the caller."""
        target = self._transfers.target(event.target_id)
        return target if target is not None and target.flags != NOTE and is_visible(self._tables, target) else None

    def _may_target(self, event: Transfer, target: LedgerRow) -> bool:
        tables = self._tables
        ids = self._accounts.ids
        named = TargetTransfer(target.flags, target.caller, ids[target.debit], ids[target.credit])
        return may_target(tables.access, tables.caller, event.flags, named)

    def find_existing(self, event: Transfer) -> CreateTransferResult | None:
        """Return None if the transfer's id is new, EXISTS for a retry, or the result naming the first difference."""
        found = self._transfers.find(event.id)
        if found is None:
            return None
        # The id belongs to a transaction or to a leg, so this is no retry. Use a result that older clients know.
        if (found.flags == NOTE or found.transaction_id) and is_visible(self._tables, found):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_FLAGS
        return self.compare(event, found)

    def compare(self, event: Transfer, found: LedgerRow) -> CreateTransferResult:
        """Return EXISTS if `event` is a retry of the stored row, or else the result naming the first difference."""
        self._tables.step()
        account_ids = self._accounts.ids
        if not is_visible(self._tables, found):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT
        flags = event.flags if self.version < CARDS_VERSION else event.flags & ~TAKE_REST
        if flags != (found.flags & ~VOID if found.flags & ADJUST else found.flags):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_FLAGS
        if event.target_id != hold_id(found.target_id):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_TARGET_ID
        if event.timeout_s != found.timeout_s:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_TIMEOUT
        if not self._matches_account(event.debit_account, account_ids[found.debit], event.flags):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT
        if not self._matches_account(event.credit_account, account_ids[found.credit], event.flags):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CREDIT_ACCOUNT
        if not self._has_amount(event, found):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_AMOUNT
        # Command version 1 stored the reference and code as sent, and later versions fill in empty ones from the
        # target. Accept either form.
        references = [event.reference]
        codes = [event.code]
        if event.target_id:
            target = self._transfers.target(event.target_id)
            assert target is not None, "the command names it, so it is in memory or prefetched"
            reference, code = self._reference_and_code(event, target)
            references.append(reference)
            codes.append(code)
        if found.reference not in references:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_REFERENCE
        if event.currency and event.currency != self._accounts.currencies[found.debit]:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CURRENCY
        if found.code not in codes:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CODE
        # Compare the metadata and value date only if the retry has them, because older clients cannot send them.
        if event.metadata and encode_metadata(event.metadata) != found.metadata:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_METADATA
        if event.value_date is not None:
            day = found.value_date or self._tables.calendar.day_of(found.timestamp)
            asked = day_number(event.value_date)
            is_redated = self.version >= NET_REFUNDS_VERSION and was_redated(self._tables.settings, found, asked)
            if asked != day and not is_redated:
                return CreateTransferResult.EXISTS_WITH_DIFFERENT_VALUE_DATE
        return CreateTransferResult.EXISTS

    @staticmethod
    def _matches_account(named: str, account_id: str, flags: int) -> bool:
        return named == account_id or (not named and bool(flags & HAS_TARGET))

    def _has_amount(self, event: Transfer, found: LedgerRow) -> bool:
        """Return whether a retry's amount matches the stored row, even if the ledger chose that amount."""
        if event.flags & TAKE_REST:
            # TAKE_REST refunds all that is left, so it cannot match a partial refund. Use the gross refunded amount
            # here, so that reversing a refund never changes the result of a retry.
            is_marked = self.version >= NET_REFUNDS_VERSION and found.is_partial_refund
            is_partial = found.flags & REVERSAL and (
                is_marked or self._transfers.reversed_amounts.of(found.link) < found.target_amount
            )
            return event.amount is None and not is_partial
        if event.flags & ADJUST:
            return event.amount in (None, found.hold_total)
        if event.amount is None:
            return bool(event.flags & HAS_TARGET) and found.amount == found.target_amount
        return found.amount <= event.amount if event.flags & BALANCING else found.amount == event.amount

    def _reference_and_code(self, event: Transfer, target: LedgerRow) -> tuple[str, int]:
        """Return the reference and code to store for a post, void or reversal: its own, or else its target's."""
        if self.version == 1:
            return event.reference, event.code or (0 if event.flags & REVERSAL else target.code)
        return event.reference or target.reference, event.code or target.code

    # Transfers between two accounts that the event names.

    def _transfer(self, event: Transfer, time: int) -> CreateTransferResult:
        accounts = self._accounts
        flags = event.flags
        debit = accounts.rows.get(event.debit_account)
        if debit is None:
            return CreateTransferResult.DEBIT_ACCOUNT_NOT_FOUND
        credit = accounts.rows.get(event.credit_account)
        if credit is None:
            return CreateTransferResult.CREDIT_ACCOUNT_NOT_FOUND
        currency = accounts.currencies[debit]
        if currency != accounts.currencies[credit]:
            return CreateTransferResult.ACCOUNTS_MUST_HAVE_THE_SAME_CURRENCY
        if event.currency and event.currency != currency:
            return CreateTransferResult.TRANSFER_MUST_HAVE_THE_SAME_CURRENCY_AS_ACCOUNTS
        if flags & IMPORTED:
            result = self._check_import(event, debit, credit)
            if result:
                return result
        if result := self._check_open(debit, credit, flags):
            return result
        amount = event.amount
        if amount is None:
            own = accounts.credits_posted[debit] - accounts.debits_posted[debit]
            amount = max(0, own - accounts.debits_pending[debit])
        elif flags & BALANCING:
            amount = self._balance(amount, flags, debit, credit)
        result = self._check_limits(debit, credit, amount, flags, time + event.timeout_s * NANOSECONDS)
        if result:
            return result
        # All checks have passed, and nothing below may fail.
        timestamp = event.timestamp if flags & IMPORTED else time
        self._tables.enter(event, debit=debit, credit=credit, amount=amount, timestamp=timestamp, code=event.code)
        return CREATED

    def _check_import(self, event: Transfer, debit: int, credit: int) -> CreateTransferResult:
        created_at = self._accounts.created_at
        if self._regresses(event):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        if event.timestamp <= created_at[debit]:
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_POSTDATE_DEBIT_ACCOUNT
        if event.timestamp <= created_at[credit]:
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_POSTDATE_CREDIT_ACCOUNT
        return CreateTransferResult.IMPORTED_EVENT_TIMEOUT_MUST_BE_ZERO if event.timeout_s else CREATED

    def _regresses(self, event: Transfer) -> bool:
        """Return whether an imported transfer is too old: not later than every existing row, or in a closed period.

        Both cases share one result, because clients of release 0.3.0 do not know PERIOD_CLOSED.
        """
        transfers = self._transfers
        if self._tables.calendar.is_closed_at(event.timestamp):
            return True
        last_expiry_at = 0 if self.version == 1 else transfers.last_expiry_at
        return event.timestamp <= max(transfers.last_timestamp, last_expiry_at)

    def _balance(self, amount: int, flags: int, debit: int, credit: int) -> int:
        """Reduce a balancing transfer's amount to what the balances allow, even for accounts without limit flags."""
        accounts = self._accounts
        if flags & BALANCING_DEBIT:
            balance = accounts.credits_posted[debit] - accounts.debits_posted[debit]
            amount = min(amount, max(0, spendable(balance, accounts.debits_pending[debit], accounts.limits[debit])))
        if flags & BALANCING_CREDIT:
            used = accounts.credits_posted[credit] + accounts.credits_pending[credit]
            amount = min(amount, max(0, accounts.debits_posted[credit] - used))
        return amount

    # Posting, voiding and adjusting a hold.

    def _settle(self, event: Transfer, time: int) -> CreateTransferResult:
        target = self._target(event)
        if target is None:
            return CreateTransferResult.PENDING_TRANSFER_NOT_FOUND
        result = self._check_matches_pending(event, target)
        if result:
            return result
        if event.flags & ADJUST:
            return self._adjust(event, target, time)
        reserved = target.amount
        amount = reserved if event.amount is None else event.amount
        if amount > reserved and not event.flags & FORCED:
            return CreateTransferResult.EXCEEDS_PENDING_TRANSFER_AMOUNT
        if event.flags & VOID and amount < reserved:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_AMOUNT
        result = self._check_still_pending(target, time)
        if result:
            return result
        if not self._may_target(event, target):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        if event.flags & IMPORTED and self._regresses(event):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        if event.flags & POST and (result := self._check_post(event.flags, target, amount)):
            return result
        self._enter(event, time, target, amount=amount)
        if has_successor(event.flags, amount, reserved):
            total = captured_before(target) + reserved
            self._tables.continue_hold(target, rest=reserved - amount, total=total, expires_at=expiry_of(target))
        return CREATED

    def _check_post(self, flags: int, hold: LedgerRow, amount: int) -> CreateTransferResult:
        if hold.flags & CLOSING and flags & (FORCED | KEEP_REST) == FORCED:
            result = self._check_final(hold, amount)
        else:
            result = self._check_open(hold.debit, hold.credit, flags)
        if result or amount <= hold.amount:
            return result
        return self._check_limits(hold.debit, hold.credit, amount - hold.amount, flags, 0)

    def _check_final(self, hold: LedgerRow, amount: int) -> CreateTransferResult:
        """Refuse a post that closes an account permanently if money or holds would remain, or an account is closed."""
        accounts = self._accounts
        if accounts.guards[hold.debit] & CLOSED and not hold.flags & CLOSING_DEBIT:
            return CreateTransferResult.DEBIT_ACCOUNT_ALREADY_CLOSED
        if accounts.guards[hold.credit] & CLOSED and not hold.flags & CLOSING_CREDIT:
            return CreateTransferResult.CREDIT_ACCOUNT_ALREADY_CLOSED
        for flag, row, change in ((CLOSING_DEBIT, hold.debit, -amount), (CLOSING_CREDIT, hold.credit, amount)):
            left = accounts.credits_posted[row] - accounts.debits_posted[row] + change
            held = accounts.debits_pending[row] + accounts.credits_pending[row] - hold.amount
            empty_holds = self._tables.pendings.empty_holds.get(row, 0) - (hold.amount == 0)
            if hold.flags & flag and (left or held or (empty_holds and self.version >= NET_REFUNDS_VERSION)):
                return CreateTransferResult.ACCOUNT_NOT_EMPTY
        return CREATED

    def _adjust(self, event: Transfer, hold: LedgerRow, time: int) -> CreateTransferResult:
        if result := self._check_still_pending(hold, time):
            return result
        captured = captured_before(hold)
        prefix = self._tables.prefix
        rest = hold.amount if event.amount is None else event.amount - captured
        expires_at = deadline(time, event.timeout_s) or expiry_of(hold)
        grows = rest > hold.amount or 0 < expiry_of(hold) < expires_at
        may_debit = not prefix or is_in_prefix(self._accounts.ids[hold.debit], prefix)
        if not self._may_target(event, hold) or (grows and not may_debit):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        if rest < 0:
            return CreateTransferResult.TOTAL_BELOW_CAPTURED
        # A hold may be lowered even on a frozen or closed account. Raising or extending it needs open accounts, and so
        # does any change to a hold that closes an account.
        if (grows or hold.flags & CLOSING) and (result := self._check_open(hold.debit, hold.credit, 0)):
            return result
        if expires_at > TIME_MAX:
            return CreateTransferResult.OVERFLOWS_TIMEOUT
        if rest > hold.amount and (
            result := self._check_limits(hold.debit, hold.credit, rest - hold.amount, PENDING, 0)
        ):
            return result
        ending = structs.replace(event, flags=event.flags | VOID)
        self._enter(ending, time, hold, amount=hold.amount, hold_total=captured + rest)
        self._tables.continue_hold(hold, rest=rest, total=captured + rest, expires_at=expires_at)
        return CREATED

    def _check_matches_pending(self, event: Transfer, target: LedgerRow) -> CreateTransferResult:
        accounts = self._accounts
        if not target.flags & PENDING:
            return CreateTransferResult.PENDING_TRANSFER_NOT_PENDING
        if event.debit_account and event.debit_account != accounts.ids[target.debit]:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_DEBIT_ACCOUNT
        if event.credit_account and event.credit_account != accounts.ids[target.credit]:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_CREDIT_ACCOUNT
        if event.currency and event.currency != accounts.currencies[target.debit]:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_CURRENCY
        if event.code and event.code != target.code:
            return CreateTransferResult.PENDING_TRANSFER_HAS_DIFFERENT_CODE
        return CREATED

    def _check_still_pending(self, target: LedgerRow, time: int) -> CreateTransferResult:
        status = self._tables.pendings.status(target.link)
        if status == POSTED:
            return CreateTransferResult.PENDING_TRANSFER_ALREADY_POSTED
        if status == VOIDED:
            return CreateTransferResult.PENDING_TRANSFER_ALREADY_VOIDED
        if status == EXPIRED or 0 < expiry_of(target) <= time:
            return CreateTransferResult.PENDING_TRANSFER_EXPIRED
        return CREATED

    # Reversing a posted transfer.

    def _reverse(self, event: Transfer, time: int) -> CreateTransferResult:
        transfers = self._transfers
        target = self._target(event)
        if target is None:
            return CreateTransferResult.REVERSED_TRANSFER_NOT_FOUND
        debit = target.credit
        credit = target.debit
        if event.currency and event.currency != self._accounts.currencies[debit]:
            return CreateTransferResult.TRANSFER_MUST_HAVE_THE_SAME_CURRENCY_AS_ACCOUNTS
        if target.flags & (PENDING | VOID):
            return CreateTransferResult.REVERSED_TRANSFER_NOT_POSTED
        if not self._may_target(event, target):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        left = self._left_to_refund(target)
        amount = left if event.flags & TAKE_REST else target.amount if event.amount is None else event.amount
        if amount > left or (event.flags & TAKE_REST and not left) or self._exceeds_an_ancestor(target, amount):
            return CreateTransferResult.EXCEEDS_REVERSIBLE_AMOUNT
        if event.flags & IMPORTED and self._regresses(event):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        result = self._check_open(debit, credit, event.flags)
        if result:
            return result
        result = self._check_limits(debit, credit, amount, event.flags, 0)
        if result:
            return result
        # Mark a partial refund if an earlier refund was reversed, so that a retry with TAKE_REST cannot match it. The
        # compiled code leaves all such refunds to this method.
        may_mark = amount < left and self.version >= NET_REFUNDS_VERSION and self.marks_partial_refunds
        is_marked = may_mark and bool(transfers.reversed_amounts.reversed_refunds.get(target.row))
        if is_marked:
            # The mark is stored in a column that older command versions lack, so prevent a downgrade.
            self._tables.use_cards()
        self._enter(event, time, target, amount=amount, is_marked=is_marked)
        if amount and transfers.reversed_amounts.of(target.row) > target.amount:
            self._tables.require_version(NET_REFUNDS_VERSION)
        return CREATED

    def _left_to_refund(self, target: LedgerRow) -> int:
        amounts = self._transfers.reversed_amounts
        refunded = amounts.net(target.row) if self.version >= NET_REFUNDS_VERSION else amounts.of(target.row)
        return max(0, target.amount - refunded)

    def _exceeds_an_ancestor(self, target: LedgerRow, amount: int) -> bool:
        """Return whether reversing `target` by `amount` would refund an earlier payment beyond its amount.

        That can happen if `target` undid a refund of that payment, because reversing `target` restores the refund.
        """
        if self.version < NET_REFUNDS_VERSION:
            return False
        refunded_again = islice(self._transfers.ancestors(target), 1, None, 2)
        return any(amount > self._left_to_refund(ancestor) for ancestor in refunded_again)

    # Checks that all kinds of transfer share.

    def _check_open(self, debit: int, credit: int, flags: int) -> CreateTransferResult:
        stops = CLOSED if flags & FORCED else FROZEN | CLOSED
        of_debit = self._accounts.guards[debit] & stops
        of_credit = self._accounts.guards[credit] & stops
        if not of_debit | of_credit:
            return CREATED
        if of_debit & FROZEN:
            return CreateTransferResult.DEBIT_ACCOUNT_FROZEN
        if of_credit & FROZEN:
            return CreateTransferResult.CREDIT_ACCOUNT_FROZEN
        if of_debit & CLOSED:
            return CreateTransferResult.DEBIT_ACCOUNT_ALREADY_CLOSED
        return CreateTransferResult.CREDIT_ACCOUNT_ALREADY_CLOSED

    def _check_limits(self, debit: int, credit: int, amount: int, flags: int, expires_at: int) -> CreateTransferResult:
        """Return CREATED if the transfer causes no overflow and keeps both accounts within their limits."""
        accounts = self._accounts
        debits = accounts.debits_pending[debit] + accounts.debits_posted[debit] + amount
        credits = accounts.credits_pending[credit] + accounts.credits_posted[credit] + amount
        if debits > AMOUNT_MAX or credits > AMOUNT_MAX:
            return self._overflow(debit, credit, amount, flags)
        if expires_at > TIME_MAX:
            return CreateTransferResult.OVERFLOWS_TIMEOUT
        if flags & FORCED:
            return CREATED
        guards = accounts.guards
        if guards[debit] & LIMITS_DEBITS and debits > accounts.credits_posted[debit] + accounts.limits[debit]:
            return CreateTransferResult.EXCEEDS_CREDITS
        if guards[credit] & LIMITS_CREDITS and credits > accounts.debits_posted[credit]:
            return CreateTransferResult.EXCEEDS_DEBITS
        return CREATED

    def _overflow(self, debit: int, credit: int, amount: int, flags: int) -> CreateTransferResult:
        """Return the result that names the balance that would overflow.

        OVERFLOWS_DEBITS and OVERFLOWS_CREDITS mean that only the sum of pending and posted overflows.
        """
        accounts = self._accounts
        if flags & PENDING:
            if accounts.debits_pending[debit] + amount > AMOUNT_MAX:
                return CreateTransferResult.OVERFLOWS_DEBITS_PENDING
            if accounts.credits_pending[credit] + amount > AMOUNT_MAX:
                return CreateTransferResult.OVERFLOWS_CREDITS_PENDING
        if accounts.debits_posted[debit] + amount > AMOUNT_MAX:
            return CreateTransferResult.OVERFLOWS_DEBITS_POSTED
        if accounts.credits_posted[credit] + amount > AMOUNT_MAX:
            return CreateTransferResult.OVERFLOWS_CREDITS_POSTED
        if accounts.debits_pending[debit] + accounts.debits_posted[debit] + amount > AMOUNT_MAX:
            return CreateTransferResult.OVERFLOWS_DEBITS
        return CreateTransferResult.OVERFLOWS_CREDITS

    def _enter(
        self,
        event: Transfer,
        time: int,
        target: LedgerRow,
        *,
        amount: int,
        hold_total: int = 0,
        is_marked: bool = False,
    ) -> None:
        """Store a post, void, adjustment or reversal that has passed all checks. This cannot fail."""
        reference, code = self._reference_and_code(event, target)
        if reference != event.reference:
            event = structs.replace(event, reference=reference)
        timestamp = event.timestamp if event.flags & IMPORTED else time
        debit, credit = (target.credit, target.debit) if event.flags & REVERSAL else (target.debit, target.credit)
        self._tables.enter(
            event,
            debit=debit,
            credit=credit,
            amount=amount,
            timestamp=timestamp,
            code=code,
            target=target,
            hold_total=hold_total,
            expires_at=PARTIAL_REFUND_MARK if is_marked else 0,
        )
