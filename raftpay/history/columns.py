"""What sealing needs of a column of texts: all of it in one piece, and where each text ends.

A column is a list of str or the compiled `native.Texts`, which is in one piece already.

The content of a segment as columns, its digest, and the balances after each row.

Everything here is final. How a pending transfer ends later, and how much of a transfer is sent back later, is told by
later rows, never by changing this one. The digest covers the values, not the bytes of a file: two nodes whose column
stores compress differently still agree on it. This module touches no files.
"""

import hashlib
import struct
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from raftpay import native
from raftpay.ledger.results import NO_REFUSAL
from raftpay.ledger.row import (
    ACCOUNT,
    EXPIRY,
    FIRST_VERSION,
    INT64,
    PENDING,
    POST,
    TEXT,
    UINT16,
    VERSIONS,
    VOID,
    Column,
    columns_of,
    joined_texts,
)
from raftpay.ledger.sealed_history import SegmentRows

# Texts are created and copied this many at a time; each piece holds the interpreter for less than a millisecond.
PIECE_ROWS: Final = 4096


def pieces_of(texts: Sequence[str]) -> Iterator[Sequence[str]]:
    return (texts[start : start + PIECE_ROWS] for start in range(0, len(texts), PIECE_ROWS))


def utf8_of(texts: Sequence[str]) -> bytes:
    """All texts, one after the other."""
    if native.IS_COMPILED and isinstance(texts, native.Texts):
        return texts.utf8()
    return b"".join(["".join(piece).encode() for piece in pieces_of(texts)])


def ends_of(texts: Sequence[str]) -> NDArray[np.int64]:
    """Where each text ends in `utf8_of`."""
    if native.IS_COMPILED and isinstance(texts, native.Texts):
        return np.asarray(texts.ends())
    return np.fromiter(accumulate(len(text.encode()) for text in texts), np.int64, len(texts))


def lengths_of(texts: Sequence[str]) -> NDArray[np.uint32]:
    """How many characters each text has."""
    if native.IS_COMPILED and isinstance(texts, native.Texts):
        return np.asarray(texts.lengths()).view("<u4")
    return np.concatenate([np.empty(0, "<u4"), *(np.fromiter(map(len, piece), "<u4") for piece in pieces_of(texts))])


def extremes_of(texts: Sequence[str], rows: slice) -> tuple[bytes, bytes]:
    """The least and the greatest of these texts, as UTF-8, whose order is that of the characters."""
    if native.IS_COMPILED and isinstance(texts, native.Texts):
        return texts.extremes(rows.start, rows.stop)
    return min(texts[rows]).encode(), max(texts[rows]).encode()


# Little-endian on every machine, because they are hashed and written to files.
Numbers = NDArray[Any]  # Any: of unsigned and signed integers of several widths, as Table.numbers says
Ints = NDArray[np.int64]

DIGEST_BYTES: Final = 32
_PART: Final = struct.Struct("<QQ")
_HEAD: Final = struct.Struct("<IQQ")


@dataclass(frozen=True, slots=True)
class TableSchema:
    """A kind of sealed rows, numbered over the whole history. numbers: column -> numpy type."""

    name: str
    texts: tuple[str, ...]
    numbers: dict[str, str]


# The four balances of the debited account after the row, then those of the credited account.
BALANCES: Final = tuple(
    f"{side}_{balance}"
    for side in ("debit", "credit")
    for balance in ("debits_pending", "debits_posted", "credits_pending", "credits_posted")
)
_DTYPES: Final = {ACCOUNT: "<u4", UINT16: "<u2", INT64: "<i8"}
# From this version on, accounts and failed ids have more columns. They follow rule 2 of ledger/row.py together with the
# rows: a segment has the version only if one of its values needs it.
CALLERS_VERSION: Final = 4


def _accounts(version: int) -> TableSchema:
    """As they were at the opening. first_row: the row before which it was opened."""
    texts = ("id", "currency", "reference")
    numbers = {"code": "<u2", "flags": "<u2", "created_at": "<i8", "overdraft_limit": "<i8"}
    if version < CALLERS_VERSION:
        return TableSchema("accounts", texts, numbers)
    return TableSchema("accounts", (*texts, "caller", "metadata"), numbers | {"first_row": "<i8"})


def _failed(version: int) -> TableSchema:
    """Ids refused because of the state at that moment, and their `Refusal`. They have no other trace."""
    if version < CALLERS_VERSION:
        return TableSchema("failed", ("id",), {})
    return TableSchema("failed", ("id", "caller"), {"result": "<u2", "place": "<u2"})


def sealed_columns(version: int) -> list[Column]:
    """The columns of ledger/row.py that a segment of this version stores. What follows from other rows (ids of
    accounts and targets, currencies) is left to readers: six texts per row would cost three times as much as two.
    """
    return [column for column in columns_of(version) if column.is_sealed]


