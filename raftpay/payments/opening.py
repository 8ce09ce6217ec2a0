"""From a path to checked lines that are ready to be sent, and the run that they belong to.

If this fails, nobody has been paid. Everything that a person must fix or decide comes up here: a malformed line, a
half-written file, a file that is already paid, another version of a paid one.
"""

import asyncio
import shlex
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

import msgspec

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError, OutcomeUnknown
from raftpay.ledger import Transfer
from raftpay.payments.adopting import Adoption, Read, Trace
from raftpay.payments.choice import Choice, Version, choose
from raftpay.payments.derived import DerivedIds, content_of
from raftpay.payments.earlier import Difference, Earlier, Marks
from raftpay.payments.formats.source import Source
from raftpay.payments.forms import AccountForm, Form, MakeId, PaidId, PaymentForm
from raftpay.payments.identity import Fingerprint, Original
from raftpay.payments.ids import SeenIds
from raftpay.payments.iso20022.source import MessageSource
from raftpay.payments.kept import Checked, Copy, copy_file
from raftpay.payments.lines import Batch, Line
from raftpay.payments.options import Noun, PayOptions
from raftpay.payments.register import ASKED_AT_A_TIME, Register, Run, before_payments, moment, recorded_name
from raftpay.payments.summary import Summary
from raftpay.payments.zeros import check_zeros

# How often another command may be first to start a version of the same file.
_RACES_MAX: Final = 20


class _MalformedError(ConfigError):
    """Some lines are malformed."""


@dataclass(frozen=True, slots=True)
class Opened:
    """batches: what to send. run: the run that pays it, None for accounts and for files that are already paid.

    since: ledger time before which no payment belongs to this file, whatever its id.
    is_resumed: an earlier command started it, and may still have a request in flight.
    """

    batches: Checked
    size: int
    run: Run | None = None
    since: int = 0
    is_resumed: bool = False


def form_of(
    options: PayOptions,
    run: str = "",
    paid_id: PaidId | None = None,
    make_id: MakeId | None = None,
    number: Callable[[int], int] = int,
) -> Form:
    own_currencies = None if options.is_lenient else {*options.own_currencies, *options.exponents}
    if options.noun is Noun.ACCOUNTS:
        return AccountForm(own_currencies, options.exponents)
    if options.is_lenient and not run:
        # The file is only checked, and its ids may be empty.
        make_id = DerivedIds("").id_of
    return PaymentForm(run, own_currencies, paid_id, options.exponents, make_id, number)


def copy_of(options: PayOptions) -> Copy:
    return copy_file(options.path, options.report_path.parent)


async def open_file(source: Source, client: AsyncClient, on_notice: Callable[[str], None]) -> Opened:
    """Read, check and store the whole file, and record in the ledger that its run begins.

    Raises ConfigError if a person has to act first, OutcomeUnknown if no majority answers: nothing was sent then, but
    an earlier run may have paid some or all of it.
    """
    if source.options.noun is Noun.ACCOUNTS:
        return Opened(await _check(source, form_of(source.options)), source.copy.size)
    if isinstance(source, MessageSource):
        return await _open_message(source, client)
    return await _Payments(source, client, on_notice).open()


async def _open_message(source: MessageSource, client: AsyncClient) -> Opened:
    """A message has no other versions, and a record of its own instead of a run."""
    checked = await _check(source, form_of(source.options))
    try:
        await source.begin(client)
    except BaseException:
        checked.close()
        raise
    return Opened(checked, source.copy.size, is_resumed=not source.record.is_new)


