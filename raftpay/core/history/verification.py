"""Verifies the history on disk: by file checksums for the scrubber, and by a full audit for `raftpay check --deep`.

`check_file` and `check_derived` test whether a file still has the bytes that were written. They are generators that
yield between reads, and are meant for a background thread.

`check_archive` only reads the data directory, so it is safe beside a running node. It checks the hash chain, and that:

- the balances after each row follow from the earlier rows;
- a row that settles or reverses a transfer matches it, and a partly captured hold continues with the remainder;
- each transfer stays within one currency, and no id occurs twice;
- transactions have all their legs, and metadata is valid.
"""

import contextlib
import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from raftpay.core.history.audit_files import IdFile, RecordFile
from raftpay.core.history.chain import Manifest, lookup_name, manifest_of, summary_name
from raftpay.core.history.chain_reader import ChainReader
from raftpay.core.history.columns import (
    ACCOUNTS,
    BALANCES,
    Ints,
    Numbers,
    SegmentColumns,
    TableColumns,
    balances_of,
    genesis,
    replay,
)
from raftpay.core.history.files import state_file
from raftpay.core.history.index.pages import check_pages
from raftpay.core.history.parquet.store import TableStore
from raftpay.core.history.summaries import decode_summary_file, summary_of
from raftpay.core.ledger.notes import NoteKind
from raftpay.core.ledger.sealed_history import BalanceColumns
from raftpay.core.storage.atomic_files import read_whole
from raftpay.core.storage.background import STEP_BYTES, Steps
from raftpay.core.storage.disk import Disk
from raftpay.core.storage.snapshots import LIST_SUFFIX, SUMMARY_SUFFIX, OpenFile, StateFile, decode_list
from raftpay.errors import CorruptionError
from raftpay.model.fields import decode_metadata, encode_metadata
from raftpay.model.flags import ADJUST, CONTINUATION, KEEP_REST, NOTE, POST, REVERSAL, TARGETED, VOID


def check_file(known: StateFile, open_file: OpenFile) -> Steps:
    """Check a segment's file. Raises CorruptionError if its bytes have changed, StorageError if it is missing."""
    digest = hashlib.sha256()
    with contextlib.closing(open_file(known.name)) as file:
        size = file.size()
        for offset in range(0, size, STEP_BYTES):
            digest.update(file.pread(STEP_BYTES, offset))
            yield
    if (size, digest.digest()) != (known.size_bytes, known.digest):
        raise CorruptionError(f"{known.name}: its bytes differ from those sealed")


def check_derived(name: str, open_file: OpenFile) -> Steps:
    """Check a rebuildable file, such as an index file. Raises CorruptionError, or StorageError if it is missing."""
    with contextlib.closing(open_file(name)) as file:
        if name.endswith(LIST_SUFFIX):
            decode_list(name, file.pread(file.size(), 0))
        elif name.endswith(SUMMARY_SUFFIX):
            decode_summary_file(name, file.pread(file.size(), 0))
        else:
            yield from check_pages(file)


# The record that the audit keeps of each row, because a later row may settle or reverse that row (its *target*).
# `captured` is the amount captured so far if the row continues a hold, or else 0.
_TARGET: Final = np.dtype([("debit", np.int32), ("credit", np.int32), ("amount", np.int64), ("captured", np.int64)])
_BALANCE_NAMES: Final = ("debits pending", "debits posted", "credits pending", "credits posted")


@dataclass(frozen=True, slots=True)
class SegmentFinding:
    """The result of checking one segment. `problems` is empty if nothing is wrong."""

    manifest: Manifest
    problems: list[str]
    # False for a segment that is not yet written to disk.
    is_sealed: bool = True


@dataclass(slots=True)
class _EarlierRows:
    """What the audit has to remember about the rows before the current segment, in order to check that segment."""

    # One `_TARGET` record for each row.
    rows: RecordFile
    ids: IdFile
    # The four balances and the number of the currency of each account, by account number.
    balances: list[Ints] = field(default_factory=lambda: [np.zeros(0, np.int64)] * 4)
    currencies: Ints = field(default_factory=lambda: np.zeros(0, np.int64))
    # The number of accounts. The arrays above have room for more, so that they are seldom copied.
    account_count: int = 0
    currency_numbers: dict[str, int] = field(default_factory=dict)
    # The number of the first row of the first segment, with which `rows` begins.
    first_row: int = 0


