"""Keeps `raftpay pay` from paying again what an older release of raftpay has paid. intake.py calls this module.

A *run* is the record of paying one version of a file, in the *register* of files that the ledger holds. *The first
build* is a version of raftpay from before release 0.1.0. Programs written for it use legacy_api.py, which
sets the option `is_lenient`. With that option, a file that the first build began is continued without a confirmation.

| release | what it did differently |
| --- | --- |
| the first build | recorded no files in the ledger, and derived ids from the content of the lines (`LegacyIds`) |
| up to 0.2.0 | read only one dialect of CSV, and took ="101" literally as an id (`LineSource.legacy_reading`) |
| up to 0.3.0 | stored no checksum of each payment (`Sketch`), and recognised a copy only by its `MinHashes` |
| 0.11.0 | took a second invoice of a firm such as "Total Energies" for a wrong total (`LineSource.further_invoices`) |

To find what the first build has paid, its ids are computed and looked up. If some exist, its work is *adopted*: the
file is recorded in the ledger and sent with those same ids. So no line is paid twice, even if an old request is still
in flight.
"""

import shlex
import unicodedata
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Final, NamedTuple, cast

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError
from raftpay.ledger import CreateTransferResult, Transfer
from raftpay.payment_files.formats.source import LineSource
from raftpay.payment_files.forms import Form, MakeId, PaymentForm
from raftpay.payment_files.ids import LegacyIds, content_of, contents_of, digest
from raftpay.payment_files.lines import LineBatch
from raftpay.payment_files.recent_files import lookup_payments
from raftpay.payment_files.register import (
    FILES,
    ITEMS_PER_REQUEST,
    FileRegister,
    FileRun,
    before_payments,
    moment,
    recorded_name,
)
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.submitter import id_probe, is_same_payment
from raftpay.payment_files.versions import SHOWN_MAX, MinHashes, RunChoice, VersionDifference, describe_payment

# A function that reads the file's batches from the start. Lines that have no id in the file get "" or a generated id.
ReadBatches = Callable[[], Iterable[LineBatch]]

# The length of a name's hash in `FileRun.adopted`.
_KEY_DIGITS: Final = 8


class _Line(NamedTuple):
    """A line with its batch's number, its own number, and the id with which the first build would have sent it."""

    batch: int
    number: int
    payment: Transfer
    id: str


@dataclass(slots=True)
class LegacyProgress:
    """What the first build has paid of a file. It derived the payments' ids from `name`."""

    name: str
    # How many lines were paid, how many were refused, and how many were never sent.
    paid: int = 0
    refused: int = 0
    unsent: int = 0
    # The ledger time of the last payment.
    paid_at: int = 0
    has_pending: bool = False
    # Whether a line was sent although an earlier line was not.
    has_gap: bool = False
    # Whether some batch has both sent and unsent lines.
    has_split_batch: bool = False
    # Messages for the user about the first unsent lines.
    shown: list[str] = field(default_factory=list)

    @property
    def sentence(self) -> str:
        return (
            f"An early release of raftpay has paid {self.paid:,} of these lines under the name {self.name!r}, the last "
            f"at {moment(self.paid_at)}"
        )


def _hash_of_name(name: str) -> str:
    """Return a short hash of a name. The ledger's record of a file stores it, because the name itself may not fit."""
    return digest(name)[:_KEY_DIGITS]


