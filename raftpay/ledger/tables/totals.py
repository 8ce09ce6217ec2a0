"""Sums account balances by group and currency at one instant, while the ledger keeps applying payments. The trial
balance and query/report_queries.py both use this module. The sums have no upper bound.

No balance is copied. The current balances are added a few thousand accounts at a time. If new rows arrive in between,
their effect is subtracted for the accounts that are yet to be added. The ledger keeps no running totals instead,
because those would slow down every write and could not reveal a corrupt balance.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftpay import native
from raftpay.errors import NotCommitted
from raftpay.ledger.records import CurrencyTotals
from raftpay.ledger.row import balance_change
from raftpay.ledger.sealed_history import Moves
from raftpay.ledger.slices import Slices
from raftpay.ledger.tables.accounts import Accounts
from raftpay.ledger.tables.row_store import RowStore

# The trial balance yields after summing this many accounts, which takes a millisecond or two.
_ACCOUNTS_AT_ONCE: Final = 65_536 if native.IS_COMPILED else 2048
# This sorts after every character of an id.
_AFTER_ALL_CHARACTERS: Final = "\x7f"


class IdRange(NamedTuple):
    """The account ids with `low <= id < high`."""

    low: str
    high: str

    @classmethod
    def of_prefix(cls, prefix: str) -> "IdRange":
        return cls(prefix, prefix + _AFTER_ALL_CHARACTERS)


class AccountGroups(NamedTuple):
    """Selects the accounts of a sum, and assigns each to a group.

    An account counts if its id starts with `prefix` but not with `hidden`. Its group's name is its id up to the
    `depth`-th colon, but at least the whole prefix. Only groups with `after < name <= until` count. An empty `after` or
    `until` sets no bound.

    For example, the account "shop:eu:17" is in the group "shop:" at depth 1, and in "shop:eu:" at depth 2.
    """

    prefix: str = ""
    depth: int = 0
    # Reports use this to leave out the accounts of the audit log.
    hidden: str = ""
    after: str = ""
    until: str = ""

    def name_of(self, account_id: str) -> str | None:
        """Return the name of the account's group, or None if the account is not part of the sum."""
        prefix, _, hidden, after, until = self
        if not account_id.startswith(prefix) or (hidden and account_id.startswith(hidden)):
            return None
        name = self._shortened(account_id)
        if after and name <= after:
            return None
        if until and name > until:
            return None
        return name

    @property
    def id_range(self) -> IdRange:
        """The ids of the sum's accounts. They are consecutive, because names have the same order as their ids."""
        low, high = IdRange.of_prefix(self.prefix)
        return IdRange(
            max(low, self.end_of(self.after)) if self.after else low,
            min(high, self.end_of(self.until)) if self.until else high,
        )

    def end_of(self, name: str) -> str:
        """Return a text that sorts after the ids of this group, and not after any id of a later group."""
        # "shop:" at depth 1 has all ids that begin with it. "shop" is a single account, which "shop2" may follow.
        shared = self._shortened(name + _AFTER_ALL_CHARACTERS)
        return shared + _AFTER_ALL_CHARACTERS if len(shared) <= len(name) else name + "\0"

    def _shortened(self, account_id: str) -> str:
        parts = account_id.split(":", self.depth)
        if len(parts) <= self.depth:
            return account_id
        last_colon_end = len(account_id) - len(parts[-1])
        return account_id[: max(len(self.prefix), last_colon_end)]


class GroupSums:
    """Accumulates balances by group and currency. native/tables/sums.pxi has a compiled version of this class."""

    def __init__(self, accounts: Accounts, groups: AccountGroups) -> None:
        self._accounts = accounts
        self._groups = groups
        # A *line* has the totals of one group in one currency: the number of accounts, and then the sums of debits
        # pending, debits posted, credits pending and credits posted.
        self._lines: dict[tuple[str, str], list[int]] = {}

    def __len__(self) -> int:
        return len(self._lines)

    def lines(self) -> dict[tuple[str, str], list[int]]:
        """Return the number of accounts and the sums of the four balances, keyed by group name and currency."""
        return self._lines

    def add(self, account: int, figures: Sequence[int]) -> None:
        """Add `figures` to the totals of the account's group. They are a count of accounts, then the four balances."""
        if line := self._line_of(account):
            for column, figure in enumerate(figures):
                line[column] += figure

    def add_present(self, first: int, end: int) -> None:
        """Add the current balances of the accounts [first, end)."""
        debits_pending, debits_posted, credits_pending, credits_posted = self._accounts.balance_columns()
        for account in range(first, end):
            if line := self._line_of(account):
                line[0] += 1
                line[1] += debits_pending[account]
                line[2] += debits_posted[account]
                line[3] += credits_pending[account]
                line[4] += credits_posted[account]

    def subtract(self, moves: Moves, first: int, end: int) -> None:
        """Subtract the effect that the rows in `moves` had on the accounts [first, end)."""
        for debit, credit, flags, amount, reserved in zip(*moves, strict=True):
            pending, posted = balance_change(flags, amount, reserved)
            # A line has the pending debits at index 1 and the pending credits at 3. The posted sum follows each.
            for column, account in ((1, debit), (3, credit)):
                if first <= account < end and (line := self._line_of(account)):
                    line[column] -= pending
                    line[column + 1] -= posted

    def _line_of(self, account: int) -> list[int] | None:
        """Return the line to which the account belongs, creating it if needed, or None if the account is not summed."""
        name = self._groups.name_of(self._accounts.ids[account])
        return None if name is None else self._lines.setdefault((name, self._accounts.currencies[account]), [0] * 5)


def new_sums(accounts: Accounts, groups: AccountGroups) -> "GroupSums | native.applying.GroupSums":
    return native.applying.GroupSums(accounts, groups) if native.IS_COMPILED else GroupSums(accounts, groups)


def moves_in_memory(transfers: RowStore, first: int, end: int) -> Iterator[Moves]:
    """For the transfer rows [first, end), yield the columns needed to compute balance changes, a block at a time."""
    while first < end:
        block = transfers.block_of(first)
        columns = block.debits, block.credits, block.flags, block.amounts, block.target_amounts
        yield [cells[first - block.first : end - block.first] for cells in columns]
        first = block.end


def trial_balance(accounts: Accounts, transfers: RowStore) -> Slices[list[CurrencyTotals]]:
    """Return the totals of each currency, sorted by currency, as they are when this generator starts.

    Rows that arrive later are subtracted. Raises NotCommitted if such a row leaves memory before it was subtracted.
    """
    account_count = len(accounts)
    sums = new_sums(accounts, AccountGroups())
    for first in range(0, account_count, _ACCOUNTS_AT_ONCE):
        if first:
            first_new_row = len(transfers)
            yield
            if first_new_row < transfers.firsts[0]:
                raise NotCommitted("the ledger moved on too far while its accounts were summed; ask again")
            for moves in moves_in_memory(transfers, first_new_row, len(transfers)):
                sums.subtract(moves, first, account_count)
        sums.add_present(first, min(account_count, first + _ACCOUNTS_AT_ONCE))
    return [CurrencyTotals(currency, *line) for (_, currency), line in sorted(sums.lines().items())]