def no_rows(_sealed: int) -> Iterable[SegmentColumns]:
    return ()


# An additional check of a segment. It takes the manifest and all balances after the segment, and returns problems.
CrossCheck = Callable[[Manifest, Sequence[Ints]], Iterable[str]]


def no_cross_check(_manifest: Manifest, _closing: Sequence[Ints]) -> Iterable[str]:
    return ()


@dataclass(frozen=True, slots=True)
class BalanceDifference:
    """Reports that one kind of balance, in `count` accounts, differs from what the sealed rows add up to."""

    kind: str
    count: int
    # The first account that differs, by number, with the balance that was found and the one that the rows give.
    account: int
    found: int
    expected: int


def balance_differences(found: BalanceColumns, closing: Sequence[Ints]) -> Iterator[BalanceDifference]:
    """Compare the balances `found` with those computed for a segment's end, `closing`, and yield the differences."""
    for kind, column, expected in zip(_BALANCE_NAMES, found, closing, strict=True):
        wrong = np.flatnonzero(np.frombuffer(column, np.int64) != expected)
        if len(wrong):
            first = int(wrong[0])
            yield BalanceDifference(kind, len(wrong), first, column[first], int(expected[first]))


def check_archive(
    disk: Disk,
    cluster_id: str,
    store: TableStore,
    cross_check: CrossCheck = no_cross_check,
    unsealed: Callable[[int], Iterable[SegmentColumns]] = no_rows,
    *,
    on_segment: Callable[[SegmentFinding], None] = lambda _finding: None,
) -> list[SegmentFinding]:
    """Check all segments in order, and return the result for each.

    After an unreadable segment the balances are unknown, so later segments are only compared with their digests. Until
    then, `cross_check` is called for each segment. `unsealed` is called with the number of segments on disk, and
    returns the newer ones that exist only in memory.

    `on_segment` gets each result as soon as its segment has been read. Repeated ids are added to it at the end.
    """
    findings = []
    with contextlib.closing(IdFile()) as ids:
        with contextlib.closing(RecordFile(_TARGET)) as rows:
            history = _EarlierRows(rows, ids)
            for finding in _check_segments(disk, cluster_id, store, cross_check, unsealed, history=history):
                findings.append(finding)
                on_segment(finding)
        repeats = ids.repeats()
    for finding in findings:
        if count := repeats[finding.manifest.number]:
            finding.problems.append(f"{count} ids occur more than once")
    return findings


def _check_segments(
    disk: Disk,
    cluster_id: str,
    store: TableStore,
    cross_check: CrossCheck,
    unsealed: Callable[[int], Iterable[SegmentColumns]],
    *,
    history: _EarlierRows,
) -> Iterator[SegmentFinding]:
    chain_reader = ChainReader(disk, store)
    is_all_readable = True
    number = 0
    digest = genesis(cluster_id)
    for manifest in chain_reader.manifests(cluster_id):
        problems = list(_file_problems(disk, chain_reader, manifest))
        try:
            segment = chain_reader.segment(manifest)
        except CorruptionError as error:
            problems.append(str(error))
            is_all_readable = False
        else:
            problems += _summary_problems(disk, segment, manifest)
            if is_all_readable:
                problems += _problems(history, segment)
                problems += cross_check(manifest, [column[: history.account_count] for column in history.balances])
        number = manifest.number + 1
        digest = manifest.digest
        yield SegmentFinding(manifest, problems)
    for segment in unsealed(number) if is_all_readable else ():
        manifest = manifest_of(segment, digest)
        digest = manifest.digest
        yield SegmentFinding(manifest, list(_problems(history, segment)), is_sealed=False)


def _file_problems(disk: Disk, chain_reader: ChainReader, manifest: Manifest) -> Iterator[str]:
    """Yield a message for each file of the segment whose bytes have changed since it was sealed on this node."""
    header = chain_reader.header(lookup_name(manifest))
    for known in header.files if header is not None else ():
        if state_file(disk, known.name).digest != known.digest:
            yield f"{known.name}: its bytes differ from those sealed"