async def _check(source: Source, form: Form) -> Checked:
    """The lines as events. Raises ConfigError if some are malformed, unless they are to be skipped."""
    options = source.options
    checked, malformed, seen = Checked(options.noun, options.report_path.parent), Summary(), SeenIds()
    try:
        for batch in source.batches(form):
            checked.add(batch)
            if source.has_ids and options.noun is Noun.PAYMENTS:
                seen.add(event.id for event in batch.events)
            malformed.count_rejections(batch.rejections)
            # A long file must not delay Ctrl-C.
            await asyncio.sleep(0)
        if malformed.rejected and not (options.skips_malformed or source.is_message):
            first = malformed.first_rejections[0]
            lines = "1 malformed line" if malformed.rejected == 1 else f"{malformed.rejected:,} malformed lines"
            raise _MalformedError(
                f"{options.path} has {lines}, and nothing was sent. The first is line "
                f"{first.line}: {first.reason}. `--check` lists them; --skip-malformed sends the others"
            )
        if seen.is_repeated():
            refuse_repeated(checked, options)
    except BaseException:
        checked.close()
        raise
    checked.malformed, checked.made_ids = malformed.rejected, form.made_ids
    return checked


def refuse_repeated(batches: Iterable[Batch], options: PayOptions) -> None:
    """Two lines with one id would be a single payment, but both would be reported as paid."""
    lines: dict[str, int] = {}
    for batch in batches:
        for event, line in zip(batch.events, batch.lines, strict=True):
            first = lines.setdefault(event.id, line)
            if first != line:
                raise ConfigError(
                    f"{options.path}: lines {first} and {line} have the same id, {event.id}, and nothing was sent. "
                    "Remove one of them, or give it its own id if it is another payment"
                )


def _changed_payments(then: Iterator[Line], now: Iterator[Line]) -> Iterator[Transfer]:
    """The payments of one reading of a file whose line has another id or content in a second reading."""
    number, other = 0, None
    for line, payment in then:
        while number < line:
            number, other = next(now, (line, None))
        if isinstance(payment, Transfer) and isinstance(other, Transfer):  # noqa: SIM102 - too long for one line
            if (payment.id, content_of(payment)) != (other.id, content_of(other)):
                yield payment


