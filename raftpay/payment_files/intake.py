"""Validates a file, and decides which of its lines were paid before, so that nobody is paid twice.

run.py calls `prepare_file` once. Everything that a person must correct or decide comes up here, before the first
payment is sent. If a line is sent with the id that has already paid it, the ledger answers `exists` and moves no money.
The ids come from the file's *run*, the record of paying one version of the file, so the task is to choose that run.

- The *register* holds the runs and other records about files, in the ledger. A file's runs are its *history*.
- A *sketch* has short checksums of each payment of a file. *Min-hashes* are the 16 smallest hashes of its payments.
  Both find similar files, whatever their names.
- An *original* is the first file that had exactly the same payments, in whichever format.
- A file *takes over* from another by spending the ids of that file's unpaid lines, and paying the shared lines itself.
- A *turn* is a numbered record that a run writes as it begins. Only one run gets each number, so the loser of a race
  notices the winner.
- *The first build* is a version of raftpay from before release 0.1.0, which recorded no runs.

These are the cases for a CSV file or a workbook. "Asks" means that a ConfigError lists the lines and the user's
options. A row that begins with "..." is a special case of the last row above it that does not.

| the file | decided in | outcome |
| --- | --- | --- |
| has another --key than its --run name, or none | `RunName.check_key` | refused |
| has a --key | `_prepare_keyed` | every line is sent, since its id says whether it was paid |
| has known bytes, and is fully paid | `_try_open` | nothing is sent, unless it has holds |
| has known bytes, and is not fully paid | `_try_open` | its run resumes, with the same ids |
| is a known file in another format | `_try_adopt_original` | it counts as that file, and gets its ids |
| was begun by the first build | `OlderReleases.try_adopt` | continues with that build's ids; asks if in doubt |
| is edited, and has a known name | `_ask`, `_begin_with_ids` | asks; --rest then pays only the unpaid lines |
| ... lacks a paid line, has unpaid ones | `check_confirmed` | refused even with --rest: the line may have been edited |
| ... lost its id column | `_compare_versions` | refused |
| ... has ids, none of them paid | `_begin_with_ids` | a new run; asks if it mostly repeats a recent version |
| has ids that lost their leading zeros | `check_leading_zeros` | refused, unless --run is given |
| has no ids, and overlaps a recent file | `_begin_without_ids` | asks; --rest then pays only the other lines |
| has no ids, and copies a file of any age | `_find_copied` | asks, even if a row is malformed or parsed differently |
| has no ids, and corrects a file with unpaid lines | `_begin_without_ids` | asks, for 90 days |
| is a recent file, edited, same --run name | `_begin` | it counts as an edited version of that run's file |
| has no ids, and a line of an old file with its --run name | `_begin_without_ids` | asks, at any age |
| has no ids, and a new --run name | `_check_new` | all lines are new; refused if a similar run is under way |
| is unknown, but --rest is given | `_check_new` | refused |
| is unknown | `_begin` | a new run pays every line |
| ... has an id that was paid earlier | `PaymentSubmitter` | that line is rejected as `id_paid_before` |

Ids and keys give an exact guarantee. The rules for other files are a safety net, and are frozen: a repeat that they
miss gets no new rule, because each such rule has needed further ones.

A run that has begun counts even before its first payment, since another command may be about to send it.

A line that an earlier version or another file has paid is sent with the id that paid it. Before that, the ids of those
files' unpaid lines are spent, so that a delayed request for one of those files cannot pay such a line a second time.

A file of accounts needs no run, since each account has an id. An ISO 20022 message is recognised by its MsgId instead.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, cast

import msgspec

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError, OutcomeUnknown
from raftpay.ledger import Transfer
from raftpay.payment_files.checking import MalformedError, check_lines, form_of
from raftpay.payment_files.confirmation import check_confirmed
from raftpay.payment_files.copies import CopySearch
from raftpay.payment_files.fingerprints import FileFingerprint, OriginalFile, RowsFingerprint
from raftpay.payment_files.formats import source_of
from raftpay.payment_files.formats.source import LineSource
from raftpay.payment_files.ids import contents_of
from raftpay.payment_files.iso20022.source import MessageSource
from raftpay.payment_files.leading_zeros import check_leading_zeros, is_number
from raftpay.payment_files.lines import LineBatch
from raftpay.payment_files.older_releases import OlderReleases
from raftpay.payment_files.options import Noun
from raftpay.payment_files.overlap import Overlap, OverlapSearch
from raftpay.payment_files.paid_rows import mark_paid_rows
from raftpay.payment_files.recent_files import RecentFile, RecentFiles
from raftpay.payment_files.register import (
    FileRegister,
    FileRun,
    before_payments,
    moment,
    recorded_name,
)
from raftpay.payment_files.run_names import RunName
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.versions import (
    EarlierPayments,
    FileVersion,
    MinHashes,
    RunChoice,
    VersionDifference,
    choose_run,
    next_run,
)
from raftpay.protocol import LedgerClock

# How often to try recording that a file's payment begins. An attempt fails if another command gets there first.
_RACES_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class PreparedFile:
    """A file that has been validated and recorded in the ledger, and whose batches are ready to be sent."""

    batches: CheckedBatches
    # The ledger's record of paying this file, or None for a file of accounts or an ISO 20022 message.
    run: FileRun | None = None
    # The ledger time before which a payment with one of this file's ids must have come from another file, or 0 if
    # that is not checked.
    since: int = 0
    # Whether an earlier command began to pay this file. Requests of that command may still be in flight.
    is_resumed: bool = False


async def prepare_file(source: LineSource, client: AsyncClient, on_notice: Callable[[str], None]) -> PreparedFile:
    """Validate the whole file, store its batches in a temporary file, and record in the ledger that its payment begins.

    Raises ConfigError if a person has to act first, and OutcomeUnknown if no majority answers. In both cases this
    command has sent no payment, but an earlier command may have paid some or all of the file.
    """
    if source.options.noun is Noun.ACCOUNTS:
        return PreparedFile(await check_lines(source, form_of(source.options)))
    if isinstance(source, MessageSource):
        return await _prepare_message(source, client)
    if source.options.clock is None:
        # The ledger's clock was not available when the file was opened, so its dates were checked by this machine's
        # clock. Opening it again with the ledger's clock repeats that check.
        source_of(source.copy, replace(source.options, clock=await _clock_of(client)))
    if source.key_names:
        return await _prepare_keyed(source, client)
    return await _PaymentIntake(source, client, on_notice).open()


async def _clock_of(client: AsyncClient) -> LedgerClock:
    with before_payments():
        return await client.clock()


async def _prepare_message(source: MessageSource, client: AsyncClient) -> PreparedFile:
    """Validate an ISO 20022 message, and record its MsgId in the ledger, by which a resent message is recognised."""
    if source.options.clock is None:
        # The cluster has not yet told us its time. Validate by this machine's clock first, so that errors are reported
        # at once and a status report can be written even if the cluster never answers.
        (await check_lines(source, form_of(source.options))).close()
        source.restart(await _clock_of(client))
    checked = await check_lines(source, form_of(source.options))
    try:
        await source.begin(client)
    except BaseException:
        checked.close()
        raise
    return PreparedFile(checked, is_resumed=not source.record.is_new)


async def _prepare_keyed(source: LineSource, client: AsyncClient) -> PreparedFile:
    """Validate a table with --key, and record its run. It is compared with no other file."""
    # `check_lines` computes the file's sketch only if it is given an `on_batch`.
    checked = await check_lines(source, form_of(source.options), on_batch=lambda _: None)
    try:
        for _ in range(_RACES_MAX):
            if prepared := await _try_begin_keyed(source, checked, client):
                return prepared
        raise _too_many_races(source.name)
    except BaseException:
        checked.close()
        raise


async def _try_begin_keyed(source: LineSource, checked: CheckedBatches, client: AsyncClient) -> PreparedFile | None:
    """Begin or resume the run of a table with --key. Return None if another command has changed the register first."""
    register = FileRegister(client, content=source.content, name=source.name, bytes_digest=source.copy.content)
    history = await register.runs()
    key_records = await RunName(register, source.options.run).check_key(source.key_names, history)
    for run in history:
        if run.content == source.content:
            await register.resume(run)
            return PreparedFile(checked, run, is_resumed=True)
    version = FileVersion(source.name, source.content, source.lines, has_ids=True)
    run = next_run(history, version, run_name=recorded_name(source.options.run))
    # The ids and checksums let the safety net recognise these payments if somebody pays them again without --key.
    await register.record_ids(run, (event.id for batch in checked for event in batch.events))
    sketch_record = await register.record_sketch(run, checked.sketch)
    begun = await register.begin(run, [sketch_record, *key_records])
    # `key_records` is empty if the --run name was used before. Another file may then have the same keys, and requests
    # of its command may be in flight, as if this run were resumed.
    return PreparedFile(checked, begun, is_resumed=not key_records) if begun else None


def _too_many_races(file_name: str) -> OutcomeUnknown:
    return OutcomeUnknown(f"nothing was sent now: the ledger does not record the start of {file_name}")


class _PaymentIntake:
    """Decides whether a payments file is new, already paid or a version of another, and records that in the ledger."""

    def __init__(self, source: LineSource, client: AsyncClient, on_notice: Callable[[str], None]) -> None:
        options = self._options = source.options
        self._run_name = recorded_name(options.run)
        self._on_notice = on_notice
        self._client = client
        # `_given` parses the file as the current release does. `_source` is the parser in use, which is an older
        # release's if that release began to pay the file.
        self._given = self._source = source
        # The digest of the file's payments, from the latest pass over the file.
        self._fingerprint = FileFingerprint()
        # If an earlier file had exactly the same payments in different bytes, this describes that file.
        self._original: OriginalFile | None = None
        self._version = FileVersion(source.name, source.content, source.lines, source.has_ids)
        self._min_hashes = MinHashes()
        self._history: Sequence[FileRun] = ()
        # The batches from each pass over the file. `open` returns those of the last pass, and closes the others.
        self._checked: list[CheckedBatches] = []
        # The payments made by earlier versions of the file. This is set only while the lines are compared with them.
        self._earlier: EarlierPayments | None = None
        # For lines that were already paid under a different id, this maps the line's own id to that id. The payment
        # came from another file, or from a release that parsed this file differently.
        self._paid: dict[str, str] = {}
        # The record that the --run name has no key, if this command is the first to use the name.
        self._key_records: list[tuple[str, str]] = []
        self._use_register(source.content)

    def _use_register(self, content: str) -> None:
        """Look the file up under the digest `content` from now on. That is its own digest, or its original's."""
        source = self._given
        # The register normally also looks under the digest of the bytes alone, which ignores options such as --map. A
        # copy is to find its original's runs, so its own bytes are left out.
        bytes_digest = "" if self._original else self._given.copy.content
        self._register = FileRegister(self._client, content=content, name=source.name, bytes_digest=bytes_digest)
        self._older = OlderReleases(source, form_of(self._options), self._client, self._register, self._on_notice)

    async def open(self) -> PreparedFile:
        """Begin or resume the file's run, trying again after each lost race. The caller must close the batches."""
        prepared: PreparedFile | None = None
        try:
            for _ in range(_RACES_MAX):
                prepared = await self._try_open()
                if prepared is not None:
                    return prepared
            raise _too_many_races(self._version.name)
        finally:
            for checked in self._checked:
                if prepared is None or checked is not prepared.batches:
                    checked.close()

    async def _try_open(self) -> PreparedFile | None:
        """Begin or resume the run that pays the file. Return None if the caller has to try again.

        Another try is needed after recording a run that continues the first build's work, after finding that the file
        is a copy of a known one, and after losing a race with another command.
        """
        self._history = await self._register.runs()
        self._paid = {}
        if self._run_name:
            self._key_records = await RunName(self._register, self._options.run).check_key((), self._history)
        proposed = choose_run(self._history, self._version, run_name=self._run_name)
        if await self._older.adopts_duplicate(proposed.run, len(self._history) + 1):
            return None
        is_resumed = proposed.run.begun_at > 0
        if is_resumed:
            await self._register.resume(proposed.run)
        choice = proposed if is_resumed else await self._begin(proposed)
        if choice is None:
            return None
        run = choice.run
        earlier = choice.earlier
        # A fully paid file without holds gets no batches. Only legacy_api.py sends it again, to count its lines.
        if run.is_over and not self._options.is_lenient:
            return PreparedFile(CheckedBatches(Noun.PAYMENTS, self._options.report_path.parent), run)
        # A run is `listed` if other files have paid some of its lines. The register then lists each line's id.
        if is_resumed or earlier or run.listed:
            await self._assign_final_ids(choice)
        if is_resumed:
            await self._older.check_skipped_invoices(run, self._checked[-1])
        first_run = earlier[0] if earlier else run
        # Only an id from the file's own column can have been used by an unrelated, earlier file.
        since = first_run.since if run.has_ids else 0
        return PreparedFile(self._checked[-1], run, since, is_resumed)

    async def _assign_final_ids(self, choice: RunChoice) -> None:
        """Parse the file for the last time, now that its run has begun, and give each paid line its payment's id."""
        self._paid = await self._register.paid(choice.run) if choice.run.listed else {}
        # Release 0.1.0 would send the lines that other files have paid with this run's own ids, and so pay them again.
        # Spend those ids, in case somebody resumes the run with that release.
        await self._register.record((own_id, "paid by another file") for own_id in self._paid)
        difference = await self._compare(choice, is_final=True)
        if difference.gone and difference.unpaid:
            # This version lacks a paid line. That line may have been paid only after the user confirmed, so ask again.
            self._check_answer(choice.earlier, difference, Overlap())

    async def _begin(self, choice: RunChoice) -> RunChoice | None:
        """Compare the file with earlier payments, and record that its run begins.

        Return the choice with the begun run, or None if `_try_open` has to start over.
        """
        try:
            difference = await self._compare(choice, is_final=False)
        except MalformedError as error:
            # The file may have been paid although it is malformed: by the first build, or under another name.
            if await self._older.try_adopt(choice, VersionDifference(), None, self._min_hashes):
                return None
            if not choice.run.has_ids and (copied := await self._find_copied(choice.run, None)):
                raise ConfigError(
                    f"{error}. This file has the lines of {copied.file}, started at {moment(copied.begun_at)}"
                ) from error
            raise
        checked = self._checked[-1]
        is_well_formed = self._fingerprint.count > 0 and not checked.malformed
        original = await self._register.original(self._fingerprint) if is_well_formed else None
        if original and self._try_adopt_original(original):
            return None
        if await self._older.try_adopt(choice, difference, checked, self._min_hashes):
            return None
        is_original = is_well_formed and original is None
        if choice.run.has_ids:
            return await self._begin_with_ids(choice, difference, is_original=is_original)
        # `marks` adds the min-hashes that older releases would have recorded, if they parse this file differently.
        similar_runs = await self._register.runs_like([*self._min_hashes, *self._older.marks()])
        # The run that this file would get if it were a version of the similar file.
        as_version = choose_run(similar_runs, self._version, run_name=self._run_name)
        if as_version.run.begun_at:
            # Another command has begun to pay this file since we looked it up, so the caller has to choose again.
            return None
        if similar_runs and await self._is_renamed_version(choice, as_version, similar_runs[-1]):
            self._history = similar_runs
            return await self._begin(as_version)
        return await self._begin_without_ids(choice, difference, repeats=bool(similar_runs), is_original=is_original)

    async def _is_renamed_version(self, choice: RunChoice, as_version: RunChoice, similar_run: FileRun) -> bool:
        """Return whether to record this file in the history of a recent similar file, whose last run is `similar_run`.

        `choice` is the run that the file gets by its own bytes and name, and `as_version` the run that it gets in that
        history. Without --run, the file normally stays apart, and overlap.py compares the two line by line.
        """
        # The file continues an earlier version already, or would get the same run either way.
        if choice.earlier or as_version.run == choice.run:
            return False
        # A file that has a history of its own leaves it only to continue a version in the similar file's history.
        is_unknown_file = choice.run.number == 1
        if not (as_version.earlier or is_unknown_file):
            return False
        return bool(self._run_name) or await self._older.is_known_by_min_hashes(similar_run)

    async def _begin_with_ids(
        self, choice: RunChoice, difference: VersionDifference, *, is_original: bool
    ) -> RunChoice | None:
        """Check a file with ids, and record that its run begins. Return None if `_try_open` must start over."""
        run = choice.run
        earlier = choice.earlier
        checked = self._checked[-1]
        if earlier and earlier[-1].has_ids and await self._has_new_payments(earlier[-1], difference):
            # None of the file's ids has been paid, so these are new payments and not a version of the earlier file.
            # `base` is the number of the first version's run, which is now this run itself.
            run = replace(run, base=run.number)
            earlier = ()
        if earlier:
            self._check_answer(earlier, difference, Overlap())
        else:
            self._check_new(repeats=False)
        turn = await self._check_numbered_ids(run)
        await self._register.record_ids(run, (event.id for batch in checked for event in batch.events))
        records = await self._prepare_records(run, is_original=is_original)
        run_name = RunName(self._register, run.name)
        # With --run, the run also takes the next place in the list of that name's runs.
        turn += await run_name.next_entry(run, checked.sketch)
        while not (begun := await self._register.begin(run, [*records, *turn])):
            tried_turn = turn
            turn = await self._check_numbered_ids(run) + await run_name.next_entry(run, checked.sketch)
            # An unchanged turn means that `begin` failed for another reason, so the caller must choose the run again.
            if turn == tried_turn:
                return None
        return RunChoice(begun, earlier)

    async def _check_numbered_ids(self, run: FileRun) -> list[tuple[str, str]]:
        """Check ids that are numbers for lost leading zeros. Return the run's turn, as (id, text) records.

        The ledger accepts each record once, so `run` cannot begin if another run with such ids begins after this check.
        A file in which no id is a number needs no turn, and gets an empty list.
        """
        checked = self._checked[-1]
        if not any(is_number(event.id) for batch in checked for event in batch.events):
            return []
        unfinished, entry_ids = await self._register.numbered_runs()
        if not self._run_name:
            await check_leading_zeros(checked, unfinished, self._client, self._register, str(self._options.path))
        return [(entry_id, run.prefix) for entry_id in entry_ids]

    async def _has_new_payments(self, last: FileRun, difference: VersionDifference) -> bool:
        """Return whether a file with ids has nothing to do with `last`, the latest run under its name.

        That needs ids that are all new. Even then, a file that mostly repeats the payments of a recent run may be a
        second export of them.
        """
        if not difference.has_new_ids or difference.has_unanswered_id:
            return False
        is_repeated = difference.is_repeated
        # `through_at` is 0 until every line of a run is answered. Until then some lines may not be in the ledger, so
        # compare with the run's checksums too.
        if not last.through_at and (theirs := await self._register.sketch(last)):
            is_repeated |= self._checked[-1].sketch.repeats(theirs)
        return not (is_repeated and last.begun_at > await self._register.fetch_recent_cutoff_ns())

    async def _begin_without_ids(
        self, choice: RunChoice, difference: VersionDifference, *, repeats: bool, is_original: bool
    ) -> RunChoice | None:
        """Compare a file without ids with recent files and those of its --run name, then record that its run begins.

        The run claims the day's next turn. If another file claims that first, the comparison is repeated. Return None
        if `_try_open` must start over. `repeats` says that a recent file has one of this file's min-hashes.
        """
        run = choice.run
        earlier = choice.earlier
        checked = self._checked[-1]
        recent = await self._older_files_to_compare(choice)
        comparison = OverlapSearch(recent, checked, choice, self._options)
        run_name = RunName(self._register, run.name)
        # The older files that were paid under this --run name, and that share a line with this file.
        namesakes = await run_name.find_old_namesakes(run, checked, recent)
        turn = None
        records = None
        while True:
            await recent.read()
            runs = (file.run for file in recent.files.values())
            # Another command has recorded a run of this file with the number that this run was to get, or a later one.
            is_overtaken = any(other.history == run.history and other.number >= run.number for other in runs)
            # An unchanged turn means that `begin` failed for another reason, so the caller must choose the run again.
            if recent.turn == turn or is_overtaken:
                return None
            turn = recent.turn
            # A namesake is left out if `recent` has a version of the same payments. So add them only after `read`, or
            # an old version's checksums could be compared in place of a recent version's.
            comparison.add_namesakes(namesakes)
            overlap = await comparison.overlap()
            await self._ask(choice, difference, overlap, repeats=repeats)
            if overlap.unfinished:
                before_takeover = overlap
                await self._take_over(comparison, before_takeover.unfinished)
                # A late request of those files may have paid a line before its id was spent.
                overlap = await comparison.overlap()
                if (overlap.paid, overlap.altered) != (before_takeover.paid, before_takeover.altered):
                    await self._ask(choice, difference, overlap, repeats=repeats)
            records = records or await self._prepare_records(run, is_original=is_original)
            run_to_begin = await self._register.record_paid(run, overlap.paid) if overlap.paid else run
            name_entry = await run_name.next_entry(run, checked.sketch)
            if begun := await self._register.begin(run_to_begin, [*records, *turn, *name_entry]):
                return RunChoice(begun, earlier)

    async def _older_files_to_compare(self, choice: RunChoice) -> RecentFiles:
        """Return a RecentFiles that has read nothing yet, but has the files of which this one may be a copy."""
        # If another file took over from the previous version, every file since then may have paid one of its lines.
        since = choice.earlier[-1].replaced_at if choice.earlier else 0
        recent = RecentFiles(self._client, self._register, deadline_s=self._options.patience_s, since=since)
        checked = self._checked[-1]
        # The key `family` is shared by the runs of all versions of the same payments.
        for file in await self._copy_search().find_unsettled(choice.run, checked.sketch):
            recent.files[file.run.family] = file
        if copied := await self._find_copied(choice.run, checked):
            # The copied file has the same lines, so use this file's sketch for it, even if it sent only some lines.
            versions = await recent.versions(copied)
            recent.files[copied.family] = RecentFile(versions[-1], checked.sketch)
        return recent

    async def _take_over(self, comparison: OverlapSearch, runs: Sequence[FileRun]) -> None:
        """Spend the unpaid ids of the other files' `runs`, and tell the user of each that was not taken over before."""
        await comparison.take_over(runs)
        for run in runs:
            if not run.replaced_at:
                self._on_notice(f"this file takes over from {run.file}. Run that again if it has other unpaid lines")

    @cached_property
    def _rows(self) -> RowsFingerprint:
        return self._given.rows_fingerprint()

    async def _find_copied(self, run: FileRun, checked: CheckedBatches | None) -> FileRun | None:
        """Return the run of another file with the same lines, or None. Record that this file is a copy of that one.

        If the user now corrects a line, this file is no longer an exact copy, but must still be compared with that run.
        `checked` is None if a malformed line has stopped the parsing.
        """
        copied = await self._copy_search().find(run, self._rows, checked)
        if copied:
            await self._register.record_copy(copied)
        return copied

    def _copy_search(self) -> CopySearch:
        marks = [*self._min_hashes, self._rows.digest]
        return CopySearch(self._given, form_of(self._options), marks, self._client, self._register)

    async def _ask(self, choice: RunChoice, difference: VersionDifference, overlap: Overlap, *, repeats: bool) -> None:
        """Raise ConfigError if the user must first confirm the payments, or has misused --rest or --run."""
        # Count the differences again, this time without the lines that other files have paid.
        if choice.earlier and overlap.paid:
            self._paid = overlap.paid
            difference = await self._compare(choice, is_final=False)
        is_rest_for_overlap = overlap.related and self._options.rest
        if choice.earlier or overlap.is_in_doubt or is_rest_for_overlap:
            self._check_answer(choice.earlier, difference, overlap)
        else:
            self._check_new(repeats=repeats)

    async def _prepare_records(self, run: FileRun, *, is_original: bool) -> list[tuple[str, str]]:
        """Store the checksums of the file's payments, and return the (id, text) records to write when the run begins.

        `is_original` says that no other file is known to have the same payments.
        """
        records = [await self._register.record_sketch(run, self._checked[-1].sketch), *self._key_records]
        if self._source is self._given:
            # This record tells a later command to resume the run with the current parser.
            records.append((run.dialects_record_id, ""))
        if not run.has_ids:
            records.append((run.rows_record_id, self._rows.digest))
            if self._checked[-1].malformed:
                # The min-hashes omit malformed lines, so let the digest of all rows serve as one more min-hash.
                # `begin` records each hash that this lookup does not find.
                await self._register.runs_like([self._rows.digest])
        if is_original:
            records.append(await self._register.record_original(run, self._fingerprint))
        return records

    def _try_adopt_original(self, original: OriginalFile) -> bool:
        """Adopt the payment ids of `original`, an earlier file with the same payments, and return True.

        Return False without a change if an original is adopted already, if this very file is the original or was
        begun before and so has its ids, or if the caller is legacy_api.py.
        """
        known = {original.content, *(run.content for run in self._history)}
        if self._original or self._version.content in known or self._options.is_lenient:
            return False
        self._original = original
        # Keep the parser whose payments have matched, because from now on `_choose_parser` always returns `_given`.
        self._given = self._source
        self._version = replace(self._version, content=original.content, lines=original.lines)
        self._use_register(original.content)
        return True

    def _check_new(self, *, repeats: bool) -> None:
        """Raise ConfigError if the file must not be paid as a new one.

        The file is refused if --rest was given, since a new file has nothing to continue. It is also refused if it
        `repeats` payments of a recent file, and another command may still be paying those.
        """
        if self._options.rest and self._options.run:
            raise ConfigError(
                f"--rest continues payments that were started, but none were started as --run {self._options.run}. "
                "Nothing was sent. Run the command again without --run"
            )
        if self._options.rest:
            raise ConfigError(
                "--rest is for another version of a paid file, but none is known. If no payment of this file was ever "
                "made, leave out --rest"
            )
        last = self._history[-1] if self._history and repeats else None
        if last and self._register.is_under_way(last):
            begun = f"{last.file} was started at {moment(last.begun_at)}{last.name and f' as --run {last.name}'}, and"
            if last.has_refused:
                raise ConfigError(
                    f"{begun} some of its payments were refused. Nothing was sent. If they are still owed, fix the "
                    "cause, and run the command again without --run and with --retry-refused: it pays these, and "
                    "renews expired holds. Another --run can start when nothing is missing, or half a day after that "
                    "time"
                )
            raise ConfigError(
                f"{begun} its payments may have been made. Nothing was sent. Run the command again without --run: it "
                "pays what is missing. Another --run can start when nothing is missing, but not within the hour"
            )

    async def _compare(self, choice: RunChoice, *, is_final: bool) -> VersionDifference:
        """Parse the file and return how it differs from its earlier versions.

        Each line that is already paid is given the id of that payment, so that sending it moves no money. `is_final`
        is set once the run has begun. The unpaid ids of the earlier versions are then spent too.
        """
        self._source = await self._choose_parser(choice)
        if self._source is self._given and not self._original:
            await mark_paid_rows(self._given, choice, self._paid, self._client, self._register)
        difference = await self._compare_versions(choice, is_final=is_final)
        if self._version.has_ids:
            paid = await self._older.paid_ids(self._source)
            # `paid_ids` may have found that an older release paid the file. If that changes the parser, start over.
            if (await self._choose_parser(choice) is self._given) != (self._source is self._given):
                return await self._compare(choice, is_final=is_final)
            if paid != self._paid:
                self._paid = paid
                return await self._compare_versions(choice, is_final=is_final)
        return difference

    async def _choose_parser(self, choice: RunChoice) -> LineSource:
        return self._given if self._original else await self._older.reading(choice)

    async def _compare_versions(self, choice: RunChoice, *, is_final: bool) -> VersionDifference:
        """Parse the file with the chosen parser, and match its lines with the payments of its earlier versions."""
        if not choice.earlier:
            await self._parse_file(choice.run)
            return VersionDifference()
        if choice.earlier[-1].has_ids and not self._version.has_ids:
            raise ConfigError(
                "an earlier version of this file had ids or a key, and this one does not, so nobody can tell which "
                "payments have been made. "
                "Put the id column back, or give the same --key and --run; nothing was sent"
            )
        earlier_payments = self._earlier = EarlierPayments(self._options.exponents, has_ids=self._version.has_ids)
        try:
            await earlier_payments.read(
                self._client, self._register, choice.earlier, deadline_s=self._options.patience_s, is_final=is_final
            )
            await self._parse_file(choice.run)
            if not is_final or await earlier_payments.replace(self._client, self._options.patience_s):
                return earlier_payments.difference()
        finally:
            self._earlier = None
            earlier_payments.close()
        # A late request paid a line of an earlier version before its id was spent, so compare again.
        return await self._compare_versions(choice, is_final=True)

    async def _parse_file(self, run: FileRun) -> None:
        """Make one pass over the file with the ids of `run`, and append its batches to `_checked`."""
        make_id = self._older.make_id(run)
        self._fingerprint = FileFingerprint()
        # `shift` is 1 for a table without a header, and otherwise 0. It makes the lines count as if there were one.
        shift = self._source.shift
        original_lines = self._original.numbers() if self._original else None
        # A copy of `_original` takes that file's line numbers, so that its payments get the same ids.
        id_number_of = (lambda _: next(original_lines)) if original_lines else shift.__add__
        checked = await check_lines(
            self._source, form_of(self._options, run.prefix, make_id, id_number_of), self._on_batch
        )
        self._checked.append(checked)

    def _on_batch(self, batch: LineBatch) -> None:
        """Add a batch to the file's fingerprint, and give each line that is already paid the id of its payment."""
        payments = cast("list[Transfer]", batch.events)
        encode = msgspec.msgpack.encode
        # The fingerprint covers a payment's content, any id of its own, and its metadata. The min-hashes cover only the
        # content, and only a file without ids needs them.
        contents = contents_of(payments)
        if self._version.has_ids:
            contents = [content + encode(each.id) for content, each in zip(contents, payments, strict=True)]
        else:
            self._min_hashes.see(contents)
        for place, payment in enumerate(payments):
            if payment.metadata:
                contents[place] += encode(payment.metadata, order="sorted")
        self._fingerprint.see(map(self._source.shift.__add__, batch.lines), contents)
        if self._earlier or self._paid:
            for place, payment in enumerate(payments):
                if paid_id := self._paid_id(batch.lines[place], payment):
                    payments[place] = msgspec.structs.replace(payment, id=paid_id)

    def _paid_id(self, line: int, payment: Transfer) -> str | None:
        """Return the id with which another file or an earlier version has paid this line, or None if it is unpaid."""
        paid_id = self._paid.get(payment.id)
        # Without ids, `paid_id` is another file's payment, so the line is not matched with the earlier versions. With
        # ids, it is this line's id as another release's parser reads it, and the line is matched under that id.
        if self._earlier is None or (paid_id and not self._version.has_ids):
            return paid_id
        return self._earlier.take(line, msgspec.structs.replace(payment, id=paid_id) if paid_id else payment) or paid_id

    def _check_answer(self, earlier: Sequence[FileRun], difference: VersionDifference, overlap: Overlap) -> None:
        """Raise a ConfigError that asks the user what to do, unless --rest has the right confirmation code."""
        rest = self._options.rest
        hint = self._older.hint
        has_skipped = self._checked[-1].malformed > 0
        check_confirmed(self._version, earlier, difference, overlap, rest=rest, hint=hint, has_skipped=has_skipped)
