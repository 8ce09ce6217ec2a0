"""What a limited caller's transfers and transactions may do, item by item. account_scope.py lists the rules.

`request_violation` needs only the request. `TransferScope` also reads the accounts, and is given each item's *target*,
the hold that it settles or the payment that it reverses. A *violation* is the reason for a refusal, or "" for none.

The checks of `TransferScope` are used twice. `doubtful_positions` runs them at once, on the targets that are in memory.
It passes an item only because of facts that never change, such as a row or the flags of an existing account. For the
other items, scope_check.py finds out which are retries, reads their targets from disk, and runs the same checks.
"""

from collections.abc import Iterable
from typing import Final

from raftpay.core.ledger.apply.readers import ItemReader, MoveReader, ScopeReader
from raftpay.core.ledger.items import Item, TransactionItem, TransferCommand
from raftpay.core.ledger.row_cells import Row
from raftpay.core.ledger.rules import permissions
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.model import continuations
from raftpay.model.fields import leg_id
from raftpay.model.file_records import ID_WORDS, ISO_MESSAGE_ID, ISO_PREFIX, PAY_COMMAND_ID
from raftpay.model.flags import (
    ADJUST,
    BALANCING_CREDIT,
    CLOSING_CREDIT,
    HAS_TARGET,
    IMPORTED,
    LIMITS_CREDITS,
    LIMITS_DEBITS,
    LINKED,
    PENDING,
    POST,
    REVERSAL,
    TARGETS_HOLD,
    VOID,
)
from raftpay.model.internal_accounts import FILE_HASH_LENGTH, FILES_ACCOUNT, MARK_PREFIX, RUNS_ACCOUNT
from raftpay.support.native import cells

# Each reserved id begins with one of these words and a colon, or with 32 characters and a colon. No other id is worth
# matching against the patterns.
RESERVED_WORDS: Final = frozenset((*ID_WORDS, MARK_PREFIX.partition(":")[0]))
# A limited caller may send a transfer with one of these flags only to its own account. Otherwise it could close
# another's account, or learn its balance (from a balancing transfer) or its opening time (from an import).
_NEEDS_OWN_CREDIT_ACCOUNT: Final = CLOSING_CREDIT | BALANCING_CREDIT | IMPORTED
# A transfer with one of these flags can be undone at no cost, so a caller could use it to test another's balance.
_UNDOABLE: Final = LINKED | PENDING


def describe_foreign_account(operation_name: str, account_id: str) -> str:
    used = f"uses {account_id!r}" if account_id else "does not name the account that it uses"
    return f"{operation_name} {used}"


def request_violation(command: TransferCommand, prefix: str) -> str:
    """Return why a caller limited to `prefix` may not send this request, whatever the ledger's state."""
    reader = MoveReader()
    reader.begin(command)
    if not command.transaction_count:
        return _transfers_violation(reader, 0, command.count, prefix, "create_transfers")
    transaction = TransactionItem()
    for number in range(command.transaction_count):
        command.load_transaction(number, transaction)
        violation = _transaction_violation(transaction, prefix) or _transfers_violation(
            reader, transaction.first, transaction.end, prefix, "create_transactions"
        )
        if violation:
            return violation
    return ""


def _transaction_violation(transaction: TransactionItem, prefix: str) -> str:
    """Check all of a transaction but its legs."""
    name = "create_transactions"
    iso_account = _iso_account_of(transaction.id)
    if iso_account is not None and not permissions.is_in_prefix(iso_account, prefix):
        return describe_foreign_account(name, iso_account)
    for condition in transaction.conditions:
        if not permissions.is_in_prefix(condition.account_id, prefix):
            return describe_foreign_account(name, condition.account_id)
    return _id_violation(transaction.id)


def _transfers_violation(reader: ItemReader, first: int, end: int, prefix: str, operation_name: str) -> str:
    for position in range(first, end):
        violation = _transfer_violation(reader.at(position), prefix, operation_name)
        if violation:
            return violation
    return ""


