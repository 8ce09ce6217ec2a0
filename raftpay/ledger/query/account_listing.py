"""Chooses the accounts for a page of `list_accounts`: by a search in account_index.py, or by prefix in id_order.py.

The accounts of a page are compared with the query and read without a yield in between, so they show one moment. Only a
limited caller's search can take several such steps.
"""

from collections.abc import Iterable, Sequence
from itertools import chain, islice
from typing import Final

from raftpay.ledger.fields import decode_metadata
from raftpay.ledger.query import id_order
from raftpay.ledger.query.account_index import AccountIndex, hashes_of
from raftpay.ledger.query.id_order import IdOrder
from raftpay.ledger.records import AccountRecord, AccountsQuery
from raftpay.ledger.slices import LongWork, Slices
from raftpay.ledger.tables.accounts import Accounts

# One page looks at this many accounts at most, and a search at fewer, because it decodes their metadata. Either takes a
# few milliseconds.
SCANNED_MAX: int = 16_384
CANDIDATES_MAX: int = 2048
# A page skips at most this many accounts that lack its prefix.
_SKIPPED_MAX: Final = 1 << 20
_SEARCHING: Final = LongWork("limited search")

# The accounts of a page, and the number of the account at which the next page begins, or None at the end.
_Listed = tuple[list[AccountRecord], int | None]


class AccountLister:
    """Answers `list_accounts`. A page ends once its accounts have more than `metadata_max` characters of metadata."""

    def __init__(self, accounts: Accounts, order: IdOrder, metadata_max: int) -> None:
        self._accounts, self._order, self._metadata_max = accounts, order, metadata_max
        self.index = AccountIndex(accounts)

    def page(self, query: AccountsQuery, first: int, *, is_limited: bool) -> Slices[_Listed]:
        """Return the matching accounts from number `first` on. See `Queries.list_accounts` for `is_limited`."""
        if hashes := hashes_of(query.reference, query.metadata):
            return (yield from self._search(query, hashes, first, is_limited=is_limited))
        rows, end = yield from self._with_prefix(query, first)
        found, size = list[AccountRecord](), 0
        for row in rows:
            if self._matches(row, query):
                found.append(self._accounts.record(row))
                size += len(self._accounts.metadata_of(row))
                if len(found) == query.limit or size > self._metadata_max:
                    end = row + 1
                    break
        return found, end if end < len(self._accounts) else None

    def _with_prefix(self, query: AccountsQuery, first: int) -> Slices[tuple[Iterable[int], int]]:
        """Return the accounts from `first` on that a page must look at, and the number at which they end."""
        parts, end, count = list[Sequence[int]](), first, 0
        has_filter = (query.currency, query.status, query.reference) != (None, None, None)
        sure, wanted = 0, SCANNED_MAX if has_filter else query.limit
        while end < min(len(self._accounts), first + _SKIPPED_MAX) and count < SCANNED_MAX and sure < wanted:
            if found := (yield from self._order.try_find(query.prefix, end, len(self._accounts))):
                end, rows = found
                parts.append(rows)
                sure += len(rows)
                yield
            else:
                block_end = end - end % id_order.BLOCK_ACCOUNTS + id_order.BLOCK_ACCOUNTS
                parts.append(range(end, end := min(block_end, len(self._accounts), end + SCANNED_MAX - count)))
            count += len(parts[-1])
        return chain(*parts), end

    def _search(self, query: AccountsQuery, hashes: list[int], first: int, *, is_limited: bool) -> Slices[_Listed]:
        """Return a page of a search. Unless it ends for its work, the next one begins at a matching account."""
        found, size = list[AccountRecord](), 0
        while True:
            yield from self.index.update()
            rows = list(islice(self.index.candidates(hashes, first), CANDIDATES_MAX + 1))
            for row in rows[:CANDIDATES_MAX]:
                if self._matches(row, query):
                    if len(found) == min(query.limit, CANDIDATES_MAX) or size > self._metadata_max:
                        return found, row
                    found.append(self._accounts.record(row))
                    size += len(self._accounts.metadata_of(row))
            if len(rows) <= CANDIDATES_MAX:
                return found, None
            first = rows[-1]
            if not is_limited:
                return found, first
            yield _SEARCHING

    def _matches(self, row: int, query: AccountsQuery) -> bool:
        accounts, pairs = self._accounts, query.metadata
        return (
            accounts.ids[row].startswith(query.prefix)
            and (query.currency is None or accounts.currencies[row] == query.currency)
            and (query.status is None or accounts.status(row) == query.status)
            and (query.reference is None or accounts.details.reference(row) == query.reference)
            and (not pairs or pairs.items() <= decode_metadata(accounts.metadata_of(row)).items())
        )
