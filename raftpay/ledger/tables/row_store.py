"""Which row has the transfer with an id: a dict, or the compiled table that takes its place.

The movements in memory: the blocks of the window, and what remains of dropped blocks.

Rows are entered in the last block, the open one. They leave when their chain rolls back, or with their block once it is
sealed. No rule lives here: ledger/rules/transfers.py decides, ledger_tables.py enters and rolls back, window.py closes and drops
blocks, recent.py reads.
"""

from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, MutableMapping

from raftpay import native
from raftpay.ledger.row import PENDING, REVERSAL, LedgerRow, RowBlock
from raftpay.ledger.system_rows import hold_id
from raftpay.ledger.tables.holds import RetainedHolds
from raftpay.ledger.tables.reversed_amounts import LEVELS_MAX, ReversedAmounts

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


class _Ids:
    """The id of each row in memory. blocks, firsts, remains: those of Movements."""

    __slots__ = ("blocks", "firsts", "retained")

    def __init__(self) -> None:
        self.blocks: list[RowBlock] = []
        self.firsts: list[int] = []
        self.retained = RetainedHolds()

    def of_row(self, row: int) -> str:
        if row < self.firsts[0]:
            return self.retained.of_row(row).id
        block = self.blocks[bisect_right(self.firsts, row) - 1]
        return block.ids[row - block.first]


