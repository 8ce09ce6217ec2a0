"""An index that finds accounts by their reference or by a key-value pair of their metadata.

The index is not part of the replicated state. A node builds it at the first search and updates it at each later search,
so a ledger that nobody searches pays nothing for it.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from typing import Final

from raftpay.ledger.fields import decode_metadata
from raftpay.ledger.slices import Slices
from raftpay.ledger.tables.accounts import Accounts

# An index key is a metadata (key, value) pair, or ("", reference). The two cannot clash, as no metadata key is empty.
Key = tuple[str, str]

_ACCOUNTS_PER_SLICE: Final = 256


class AccountIndex:
    """Maps references and metadata pairs to the numbers of the accounts that have them."""

    def __init__(self, accounts: Accounts) -> None:
        self._accounts = accounts
        # The account numbers for each key, ascending. A single number is stored without a list, to save memory.
        self._rows: dict[Key, int | list[int]] = {}
        # The metadata of each account as it was when the account was last indexed.
        self._metadata: list[str] = []

    def rows(self, keys: Sequence[Key]) -> Slices[Sequence[int]]:
        """Update the index, pick the key in `keys` with the fewest accounts, and return their numbers, ascending.

        The result is the index's own list, so it is valid only until the calling generator yields again.
        """
        done = 0
        while self._try_add():
            done += 1
            if not done % _ACCOUNTS_PER_SLICE:
                yield
        return min(map(self._of, keys), key=len)

    def _of(self, key: Key) -> list[int]:
        rows = self._rows.get(key, [])
        return [rows] if isinstance(rows, int) else rows

    def _try_add(self) -> bool:
        """Index one new or changed account. Return False if the index is already up to date."""
        accounts, row = self._accounts, len(self._metadata)
        if row < len(accounts):
            self._metadata.append("")
            if reference := accounts.details.reference(row):
                self._add(("", reference), row)
        elif accounts.stale:
            row = accounts.stale.popitem()[0]
        else:
            return False
        before, now = decode_metadata(self._metadata[row]).items(), decode_metadata(accounts.metadata_of(row)).items()
        self._metadata[row] = accounts.metadata_of(row)
        for key in before:
            if key not in now:
                self._remove(key, row)
        for key in now:
            if key not in before:
                self._add(key, row)
        return True

    def _add(self, key: Key, row: int) -> None:
        rows = self._of(key)
        insort(rows, row)
        self._rows[key] = rows if len(rows) > 1 else row

    def _remove(self, key: Key, row: int) -> None:
        rows = self._of(key)
        del rows[bisect_left(rows, row)]
        if not rows:
            del self._rows[key]
