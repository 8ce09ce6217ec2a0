"""All accounts as a struct of arrays: column[row] is a property of account number `row`, in order of creation.

No rule lives here. ledger/rules/accounts.py adds rows, ledger_tables.py moves balances, ledger/rules/admin_actions.py freezes accounts and sets limits,
queries.py reads. Columns are changed in place and never replaced: other modules keep references to them for speed.

The history of each account: which movements in memory touched it, and its balances after any of them.

Only row numbers are kept, plus the four balances after every CHECKPOINT_ROWS-th row; balances in between are recomputed
from the checkpoint before. That takes 18 bytes per transfer instead of the 64 that the balances would. Rows that are no
longer read here (below Movements.base) are trimmed: from an active account at its next checkpoint, from idle accounts
gradually, because there may be a million of them. ledger_tables.py adds and rolls back, window.py moves the base, recent.py
reads.
"""

import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

from raftpay import native
from raftpay.ledger.fields import decode_metadata, encode_metadata
from raftpay.ledger.records import AccountRecord, AccountStatus
from raftpay.ledger.row import EXPIRY, KINDS, NOTE, RowBlock, balance_change
from raftpay.ledger.sealed_history import BalanceColumns, Balances
from raftpay.ledger.tables.row_store import RowStore
from raftpay.ledger.types import Account, AccountFlag

# Bits of the guards column. The two limits use the same bits as in the flags.
LIMITS_DEBITS: Final = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
LIMITS_CREDITS: Final = int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
FROZEN: Final = 32
CLOSED: Final = 64
_OPENED_CLOSED: Final = int(AccountFlag.CLOSED)


class Accounts:
    """All accounts in order of creation. An account is removed only when the chain that opened it rolls back.

    rows: id -> row; the inverse of ids.
    guards: what must be checked before money moves: bits of LIMITS_DEBITS, LIMITS_CREDITS, FROZEN, CLOSED. With 0, only
        an overflow can refuse a movement.
    limits: the current overdraft limit, minor units.
    first_limits: row -> the limit given at creation, only where an operator has changed it since.
    callers: who opened it. first_rows: how many rows the ledger had then. "" and 0 before command version 4.
    first_metadata: as given at creation, a text of ledger/fields.py. changed_metadata: row -> the current one, only where it
        has been changed since.
    names: the same as rows, for compiled code. Brought up to date when it is used.
    debits_pending ... credits_posted: minor units, 0 ... 2^63-1, and so is each sum of pending and posted.
    """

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
        "first_limits",
        "first_metadata",
        "first_rows",
        "flags",
        "guards",
        "ids",
        "limits",
        "names",
        "references",
        "rows",
        "shared_currencies",
        "stale",
    )

    def __init__(self) -> None:
        self.rows: dict[str, int] = {}
        self.names = native.Names() if native.IS_COMPILED else None
        self.ids: list[str] = []
        self.currencies: list[str] = []
        self.references: list[str] = []
        self.codes = array("H")
        self.flags = array("H")
        self.guards = array("B")
        self.limits = array("q")
        self.first_limits: dict[int, int] = {}
        self.created_at = array("q")
        self.callers: list[str] = []
        self.first_rows = array("q")
        self.first_metadata: list[str] = []
        self.changed_metadata: dict[int, str] = {}
        # Rows whose metadata has changed since account_index.py last looked. No part of the state.
        self.stale: dict[int, None] = {}
        self.debits_pending = array("q")
        self.debits_posted = array("q")
        self.credits_pending = array("q")
        self.credits_posted = array("q")
        # One string object per currency saves memory and makes most comparisons an identity check.
        self.shared_currencies: dict[str, str] = {}

    def __len__(self) -> int:
        return len(self.ids)

    def add(self, event: Account, created_at: int, *, caller: str = "", first_row: int = 0) -> int:
        """Opens an account that has passed all checks. Returns its row. Cannot fail."""
        row = len(self.ids)
        self.rows[event.id] = row
        self.ids.append(event.id)
        self.currencies.append(self.shared_currencies.setdefault(event.currency, event.currency))
        self.references.append(event.reference)
        self.codes.append(event.code)
        self.flags.append(event.flags)
        closed = CLOSED if event.flags & _OPENED_CLOSED else 0
        self.guards.append(event.flags & (LIMITS_DEBITS | LIMITS_CREDITS) | closed)
        self.limits.append(event.overdraft_limit)
        self.created_at.append(created_at)
        self.callers.append(sys.intern(caller))
        self.first_rows.append(first_row)
        self.first_metadata.append(encode_metadata(event.metadata))
        for balances in self.balance_columns():
            balances.append(0)
        return row

    def roll_back(self) -> None:
        """Undoes the last add. The account has no movements: a chain of accounts contains nothing else."""
        assert not any(balances[-1] for balances in self.balance_columns())
        del self.rows[self.ids.pop()]
        for column in (self.currencies, self.references, self.callers, self.first_metadata):
            column.pop()
        self.first_rows.pop()
        for numbers in (self.codes, self.flags, self.guards, self.limits, self.created_at, *self.balance_columns()):
            numbers.pop()

    def balance_columns(self) -> tuple["array[int]", "array[int]", "array[int]", "array[int]"]:
        """The balances in their fixed order: debits pending and posted, credits pending and posted."""
        return self.debits_pending, self.debits_posted, self.credits_pending, self.credits_posted

    def first_limit(self, row: int) -> int:
        return self.first_limits.get(row, self.limits[row])

    def first_limits_of(self, first: int, last: int) -> "array[int]":
        """The limits given at creation to accounts [first, last)."""
        return array("q", map(self.first_limit, range(first, last)))

    def metadata_of(self, row: int) -> str:
        return self.changed_metadata.get(row, self.first_metadata[row])

    def status(self, row: int) -> AccountStatus:
        guards = self.guards[row]
        if guards & CLOSED:
            return "closed"
        return "frozen" if guards & FROZEN else "open"

    def record(self, row: int) -> AccountRecord:
        return AccountRecord(
            id=self.ids[row],
            currency=self.currencies[row],
            code=self.codes[row],
            reference=self.references[row],
            flags=self.flags[row],
            overdraft_limit=self.limits[row],
            status=self.status(row),
            created_at=self.created_at[row],
            debits_pending=self.debits_pending[row],
            debits_posted=self.debits_posted[row],
            credits_pending=self.credits_pending[row],
            credits_posted=self.credits_posted[row],
            metadata=decode_metadata(self.metadata_of(row)),
            by=self.callers[row],
        )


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
