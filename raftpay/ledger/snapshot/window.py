"""The window: which blocks of rows are in memory, where the history is cut into segments, and how old blocks leave.

Blocks are closed and cuts made after a command, and only by counting entries, so every node does it in the same place.
Whether and when to drop a segment is up to each node and changes no answer: its rows are then read from the sealed
history, and what is needed without delay (open pending transfers) stays in memory.

Dropping takes two steps. The base moves past all rows of the segment at once: balances and histories now start there.
The blocks then leave with the commands that follow, because freeing a quarter of a million ids at once would block the
node for too long.
"""

import sys
from array import array
from collections.abc import Sequence
from itertools import chain, pairwise
from typing import Final

from msgspec import Struct

from raftpay.ledger.row import RowBlock, join_columns, selected
from raftpay.ledger.sealed_history import BalanceColumns, SegmentAccounts, SegmentRows
from raftpay.ledger.snapshot.digest import StateHasher
from raftpay.ledger.tables.accounts import Accounts
from raftpay.ledger.tables.holds import RetainedPart
from raftpay.ledger.tables.ledger_tables import LedgerTables
from raftpay.ledger.tables.row_store import forget, forget_successors, rows_of

# While there are histories to trim, each command trims this many, plus one for every few rows that it entered.
_TRIMMED_PER_COMMAND: Final = 256
_ROWS_PER_TRIMMED: Final = 4
# A segment also ends once it has so much metadata for each entry that it may hold, which bounds its memory.
_METADATA_BYTES_PER_ENTRY: Final = 256
# Maps 0 to 1 and 1 to 0.
_INVERTED: Final = bytes((1, 0)) + bytes(range(2, 256))


class WindowSizes(Struct, frozen=True):
    """The least that a block and a segment hold, in rows and failed ids together. Must be the same on all nodes of a
    cluster for its whole life: the digest and the segment boundaries depend on them.

    first_number: the first number of rows, pending transfers and failed ids. Above 0 in tests and simulations, which
        start where real clusters arrive after years.
    """

    block_entries: int = 4096
    segment_entries: int = 131_072
    first_number: int = 0


class SegmentBoundary(Struct, frozen=True):
    """Where a segment ends and the next begins, always between two commands and two blocks.

    number: how many segments come before it. block, row, failed, accounts: the same for blocks, rows, failed ids and
        accounts.
    time: the ledger's.
    balances: of all accounts. These are copies, which never change while anything refers to them.
    """

    number: int
    block: int
    row: int
    failed: int
    accounts: int
    time: int
    balances: BalanceColumns


class Segment:
    """A complete part of the history. Never changes, whatever the ledger drops."""

    def __init__(
        self, begin: SegmentBoundary, end: SegmentBoundary, blocks: Sequence[RowBlock], accounts: Accounts
    ) -> None:
        self.number = begin.number
        self.first, self.last = begin.row, end.row
        self._begin, self._end = begin, end
        self._blocks = blocks
        self._accounts = accounts

    def rows(self) -> SegmentRows:
        """The content, ready to be written. May be called in any thread; takes a few milliseconds."""
        blocks, accounts = self._blocks, self._accounts
        return SegmentRows(
            number=self.number,
            first=self.first,
            last=self.last,
            time=self._end.time,
            cells=join_columns(blocks),
            first_failed=self._begin.failed,
            failed=list(chain(*(block.failed for block in blocks))),
            refusals=list(chain(*(block.refusals for block in blocks))),
            accounts=self._opened_accounts(),
            opening=self._begin.balances,
            closing=self._end.balances,
            account_ids=accounts.ids,
            account_currencies=accounts.currencies,
        )

    def _opened_accounts(self) -> SegmentAccounts:
        accounts, first, last = self._accounts, self._begin.accounts, self._end.accounts
        return SegmentAccounts(
            first=first,
            ids=accounts.ids[first:last],
            currencies=accounts.currencies[first:last],
            references=accounts.references[first:last],
            codes=accounts.codes[first:last],
            flags=accounts.flags[first:last],
            created_at=accounts.created_at[first:last],
            first_limits=accounts.first_limits_of(first, last),
            callers=accounts.callers[first:last],
            metadata=accounts.first_metadata[first:last],
            first_rows=accounts.first_rows[first:last],
        )


