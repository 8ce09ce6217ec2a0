"""Manages the window of rows in memory: it closes blocks, divides the history into segments, and frees old blocks.

Blocks and segments end after a command, based only on counts of what they contain, so they end in the same place on
every node. Each node decides for itself when to drop a segment from memory, which changes no result. The segment's rows
are then read from disk. Only its open holds stay in memory, because commands need them without delay.

Dropping takes two steps. First the *base*, the row at which balances and histories in memory start, moves past the
whole segment. The blocks are then freed during the following commands, because freeing a quarter of a million ids at
once would block the node for too long.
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

# After segments leave memory, their row numbers are removed gradually from the accounts' lists of rows. Each command
# cleans up this many accounts, plus one for every _ROWS_PER_TRIMMED rows that it added.
_TRIMMED_PER_COMMAND: Final = 256
_ROWS_PER_TRIMMED: Final = 4
# When deciding whether a segment is full, this many bytes of metadata count like one row. That bounds its memory.
_METADATA_BYTES_PER_ENTRY: Final = 256
_INVERTED: Final = bytes((1, 0)) + bytes(range(2, 256))


class WindowSizes(Struct, frozen=True):
    """The minimum sizes of a block and of a segment, counted in rows plus failed ids.

    They must be the same on all nodes of a cluster for its whole life, because the digest and the segment boundaries
    depend on them.
    """

    block_entries: int = 4096
    segment_entries: int = 131_072
    # The number of the first row, the first hold and the first refused id. Tests and simulations set it above 0, to
    # reach the large numbers that real clusters have after years.
    first_number: int = 0


class SegmentBoundary(Struct, frozen=True):
    """The point where one segment of history ends and the next begins. It is never inside a command or a block."""

    # The first five fields count the segments, blocks, rows, failed ids and accounts before this point.
    number: int
    block: int
    row: int
    failed: int
    accounts: int
    time: int
    # A copy of all accounts' balances at this point. Its arrays are reused only once nothing refers to them.
    balances: BalanceColumns


class Segment:
    """A complete segment of history. It stays valid even after the ledger drops its rows from memory."""

    def __init__(
        self, begin: SegmentBoundary, end: SegmentBoundary, blocks: Sequence[RowBlock], accounts: Accounts
    ) -> None:
        self.number = begin.number
        self.first, self.last = begin.row, end.row
        self._begin, self._end = begin, end
        self._blocks = blocks
        self._accounts = accounts

    def rows(self) -> SegmentRows:
        """Return the segment's content, ready to be written. This takes a few milliseconds, in any thread."""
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
    """Closes blocks of rows, chooses segment boundaries, and frees the blocks of segments that are on disk."""

    def __init__(
        self, tables: LedgerTables, digest: StateHasher, sizes: WindowSizes, boundaries: Sequence[SegmentBoundary] = ()
    ) -> None:
        self._tables = tables
        self._digest = digest
        self.sizes = sizes
        # Arrays that are allocated in advance, one at a time, for the copy of all balances at the next segment
        # boundary. With a million accounts, allocating all of them in one command would delay it too long.
        self._spare_columns: list[array[int]] = []
        # The balance arrays of the segment boundary that was dropped last. They are reused for later boundaries.
        self._dropped: list[array[int]] = []
        # The start of the oldest segment in memory, then the end of each complete segment. The list is never empty.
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
        """Return whether the current segment has only ordinary transfers: no row with a flag, and no new account."""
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
        """Return whether some rows have left memory and exist only on disk."""
        return self._tables.transfers.dropped_blocks > 0

    def advance(self, time: int, *, entered: int) -> None:
        """Close the current block if it is full, and free some old rows. The ledger calls this after each command.

        `time` is the ledger's time, and `entered` is the number of events in the command.
        """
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
        """Return an uninitialised array with one slot per account, reusing an old array if possible."""
        count = len(self._tables.accounts)
        while self._dropped:
            # Reuse the array only if no snapshot, segment or boundary still refers to it. The two expected references
            # are the list's and the argument of `getrefcount`.
            is_free = sys.getrefcount(self._dropped[-1]) == 2
            column = self._dropped.pop()
            if is_free:
                column.frombytes(bytes(column.itemsize * (count - len(column))))
                return column
        return array("q", [0]) * count

    def segments(self) -> list[Segment]:
        """Return the complete segments that have not been dropped, oldest first."""
        return [
            Segment(begin, end, self._blocks_between(begin, end), self._tables.accounts)
            for begin, end in pairwise(self.boundaries)
        ]

    def open_segment(self, time: int) -> Segment:
        """Return the rows since the last boundary as a segment. No command may be applied while it is in use."""
        transfers, begin = self._tables.transfers, self.boundaries[-1]
        blocks = transfers.blocks[begin.block - transfers.dropped_blocks :]
        return Segment(begin, self._new_boundary(number=begin.number + 1, time=time), blocks, self._tables.accounts)

    def _blocks_between(self, begin: SegmentBoundary, end: SegmentBoundary) -> list[RowBlock]:
        transfers = self._tables.transfers
        return transfers.blocks[begin.block - transfers.dropped_blocks : end.block - transfers.dropped_blocks]

    def drop_before(self, number: int) -> None:
        """Read the segments before `number` from disk from now on. They must already be stored there."""
        while self.boundaries[0].number < number:
            assert len(self.boundaries) > 1, f"segment {self.boundaries[0].number} is not complete"
            self._dropped = list(self.boundaries.pop(0).balances)
        self._tables.transfers.base = self.boundaries[0].row
        self._tables.transfers.base_segment = self.boundaries[0].number
        self._tables.histories.begin_with(self.boundaries[0].balances)

    def _drop_blocks(self, entered: int) -> None:
        """Free some blocks of segments that are on disk: at least one block, and about four rows per new row.

        At a slower rate, memory would nearly always contain an old segment as well as the current one.
        """
        transfers, left = self._tables.transfers, 4 * entered
        while transfers.dropped_blocks < self.boundaries[0].block:
            left -= len(transfers.blocks[0].ids) + len(transfers.blocks[0].failed)
            self._drop_block()
            if left <= 0:
                break

    def count_needless_blocks(self) -> int:
        """Return how many of the oldest blocks of rows are on disk and have no open hold. Snapshots omit them."""
        transfers = self._tables.transfers
        sealed = transfers.blocks[: self.boundaries[0].block - transfers.dropped_blocks]
        open_among = self._tables.pendings.open_among
        kept = (place for place, block in enumerate(sealed) if block.pending_rows and 1 in open_among(block))
        return next(kept, len(sealed))

    def _drop_block(self) -> None:
        """Free the oldest block of transfer rows, but keep its open holds in memory."""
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
        """Return a copy of `part` with only its open holds, and remove all its other rows from the id indexes.

        `first_slot` and `last_slot` give the half-open range of hold numbers that `part` covers.
        """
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
