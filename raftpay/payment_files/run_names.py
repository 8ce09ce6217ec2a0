"""What the ledger records about a --run name: the name's key, and the files that were paid under it.

A --run name, such as wages-2026-12, says which period a file's payments belong to. A *run* is the ledger's record of
paying one version of a file, and its *sketch* has two short checksums for each payment. Files with the same --run name
are *namesakes*. intake.py uses this module before a run begins.

A file's runs form its *history*, and the runs that are versions of the same payments form a *family*. For example,
wages.csv is paid (run 1), corrected (run 2), and filled with next month's wages (run 3). That is one history with two
families: runs 1 and 2, and run 3.

The first run under a name records its --key, or that it has none. Another key would give the same lines other ids, so
a name keeps its key.

Each run without a key adds an entry to its name's list, in the same step in which the run begins. So a later file
without ids finds these runs by lookups alone, at any age.

Releases up to 0.11.0 wrote neither kind of record.
"""

from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from itertools import islice
from math import ceil
from typing import Final, NamedTuple, Self, cast

from raftpay.errors import ConfigError
from raftpay.ledger import REFERENCE_LENGTH_MAX, Transfer, TransferRecord
from raftpay.payment_files.fingerprints import Sketch, normal_reference
from raftpay.payment_files.ids import digest
from raftpay.payment_files.recent_files import RecentFile, RecentFiles
from raftpay.payment_files.register import (
    ITEMS_PER_REQUEST,
    NAMED,
    FileRegister,
    FileRun,
    name_key,
    recorded_name,
    sketch_piece_id,
)
from raftpay.payment_files.spool import CheckedBatches

_ENTRIES_PER_REQUEST: Final = 200
# A key's record begins with this many digits of its hash, which tell keys apart even if their text is cut off.
_KEY_DIGITS: Final = 12
# Lines of a file, counted by the two checksums that a `Sketch` has for each.
_Checksums = Counter[tuple[int, int]]


class _Entry(NamedTuple):
    """One run in a name's list. It says where the run's sketch is, so that one request reads many sketches."""

    # The digest that identifies the run's history, and the run's number in that history, from 1.
    history: str
    number: int
    sketch_digest: str
    # The number of records over which the sketch is spread.
    piece_count: int
    begun_at: int

    @classmethod
    def of(cls, record: TransferRecord) -> Self:
        history, number, sketch_digest, piece_count = record.reference.split(" ")
        return cls(history, int(number), sketch_digest, int(piece_count), begun_at=record.timestamp)

    @property
    def piece_ids(self) -> list[str]:
        return [sketch_piece_id(self.sketch_digest, piece) for piece in range(1, self.piece_count + 1)]