class RowWindow:
    """cuts: the first is the base: everything below it may leave memory. The others are later segment ends. Never
    empty.
    """

    def __init__(
        self, tables: LedgerTables, digest: StateHasher, sizes: WindowSizes, boundaries: Sequence[SegmentBoundary] = ()
    ) -> None:
        self._tables = tables
        self._digest = digest
        self.sizes = sizes
        # Preallocated columns for the balances of the next cut. Allocating takes far longer than copying: with a
        # million accounts, too long for one command. So the columns are allocated ahead, one at a time.
        self._spare_columns: list[array[int]] = []
        # The columns of the last cut that was dropped, to be used again.
        self._dropped: list[array[int]] = []
        self.boundaries = list(boundaries)
        if not boundaries:
            self.boundaries.append(self._new_boundary(number=0, time=0))

    def _new_boundary(self, *, number: int, time: int) -> SegmentBoundary:
        accounts, transfers = self._tables.accounts, self._tables.transfers
        debits_posted, credits_posted = self._copied(accounts.debits_posted), self._copied(accounts.credits_posted)
        if self.boundaries and self._has_only_posted():
            debits_pending, _, credits_pending, _ = self.boundaries[-1].balances
        else:
            debits_pending, credits_pending = map(self._copied, (accounts.debits_pending, accounts.credits_pending))
        return SegmentBoundary(
            number=number,
            block=transfers.dropped_blocks + len(transfers.blocks) - 1,
            row=len(transfers),
            failed=transfers.failed_count,
            accounts=len(accounts),
            time=time,
            balances=(debits_pending, debits_posted, credits_pending, credits_posted),
        )

    def _has_only_posted(self) -> bool:
        """Whether nothing but ordinary transfers has come since the last cut."""
        transfers, last = self._tables.transfers, self.boundaries[-1]
        blocks = transfers.blocks[last.block - transfers.dropped_blocks :]
        return last.accounts == len(self._tables.accounts) and all(block.is_plain for block in blocks)

    def _copied(self, column: "array[int]") -> "array[int]":
        copy = self._spare_columns.pop() if self._spare_columns else array("q")
        del copy[len(column) :]
        rows = len(copy)
        with memoryview(copy) as to, memoryview(column) as source:
            to[:] = source[:rows]
        copy.extend(column[rows:])
        return copy

    @property
    def has_dropped(self) -> bool:
        """Whether some rows are only in the sealed history."""
        return self._tables.transfers.dropped_blocks > 0

    def advance(self, time: int, *, entered: int) -> None:
        """Called after each command. time: the ledger's. entered: how many events the command had."""
        tables, block = self._tables, self._tables.transfers.open
        if tables.v4_start is not None and not tables.evicts_outcomes:
            self._start_evicting_outcomes()
        if len(block.ids) + len(block.failed) >= self.sizes.block_entries:
            self._close_block(time)
        if tables.transfers.dropped_blocks < self.boundaries[0].block:
            self._drop_blocks(entered)
        if tables.transfers.retained.thinned:
            tables.transfers.retained.shrink(self._shrunk)
        if tables.histories.untrimmed:
            tables.histories.trim(_TRIMMED_PER_COMMAND + entered // _ROWS_PER_TRIMMED)

    def _start_evicting_outcomes(self) -> None:
        tables, transfers, kept = self._tables, self._tables.transfers, array("q")
        for part in transfers.retained.parts():
            kept += part.cells.links
        statuses = bytes(map(tables.pendings.status, kept))
        tables.pendings.keep(transfers.first_number, transfers.first_slots[0], kept, statuses)
        transfers.reversed_amounts.begin_with(transfers.blocks)
        tables.evicts_outcomes = True

    def _close_block(self, time: int) -> None:
        transfers, last = self._tables.transfers, self.boundaries[-1]
        self._digest.fold_block(transfers.open)
        transfers.add_block(transfers.open.next_block())
        entries = len(transfers) - last.row + transfers.failed_count - last.failed
        closed = transfers.blocks[last.block - transfers.dropped_blocks : -1]
        entries = max(entries, sum(block.metadata_bytes for block in closed) // _METADATA_BYTES_PER_ENTRY)
        if entries >= self.sizes.segment_entries:
            self.boundaries.append(self._new_boundary(number=last.number + 1, time=time))
        elif entries >= self.sizes.segment_entries // 2 and len(self._spare_columns) < len(last.balances):
            self._spare_columns.append(self._free_column())

    def _free_column(self) -> "array[int]":
        """A cell for each account, with any content."""
        count = len(self._tables.accounts)
        while self._dropped:
            # An image that is being written, a segment or a later cut may still use it. If only the list and this call
            # refer to it, nobody does, or can begin to.
            is_free = sys.getrefcount(self._dropped[-1]) == 2
            column = self._dropped.pop()
            if is_free:
                column.frombytes(bytes(column.itemsize * (count - len(column))))
                return column
        return array("q", [0]) * count

    def segments(self) -> list[Segment]:
        """The complete segments that have not been dropped, oldest first."""
        return [
            Segment(begin, end, self._blocks_between(begin, end), self._tables.accounts)
            for begin, end in pairwise(self.boundaries)
        ]

    def open_segment(self, time: int) -> Segment:
        """The rows since the last cut, as if a segment ended here. Nothing may be applied while it is in use."""
        transfers, begin = self._tables.transfers, self.boundaries[-1]
        blocks = transfers.blocks[begin.block - transfers.dropped_blocks :]
        return Segment(begin, self._new_boundary(number=begin.number + 1, time=time), blocks, self._tables.accounts)

    def _blocks_between(self, begin: SegmentBoundary, end: SegmentBoundary) -> list[RowBlock]:
        transfers = self._tables.transfers
        return transfers.blocks[begin.block - transfers.dropped_blocks : end.block - transfers.dropped_blocks]

    def drop_before(self, number: int) -> None:
        """Stops reading the rows of the segments before `number`, which must be sealed."""
        while self.boundaries[0].number < number:
            assert len(self.boundaries) > 1, f"segment {self.boundaries[0].number} is not complete"
            self._dropped = list(self.boundaries.pop(0).balances)
        self._tables.transfers.base = self.boundaries[0].row
        self._tables.transfers.base_segment = self.boundaries[0].number
        self._tables.histories.begin_with(self.boundaries[0].balances)

    def _drop_blocks(self, entered: int) -> None:
        """Frees dropped blocks, four times as fast as rows arrive. Otherwise the window would hardly ever shrink below
        the sealed segment plus the current one.
        """
        transfers, left = self._tables.transfers, 4 * entered
        while transfers.dropped_blocks < self.boundaries[0].block:
            left -= len(transfers.blocks[0].ids) + len(transfers.blocks[0].failed)
            self._drop_block()
            if left <= 0:
                break

    def count_needless_blocks(self) -> int:
        """How many of the first blocks only wait to be freed: they are sealed, and have no open pending transfer."""
        transfers = self._tables.transfers
        sealed = transfers.blocks[: self.boundaries[0].block - transfers.dropped_blocks]
        open_among = self._tables.pendings.open_among
        kept = (place for place, block in enumerate(sealed) if block.pending_rows and 1 in open_among(block))
        return next(kept, len(sealed))

    def _drop_block(self) -> None:
        """Frees the oldest block, except for its open pending transfers."""
        transfers = self._tables.transfers
        block = transfers.take_first_block()
        if not block.pending_rows:
            forget(transfers.rows, block.ids, rows_of(block))
        elif kept := self._keep_open(RetainedPart(rows_of(block), block), block.first_slot, transfers.first_slots[0]):
            transfers.retained.add(kept)
        if self._tables.evicts_outcomes:
            transfers.reversed_amounts.add_block(block, -1)
        for transfer_id in block.failed:
            del self._tables.failed_ids[transfer_id]

    def _shrunk(self, part: RetainedPart) -> RetainedPart:
        return self._keep_open(part, part.cells.links[0], part.cells.links[-1] + 1)

    def _keep_open(self, part: RetainedPart, first_slot: int, last_slot: int) -> RetainedPart:
        """A copy with only the open pending transfers. All other rows are forgotten. Its slots are in that range."""
        is_open = self._tables.pendings.open_among(part.cells)
        is_gone = is_open.translate(_INVERTED)
        transfers, gone = self._tables.transfers, (selected(part.cells.ids, is_gone), selected(part.rows, is_gone))
        forget(transfers.rows, *gone)
        if transfers.newest:
            forget_successors(transfers.newest, *gone)
        kept = part.only(is_open)
        if self._tables.evicts_outcomes:
            self._tables.pendings.keep(first_slot, last_slot, kept.cells.links, bytes(len(kept)))
        return kept
