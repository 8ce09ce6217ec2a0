"""Keeps each account's list of rows and its checkpoints, and derives past balances. account_histories.py explains them.

`base` is always RowStore.base. Rows below it are *dead*, and which of those a list still has may differ between nodes.
"""

from array import array
from bisect import bisect_left

from raftpay.core.ledger import row_arithmetic
from raftpay.core.ledger.row_cells import Row
from raftpay.core.ledger.sealed_history import Balances
from raftpay.core.ledger.tables.account_store import AccountStore
from raftpay.core.ledger.tables.row_store import RowStore
from raftpay.support.native import cells
from raftpay.support.native.cells import NumberLists


class RowLists:
    """Stores the histories of the accounts that have one, with a checkpoint after every `checkpoint_rows`-th row."""

    def __init__(self, accounts: AccountStore, checkpoint_rows: int) -> None:
        assert not checkpoint_rows & (checkpoint_rows - 1), "it must be a power of two"
        self._accounts = accounts
        self._checkpoint_rows = checkpoint_rows
        self.lists = NumberLists()
        # For each account, a flat array of its four balances after its 32nd, 64th, ... row.
        self.checkpoints: dict[int, array[int]] = {}

    def __len__(self) -> int:
        """Return how many accounts have a history."""
        return len(self.lists)

    def __getitem__(self, account: int) -> "array[int]":
        """Return the ascending numbers of the account's rows, of which the first may be dead.

        The array must not be changed, and is valid only until the next command.
        """
        return self.lists.of(account)

    def add(self, account: int, row: int, base: int) -> None:
        """Add a row to an account's history. The account's balances must already include the row."""
        if self._is_at_checkpoint(self.lists.append(account, row, base)):
            self._checkpoint(account, self.lists.of(account), base)

    def _is_at_checkpoint(self, count: int) -> bool:
        return not count & (self._checkpoint_rows - 1)

    def _checkpoint(self, account: int, rows: "array[int]", base: int) -> None:
        """Remove dead rows, and store the account's balances unless it has too few rows for a checkpoint afterwards."""
        dead = bisect_left(rows, base) if cells.get64(rows, 0) < base else 0
        if dead and cells.size(rows) == self._checkpoint_rows:
            # The account has no checkpoint that must stay aligned with its rows, so remove all the dead rows.
            del rows[:dead]
            return
        checkpoints = self.checkpoints.get(account)
        if checkpoints is None:
            checkpoints = self.checkpoints[account] = array("q")
        cells.reserve(checkpoints, 4)
        cells.push64(checkpoints, self._accounts.debits_pending_of(account))
        cells.push64(checkpoints, self._accounts.debits_posted_of(account))
        cells.push64(checkpoints, self._accounts.credits_pending_of(account))
        cells.push64(checkpoints, self._accounts.credits_posted_of(account))
        # Remove dead rows only together with their checkpoints, so that the remaining checkpoints stay aligned.
        dead_checkpoints = dead // self._checkpoint_rows
        if dead_checkpoints:
            del rows[: dead_checkpoints * self._checkpoint_rows], checkpoints[: dead_checkpoints * 4]

    def balances_after(self, account: int, count: int, transfers: RowStore) -> Balances:
        """Return the account's balances after the first `count` rows of its history."""
        rows = self.lists.of(account)
        # Go back from the next stored balances. They are at the next checkpoint, or else after the account's last row.
        stored_count = min(count + -count % self._checkpoint_rows, cells.size(rows))
        if self._is_at_checkpoint(stored_count):
            end = stored_count // self._checkpoint_rows * 4
            stored = self.checkpoints[account][end - 4 : end]
            debits_pending, debits_posted, credits_pending, credits_posted = stored
        else:
            debits_pending = self._accounts.debits_pending_of(account)
            debits_posted = self._accounts.debits_posted_of(account)
            credits_pending = self._accounts.credits_pending_of(account)
            credits_posted = self._accounts.credits_posted_of(account)
        move = Row()
        # The newest row is undone first, so that each step gives balances that the account has had, and none overflows.
        for position in range(stored_count - 1, count - 1, -1):
            row = cells.get64(rows, position)
            columns = transfers.cells_of(row)
            columns.read_move(transfers.place_in(columns, row), move)
            pending = row_arithmetic.pending_change(move.flags, move.amount, move.target_amount)
            posted = row_arithmetic.posted_change(move.flags, move.amount)
            if move.debit == account:
                debits_pending -= pending
                debits_posted -= posted
            else:
                credits_pending -= pending
                credits_posted -= posted
        return debits_pending, debits_posted, credits_pending, credits_posted

    def roll_back(self, account: int) -> None:
        """Remove the account's last row."""
        if self._is_at_checkpoint(self.lists.pop(account) + 1):
            del self.checkpoints[account][-4:]
            if not self.checkpoints[account]:
                del self.checkpoints[account]

    @property
    def untrimmed(self) -> int:
        """Return how many histories the current pass of `trim` has yet to visit."""
        return self.lists.untrimmed

    def begin_trimming(self) -> None:
        self.lists.begin_trimming()

    def trim(self, count: int, base: int) -> None:
        """Visit up to `count` more histories, and remove those that have only dead rows."""
        for account in self.lists.trim(count, base):
            self.checkpoints.pop(account, None)
