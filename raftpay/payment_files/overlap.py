"""Finds the lines of a file that other files of the last few days have already paid. It serves files without ids.

A line *matches* a payment that has the same payer, payee and amount. Each payment can match only one line. Some matches
are coincidences, so another file counts as *related*, and the user is asked, only in these cases:

1. More than half of either file matches, or more than a quarter if that is over ten lines. It is also enough if all
   other files together match more than half of this one.
2. More than a few matches also have the same reference, or have no reference on either side.
3. One match has the same distinctive reference: one that contains a digit, or that no other line has.
4. One match has the same reference, and the other file is older than those days and has the same --run name.

There is one exception, for scripts that pay the same wages every day. Two files are not related if their names contain
different dates, and the references of the matching lines contain the date of their own file. The exception does not
apply if the other file was interrupted: a job that is rerun after midnight writes the same payments with a new date.

The related files are found by checksums of their payments (fingerprints.py). Their payments are then looked up exactly.

Two overlapping files must not begin at once, each unaware of the other. So a file claims the day's next *turn*, a
numbered record in the ledger, atomically with its start. If that turn is already taken, the comparison is repeated.
"""

import asyncio
import re
import sqlite3
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import date
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple, cast

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError
from raftpay.ledger import AccountQuery, Transfer, TransferRecord
from raftpay.payment_files import csv_writer
from raftpay.payment_files.fingerprints import Sketch, normal_reference
from raftpay.payment_files.ids import digest
from raftpay.payment_files.options import PayOptions
from raftpay.payment_files.register import (
    DAY_NS,
    FILES,
    ITEMS_PER_REQUEST,
    RECENT_DAYS,
    FileRegister,
    FileRun,
    before_payments,
    register_record,
    run_of,
)
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.submitter import PaymentSubmitter, hold_status, id_probe
from raftpay.payment_files.versions import SHOWN_MAX, RunChoice, describe_payment
from raftpay.times import MONTHS

_YEAR: Final = "(?P<year>20[0-9]{2})"
_MONTH_NUMBERS: Final = {form: number for number, name in enumerate(MONTHS, 1) for form in (name, name[:3])}
_MONTH_NAME: Final = f"(?<![a-z])(?P<month>{'|'.join(_MONTH_NUMBERS)})"
_OPTIONAL_TIME: Final = "(?:(?:[01][0-9]|2[0-3])(?:[0-5][0-9]){1,2})?"
_FORMS: Final = [
    re.compile(f"(?<![0-9]){form}(?![0-9])")
    for form in (
        _YEAR + "(?P<month>[0-9]{2})(?P<day>[0-9]{2})" + _OPTIONAL_TIME,
        "(?P<day>[0-9]{2})(?P<month>[0-9]{2})" + _YEAR,
        "(?P<month>[0-9]{2})(?P<day>[0-9]{2})" + _YEAR,
        "(?<![0-9][.])(?P<day>[0-9]{2})[.](?P<month>[0-9]{2})[.](?P<year>[0-9]{2})(?![.][0-9])",
        "(?<![0-9][.])(?P<year>[0-9]{2})[.](?P<month>[0-9]{2})[.](?P<day>[0-9]{2})(?![.][0-9])",
        "(?P<day>[0-9]{1,2})[-_. ]{0,2}" + _MONTH_NAME + "[-_., ]{0,2}" + _YEAR,
        _MONTH_NAME + "[-_. ]{0,2}(?P<day>[0-9]{1,2})[-_., ]{1,2}" + _YEAR,
        _YEAR + "[-_./](?P<month>[0-9]{1,2})[-_./](?P<day>[0-9]{1,2})",
        "(?P<day>[0-9]{1,2})[-_./](?P<month>[0-9]{1,2})[-_./]" + _YEAR,
        "(?P<month>[0-9]{1,2})[-_/](?P<day>[0-9]{1,2})[-_/]" + _YEAR,
    )
]


