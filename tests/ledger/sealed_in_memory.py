"""A SealedHistory in the plainest way: a list of rows, walked from end to end for each question. It is the measure for
the one that reads files."""

import json
from array import array
from collections.abc import Iterator, Sequence
from operator import eq
from typing import TypeVar

from msgspec.structs import astuple

from raftpay.ledger.row import EXPIRY, NOTE, POST, TARGETED, VOID, LedgerRow, balance_change
from raftpay.ledger.sealed_history import (
    MOVES,
    AccountRow,
    AccountRows,
    BalancedColumns,
    Balances,
    FailedId,
    RowQuery,
    SegmentRows,
    TargetTotals,
)
from raftpay.ledger.slices import Slices

Row = TypeVar("Row")


def movements(segment: SegmentRows) -> Iterator[LedgerRow]:
    return (segment.cells.at(offset, row) for offset, row in enumerate(range(segment.first, segment.last)))


class SealedInMemory:
    """asked, searched: the number of ids with which `may_contain` and `find` were called each time.

    first: what rows and failed ids are numbered from.
    """

    def __init__(self, first: int = 0) -> None:
        self.first = first
        self.segments = 0
        self.movements: list[LedgerRow] = []
        self.failed: list[str] = []
        self.by_id: dict[str, LedgerRow | FailedId] = {}
        self.segments_of: dict[str, int] = {}
        self.account_currencies: list[str] = []
        # Of each account: its rows with the balances after them.
        self.histories: dict[int, list[AccountRow]] = {}
        self.balances: dict[int, Balances] = {}
        self.asked: list[int] = []
        self.searched: list[int] = []

    def seal(self, segment: SegmentRows) -> None:
        """Takes the next segment over, and makes sure that it follows from the one before."""
        assert segment.number == self.segments
        assert (segment.first, segment.first_failed) == (
            self.first + len(self.movements),
            self.first + len(self.failed),
        )
        assert_balances(segment.opening, self.balances)
        for movement in movements(segment):
            self.movements.append(movement)
            if movement.id:
                assert movement.id not in self.by_id
                self.by_id[movement.id] = movement
            self._note(movement)
        for transfer_id, refusal in zip(segment.failed, segment.refusals, strict=True):
            self.by_id[transfer_id] = FailedId(self.first + len(self.failed), refusal)
            self.failed.append(transfer_id)
        self.segments_of.update(dict.fromkeys((*segment.cells.ids, *segment.failed), segment.number))
        self.account_currencies[segment.accounts.first :] = segment.accounts.currencies
        assert_balances(segment.closing, self.balances)
        self.segments += 1

    def _note(self, movement: LedgerRow) -> None:
        if movement.flags == NOTE:
            return
        reserved = movement.target_amount if movement.flags & (POST | VOID | EXPIRY) else 0
        pending, posted = balance_change(movement.flags, movement.amount, reserved)
        for account, place in ((movement.debit, 0), (movement.credit, 2)):
            balances = list(self.balances.get(account, (0, 0, 0, 0)))
            balances[place] += pending
            balances[place + 1] += posted
            after = self.balances[account] = (balances[0], balances[1], balances[2], balances[3])
            self.histories.setdefault(account, []).append(AccountRow(movement, after))

    # What the ledger asks.

    def may_contain(self, ids: Sequence[str], *, segments: int) -> Slices[list[str]]:
        yield from ()
        self.asked.append(len(ids))
        # A filter errs now and then on the safe side; this one on every id with a 7 in it.
        return [id_ for id_ in ids if self.segments_of.get(id_, segments) < segments or "7" in id_]

    def find(self, ids: Sequence[str]) -> Slices[dict[str, LedgerRow | FailedId]]:
        self.searched.append(len(ids))
        yield
        return {id_: self.by_id[id_] for id_ in ids if id_ in self.by_id}

    def targeting(self, rows: Sequence[int], *, end: int) -> Slices[dict[int, TargetTotals]]:
        yield
        found, wanted = {}, set(rows)
        for one in self.movements:
            if one.row < end and one.flags & TARGETED and one.link in wanted:
                found[one.link] = found.get(one.link, TargetTotals()).plus(one.flags, one.amount)
        return found

    def end_before(self, time: int) -> Slices[int]:
        yield
        return self.first + sum(movement.timestamp < time for movement in self.movements)

    def rows(self, query: RowQuery, currencies: Sequence[str]) -> Slices[list[LedgerRow]]:
        yield
        assert query.direction == ""
        assert all(map(eq, currencies, self.account_currencies))
        assert self.first <= query.first
        span = self.movements[query.first - self.first : query.last - self.first]
        found = [movement for movement in ordered(span, query) if self._is_wanted(movement, query)]
        return found[: query.limit]

    def moves(self, first, last):
        yield
        span = self.movements[first - self.first : last - self.first]
        return [[array(code, (getattr(row, name) for row in span)) for code, name in zip("iiHqq", MOVES, strict=True)]]

    def balanced_columns(self, first: int, last: int) -> Slices[BalancedColumns]:
        yield

        def after(account: int, movement: LedgerRow) -> Balances:
            past = [row.balances for row in self.histories.get(account, []) if row.movement.row <= movement.row]
            return past[-1] if past else (0, 0, 0, 0)

        span = self.movements[first - self.first : last - self.first]
        rows = [(*astuple(row), *after(row.debit, row), *after(row.credit, row)) for row in span]
        return BalancedColumns(map(list, zip(*rows, strict=True)) if rows else None)

    def account_rows(self, account: int, query: RowQuery, *, looked_at_max: int) -> Slices[AccountRows]:
        yield
        span = [row for row in self.histories.get(account, []) if query.first <= row.movement.row < query.last]
        walk = ordered(span, query)
        rows: list[AccountRow] = []
        looked_at = 0
        while looked_at < min(len(walk), looked_at_max) and len(rows) < query.limit:
            row = walk[looked_at]
            looked_at += 1
            side = {"debit": row.movement.debit, "credit": row.movement.credit}.get(query.direction, account)
            if side == account and self._is_wanted(row.movement, query):
                rows.append(row)
        rest = walk[looked_at:]
        return AccountRows(rows, looked_at, rest[0].movement.row if rest else None)

    def last_account_row(self, account: int, *, last: int, time: int) -> Slices[AccountRow | None]:
        yield
        past = [
            row for row in self.histories.get(account, []) if row.movement.row < last and row.movement.timestamp <= time
        ]
        return past[-1] if past else None

    def _is_wanted(self, movement: LedgerRow, query: RowQuery) -> bool:
        return (
            movement.flags not in (EXPIRY, NOTE)
            and (query.metadata is None or query.metadata in json.loads(movement.metadata or "{}").items())
            and (query.value_key is None or query.value_key.is_of(movement))
            and (query.target is None or (movement.flags & TARGETED and movement.link == query.target))
            and query.code in (None, movement.code)
            and query.reference in (None, movement.reference)
            and query.currency in (None, self.account_currencies[movement.debit])
            and query.time_from <= movement.timestamp <= query.time_to
        )


def ordered(rows: list[Row], query: RowQuery) -> list[Row]:
    return rows[::-1] if query.newest_first else rows


def assert_balances(columns: Sequence[Sequence[int]], balances: dict[int, Balances]) -> None:
    assert {account: found for account, found in enumerate(zip(*columns, strict=True)) if any(found)} == {
        account: expected for account, expected in balances.items() if any(expected)
    }
