"""Moving money: the checks of one transfer in the order of CreateTransferResult, then the entry in the books.

There are three kinds of transfer, each with its own sequence of checks: a movement between two named accounts
(ordinary, pending, balancing), the settlement of a pending transfer (post, void), and a reversal. batches.py calls
`create` for each event after its own checks of chains and imports. These are the rules: the compiled path
(native/applying_rules.pxi) repeats the common ones, and asks here about all others.

A logged command keeps its meaning for ever, so version 1 commands follow the version 1 rules:
1. a post, void or reversal does not inherit its target's reference, and a reversal does not inherit its code;
2. an imported transfer may be dated before an expiry that is already in the books;
3. an overflow does not spend the transfer's id, although the same transfer could succeed once pending sums fall.

Version 4 adds metadata, MAKER_ONLY and the rules of permissions.py.
"""

from collections.abc import Container
from typing import Final

from msgspec import structs

from raftpay.ledger.metadata import is_metadata, text_of
from raftpay.ledger.results import CreateTransferResult, Result, ResultClass
from raftpay.ledger.row import Movement
from raftpay.ledger.rules.forms import is_amount, is_code, is_id, is_reference
from raftpay.ledger.rules.permissions import MAKER_ONLY, OF_FOREIGN_CREDIT, Target, is_theirs, is_visible, may_target
from raftpay.ledger.tables.accounts import CLOSED, FROZEN, LIMITS_CREDITS, LIMITS_DEBITS
from raftpay.ledger.tables.books import CLOSING, IMPORTED, Books
from raftpay.ledger.tables.pendings import EXPIRED, NANOSECONDS, POSTED, VOIDED, expiry_of
from raftpay.ledger.transfers import NOTE, PENDING, POST, REVERSAL, VOID
from raftpay.ledger.types import AMOUNT_MAX, CALLERS_VERSION, COMMAND_VERSION, TIME_MAX, Transfer, TransferFlag

CREATED: Final = CreateTransferResult.CREATED
_KNOWN_FLAGS: Final = sum(TransferFlag)
_BALANCING_DEBIT: Final = int(TransferFlag.BALANCING_DEBIT)
_BALANCING_CREDIT: Final = int(TransferFlag.BALANCING_CREDIT)
_BALANCING: Final = _BALANCING_DEBIT | _BALANCING_CREDIT
_SETTLING: Final = POST | VOID
_TARGETED: Final = POST | VOID | REVERSAL
_KINDS: Final = PENDING | _TARGETED

# ID_ALREADY_FAILED needs no recording: the id is in failed_ids already.
RECORDED: Final = tuple(
    result.result_class is ResultClass.STATE and result is not CreateTransferResult.ID_ALREADY_FAILED
    for result in CreateTransferResult
)
_RECORDED_1: Final = tuple(
    is_recorded and not CreateTransferResult(number).name.startswith("OVERFLOWS_")
    for number, is_recorded in enumerate(RECORDED)
)


