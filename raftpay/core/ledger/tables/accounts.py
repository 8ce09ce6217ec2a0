"""The table of accounts: its views, its stored form, and single accounts. account_store.py has the columns.

In this module, `row` always means an account's number. Only `first_rows` refers to the ledger's rows, which are its
transfers, expiries and notes (row.py).
"""

from array import array
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from raftpay.core.ledger.tables.account_columns import (
    pack_numbers,
    pack_texts,
    texts_between,
    unpack_numbers,
    unpack_texts,
)
from raftpay.core.ledger.tables.account_store import AccountStore
from raftpay.core.ledger.tables.account_views import AccountsView, SavedValues
from raftpay.core.ledger.tables.freeze_state import FreezeState
from raftpay.model.flags import CLOSED, FROZEN, ONE_DIRECTION, ONLY_CREDITS, ONLY_DEBITS
from raftpay.model.records import AccountStatus
from raftpay.model.types import FreezeOnly

# A view begins a new SavedValues only if the current one has this many entries, so that a reader has few to visit.
_SAVED_MIN: Final = 4096
_LARGE_FIELDS: Final = (
    *("rows", "ids", "currencies", "callers", "details", "codes", "flags", "guards", "limits", "first_limits"),
    *("created_at", "first_rows", "changed_metadata", "freeze_reasons", "freezes", "on_metadata", "stamps", "saved"),
    *("debits_pending", "debits_posted", "credits_pending", "credits_posted"),
)
_DIRECTION_BITS: Final = {"": 0, "debits": ONLY_DEBITS, "credits": ONLY_CREDITS}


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


class Accounts(AccountStore):
    """All accounts, with what queries, snapshots and admin actions need of them."""

    __slots__ = ()

    def __del__(self) -> None:
        """Free the columns one at a time, so that a thread that frees a replaced state often gives up the GIL."""
        for name in _LARGE_FIELDS:
            setattr(self, name, None)

    # Views.

    def view(self, count: int | None = None) -> AccountsView:
        """Return a view of all accounts, or of the first `count`, as they are now. Call only between commands."""
        columns = self._viewed_columns()
        if len(self.saved.accounts) >= _SAVED_MIN:
            following = self.saved.following = SavedValues(columns)
            self._save_into(following)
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

    def extend_packed(self, packed: PackedAccounts, values: Sequence[array[int]]) -> None:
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
        self._note_grown(first)

    def first_limits_of(self, first: int, last: int) -> array[int]:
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

    def freeze_state(self, row: int) -> FreezeState:
        if (state := self.freezes.get(row)) is not None:
            return state
        if self.guards[row] & FROZEN:
            return FreezeState.of_undated(self.freeze_only(row), self.freeze_reasons.get(row) or "")
        return FreezeState()

    def set_freeze_state(self, row: int, state: FreezeState) -> None:
        self.set_freeze(row, state.only, state.reason, is_frozen=state.is_frozen)
        self.freezes[row] = state

    def set_freeze(self, row: int, only: FreezeOnly, reason: str, *, is_frozen: bool) -> None:
        """Replace what transfers and queries see of the account's freeze."""
        self.save(row)
        self.guards[row] &= ~(FROZEN | ONE_DIRECTION)
        if is_frozen:
            self.guards[row] |= FROZEN | _DIRECTION_BITS[only]
        if reason or self.freeze_reasons.get(row):
            self.freeze_reasons[row] = reason

    def freeze_only(self, row: int) -> FreezeOnly:
        guards = self.guards[row]
        if guards & ONLY_DEBITS:
            return "debits"
        return "credits" if guards & ONLY_CREDITS else ""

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
