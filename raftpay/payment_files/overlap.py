"""Finds the lines of a file that other files of the last few days have already paid. It serves files without ids.

intake.py calls this module before the file's *run*, the ledger's record of paying it, begins. For example, monday.csv
has paid Ann and Bob, and rest.csv lists Ann, Bob and Cho. The user is asked, and with --rest only Cho is paid.

A file that is corrected and paid again with --rest has several *versions*, each with its own run. versions.py compares
those with each other, and this module compares the file with other files.

A line *matches* a payment that has the same payer, payee and amount. Each payment can match only one line. Some matches
are coincidences, so another file counts as *related*, and the user is asked, only in these cases:

1. More than half of either file matches, or more than a quarter if that is over ten lines. It is also enough if all
   other files together match more than half of this one.
2. More than a few matches also have the same reference, or have no reference on either side. It is also enough if such
   matches are a third of the shorter file.
3. One match has the same distinctive reference: one that contains a digit, or that no other line has.
4. One match has the same reference, and the other file is older than those days and has the same --run name.

There is one exception, for scripts that pay the same wages every day. Two files are not related if their names contain
different dates, and the references of the matching lines contain the date of their own file. The exception does not
apply if the other file was interrupted: a job that is rerun after midnight writes the same payments with a new date.

The related files are found by their *sketches*, which have two checksums for each payment: a *key* of payer, payee and
amount, and a *tag* of the reference. The payments of those files are then looked up exactly.

If a related file has unpaid lines, this file *takes over*: it spends their ids, so that only this file can pay the
shared lines. A file that has done so is a *taker*. An older file with the same --run name is a *namesake*.

A run's `through_at` is the ledger time at which all its lines were answered, `done_at` that at which all were paid, and
`replaced_at` that at which another file took over. Each is 0 until then.

Two overlapping files must not begin at once, each unaware of the other. So a file claims the day's next *turn*, a
numbered record in the ledger, atomically with its start. If that turn is already taken, the comparison is repeated.
"""

import asyncio
import sqlite3
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple, cast

from raftpay.errors import ConfigError
from raftpay.ledger import Transfer, TransferRecord
from raftpay.payment_files import csv_writer
from raftpay.payment_files.dates import dates_in, fits_day
from raftpay.payment_files.fingerprints import Sketch, normal_reference
from raftpay.payment_files.options import PayOptions
from raftpay.payment_files.recent_files import RecentFile, RecentFiles
from raftpay.payment_files.register import (
    FileRun,
    before_payments,
    register_record,
)
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.submitter import PaymentSubmitter
from raftpay.payment_files.takeovers import Takeovers
from raftpay.payment_files.versions import SHOWN_MAX, RunChoice, describe_payment

# Two files are related if more than this many payments agree even in the reference, or over twice as many otherwise.
# Long files need more, and short ones fewer: the thresholds also depend on the smaller file's length.
_FEW: Final = 5
# One row for each payment of the related files. `parties` is its payer and payee, `text` describes it to the user, and
# `file` and `is_copied` describe the file that made it (`_Related`). `line` is the line of this file that it matches,
# or 0. `differs` is that line's reference if the match ignored references, and otherwise NULL.
_TABLES: Final = """
    CREATE TABLE payment (id UNIQUE, parties, amount, reference, text, file, is_copied, line, differs);
    CREATE INDEX by_parties ON payment (parties, line, amount, reference);
    CREATE INDEX by_reference ON payment (reference, line, amount);
    BEGIN;
"""
# Finds an unmatched payment with a line's parties (?1) and amount (?2). {} takes a condition on the reference (?3).
_MATCH: Final = (
    "SELECT rowid, id FROM payment INDEXED BY by_parties WHERE parties = ?1 AND line = 0 AND amount = ?2 {} LIMIT 1"
)
# Finds an unmatched payment of which a line may be the edited form. It has the same parties and the same, non-empty
# reference. If this file copies the payment's file, the same parties are enough, or the same reference and amount.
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

        That is so if a line is paid or may be an edited payment, or if a related file is unfinished and may still pay.
        There is no need if the ledger has lately refused all the shared payments, or another file has taken them over.
        If they were refused longer ago, the user must confirm too. The other file may then be last month's wages, which
        are still owed, and this month's file must not take over from it unasked.
        """
        if self.paid or self.altered:
            return True
        for run in self.related:
            if run.replaced_at:
                continue
            was_refused_long_ago = run.has_refused and run.through_at < self.recent_from_ns
            if was_refused_long_ago or not run.through_at:
                return True
        return False


class _Related(NamedTuple):
    """A recent file that shares enough payments with the current file to be compared exactly."""

    file: RecentFile
    # Whether the current file contains at least half of that file's payments.
    is_copied: bool
    # False if the only evidence is an equal checksum of a distinctive reference, which could be a collision.
    is_certain: bool


class _Line(NamedTuple):
    """A line of this file, with its two checksums from the sketch."""

    number: int
    payment: Transfer
    key: int
    tag: int


def _match_columns(payment: Transfer | TransferRecord) -> tuple[str, str, str]:
    """Return a payment's `parties`, `amount` and `reference`, as the table `payment` stores them."""
    return f"{payment.debit_account} {payment.credit_account}", str(payment.amount), normal_reference(payment.reference)


