"""Finds the rows in memory that have a reference or a pair of metadata. history.py calls it.

They are at most a few segments, and each block's column is searched as one piece of memory. That takes about as long as
a lookup in the index of sealed rows, and costs a payment nothing.
"""

from collections.abc import Iterator, Sequence

from raftpay import native
from raftpay.ledger.row import Movement
from raftpay.ledger.sealed import RowQuery
from raftpay.ledger.tables.books import Books


def search(books: Books, query: RowQuery) -> Iterator[Movement]:
    """The matches of a keyed query, whatever its limit."""
    order, currencies = -1 if query.newest_first else 1, books.accounts.currencies
    part, is_whole = query.reference or query.pair_text, bool(query.reference)
    for block in books.transfers.blocks[::order]:
        if block.first >= query.last or block.end <= query.first:
            continue
        offsets = _places_with(block.references if is_whole else block.metadata, part, is_whole=is_whole)
        for offset in offsets[::order]:
            row = block.first + offset
            if query.first <= row < query.last and query.is_met_by(found := block.at(offset, row), currencies):
                yield found


def _places_with(texts: list[str], part: str, *, is_whole: bool) -> Sequence[int]:
    if native.IS_COMPILED and isinstance(texts, native.Texts):
        return texts.places_with(part.encode(), is_whole)
    return [place for place, text in enumerate(texts) if (part == text if is_whole else part in text)]
