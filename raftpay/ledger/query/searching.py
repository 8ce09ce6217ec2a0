"""Finds the rows in memory that have a key of the index, such as a reference. history.py calls it.

They are at most a few segments, and each block's column is searched as one piece of memory. That takes about as long as
a lookup in the index of sealed rows, and costs a payment nothing.
"""

from array import array
from collections.abc import Iterator, Sequence
from itertools import chain

from raftpay import native
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.sealed import ANY_ACCOUNT, RowQuery
from raftpay.ledger.tables.books import LedgerTables
from raftpay.ledger.transfers import RowBlock


def search(tables: LedgerTables, query: RowQuery) -> Iterator[LedgerRow]:
    """The matches of a keyed query, whatever its limit."""
    order, currencies = -1 if query.newest_first else 1, tables.accounts.currencies
    for block in tables.transfers.blocks[::order]:
        if block.first >= query.last or block.end <= query.first:
            continue
        for offset in _candidates(block, query)[::order]:
            row = block.first + offset
            if query.first <= row < query.last and query.is_met_by(found := block.at(offset, row), currencies):
                yield found


def _candidates(block: RowBlock, query: RowQuery) -> Sequence[int]:
    if query.value_key is not None:
        account, first_day, days = query.value_key
        found = sorted(chain(*(some for day, some in block.dated().items() if 0 <= day - first_day < days)))
        if account == ANY_ACCOUNT:
            return found
        return [offset for offset in found if account in (block.debits[offset], block.credits[offset])]
    if query.target is not None:
        if block.is_plain or array("q", (query.target,)).tobytes() not in block.links.tobytes():
            return ()
        return [offset for offset, link in enumerate(block.links) if link == query.target]
    if query.reference:
        return _places_with(block.references, query.reference, is_whole=True)
    return _places_with(block.metadata, query.pair_text, is_whole=False)


def _places_with(texts: list[str], part: str, *, is_whole: bool) -> Sequence[int]:
    if native.IS_COMPILED and isinstance(texts, native.Texts):
        return texts.places_with(part.encode(), is_whole)
    return [place for place, text in enumerate(texts) if (part == text if is_whole else part in text)]