@lru_cache(maxsize=1024)
def dates_in(text: str) -> frozenset[date]:
    """Return every date that the text may name. An ambiguous one, such as 02/03/2026, gives both of its readings."""
    dates = set()
    for form in _FORMS:
        for found in form.finditer(text.lower()):
            month = _MONTH_NUMBERS.get(found["month"]) or int(found["month"])
            with suppress(ValueError):
                dates.add(date(2000 + int(found["year"][-2:]), month, int(found["day"])))
    return frozenset(dates)


# These match the ids of the register's records, which register.py lists.
_RECORD: Final = re.compile(r"(run|through|done|file):([0-9a-f]{32}):([0-9]+)(?:(:sketch)|:copy:[0-9]+)?").fullmatch
_TURN: Final = re.compile(r"like:([0-9]+):0{16}([0-9]{8})").fullmatch
_SKETCH_PIECE: Final = re.compile(r"ids:(.{32}):sketch:").match


class RecentFile(NamedTuple):
    """A payments file that `raftpay pay` began or finished in the last few days."""

    # The ledger's record of paying the file's latest version. It may lack the progress made since the start.
    run: FileRun
    # Checksums of the file's lines. If an older release recorded none, they cover only the lines that were paid.
    sketch: Sketch


async def lookup_payments(client: AsyncClient, ids: Sequence[str], deadline_s: float) -> list[TransferRecord | None]:
    """Return the payment made under each id, or None. For a refused id, return the payment made by its retry."""
    with before_payments():
        found = list(await client.lookup_transfers(ids))
        places = [place for place, record in enumerate(found) if record is None or hold_status(record) == "expired"]
        if places:
            _, current_ids = await PaymentSubmitter(client).pay(
                [id_probe(ids[place]) for place in places], deadline_s=deadline_s
            )
            for place, record in zip(places, await client.lookup_transfers(current_ids), strict=True):
                found[place] = record
    return [record if record and record.debit_account != FILES else None for record in found]


