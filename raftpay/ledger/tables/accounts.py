"""The table of accounts.

Accounts are stored as a struct of arrays: column[row] belongs to account number `row`, in order of creation. Columns
are changed in place and never replaced, because other modules keep references to them for speed. With compiled code, an
account costs no Python object (native/cells.py).

Only an account's balances, limit, guards and metadata ever change. Whoever changes one of them must call `save` first,
so that views of earlier moments stay right (account_views.py).

In this module, `row` always means an account's number. Only `first_row` and `first_rows` refer to the ledger's rows,
which are its transfers, expiries and notes (row.py).
"""

from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec import Struct

from raftpay.ledger.fields import decode_metadata, encode_metadata
from raftpay.ledger.flags import CLOSED, FROZEN, LIMITS_CREDITS, LIMITS_DEBITS, OPENED_CLOSED
from raftpay.ledger.records import AccountRecord, AccountStatus
from raftpay.ledger.sealed_history import BalanceColumns
from raftpay.ledger.tables.account_columns import (
    LONG_ACCOUNTS,
    SparseColumn,
    pack_numbers,
    pack_texts,
    texts_between,
    unpack_numbers,
    unpack_texts,
)
from raftpay.ledger.tables.account_details import AccountDetails, Details
from raftpay.ledger.tables.account_views import AccountsView, SavedValues
from raftpay.ledger.types import Account
from raftpay.native.cells import InternedTexts, Names, TextColumn, move_to_own_pages

# A view begins a new SavedValues only if the current one has this many entries, so that a reader has few to visit.
_SAVED_MIN: Final = 4096


class PackedAccounts(Struct, frozen=True, array_like=True):
    """The columns of consecutive accounts that never change, except for their details. Numbers are little-endian."""

    # The ids are in the form that `pack_texts` returns.
    ids: tuple[bytes, bytes]
    # Each of these two has the distinct texts, and for each account a 32-bit index into them.
    currencies: tuple[list[str], bytes]
    callers: tuple[list[str], bytes]
    # Each of the remaining fields is a column of `Accounts`, in the form that `pack_numbers` returns.
    codes: bytes
    flags: bytes
    created_at: bytes
    first_rows: bytes


