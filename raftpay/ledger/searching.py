"""Finds the rows in memory that have a reference or a pair of metadata. history.py calls it.

They are at most a few segments, and each block's column is searched as one piece of memory. That takes about as long as
a lookup in the index of sealed rows, and costs a payment nothing.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence

from raftpay import native
from raftpay.ledger.books import Books
from raftpay.ledger.row import Movement
from raftpay.ledger.sealed import RowQuery


def search(books: Books, query: RowQuery) -> Iterator[Movement]:
    """The matches of a keyed query, whatever its limit."""
    order, currencies = -1 if query.newest_first else 1, books.accounts.currencies
    for block in books.transfers.blocks[::order]:
        if block.first >= query.last or block.end <= query.first:
            continue
        offsets = (
            _equal(block.references, query.reference) if query.reference else _with(block.metadata, query.pair_text)
        )
        for offset in offsets[::order]:
            row = block.first + offset
            if query.first <= row < query.last and query.is_met_by(found := block.at(offset, row), currencies):
                yield found


def _equal(texts: list[str], wanted: str) -> Sequence[int]:
    if native.IS_COMPILED and isinstance(texts, native.Texts):
        return native.sealing.equal(texts.utf8(), texts.ends(), wanted.encode())
    return [offset for offset, text in enumerate(texts) if text == wanted]


def _with(texts: list[str], part: str) -> Sequence[int]:
    if not (native.IS_COMPILED and isinstance(texts, native.Texts)):
        return [offset for offset, text in enumerate(texts) if part in text]
    data, ends, needle, found = texts.utf8(), texts.ends(), part.encode(), list[int]()
    while (at := data.find(needle, ends[found[-1]] if found else 0)) >= 0:
        found.append(bisect_right(ends, at))
    return found