class RecentFiles:
    """Loads from the ledger the files that were paid in the last few days, with the checksums of their payments.

    If the ledger time `since` lies before those days, the files are loaded from that time on.
    """

    def __init__(self, client: AsyncClient, register: FileRegister, *, deadline_s: float, since: int = 0) -> None:
        self.client = client
        self.register = register
        self.deadline_s = deadline_s
        # The files are keyed by `FileRun.family`, which all versions of a file share.
        self.files: dict[tuple[str, int], RecentFile] = {}
        self._today = register.today
        # The ledger time at which the first of those days began.
        self.first_ns = (self._today - RECENT_DAYS + 1) * DAY_NS
        # All files that began from this ledger time on are loaded.
        self.loaded_from_ns = min(self.first_ns, since or self.first_ns)
        self._unread_from = self.loaded_from_ns
        # The highest turn number of each day. Every file without ids takes the next number when its payment begins.
        self._turns = defaultdict[int, int](int)

    @property
    def turn(self) -> list[tuple[str, str]]:
        """The (id, text) records with the next turn numbers, to be written when this file's payment begins.

        If another file has begun since `read`, it has taken these ids, and `FileRegister.begin` fails. There is a
        record for yesterday as well as for today, in case the other command started before midnight.
        """
        return [(f"like:{day}:{self._turns[day] + 1:024}", "") for day in (self._today - 1, self._today)]

    async def read(self) -> None:
        """Load the runs that were recorded in the ledger since the last call."""
        runs, parts = await self._read_records()
        for run in sorted(runs, key=lambda run: -run.number):
            known = self.files.get(run.family)
            if known is None or known.run.number < run.number:
                text = "".join(parts.get(run.sketch, ()))
                sketch = Sketch.decode(text) if digest(text) == run.sketch else await self.sketch_of(run)
                self.files[run.family] = RecentFile(run, sketch)

    async def _read_records(self) -> tuple[list[FileRun], dict[str, list[str]]]:
        """Read the records about files that were written to the ledger since the last call.

        Return the runs that began, ended or were copied, and the pieces of each new sketch's text by its digest.
        """
        begun = dict[tuple[str, int], FileRun]()
        ended = set[tuple[str, int]]()
        sketches = dict[tuple[str, int], str]()
        parts = defaultdict[str, list[str]](list)
        query = AccountQuery(FILES, time_from=self._unread_from, direction="debit", limit=ITEMS_PER_REQUEST)
        with before_payments():
            async for record in self.client.iter_account_transfers(query):
                self._unread_from = record.timestamp + 1
                if piece := _SKETCH_PIECE(record.id):
                    parts[piece[1]].append(record.reference)
                elif turn := _TURN(record.id):
                    day, number = map(int, turn.groups())
                    self._turns[day] = max(self._turns[day], number)
                elif found := _RECORD(record.id):
                    kind, history, run_number, is_sketch = found.groups()
                    which = history, int(run_number)
                    if is_sketch:
                        sketches[which] = record.reference
                    elif kind == "run":
                        begun[which] = run_of(*which, record)
                    else:
                        ended.add(which)
        runs = [replace(run, sketch=sketches.get(which, "")) for which, run in begun.items()]
        for history, number in sorted(ended - begun.keys()):
            runs += (await self.register.runs_of(history))[number - 1 : number]
        return runs, parts

    async def sketch_of(self, run: FileRun) -> Sketch:
        """Return the checksums of a run's payments. Older releases stored none, so they are then computed by lookups.

        Checksums computed that way are stored in the ledger if the run's file is fully paid.
        """
        if sketch := await self.register.sketch(run):
            return sketch
        sketch = Sketch()
        versions = await self.versions(run)
        async for payments in self.payments(versions):
            sketch.add(payments)
        if versions[-1].done_at:
            await self.register.record([await self.register.record_sketch(versions[-1], sketch)])
        return sketch

    async def versions(self, run: FileRun) -> list[FileRun]:
        """Return the runs of all versions of this run's file, oldest first, freshly read from the ledger."""
        return [each for each in await self.register.runs_of(run.history) if each.base == run.base] or [run]

    async def payments(self, versions: Sequence[FileRun]) -> AsyncIterator[list[TransferRecord]]:
        """Yield, in batches, the payments that these runs have made. Expired and voided holds are left out."""
        for run in versions:
            async for ids in self.register.ids(run):
                found = await lookup_payments(self.client, ids, self.deadline_s)
                yield [record for record in found if record and hold_status(record) not in ("expired", "voided")]


# Two files are related if more than this many payments agree even in the reference, or over twice as many otherwise.
# Long files need more, and short ones fewer: the thresholds also depend on the smaller file's length.
_FEW: Final = 5
_TABLES: Final = """
    CREATE TABLE payment (id UNIQUE, parties, amount, reference, text, file, is_copied, line, differs);
    CREATE INDEX by_parties ON payment (parties, line, amount, reference);
    CREATE INDEX by_reference ON payment (reference, line, amount);
    BEGIN;
"""
_MATCH: Final = (
    "SELECT rowid, id FROM payment INDEXED BY by_parties WHERE parties = ?1 AND line = 0 AND amount = ?2 {} LIMIT 1"
)
_RESEMBLING: Final = """
    SELECT text, file FROM payment WHERE parties = ?1 AND line = 0 AND (is_copied OR (reference = ?3 AND ?3 != ''))
    UNION ALL SELECT text, file FROM payment WHERE reference = ?3 AND line = 0 AND amount = ?2 AND is_copied LIMIT 1
"""