def _transfer_violation(item: Item, prefix: str, operation_name: str) -> str:
    account_id = _foreign_account_of(item, prefix)
    if account_id is not None:
        return describe_foreign_account(operation_name, account_id)
    return _id_violation(item.id)


def _foreign_account_of(item: Item, prefix: str) -> str | None:
    """Return an account that the caller must own to send this transfer, but does not, or None.

    The accounts of a post, void or reversal come from its target, and are checked in ledger/rules/permissions.py.
    """
    iso_account = _iso_account_of(item.id)
    if iso_account is not None:
        if not permissions.is_in_prefix(iso_account, prefix):
            return iso_account
        if _only_records_file(item):
            return None
    if not item.flags & HAS_TARGET and not permissions.is_in_prefix(item.debit_account, prefix):
        return item.debit_account
    if item.flags & _NEEDS_OWN_CREDIT_ACCOUNT and not permissions.is_in_prefix(item.credit_account, prefix):
        return item.credit_account
    return None


def _only_records_file(item: Item) -> bool:
    """Return whether this is a plain transfer of nothing between the internal accounts of `raftpay pay`."""
    is_internal = item.debit_account == FILES_ACCOUNT and item.credit_account == RUNS_ACCOUNT
    return is_internal and _is_of_nothing(item) and not item.flags & ~LINKED


def _is_of_nothing(item: Item) -> bool:
    return item.has_amount and item.amount == 0


def _may_be_reserved(id_: str) -> bool:
    colon = id_.find(":")
    return colon >= 0 and (colon == FILE_HASH_LENGTH or id_[:colon] in RESERVED_WORDS)


def _iso_account_of(id_: str) -> str | None:
    match = ISO_MESSAGE_ID.fullmatch(id_) if cells.starts_with(id_, ISO_PREFIX) else None
    return None if match is None else match["account"]


def _id_violation(id_: str) -> str:
    if not _may_be_reserved(id_):
        return ""
    if PAY_COMMAND_ID.match(id_):
        return f"ids like {id_!r} are those of `raftpay pay`: begin yours with a name of your own"
    if id_.startswith(MARK_PREFIX):
        return f"ids like {id_!r} are reserved for the nodes: begin yours with a name of your own"
    return ""


def _positions_undone_by_others(command: TransferCommand) -> bytearray:
    """Return a byte for each item, which is 1 for a leg that a later leg or a condition can undo, as if LINKED."""
    marks = bytearray(command.count)
    transaction = TransactionItem()
    for number in range(command.transaction_count):
        command.load_transaction(number, transaction)
        for position in range(transaction.first, transaction.end if transaction.conditions else transaction.end - 1):
            marks[position] = 1
    return marks


def items_at(command: TransferCommand, positions: Iterable[int]) -> list[Item]:
    """Return these transfers or legs for `TransferScope`, each in an object of its own."""
    are_undone = _positions_undone_by_others(command)
    items = []
    for position in positions:
        item = Item()
        command.load(position, item)
        if not item.id and item.leg_index >= 0:
            item.id = leg_id(item.transaction_id, item.leg_index)
        if are_undone[position]:
            item.flags |= LINKED
        items.append(item)
    return items


