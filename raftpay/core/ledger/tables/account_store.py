"""The columns of the accounts, and what the rules do to a single account. accounts.py adds all other uses of them.

Accounts are stored as a struct of arrays: column[number] belongs to the account with that number, in order of creation.
Columns are changed in place and never replaced, because other modules keep references to them for speed. With compiled
code, an account costs no Python object (native/cells.py).

Only an account's balances, limit, guards, metadata and freeze ever change. Whoever changes one of them must call
`save` first, so that views of earlier moments stay right (account_views.py).
"""

from array import array
from collections.abc import Callable
from contextlib import suppress

from raftpay.core.ledger.items import Item
from raftpay.core.ledger.sealed_history import BalanceColumns
from raftpay.core.ledger.tables.account_columns import LONG_ACCOUNTS, SparseColumn
from raftpay.core.ledger.tables.account_details import AccountDetails
from raftpay.core.ledger.tables.account_views import SavedValues
from raftpay.core.ledger.tables.freeze_state import FreezeState
from raftpay.model.flags import CLOSED, LIMITS, OPENED_CLOSED
from raftpay.support.native import cells
from raftpay.support.native.cells import InternedTexts, Names, TextColumn


def _add(column: "array[int]", account: int, change: int) -> int:
    total = cells.get64(column, account) + change
    if change:
        cells.put64(column, account, total)
    return total