@cache
def tables_of(version: int) -> tuple[TableSchema, TableSchema, TableSchema]:
    """The tables of a segment whose rows have this version."""
    columns = sealed_columns(version)
    texts = tuple(column.name for column in columns if column.type == TEXT)
    numbers = {column.name: _DTYPES[column.type] for column in columns if column.type != TEXT}
    return (
        TableSchema("transfers", texts, numbers | dict.fromkeys(BALANCES, "<i8")),
        _accounts(version),
        _failed(version),
    )


# With every column that this release knows.
TABLES: Final = tables_of(VERSIONS[-1])
TRANSFERS, ACCOUNTS, FAILED = TABLES


class SegmentDigest:
    """The running hash of a segment: the segment before, its manifest, then its tables in the order of TABLES."""

    def __init__(self, previous: bytes, *, version: int, number: int, time: int) -> None:
        self._hash = hashlib.sha256(previous + _HEAD.pack(version, number, time))

    def begin_table(self, first: int, count: int) -> None:
        self._hash.update(_PART.pack(first, count))

    def add_numbers(self, column: Numbers) -> None:
        self._hash.update(np.ascontiguousarray(column).data)

    def add_texts(self, texts: Sequence[str]) -> None:
        """Adds the lengths, too, so that two different lists never hash alike."""
        self._hash.update(lengths_of(texts).data)
        self._hash.update(utf8_of(texts))

    def digest(self) -> bytes:
        return self._hash.digest()


def genesis(cluster_id: str) -> bytes:
    """Stands in for the segment before the first. Depends on the cluster, so no two clusters share a chain."""
    return hashlib.sha256(f"raftpay archive of {cluster_id}".encode()).digest()


@dataclass(frozen=True, slots=True)
class TableColumns:
    """Consecutive rows of a table. texts, numbers: the table's columns, all of the same length."""

    table: TableSchema
    first: int
    texts: dict[str, list[str]]
    numbers: dict[str, Numbers]

    @classmethod
    def empty(cls, table: TableSchema, first: int) -> "TableColumns":
        numbers = {name: np.empty(0, dtype) for name, dtype in table.numbers.items()}
        return cls(table, first, {name: [] for name in table.texts}, numbers)

    def __len__(self) -> int:
        return len(self.texts["id"])

    @property
    def last(self) -> int:
        """The number after the last row."""
        return self.first + len(self)

    def add_to(self, digest: SegmentDigest) -> None:
        digest.begin_table(self.first, len(self))
        for number in self.table.numbers:
            digest.add_numbers(_hashed(number, self.numbers[number]))
        for name in self.table.texts:
            digest.add_texts(self.texts[name])


def _hashed(name: str, column: Numbers) -> Numbers:
    """Hash links in 32 bits while they fit: segments were sealed that way before rows could have more, and a segment
    must have the same digest on all nodes.
    """
    is_narrow = name == "link" and (not len(column) or column.max() < 2**31)
    return column.astype("<i4") if is_narrow else column


@dataclass(frozen=True, slots=True)
class AccountMoves:
    """Which rows moved which accounts.

    accounts: each account that the rows name, once, ascending.
    entries: ordered by account and row: 2 * row, plus 1 if the row credits the account. Rows count from 0.
    starts: where each account's entries start, and at the end how many there are.
    """

    accounts: Numbers
    entries: Numbers
    starts: Ints


def moves_of(debits: Numbers, credits: Numbers) -> AccountMoves:
    """The moves of rows with these accounts. Only a note names one account twice."""
    count = len(debits)
    # The entry in the lower half of each key, the account in the upper one.
    keys = np.arange(2 * count, dtype="<u8")
    entries, accounts = keys.view("<u4").reshape(-1, 2).T
    accounts[::2], accounts[1::2] = debits, credits
    keys.sort()
    starts = np.flatnonzero(np.append(count > 0, accounts[1:] != accounts[:-1]))
    return AccountMoves(accounts[starts], entries.copy(), np.append(starts, 2 * count))


def replay(numbers: dict[str, Numbers], moves: AccountMoves, balances: Ints) -> dict[str, Numbers]:
    """The BALANCES columns of the rows.

    numbers: the rows' flags, amount and target_amount. balances: those of `moves.accounts` before the first row
        (balances_of). They are changed to those after the last one.
    """
    flags, amounts, target_amounts = (numbers[name] for name in ("flags", "amount", "target_amount"))
    after = np.empty((len(BALANCES), len(flags)), "<i8")
    if native.IS_COMPILED:
        native.sealing.replay(moves.entries, moves.starts, flags, amounts, target_amounts, balances, after)
        return dict(zip(BALANCES, after, strict=True))
    pending, posted = _changes(flags, amounts, target_amounts)
    rows, is_credit = moves.entries >> 1, (moves.entries & 1).astype(np.bool_)
    firsts, ends = moves.starts[:-1], moves.starts[1:]
    sides = ((pending, False), (posted, False), (pending, True), (posted, True))
    for place, (change, is_of_credit) in enumerate(sides):
        # The running sum over all accounts may wrap; subtracting the sum before the account's first entry undoes that.
        deltas = np.where(is_credit == is_of_credit, change[rows], 0)
        sums = np.cumsum(deltas)
        found = sums + np.repeat(balances[place] - sums[firsts] + deltas[firsts], ends - firsts)
        after[place, rows[~is_credit]] = found[~is_credit]
        after[4 + place, rows[is_credit]] = found[is_credit]
        balances[place] = found[ends - 1]
    return dict(zip(BALANCES, after, strict=True))


