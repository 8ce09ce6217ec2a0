"""Verifies sealed history in two ways: file checksums for the scrubber, and a full audit for `raftpay check --deep`.

`check_file` and `check_derived` test whether a file still has the bytes that were written. The expected hash of each
segment file is in memory (index/catalog.py), and derived files have a crc in each page. Both work in steps, for a
thread off the event loop.

`check_archive` checks each segment's link to the previous one and its rows against its digest. It also recomputes
everything that follows from earlier rows: the balances after each row, the transfer that a row settles or reverses,
that transfers stay within one currency, that no id occurs twice, that transactions are whole, that metadata is
readable, and that a partly captured hold continues with the remainder. It only reads, so the node may be running.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from raftpay.errors import CorruptionError
from raftpay.history.chain import Manifest, lookup_name, manifest_of
from raftpay.history.chain_reader import ChainReader
from raftpay.history.columns import (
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
from raftpay.history.index.keys import Fingerprints, KeyHasher, KeyKind, PackedKeys
from raftpay.history.index.pages import check_pages
from raftpay.history.parquet.store import TableStore
from raftpay.ledger.fields import decode_metadata, encode_metadata
from raftpay.ledger.row import ADJUST, KEEP_REST, NOTE, POST, REVERSAL, TARGETED, VOID
from raftpay.ledger.sealed_history import BalanceColumns
from raftpay.ledger.system_rows import SUCCESSOR
from raftpay.storage.atomic_files import read_parts
from raftpay.storage.background import STEP_BYTES, Steps
from raftpay.storage.disk import Disk
from raftpay.storage.snapshots import LIST_SUFFIX, OpenFile, StateFile, decode_list


def check_file(known: StateFile, open_file: OpenFile) -> Steps:
    """Check a segment's file. Raises CorruptionError if its bytes have changed, StorageError if it is missing."""
    file, digest = open_file(known.name), hashlib.sha256()
    try:
        size = file.size()
        for offset in range(0, size, STEP_BYTES):
            digest.update(file.pread(STEP_BYTES, offset))
            yield
    finally:
        file.close()
    if (size, digest.digest()) != (known.size_bytes, known.digest):
        raise CorruptionError(f"{known.name}: its bytes differ from those sealed")


def check_derived(name: str, open_file: OpenFile) -> Steps:
    """Check a lookup file, run, catalog or file list. Raises CorruptionError, or StorageError if it is missing."""
    file = open_file(name)
    try:
        if name.endswith(LIST_SUFFIX):
            decode_list(name, file.pread(file.size(), 0))
        else:
            yield from check_pages(file)
    finally:
        file.close()


# Ids are compared by their hashes. The seed may be fixed, because nobody wrote the archive to defeat this check.
_HASHER: Final = KeyHasher(0x5EED)
_KINDS: Final = ("debits pending", "debits posted", "credits pending", "credits posted")


@dataclass(frozen=True, slots=True)
class SegmentFinding:
    """The result of checking one segment. `problems` is empty if nothing is wrong."""

    manifest: Manifest
    problems: list[str]
    # False for a segment that is still only in memory.
    is_sealed: bool = True


@dataclass(slots=True)
class _EarlierRows:
    """What the check has gathered from all rows before the current segment."""

    # The four balances and the currency of each account, by account number.
    balances: list[Ints] = field(default_factory=lambda: [np.zeros(0, np.int64)] * 4)
    currencies: list[str] = field(default_factory=list)
    # The number of the very first row.
    first_row: int = 0
    # The accounts and the amount of every row, as one array per segment.
    debits: list[Numbers] = field(default_factory=list)
    credits: list[Numbers] = field(default_factory=list)
    amounts: list[Ints] = field(default_factory=list)
    # For a row that continues a hold, the amount captured before it; 0 for other rows. There is one array per segment.
    captured: list[Ints] = field(default_factory=list)
    # The hashes of all ids, in a few sorted arrays.
    ids: list[Fingerprints] = field(default_factory=list)


def no_rows(_sealed: int) -> Iterable[SegmentColumns]:
    """Return no segments. This is the default for callers that cannot supply the unsealed rows."""
    return ()


# An additional check of a segment. It takes the manifest and all balances after the segment, and returns problems.
CrossCheck = Callable[[Manifest, Sequence[Ints]], Iterable[str]]


def no_cross_check(_manifest: Manifest, _closing: Sequence[Ints]) -> Iterable[str]:
    """Report no problems. This is the default for callers that have nothing else to compare a segment with."""
    return ()