@dataclass(slots=True)
class Overlap:
    """The result of comparing a file with the other files of the last few days."""

    # The latest run of each file that shares payments with this one.
    related: list[FileRun] = field(default_factory=list)
    # For each line that another file has paid, this maps the line's own id to the id of that payment.
    paid: dict[str, str] = field(default_factory=dict)
    # The number of lines that are not paid.
    left: int = 0
    # How many unpaid lines resemble a payment of another file, and so may be that payment after an edit.
    altered: int = 0
    # Messages for the user. `shown` describes the paid and the edited lines, and `shown_left` the other unpaid lines.
    shown: list[str] = field(default_factory=list)
    shown_left: list[str] = field(default_factory=list)
    # The ledger time from which a file counts as recent.
    recent_from_ns: int = 0

    @property
    def unfinished(self) -> list[FileRun]:
        """The records of the related files that could still pay more lines if `raftpay pay` were run on them again."""
        return [run for run in self.related if not run.done_at]

    @property
    def is_in_doubt(self) -> bool:
        """Whether the user must confirm the file.

        There is no need if the ledger has lately refused all the shared payments. If that was longer ago, they may be
        last month's, and still owed.
        """
        if self.paid or self.altered:
            return True
        unreplaced = [run for run in self.related if not run.replaced_at]
        return any(
            not run.through_at or (run.has_refused and run.through_at < self.recent_from_ns) for run in unreplaced
        )


class _Related(NamedTuple):
    """A recent file that shares enough payments with the current file to be compared exactly."""

    file: RecentFile
    # Whether the current file contains at least half of that file's payments.
    is_copied: bool
    # False if the only evidence is an equal checksum of a distinctive reference, which could be a collision.
    is_certain: bool


class _Line(NamedTuple):
    number: int
    payment: Transfer
    key: int
    tag: int


def _values(payment: Transfer | TransferRecord) -> tuple[str, str, str]:
    return f"{payment.debit_account} {payment.credit_account}", str(payment.amount), normal_reference(payment.reference)