class _Payments:
    """Finds out what a file of payments is, and opens it."""

    def __init__(self, source: Source, client: AsyncClient, on_notice: Callable[[str], None]) -> None:
        options = self._options = source.options
        self._run_name = recorded_name(options.run)
        self._on_notice = on_notice
        self._client = client
        # The file as it is read today, and as it is read for the run at hand.
        self._given = self._source = source
        self._fingerprint = Fingerprint()
        # The file that had the same payments first, if this one takes its place.
        self._original: Original | None = None
        # The ledger has some of its lines, under their own ids, as an earlier release read them.
        self._was_paid_as_before = False
        self._version = Version(source.name, source.content, source.lines, source.has_ids)
        self._marks = Marks()
        self._history: Sequence[Run] = ()
        # All batches of lines checked so far. The last is returned, the others are closed.
        self._checked: list[Checked] = []
        # What earlier versions have paid, while the lines are compared with it.
        self._earlier: Earlier | None = None
        self._use_register(source.content)
        # What release a4edf80 has paid of these lines, if a person has to say whether that was this file.
        self._doubt: Trace | None = None

    def _use_register(self, content: str) -> None:
        source, as_bytes = self._given, "" if self._original else self._given.copy.content
        self._register = Register(self._client, content=content, name=source.name, as_bytes=as_bytes)
        self._adoption = Adoption(source, self._client, self._register)

    async def open(self) -> Opened:
        opened: Opened | None = None
        try:
            for _ in range(_RACES_MAX):
                opened = await self._try_open()
                if opened is not None:
                    return opened
            raise OutcomeUnknown(f"nothing was sent now: the ledger does not record the start of {self._version.name}")
        finally:
            for checked in self._checked:
                if opened is None or checked is not opened.batches:
                    checked.close()

    async def _try_open(self) -> Opened | None:
        """None if a run was adopted, or another command was first to start something else: then choose again."""
        self._history = await self._register.runs()
        found = choose(self._history, self._version, run_name=self._run_name)
        if await self._adopts_twin(found.run):
            return None
        is_resumed = found.run.begun_at > 0
        if is_resumed:
            await self._register.resume(found.run)
        choice = found if is_resumed else await self._begin(found)
        if choice is None:
            return None
        run, earlier = choice.run, choice.earlier
        if run.is_over and not self._options.is_lenient:
            return Opened(Checked(Noun.PAYMENTS, self._options.report_path.parent), 0, run)
        if is_resumed or earlier:
            difference = await self._compare(choice, is_final=True)
            if difference.gone and difference.unpaid:
                # An earlier version has paid a line since the person was asked.
                self._check_answer(earlier, difference)
        since = (earlier[0] if earlier else run).since if run.has_ids else 0
        return Opened(self._checked[-1], self._source.copy.size, run, since, is_resumed)

    async def _begin(self, choice: Choice) -> Choice | None:
        """Check everything, and record that the run begins. None: as for `_try_open`."""
        try:
            difference = await self._compare(choice, is_final=False)
        except _MalformedError:
            # Release a4edf80 paid lines whose id is empty. With an id filled in they would be paid again.
            if self._version.has_ids and await self._adopts(choice, Difference(), self._read_leniently):
                return None
            raise
        checked = self._checked[-1]
        if await self._finds_ids_as_before():
            return None
        is_whole = self._fingerprint.count > 0 and not checked.malformed
        original = await self._register.original(self._fingerprint) if is_whole else None
        if original and self._takes_place_of(original):
            return None
        if checked.malformed or checked.made_ids or self._options.is_lenient:
            read = self._read_leniently if checked.malformed or self._given.is_read_differently else lambda: checked
            if await self._adopts(choice, difference, read):
                return None
        run, earlier = choice.run, choice.earlier
        like: Sequence[Run] = ()
        if not run.has_ids:
            like = await self._register.runs_like([*self._marks, *self._marks_as_before()])
            other = choose(like, self._version, run_name=self._run_name)
            if other.run.begun_at:
                # By another command, since the history was read.
                return None
            # A copy under another name has started these payments, or another file under this name.
            if like and not earlier and other.run != run and (other.earlier or run.number == 1):
                self._history = like
                return await self._begin(other)
        elif (
            earlier
            and earlier[-1].has_ids
            and difference.has_new_ids
            and not (difference.is_repeated and await self._register.is_recent(earlier[-1].begun_at))
        ):
            # New payments: nothing is in doubt.
            run, earlier = replace(run, base=run.number), ()
        if earlier:
            self._check_answer(earlier, difference)
        else:
            self._check_new(repeats=bool(like))
        begun = await self._record(run, is_original=is_whole and original is None)
        return Choice(begun, earlier) if begun else None

    async def _record(self, run: Run, *, is_original: bool) -> Run | None:
        """As `Register.begin`. is_original: no other file is known to have the same payments."""
        checked = self._checked[-1]
        if run.has_ids:
            if not self._run_name:
                await check_zeros(checked, self._client, str(self._options.path))
            await self._register.note_ids(run, (event.id for batch in checked for event in batch.events))
        notes = [(run.dialects_note, "")] if self._source is self._given else []
        if is_original:
            notes.append(await self._register.note_original(run, self._fingerprint))
        return await self._register.begin(run, notes)

    def _takes_place_of(self, original: Original) -> bool:
        """A file whose own bytes have begun a run keeps the ids that it had there."""
        known = {original.content, *(run.content for run in self._history)}
        if self._original or self._version.content in known or self._options.is_lenient:
            return False
        self._original, self._given = original, self._source
        self._version = replace(self._version, content=original.content, lines=original.lines)
        self._use_register(original.content)
        return True

    async def _choose_reading(self, choice: Choice) -> None:
        """What an earlier release began is read as it did, so that each line means what it meant then."""
        self._source, before = self._given, self._given.as_before()
        if before is None or self._original:
            return
        if choice.run.begun_at:
            is_old = not await self._register.reads_dialects(choice.run)
        else:
            # Otherwise every line of a corrected version would seem altered.
            is_old = self._was_paid_as_before or (
                bool(choice.earlier)
                and not self._version.has_ids
                and not await self._register.reads_dialects(choice.earlier[-1])
                and self._is_read_differently()
            )
        if is_old:
            self._source = before

    async def _finds_ids_as_before(self) -> bool:
        """An earlier release took ="101" for the id. Read as 101, the line would be paid again."""
        given, before = self._given, self._given.as_before()
        if not (before and given.has_ids and given.is_read_differently and self._source is given) or self._original:
            return False
        changed = _changed_payments(before.read(form_of(self._options)), given.read(form_of(self._options)))
        while not self._was_paid_as_before and (some := list(islice(changed, ASKED_AT_A_TIME))):
            with before_payments():
                found = await self._client.lookup_transfers([payment.id for payment in some])
            self._was_paid_as_before = any(
                paid and content_of(paid) == content_of(payment) for payment, paid in zip(some, found, strict=True)
            )
        return self._was_paid_as_before

    def _is_read_differently(self) -> bool:
        deque(self._given.read(form_of(self._options)), maxlen=0)
        return self._given.is_read_differently

    def _marks_as_before(self) -> Marks:
        """Those that an earlier release would have recorded, if they are others."""
        marks = Marks()
        for batch in self._read_leniently() if self._given.is_read_differently else ():
            for payment in batch.events:
                assert isinstance(payment, Transfer)
                marks.see(content_of(payment))
        return marks

    async def _adopts(self, choice: Choice, difference: Difference, read: Read) -> bool:
        """If release a4edf80 began the file, record the run as its continuation. Raises ConfigError to ask a person."""
        trace = await self._adoption.find(read)
        if trace is None:
            return False
        if difference.paid and not self._version.has_ids:
            if not all(run.adopted for run in choice.earlier):
                # Some lines were paid with other ids, and the derived ones would pay them again.
                is_known = any(map(self._adoption.is_own, choice.earlier))
                self._doubt = trace if trace.paid and not is_known else None
                return False
            if trace.paid <= difference.paid and not self._options.is_lenient:
                # The register knows these payments, and comparing versions also shows lines that were altered.
                return False
        await self._adoption.check(trace, choice.run)
        if not self._version.has_ids:
            # Has the marks recorded with the run.
            await self._register.runs_like(self._marks)
        await self._adopt(trace, choice.run, read)
        return True

    async def _adopts_twin(self, run: Run) -> bool:
        """To release a4edf80 the same bytes under two names were two files. It may have begun this one, too."""
        is_lenient = self._options.is_lenient
        if not run.adopted or self._adoption.is_own(run) or not (run.through_at or is_lenient):
            return False
        trace = await self._adoption.find(self._read_leniently)
        if trace is None or not (is_lenient or (trace.unsent and self._adoption.was_interrupted(trace))):
            return False
        version, number = self._version, len(self._history) + 1
        twin = Run(run.history, number, run.content, run.lines, run.has_ids, number, self._run_name, version.name)
        await self._adopt(trace, twin, self._read_leniently)
        return True

    async def _adopt(self, trace: Trace, run: Run, read: Read) -> None:
        await self._adoption.adopt(trace, run, read)
        if trace.paid:
            self._on_notice(f"{trace.sentence}. They are not paid again")

    def _read_leniently(self) -> Iterator[Batch]:
        """The lines that release a4edf80 would have sent."""
        form = PaymentForm("", None, exponents=self._options.exponents, make_id=lambda _: "")
        return (self._given.as_before() or self._given).batches(form)

    def _check_new(self, *, repeats: bool) -> None:
        """Raises ConfigError if an option says what the payments are, and the register contradicts it.

        repeats: some of them are also in a file of the last days.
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
                    f"{begun} some of its payments were refused. Nothing was sent. When the cause is fixed, run the "
                    "command again without --run and with --retry-refused: it pays these. Another --run can start "
                    "when nothing is missing, or half a day after that time"
                )
            raise ConfigError(
                f"{begun} its payments may have been made. Nothing was sent. Run the command again without --run: it "
                "pays what is missing. Another --run can start when nothing is missing, but not within the hour"
            )

    async def _compare(self, choice: Choice, *, is_final: bool) -> Difference:
        """Check the lines. Those that earlier versions have paid get the ids with which they were paid."""
        await self._choose_reading(choice)
        if not choice.earlier:
            await self._lines(choice.run)
            return Difference()
        if choice.earlier[-1].has_ids and not self._version.has_ids:
            raise ConfigError(
                "an earlier version of this file had ids, and this one does not, so nobody can tell which payments "
                "have been made. Put the id column back; nothing was sent"
            )
        paid = self._earlier = Earlier(self._options.exponents, has_ids=self._version.has_ids)
        try:
            await paid.read(
                self._client, self._register, choice.earlier, deadline_s=self._options.patience_s, is_final=is_final
            )
            await self._lines(choice.run)
            if not is_final or await paid.replace(self._client, self._options.patience_s):
                return paid.difference()
        finally:
            self._earlier = None
            paid.close()
        return await self._compare(choice, is_final=True)

    async def _lines(self, run: Run) -> Checked:
        name = self._adoption.name_of(run)
        make_id = None if name is None else DerivedIds(name, self._source.lines).id_of
        self._fingerprint, shift = Fingerprint(), self._source.shift
        numbers = self._original.numbers() if self._original else None
        number = (lambda _: next(numbers)) if numbers else shift.__add__
        checked = await _check(self._source, form_of(self._options, run.prefix, self._paid_id, make_id, number))
        self._checked.append(checked)
        return checked

    def _paid_id(self, line: int, payment: Transfer) -> str | None:
        content = content_of(payment)
        if self._version.has_ids:
            content += msgspec.msgpack.encode(payment.id)
        else:
            self._marks.see(content)
            if payment.reference.startswith("0"):
                # As a spreadsheet will save it.
                self._marks.see(content_of(msgspec.structs.replace(payment, reference=payment.reference.lstrip("0"))))
        if payment.metadata:
            content += msgspec.msgpack.encode(payment.metadata, order="sorted")
        self._fingerprint.see(line + self._source.shift, content)
        return self._earlier.take(line, payment) if self._earlier else None

    def _check_answer(self, earlier: Sequence[Run], difference: Difference) -> None:
        """Raises ConfigError asking a person what this version means, unless --rest has answered.

        If a paid line is gone and there are new ones, one of these may be its altered form: then no answer will do.
        """
        # Valid for this version only: the same command may be run again with another one.
        answer = f"{difference.unpaid}-{self._version.content[:4]}"
        if (difference.gone and difference.unpaid) or self._options.rest != answer:
            raise ConfigError(self._question(earlier, difference, answer))

    def _question(self, earlier: Sequence[Run], difference: Difference, answer: str) -> str:
        """What a person needs to know and to decide."""
        unpaid, gone = difference.unpaid, difference.gone
        parts = [
            f"{self._version.name} is another version of {earlier[-1].file}, started at "
            f"{moment(earlier[-1].begun_at)}. Nothing was sent. Payments already made: {difference.paid:,}; left: "
            f"{unpaid:,}; made, but no longer in the file: {gone:,}.",
            *(f"  {text}" for text in difference.shown),
        ]
        if self._doubt is not None:
            option = shlex.join(["--run", self._doubt.name])
            parts.append(f"{self._doubt.sentence}. If that was this file: {option} pays only what it left.")
        if gone and unpaid:
            parts.append(
                "If it is the same file, corrected: only you can tell which of its lines stand for payments that were "
                "made in another form. Restore those as they were paid, and run the command again for what is left. "
                "If somebody was paid too little, add a line for the difference; if too much, take the difference back "
                "with another payment. For payments that were refused, run the original file with --retry-refused."
            )
        elif unpaid:
            # A line keeps its id when it is corrected, and the id of a refused one is spent.
            retry = "--retry-refused " if self._version.has_ids else ""
            parts.append(f"If it is the same file, corrected or extended: {retry}--rest {answer} pays what is left.")
        else:
            parts.append("If it is the same file, nothing is left to pay.")
        if self._version.has_ids and gone and unpaid:
            parts.append("Lines that are separate payments, not made before, can be paid in a file with another name.")
        how = (
            "give them new ids"
            if self._version.has_ids and not difference.has_new_ids
            else "--run NAME pays all of them, under a name of your choice"
        )
        parts.append(f"Only if all of these are new payments, such as next month's: {how}.")
        return "\n".join(parts)
