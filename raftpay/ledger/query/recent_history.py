"""Answers queries about the transfer rows that are still in memory.

These rows have no index for references or metadata, so payments need not update one. A search scans each block's column
in one piece. Memory has at most a few segments, so that is about as fast as an index on disk.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

from raftpay import native
from raftpay.ledger.flags import EXPIRY, NOTE
from raftpay.ledger.row import LedgerRow, RowBlock, balance_change
from raftpay.ledger.sealed_history import ANY_ACCOUNT, AccountRow, AccountRows, BalancedColumns, Balances, RowQuery
from raftpay.ledger.tables.ledger_tables import LedgerTables

_NOT_ASKED_FOR: Balances = (0, 0, 0, 0)
_NO_ROWS: Final = AccountRows((), 0, None)
# Past balances are slow to compute, so each read of a range of rows caches the balances at its end. These constants
# limit how many such cache entries are kept, how many accounts each has, and over how many rows an entry is reused.
_WALKS_MAX: Final = 4
_WALK_ACCOUNTS_MAX: Final = 16_384
_WALK_ROWS_MAX: Final = 2048


class RecentHistory:
    """Answers queries about the rows in memory. Its methods mirror those of SealedHistory, which reads the disk."""

    def __init__(self, tables: LedgerTables) -> None:
        self._tables = tables
        # A cache of past balances. Each entry is a row number, and the balances of some accounts before that row.
        self._walks: deque[tuple[int, dict[int, Balances]]] = deque(maxlen=_WALKS_MAX)
        # The earliest and the latest timestamp of each block, by its range of rows. Only a ledger whose timestamps are
        # out of order needs them.
        self._times: dict[tuple[int, int], tuple[int, int]] = {}

    def end_before(self, time: int) -> int | None:
        """Return the row number that follows the last row with a timestamp before `time`.

        Returns None if no such row is in memory.
        """
        transfers = self._tables.transfers
        for block in reversed(transfers.blocks):
            if not transfers.is_out_of_order:
                end = block.first + bisect_left(block.timestamps, time)
            elif block.timestamps and self._times_of(block)[0] < time:
                end = block.end - next(at for at, found in enumerate(reversed(block.timestamps)) if found < time)
            else:
                continue
            if end > max(block.first, transfers.base):
                return end
        return None

    def first_from(self, time: int) -> int:
        """Return the number of the first row in memory at or after `time`, or of the next row if there is none."""
        for block in self._tables.transfers.blocks:
            if block.timestamps and self._times_of(block)[1] >= time:
                return block.first + next(at for at, found in enumerate(block.timestamps) if found >= time)
        return len(self._tables.transfers)

    def _times_of(self, block: RowBlock) -> tuple[int, int]:
        if (rows := (block.first, block.end)) not in self._times:
            current = {(one.first, one.end) for one in self._tables.transfers.blocks}
            self._times = {known: times for known, times in self._times.items() if known in current}
            self._times[rows] = min(block.timestamps), max(block.timestamps)
        return self._times[rows]

    def rows(self, query: RowQuery) -> list[LedgerRow]:
        found: list[LedgerRow] = []
        for block, offset in self._walk(query):
            if len(found) == query.limit:
                break
            if self._is_wanted(query, block, offset):
                found.append(block.ledger_row(offset))
        return found

    def balanced_columns(self, first: int, last: int) -> BalancedColumns:
        found = BalancedColumns()
        known = self._known_before(first, min(_WALK_ROWS_MAX, 32 * (last - first)))
        found["row"].extend(range(first, last))
        for block, span in self._spans(first, last):
            for cells, stored in zip(found.all[1:], block.all, strict=False):
                cells.extend(stored[span])
        balances: list[int] = []
        for row, (debit, credit, flags, amount, reserved) in enumerate(self._moves(first, last), first):
            if flags == NOTE:
                balances += 2 * _NOT_ASKED_FOR
                continue
            pending, posted = balance_change(flags, amount, reserved) if flags else (0, amount)
            b = known.get(debit)
            b = known[debit] = (b[0] + pending, b[1] + posted, b[2], b[3]) if b else self._balances_after(debit, row)
            balances += b
            b = known.get(credit)
            b = known[credit] = (b[0], b[1], b[2] + pending, b[3] + posted) if b else self._balances_after(credit, row)
            balances += b
        found.all[-8:] = [balances[place::8] for place in range(8)]
        if len(known) <= _WALK_ACCOUNTS_MAX:
            self._walks.append((last, known))
        return found

    def _known_before(self, row: int, distance_max: int) -> dict[int, Balances]:
        """Return the balances that some accounts had before `row`, computed from the nearest cached balances.

        The result is empty if no cache entry is within `distance_max` rows.
        """
        near = [(abs(at - row), n) for n, (at, _) in enumerate(self._walks) if at >= self._tables.transfers.base]
        if not near or min(near)[0] > distance_max:
            return {}
        at, known = self._walks[min(near)[1]]
        del self._walks[min(near)[1]]
        sign = 1 if at < row else -1
        for debit, credit, flags, amount, reserved in self._moves(min(at, row), max(at, row)):
            pending, posted = (0, 0) if flags == NOTE else balance_change(flags, sign * amount, sign * reserved)
            if b := known.get(debit):
                known[debit] = b[0] + pending, b[1] + posted, b[2], b[3]
            if b := known.get(credit):
                known[credit] = b[0], b[1], b[2] + pending, b[3] + posted
        return known

    def _spans(self, first: int, last: int) -> Iterator[tuple[RowBlock, slice]]:
        while first < last:
            block = self._tables.transfers.block_of(first)
            yield block, slice(first - block.first, last - block.first)
            first = block.end

    def _moves(self, first: int, last: int) -> Iterator[tuple[int, ...]]:
        for block, span in self._spans(first, last):
            columns = block.debits, block.credits, block.flags, block.amounts, block.target_amounts
            yield from zip(*(cells[span] for cells in columns), strict=True)

    def _balances_after(self, account: int, row: int) -> Balances:
        rows = self._tables.histories.rows[account]
        if rows[-1] != row:
            return self._tables.histories.balances_at(account, [bisect_left(rows, row)])[0]
        dp, d, cp, c = self._tables.accounts.balance_columns()
        return dp[account], d[account], cp[account], c[account]

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> AccountRows:
        rows = self._tables.histories.rows[account]
        if not rows or rows[-1] < query.first:
            return _NO_ROWS
        live = self._tables.histories.first_live(account)
        span = range(bisect_left(rows, query.first, live), bisect_left(rows, query.last, live))
        walk = span[::-1] if query.newest_first else span
        # The matching rows are keyed by their position in the account's history.
        found: dict[int, LedgerRow] = {}
        looked_at = 0
        side = query.direction
        for block, offset in self._tables.transfers.places(map(rows.__getitem__, walk[:looked_at_max])):
            if len(found) == query.limit:
                break
            is_of_side = not side or (block.debits[offset] == account) == (side == "debit")
            if is_of_side and self._is_wanted(query, block, offset):
                found[walk[looked_at]] = block.ledger_row(offset)
            looked_at += 1
        balances = [_NOT_ASKED_FOR] * len(found)
        if query.with_balances:
            balances = self._tables.histories.balances_at(account, sorted(found))[:: walk.step]
        next_row = rows[walk[looked_at]] if looked_at < len(walk) else None
        return AccountRows([*map(AccountRow, found.values(), balances)], looked_at, next_row)

    def last_account_row(self, account: int, *, time: int) -> AccountRow | None:
        position = self._tables.histories.last_not_after(account, time)
        if position is None:
            return None
        balances = self._tables.histories.balances_at(account, [position])[0]
        return AccountRow(self._movement(account, position), balances)

    def _movement(self, account: int, position: int) -> LedgerRow:
        return self._tables.transfers.ledger_row(self._tables.histories.rows[account][position])

    def _walk(self, query: RowQuery) -> Iterator[tuple[RowBlock, int]]:
        rows = range(query.first, query.last)
        return self._tables.transfers.places(rows[::-1] if query.newest_first else rows)

    def _is_wanted(self, query: RowQuery, block: RowBlock, offset: int) -> bool:
        return (
            not block.flags[offset] & (EXPIRY | NOTE)
            and (query.code is None or block.codes[offset] == query.code)
            and (query.reference is None or block.references[offset] == query.reference)
            and (query.currency is None or self._tables.accounts.currencies[block.debits[offset]] == query.currency)
            and query.time_from <= block.timestamps[offset] <= query.time_to
        )


def search(tables: LedgerTables, query: RowQuery) -> Iterator[LedgerRow]:
    """Yield the rows in memory that match a search by reference, metadata, value date or target. Ignores the limit."""
    order = -1 if query.newest_first else 1
    currencies = tables.accounts.currencies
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
        return places_with(block.references, query.reference, is_whole=True)
    return places_with(block.metadata, query.pair_text, is_whole=False)


def places_with(texts: list[str], part: str, *, is_whole: bool) -> Sequence[int]:
    """Return the places of the texts that contain `part` or, with `is_whole`, are equal to it."""
    if native.IS_COMPILED and isinstance(texts, native.TextColumn):
        return texts.places_with(part.encode(), is_whole)
    if is_whole:
        return [place for place, text in enumerate(texts) if part == text]
    return [place for place, text in enumerate(texts) if part in text]
