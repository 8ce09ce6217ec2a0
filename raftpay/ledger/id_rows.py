"""Which row has the transfer with an id: a dict, or the compiled table that takes its place."""

from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from itertools import compress
from typing import Final

from raftpay import native
from raftpay.ledger.transfers import Block

# Maps 0 to 1 and 1 to 0.
_INVERTED: Final = bytes((1, 0)) + bytes(range(2, 256))

if native.IS_COMPILED:

    class _CompiledRows(native.IdRows, MutableMapping[str, int]):
        """Adds the methods of a mapping that are not worth compiling."""

        __slots__ = ()

        def __iter__(self) -> Iterator[str]:
            return map(self.id_of, self.rows())


def id_rows(id_of: Callable[[int], str]) -> MutableMapping[str, int]:
    """An empty table. id_of: returns the id of a row that is in it."""
    return _CompiledRows(id_of) if native.IS_COMPILED else {}


def forget(rows: MutableMapping[str, int], block: Block, is_kept: bytearray | None) -> None:
    """Removes the ids of the block. is_kept: a 1 for each row that stays; None if none does."""
    if native.IS_COMPILED and isinstance(rows, native.IdRows):
        rows.forget(block.ids, block.first, is_kept)
        return
    ids = block.ids if is_kept is None else compress(block.ids, is_kept.translate(_INVERTED))
    deque(map(rows.__delitem__, filter(None, ids)), maxlen=0)


def remember(rows: MutableMapping[str, int], block: Block) -> int:
    """Adds the ids of the block. Returns how many it has."""
    if native.IS_COMPILED and isinstance(rows, native.IdRows):
        return rows.remember(block.ids, block.first)
    rows.update((id_, row) for row, id_ in enumerate(block.ids, start=block.first) if id_)
    return len(block.ids) - block.ids.count("")
