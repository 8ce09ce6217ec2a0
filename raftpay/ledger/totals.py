"""The trial balance: the sums over all accounts of each currency, maintained as rows are entered.

A closed block is added once, the open one on request: an answer costs the same with a million accounts as with ten, and
a transfer costs next to nothing. The sums have no upper bound. `recount` computes them from the accounts themselves, to
check that the two agree.
"""

from array import array
from typing import Final

from raftpay import native
from raftpay.ledger.accounts import Accounts
from raftpay.ledger.movements import Movements
from raftpay.ledger.records import CurrencyTotals
from raftpay.ledger.transfers import Block

# Currency -> (pending, posted). Both accounts of a row have the same currency, so debits and credits grow alike.
Sums = dict[str, tuple[int, int]]
_COUNTED_AT_ONCE: Final = 4096


class Totals:
    """_closed: the sums up to the last closed block."""

    __slots__ = ("_accounts", "_closed", "_transfers")

    def __init__(self, accounts: Accounts, transfers: Movements) -> None:
        self._accounts = accounts
        self._transfers = transfers
        self._closed: Sums = {}

    def add_block(self, block: Block) -> None:
        """Adds a block that has just been closed."""
        for currency, (pending, posted) in self._moved(block).items():
            before = self._closed.get(currency, (0, 0))
            self._closed[currency] = before[0] + pending, before[1] + posted

    def begin_with_balances(self) -> None:
        """Starts from the accounts as they stand. Raises ValueError if debits and credits differ."""
        moved = self._moved(self._transfers.open)
        for line in recount(self._accounts):
            if (line.debits_pending, line.debits_posted) != (line.credits_pending, line.credits_posted):
                raise ValueError(f"debits and credits in {line.currency} differ: {line}")
            pending, posted = moved[line.currency]
            self._closed[line.currency] = line.debits_pending - pending, line.debits_posted - posted

    def lines(self) -> list[CurrencyTotals]:
        """One line per currency, by name."""
        moved = self._moved(self._transfers.open)
        lines = []
        for currency, accounts in sorted(self._accounts.counts.items()):
            closed, recent = self._closed.get(currency, (0, 0)), moved[currency]
            pending, posted = closed[0] + recent[0], closed[1] + recent[1]
            lines.append(CurrencyTotals(currency, accounts, pending, posted, pending, posted))
        return lines

    def _moved(self, block: Block) -> Sums:
        """The changes by the rows of the block."""
        names = self._accounts.shared_currencies
        sums = dict.fromkeys(names, (0, 0))
        if native.IS_COMPILED:
            return sums | native.applying.moved(block, self._accounts.currencies, len(names) == 1)
        for offset, currency in enumerate(map(self._accounts.currencies.__getitem__, block.debits)):
            pending, posted = block.change(offset)
            sums[currency] = sums[currency][0] + pending, sums[currency][1] + posted
        return sums


def _sum_of(amounts: "array[int]") -> int:
    return native.applying.sum_of(amounts) if native.IS_COMPILED else sum(amounts)


def recount(accounts: Accounts) -> list[CurrencyTotals]:
    """The same lines summed over the accounts: a third of a second for a million."""
    sums: dict[str, list[int]] = {}

    def add(currency: str, *numbers: int) -> None:
        line = sums.setdefault(currency, [0] * len(numbers))
        for place, number in enumerate(numbers):
            line[place] += number

    for first in range(0, len(accounts), _COUNTED_AT_ONCE):
        part = slice(first, first + _COUNTED_AT_ONCE)
        currencies, columns = accounts.currencies[part], [column[part] for column in accounts.balance_columns()]
        if len(set(currencies)) == 1:
            add(currencies[0], len(currencies), *map(_sum_of, columns))
        else:
            for currency, *balances in zip(currencies, *columns, strict=True):
                add(currency, 1, *balances)
    return [CurrencyTotals(currency, *sums[currency]) for currency in sorted(sums)]
