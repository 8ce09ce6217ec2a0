"""Moving money: the checks of one transfer in the order of CreateTransferResult, then the entry in the books.

There are four kinds of transfer, each with its own sequence of checks: a movement between two named accounts
(ordinary, pending, balancing), the settlement of a pending transfer (post, void), its adjustment, and a reversal.
batches.py calls `create` for each event after its own checks of chains and imports. These are the rules: the compiled
path (native/applying_rules.pxi) repeats the common ones, and asks here about all others.

A logged command keeps its meaning for ever, so version 1 commands follow the version 1 rules:
1. a post, void or reversal does not inherit its target's reference, and a reversal does not inherit its code;
2. an imported transfer may be dated before an expiry that is already in the books;
3. an overflow does not spend the transfer's id, although the same transfer could succeed once pending sums fall.

Version 4 adds metadata, MAKER_ONLY and the rules of permissions.py. Version 5 adds value dates and the CARD_FLAGS.

Version 6 changes these rules:
1. what is left to refund of a transfer is its amount less its net refund (tables/reversed_amounts.py);
2. a reversal may not have a value date before the day on which its target counts;
3. an open hold keeps an account from being closed permanently even if it reserves nothing;
4. a transfer whose value date a replay has dropped may be repeated with that date (ledger/tables/settings.py);
5. a refund that follows a reversed one and leaves something is marked as partial, because the sums no longer show that
   TAKE_REST cannot have made it.
"""

from itertools import islice
from typing import Final

from msgspec import structs

from raftpay.ledger.days import DAY_MAX, day_number
from raftpay.ledger.fields import encode_metadata, is_id
from raftpay.ledger.results import CreateTransferResult, Result, ResultClass
from raftpay.ledger.row import (
    ADJUST,
    CARD_FLAGS,
    FORCED,
    KEEP_REST,
    NOTE,
    PENDING,
    POST,
    REVERSAL,
    TAKE_REST,
    VOID,
    LedgerRow,
)
from raftpay.ledger.rules.permissions import (
    MAKER_ONLY,
    MASKED_RESULTS,
    TargetTransfer,
    is_in_prefix,
    is_visible,
    may_target,
)
from raftpay.ledger.rules.transfer_validation import (
    BALANCING,
    BALANCING_CREDIT,
    BALANCING_DEBIT,
    HAS_TARGET,
    check_form,
)
from raftpay.ledger.system_rows import captured_before, has_successor, hold_id
from raftpay.ledger.tables.accounts import CLOSED, FROZEN, LIMITS_CREDITS, LIMITS_DEBITS
from raftpay.ledger.tables.holds import EXPIRED, NANOSECONDS, POSTED, VOIDED, deadline, expiry_of
from raftpay.ledger.tables.ledger_tables import CLOSING, CLOSING_CREDIT, CLOSING_DEBIT, IMPORTED, LedgerTables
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

# ID_ALREADY_FAILED needs no recording: the id is in failed_ids already.
SPENDS_ID: Final = tuple(
    result.result_class is ResultClass.STATE and result is not CreateTransferResult.ID_ALREADY_FAILED
    for result in CreateTransferResult
)
_SPENDS_ID_V1: Final = tuple(
    is_recorded and not CreateTransferResult(number).name.startswith("OVERFLOWS_")
    for number, is_recorded in enumerate(SPENDS_ID)
)