class RunName:
    """Reads and prepares the records of one --run name. `name` may be given as it was typed, or as a run stores it."""

    def __init__(self, register: FileRegister, name: str) -> None:
        self._register = register
        self._name = name
        # Releases have stored some names in different forms, and `name_key` is the same for all of them.
        self._digest = digest(name_key(recorded_name(name)).decode())
        # The highest number in the name's list, as far as that has been read.
        self._last_number = 0

    async def check_key(self, key_names: Sequence[str], history: Sequence[FileRun]) -> list[tuple[str, str]]:
        """Raise ConfigError if the name was first used with another key. `key_names` is empty for "no key".

        For a new name, return the (id, text) record to write when its first run begins. `history` has the runs of the
        file to be paid, which reveal a name that an earlier release has used. If the name has its record already,
        return an empty list.
        """
        record_id = f"name:{self._digest}:key"
        wanted = _key_text(key_names)
        (record,) = await self._register.lookup([record_id])
        if record is not None:
            used = record.reference
        elif any(run.is_named(recorded_name(self._name)) for run in history):
            # An earlier release has used the name, and those had no --key.
            used = ""
        else:
            used = wanted
        if used != wanted:
            options = used.partition(" ")[2] or "no --key"
            raise ConfigError(
                f"--run {self._name} was begun with {options}, and nothing was sent. Continue it in that way, because "
                "any other way would pay its lines again. Change the key only with the next period's name"
            )
        return [(record_id, wanted)] if record is None else []

    async def find_old_namesakes(self, own: FileRun, checked: CheckedBatches, recent: RecentFiles) -> list[RecentFile]:
        """Return the older files of this --run name that share a line with `checked`, including its reference.

        Older means from before the days that `recent` covers. `own` is the run that would pay the lines of `checked`.
        Call this once, and before `next_entry`.
        """
        if not self._name:
            return []
        entries = [entry for entry in await self._read_new_entries() if entry.begun_at < recent.first_ns]
        namesakes = dict[tuple[str, int], RecentFile]()
        histories = dict[str, list[FileRun]]()
        async for entry, their_sketch, agreeing in self._agreeing_with(checked.sketch, reversed(entries)):
            if entry.history not in histories:
                histories[entry.history] = await self._register.runs_of(entry.history)
            runs = histories[entry.history]
            if entry.number > len(runs):
                # `reconcile` has brought back the entry, but not yet its run.
                continue
            # Each family counts as one namesake, however many of its runs are in the list.
            family = runs[entry.number - 1].family
            if family == own.family or family in namesakes:
                continue
            versions = [run for run in runs if run.family == family]
            if await _has_equal_line(checked, agreeing, recent.payments(versions)):
                namesakes[family] = RecentFile(versions[-1], their_sketch)
        return list(namesakes.values())

    async def next_entry(self, run: FileRun, sketch: Sketch) -> list[tuple[str, str]]:
        """Return the (id, text) record that adds `run` to the list, or nothing if the name is empty.

        If another run takes that id first, call this again.
        """
        if not self._name:
            return []
        await self._read_new_entries()
        text = sketch.encode()
        piece_count = ceil(len(text) / REFERENCE_LENGTH_MAX)
        return [(self._entry_id(self._last_number + 1), f"{run.history} {run.number} {digest(text)} {piece_count}")]

    def _entry_id(self, number: int) -> str:
        return f"ids:{self._digest}{NAMED}:{number}"

    async def _agreeing_with(
        self, own: Sketch, entries: Iterable[_Entry]
    ) -> AsyncIterator[tuple[_Entry, Sketch, _Checksums]]:
        """Yield (entry, its sketch, the shared checksums) for each entry with a line that `own` has too.

        Both checksums of the line must agree: that of payer, payee and amount, and that of the reference.
        """
        for group in _in_groups(entries):
            sketches = await self._read_sketches(group)
            shared = own.shared_with(sketches)
            _, own_lines = own.count(shared)
            for entry, theirs in zip(group, sketches, strict=True):
                _, their_lines = theirs.count(shared)
                agreeing = Counter({pair: their_lines[pair] for pair in their_lines.keys() & own_lines.keys()})
                if agreeing:
                    yield entry, theirs, agreeing

    async def _read_new_entries(self) -> list[_Entry]:
        """Return the entries of the name's list that no earlier call has returned, oldest first."""
        entries = list[_Entry]()
        while True:
            numbers = range(self._last_number + 1, self._last_number + 1 + _ENTRIES_PER_REQUEST)
            records = await self._register.lookup([self._entry_id(number) for number in numbers])
            for number, record in zip(numbers, records, strict=True):
                if record is not None:
                    entries.append(_Entry.of(record))
                    self._last_number = number
            if records[-1] is None:
                return entries

    async def _read_sketches(self, entries: Sequence[_Entry]) -> list[Sketch]:
        """Return each entry's sketch, or an empty sketch if some of its records are missing."""
        pieces = iter(await self._register.lookup([piece_id for entry in entries for piece_id in entry.piece_ids]))
        sketches = []
        for entry in entries:
            text = "".join(piece.reference for piece in islice(pieces, entry.piece_count) if piece)
            is_whole = digest(text) == entry.sketch_digest
            sketches.append(Sketch.decode(text) if is_whole else Sketch())
        return sketches


def _key_text(key_names: Sequence[str]) -> str:
    """Return a key as its record stores it: a hash, and as much of the options as fits. For no key, return ""."""
    if not key_names:
        return ""
    options = " ".join(f"--key {name}" for name in key_names)
    return f"{digest(options)[:_KEY_DIGITS]} {options}"[:REFERENCE_LENGTH_MAX]


def _in_groups(entries: Iterable[_Entry]) -> Iterator[list[_Entry]]:
    """Yield groups of entries whose sketches fill about one request."""
    group = list[_Entry]()
    piece_count = 0
    for entry in entries:
        group.append(entry)
        piece_count += entry.piece_count
        if piece_count >= ITEMS_PER_REQUEST:
            yield group
            group = []
            piece_count = 0
    if group:
        yield group


async def _has_equal_line(
    checked: CheckedBatches, agreeing: _Checksums, their_payments: AsyncIterator[list[TransferRecord]]
) -> bool:
    """Return whether another file really has a line of `checked`. `agreeing` counts its lines that seem to be one.

    A reference's checksum has only 16 bits, so two long files agree somewhere by chance. The other file's payments are
    therefore compared exactly. The ledger has no details of an unpaid line, so such a line counts by its checksums
    alone.
    """
    own_payments = (payment for batch in checked for payment in cast("list[Transfer]", batch.events))
    own_pairs = zip(checked.sketch.keys, checked.sketch.tags, strict=True)
    own_lines = {_line_hash(payment) for payment, pair in zip(own_payments, own_pairs, strict=True) if pair in agreeing}
    paid = Counter[tuple[int, int]]()
    async for payments in their_payments:
        if not own_lines.isdisjoint(map(_line_hash, payments)):
            return True
        sketch = Sketch().add(payments)
        paid.update(pair for pair in zip(sketch.keys, sketch.tags, strict=True) if pair in agreeing)
    # No paid line is equal. Any agreeing checksums that remain belong to unpaid lines.
    return bool(agreeing - paid)


def _line_hash(payment: Transfer | TransferRecord) -> int:
    return hash((payment.debit_account, payment.credit_account, payment.amount, normal_reference(payment.reference)))