class LegacyAdoption:
    """Finds out what the first build has paid of one file, and registers a run that continues with the same ids."""

    def __init__(
        self, source: LineSource, client: AsyncClient, register: FileRegister, on_notice: Callable[[str], None]
    ) -> None:
        self._on_notice = on_notice
        self._options = source.options
        self._client = client
        self._register = register
        self._has_ids = source.has_ids
        self._line_count = source.lines
        name = source.options.run_name.encode(errors="backslashreplace").decode()
        # The old ids depend on the name's exact characters. Try both Unicode forms, since macOS splits up accents.
        self._names = list(
            dict.fromkeys([name, unicodedata.normalize("NFC", name), unicodedata.normalize("NFD", name)])
        )

    def is_own(self, run: FileRun) -> bool:
        """Return whether `run` continues payments that the first build began under this command's file or run name."""
        return run.adopted in map(_hash_of_name, self._names)

    def name_of(self, run: FileRun) -> str | None:
        """Return the name from which the first build derived the ids that `run` uses, or None if it uses no such ids.

        The run stores only a hash of the name. Raises ConfigError if none of the known names matches that hash.
        """
        if not run.adopted:
            return None
        for name in (*self._names, run.name, run.file):
            if _hash_of_name(name) == run.adopted:
                return name
        raise ConfigError(
            f"an early release of raftpay began this file as {run.name or run.file}, and the ids of its payments "
            "depend on that name in full. Nothing was sent. Run it with the file name and the --run that it had then"
        )

    async def find(self, read: ReadBatches) -> LegacyProgress | None:
        """Return how far the first build got with the file, or None if it paid none of the lines.

        With `is_lenient` there is always a result, so that even a new file is paid with the first build's ids.
        """
        for name in self._names:
            ids = LegacyIds(name, self._line_count)
            events = cast("Iterator[Transfer]", chain.from_iterable(batch.events for batch in read()))
            if self._has_ids:
                events = (event for event in events if not event.id)
            legacy_ids = map(ids.id_of, events)
            while id_batch := list(islice(legacy_ids, ITEMS_PER_REQUEST)):
                with before_payments():
                    records = await self._client.lookup_transfers(id_batch)
                if any(records):
                    return await self._measure_progress(read, name)
        return LegacyProgress(self._names[0]) if self._options.is_lenient else None

    def was_interrupted(self, progress: LegacyProgress) -> bool:
        """Return whether the unsent lines are explained by an interruption of the old command.

        An interruption never splits a batch. With a single worker, it also leaves unsent lines only at the end.
        """
        return not progress.has_split_batch and (self._options.workers > 1 or not progress.has_gap)

    async def check(self, progress: LegacyProgress, run: FileRun) -> None:
        """Raise ConfigError if the user has to confirm that this is the file that the first build began to pay.

        It could be next month's file, with some equal lines. Those lines would wrongly count as paid.
        """
        # The confirmation code for --rest, formed as in confirmation.py.
        answer = f"{progress.unsent}-{run.content[:4]}"
        if self._options.is_lenient or self._options.rest == answer or self.was_interrupted(progress):
            return
        # The file was paid in the last few days, and any unsent lines are at its end, as in an extended file.
        if not progress.has_gap and progress.paid_at > await self._register.fetch_recent_cutoff_ns():
            return
        more = progress.unsent - len(progress.shown)
        parts = [
            f"{run.file}: {progress.sentence}; {progress.unsent:,} are left. Nothing was sent.",
            *(f"  {text}" for text in [*progress.shown, *([f"and {more:,} more"] if more else [])]),
            f"If it is the same file, interrupted, corrected or extended: --rest {answer} pays what is left. A line "
            "that was edited after it was paid counts as left: restore it first, or it is paid again.",
            "Only if all of these are new payments, such as next month's: --run NAME pays all of them, under a new "
            "name of your choice, also those that this or another file has paid.",
        ]
        raise ConfigError("\n".join(parts))

    async def adopt(self, progress: LegacyProgress, run: FileRun, read: ReadBatches) -> None:
        """Record that `run` continues the work of the first build, unless another command records a run first."""
        # `base` is the run of a file's first version. So this run counts as a first version, and corrects no other.
        run = replace(run, base=run.number, adopted=_hash_of_name(progress.name))
        await self._register.record_ids(run, (line.id for line in self._lines(read, progress.name)))
        begun = await self._register.begin(run)
        # If every line was already sent, record that too. A file with an id column has to be sent again instead,
        # because only the ledger's answers show whether its ids were used for different payments.
        is_all_sent = progress.paid and not progress.unsent
        if begun is not None and is_all_sent and not self._has_ids:
            has_refused = progress.refused > 0 or any(batch.rejections for batch in read())
            with before_payments():
                await self._register.finish(begun, has_refused=has_refused, has_pending=progress.has_pending)
        if progress.paid:
            self._on_notice(f"{progress.sentence}. They are not paid again")

    async def _measure_progress(self, read: ReadBatches, name: str) -> LegacyProgress:
        """Look up every line under the id that the first build derived from `name`, and count what became of it."""
        progress = LegacyProgress(name)
        # The previous line's batch number, and whether that line was sent.
        previous = (0, True)
        remaining = self._lines(read, name)
        while lines := list(islice(remaining, ITEMS_PER_REQUEST)):
            with before_payments():
                records = await self._client.lookup_transfers([line.id for line in lines])
            unused = await self._find_unused(
                [line.id for line, record in zip(lines, records, strict=True) if record is None]
            )
            for line, record in zip(lines, records, strict=True):
                is_sent = line.id not in unused
                progress.has_gap |= is_sent and progress.unsent > 0
                # The batch is split if the previous line is in the same batch, and only one of the two was sent.
                progress.has_split_batch |= previous == (line.batch, not is_sent)
                previous = (line.batch, is_sent)
                # A transfer from the account FILES is no payment. raftpay writes one of amount 0 to spend an id.
                if record is not None and record.debit_account != FILES:
                    progress.paid += 1
                    progress.paid_at = max(progress.paid_at, record.timestamp)
                    progress.has_pending |= bool(record.flags)
                elif is_sent:
                    progress.refused += 1
                else:
                    progress.unsent += 1
                    if len(progress.shown) < SHOWN_MAX:
                        text = describe_payment(line.payment, "", self._options.exponents)
                        progress.shown.append(f"line {line.number}, not paid: {text}")
        return progress

    async def _find_unused(self, ids: list[str]) -> set[str]:
        """Return those `ids` that the ledger has never seen. An id that it has refused does not count as unused."""
        if not ids:
            return set()
        with before_payments():
            numbers = (await self._client.create_transfers([id_probe(each) for each in ids])).numbers
        # A probe has no amount, and the ledger checks the amount only if the id is unused.
        unused = CreateTransferResult.AMOUNT_INVALID
        return {each for each, number in zip(ids, numbers, strict=True) if number == unused}

    def _lines(self, read: ReadBatches, name: str) -> Iterator[_Line]:
        ids = LegacyIds(name, self._line_count)
        for batch in read():
            for number, payment in zip(batch.lines, batch.events, strict=True):
                assert isinstance(payment, Transfer)
                given = payment.id if self._has_ids else ""
                yield _Line(batch.number, number, payment, given or ids.id_of(payment))