class TransferScope:
    """Checks the items of a caller limited to `prefix` against the ledger."""

    def __init__(self, tables: LedgerTables, caller: str, prefix: str) -> None:
        self._tables = tables
        self._caller = caller
        self._prefix = prefix

    def debited(self, item: Item, target: Row | None, hold_total: int) -> str:
        """Return the caller's own account from which the item pays, reserves or refunds more money, or "".

        `hold_total` is what the target has captured and reserves so far.
        """
        if not item.flags & HAS_TARGET:
            account_id = "" if _is_of_nothing(item) else item.debit_account
        elif target is not None and item.flags & REVERSAL:
            account_id = self._tables.accounts.ids.text(target.credit)
        elif target is not None and item.flags & ADJUST and item.amount > hold_total:
            account_id = self._tables.accounts.ids.text(target.debit)
        else:
            return ""
        return account_id if permissions.is_in_prefix(account_id, self._prefix) else ""

    def reversibly_credited(self, item: Item, target: Row | None) -> str:
        """Return another caller's account that the item credits reversibly, as a hold or a linked transfer, or ""."""
        if item.flags & _UNDOABLE and not item.flags & HAS_TARGET:
            account_id = item.credit_account
        elif target is not None and item.flags & LINKED and not item.flags & TARGETS_HOLD:
            # A reversal credits the account that its target debited.
            account_id = self._tables.accounts.ids.text(target.debit)
        else:
            return ""
        return "" if permissions.is_in_prefix(account_id, self._prefix) else account_id

    def debit_violation(self, account_id: str) -> str:
        """Return why the caller may not debit this account of its own."""
        account = self._number_of(account_id)
        # A missing account is left to the ledger, which refuses only this item (missing_accounts.py).
        if account != cells.NOT_FOUND and not self._may_debit(account):
            return (
                f"{account_id!r} has no overdraft limit, so a debit could create money. Use an account that was opened "
                "with --no-overdraft or --overdraft-limit, or send it with a token for all accounts"
            )
        return ""

    def credit_violation(self, account_id: str) -> str:
        """Return why the caller may not credit another's account reversibly.

        That applies to an account whose credits must not exceed its debits. A caller could find out its balance for
        free, by trying credits and undoing them.
        """
        account = self._number_of(account_id)
        if account != cells.NOT_FOUND and not self._may_credit_reversibly(account):
            return f"pay {account_id!r} without PENDING or conditions, either alone or as the last of a chain"
        return ""

    def _may_debit(self, account: int) -> bool:
        return account != cells.NOT_FOUND and self._tables.accounts.guards_of(account) & LIMITS_DEBITS != 0

    def _may_credit_reversibly(self, account: int) -> bool:
        return account != cells.NOT_FOUND and not self._tables.accounts.guards_of(account) & LIMITS_CREDITS

    def _number_of(self, account_id: str) -> int:
        return self._tables.accounts.number_of(account_id)

    def doubtful_positions(self, command: TransferCommand) -> list[int] | None:
        """Return the positions of the items that scope_check.py must check, or None if it must check everything.

        The result is also None if `request_violation` would find a violation.
        """
        transaction = TransactionItem()
        for number in range(command.transaction_count):
            command.load_transaction(number, transaction)
            if transaction.reverses or _transaction_violation(transaction, self._prefix):
                return None
        are_undone = _positions_undone_by_others(command)
        reader = ScopeReader(self._tables)
        reader.begin(command)
        row = Row()
        doubtful = []
        for position in range(command.count):
            item = reader.at(position)
            if _transfer_violation(item, self._prefix, "create_transfers"):
                return None
            if are_undone[position]:
                item.flags |= LINKED
            if not self._passes(item, row):
                doubtful.append(position)
        return doubtful

    def _passes(self, item: Item, row: Row) -> bool:
        """Return whether the item certainly passes. `row` is room for its target."""
        target = None
        if item.target_id:
            number = self._tables.transfers.target_row(cells.key_of(item.target_id), item.target_id)
            if number == cells.NOT_FOUND:
                return False
            target = self._tables.transfers.read(number, row)
            if _needs_other_records(item, target):
                return False
            if not permissions.may_target(self._tables, self._caller, item.flags, target):
                return False
        # A hold's total can fall, so any new total counts as a raise here.
        debited = self.debited(item, target, 0)
        if debited and not self._may_debit(self._number_of(debited)):
            return False
        credited = self.reversibly_credited(item, target)
        return not credited or self._may_credit_reversibly(self._number_of(credited))


def _needs_other_records(item: Item, target: Row) -> bool:
    """Return whether the verdict depends on the marks of an old hold, or on the other legs of a hold's transaction."""
    if target.flags & PENDING and not target.caller:
        return True
    may_end_whole_transaction = item.leg_index >= 0 and item.flags & (POST | VOID) != 0 and not item.has_amount
    # A later row of a changed hold does not say whether a transaction placed the hold.
    return may_end_whole_transaction and (target.transaction_id != "" or continuations.is_continuation(target.flags))
