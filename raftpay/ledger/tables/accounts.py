"""All accounts as a struct of arrays: column[row] is a property of account number `row`, in order of creation.

No rule lives here. create_accounts.py adds rows, books.py moves balances, operate.py freezes accounts and sets limits,
queries.py reads. Columns are changed in place and never replaced: other modules keep references to them for speed.
"""

import sys
from array import array
from typing import Final

from raftpay import native
from raftpay.ledger.metadata import decode_metadata, encode_metadata
from raftpay.ledger.records import AccountRecord, AccountStatus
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
    first_metadata: as given at creation, a text of metadata.py. changed_metadata: row -> the current one, only where it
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