def _summary_problems(disk: Disk, segment: SegmentColumns, manifest: Manifest) -> Iterator[str]:
    """Yield a message if the segment's summary is wrong, because a node that relied on it could accept an id twice."""
    name = summary_name(manifest)
    try:
        # A summary file may also cover earlier segments. The segment's own summary is the last one in it.
        if disk.exists(name) and decode_summary_file(name, read_whole(disk, name))[-1] != summary_of(segment, manifest):
            yield f"{name}: does not describe the rows of its segment"
    except CorruptionError as error:
        yield str(error)


def _problems(history: _EarlierRows, segment: SegmentColumns) -> Iterator[str]:
    """Yield a message for each rule that the segment breaks, and add its rows and accounts to `history`."""
    transfers = segment.transfers
    accounts = segment.tables[ACCOUNTS.name]
    if accounts.first != history.account_count:
        yield f"the accounts start at number {accounts.first}, expected {history.account_count}"
    _add_accounts(history, accounts.texts["currency"])
    numbers = transfers.numbers
    _add_rows(history, transfers)
    count = history.account_count
    if len(transfers) and max(numbers["debit"].max(), numbers["credit"].max()) >= count:
        yield f"a row names an account that was never opened; there are {count}"
        return
    yield from _currency_problems(history, numbers)
    yield from _target_problems(history, transfers)
    yield from _transaction_problems(transfers)
    yield from _metadata_problems(segment)
    yield from _balance_problems(history, segment)
    history.ids.add(segment.number, segment.ids)


def _add_rows(history: _EarlierRows, transfers: TableColumns) -> None:
    numbers = transfers.numbers
    if not history.rows.count:
        history.first_row = transfers.first
    rows = np.zeros(len(transfers), _TARGET)
    for name in ("debit", "credit", "amount"):
        rows[name] = numbers[name]
    if "hold_total" in numbers:
        # CONTINUATION has two bits. `hold_total` is what the row reserves plus all that was captured.
        is_continuation = numbers["flags"] & CONTINUATION == CONTINUATION
        rows["captured"] = np.where(is_continuation, numbers["hold_total"] - numbers["amount"], 0)
    history.rows.append(rows)