def _changes(flags: Numbers, amounts: Ints, target_amounts: Ints) -> tuple[Ints, Ints]:
    """What each row adds to (pending, posted): `raftpay.ledger.row.balance_change` for whole columns."""
    bits = flags.astype(np.int64)
    is_pending, is_ending = (bits & PENDING) != 0, (bits & (POST | VOID | EXPIRY)) != 0
    pending = np.where(is_pending, amounts, 0) - np.where(is_ending, target_amounts, 0)
    posted = np.where((bits & (PENDING | VOID | EXPIRY)) != 0, 0, amounts)
    return pending, posted


@dataclass(frozen=True, slots=True)
class SegmentColumns:
    """A segment as columns: its tables by name. number, time: as in SegmentRows. version: of its rows."""

    number: int
    time: int
    tables: dict[str, TableColumns]
    moves: AccountMoves
    version: int

    @property
    def transfers(self) -> TableColumns:
        return self.tables[TRANSFERS.name]

    @property
    def failed(self) -> TableColumns:
        return self.tables[FAILED.name]

    @property
    def ids(self) -> list[str]:
        """Those of the transfers, then the failed ones."""
        ids = self.transfers.texts["id"]
        return joined_texts((ids, self.failed.texts["id"])) if len(self.failed) else ids

    def digest(self, previous: bytes) -> bytes:
        """SHA-256 over all values. previous: the digest of the segment before, or `genesis`."""
        digest = SegmentDigest(previous, version=self.version, number=self.number, time=self.time)
        for table in TABLES:
            self.tables[table.name].add_to(digest)
        return digest.digest()


def segment_of(rows: SegmentRows) -> SegmentColumns:
    """A complete segment of the ledger as columns. May run in another thread while the ledger goes on."""
    has_callers = any(rows.accounts.callers) or any(rows.accounts.first_rows) or any(rows.accounts.metadata)
    has_callers = has_callers or any(refusal != NO_REFUSAL for refusal in rows.refusals)
    version = max(rows.cells.version, CALLERS_VERSION if has_callers else FIRST_VERSION)
    table, of_accounts, of_failed = tables_of(version)
    cells = {column.name: getattr(rows.cells, column.plural) for column in sealed_columns(version)}
    numbers = {name: _numbers(cells[name], dtype) for name, dtype in table.numbers.items() if name not in BALANCES}
    moves = moves_of(numbers["debit"], numbers["credit"])
    balances = balances_of(moves.accounts, [_numbers(column, "<i8") for column in rows.opening])
    numbers |= replay(numbers, moves, balances)
    closing = balances_of(moves.accounts, [_numbers(column, "<i8") for column in rows.closing])
    if not np.array_equal(balances, closing):
        raise AssertionError("the segment's rows do not lead from its opening to its closing")
    transfers = TableColumns(table, rows.first, {name: cells[name] for name in table.texts}, numbers)
    accounts = rows.accounts
    opened = _columns(
        of_accounts,
        accounts.first,
        {
            "id": accounts.ids,
            "currency": accounts.currencies,
            "reference": accounts.references,
            "caller": accounts.callers,
            "metadata": accounts.metadata,
            "code": accounts.codes,
            "flags": accounts.flags,
            "created_at": accounts.created_at,
            "overdraft_limit": accounts.first_limits,
            "first_row": accounts.first_rows,
        },
    )
    refusals = {name: [getattr(one, name) for one in rows.refusals] for name in ("caller", "result", "place")}
    failed = _columns(of_failed, rows.first_failed, {"id": rows.failed, **refusals})
    tables = {columns.table.name: columns for columns in (transfers, opened, failed)}
    return SegmentColumns(rows.number, rows.time, tables, moves, version)


def _columns(
    table: TableSchema, first: int, cells: dict[str, Any]
) -> TableColumns:  # Any: texts or numbers, as the table says
    """Those of the cells that the table has."""
    texts = {name: joined_texts(pieces_of(cells[name])) for name in table.texts}
    return TableColumns(
        table, first, texts, {name: _numbers(cells[name], kind) for name, kind in table.numbers.items()}
    )


def balances_of(accounts: Numbers, columns: Sequence[Ints]) -> Ints:
    """The four balances of these accounts: debits pending and posted, credits pending and posted.

    columns: those of all accounts. Accounts past their end have 0.
    """
    found = np.zeros((len(columns), len(accounts)), "<i8")
    known = np.searchsorted(accounts, len(columns[0]))
    for balances, column in zip(found, columns, strict=True):
        balances[:known] = column[accounts[:known]]
    return found


def _numbers(column: "array[int]", dtype: str) -> Numbers:
    """The column itself if the machine stores it in that form, otherwise a copy."""
    return np.asarray(column).astype(dtype, copy=False)
