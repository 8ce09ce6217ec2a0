"""Stores the ledger's rows in memory, and indexes them by transfer id. The index is a dict, or a compiled hash table if
the extension is available.

Rows are appended to the last block, which is called the open block. They are removed when their linked chain rolls
back, or with their whole block once it is on disk. ledger_tables.py adds and rolls back rows, snapshot/window.py closes
and drops blocks, and query/recent_history.py reads them.

A *row* is a transfer, the expiry of a hold, or a note of another event, and a *block* has a few thousand consecutive
rows as columns (row.py). The open holds of a dropped block are *retained* in memory, and a hold's number is its *slot*
(holds.py). A *successor* is a later row of a hold that was adjusted or partly captured (system_rows.py). Rows that a
command needs from disk are *prefetched* before it is applied (query/history.py).
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator

from raftpay.ledger.flags import PENDING, REVERSAL
from raftpay.ledger.row import LedgerRow, RowBlock
from raftpay.ledger.system_rows import hold_id
from raftpay.ledger.tables.holds import RetainedHolds
from raftpay.ledger.tables.reversed_amounts import LEVELS_MAX, ReversedAmounts
from raftpay.native.cells import IdRows, TextColumn


def forget_successors(newest: IdRows, ids: TextColumn, numbers: "array[int]") -> None:
    """Remove holds from the index `newest` if their newest row is one of these rows, given by `ids` and `numbers`."""
    # Only the id of a successor or of an audit event has a space.
    for place in ids.places_with(b" ", is_whole=False):
        newest.forget_row(hold_id(ids[place]), numbers[place])


class _Ids:
    """Looks up the id of a row in memory, for the compiled id index. It shares its three fields with the RowStore."""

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
    """Stores the blocks of rows in memory, the open holds of dropped blocks, and the indexes that find a row by id."""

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
        # `blocks` is ordered oldest first and is never empty. `firsts` has the first row number of each block.
        self.blocks = ids.blocks
        self.firsts = ids.firsts
        self.retained = ids.retained
        # For each block, the number of its first hold, counted over all holds of the ledger.
        self.first_slots: list[int] = []
        self.begin_with([RowBlock(first_number, first_number, first_number)], dropped_blocks=0)
        # The number of the ledger's first row, first hold and first refused id: 0, except in tests and simulations.
        self.first_number = first_number
        # Queries read the rows below this row number from disk, even if their block is still in memory.
        self.base = first_number
        # The number of history segments before the row `self.base`.
        self.base_segment = 0
        # Maps the id of each transfer in memory to its row number.
        self.rows = IdRows(ids.of_row)
        # Maps the id of an adjusted or partly captured hold to its newest row, while that row is in memory.
        self.newest = IdRows(lambda row: hold_id(ids.of_row(row)))
        # These three dicts keep the rows from disk that the current command needs, by id: the newest rows of changed
        # holds, the transfers that the command names, and the legs of the transactions that it reverses.
        self.prefetched_newest: dict[str, LedgerRow] = {}
        self.prefetched: dict[str, LedgerRow] = {}
        self.prefetched_legs: dict[str, list[LedgerRow]] = {}
        self.reversed_amounts = ReversedAmounts()
        # How many of the ledger's rows, in memory or on disk, are expiries and NOTE rows rather than transfers.
        self.expiries = self.notes = 0
        # These are the timestamps of the last transfer and the last expiry. An imported transfer must be later.
        self.last_timestamp = 0
        self.last_expiry_at = 0
        # This becomes True if a transfer is imported with a timestamp before an existing expiry. Otherwise timestamps
        # ascend with the row numbers.
        self.is_out_of_order = False

    def begin_with(self, blocks: Iterable[RowBlock], *, dropped_blocks: int) -> None:
        """Replace the blocks of rows in memory. `dropped_blocks` counts the older blocks, which are only on disk."""
        for column in (self.blocks, self.firsts, self.first_slots):
            column.clear()
        self.dropped_blocks = dropped_blocks
        for block in blocks:
            self.add_block(block)

    def __len__(self) -> int:
        """Return the number that the next row will get."""
        return self.open.first + len(self.open.ids)

    @property
    def failed_count(self) -> int:
        """Return the number that the next *failed id* will get, which is the spent id of a refused transfer."""
        return self.open.first_failed + len(self.open.failed)

    def add_block(self, block: RowBlock) -> None:
        self.blocks.append(block)
        self.firsts.append(block.first)
        self.first_slots.append(block.first_slot)
        self.open = block

    def take_first_block(self) -> RowBlock:
        """Remove and return the oldest block of rows. The caller must remove those rows from the id indexes."""
        assert len(self.blocks) > 1, "the open block stays"
        self.dropped_blocks += 1
        del self.firsts[0], self.first_slots[0]
        return self.blocks.pop(0)

    def block_of(self, row: int) -> RowBlock:
        """Return the block that contains `row`, which must not be older than the first block in memory."""
        if row >= self.open.first:
            return self.open
        return self.blocks[bisect_right(self.firsts, row) - 1]

    def ledger_row(self, row: int) -> LedgerRow:
        """Return the row with this number, which must be in memory."""
        if row < self.firsts[0]:
            return self.retained.of_row(row)
        block = self.block_of(row)
        return block.ledger_row(row - block.first)

    def find(self, transfer_id: str) -> LedgerRow | None:
        """Return the row of the transfer or transaction with this id, or None unless it is in memory or prefetched."""
        row = self.rows.get(transfer_id)
        return self.prefetched.get(transfer_id) if row is None else self.ledger_row(row)

    def newest_successor(self, hold: str) -> LedgerRow | None:
        """Return the newest row of an adjusted or partly captured hold, or None if memory has no such row."""
        row = self.newest.get(hold)
        return None if row is None else self.ledger_row(row)

    def target(self, target_id: str) -> LedgerRow | None:
        """Return the row that a request with this `target_id` affects. For a hold, that is the hold's newest row."""
        return self.newest_successor(target_id) or self.prefetched_newest.get(target_id) or self.find(target_id)

    def legs_of(self, note: LedgerRow) -> list[LedgerRow]:
        """Return the legs of a transaction that the current command reverses."""
        # `note` is the row that ends the transaction. It follows the legs, and its link is the row of the first leg.
        if note.row < self.firsts[0]:
            return self.prefetched_legs[note.id]
        return [self.ledger_row(row) for row in range(note.link, note.row)]

    def ancestors(self, row: LedgerRow) -> Iterator[LedgerRow]:
        """If `row` is a reversal, yield its target. If that is a reversal too, yield its target, and so on.

        Reversing `row` changes the net refunds of exactly these transfers. The sequence stops early at a transfer that
        is neither in memory nor prefetched. That cannot happen if the current command reverses `row`.
        """
        for _ in range(LEVELS_MAX - 1):
            if not row.flags & REVERSAL or (target := self.find(row.target_id)) is None:
                return
            row = target
            yield row

    def count_reversed_refund(self, target: LedgerRow, amount: int) -> None:
        """Update the net refunds of the transfers in `ancestors(target)`, because `target` was reversed by `amount`.

        A negative amount undoes the update.
        """
        for ancestor in self.ancestors(target):
            self.reversed_amounts.add_reversed_refund(ancestor.row, amount)
            amount = -amount  # The levels count towards a net refund with alternating signs.

    def note_ended(self, pending: LedgerRow, count: int) -> None:
        """Record that a hold has ended (`count` is 1) or was reopened (-1), so that ended holds can be freed."""
        if pending.row < self.firsts[0]:
            # Only retained holds are counted. The `link` of a hold's row is the hold's number.
            self.retained.note_ended(pending.link, count)

    def open_pending(self, slot: int) -> LedgerRow:
        """Return the row of the open hold with this hold number."""
        if slot < self.first_slots[0]:
            return self.retained.of_slot(slot)
        block = self.blocks[bisect_right(self.first_slots, slot) - 1]
        return self.ledger_row(block.pending_rows[slot - block.first_slot])

    def places(self, rows: Iterable[int]) -> Iterator[tuple[RowBlock, int]]:
        """Yield the block and offset of each row, which must be in memory. Consecutive rows of one block are fast."""
        first = end = 0
        for row in rows:
            if not first <= row < end:
                block = self.block_of(row)
                first = block.first
                end = block.end
            yield block, row - first

    def pop(self) -> None:
        """Remove the newest transfer row. The caller must already have undone its effects on the other tables."""
        block = self.open
        if transfer_id := block.ids[-1]:
            del self.rows[transfer_id]
        if block.flags[-1] & PENDING:
            block.pending_rows.pop()
        for column in block.all:
            column.pop()
