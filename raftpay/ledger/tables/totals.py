"""Sums over accounts, by group and currency, as of one row while later rows are entered. They have no upper bound.

Nothing is copied. The present balances are added a slice at a time, and the rows entered since are subtracted for the
accounts that are yet to be added. Running totals would cost every write something, and could not show a wrong balance.
The trial balance and ledger/query/report_queries.py both work so.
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

# Either takes a millisecond or two.
_ACCOUNTS_AT_ONCE: Final = 65_536 if native.IS_COMPILED else 2048


class AccountGroups(NamedTuple):
    """Which accounts count, and in which line.

    An id has the prefix, and does not begin with `hidden`. It is cut after its `depth`-th colon, but not within the
    prefix, which gives the name of its group. after, until: only names in (after, until]. "" sets no bound.
    """

    prefix: str = ""
    depth: int = 0
    hidden: str = ""
    after: str = ""
    until: str = ""

    def name_of(self, account_id: str) -> str | None:
        """None if it does not count."""
        prefix, depth, hidden, after, until = self
        if not account_id.startswith(prefix) or (hidden and account_id.startswith(hidden)):
            return None
        parts = account_id.split(":", depth)
        name = account_id[: max(len(prefix), len(account_id) - len(parts[-1]))] if len(parts) > depth else account_id
        return None if (after and name <= after) or (until and name > until) else name


class GroupSums:
    """native/applying_sums.pxi has the same."""

    def __init__(self, accounts: Accounts, groups: AccountGroups) -> None:
        self._accounts, self._groups = accounts, groups
        self._lines: dict[tuple[str, str], list[int]] = {}

    def __len__(self) -> int:
        return len(self._lines)

    def lines(self) -> dict[tuple[str, str], list[int]]:
        """By name and currency: the number of accounts, then the sums of the four balances."""
        return self._lines

    def add(self, account: int, figures: Sequence[int]) -> None:
        """figures: five, as in a line."""
        if line := self._line_of(account):
            for column, figure in enumerate(figures):
                line[column] += figure

    def add_present(self, first: int, end: int) -> None:
        """The accounts [first, end) as they stand."""
        dp, d, cp, c = self._accounts.balance_columns()
        for account in range(first, end):
            if line := self._line_of(account):
                line[0] += 1
                line[1] += dp[account]
                line[2] += d[account]
                line[3] += cp[account]
                line[4] += c[account]

    def subtract(self, moves: Moves, first: int, end: int) -> None:
        """What these rows did to the accounts [first, end)."""
        for debit, credit, flags, amount, reserved in zip(*moves, strict=True):
            pending, posted = balance_change(flags, amount, reserved)
            for column, account in ((1, debit), (3, credit)):
                if first <= account < end and (line := self._line_of(account)):
                    line[column] -= pending
                    line[column + 1] -= posted

    def _line_of(self, account: int) -> list[int] | None:
        name = self._groups.name_of(self._accounts.ids[account])
        return None if name is None else self._lines.setdefault((name, self._accounts.currencies[account]), [0] * 5)


def new_sums(accounts: Accounts, groups: AccountGroups) -> "GroupSums | native.applying.GroupSums":
    return native.applying.GroupSums(accounts, groups) if native.IS_COMPILED else GroupSums(accounts, groups)


def moves_in_memory(transfers: RowStore, first: int, end: int) -> Iterator[Moves]:
    """The rows [first, end), block by block."""
    while first < end:
        block = transfers.block_of(first)
        columns = block.debits, block.credits, block.flags, block.amounts, block.target_amounts
        yield [cells[first - block.first : end - block.first] for cells in columns]
        first = block.end


def trial_balance(accounts: Accounts, transfers: RowStore) -> Slices[list[CurrencyTotals]]:
    """One line per currency, by name, as of the first slice.

    Raises NotCommitted if rows that were entered between two slices have already left the memory.
    """
    count, sums = len(accounts), new_sums(accounts, AccountGroups())
    for first in range(0, count, _ACCOUNTS_AT_ONCE):
        if first:
            seen = len(transfers)
            yield
            if seen < transfers.firsts[0]:
                raise NotCommitted("the ledger moved on too far while its accounts were summed; ask again")
            for moves in moves_in_memory(transfers, seen, len(transfers)):
                sums.subtract(moves, first, count)
        sums.add_present(first, min(count, first + _ACCOUNTS_AT_ONCE))
    return [CurrencyTotals(currency, *line) for (_, currency), line in sorted(sums.lines().items())]