def _is_many(match_count: int, same_count: int, *, shorter: int) -> bool:
    """Apply rules 1 and 2 of this module's docstring to two files, of which the shorter has `shorter` lines.

    `same_count` counts the matches that also have equal references.
    """
    has_many_matches = 2 * match_count > shorter or match_count > max(2 * _FEW, shorter // 4)
    has_many_same = 3 * same_count >= shorter or same_count > max(_FEW, shorter // 100)
    return has_many_matches or has_many_same


def _is_distinctive(reference: str, use_count: int) -> bool:
    return use_count == 1 or any(map(str.isdigit, reference))


class OverlapSearch:
    """Compares one file with the files of the last few days, to find the lines that they have already paid.

    `checked` has the file's lines. Those that an earlier version of the file has paid carry the ids of those payments.
    """

    def __init__(self, recent: RecentFiles, checked: CheckedBatches, choice: RunChoice, options: PayOptions) -> None:
        self._recent = recent
        self._takeovers = Takeovers(recent.register)
        self._checked = checked
        self._options = options
        self._run = choice.run
        # The run of this file's previous version, or None if it has none.
        self._previous_run = choice.earlier[-1] if choice.earlier else None
        # A line whose id has this prefix is unpaid. A paid line has the id of its payment instead.
        self._own_prefix = f"{choice.run.prefix}:"
        # The checksums of payer, payee and amount that occur both in this file and in another.
        self._shared_keys = set[int]()
        # The `FileRun.family` of each file that has taken over from a compared file. A family identifies a file across
        # its versions.
        self._takers = set[tuple[str, int]]()
        # The `FileRun.family` of each older file that has this file's --run name and one of its lines, and of
        # those that took over from such a file.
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
        """Find the related files, and match this file's unpaid lines with their payments."""
        related = await self._find_related()
        if not related:
            return Overlap()
        # The payments go into a temporary SQLite file, because they may not fit into memory.
        with closing(sqlite3.connect("", isolation_level=None)) as database:
            database.executescript(_TABLES)
            overlap = Overlap([await self._load(database, each) for each in related])
            overlap.recent_from_ns = self._recent.first_ns
            if self._previous_run:
                # A payment that an earlier version has matched with a line cannot match a second one.
                for batch in self._checked:
                    database.executemany("DELETE FROM payment WHERE id = ?", [(event.id,) for event in batch.events])
            # Lines with equal references are matched first. References are then ignored, unless the only evidence was a
            # checksum that no payment has confirmed.
            await self._match(database, overlap, ignores_reference=False)
            if overlap.paid or any(each.is_certain for each in related):
                await self._match(database, overlap, ignores_reference=True)
            unaltered = self._checked.sketch.shared_with(each.file.sketch for each in related)
            await self._describe(database, overlap, unaltered)
        return overlap

    async def _find_related(self) -> list[_Related]:
        """Return the related files, oldest first, except those that have the wages of another day."""
        await self._add_takers()
        files = [file for file in self._recent.files.values() if self._is_comparable(file.run)]
        self._shared_keys = self._checked.sketch.shared_with(file.sketch for file in files)
        if not self._shared_keys:
            return []
        related = await self._related_by_checksums(files)
        other_days = {each.file.run.family for each in related if await self._is_for_another_day(each.file)}
        if not other_days:
            return related
        # Without those files, the others may no longer match enough lines together.
        return await self._related_by_checksums([file for file in files if file.run.family not in other_days])

    async def take_over(self, runs: Sequence[FileRun]) -> None:
        """Use up the unpaid ids of these other files, so that a late request or a retry cannot pay a shared line again.

        A file without an id column loses all its unpaid ids, and gets new ones if it is run again. A file with an id
        column cannot get new ids, so it loses only those of the lines that it shares with this file.
        """
        for latest in runs:
            their_keys = self._recent.files[latest.family].sketch.keys
            is_copied = 2 * sum(map(self._shared_keys.__contains__, their_keys)) >= len(their_keys)
            await self._takeovers.record(latest, self._run, is_copy=is_copied)
            for run in await self._recent.versions(latest):
                await self._spend_ids(run)

    async def _spend_ids(self, run: FileRun) -> None:
        """Spend the unpaid ids of another file's run, by writing a transfer of amount 0 with each of them.

        If the file has an id column and a sketch, only the ids of the shared lines are spent. Otherwise all are.
        """
        recent = self._recent
        # With `is_retry`, a refused line loses the id with which --retry-refused would pay it.
        submitter = PaymentSubmitter(recent.client, is_retry=True)
        sketch = await recent.register.sketch(run) if run.has_ids else None
        keys = iter(sketch.keys if sketch else ())
        async for ids in recent.register.ids(run):
            notes = []
            for payment_id in ids:
                key = next(keys, None)
                if key is None or key in self._shared_keys:
                    notes.append(register_record(payment_id, "replaced by another file"))
            if notes:
                with before_payments():
                    await submitter.pay(notes, deadline_s=recent.deadline_s)

    async def _add_takers(self) -> None:
        """Add the files that took over from a compared file, if both have a line of this one.

        Without them, a line that was refused in the compared file and paid by its taker would seem unpaid.

        `_recent` has every file that began in the *loaded days*. Those are the last few days, and reach further back if
        another file took over from this one before them. Of the older files it has only a few, such as namesakes.
        """
        is_limited_by_name = self._run.name != ""
        if is_limited_by_name and self._previous_run:
            # Whatever their names, the files that took over from this one may have paid its lines.
            self._takers.update(run.family for run in await self._takeovers.all_takers([self._previous_run]))
        for file in list(self._recent.files.values()):
            run = file.run
            is_old = run.begun_at < self._recent.loaded_from_ns
            # A taker begins after the run from which it takes over. So if that run is a first version and began in the
            # loaded days, its takers are loaded too, and only --run can keep them out of the comparison.
            # `base` is the number of the first version's run, so a higher `number` means a later version.
            may_be_missing = is_old or run.number > run.base or is_limited_by_name
            if may_be_missing and run.family not in self._takers and self._is_comparable(run):
                await self._add_takers_of(file, is_old=is_old)

    async def _add_takers_of(self, file: RecentFile, *, is_old: bool) -> None:
        """Add the takers of `file` that have a line of this one. `is_old` says that `file` predates the loaded days."""
        recent = self._recent
        own = self._checked.sketch
        same_count = own.count_same(file.sketch)
        if not same_count:
            return
        # A taker that is not loaded yet is added only if this file is a copy or a namesake of `file`. Otherwise a
        # single line that recurs every week could bring last week's wages into the comparison.
        # `repeats` needs half of the shorter file to be in the other. The second test needs half of this file.
        is_copy = own.repeats(file.sketch) if is_old else 2 * same_count >= len(own.keys)
        is_namesake = file.run.family in self._namesakes
        # The latest version of each taker must come first, because `setdefault` keeps the first.
        for taker in reversed(await self._takeovers.all_takers(await recent.versions(file.run))):
            if not (is_copy or is_namesake or taker.family in recent.files):
                continue
            sketch = await recent.sketch_of(taker)
            if own.count_same(sketch):
                recent.files.setdefault(taker.family, RecentFile(taker, sketch))
                self._takers.add(taker.family)
                if is_namesake:
                    self._namesakes.add(taker.family)

    def _is_comparable(self, other: FileRun) -> bool:
        """Return whether this file is to be compared with the file of the run `other`."""
        # --run declares the payments to be new, except to the files of that name and to their takers.
        is_excluded_by_name = self._run.name and not other.is_named(self._run.name) and other.family not in self._takers
        if self._previous_run is None:
            return not is_excluded_by_name
        # A line that is new in this version may have been paid meanwhile, in a file of its own and without --run.
        if is_excluded_by_name and other.name:
            return False
        # If the file is unchanged, its previous run was already compared with the files that began before it.
        was_compared = self._previous_run.content == self._run.content and other.begun_at < self._previous_run.begun_at
        return other.family != self._run.family and not was_compared

    @property
    def _replaced_at(self) -> int:
        """The ledger time at which another file took over from this file's previous version, or 0."""
        return self._previous_run.replaced_at if self._previous_run else 0

    async def _is_for_another_day(self, other: RecentFile) -> bool:
        """Return whether each of the two files has its own date in its name and in the shared lines' references."""
        own_dates = dates_in(self._run.file)
        their_dates = dates_in(other.run.file)
        have_different_dates = own_dates and their_dates and own_dates.isdisjoint(their_dates)
        # The exception for daily wages does not apply once another file has taken over from this one.
        if not have_different_dates or self._replaced_at:
            return False
        shared = self._checked.sketch.shared_with([other.sketch])
        async for line in self._lines():
            if not fits_day(line.payment.reference, own_dates, their_dates, must_have_date=line.key in shared):
                return False
        versions = await self._recent.versions(other.run)
        latest = versions[-1]
        was_interrupted = not (latest.through_at or latest.done_at)
        if was_interrupted:
            return False
        # The other file's unpaid lines are not in the ledger, so use its checksums to see if one equals a line here.
        if not latest.done_at and self._checked.sketch.count_same(other.sketch):
            return False
        has_shared_payment = False
        async for payments in self._recent.payments(versions):
            for payment, key in zip(payments, Sketch().add(payments).keys, strict=True):
                if not fits_day(payment.reference, their_dates, own_dates, must_have_date=key in shared):
                    return False
                has_shared_payment |= key in shared
        return has_shared_payment

    async def _related_by_checksums(self, files: Sequence[RecentFile]) -> list[_Related]:
        """Apply the rules at the top of this module to the checksums. Return the related files, oldest first."""
        own = await self._sketch_new_lines()
        # The lines are counted by key, which finds matches, and by (key, tag), which finds those with equal references.
        keys, pairs = own.count(self._shared_keys)
        counts = [file.sketch.count(self._shared_keys) for file in files]
        all_their_keys = Counter[int]()
        for their_keys, _ in counts:
            all_their_keys.update(their_keys)
        is_mostly_paid = 2 * (all_their_keys & keys).total() > len(own.keys)
        related = []
        # The files that have only a few of the same lines, with those lines' checksums.
        slight_overlaps = list[tuple[RecentFile, Counter[tuple[int, int]]]]()
        for file, (their_keys, their_pairs) in zip(files, counts, strict=True):
            match_count = (their_keys & keys).total()
            if not match_count:
                continue
            same = their_pairs & pairs
            size = len(file.sketch.keys)
            is_many = _is_many(match_count, same.total(), shorter=min(size, len(own.keys)))
            is_namesake = bool(same) and file.run.family in self._namesakes
            # Once another file has taken over from this one, any later file with a match may have paid that line.
            began_after_takeover = 0 < self._replaced_at < file.run.begun_at
            if any((is_mostly_paid, is_many, is_namesake, began_after_takeover)):
                related.append(_Related(file, is_copied=2 * match_count >= size, is_certain=True))
            elif same:
                slight_overlaps.append((file, same))
        related += await self._related_by_a_reference(slight_overlaps)
        return sorted(related, key=lambda each: each.file.run.begun_at)

    async def _related_by_a_reference(
        self, slight_overlaps: Sequence[tuple[RecentFile, Counter[tuple[int, int]]]]
    ) -> list[_Related]:
        """Apply rule 3 to the files that share only a few lines, each given with the (key, tag) of those lines."""
        if not slight_overlaps:
            return []
        distinctive = await self._distinctive({pair for _, same in slight_overlaps for pair in same})
        files = [file for file, same in slight_overlaps if not distinctive.isdisjoint(same)]
        return [_Related(file, is_copied=False, is_certain=False) for file in files]

    async def _sketch_new_lines(self) -> Sketch:
        """Return the checksums of the lines that no earlier version of this file has paid or contained.

        This also sets `_known`. That stays empty if another file took over from the previous version, whose unpaid
        lines must then be compared again.
        """
        if self._previous_run is None:
            return self._checked.sketch
        if not self._previous_run.replaced_at and (previous := await self._recent.register.sketch(self._previous_run)):
            # Count the previous version's lines, and subtract those that are paid.
            self._known, _ = previous.count(self._shared_keys)
            async for line in self._lines():
                if line.key in self._known and not line.payment.id.startswith(self._own_prefix):
                    self._known[line.key] -= 1
        sketch = Sketch()
        async for line in self._new_unpaid_lines():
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
        return {pair for pair, text in references.items() if _is_distinctive(text, uses[text])}

    async def _lines(self) -> AsyncIterator[_Line]:
        keys = iter(self._checked.sketch.keys)
        tags = iter(self._checked.sketch.tags)
        for batch in self._checked:
            for line in map(_Line, batch.lines, cast("list[Transfer]", batch.events), keys, tags):
                yield line
            # Yield to the event loop, so that a long file does not delay Ctrl-C.
            await asyncio.sleep(0)

    async def _new_unpaid_lines(self) -> AsyncIterator[_Line]:
        """Yield the lines that no earlier version has paid, except for those that `_known` counts."""
        known = +self._known  # A copy without the counts of zero or less.
        async for line in self._lines():
            if not line.payment.id.startswith(self._own_prefix):
                continue
            if known[line.key]:
                known[line.key] -= 1
            else:
                yield line

    async def _load(self, database: sqlite3.Connection, related: _Related) -> FileRun:
        """Insert the payments of all versions of a related file into the database, and return its latest run."""
        versions = await self._recent.versions(related.file.run)
        name = versions[-1].file
        exponents = self._options.exponents
        async for payments in self._recent.payments(versions):
            rows = [
                (each.id, *_match_columns(each), describe_payment(each, "", exponents), name, related.is_copied)
                for each in payments
            ]
            database.executemany("INSERT OR IGNORE INTO payment VALUES (?, ?, ?, ?, ?, ?, ?, 0, NULL)", rows)
        return versions[-1]

    async def _match(self, database: sqlite3.Connection, overlap: Overlap, *, ignores_reference: bool) -> None:
        """Match unpaid lines with other files' payments that have the same payer, payee and amount.

        The references must be equal too, unless `ignores_reference` is set. The matches are added to `overlap.paid`.
        """
        query = _MATCH.format("" if ignores_reference else "AND reference = ?3")
        # Look up every line, and not only those with a shared key. If a later release resumed the other file's run, it
        # may have paid a line that the run's sketch lacks.
        async for number, payment, _, _ in self._new_unpaid_lines():
            parties, amount, reference = _match_columns(payment)
            wanted = (parties, amount) if ignores_reference else (parties, amount, reference)
            if payment.id not in overlap.paid and (row := database.execute(query, wanted).fetchone()):
                rowid, paid_id = row
                new_reference = payment.reference if ignores_reference else None
                database.execute(
                    "UPDATE payment SET line = ?, differs = ? WHERE rowid = ?", (number, new_reference, rowid)
                )
                overlap.paid[payment.id] = paid_id

    async def _describe(self, database: sqlite3.Connection, overlap: Overlap, unaltered: set[int]) -> None:
        """Count the unpaid lines and those that look like edited payments, and write the messages for the user.

        A line never counts as edited if its checksum is in `unaltered`, which means that a related file has it too.
        """
        async for number, payment, key, _ in self._new_unpaid_lines():
            if payment.id in overlap.paid:
                continue
            resembling = None if key in unaltered else database.execute(_RESEMBLING, _match_columns(payment)).fetchone()
            overlap.left += 1
            overlap.altered += resembling is not None
            shown = overlap.shown if resembling else overlap.shown_left
            if len(shown) < SHOWN_MAX:
                state = f"altered: paid as {resembling[0]} by {resembling[1]}; now" if resembling else "not paid:"
                shown.append(f"line {number}, {state} {describe_payment(payment, '', self._options.exponents)}")
        if more := overlap.left - len(overlap.shown) - len(overlap.shown_left):
            overlap.shown_left.append(f"and {more:,} more")
        # The matched payments, beginning with those whose line has another reference.
        query = "SELECT line, file, text, differs, id FROM payment WHERE line ORDER BY differs IS NULL, line"
        for number, file, text, now, _ in islice(database.execute(query), SHOWN_MAX):
            overlap.shown.append(f"line {number}, paid by {file}: {text}{'' if now is None else f'; now {now!r}'}")
        if len(overlap.paid) > SHOWN_MAX:
            overlap.shown.append(f"and {len(overlap.paid) - SHOWN_MAX:,} more; {self._write(database.execute(query))}")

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