class Accounts:
    """All accounts, as columns in order of creation. An account is removed only if its linked chain rolls back."""

    __slots__ = (
        "callers",
        "changed_metadata",
        "codes",
        "created_at",
        "credits_pending",
        "credits_posted",
        "currencies",
        "debits_pending",
        "debits_posted",
        "details",
        "first_limits",
        "first_rows",
        "flags",
        "guards",
        "ids",
        "limits",
        "on_metadata",
        "rows",
        "saved",
        "stamps",
        "view_number",
    )

    def __init__(self) -> None:
        self.ids = TextColumn()
        # Maps an account's id to its number, which is its index in every column.
        self.rows = Names(self.ids)
        self.currencies = InternedTexts()
        self.details = AccountDetails()
        self.codes = array("H")
        self.flags = array("H")
        # For each account, the bits LIMITS_DEBITS, LIMITS_CREDITS, FROZEN and CLOSED say what a transfer must check. If
        # no bit is set, only an overflow of the balances can make the account refuse a transfer.
        self.guards = array("B")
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
        self.saved = SavedValues(self._viewed_columns())

    def __len__(self) -> int:
        return len(self.ids)

    def __del__(self) -> None:
        """Free the columns one at a time, so that a thread that frees a replaced state often gives up the GIL."""
        for name in self.__slots__:
            setattr(self, name, None)

    def add(self, event: Account, created_at: int, *, caller: str = "", first_row: int = 0) -> int:
        """Open an account that has passed all checks, and return its number. This cannot fail."""
        row = len(self.ids)
        self.ids.append(event.id)
        self.rows[event.id] = row
        self.currencies.append(event.currency)
        self.details.append(event.reference, encode_metadata(event.metadata))
        self.codes.append(event.code)
        self.flags.append(event.flags)
        closed = CLOSED if event.flags & OPENED_CLOSED else 0
        self.guards.append(event.flags & (LIMITS_DEBITS | LIMITS_CREDITS) | closed)
        self.limits.append(event.overdraft_limit)
        self.created_at.append(created_at)
        self.callers.append(caller)
        self.first_rows.append(first_row)
        self.stamps.append(self.view_number)
        for balances in self.balance_columns():
            balances.append(0)
        self.note_grown(row)
        return row

    def roll_back(self) -> None:
        """Undo the last `add`, when a linked chain of accounts fails. The account cannot have any transfers yet."""
        assert not any(balances[-1] for balances in self.balance_columns())
        del self.rows[self.ids[-1]]
        self.details.pop()
        for column in self._all_columns():
            column.pop()

    def note_grown(self, before: int) -> None:
        """Call this after adding accounts to a table that had `before` of them.

        When the table reaches LONG_ACCOUNTS, its columns get memory in which they can grow without being copied.
        """
        if before < LONG_ACCOUNTS <= len(self.ids):
            for column in self._all_columns():
                # The move needs address space for a moment. A column that stays where it is only grows more slowly.
                with suppress(MemoryError):
                    move_to_own_pages(column)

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

    # Views.

    def save(self, row: int) -> None:
        """Keep the account's values for the existing views. Call this before changing any of them."""
        # If the stamp is current, the account was saved or opened after the newest view, so no view needs its values.
        if self.stamps[row] != self.view_number:
            debits_pending, debits_posted, credits_pending, credits_posted, limits, guards, stamps = self.saved.columns
            debits_pending.append(self.debits_pending[row])
            debits_posted.append(self.debits_posted[row])
            credits_pending.append(self.credits_pending[row])
            credits_posted.append(self.credits_posted[row])
            limits.append(self.limits[row])
            guards.append(self.guards[row])
            # The old stamp lets a view tell which accounts have changed since an earlier view.
            stamps.append(self.stamps[row])
            self.saved.accounts.append(row)
            self.stamps[row] = self.view_number

    def view(self, count: int | None = None) -> AccountsView:
        """Return a view of all accounts, or of the first `count`, as they are now. Call only between commands."""
        columns = self._viewed_columns()
        if len(self.saved.accounts) >= _SAVED_MIN:
            following = self.saved.following = SavedValues(columns)
            self.saved = following
        self.view_number += 1
        sparse = self.first_limits.copy(), self.changed_metadata.copy()
        # The loader of a snapshot passes `count`, to view only the accounts that existed at a segment's boundary.
        return AccountsView(self.view_number, len(self) if count is None else count, columns, self.saved, sparse)

    # Many accounts at once.

    def packed(self, first: int, last: int) -> PackedAccounts:
        """Return the columns of the accounts [first, last) that never change. Any thread may call this."""
        currencies, currency_indexes = self.currencies.numbered(first, last)
        callers, caller_indexes = self.callers.numbered(first, last)
        return PackedAccounts(
            pack_texts(texts_between(self.ids, first, last)),
            (currencies, pack_numbers(currency_indexes)),
            (callers, pack_numbers(caller_indexes)),
            *(pack_numbers(column[first:last]) for column in self._fixed_numbers()),
        )

    def extend_packed(self, packed: PackedAccounts, values: Sequence["array[int]"]) -> None:
        """Append stored accounts, with `values` for the `mutable_columns`. The caller must extend `details` too.

        Raises ValueError if the columns do not fit together or an id is taken. The table is then unusable.
        """
        first = len(self)
        ids = unpack_texts(*packed.ids)
        if not packed.ids[0].isascii():
            raise ValueError("the id of a stored account has a character that no id can have")
        self.ids.extend(ids)
        for texts, (distinct, numbers) in ((self.currencies, packed.currencies), (self.callers, packed.callers)):
            try:
                texts.extend_numbered(distinct, unpack_numbers("i", numbers))
            except IndexError as error:
                raise ValueError("a stored account has a currency or a caller that is not listed") from error
        fixed = packed.codes, packed.flags, packed.created_at, packed.first_rows
        for column, data in zip(self._fixed_numbers(), fixed, strict=True):
            column.extend(unpack_numbers(column.typecode, data))
        for column, cells in zip(self.mutable_columns(), values, strict=True):
            column.extend(cells)
        self.stamps.extend(array("I", [self.view_number]) * len(ids))
        if any(len(column) != len(self) for column in self._all_columns()):
            raise ValueError(f"the columns of the stored accounts from number {first} on differ in length")
        self.rows.remember(first)
        if len(self.rows) != len(self):
            raise ValueError(f"found {len(self)} stored accounts with {len(self.rows)} distinct ids")
        self.note_grown(first)

    def first_limits_of(self, first: int, last: int) -> "array[int]":
        """Return the overdraft limits that the accounts [first, last) were opened with. Any thread may call this."""
        # The limits are read first, because a limit is entered in `first_limits` before it changes.
        limits = self.limits[first:last]
        for row, limit in self.first_limits.items(first, last):
            limits[row - first] = limit
        return limits

    # Single accounts.

    def set_limit(self, row: int, limit: int) -> None:
        """Change the account's overdraft limit, and remember the limit that it was opened with."""
        self.save(row)
        self.first_limits[row] = self.first_limit(row)
        self.limits[row] = limit

    def first_limit(self, row: int) -> int:
        """Return the overdraft limit that the account was opened with."""
        limit = self.first_limits.get(row)
        return self.limits[row] if limit is None else limit

    def metadata_of(self, row: int) -> str:
        """Return the account's current metadata as JSON text. This may block on the disk."""
        changed = self.changed_metadata.get(row)
        return self.details.metadata(row) if changed is None else changed

    def status(self, row: int) -> AccountStatus:
        guards = self.guards[row]
        if guards & CLOSED:
            return "closed"
        return "frozen" if guards & FROZEN else "open"

    def record(self, row: int, details: Details | None = None) -> AccountRecord:
        """Return the account as it is now.

        `details` is its reference and first metadata, from `AccountDetails.read`. Without them, this may block on the
        disk.
        """
        reference, metadata = details or self.details.of(row)
        changed = self.changed_metadata.get(row)
        return AccountRecord(
            id=self.ids[row],
            currency=self.currencies[row],
            code=self.codes[row],
            reference=reference,
            flags=self.flags[row],
            overdraft_limit=self.limits[row],
            status=self.status(row),
            created_at=self.created_at[row],
            debits_pending=self.debits_pending[row],
            debits_posted=self.debits_posted[row],
            credits_pending=self.credits_pending[row],
            credits_posted=self.credits_posted[row],
            metadata=decode_metadata(metadata if changed is None else changed),
            by=self.callers[row],
        )
