"""The trial balance: the sums over all accounts of each currency. They have no upper bound.

Every answer adds up the balances themselves. Running totals would be cheaper, but they could not show a wrong balance.
"""

from collections import defaultdict
from operator import add
from typing import Final

from raftpay import native
from raftpay.errors import NotCommitted
from raftpay.ledger.records import CurrencyTotals
from raftpay.ledger.slices import Slices
from raftpay.ledger.tables.accounts import Accounts
from raftpay.ledger.tables.movements import Movements

# By currency: the number of accounts, then the sums of their balance columns.
Sums = dict[str, list[int]]
# Either takes a millisecond or two.
_ACCOUNTS_AT_ONCE: Final = 65_536 if native.IS_COMPILED else 2048


def trial_balance(accounts: Accounts, transfers: Movements) -> Slices[list[CurrencyTotals]]:
    """One line per currency, by name, as of the first slice.

    Nothing is copied. What is entered between two slices is subtracted again, for the accounts that are yet to be
    summed. Raises NotCommitted if those rows have already left the memory.
    """
    count = len(accounts)
    sums: Sums = defaultdict(lambda: [0] * 5)
    for first in range(0, count, _ACCOUNTS_AT_ONCE):
        if first:
            seen = len(transfers)
            yield
            if seen < transfers.firsts[0]:
                raise NotCommitted("the ledger moved on too far while its accounts were summed; ask again")
            for block, offset in transfers.places(range(seen, len(transfers))):
                pending, posted = block.change(offset)
                for column, account in ((1, block.debits[offset]), (3, block.credits[offset])):
                    if first <= account < count:
                        line = sums[accounts.currencies[account]]
                        line[column] -= pending
                        line[column + 1] -= posted
        for currency, line in _sums_of(accounts, first, min(count, first + _ACCOUNTS_AT_ONCE)).items():
            sums[currency] = list(map(add, sums[currency], line))
    return [CurrencyTotals(currency, *sums[currency]) for currency in sorted(sums)]


def _sums_of(accounts: Accounts, first: int, end: int) -> Sums:
    if native.IS_COMPILED:
        return native.applying.sums_of(accounts, first, end)
    rows: dict[str, list[int]] = defaultdict(list)
    for row in range(first, end):
        rows[accounts.currencies[row]].append(row)
    columns = accounts.balance_columns()
    return {name: [len(own), *(sum(map(one.__getitem__, own)) for one in columns)] for name, own in rows.items()}