@dataclass(frozen=True, slots=True)
class BalanceDifference:
    """Reports that one kind of balance, in `count` accounts, differs from what the sealed rows add up to."""

    kind: str
    count: int
    # The number of the first such account, its balance, and the balance that the rows give.
    account: int
    found: int
    expected: int


def balance_differences(found: BalanceColumns, closing: Sequence[Ints]) -> Iterator[BalanceDifference]:
    """Yield the differences between `found` and a segment's `closing` balances, which cover the same accounts."""
    for kind, column, right in zip(_KINDS, found, closing, strict=True):
        wrong = np.flatnonzero(np.frombuffer(column, np.int64) != right)
        if len(wrong):
            first = int(wrong[0])
            yield BalanceDifference(kind, len(wrong), first, column[first], int(right[first]))


def check_archive(
    disk: Disk,
    cluster_id: str,
    store: TableStore,
    cross_check: CrossCheck = no_cross_check,
    unsealed: Callable[[int], Iterable[SegmentColumns]] = no_rows,
) -> Iterator[SegmentFinding]:
    """Check all segments in order, and yield the result for each as soon as it is known.

    After an unreadable segment, the rest are only compared with their digests. `cross_check` is called for each segment
    whose balances are known. `unsealed` takes the number of sealed segments and returns the rows that follow them.
    """
    chain_reader, history, is_whole = ChainReader(disk, store), _EarlierRows(), True
    number, digest = 0, genesis(cluster_id)
    for manifest in chain_reader.manifests(cluster_id):
        problems = list(_file_problems(disk, chain_reader, manifest))
        try:
            segment = chain_reader.segment(manifest)
        except CorruptionError as error:
            problems.append(str(error))
            is_whole = False
        else:
            if is_whole:
                problems += _problems(history, segment)
                problems += cross_check(manifest, history.balances)
        number, digest = manifest.number + 1, manifest.digest
        yield SegmentFinding(manifest, problems)
    for segment in unsealed(number) if is_whole else ():
        manifest = manifest_of(segment, digest)
        digest = manifest.digest
        yield SegmentFinding(manifest, list(_problems(history, segment)), is_sealed=False)


def _file_problems(disk: Disk, chain_reader: ChainReader, manifest: Manifest) -> Iterator[str]:
    """Yield a message for each file of the segment whose bytes have changed since it was sealed on this node."""
    header = chain_reader.header(lookup_name(manifest))
    for known in header.files if header is not None else ():
        digest = hashlib.sha256()
        for part in read_parts(disk, known.name):
            digest.update(part)
        if digest.digest() != known.digest:
            yield f"{known.name}: its bytes differ from those sealed"


def _problems(history: _EarlierRows, segment: SegmentColumns) -> Iterator[str]:
    transfers, accounts = segment.transfers, segment.tables[ACCOUNTS.name]
    if accounts.first != len(history.currencies):
        yield f"the accounts start at number {accounts.first}, expected {len(history.currencies)}"
    history.currencies += accounts.texts["currency"]
    numbers = transfers.numbers
    if not history.debits:
        history.first_row = transfers.first
    history.debits.append(numbers["debit"])
    history.credits.append(numbers["credit"])
    history.amounts.append(numbers["amount"])
    is_successor = numbers["flags"] & SUCCESSOR == SUCCESSOR
    if "hold_total" in numbers:
        history.captured.append(np.where(is_successor, numbers["hold_total"] - numbers["amount"], 0))
    else:
        history.captured.append(np.broadcast_to(np.int64(0), len(transfers)))
    count = len(history.currencies)
    if len(transfers) and max(numbers["debit"].max(), numbers["credit"].max()) >= count:
        yield f"a row names an account that was never opened; there are {count}"
        return
    yield from _currency_problems(history, numbers)
    yield from _target_problems(history, transfers)
    yield from _transaction_problems(transfers)
    yield from _metadata_problems(segment)
    yield from _balance_problems(history, segment, count)
    yield from _id_problems(history, segment)


def _currency_problems(history: _EarlierRows, numbers: dict[str, Numbers]) -> Iterator[str]:
    places = {name: place for place, name in enumerate(dict.fromkeys(history.currencies))}
    of_accounts = np.fromiter(map(places.__getitem__, history.currencies), np.int64, len(history.currencies))
    wrong = int((of_accounts[numbers["debit"]] != of_accounts[numbers["credit"]]).sum())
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
    debits, credits = _picked(history.debits, targets), _picked(history.credits, targets)
    wrong = _picked(history.amounts, targets) != transfers.numbers["target_amount"][rows]
    wrong |= np.where(is_reversal, credits, debits) != transfers.numbers["debit"][rows]
    wrong |= np.where(is_reversal, debits, credits) != transfers.numbers["credit"][rows]
    if wrong.any():
        yield f"{int(wrong.sum())} rows do not match the transfer that they settle or reverse"
    if "hold_total" in transfers.numbers:
        yield from _successor_problems(history, transfers.numbers)


