"""Which row has the transfer with an id: a dict, or the compiled table that takes its place."""

from array import array
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping

from raftpay import native
from raftpay.ledger.successors import hold_id
from raftpay.ledger.transfers import RowBlock

if native.IS_COMPILED:

    class _CompiledRows(native.IdRows, MutableMapping[str, int]):
        """Adds the methods of a mapping that are not worth compiling."""

        __slots__ = ()

        def __iter__(self) -> Iterator[str]:
            return map(self.id_of, self.rows())


def id_rows(id_of: Callable[[int], str]) -> MutableMapping[str, int]:
    """An empty table. id_of: returns the id of a row that is in it."""
    return _CompiledRows(id_of) if native.IS_COMPILED else {}


def rows_of(block: RowBlock) -> "array[int]":
    """The number of each of its rows."""
    if native.IS_COMPILED:
        return native.applying.row_numbers(block.first, block.end)
    return array("q", range(block.first, block.end))


def forget(rows: MutableMapping[str, int], ids: list[str], numbers: "array[int]") -> None:
    """Removes a column of ids. numbers: their rows."""
    if native.IS_COMPILED and isinstance(rows, native.IdRows):
        rows.forget(ids, numbers)
    else:
        deque(map(rows.__delitem__, filter(None, ids)), maxlen=0)


def forget_successors(newest: MutableMapping[str, int], ids: list[str], numbers: "array[int]") -> None:
    """Removes from Movements.newest the holds whose newest row is one of these."""
    if native.IS_COMPILED and isinstance(newest, native.IdRows):
        newest.forget_successors(ids, numbers)
        return
    for hold, row in zip(map(hold_id, ids), numbers, strict=True):
        if newest.get(hold) == row:
            del newest[hold]


def remember(rows: MutableMapping[str, int], block: RowBlock) -> int:
    """Adds the ids of the block. Returns how many it has."""
    if native.IS_COMPILED and isinstance(rows, native.IdRows):
        return rows.remember(block.ids, block.first)
    rows.update((id_, row) for row, id_ in enumerate(block.ids, start=block.first) if id_)
    return len(block.ids) - block.ids.count("")