def _add_accounts(history: _EarlierRows, currencies: Sequence[str]) -> None:
    """Add new accounts with these currencies to `history`. Its arrays grow with a quarter to spare."""
    first = history.account_count
    numbers = history.currency_numbers
    history.account_count = count = first + len(currencies)
    if count > len(history.currencies):
        padding = np.zeros(count + count // 4 - len(history.currencies), np.int64)
        history.currencies, *history.balances = (
            np.append(column, padding) for column in (history.currencies, *history.balances)
        )
    history.currencies[first:count] = [numbers.setdefault(currency, len(numbers)) for currency in currencies]


def _currency_problems(history: _EarlierRows, numbers: dict[str, Numbers]) -> Iterator[str]:
    wrong = int((history.currencies[numbers["debit"]] != history.currencies[numbers["credit"]]).sum())
    if wrong:
        yield f"{wrong} rows are between accounts with different currencies"


def _target_problems(history: _EarlierRows, transfers: TableColumns) -> Iterator[str]:
    """Check that each row that settles or reverses a transfer repeats that transfer's accounts and amount."""
    flags = transfers.numbers["flags"].astype(np.int64)
    rows = np.flatnonzero(flags & TARGETED)
    targets = transfers.numbers["link"][rows].astype(np.int64)
    if (targets < history.first_row).any() or (targets >= transfers.first + rows).any():
        yield "a row names a target that does not come before it"
        return
    targets -= history.first_row
    is_reversal = (flags[rows] & REVERSAL) != 0
    earlier = history.rows.pick(targets)
    debits = earlier["debit"]
    credits = earlier["credit"]
    wrong = earlier["amount"] != transfers.numbers["target_amount"][rows]
    # A reversal has its target's two accounts swapped.
    wrong |= np.where(is_reversal, credits, debits) != transfers.numbers["debit"][rows]
    wrong |= np.where(is_reversal, debits, credits) != transfers.numbers["credit"][rows]
    if wrong.any():
        yield f"{int(wrong.sum())} rows do not match the transfer that they settle or reverse"
    # Segments of older format versions lack this column, and have no changed holds.
    if "hold_total" in transfers.numbers:
        yield from _continuation_problems(history, transfers.numbers)


def _continuation_problems(history: _EarlierRows, numbers: dict[str, Numbers]) -> Iterator[str]:
    """Check that each adjustment or partial capture of a hold is directly followed by a new hold of the remainder.

    That new row is the hold's continuation. For example, capturing 30 of a hold of 100 must be followed by a
    continuation with the amount 70 and the `hold_total` 100.
    """
    flags = numbers["flags"]
    amounts = numbers["amount"]
    totals = numbers["hold_total"]
    is_partial_capture = (flags & (POST | KEEP_REST) == POST | KEEP_REST) & (amounts < numbers["target_amount"])
    # The positions of the rows that need a continuation.
    # An adjustment voids the hold's current row, so it is stored with VOID too.
    changes = np.flatnonzero(is_partial_capture | (flags & (ADJUST | VOID) == ADJUST | VOID))
    if not np.array_equal(changes + 1, np.flatnonzero(flags & CONTINUATION == CONTINUATION)):
        yield "some continuations of holds are missing, or follow no adjustment or partial capture"
        return
    captured_before = history.rows.pick(numbers["link"][changes].astype(np.int64) - history.first_row)["captured"]
    total = np.where(is_partial_capture[changes], captured_before + numbers["target_amount"][changes], totals[changes])
    rest = total - captured_before - np.where(is_partial_capture[changes], amounts[changes], 0)
    wrong = (totals[changes + 1] != total) | (amounts[changes + 1] != rest)
    for side in (numbers["debit"], numbers["credit"]):
        wrong |= side[changes] != side[changes + 1]
    if wrong.any():
        yield f"{int(wrong.sum())} continuations do not reserve the rest of their holds"


def _transaction_problems(transfers: TableColumns) -> Iterator[str]:
    """Check that a transaction's legs directly precede its NOTE row, and that no other row claims to be a leg.

    A transaction never spans two segments.
    """
    ids = transfers.texts["id"]
    transaction_ids = list(transfers.texts.get("transaction_id", ()))
    expected = [""] * len(transaction_ids)
    # The `link` of a transaction's note is the row of its first leg.
    is_transaction = (transfers.numbers["flags"] == NOTE) & (transfers.numbers["code"] == NoteKind.TRANSACTION)
    for place in np.flatnonzero(is_transaction).tolist():
        first = int(transfers.numbers["link"][place]) - transfers.first
        if not 0 <= first < place:
            yield f"the transaction {ids[place]} has no legs before it"
        else:
            expected[first:place] = [ids[place]] * (place - first)
    if transaction_ids != expected:
        yield "some rows name another transaction than the one that they are legs of"


def _metadata_problems(segment: SegmentColumns) -> Iterator[str]:
    """Check that all metadata is JSON in canonical form, because searches and retries compare it as text."""
    for table in (segment.transfers, segment.tables[ACCOUNTS.name]):
        try:
            is_right = all(
                encode_metadata(decode_metadata(text)) == text for text in set(table.texts.get("metadata", ()))
            )
        except ValueError:
            is_right = False
        if not is_right:
            yield f"some metadata of the {table.table.name} is not a JSON object of strings, sorted by key"


def _balance_problems(history: _EarlierRows, segment: SegmentColumns) -> Iterator[str]:
    """Recompute the balances after each row and compare them with the stored ones. Updates `history.balances`."""
    numbers = segment.transfers.numbers
    moves = segment.moves
    balances = balances_of(moves.accounts, history.balances)
    expected = replay(numbers, moves, balances)
    for column, closing in zip(history.balances, balances, strict=True):
        column[moves.accounts] = closing
    wrong: NDArray[np.bool_] = np.zeros(len(segment.transfers), np.bool_)
    for name in BALANCES:
        wrong |= expected[name] != numbers[name]
        if (expected[name] < 0).any():
            yield f"the balance {name} falls below zero"
    if wrong.any():
        row = segment.transfers.first + int(np.argmax(wrong))
        yield f"the balances after {int(wrong.sum())} rows do not follow from the rows, first after row {row}"
