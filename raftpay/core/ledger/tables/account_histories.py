"""The index of the ledger's rows in memory that touched each account. ledger_tables.py adds every new transfer and
expiry to its `RowLists`, and the queries use it to list an account's transfers and compute its past balances.

An account's *history* lists its row numbers, plus a checkpoint of its four balances after every CHECKPOINT_ROWS-th row.
Other past balances are recomputed from a checkpoint, or from the current balances. That takes 18 bytes per transfer
instead of 64. An account without rows in memory has no history. A *position* is an index into one history.

Rows below RowStore.base are read from disk, so their entries in a history are useless, or *dead*. They are trimmed from
an active account at its next checkpoint. The histories that have only dead rows are removed gradually, because there
may be hundreds of thousands of them.
"""

from bisect import bisect_left, bisect_right
from typing import Final

from raftpay.core.ledger.sealed_history import Balances
from raftpay.core.ledger.tables.accounts import Accounts
from raftpay.core.ledger.tables.row_lists import RowLists
from raftpay.core.ledger.tables.row_store import RowStore
from raftpay.model.flags import EXPIRY

CHECKPOINT_ROWS: Final = 32


class AccountHistories:
    """Indexes the rows in memory by account, and computes an account's balances after any of its rows."""

    __slots__ = ("_accounts", "_transfers", "_trimmed_base", "rows")

    def __init__(self, accounts: Accounts, transfers: RowStore) -> None:
        self._accounts = accounts
        self._transfers = transfers
        self.rows = RowLists(accounts, CHECKPOINT_ROWS)
        # The value that RowStore.base had when the last pass of `trim` began.
        self._trimmed_base = transfers.base

    def trim(self, count: int) -> None:
        """Look at up to `count` more histories, and remove those whose rows are on disk. Call only between commands."""
        rows = self.rows
        base = self._transfers.base
        if not rows.untrimmed and self._trimmed_base != base:
            self._trimmed_base = base
            rows.begin_trimming()
        if rows.untrimmed:
            rows.trim(count, base)

    # Reading an account's history.

    def first_live(self, account: int) -> int:
        """Return the position, in the account's history, of the first row that is still read from memory."""
        rows = self.rows[account]
        base = self._transfers.base
        return bisect_left(rows, base) if rows and rows[0] < base else 0

    def last_not_after(self, account: int, time: int) -> int | None:
        """Return the position of the account's last row in memory at or before `time`, or None if there is none."""
        positions = range(len(self.rows[account]))
        first = self.first_live(account)
        end = bisect_right(positions, time, first, key=lambda position: self._sort_time(account, position))
        return end - 1 if end > first else None

    def _sort_time(self, account: int, position: int) -> int:
        """Return a key for a binary search by time: the smallest timestamp of the account's rows from `position` on.

        The key equals the row's own timestamp, unless a transfer was imported with a time before an existing expiry.
        """
        transfers = self._transfers
        rows = self.rows[account]
        block = transfers.block_of(rows[position])
        timestamp = block.timestamps[rows[position] - block.first]
        if transfers.is_out_of_order:
            for block, offset in transfers.places(rows[later] for later in range(position, len(rows))):
                timestamp = min(timestamp, block.timestamps[offset])
                # Only an expiry can have a later time than a row after it, so the search ends at any other row.
                if block.flags[offset] != EXPIRY:
                    break
        return timestamp

    def balances_at(self, account: int, position: int) -> Balances:
        """Return the account's balances after the row at `position`, an index into its row list."""
        return self.rows.balances_after(account, position + 1, self._transfers)