class TransferCreator:
    """The Creator (batches.py) for transfers. Holds nothing but the books.

    version: of the command being applied.
    """

    imported_flag: Final = IMPORTED
    marks_partial_refunds = True

    def __init__(self, tables: LedgerTables) -> None:
        self.version = COMMAND_VERSION
        self._tables = tables
        self._accounts = tables.accounts
        self._transfers = tables.transfers

    def mark(self) -> tuple[int, int]:
        """A point to roll back to."""
        return len(self._transfers), self._transfers.last_timestamp

    def roll_back_to(self, mark: tuple[int, int]) -> None:
        count, last_timestamp = mark
        self._tables.roll_back_to(count, last_timestamp)

    def record(self, event: Transfer, result: Result) -> None:
        """Spends the id of a transfer that was refused because of the state at that moment."""
        # Once the hold is raised, a late copy of this capture would succeed, next to the one that replaced it.
        is_late_risk = event.flags & KEEP_REST and result is CreateTransferResult.EXCEEDS_PENDING_TRANSFER_AMOUNT
        if is_late_risk or (SPENDS_ID if self.version > 1 else _SPENDS_ID_V1)[result]:
            self._tables.record_failure(event.id, result)

    def create(self, event: Transfer, time: int) -> CreateTransferResult:
        """Enters the transfer, or returns why not. time: the event's, nanoseconds."""
        self._tables.step()
        transfer_id, flags, transfers = event.id, event.flags, self._transfers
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
        day, calendar = day_number(event.value_date), self._tables.calendar
        if not 0 < day <= min(DAY_MAX, calendar.day_of(event.timestamp if event.flags & IMPORTED else time)):
            return CreateTransferResult.VALUE_DATE_OUT_OF_RANGE
        if day <= calendar.closed:
            return CreateTransferResult.PERIOD_CLOSED
        target = self._target(event) if event.flags & REVERSAL and self.version >= NET_REFUNDS_VERSION else None
        if target is not None and day < calendar.value_day(target.value_date, target.timestamp):
            return CreateTransferResult.VALUE_DATE_OUT_OF_RANGE
        return CREATED

    def _mask_result(self, event: Transfer, result: CreateTransferResult) -> CreateTransferResult:
        """The result as a limited caller may know it."""
        credited, target = event.credit_account, self._transfers.target(event.target_id)
        if target is not None:
            credited = self._accounts.ids[target.debit if event.flags & REVERSAL else target.credit]
        return result if is_in_prefix(credited, self._tables.prefix) else MASKED_RESULTS[result]

    def _target(self, event: Transfer) -> LedgerRow | None:
        """None also if the id is that of a transaction, or the caller may not know the transfer."""
        target = self._transfers.target(event.target_id)
        return target if target is not None and target.flags != NOTE and is_visible(self._tables, target) else None

    def _may_target(self, event: Transfer, target: LedgerRow) -> bool:
        tables, ids = self._tables, self._accounts.ids
        named = TargetTransfer(target.flags, target.caller, ids[target.debit], ids[target.credit])
        return may_target(tables.access, tables.caller, event.flags, named)

    def find_existing(self, event: Transfer) -> CreateTransferResult | None:
        """How the event compares with the transfer that has its id; None if there is none."""
        found = self._transfers.find(event.id)
        if found is None:
            return None
        # A leg is never taken for a transfer that looks like it. Clients of older releases know this result.
        if (found.flags == NOTE or found.transaction_id) and is_visible(self._tables, found):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_FLAGS
        return self.compare(event, found)

    def compare(self, event: Transfer, found: LedgerRow) -> CreateTransferResult:
        """EXISTS, or the first field in which the two differ."""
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
        # A version 1 transfer is in the books as sent, without an inherited reference or code.
        references, codes = [event.reference], [event.code]
        if event.target_id:
            target = self._transfers.target(event.target_id)
            assert target is not None, "the command names it, so it is in memory or recalled"
            reference, code = self._reference_and_code(event, target)
            references.append(reference)
            codes.append(code)
        if found.reference not in references:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_REFERENCE
        if event.currency and event.currency != self._accounts.currencies[found.debit]:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CURRENCY
        if found.code not in codes:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CODE
        # Like the currency, metadata and the value date may be left out. An older client can only do that.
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
        """Whether the event asks for the amount that moved, including amounts that the ledger chose."""
        if event.flags & TAKE_REST:
            # If something is left to send back, the id was that of a partial refund. Refunds that were reversed since
            # still count here, so that the answer to a retry never changes.
            is_marked = self.version >= NET_REFUNDS_VERSION and found.expires_at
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
        """Reference and code of a post, void or reversal: its own, or else its target's."""
        if self.version == 1:
            return event.reference, event.code or (0 if event.flags & REVERSAL else target.code)
        return event.reference or target.reference, event.code or target.code

    # Movements between two accounts that the event names.

    def _transfer(self, event: Transfer, time: int) -> CreateTransferResult:
        accounts, flags = self._accounts, event.flags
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
        # After this point the transfer must succeed.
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
        """Whether an imported event is dated before an entry in the books: timestamps must ascend from row to row.

        A closed period counts as an entry at its end, because clients of 0.3.0 do not know PERIOD_CLOSED.
        """
        transfers = self._transfers
        if self._tables.calendar.is_closed_at(event.timestamp):
            return True
        last_expiry_at = 0 if self.version == 1 else transfers.last_expiry_at
        return event.timestamp <= max(transfers.last_timestamp, last_expiry_at)

    def _balance(self, amount: int, flags: int, debit: int, credit: int) -> int:
        """As much of the amount as the balances allow, whether or not the accounts are flagged with limits."""
        accounts = self._accounts
        if flags & BALANCING_DEBIT:
            funds = accounts.credits_posted[debit] + accounts.limits[debit]
            amount = min(amount, max(0, funds - accounts.debits_posted[debit] - accounts.debits_pending[debit]))
        if flags & BALANCING_CREDIT:
            used = accounts.credits_posted[credit] + accounts.credits_pending[credit]
            amount = min(amount, max(0, accounts.debits_posted[credit] - used))
        return amount

    # Settling or adjusting a pending transfer.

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
        """For the post of a closing hold. Nothing can reopen its accounts then, so no money may be left in them."""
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
        captured, prefix = captured_before(hold), self._tables.prefix
        rest = hold.amount if event.amount is None else event.amount - captured
        expires_at = deadline(time, event.timeout_s) or expiry_of(hold)
        grows = rest > hold.amount or 0 < expiry_of(hold) < expires_at
        may_debit = not prefix or is_in_prefix(self._accounts.ids[hold.debit], prefix)
        if not self._may_target(event, hold) or (grows and not may_debit):
            return CreateTransferResult.TARGET_NOT_PERMITTED
        if rest < 0:
            return CreateTransferResult.TOTAL_BELOW_CAPTURED
        # Like a void, giving back works on frozen and closed accounts. But a closing hold must stay as it is.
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
        # The money goes back, so the credited account is debited.
        debit, credit = target.credit, target.debit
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
        # The compiled path leaves every refund that follows a reversed one to this code.
        may_mark = amount < left and self.version >= NET_REFUNDS_VERSION and self.marks_partial_refunds
        is_marked = may_mark and bool(transfers.reversed_amounts.reversed_refunds.get(target.row))
        if is_marked:
            self._tables.use_cards()  # Versions before that lack the column.
        self._enter(event, time, target, amount=amount, is_marked=is_marked)
        if amount and transfers.reversed_amounts.of(target.row) > target.amount:
            self._tables.require_version(NET_REFUNDS_VERSION)
        return CREATED

    def _left_to_refund(self, target: LedgerRow) -> int:
        amounts = self._transfers.reversed_amounts
        refunded = amounts.net(target.row) if self.version >= NET_REFUNDS_VERSION else amounts.of(target.row)
        return max(0, target.amount - refunded)

    def _exceeds_an_ancestor(self, target: LedgerRow, amount: int) -> bool:
        """Whether the reversal would restore a refund whose place another refund has taken since."""
        if self.version < NET_REFUNDS_VERSION:
            return False
        refunded_again = islice(self._transfers.ancestors(target), 1, None, 2)
        return any(amount > self._left_to_refund(ancestor) for ancestor in refunded_again)

    # Checks that all kinds share.

    def _check_open(self, debit: int, credit: int, flags: int) -> CreateTransferResult:
        stops = CLOSED if flags & FORCED else FROZEN | CLOSED
        of_debit, of_credit = self._accounts.guards[debit] & stops, self._accounts.guards[credit] & stops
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
        """Whether the sums neither overflow nor exceed the accounts' limits."""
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
        """Which sum overflows; the last two results mean pending and posted together."""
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
        """Enters a settlement or reversal that has passed all checks. Must succeed."""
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
            expires_at=int(is_marked),
        )
