"""Reads the rows of one account from lookup files, within a piece of work of `Reading`. Called by account_history.py.

`AccountPager` is the specification. native/paging.pyx does the same, and also writes rows straight into a reply when the query
allows that (`RowQuery.names`).
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Final, cast

from msgspec import Raw, Struct, msgpack, structs

from raftpay import native
from raftpay.archive.archive import Archive
from raftpay.archive.columns import BALANCES
from raftpay.archive.index.lookup_read import LookupFile
from raftpay.ledger.days import date_of
from raftpay.ledger.records import BalanceRecord, SentRecord
from raftpay.ledger.row import COLUMNS, LedgerRow
from raftpay.ledger.sealed import AccountRow, AccountRows, RowQuery
from raftpay.ledger.tables.pendings import STATUS_NAMES, status_after

# The cells of a row in compiled code. The balances are those of the account that is asked for.
_BALANCES: Final = BalanceRecord.__struct_fields__[1:5]
_CELLS: Final = [*(column.name for column in COLUMNS), *_BALANCES, "currency", "pending_status"]
# The fields of records that have another name than their cell.
_RENAMED: Final = {"debit_account": "debit", "credit_account": "credit", "by": "caller", "transfer_id": "id"}


class AccountPager:
    """movements: reads the rows at some places of a segment. numbers: of segments, in the order of the answer."""

    def __init__(self, archive: Archive, movements: Callable[[int, Sequence[int]], list[LedgerRow]]) -> None:
        self._archive, self._movements = archive, movements

    def rows(self, account: int, query: RowQuery, looked_at_max: int, numbers: Iterable[int]) -> AccountRows:
        """As SealedHistory.account_rows."""
        rows, looked_at = list[AccountRow](), 0
        for number in numbers:
            lookup, first = self._archive.lookup(number), self._archive.sealed.firsts[number]
            entries = lookup.entries_between(lookup.entries(account), query.first - first, query.last - first)
            entries = entries[:: -1 if query.newest_first else 1][: looked_at_max - looked_at + 1]
            places = lookup.entry_places(entries) if entries else []
            while count := min(len(places), query.limit - len(rows), looked_at_max - looked_at):
                for row in self._with_balances(account, number, places[:count]):
                    side = "debit" if row.movement.debit == account else "credit"
                    if query.direction in ("", side) and query.is_met_by(row.movement, ()):
                        rows.append(row)
                places, looked_at = places[count:], looked_at + count
            if places:
                return AccountRows(rows, looked_at, first + places[0])
        return AccountRows(rows, looked_at, None)

    def last_row(self, account: int, last: int, time: int, numbers: Iterable[int]) -> AccountRow | None:
        """As SealedHistory.last_account_row."""
        for number in numbers:
            lookup, first = self._archive.lookup(number), self._archive.sealed.firsts[number]
            place = _last_until(lookup, lookup.entries_between(lookup.entries(account), 0, last - first), time)
            if place is not None:
                return self._with_balances(account, number, [place])[0]
        return None

    def _with_balances(self, account: int, number: int, places: Sequence[int]) -> list[AccountRow]:
        balances = self._archive.lookup(number).tuples(places, BALANCES)
        rows: list[AccountRow] = []
        for movement, both in zip(self._movements(number, places), balances, strict=True):
            dp, d, cp, c = both[:4] if movement.debit == account else both[4:]
            rows.append(AccountRow(movement, (dp, d, cp, c)))
        return rows


def _last_until(lookup: LookupFile, entries: range, time: int) -> int | None:
    """The place of the account's last row at or before `time`."""

    def time_at(entry: int) -> int:
        return lookup.number("timestamp", lookup.entry_places(range(entry, entry + 1))[0])

    if lookup.header.is_ascending:
        count = bisect_right(entries, time, key=time_at)
        return lookup.entry_places(entries[count - 1 : count])[0] if count else None
    # After an import dated before an expiry, a row's time says nothing about the rows before it.
    found = next((entry for entry in reversed(entries) if time_at(entry) <= time), None)
    return None if found is None else lookup.entry_places(range(found, found + 1))[0]


def compiled_pager(archive: Archive) -> AccountPager:
    plain = SentRecord("", "", "", 0, "", 0, "", 0, "", 0, 0, "", {}, "", "")
    forms = [*map(_form_of, (plain, structs.replace(plain, value_date=date_of(1)), BalanceRecord(0, 0, 0, 0, 0)))]
    makers = LedgerRow, AccountRow, AccountRows, Raw, _encoded_date, _encoded_status
    return cast("AccountPager", native.paging.Pager(archive.lookup, archive.sealed.segment_of_row, makers, forms))


@lru_cache(maxsize=1024)
def _encoded_date(day: int) -> bytes:
    return msgpack.encode(date_of(day))


@lru_cache
def _encoded_status(flags: int) -> bytes:
    """Of a hold that a row with these flags has ended."""
    return msgpack.encode(STATUS_NAMES[status_after(flags)])


def _form_of(record: Struct) -> list[bytes | int]:
    """How such a record is encoded: fixed bytes, and between them the numbers of cells."""
    rest, form = msgpack.encode(record), list[bytes | int]()
    for name, value in msgpack.decode(rest, type=dict[str, Raw]).items():
        if (cell := _RENAMED.get(name, name)) in _CELLS:
            before, key, rest = rest.partition(msgpack.encode(name))
            form += before + key, _CELLS.index(cell)
            rest = rest[len(value) :]
    return [*form, rest]