class OlderReleases:
    """Finds out what older releases of raftpay have paid of one file, and how they parsed it.

    `given` reads the file as the current release does. `form` turns its lines into transfers, for comparison only.
    """

    def __init__(
        self,
        given: LineSource,
        form: Form,
        client: AsyncClient,
        register: FileRegister,
        on_notice: Callable[[str], None],
    ) -> None:
        self._given = given
        self._form = form
        self._options = given.options
        self._client = client
        self._register = register
        self._adoption = LegacyAdoption(given, client, register, on_notice)
        # Set if a line of the file is in the ledger with the id and content that releases up to 0.2.0 parsed from it.
        self._was_paid_by_old_parser = False
        # An extra sentence for the confirmation message, set if the first build may have begun this file.
        self.hint = ""

    async def is_known_by_min_hashes(self, run: FileRun) -> bool:
        """Return whether one shared payment hash is enough to treat this file as a version of the file that `run` paid.

        The caller has found `run` by such a hash (`MinHashes`). Normally the two files then stay apart, and overlap.py
        compares them line by line. The hash alone decides only if an older release began `run`, in one of three cases:

        1. `run` continues the first build's work.
        2. `run` has unpaid lines, and no stored checksums (`sketch`) that would say what they are.
        3. `run` was begun with the old parser, which reads this file differently.
        """
        # `done_at` is 0 until every line of the run is paid.
        if run.adopted or not (run.sketch or run.done_at):
            return True
        return self._given.is_read_differently and not await self._register.reads_dialects(run)

    async def reading(self, choice: RunChoice) -> LineSource:
        """Return the parser to use for the file. If an older release began to pay the file, that release's is used."""
        given = self._given
        old_parser = self._given.legacy_reading()
        if old_parser is None:
            # Releases up to 0.2.0 could not read this file at all.
            return given
        # `reads_dialects` says whether a run was begun with the current parser. A run keeps the parser that began it.
        if choice.run.begun_at:
            return given if await self._register.reads_dialects(choice.run) else old_parser
        if choice.earlier and not given.has_ids and not await self._register.reads_dialects(choice.earlier[-1]):
            # An old release began the previous version. Read this one to the end to learn whether the two parsers
            # disagree on it. If they do, use the old parser, or unchanged lines would seem to have been edited.
            deque(given.read(self._form), maxlen=0)
            return old_parser if given.is_read_differently else given
        return old_parser if self._was_paid_by_old_parser else given

    async def paid_ids(self, source: LineSource) -> dict[str, str]:
        """Return {id in `source`: paid id} for the lines that were paid under the id that the other parser reads.

        The current parser and that of release 0.2.0 can read different ids from a line. A file may have been paid
        partly with each, before and after an upgrade. Call this after `source` has been read.
        """
        given = self._given
        old_parser = self._given.legacy_reading()
        may_differ = given.is_read_differently or source is not given
        if not (old_parser and given.has_ids and may_differ):
            return {}
        ids = dict[str, str]()
        changed = self._changed(old_parser)
        while pairs := list(islice(changed, ITEMS_PER_REQUEST // 2)):
            records = await lookup_payments(
                self._client, [payment.id for pair in pairs for payment in pair], self._options.patience_s
            )
            for (old_line, new_line), old_paid, new_paid in zip(pairs, records[::2], records[1::2], strict=True):
                self._was_paid_by_old_parser |= old_paid is not None and content_of(old_paid) == content_of(old_line)
                # `own` is the line as `source` reads it, `other` as the other parser does, and `paid` is what the
                # ledger has under the id of `other`.
                own, other, paid = (new_line, old_line, old_paid) if source is given else (old_line, new_line, new_paid)
                if paid and is_same_payment(paid, other) and own.id != other.id:
                    ids[own.id] = other.id
        return ids

    def _changed(self, old_parser: LineSource) -> Iterator[tuple[Transfer, Transfer]]:
        """Yield (old, new) transfers for each line whose id or content differs between the old and new parser."""
        new_number = 0
        new_line = None
        new_lines = self._given.read(self._form)
        for old_number, old_line in old_parser.read(self._form):
            # Advance the current parser to the same line number.
            while new_number < old_number:
                new_number, new_line = next(new_lines, (old_number, None))
            if isinstance(old_line, Transfer) and isinstance(new_line, Transfer):  # noqa: SIM102 - too long to join
                if (old_line.id, content_of(old_line)) != (new_line.id, content_of(new_line)):
                    yield old_line, new_line

    async def check_skipped_invoices(self, run: FileRun, checked: CheckedBatches) -> None:
        """Raise ConfigError if resuming `run` would pay a row that 0.11.0 has skipped as a possible total.

        The user was told that the row was not sent, and may have paid it in another file since.
        """
        invoices = self._given.further_invoices
        if run.has_ids or not invoices:
            return
        recorded = await self._register.sketch(run)
        if recorded is None:
            return
        # The checksums of the payments that are read now, but were not read when the run began.
        unrecorded = Counter(checked.sketch.keys) - Counter(recorded.keys)
        lines = chain.from_iterable(batch.lines for batch in checked)
        for line, checksum in zip(lines, checked.sketch.keys, strict=True):
            if line in invoices and checksum in unrecorded:
                raise ConfigError(
                    f"{self._options.path}, line {line} was skipped when this file was first run, and is read as a "
                    "payment now. Nothing was sent. Delete each skipped line that you have paid in another file. If "
                    "there is none, add an empty line at the end. Then run the command again: it lists what is left"
                )

    def marks(self) -> MinHashes:
        """Return the smallest hashes of the payments as older releases parsed them; none if today's parser agrees."""
        marks = MinHashes()
        if self._given.is_read_differently:
            for batch in self._read_leniently():
                marks.see(contents_of(cast("list[Transfer]", batch.events)))
        return marks

    def make_id(self, run: FileRun) -> MakeId | None:
        """Return the first build's id generator if `run` continues that build's work, or else None.

        Raises ConfigError if the name from which the ids derive is not known.
        """
        name = self._adoption.name_of(run)
        return None if name is None else LegacyIds(name, self._given.lines).id_of

    async def try_adopt(
        self, choice: RunChoice, difference: VersionDifference, checked: CheckedBatches | None, marks: MinHashes
    ) -> bool:
        """If the first build began to pay the file, record that the chosen run continues that work, and return True.

        Raises ConfigError if the user must confirm that first. `checked` is None if malformed lines were found.
        """
        has_ids = self._given.has_ids
        if not self._may_lack_ids(checked):
            return False
        # The file is parsed again as the first build did, unless that would give the batches of `checked`.
        read: ReadBatches = self._read_leniently
        if checked is not None and not (checked.malformed or self._given.is_read_differently):
            read = checked.__iter__
        progress = await self._adoption.find(read)
        if progress is None:
            return False
        if difference.paid and not has_ids and self._must_keep_versions(choice, difference, progress):
            return False
        await self._adoption.check(progress, choice.run)
        if not has_ids:
            # The result is not needed. The register remembers which of the file's smallest hashes (`marks`) have no
            # record for today, and records them with the run in `adopt`. A renamed copy is later recognised by them.
            await self._register.runs_like(marks)
        await self._adoption.adopt(progress, choice.run, read)
        return True

    def _may_lack_ids(self, checked: CheckedBatches | None) -> bool:
        """Return whether the first build may have made ids for this file. It did so only for lines without one.

        An empty id counts as malformed today, but that build may have paid the line.
        """
        if checked is None:
            # The file has malformed lines, which may be empty cells of its id column.
            return self._given.has_ids
        return bool(checked.malformed or checked.made_ids or self._options.is_lenient)

    def _must_keep_versions(self, choice: RunChoice, difference: VersionDifference, progress: LegacyProgress) -> bool:
        """Return whether to continue the file's recorded earlier versions, instead of adopting the first build's work.

        Both have paid some of the lines. This may set `hint`.
        """
        if all(run.adopted for run in choice.earlier):
            # Those versions have the first build's ids. If they cover all of its payments, continue them, because a
            # comparison with them also reveals edited lines.
            return progress.paid <= difference.paid and not self._options.is_lenient
        # The current ids have already paid some lines, and switching to the old ids would pay those again.
        if progress.paid and not any(map(self._adoption.is_own, choice.earlier)):
            option = shlex.join(["--run", progress.name])
            self.hint = f"{progress.sentence}. If that was this file: {option} pays only what it left."
        return True

    async def adopts_duplicate(self, run: FileRun, number: int) -> bool:
        """Record a second run if the first build also began this file under its present name. Return whether it did.

        That build treated the same bytes under two names as two separate files. `run` is the run that was recorded
        under the other name, and `number` is the number for the second run. It is recorded only if `run` has had every
        line answered, and the first build was interrupted under this name. `is_lenient` waives both conditions.
        """
        is_lenient = self._options.is_lenient
        is_adopted_under_another_name = run.adopted and not self._adoption.is_own(run)
        if not is_adopted_under_another_name:
            return False
        if not (run.through_at or is_lenient):
            return False
        progress = await self._adoption.find(self._read_leniently)
        if progress is None:
            return False
        was_interrupted = progress.unsent and self._adoption.was_interrupted(progress)
        if not (was_interrupted or is_lenient):
            return False
        duplicate = replace(run, number=number, name=recorded_name(self._options.run), file=self._given.name)
        await self._adoption.adopt(progress, duplicate, self._read_leniently)
        return True

    def _read_leniently(self) -> Iterator[LineBatch]:
        """Read the file's batches as the first build parsed them. A line that has no id gets the id ""."""
        form = PaymentForm("", None, exponents=self._options.exponents, make_id=lambda _: "")
        return (self._given.legacy_reading() or self._given).batches(form)
