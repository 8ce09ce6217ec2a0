"""The table of accounts, and the index of the rows in memory that touched each account.

Accounts are stored as a struct of arrays: column[row] belongs to account number `row`, in order of creation. Columns
are changed in place and never replaced, because other modules keep references to them for speed.

An account's *history* lists its row numbers, plus a checkpoint of its four balances after every CHECKPOINT_ROWS-th row.
Other past balances are recomputed from the previous checkpoint. That takes 18 bytes per transfer instead of 64.

Rows below RowStore.base are read from disk, so their numbers are *dead* weight in a history. They are trimmed from an
active account at its next checkpoint. Idle accounts are trimmed gradually, because there may be a million of them.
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

# These are the bits of Accounts.guards. The two limit bits have the same values as in AccountFlag.
LIMITS_DEBITS: Final = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
LIMITS_CREDITS: Final = int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
FROZEN: Final = 32
CLOSED: Final = 64
_OPENED_CLOSED: Final = int(AccountFlag.CLOSED)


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
        # Maps an account's id to its number, which is its index in every column.
        self.rows: dict[str, int] = {}
        # A copy of the id index `self.rows` for the compiled code, which updates the copy before each use.
        self.names = native.Names() if native.IS_COMPILED else None
        self.ids: list[str] = []
        self.currencies: list[str] = []
        self.references: list[str] = []
        self.codes = array("H")
        self.flags = array("H")
        # For each account, the bits LIMITS_DEBITS, LIMITS_CREDITS, FROZEN and CLOSED say what a transfer must check. If
        # no bit is set, only an overflow of the balances can make the account refuse a transfer.
        self.guards = array("B")
        # The current overdraft limit of each account, in minor units.
        self.limits = array("q")
        # The original overdraft limit, by account number, for accounts whose limit an operator has changed.
        self.first_limits: dict[int, int] = {}
        self.created_at = array("q")
        # `callers` says who opened each account, and `first_rows` how many rows the ledger had at that moment. Accounts
        # from before command version 4 have "" and 0.
        self.callers: list[str] = []
        self.first_rows = array("q")
        # The encoded metadata that each account was opened with.
        self.first_metadata: list[str] = []
        # The current metadata, by account number, for accounts whose metadata has changed since the opening.
        self.changed_metadata: dict[int, str] = {}
        # The accounts whose metadata has changed since the search index last read it. This is not replicated state.
        self.stale: dict[int, None] = {}
        # Balances are in minor units, from 0 to 2^63-1. On each side, pending plus posted also stays in that range.
        self.debits_pending = array("q")
        self.debits_posted = array("q")
        self.credits_pending = array("q")
        self.credits_posted = array("q")
        # Sharing one string object per currency saves memory and makes most comparisons an identity check.
        self.shared_currencies: dict[str, str] = {}

    def __len__(self) -> int:
        return len(self.ids)

    def add(self, event: Account, created_at: int, *, caller: str = "", first_row: int = 0) -> int:
        """Open an account that has passed all checks, and return its number. This cannot fail."""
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
        """Undo the last `add`, when a linked chain of accounts fails. The account cannot have any transfers yet."""
        assert not any(balances[-1] for balances in self.balance_columns())
        del self.rows[self.ids.pop()]
        for column in (self.currencies, self.references, self.callers, self.first_metadata):
            column.pop()
        self.first_rows.pop()
        for numbers in (self.codes, self.flags, self.guards, self.limits, self.created_at, *self.balance_columns()):
            numbers.pop()

    def balance_columns(self) -> tuple["array[int]", "array[int]", "array[int]", "array[int]"]:
        """Return the balance columns in their fixed order: debits pending and posted, credits pending and posted."""
        return self.debits_pending, self.debits_posted, self.credits_pending, self.credits_posted

    def first_limit(self, row: int) -> int:
        return self.first_limits.get(row, self.limits[row])

    def first_limits_of(self, first: int, last: int) -> "array[int]":
        """Return the overdraft limits that the accounts [first, last) were opened with."""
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
# Row numbers that are now on disk are removed from all accounts' lists only every this many times that segments leave
# memory. A pass over all accounts costs more than keeping the old numbers a little longer.
_MOVES_PER_TRIM: Final = 8
# `count & CHECKPOINT_MASK` equals `count % CHECKPOINT_ROWS` at half the cost, and is computed twice per transfer.
CHECKPOINT_MASK: Final = CHECKPOINT_ROWS - 1

_NO_BALANCES: Final[Balances] = (0, 0, 0, 0)


class AccountHistories:
    """Indexes the rows in memory by account, and computes an account's balances after any of its rows."""

    __slots__ = ("_accounts", "_moves", "_next_trimmed", "_transfers", "checkpoints", "opening", "rows", "untrimmed")

    def __init__(self, accounts: Accounts, transfers: RowStore) -> None:
        self._accounts = accounts
        self._transfers = transfers
        # For each account, the ascending numbers of the rows that touched it. The first few may have left memory.
        self.rows: list[array[int]] = []
        # The balances of all accounts just before the oldest row that is read from memory. Accounts that were opened
        # later have no entry. These arrays are shared, so they are replaced and never changed in place.
        self.opening: BalanceColumns = (array("q"), array("q"), array("q"), array("q"))
        # For each account, a flat array of its four balances after its 32nd, 64th, ... row in `self.rows`.
        self.checkpoints: dict[int, array[int]] = {}
        # How many accounts the current pass that removes old row numbers has yet to visit. The pass continues at
        # `_next_trimmed` and wraps around.
        self.untrimmed = 0
        # How many times segments have left memory since the last pass that removes old row numbers began.
        self._moves = 0
        self._next_trimmed = 0

    def open_account(self) -> None:
        self.rows.append(array("q"))

    def roll_back_account(self) -> None:
        rows = self.rows.pop()
        assert not rows

    def add(self, row: int, *, debit: int, credit: int) -> None:
        """Add a row to the histories of its two accounts. Their balances must already include the row."""
        rows = self.rows[debit]
        rows.append(row)
        if not len(rows) & CHECKPOINT_MASK:
            self.checkpoint(debit)
        rows = self.rows[credit]
        rows.append(row)
        if not len(rows) & CHECKPOINT_MASK:
            self.checkpoint(credit)

    def checkpoint(self, account: int) -> None:
        """Remove the account's rows that have left memory, and store its current balances as a checkpoint.

        This is called when the account's row count reaches a multiple of CHECKPOINT_ROWS. No checkpoint is stored if
        the count is no longer a multiple after the removal.
        """
        dead = self.first_live(account)
        if dead and len(self.rows[account]) == CHECKPOINT_ROWS:
            # The account has no checkpoint that must stay aligned with its rows, so remove all the old rows.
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
        """Remove the account's last row. To undo `add`, call this for both accounts of the row."""
        rows = self.rows[account]
        if not len(rows) & CHECKPOINT_MASK:
            del self.checkpoints[account][-4:]
            if not self.checkpoints[account]:
                del self.checkpoints[account]
        rows.pop()

    def replay(self, block: RowBlock) -> None:
        """Apply a block of transfer rows to the accounts' balances and row lists, while a snapshot is loaded."""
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

    # Trimming rows that have left memory.

    def begin_with(self, opening: BalanceColumns) -> None:
        """Set the balances from which the rows in memory start: those after the last segment that was freed."""
        self.opening = opening
        self._moves += 1
        if self._moves == _MOVES_PER_TRIM:
            self.untrimmed, self._moves = len(self.rows), 0

    def trim(self, count: int) -> None:
        """Remove rows that are now on disk from up to `count` more accounts. Call only between commands."""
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
        """Remove up to `dead` of the account's oldest rows.

        Unless all rows go, only a multiple of CHECKPOINT_ROWS is removed, so that the checkpoints stay aligned.
        """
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

    # Reading an account's history.

    def first_live(self, account: int) -> int:
        """Return the position, in the account's history, of the first row that is still read from memory."""
        rows, base = self.rows[account], self._transfers.base
        return bisect_left(rows, base) if rows and rows[0] < base else 0

    def last_not_after(self, account: int, time: int) -> int | None:
        """Return the position of the account's last row in memory at or before `time`, or None if there is none."""
        positions, first = range(len(self.rows[account])), self.first_live(account)
        end = bisect_right(positions, time, first, key=lambda position: self._sort_time(account, position))
        return end - 1 if end > first else None

    def _sort_time(self, account: int, position: int) -> int:
        """Return a key for a binary search by time: the smallest timestamp of the account's rows from `position` on.

        The key equals the row's own timestamp, unless a transfer was imported with a time before an existing expiry.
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
        """Return the account's balances after the rows at `positions`, ascending indexes into its row list."""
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