def check_form(event: Transfer, known: Container[str]) -> CreateTransferResult:
    """The checks that need only the event itself. Returns CREATED if its form is valid.

    known: ids of existing accounts. Looking one up costs a third of validating it again.
    """
    flags = event.flags
    kind = flags & _KINDS
    if kind & (kind - 1) or (kind & _TARGETED and flags & (_BALANCING | CLOSING)):
        return CreateTransferResult.FLAGS_ARE_MUTUALLY_EXCLUSIVE
    debit_account, credit_account = event.debit_account, event.credit_account
    # Every kind but a reversal may name a known account, so most events skip both calls.
    is_known = not kind & REVERSAL and debit_account in known and credit_account in known
    if not is_known and not _may_name_account(debit_account, kind, known):
        return CreateTransferResult.DEBIT_ACCOUNT_ID_INVALID
    if not is_known and not _may_name_account(credit_account, kind, known):
        return CreateTransferResult.CREDIT_ACCOUNT_ID_INVALID
    if debit_account == credit_account and debit_account:
        return CreateTransferResult.ACCOUNTS_MUST_BE_DIFFERENT
    if kind & _TARGETED:
        result = _check_target_form(event)
        if result:
            return result
    elif event.target_id:
        return CreateTransferResult.TARGET_ID_MUST_BE_EMPTY
    if not kind & PENDING:
        if event.timeout_s:
            return CreateTransferResult.TIMEOUT_RESERVED_FOR_PENDING_TRANSFER
        if flags & CLOSING:
            return CreateTransferResult.CLOSING_TRANSFER_MUST_BE_PENDING
    amount, reference = event.amount, event.reference
    if not is_amount(amount) if amount is not None else not kind & _TARGETED:
        return CreateTransferResult.AMOUNT_INVALID
    if reference and not is_reference(reference):
        return CreateTransferResult.REFERENCE_INVALID
    if not is_code(event.code):
        return CreateTransferResult.CODE_INVALID
    if event.metadata and not is_metadata(event.metadata):
        return CreateTransferResult.METADATA_INVALID
    if flags & MAKER_ONLY and not kind & PENDING:
        return CreateTransferResult.MAKER_ONLY_TRANSFER_MUST_BE_PENDING
    return CREATED


def _may_name_account(account_id: str, kind: int, known: Container[str]) -> bool:
    if kind & REVERSAL or not account_id:
        return not account_id and bool(kind & _TARGETED)
    return account_id in known or is_id(account_id)


def _check_target_form(event: Transfer) -> CreateTransferResult:
    if not event.target_id:
        return CreateTransferResult.TARGET_ID_MUST_NOT_BE_EMPTY
    if not is_id(event.target_id):
        return CreateTransferResult.TARGET_ID_INVALID
    return CreateTransferResult.TARGET_ID_MUST_BE_DIFFERENT if event.target_id == event.id else CREATED


