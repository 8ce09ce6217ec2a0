"""The history of each account: which movements in memory touched it, and its balances after any of them.

Only row numbers are kept, plus the four balances after every CHECKPOINT_ROWS-th row; balances in between are recomputed
from the checkpoint before. That takes 18 bytes per transfer instead of the 64 that the balances would. Rows that are no
longer read here (below Movements.base) are trimmed: from an active account at its next checkpoint, from idle accounts
gradually, because there may be a million of them. books.py adds and rolls back, window.py moves the base, recent.py
reads.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

from raftpay.ledger.sealed import BalanceColumns, Balances
from raftpay.ledger.tables.accounts import Accounts
from raftpay.ledger.tables.movements import RowStore
from raftpay.ledger.transfers import EXPIRY, KINDS, NOTE, RowBlock, balance_change

CHECKPOINT_ROWS: Final = 32
# A pass over all histories costs more than a few segments' worth of dead rows in idle accounts: one pass in so many
# moves.
_MOVES_PER_TRIM: Final = 8
# A mask tests for a multiple at half the cost of a division; the hot path does so twice per transfer.
CHECKPOINT_MASK: Final = CHECKPOINT_ROWS - 1

_NO_BALANCES: Final[Balances] = (0, 0, 0, 0)


class AccountHistories:
    """rows[account]: the rows of its movements, ascending. They may begin with rows below the base, not yet trimmed.

    opening: the balances of all accounts at the base. Accounts past its end were opened later. Replaced, never changed.
    checkpoints[account]: its four balances after entry 32, 64, ... of rows[account], one after the other.
    untrimmed: how many accounts the current trim has yet to visit, from _next_trimmed on, wrapping around.
    _moves: how often the base has moved since the last trim began.
    """

    __slots__ = ("_accounts", "_moves", "_next_trimmed", "_transfers", "checkpoints", "opening", "rows", "untrimmed")

    def __init__(self, accounts: Accounts, transfers: RowStore) -> None:
        self._accounts = accounts
        self._transfers = transfers
        self.rows: list[array[int]] = []
        self.opening: BalanceColumns = (array("q"), array("q"), array("q"), array("q"))
        self.checkpoints: dict[int, array[int]] = {}
        self.untrimmed = 0
        self._moves = 0
        self._next_trimmed = 0

    def open_account(self) -> None:
        self.rows.append(array("q"))

    def roll_back_account(self) -> None:
        rows = self.rows.pop()
        assert not rows

    def add(self, row: int, *, debit: int, credit: int) -> None:
        """Records a movement between two accounts, after their balances have changed."""
        rows = self.rows[debit]
        rows.append(row)
        if not len(rows) & CHECKPOINT_MASK:
            self.checkpoint(debit)
        rows = self.rows[credit]
        rows.append(row)
        if not len(rows) & CHECKPOINT_MASK:
            self.checkpoint(credit)

    def checkpoint(self, account: int) -> None:
        """Called when the number of rows reaches a multiple of CHECKPOINT_ROWS. Trims dead rows, and stores the current
        balances if the number is still a multiple.
        """
        dead = self.first_live(account)
        if dead and len(self.rows[account]) == CHECKPOINT_ROWS:
            # Without the dead rows the count is no longer a multiple, and no later checkpoint exists that would shift.
            del self.rows[account][:dead]
            return
        if dead:
            self._trim_account(account, dead)
        dp, d, cp, c = self._accounts.balance_columns()
        balances = array("q", (dp[account], d[account], cp[account], c[account]))
        if account in self.checkpoints:
            self.checkpoints[account] += balances
        else:
            self.checkpoints[account] = balances

    def roll_back(self, account: int) -> None:
        """Undoes the last add, for one of its two accounts."""
        rows = self.rows[account]
        if not len(rows) & CHECKPOINT_MASK:
            del self.checkpoints[account][-4:]
            if not self.checkpoints[account]:
                del self.checkpoints[account]
        rows.pop()

    def replay(self, block: RowBlock) -> None:
        """Applies the rows of the block to balances and histories."""
        debits_pending, debits_posted, credits_pending, credits_posted = self._accounts.balance_columns()
        columns = (block.debits, block.credits, block.flags, block.amounts, block.target_amounts)
        for row, (debit, credit, flags, amount, reserved) in enumerate(zip(*columns, strict=True), block.first):
            if flags == NOTE:
                continue
            if flags & KINDS:
                pending, posted = balance_change(flags, amount, reserved)
                debits_pending[debit] += pending
                credits_pending[credit] += pending
            else:
                posted = amount
            debits_posted[debit] += posted
            credits_posted[credit] += posted
            self.add(row, debit=debit, credit=credit)

    # Moving the base.

    def begin_with(self, opening: BalanceColumns) -> None:
        """Starts from these balances, those of all accounts at the new base."""
        self.opening = opening
        self._moves += 1
        if self._moves == _MOVES_PER_TRIM:
            self.untrimmed, self._moves = len(self.rows), 0

    def trim(self, count: int) -> None:
        """Trims the histories of up to `count` more accounts. Only between commands."""
        first = self._next_trimmed if self._next_trimmed < len(self.rows) else 0
        end = min(first + min(count, self.untrimmed), len(self.rows))
        base = self._transfers.base
        for account in range(first, end):
            rows = self.rows[account]
            if rows and rows[0] < base:
                self._trim_account(account, len(rows) if rows[-1] < base else self.first_live(account))
        self.untrimmed -= end - first
        self._next_trimmed = end

    def _trim_account(self, account: int, dead: int) -> None:
        """Removes the first `dead` rows: all if no row is live, otherwise rounded down to whole checkpoints."""
        rows = self.rows[account]
        cut = dead if dead == len(rows) else dead & ~CHECKPOINT_MASK
        if cut:
            del rows[:cut]
            if cut >= CHECKPOINT_ROWS:
                self._trim_checkpoints(account, cut // CHECKPOINT_ROWS)

    def _trim_checkpoints(self, account: int, count: int) -> None:
        checkpoints = self.checkpoints[account]
        del checkpoints[: 4 * count]
        if not checkpoints:
            del self.checkpoints[account]

    # Reading.

    def first_live(self, account: int) -> int:
        """The position of the first row that is not below the base."""
        rows, base = self.rows[account], self._transfers.base
        return bisect_left(rows, base) if rows and rows[0] < base else 0

    def last_not_after(self, account: int, time: int) -> int | None:
        """The position of the last live row with a timestamp at or before `time`."""
        positions, first = range(len(self.rows[account])), self.first_live(account)
        end = bisect_right(positions, time, first, key=lambda position: self._sort_time(account, position))
        return end - 1 if end > first else None

    def _sort_time(self, account: int, position: int) -> int:
        """The smallest timestamp at or after this position. Unlike the timestamps themselves it always ascends, as a
        binary search needs.

        The two differ only where a transfer was imported with a timestamp before that of an expiry already entered.
        """
        transfers, rows = self._transfers, self.rows[account]
        block = transfers.block_of(rows[position])
        timestamp = block.timestamps[rows[position] - block.first]
        if transfers.is_out_of_order:
            for block, offset in transfers.places(rows[behind] for behind in range(position, len(rows))):
                timestamp = min(timestamp, block.timestamps[offset])
                if block.flags[offset] != EXPIRY:
                    break
        return timestamp

    def balances_at(self, account: int, positions: Sequence[int]) -> list[Balances]:
        """The balances after each of these live rows. positions: ascending."""
        rows, checkpoints = self.rows[account], self.checkpoints.get(account)
        answers: list[Balances] = []
        balances, done = self._opening_of(account), self.first_live(account)
        for position in positions:
            count = position + 1
            kept = count // CHECKPOINT_ROWS
            if kept * CHECKPOINT_ROWS > done:
                assert checkpoints is not None
                dp, d, cp, c = checkpoints[4 * kept - 4 : 4 * kept]
                balances, done = (dp, d, cp, c), kept * CHECKPOINT_ROWS
            for block, offset in self._transfers.places(rows[done:count]):
                balances = _after(balances, account, block, offset)
            done = count
            answers.append(balances)
        return answers

    def _opening_of(self, account: int) -> Balances:
        if account >= len(self.opening[0]):
            return _NO_BALANCES
        debits_pending, debits_posted, credits_pending, credits_posted = (column[account] for column in self.opening)
        return debits_pending, debits_posted, credits_pending, credits_posted


def _after(balances: Balances, account: int, block: RowBlock, offset: int) -> Balances:
    debits_pending, debits_posted, credits_pending, credits_posted = balances
    pending, posted = block.change(offset)
    if block.debits[offset] == account:
        return debits_pending + pending, debits_posted + posted, credits_pending, credits_posted
    return debits_pending, debits_posted, credits_pending + pending, credits_posted + posted