class AccountStore:
    """All accounts, as columns in order of creation. An account is removed only if its linked chain rolls back."""

    def __init__(self) -> None:
        self.ids = TextColumn()
        # Maps an account's id to its number, which is its index in every column.
        self.rows = Names(self.ids)
        self.currencies = InternedTexts()
        self.details = AccountDetails()
        self.codes = array("H")
        self.flags = array("H")
        # For each account, the bits of its limits and its state (flags.py) say what a transfer must check. If no bit is
        # set, only an overflow of the balances can make the account refuse a transfer.
        self.guards = array("B")
        # The reason for each account's present freeze, by account number. It is "" once that freeze has ended.
        self.freeze_reasons = SparseColumn[str]()
        # By account number, for accounts that were frozen or unfrozen since command version 8: when that happened in
        # each direction. The bits in `guards` and the text in `freeze_reasons` follow from it.
        self.freezes = SparseColumn[FreezeState]()
        # The current overdraft limit of each account, in minor units.
        self.limits = array("q")
        # The original overdraft limit, by account number, for accounts whose limit an operator has changed.
        self.first_limits = SparseColumn[int]()
        self.created_at = array("q")
        # `callers` says who opened each account, and `first_rows` how many rows the ledger had at that moment. Accounts
        # from before command version 4 have "" and 0.
        self.callers = InternedTexts()
        self.first_rows = array("q")
        # The current metadata, by account number, for accounts whose metadata has changed since the opening.
        self.changed_metadata = SparseColumn[str]()
        # Each of these is called with an account's number and its new metadata. The search index listens here.
        self.on_metadata: list[Callable[[int, str], None]] = []
        # Balances are in minor units, from 0 to 2^63-1. On each side, pending plus posted also stays in that range.
        self.debits_pending = array("q")
        self.debits_posted = array("q")
        self.credits_pending = array("q")
        self.credits_posted = array("q")
        # These three serve the views (account_views.py), and are not replicated state. `view_number` is the number of
        # the newest view. `stamps` has, for each account, the `view_number` at its last change or its opening. `saved`
        # collects the values that accounts had before they changed.
        self.view_number = 0
        self.stamps = array("I")
        self._save_into(SavedValues(self._viewed_columns()))

    def __len__(self) -> int:
        return cells.size(self.codes)

    # Reading one account.

    def debits_pending_of(self, account: int) -> int:
        return cells.get64(self.debits_pending, account)

    def debits_posted_of(self, account: int) -> int:
        return cells.get64(self.debits_posted, account)

    def credits_pending_of(self, account: int) -> int:
        return cells.get64(self.credits_pending, account)

    def credits_posted_of(self, account: int) -> int:
        return cells.get64(self.credits_posted, account)

    def balance_of(self, account: int) -> int:
        """Return the posted credits minus the posted debits."""
        return self.credits_posted_of(account) - self.debits_posted_of(account)

    def debits_of(self, account: int) -> int:
        """Return the pending and the posted debits together."""
        return self.debits_pending_of(account) + self.debits_posted_of(account)

    def credits_of(self, account: int) -> int:
        """Return the pending and the posted credits together."""
        return self.credits_pending_of(account) + self.credits_posted_of(account)

    def limit_of(self, account: int) -> int:
        return cells.get64(self.limits, account)

    def guards_of(self, account: int) -> int:
        return cells.get8(self.guards, account)

    def created_at_of(self, account: int) -> int:
        return cells.get64(self.created_at, account)

    def currency_of(self, account: int) -> str:
        return self.currencies.text(account)

    def number_of(self, account_id: str) -> int:
        """Return the number of the account with this id, or NOT_FOUND."""
        return self.rows.find(cells.key_of(account_id), account_id, cells.NOT_FOUND)

    # Changing accounts.

    def move(self, debit: int, credit: int, pending: int, posted: int) -> bool:
        """Save two accounts, and add the same changes to the debits of one and to the credits of the other.

        Returns whether none of those four totals is negative now, which only corrupt data can make it.
        """
        self._save(debit)
        self._save(credit)
        debits_pending = _add(self.debits_pending, debit, pending)
        debits_posted = _add(self.debits_posted, debit, posted)
        credits_pending = _add(self.credits_pending, credit, pending)
        credits_posted = _add(self.credits_posted, credit, posted)
        return min(debits_pending, debits_posted, credits_pending, credits_posted) >= 0

    def set_closed(self, account: int, is_closed: bool) -> None:
        self._save(account)
        guards = self.guards_of(account)
        cells.put8(self.guards, account, guards | CLOSED if is_closed else guards & ~CLOSED)

    def save(self, account: int) -> None:
        """Keep the account's values for the existing views. Call this before changing any of them."""
        self._save(account)

    def _save(self, account: int) -> None:
        # If the stamp is current, the account was saved or opened after the newest view, so no view needs its values.
        if cells.get32(self.stamps, account) != self.view_number:
            self._append_saved(account)

    def _append_saved(self, account: int) -> None:
        cells.push64(self._saved_debits_pending, self.debits_pending_of(account))
        cells.push64(self._saved_debits_posted, self.debits_posted_of(account))
        cells.push64(self._saved_credits_pending, self.credits_pending_of(account))
        cells.push64(self._saved_credits_posted, self.credits_posted_of(account))
        cells.push64(self._saved_limits, self.limit_of(account))
        cells.push8(self._saved_guards, self.guards_of(account))
        # The old stamp lets a view tell which accounts have changed since an earlier view.
        cells.push32(self._saved_stamps, cells.get32(self.stamps, account))
        cells.push32(self._saved_accounts, account)
        cells.put32(self.stamps, account, self.view_number)

    def _save_into(self, saved: SavedValues) -> None:
        debits_pending, debits_posted, credits_pending, credits_posted, limits, guards, stamps = saved.columns
        self.saved = saved
        self._saved_accounts = cells.checked(saved.accounts, "i")
        self._saved_debits_pending = cells.checked(debits_pending, "q")
        self._saved_debits_posted = cells.checked(debits_posted, "q")
        self._saved_credits_pending = cells.checked(credits_pending, "q")
        self._saved_credits_posted = cells.checked(credits_posted, "q")
        self._saved_limits = cells.checked(limits, "q")
        self._saved_guards = cells.checked(guards, "B")
        self._saved_stamps = cells.checked(stamps, "I")

    def prefetch(self, debit: int, credit: int) -> None:
        """Give hints for what checking and moving a transfer between these accounts reads."""
        self.currencies.prefetch(debit)
        self.currencies.prefetch(credit)
        cells.prefetch(self.guards, debit)
        cells.prefetch(self.guards, credit)
        cells.prefetch(self.stamps, debit)
        cells.prefetch(self.stamps, credit)
        cells.prefetch(self.debits_pending, debit)
        cells.prefetch(self.debits_posted, debit)
        cells.prefetch(self.credits_pending, credit)
        cells.prefetch(self.credits_posted, credit)

    def prefetch_saved(self, account: int) -> None:
        """Give hints for what `save` reads, a while after `prefetch`."""
        if cells.get32(self.stamps, account) != self.view_number:
            cells.prefetch(self.debits_pending, account)
            cells.prefetch(self.debits_posted, account)
            cells.prefetch(self.credits_pending, account)
            cells.prefetch(self.credits_posted, account)
            cells.prefetch(self.limits, account)

    # Opening accounts.

    def open(self, item: Item, created_at: int, caller: str, first_row: int) -> None:
        """Open an account that has passed all checks. This cannot fail."""
        number = cells.size(self.codes)
        self.ids.push(item.id)
        self.rows.add(item.key, item.id, number)
        self.currencies.append(item.currency)
        self.details.append(item.reference, item.metadata)
        cells.push16(self.codes, item.code)
        cells.push16(self.flags, item.flags)
        cells.push8(self.guards, item.flags & LIMITS | (CLOSED if item.flags & OPENED_CLOSED else 0))
        cells.push64(self.limits, item.overdraft_limit)
        cells.push64(self.created_at, created_at)
        self.callers.append(caller)
        cells.push64(self.first_rows, first_row)
        cells.push32(self.stamps, self.view_number)
        cells.push64(self.debits_pending, 0)
        cells.push64(self.debits_posted, 0)
        cells.push64(self.credits_pending, 0)
        cells.push64(self.credits_posted, 0)
        if number + 1 == LONG_ACCOUNTS:
            self._note_grown(number)

    def roll_back(self) -> None:
        """Undo the last `open`, when a linked chain of accounts fails. The account cannot have any transfers yet."""
        assert not any(balances[-1] for balances in self.balance_columns())
        del self.rows[self.ids[-1]]
        self.details.pop()
        for column in self._all_columns():
            column.pop()

    def _note_grown(self, before: int) -> None:
        """Call this after adding accounts to a table that had `before` of them.

        When the table reaches LONG_ACCOUNTS, its columns get memory in which they can grow without being copied.
        """
        if before < LONG_ACCOUNTS <= cells.size(self.codes):
            for column in self._all_columns():
                # The move needs address space for a moment. A column that stays where it is only grows more slowly.
                with suppress(MemoryError):
                    cells.move_to_own_pages(column)

    def balance_columns(self) -> BalanceColumns:
        """Return the balance columns in their fixed order: debits pending and posted, credits pending and posted."""
        return self.debits_pending, self.debits_posted, self.credits_pending, self.credits_posted

    def mutable_columns(self) -> tuple["array[int]", ...]:
        """Return the columns that change in place: the four balances, the limits and the guards."""
        return *self.balance_columns(), self.limits, self.guards

    def _viewed_columns(self) -> tuple["array[int]", ...]:
        """Return the columns that a view reads, in the order that the indexes in account_views.py assume."""
        return *self.mutable_columns(), self.stamps

    def _fixed_numbers(self) -> tuple["array[int]", ...]:
        return self.codes, self.flags, self.created_at, self.first_rows

    def _all_columns(self) -> tuple["TextColumn | InternedTexts | array[int]", ...]:
        return self.ids, self.currencies, self.callers, *self._fixed_numbers(), *self._viewed_columns()