def _successor_problems(history: _EarlierRows, numbers: dict[str, Numbers]) -> Iterator[str]:
    """Check that each adjustment or partial capture, and no other row, is followed by a hold of the remainder."""
    flags, amounts, totals = numbers["flags"], numbers["amount"], numbers["hold_total"]
    is_part = (flags & (POST | KEEP_REST) == POST | KEEP_REST) & (amounts < numbers["target_amount"])
    ends = np.flatnonzero(is_part | (flags & (ADJUST | VOID) == ADJUST | VOID))
    if not np.array_equal(ends + 1, np.flatnonzero(flags & SUCCESSOR == SUCCESSOR)):
        yield "some successors of holds are missing, or follow no adjustment or partial capture"
        return
    before = _picked(history.captured, numbers["link"][ends].astype(np.int64) - history.first_row)
    total = np.where(is_part[ends], before + numbers["target_amount"][ends], totals[ends])
    rest = total - before - np.where(is_part[ends], amounts[ends], 0)
    wrong = (totals[ends + 1] != total) | (amounts[ends + 1] != rest)
    for side in (numbers["debit"], numbers["credit"]):
        wrong |= side[ends] != side[ends + 1]
    if wrong.any():
        yield f"{int(wrong.sum())} successors do not reserve the rest of their holds"


def _transaction_problems(transfers: TableColumns) -> Iterator[str]:
    """Check that each transaction's closing row follows its legs, and that no other row claims to be a leg.

    A transaction never spans two segments.
    """
    ids, named = transfers.texts["id"], list(transfers.texts.get("transaction_id", ()))
    expected = [""] * len(named)
    for place in np.flatnonzero(transfers.numbers["flags"] == NOTE).tolist():
        first = int(transfers.numbers["link"][place]) - transfers.first
        if ids[place] and not 0 <= first < place:
            yield f"the transaction {ids[place]} has no legs before it"
        elif ids[place]:
            expected[first:place] = [ids[place]] * (place - first)
    if named != expected:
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


def _picked(parts: Sequence[Numbers], rows: Ints) -> Ints:
    """Return the values at `rows` of a column that is stored as several consecutive arrays."""
    ends = np.cumsum([len(part) for part in parts])
    of_part = np.searchsorted(ends, rows, side="right")
    found = np.zeros(len(rows), np.int64)
    for part in np.unique(of_part).tolist():
        chosen = of_part == part
        start = int(ends[part - 1]) if part else 0
        found[chosen] = parts[part][rows[chosen] - start]
    return found


def _balance_problems(history: _EarlierRows, segment: SegmentColumns, count: int) -> Iterator[str]:
    numbers, moves = segment.transfers.numbers, segment.moves
    history.balances = [np.append(column, np.zeros(count - len(column), np.int64)) for column in history.balances]
    balances = balances_of(moves.accounts, history.balances)
    right = replay(numbers, moves, balances)
    for column, closing in zip(history.balances, balances, strict=True):
        column[moves.accounts] = closing
    wrong: NDArray[np.bool_] = np.zeros(len(segment.transfers), np.bool_)
    for name in BALANCES:
        wrong |= right[name] != numbers[name]
        if (right[name] < 0).any():
            yield f"the balance {name} falls below zero"
    if wrong.any():
        row = segment.transfers.first + int(np.argmax(wrong))
        yield f"the balances after {int(wrong.sum())} rows do not follow from the rows, first after row {row}"


def _id_problems(history: _EarlierRows, segment: SegmentColumns) -> Iterator[str]:
    """Yield a message if an id of this segment occurs twice in it, or occurred in an earlier segment."""
    ids = PackedKeys.of(segment.ids)
    hashes = np.sort(np.frombuffer(_HASHER.of(KeyKind.ID, ids), np.uint64)[ids.are_filled])
    # A hash collision gives a false alarm only once in some hundred thousand archives of ten million ids.
    twice = int((hashes[1:] == hashes[:-1]).sum())
    for known in history.ids:
        twice += int((known[np.searchsorted(known, hashes).clip(max=len(known) - 1)] == hashes).sum())
    while history.ids and len(history.ids[-1]) <= 2 * len(hashes):
        hashes = np.sort(np.concatenate((history.ids.pop(), hashes)), kind="stable")
    history.ids += [hashes] if len(hashes) else []
    if twice:
        yield f"{twice} ids occur more than once"