class RowStore:
    """All movements in memory in the order of their entry, and what is still known of older ones.

    blocks: at least one; blocks[0] is the oldest.
    firsts, first_slots: the first row and the first slot of each block.
    open: the last block, the one that grows.
    dropped_blocks: how many blocks there were before blocks[0].
    first_number: the first number of rows, slots and failed ids, see WindowSizes.
    base: rows below it are no longer read here, though their block may still be in memory. Every balance and history in
        memory covers rows from the base on. base_segment: the number of segments below it.
    rows: id -> row, only for transfers in blocks and remains.
    newest: id of a hold -> row of its newest successor (ledger/system_rows.py), while that is in blocks or remains.
    prefetched_newest: the same for holds that the current command names, if that row has left memory.
    remains: the open pending transfers of dropped blocks, and some that have ended since.
    recalled: id -> transfer of a dropped block that the current command names. prefetched_legs: the legs of each such
        transaction that it reverses.
    reversed_amounts: how much of each row its reversals have sent back in total. Covers all rows, dropped ones
        included.
    expiries: how many rows, ever, are expiries rather than transfers. notes: the same for notes.
    last_timestamp: of the last transfer, 0 at first; imported transfers must be later.
    last_expiry_at: the timestamp of the last expiry, 0 at first.
    is_out_of_order: whether a transfer was ever imported with a timestamp before that of an expiry already entered.
        Otherwise timestamps ascend from row to row.
    """

    __slots__ = (
        "base",
        "base_segment",
        "blocks",
        "dropped_blocks",
        "expiries",
        "first_number",
        "first_slots",
        "firsts",
        "is_out_of_order",
        "last_expiry_at",
        "last_timestamp",
        "newest",
        "notes",
        "open",
        "prefetched",
        "prefetched_legs",
        "prefetched_newest",
        "retained",
        "reversed_amounts",
        "rows",
    )

    def __init__(self, first_number: int) -> None:
        ids = _Ids()
        self.blocks, self.firsts, self.retained = ids.blocks, ids.firsts, ids.retained
        self.first_slots: list[int] = []
        self.begin_with([RowBlock(first_number, first_number, first_number)], dropped_blocks=0)
        self.first_number = first_number
        self.base = first_number
        self.base_segment = 0
        self.rows = id_rows(ids.of_row)
        self.newest = id_rows(lambda row: hold_id(ids.of_row(row)))
        self.prefetched_newest: dict[str, LedgerRow] = {}
        self.prefetched: dict[str, LedgerRow] = {}
        self.prefetched_legs: dict[str, list[LedgerRow]] = {}
        self.reversed_amounts = ReversedAmounts()
        self.expiries = self.notes = 0
        self.last_timestamp = 0
        self.last_expiry_at = 0
        self.is_out_of_order = False

    def begin_with(self, blocks: Iterable[RowBlock], *, dropped_blocks: int) -> None:
        """Replaces the blocks."""
        for column in (self.blocks, self.firsts, self.first_slots):
            column.clear()
        self.dropped_blocks = dropped_blocks
        for block in blocks:
            self.add_block(block)

    def __len__(self) -> int:
        """The number after the last row."""
        return self.open.first + len(self.open.ids)

    @property
    def failed_count(self) -> int:
        """The number after the last failed id."""
        return self.open.first_failed + len(self.open.failed)

    def add_block(self, block: RowBlock) -> None:
        self.blocks.append(block)
        self.firsts.append(block.first)
        self.first_slots.append(block.first_slot)
        self.open = block

    def take_first_block(self) -> RowBlock:
        """Removes the oldest block, but nothing else that is known of its rows."""
        assert len(self.blocks) > 1, "the open block stays"
        self.dropped_blocks += 1
        del self.firsts[0], self.first_slots[0]
        return self.blocks.pop(0)

    def block_of(self, row: int) -> RowBlock:
        """The block of a row that is not below the first block."""
        if row >= self.open.first:
            return self.open
        return self.blocks[bisect_right(self.firsts, row) - 1]

    def movement(self, row: int) -> LedgerRow:
        """The row, which must be in memory."""
        if row < self.firsts[0]:
            return self.retained.of_row(row)
        block = self.block_of(row)
        return block.movement(row - block.first)

    def find(self, transfer_id: str) -> LedgerRow | None:
        """The transfer, or the note of a transaction, with that id, if it is in memory."""
        row = self.rows.get(transfer_id)
        return self.prefetched.get(transfer_id) if row is None else self.movement(row)

    def newest_successor(self, hold: str) -> LedgerRow | None:
        """None if the hold has none, or that row has left memory."""
        row = self.newest.get(hold)
        return None if row is None else self.movement(row)

    def target(self, target_id: str) -> LedgerRow | None:
        """The row on which a request with this target_id acts."""
        return self.newest_successor(target_id) or self.prefetched_newest.get(target_id) or self.find(target_id)

    def legs_of(self, note: LedgerRow) -> list[LedgerRow]:
        """Return the legs of a transaction that the current command reverses."""
        if note.row < self.firsts[0]:
            return self.prefetched_legs[note.id]
        return [self.movement(row) for row in range(note.link, note.row)]

    def ancestors(self, row: LedgerRow) -> Iterator[LedgerRow]:
        """Yield the transfer that the row reverses, the one that this reverses, and so on.

        A reversal of the row changes the net refunds of exactly these. They are all at hand if the current command
        reverses the row. Otherwise the sequence ends at the first one that has left memory.
        """
        for _ in range(LEVELS_MAX - 1):
            if not row.flags & REVERSAL or (target := self.find(row.target_id)) is None:
                return
            row = target
            yield row

    def count_reversed_refund(self, target: LedgerRow, amount: int) -> None:
        """Count a reversal of the target in the net refunds of its ancestors. A negative amount rolls that back."""
        for ancestor in self.ancestors(target):
            self.reversed_amounts.add_reversed_refund(ancestor.row, amount)
            amount = -amount

    def note_ended(self, pending: LedgerRow, count: int) -> None:
        """count: 1 when the pending transfer has ended, -1 when that is rolled back."""
        if pending.row < self.firsts[0]:
            self.retained.note_ended(pending.link, count)

    def open_pending(self, slot: int) -> LedgerRow:
        """The open pending transfer of the slot."""
        if slot < self.first_slots[0]:
            return self.retained.of_slot(slot)
        block = self.blocks[bisect_right(self.first_slots, slot) - 1]
        return self.movement(block.pending_rows[slot - block.first_slot])

    def places(self, rows: Iterable[int]) -> Iterator[tuple[RowBlock, int]]:
        """Block and offset of each row. The rows must be in memory; neighbours in one block are fast."""
        first = end = 0
        for row in rows:
            if not first <= row < end:
                block = self.block_of(row)
                first, end = block.first, block.end
            yield block, row - first

    def pop(self) -> None:
        """Removes the last row. The caller has already undone its effects on other tables."""
        block = self.open
        if transfer_id := block.ids[-1]:
            del self.rows[transfer_id]
        if block.flags[-1] & PENDING:
            block.pending_rows.pop()
        for column in block.all:
            column.pop()