class OverlapSearch:
    """Compares one file with the files of the last few days, to find the lines that they have already paid.

    `checked` has the file's lines. Those that an earlier version of the file has paid carry the ids of those payments.
    """

    def __init__(self, recent: RecentFiles, checked: CheckedBatches, choice: RunChoice, options: PayOptions) -> None:
        self._recent = recent
        self._checked = checked
        self._options = options
        self._run = choice.run
        self._last = choice.earlier[-1] if choice.earlier else None
        self._own_prefix = f"{choice.run.prefix}:"
        # The checksums of payer, payee and amount that occur both in this file and in another.
        self._shared = set[int]()
        # The `FileRun.family` of each file that has taken over from a compared file.
        self._successors = set[tuple[str, int]]()
        # The `FileRun.family` of each older file that has this file's --run name and one of its lines.
        self._namesakes = set[tuple[str, int]]()
        # The unpaid lines that were also in the file's previous version, counted by checksum. They are skipped, because
        # they were compared with other files when that version began.
        self._known = Counter[int]()

    def add_namesakes(self, files: Iterable[RecentFile]) -> None:
        """Compare these older files too. Each has this file's --run name and one of its lines."""
        for file in files:
            self._recent.files.setdefault(file.run.family, file)
            self._namesakes.add(file.run.family)

    async def overlap(self) -> Overlap:
        await self._add_successors()
        files = [file for file in self._recent.files.values() if self._is_comparable(file.run)]
        self._shared = self._checked.sketch.shared_with(file.sketch for file in files)
        related = await self._related(files) if self._shared else []
        other_days = {each.file.run.family for each in related if await self._is_for_another_day(each.file)}
        if other_days:
            related = await self._related([file for file in files if file.run.family not in other_days])
        if not related:
            return Overlap()
        # The payments go into a temporary SQLite file, because they may not fit into memory.
        with closing(sqlite3.connect("", isolation_level=None)) as base:
            base.executescript(_TABLES)
            overlap = Overlap([await self._load(base, each) for each in related])
            overlap.recent_from_ns = self._recent.first_ns
            if self._last:
                for batch in self._checked:
                    base.executemany("DELETE FROM payment WHERE id = ?", [(event.id,) for event in batch.events])
            await self._match(base, overlap, differs=False)
            if overlap.paid or any(each.is_certain for each in related):
                await self._match(base, overlap, differs=True)
            await self._describe(base, overlap, self._checked.sketch.shared_with(each.file.sketch for each in related))
        return overlap

    async def take_over(self, runs: Sequence[FileRun]) -> None:
        """Use up the unpaid ids of these other files, so that a late request or a retry cannot pay a shared line again.

        A file without an id column loses all its unpaid ids, and gets new ones if it is run again. A file with an id
        column cannot get new ids, so it loses only those of the lines that it shares with this file.
        """
        recent = self._recent
        submitter = PaymentSubmitter(self._recent.client, is_retry=True)
        for last in runs:
            their_keys = recent.files[last.family].sketch.keys
            is_copied = 2 * sum(map(self._shared.__contains__, their_keys)) >= len(their_keys)
            await recent.register.record_takeover(last, self._run, is_copy=is_copied)
            for run in await recent.versions(last):
                sketch = await recent.register.sketch(run) if run.has_ids else None
                keys = iter(sketch.keys if sketch else ())
                async for ids in recent.register.ids(run):
                    ours = [each for each in ids if (key := next(keys, None)) is None or key in self._shared]
                    if ours:
                        with before_payments():
                            notes = [register_record(each, "replaced by another file") for each in ours]
                            await submitter.pay(notes, deadline_s=recent.deadline_s)

    async def _add_successors(self) -> None:
        """Add the files that took over from a compared file, if both have a line of this one.

        Without them, a line that was refused in the compared file and paid by its successor would seem unpaid.
        """
        recent = self._recent
        own = self._checked.sketch
        is_limited_by_name = self._run.name != ""
        if is_limited_by_name and self._last:
            # Whatever their names, the files that took over from this one may have paid its lines.
            self._successors.update(run.family for run in await recent.register.all_successors([self._last]))
        for run, theirs in list(recent.files.values()):
            is_old = run.begun_at < recent.loaded_from_ns
            # The successors of a loaded first version are loaded too, so only --run can keep them out.
            may_be_missing = is_old or run.number > run.base or is_limited_by_name
            if not may_be_missing or run.family in self._successors or not self._is_comparable(run):
                continue
            if not (same := own.count_same(theirs)):
                continue
            # Only a copy brings in old successors. Otherwise one standing line could bring in last week's wages.
            is_copy = own.repeats(theirs) if is_old else 2 * same >= len(own.keys)
            # The latest version of each file must come first.
            for later in reversed(await recent.register.all_successors(await recent.versions(run))):
                if (is_copy or later.family in recent.files) and own.count_same(its := await recent.sketch_of(later)):
                    recent.files.setdefault(later.family, RecentFile(later, its))
                    self._successors.add(later.family)

    def _is_comparable(self, other: FileRun) -> bool:
        # --run declares the payments to be new, except to the files of that name and to their successors.
        is_apart = self._run.name and not other.is_named(self._run.name) and other.family not in self._successors
        if self._last is None:
            return not is_apart
        # A line that is new in this version may have been paid meanwhile, in a file of its own and without --run.
        if is_apart and other.name:
            return False
        was_compared = self._last.content == self._run.content and other.begun_at < self._last.begun_at
        return other.family != self._run.family and not was_compared

    async def _is_for_another_day(self, other: RecentFile) -> bool:
        own_dates = dates_in(self._run.file)
        their_dates = dates_in(other.run.file)
        # The files can be for different days only if their names have different dates, and no other file has taken over
        # this file's unpaid lines.
        if not own_dates or not their_dates or own_dates & their_dates or (self._last and self._last.replaced_at):
            return False
        shared = self._checked.sketch.shared_with([other.sketch])
        async for line in self._lines():
            dates = dates_in(line.payment.reference)
            if dates & their_dates or (line.key in shared and not dates & own_dates):
                return False
        versions = await self._recent.versions(other.run)
        is_dated = False
        if not (versions[-1].through_at or versions[-1].done_at):
            return False
        # The other file's unpaid lines are not in the ledger, so use its checksums to see if one equals a line here.
        if not versions[-1].done_at and self._checked.sketch.count_same(other.sketch):
            return False
        async for payments in self._recent.payments(versions):
            for payment, key in zip(payments, Sketch().add(payments).keys, strict=True):
                dates = dates_in(payment.reference)
                if dates & own_dates or (key in shared and not dates & their_dates):
                    return False
                is_dated |= key in shared
        return is_dated

    async def _related(self, files: Sequence[RecentFile]) -> list[_Related]:
        own = await self._new_lines()
        keys, pairs = own.count(self._shared)
        counts = [file.sketch.count(self._shared) for file in files]
        together = Counter[int]()
        for their_keys, _ in counts:
            together.update(their_keys)
        is_mostly_paid = 2 * (together & keys).total() > len(own.keys)
        replaced_at = self._last.replaced_at if self._last else 0
        related = []
        slight = []
        for file, (their_keys, their_pairs) in zip(files, counts, strict=True):
            matches = (their_keys & keys).total()
            same = their_pairs & pairs
            size = len(file.sketch.keys)
            smaller = min(size, len(own.keys))
            is_many = 3 * same.total() >= smaller or same.total() > max(_FEW, smaller // 100)
            is_many |= 2 * matches > smaller or matches > max(2 * _FEW, smaller // 4)
            is_many |= bool(same) and file.run.family in self._namesakes
            if matches and (is_mostly_paid or is_many or 0 < replaced_at < file.run.begun_at):
                related.append(_Related(file, 2 * matches >= size, is_certain=True))
            elif same:
                slight.append((file, same))
        distinctive = await self._distinctive({pair for _, same in slight for pair in same}) if slight else set()
        related += [
            _Related(file, is_copied=False, is_certain=False)
            for file, same in slight
            if not distinctive.isdisjoint(same)
        ]
        return sorted(related, key=lambda each: each.file.run.begun_at)

    async def _new_lines(self) -> Sketch:
        """Return the checksums of the lines that no earlier version of this file has paid or contained."""
        if self._last is None:
            return self._checked.sketch
        if not self._last.replaced_at and (before := await self._recent.register.sketch(self._last)):
            self._known, _ = before.count(self._shared)
            async for line in self._lines():
                if line.key in self._known and not line.payment.id.startswith(self._own_prefix):
                    self._known[line.key] -= 1
        sketch = Sketch()
        async for line in self._open_lines():
            sketch.keys.append(line.key)
            sketch.tags.append(line.tag)
        return sketch

    async def _distinctive(self, pairs: set[tuple[int, int]]) -> set[tuple[int, int]]:
        """Return the (payment, reference) checksum `pairs` whose reference has a digit or is unique in the file."""
        tags = {tag for _, tag in pairs}
        uses = Counter[str]()
        references = dict[tuple[int, int], str]()
        async for _, payment, key, tag in self._lines():
            if tag in tags and (reference := normal_reference(payment.reference)):
                uses[reference] += 1
                if (key, tag) in pairs:
                    references[key, tag] = reference
        return {pair for pair, text in references.items() if uses[text] == 1 or any(map(str.isdigit, text))}

    async def _lines(self) -> AsyncIterator[_Line]:
        keys = iter(self._checked.sketch.keys)
        tags = iter(self._checked.sketch.tags)
        for batch in self._checked:
            for line in map(_Line, batch.lines, cast("list[Transfer]", batch.events), keys, tags):
                yield line
            # Yield to the event loop, so that a long file does not delay Ctrl-C.
            await asyncio.sleep(0)

    async def _open_lines(self) -> AsyncIterator[_Line]:
        known = +self._known  # A copy without the counts of zero or less.
        async for line in self._lines():
            if not line.payment.id.startswith(self._own_prefix):
                continue
            if known[line.key]:
                known[line.key] -= 1
            else:
                yield line

    async def _load(self, base: sqlite3.Connection, related: _Related) -> FileRun:
        versions = await self._recent.versions(related.file.run)
        name = versions[-1].file
        exponents = self._options.exponents
        async for payments in self._recent.payments(versions):
            rows = [
                (each.id, *_values(each), describe_payment(each, "", exponents), name, related.is_copied)
                for each in payments
            ]
            base.executemany("INSERT OR IGNORE INTO payment VALUES (?, ?, ?, ?, ?, ?, ?, 0, NULL)", rows)
        return versions[-1]

    async def _match(self, base: sqlite3.Connection, overlap: Overlap, *, differs: bool) -> None:
        """Match unpaid lines with other files' payments that have the same payer, payee and amount.

        The references must be equal too, unless `differs` is set.
        """
        query = _MATCH.format("" if differs else "AND reference = ?3")
        # Every line is looked up: a run that a later release resumed may have paid a line that its sketch lacks.
        async for number, payment, _, _ in self._open_lines():
            parties, amount, reference = _values(payment)
            wanted = (parties, amount) if differs else (parties, amount, reference)
            if payment.id not in overlap.paid and (row := base.execute(query, wanted).fetchone()):
                rowid, paid_id = row
                now = payment.reference if differs else None
                base.execute("UPDATE payment SET line = ?, differs = ? WHERE rowid = ?", (number, now, rowid))
                overlap.paid[payment.id] = paid_id

    async def _describe(self, base: sqlite3.Connection, overlap: Overlap, unaltered: set[int]) -> None:
        """Count the unpaid lines and those that look like edited payments, and write the messages for the user.

        A line never counts as edited if its checksum is in `unaltered`, which means that a related file has it too.
        """
        async for number, payment, key, _ in self._open_lines():
            if payment.id in overlap.paid:
                continue
            row = None if key in unaltered else base.execute(_RESEMBLING, _values(payment)).fetchone()
            overlap.left += 1
            overlap.altered += row is not None
            shown = overlap.shown if row else overlap.shown_left
            if len(shown) < SHOWN_MAX:
                state = f"altered: paid as {row[0]} by {row[1]}; now" if row else "not paid:"
                shown.append(f"line {number}, {state} {describe_payment(payment, '', self._options.exponents)}")
        if more := overlap.left - len(overlap.shown) - len(overlap.shown_left):
            overlap.shown_left.append(f"and {more:,} more")
        query = "SELECT line, file, text, differs, id FROM payment WHERE line ORDER BY differs IS NULL, line"
        for number, file, text, now, _ in islice(base.execute(query), SHOWN_MAX):
            overlap.shown.append(f"line {number}, paid by {file}: {text}{'' if now is None else f'; now {now!r}'}")
        if len(overlap.paid) > SHOWN_MAX:
            overlap.shown.append(f"and {len(overlap.paid) - SHOWN_MAX:,} more; {self._write(base.execute(query))}")

    def _write(self, rows: sqlite3.Cursor) -> str:
        """Write the lines that other files have paid to a CSV file, and return a phrase that tells the user where."""
        report = self._options.report_path
        path = report.with_name(f"{report.stem.removesuffix('.rejected')}.paid-before.csv")
        try:
            with path.open("w", encoding="utf-8", newline="") as file:
                writer = csv_writer.CsvWriter(file)
                writer.writerow(("line", "paid_by", "paid_as", "reference_now", "id"))
                writer.writerows(rows)
        except OSError as error:
            raise ConfigError(
                f"some lines were paid by other files, and their list cannot be written to {path}: {error.strerror}. "
                "Nothing was sent. Choose another folder with --report"
            ) from error
        return f"all are listed in {path}"