class TransferCreator:
    """The Creator (batches.py) for transfers. Holds nothing but the books.

    version: of the command being applied.
    """

    imported_flag: Final = IMPORTED

    def __init__(self, books: Books) -> None:
        self.version = COMMAND_VERSION
        self._books = books
        self._accounts = books.accounts
        self._transfers = books.transfers

    def mark(self) -> tuple[int, int]:
        """A point to roll back to."""
        return len(self._transfers), self._transfers.last_timestamp

    def take_back_to(self, mark: tuple[int, int]) -> None:
        count, last_timestamp = mark
        self._books.take_back_to(count, last_timestamp)

    def record(self, event: Transfer, result: Result) -> None:
        """Spends the id of a transfer that was refused because of the state at that moment."""
        if (RECORDED if self.version > 1 else _RECORDED_1)[result]:
            self._books.record_failure(event.id, result)

    def create(self, event: Transfer, time: int) -> CreateTransferResult:
        """Enters the transfer, or returns why not. time: the event's, nanoseconds."""
        self._books.step()
        transfer_id, flags, transfers = event.id, event.flags, self._transfers
        if flags & ~_KNOWN_FLAGS or (flags & MAKER_ONLY and self.version < CALLERS_VERSION):
            return CreateTransferResult.RESERVED_FLAG
        if transfer_id in transfers.rows or transfer_id in transfers.recalled:
            existing = self.find_existing(event)
            assert existing is not None
            return existing
        if not is_id(transfer_id):
            return CreateTransferResult.ID_INVALID
        if transfer_id in self._books.failed_ids:
            return CreateTransferResult.ID_ALREADY_FAILED
        result = check_form(event, self._accounts.rows)
        if result:
            return result
        if flags & _SETTLING:
            result = self._settle(event, time)
        else:
            result = self._reverse(event, time) if flags & REVERSAL else self._transfer(event, time)
        return self._discreet(event, result) if self._books.prefix and result in OF_FOREIGN_CREDIT else result

    def _discreet(self, event: Transfer, result: CreateTransferResult) -> CreateTransferResult:
        """The result as a limited caller may know it."""
        credited, target = event.credit_account, self._transfers.find(event.target_id)
        if target is not None:
            credited = self._accounts.ids[target.debit if event.flags & REVERSAL else target.credit]
        return result if is_theirs(credited, self._books.prefix) else OF_FOREIGN_CREDIT[result]

    def _target(self, event: Transfer) -> Movement | None:
        """None also if the id is that of a transaction, or the caller may not know the transfer."""
        target = self._transfers.find(event.target_id)
        return target if target is not None and target.flags != NOTE and is_visible(self._books, target) else None

    def _may_target(self, event: Transfer, target: Movement) -> bool:
        books, ids = self._books, self._accounts.ids
        named = Target(target.flags, target.caller, ids[target.debit], ids[target.credit])
        return may_target(books.access, books.caller, event.flags, named)

    def find_existing(self, event: Transfer) -> CreateTransferResult | None:
        """How the event compares with the transfer that has its id; None if there is none."""
        found = self._transfers.find(event.id)
        if found is None:
            return None
        # A leg is never taken for a transfer that looks like it. Clients of older releases know this result.
        if (found.flags == NOTE or found.transaction_id) and is_visible(self._books, found):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_FLAGS
        return self.compare(event, found)

    def compare(self, event: Transfer, found: Movement) -> CreateTransferResult:
        """EXISTS, or the first field in which the two differ."""
        self._books.step()
        account_ids = self._accounts.ids
        if not is_visible(self._books, found):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT
        if event.flags != found.flags:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_FLAGS
        if event.target_id != found.target_id:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_TARGET_ID
        if event.timeout_s != found.timeout_s:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_TIMEOUT
        if not self._names(event.debit_account, account_ids[found.debit], event.flags):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT
        if not self._names(event.credit_account, account_ids[found.credit], event.flags):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CREDIT_ACCOUNT
        if not self._has_amount(event, found):
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_AMOUNT
        # A version 1 transfer is in the books as sent, without an inherited reference or code.
        references, codes = [event.reference], [event.code]
        if event.target_id:
            target = self._transfers.find(event.target_id)
            assert target is not None, "the command names it, so it is in memory or recalled"
            reference, code = self._filled_in(event, target)
            references.append(reference)
            codes.append(code)
        if found.reference not in references:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_REFERENCE
        if event.currency and event.currency != self._accounts.currencies[found.debit]:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CURRENCY
        if found.code not in codes:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_CODE
        # Like the currency, metadata may be left out. A client of an older release can only do that.
        if event.metadata and text_of(event.metadata) != found.metadata:
            return CreateTransferResult.EXISTS_WITH_DIFFERENT_METADATA
        return CreateTransferResult.EXISTS

    @staticmethod
    def _names(named: str, account_id: str, flags: int) -> bool:
        return named == account_id or (not named and bool(flags & _TARGETED))

    @staticmethod
    def _has_amount(event: Transfer, found: Movement) -> bool:
        """Whether the event asks for the amount that moved, including amounts that the ledger chose."""
        if event.amount is None:
            return bool(event.flags & _TARGETED) and found.amount == found.target_amount
        return found.amount <= event.amount if event.flags & _BALANCING else found.amount == event.amount

    def _filled_in(self, event: Transfer, target: Movement) -> tuple[str, int]:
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
        if (accounts.guards[debit] | accounts.guards[credit]) & (FROZEN | CLOSED):
            return self._check_open(debit, credit)
        amount = event.amount
        assert amount is not None, "check_form refuses it"
        if flags & _BALANCING:
            amount = self._balance(amount, flags, debit, credit)
        result = self._check_room(debit, credit, amount, flags, time + event.timeout_s * NANOSECONDS)
        if result:
            return result
        # After this point the transfer must succeed.
        timestamp = event.timestamp if flags & IMPORTED else time
        self._books.enter(event, debit=debit, credit=credit, amount=amount, timestamp=timestamp, code=event.code)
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
        """Whether an imported event is dated before an entry in the books: timestamps must ascend from row to row."""
        transfers = self._transfers
        last_expiry_at = 0 if self.version == 1 else transfers.last_expiry_at
        return event.timestamp <= max(transfers.last_timestamp, last_expiry_at)

    def _balance(self, amount: int, flags: int, debit: int, credit: int) -> int:
        """As much of the amount as the balances allow, whether or not the accounts are flagged with limits."""
        accounts = self._accounts
        if flags & _BALANCING_DEBIT:
            funds = accounts.credits_posted[debit] + accounts.limits[debit]
            amount = min(amount, max(0, funds - accounts.debits_posted[debit] - accounts.debits_pending[debit]))
        if flags & _BALANCING_CREDIT:
            used = accounts.credits_posted[credit] + accounts.credits_pending[credit]
            amount = min(amount, max(0, accounts.debits_posted[credit] - used))
        return amount

    # Settling a pending transfer.

    def _settle(self, event: Transfer, time: int) -> CreateTransferResult:
        target = self._target(event)
        if target is None:
            return CreateTransferResult.PENDING_TRANSFER_NOT_FOUND
        result = self._check_matches_pending(event, target)
        if result:
            return result
        reserved = target.amount
        amount = reserved if event.amount is None else event.amount
        if amount > reserved:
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
        if event.flags & POST:
            result = self._check_open(target.debit, target.credit)
            if result:
                return result
        self._enter(event, time, debit=target.debit, credit=target.credit, amount=amount, target=target)
        return CREATED

    def _check_matches_pending(self, event: Transfer, target: Movement) -> CreateTransferResult:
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

    def _check_still_pending(self, target: Movement, time: int) -> CreateTransferResult:
        status = self._books.pendings.status(target.link)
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
        amount = target.amount if event.amount is None else event.amount
        if amount + transfers.reversed_amounts.of(target.row) > target.amount:
            return CreateTransferResult.EXCEEDS_REVERSIBLE_AMOUNT
        if event.flags & IMPORTED and self._regresses(event):
            return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        result = self._check_open(debit, credit)
        if result:
            return result
        result = self._check_room(debit, credit, amount, event.flags, 0)
        if result:
            return result
        self._enter(event, time, debit=debit, credit=credit, amount=amount, target=target)
        return CREATED

    # Checks that all kinds share.

    def _check_open(self, debit: int, credit: int) -> CreateTransferResult:
        of_debit, of_credit = self._accounts.guards[debit], self._accounts.guards[credit]
        if not (of_debit | of_credit) & (FROZEN | CLOSED):
            return CREATED
        if of_debit & FROZEN:
            return CreateTransferResult.DEBIT_ACCOUNT_FROZEN
        if of_credit & FROZEN:
            return CreateTransferResult.CREDIT_ACCOUNT_FROZEN
        if of_debit & CLOSED:
            return CreateTransferResult.DEBIT_ACCOUNT_ALREADY_CLOSED
        return CreateTransferResult.CREDIT_ACCOUNT_ALREADY_CLOSED

    def _check_room(self, debit: int, credit: int, amount: int, flags: int, expires_at: int) -> CreateTransferResult:
        """Whether the sums neither overflow nor exceed the accounts' limits."""
        accounts = self._accounts
        debits = accounts.debits_pending[debit] + accounts.debits_posted[debit] + amount
        credits = accounts.credits_pending[credit] + accounts.credits_posted[credit] + amount
        if debits > AMOUNT_MAX or credits > AMOUNT_MAX:
            return self._overflow(debit, credit, amount, flags)
        if expires_at > TIME_MAX:
            return CreateTransferResult.OVERFLOWS_TIMEOUT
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

    def _enter(self, event: Transfer, time: int, *, debit: int, credit: int, amount: int, target: Movement) -> None:
        """Enters a settlement or reversal that has passed all checks. Must succeed."""
        reference, code = self._filled_in(event, target)
        if reference != event.reference:
            event = structs.replace(event, reference=reference)
        timestamp = event.timestamp if event.flags & IMPORTED else time
        self._books.enter(
            event, debit=debit, credit=credit, amount=amount, timestamp=timestamp, code=code, target=target
        )
