"""Finds the few accounts whose ids start with a prefix, without reading all ids. Listings of accounts and sums of
balances use it (account_listing.py, report_queries.py).

Accounts are stored in order of creation. For each full *block* of them, a node keeps their order by id, in two bytes
for an account, so that a binary search finds a prefix. This is not part of the replicated state. A block is sorted when
a query first needs it, which is never if many of its accounts have the prefix: reading them all is then just as fast.

What a method returns depends only on the ids, and never on which blocks have been sorted.
"""

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from raftpay.ledger.slices import LongWork, Slices

# Sorting a block takes about three milliseconds, on the event loop.
BLOCK_ACCOUNTS: int = 8192
# A prefix counts as common in a block if at least two of this many evenly spread ids have it.
_SAMPLES: Final = 8
# A query yields this before it sorts a block, to tell the scheduler that slow work follows.
_SORTING: Final = LongWork("order of ids")
# This sorts after every character of an id.
_AFTER_ALL_CHARACTERS: Final = "\x7f"


class IdOrder:
    """Keeps the order by id of each block of accounts that a query has needed."""

    def __init__(self, ids: Sequence[str]) -> None:
        self._ids = ids
        # By the number of a block's first account, the places in that block in the order of their ids.
        self._orders: dict[int, array[int]] = {}

    def try_find(self, prefix: str, first: int, end: int) -> Slices[tuple[int, list[int]] | None]:
        """Search the block that contains the account number `first` for ids that start with `prefix`.

        Returns the account number at which the block ends, and the ascending numbers of its matching accounts from
        `first` on. Returns None if the caller must read each id instead: if the prefix is empty or common in the block,
        or if the block reaches beyond the account number `end`.
        """
        ids = self._ids
        start = first - first % BLOCK_ACCOUNTS
        stop = start + BLOCK_ACCOUNTS
        if not prefix or stop > end or self._is_common(prefix, start):
            return None
        if start not in self._orders:
            yield _SORTING
        # Look again, because another query may have sorted the block during the yield.
        if (order := self._orders.get(start)) is None:
            order = self._orders[start] = array("H", sorted(range(BLOCK_ACCOUNTS), key=ids[start:stop].__getitem__))
        low = bisect_left(order, prefix, key=lambda place: ids[start + place])
        if low == len(order) or not ids[start + order[low]].startswith(prefix):
            return stop, []
        high = bisect_left(order, prefix + _AFTER_ALL_CHARACTERS, low, key=lambda place: ids[start + place])
        return stop, sorted(start + place for place in order[low:high] if start + place >= first)

    def _is_common(self, prefix: str, start: int) -> bool:
        rows = range(start, start + BLOCK_ACCOUNTS, max(1, BLOCK_ACCOUNTS // _SAMPLES))
        return sum([self._ids[row].startswith(prefix) for row in rows]) > 1
