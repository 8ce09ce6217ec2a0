"""Finds out whether release a4edf80 has paid lines of a file, and records a run that continues its work.

That release kept no register: only the ids of its payments (ids.py) show what it did. An adopted run sends the very
same ids, so no line is paid twice even if a request of the old command is still in flight. Called by intake.py.

All that intake.py has to know of older releases, whose payments must not be made again.

a4edf80        kept no register, and derived ids from the lines (ids.py, older_releases.py)
up to 0.2.0    read one dialect of CSV, and so took ="101" for the id (`LineSource.legacy_reading`)
up to 0.3.0    recorded no sketch, and know a copy by its marks alone (versions.py)
"""

import shlex
import unicodedata
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Final, NamedTuple, cast

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError
from raftpay.ledger import CreateTransferResult, Transfer, TransferRecord
from raftpay.payments.formats.source import LineSource
from raftpay.payments.forms import Form, MakeId, PaymentForm
from raftpay.payments.ids import LegacyIds, content_of, contents_of, digest
from raftpay.payments.lines import LineBatch
from raftpay.payments.overlap import lookup_payments
from raftpay.payments.register import (
    FILES,
    ITEMS_PER_REQUEST,
    FileRegister,
    FileRun,
    before_payments,
    moment,
    recorded_name,
)
from raftpay.payments.spool import CheckedBatches
from raftpay.payments.submitter import id_probe, is_same_payment
from raftpay.payments.versions import SHOWN_MAX, MinHashes, RunChoice, VersionDifference, describe_payment

# Returns the lines of the file, from its start. Those that give no id have an empty one, or one made by `pay`.
ReadBatches = Callable[[], Iterable[LineBatch]]

_KEY_DIGITS: Final = 8


class _Line(NamedTuple):
    batch: int
    number: int
    payment: Transfer
    id: str


@dataclass(slots=True)
class LegacyProgress:
    """What the old release did with the lines of a file, under that name.

    paid, refused, unsent: numbers of lines. paid_at: ledger time of its last payment.
    has_gap: a line was sent although one before it was not. has_split_batch: only a part of some batch was sent.
    shown: messages about the first unsent lines.
    """

    name: str
    paid: int = 0
    refused: int = 0
    unsent: int = 0
    paid_at: int = 0
    has_pending: bool = False
    has_gap: bool = False
    has_split_batch: bool = False
    shown: list[str] = field(default_factory=list)

    @property
    def sentence(self) -> str:
        return (
            f"An early release of raftpay has paid {self.paid:,} of these lines under the name {self.name!r}, the last "
            f"at {moment(self.paid_at)}"
        )


def key_of(name: str) -> str:
    """Stands for the name in the record of an adopted run, which has no room for a long one."""
    return digest(name)[:_KEY_DIGITS]


class LegacyAdoption:
    """The old release's view of one file."""

    def __init__(self, source: LineSource, client: AsyncClient, register: FileRegister) -> None:
        self._options, self._client, self._register = source.options, client, register
        # The old release allowed empty fields in an id column.
        self._has_ids, self._line_count = source.has_ids, source.lines
        name = source.options.run_name.encode(errors="backslashreplace").decode()
        # The file may come from a Mac, which writes an umlaut as two characters.
        self._names = list(
            dict.fromkeys([name, unicodedata.normalize("NFC", name), unicodedata.normalize("NFD", name)])
        )

    def is_own(self, run: FileRun) -> bool:
        """Whether the run was adopted under the name that this command gives."""
        return run.adopted in map(key_of, self._names)

    def name_of(self, run: FileRun) -> str | None:
        """The name from which the run's ids are derived; None if it was not adopted. Raises ConfigError."""
        if not run.adopted:
            return None
        for name in (*self._names, run.name, run.file):
            if key_of(name) == run.adopted:
                return name
        raise ConfigError(
            f"an early release of raftpay began this file as {run.name or run.file}, and the ids of its payments "
            "depend on that name in full. Nothing was sent. Run it with the file name and the --run that it had then"
        )

    async def find(self, read: ReadBatches) -> LegacyProgress | None:
        """What the old release did with the file; None if it paid none of its lines."""
        for name in self._names:
            ids = LegacyIds(name, self._line_count)
            events = cast("Iterator[Transfer]", chain.from_iterable(batch.events for batch in read()))
            derived = map(ids.id_of, (each for each in events if not each.id) if self._has_ids else events)
            while some := list(islice(derived, ITEMS_PER_REQUEST)):
                with before_payments():
                    found = await self._client.lookup_transfers(some)
                if any(found):
                    return await self._trace(read, name)
        return LegacyProgress(self._names[0]) if self._options.is_lenient else None

    def was_interrupted(self, trace: LegacyProgress) -> bool:
        """Whether this very command, if it was interrupted, leaves such a trace."""
        return not trace.has_split_batch and (self._options.workers > 1 or not trace.has_gap)

    async def check(self, trace: LegacyProgress, run: FileRun) -> None:
        """Raises ConfigError if a person has to say whether this is the file that was begun.

        Next month's file may share lines with it: to continue would leave those unpaid.
        """
        answer = f"{trace.unsent}-{run.content[:4]}"
        if self._options.is_lenient or self._options.rest == answer or self.was_interrupted(trace):
            return
        if not trace.has_gap and await self._register.is_recent(trace.paid_at):
            return
        more = trace.unsent - len(trace.shown)
        parts = [
            f"{run.file}: {trace.sentence}; {trace.unsent:,} are left. Nothing was sent.",
            *(f"  {text}" for text in [*trace.shown, *([f"and {more:,} more"] if more else [])]),
            f"If it is the same file, interrupted, corrected or extended: --rest {answer} pays what is left. A line "
            "that was edited after it was paid counts as left: restore it first, or it is paid again.",
            "Only if all of these are new payments, such as next month's: --run NAME pays all of them, under a new "
            "name of your choice.",
        ]
        raise ConfigError("\n".join(parts))

    async def adopt(self, trace: LegacyProgress, run: FileRun, read: ReadBatches) -> None:
        """Record the run, which has not begun, as the one that continues. Another command may be first."""
        run = replace(run, base=run.number, adopted=key_of(trace.name))
        await self._register.record_ids(run, (line.id for line in self._lines(read, trace.name)))
        begun = await self._register.begin(run)
        # Given ids may have been paid with another content, which only sending them shows.
        if begun is not None and trace.paid and not (trace.unsent or self._has_ids):
            has_refused = trace.refused > 0 or any(batch.rejections for batch in read())
            with before_payments():
                await self._register.finish(begun, has_refused=has_refused, has_pending=trace.has_pending)

    async def _trace(self, read: ReadBatches, name: str) -> LegacyProgress:
        trace, before = LegacyProgress(name), (0, True)
        async for lines, found in self._look_up(self._lines(read, name)):
            unused = await self._unused([line.id for line, record in zip(lines, found, strict=True) if record is None])
            for line, record in zip(lines, found, strict=True):
                is_sent = line.id not in unused
                trace.has_gap |= is_sent and trace.unsent > 0
                trace.has_split_batch |= before == (line.batch, not is_sent)
                before = (line.batch, is_sent)
                if record is not None and record.debit_account != FILES:
                    trace.paid += 1
                    trace.paid_at = max(trace.paid_at, record.timestamp)
                    trace.has_pending |= bool(record.flags)
                elif is_sent:
                    trace.refused += 1
                else:
                    trace.unsent += 1
                    if len(trace.shown) < SHOWN_MAX:
                        text = describe_payment(line.payment, "", self._options.exponents)
                        trace.shown.append(f"line {line.number}, not paid: {text}")
        return trace

    async def _unused(self, ids: list[str]) -> set[str]:
        """Those of the ids that the ledger has not refused either."""
        if not ids:
            return set()
        with before_payments():
            numbers = (await self._client.create_transfers([id_probe(each) for each in ids])).numbers
        unused = CreateTransferResult.AMOUNT_INVALID
        return {each for each, number in zip(ids, numbers, strict=True) if number == unused}

    async def _look_up(self, lines: Iterator[_Line]) -> AsyncIterator[tuple[list[_Line], list[TransferRecord | None]]]:
        while some := list(islice(lines, ITEMS_PER_REQUEST)):
            with before_payments():
                found = await self._client.lookup_transfers([line.id for line in some])
            yield some, found

    def _lines(self, read: ReadBatches, name: str) -> Iterator[_Line]:
        ids = LegacyIds(name, self._line_count)
        for batch in read():
            for number, payment in zip(batch.lines, batch.events, strict=True):
                assert isinstance(payment, Transfer)
                given = payment.id if self._has_ids else ""
                yield _Line(batch.number, number, payment, given or ids.id_of(payment))


class OlderReleases:
    """What they have done with one file. given: the file as it is read today. form: reads it without a run.

    hint: for a question, if a person has to say whether a4edf80 began this file.
    """

    def __init__(
        self,
        given: LineSource,
        form: Form,
        client: AsyncClient,
        register: FileRegister,
        on_notice: Callable[[str], None],
    ) -> None:
        self._given, self._form, self._options = given, form, given.options
        self._client, self._register, self._on_notice = client, register, on_notice
        self._adoption = LegacyAdoption(given, client, register)
        # The ledger has some of its lines, under their own ids, as they were read then.
        self._was_paid_as_before = False
        self.hint = ""

    async def is_known_by_min_hashes(self, run: FileRun) -> bool:
        """A file with one of its marks is a version of it if its unpaid lines are unknown, or it read otherwise."""
        if run.adopted or not (run.sketch or run.done_at):
            return True
        return self._given.is_read_differently and not await self._register.reads_dialects(run)

    async def reading(self, choice: RunChoice) -> LineSource:
        """What an older release began is read as it did, so that each line means what it meant then."""
        given, before = self._given, self._given.legacy_reading()
        if before is None:
            return given
        if choice.run.begun_at:
            return given if await self._register.reads_dialects(choice.run) else before
        if choice.earlier and not given.has_ids and not await self._register.reads_dialects(choice.earlier[-1]):
            # Otherwise every line of a corrected version would seem altered.
            deque(given.read(self._form), maxlen=0)
            return before if given.is_read_differently else given
        return before if self._was_paid_as_before else given

    async def paid_ids(self, source: LineSource) -> dict[str, str]:
        """For a file that was just read: the id of a line -> its id in the other reading, if that one has paid it.

        A file may have lines that were paid before an upgrade, and others that were paid after it.
        """
        given, before = self._given, self._given.legacy_reading()
        if not (before and given.has_ids and (given.is_read_differently or source is not given)):
            return {}
        ids, changed = dict[str, str](), self._changed(before)
        while some := list(islice(changed, ITEMS_PER_REQUEST // 2)):
            found = await lookup_payments(
                self._client, [one.id for pair in some for one in pair], self._options.patience_s
            )
            for (then, now), old, new in zip(some, found[::2], found[1::2], strict=True):
                self._was_paid_as_before |= old is not None and content_of(old) == content_of(then)
                own, other, paid = (now, then, old) if source is given else (then, now, new)
                if paid and is_same_payment(paid, other) and own.id != other.id:
                    ids[own.id] = other.id
        return ids

    def _changed(self, before: LineSource) -> Iterator[tuple[Transfer, Transfer]]:
        """The lines that have another id or content today: as they were read then, and as they are now."""
        number, now, today = 0, None, self._given.read(self._form)
        for line, then in before.read(self._form):
            while number < line:
                number, now = next(today, (line, None))
            if isinstance(then, Transfer) and isinstance(now, Transfer):  # noqa: SIM102 - too long for one line
                if (then.id, content_of(then)) != (now.id, content_of(now)):
                    yield then, now

    async def spend_ids(self, ids: Iterable[str]) -> None:
        """ca7468e would resume a listed run with the lines' own ids. Spend those of lines that other files paid."""
        await self._register.record((each, "paid by another file") for each in ids)

    def marks(self) -> MinHashes:
        """Those that they would have recorded, if they are others than today's."""
        marks = MinHashes()
        for batch in self._read_leniently() if self._given.is_read_differently else ():
            marks.see(contents_of(cast("list[Transfer]", batch.events)))
        return marks

    def make_id(self, run: FileRun) -> MakeId | None:
        """How an adopted run gives ids. Raises ConfigError."""
        name = self._adoption.name_of(run)
        return None if name is None else LegacyIds(name, self._given.lines).id_of

    async def adopts(
        self, choice: RunChoice, difference: VersionDifference, checked: CheckedBatches | None, marks: MinHashes
    ) -> bool:
        """If a4edf80 began the file, record the run as its continuation. Raises ConfigError to ask a person.

        checked: None if malformed lines stop the file.
        """
        has_ids, is_lenient = self._given.has_ids, self._options.is_lenient
        # It paid lines whose id is empty. With an id filled in they would be paid again.
        if not (has_ids if checked is None else checked.malformed or checked.made_ids or is_lenient):
            return False
        read: ReadBatches = self._read_leniently
        if checked is not None and not (checked.malformed or self._given.is_read_differently):
            read = checked.__iter__
        trace = await self._adoption.find(read)
        if trace is None:
            return False
        if difference.paid and not has_ids:
            if not all(run.adopted for run in choice.earlier):
                # Some lines were paid with other ids, and the derived ones would pay them again.
                if trace.paid and not any(map(self._adoption.is_own, choice.earlier)):
                    option = shlex.join(["--run", trace.name])
                    self.hint = f"{trace.sentence}. If that was this file: {option} pays only what it left."
                return False
            if trace.paid <= difference.paid and not is_lenient:
                # The register knows these payments, and comparing versions also shows lines that were altered.
                return False
        await self._adoption.check(trace, choice.run)
        if not has_ids:
            # Has the marks recorded with the run.
            await self._register.runs_like(marks)
        await self._adopt(trace, choice.run, read)
        return True

    async def adopts_duplicate(self, run: FileRun, number: int) -> bool:
        """To a4edf80 the same bytes under two names were two files. It may have begun this one, too.

        number: of the next run in the history.
        """
        is_lenient = self._options.is_lenient
        if not run.adopted or self._adoption.is_own(run) or not (run.through_at or is_lenient):
            return False
        trace = await self._adoption.find(self._read_leniently)
        if trace is None or not (is_lenient or (trace.unsent and self._adoption.was_interrupted(trace))):
            return False
        twin = replace(run, number=number, name=recorded_name(self._options.run), file=self._given.name)
        await self._adopt(trace, twin, self._read_leniently)
        return True

    async def _adopt(self, trace: LegacyProgress, run: FileRun, read: ReadBatches) -> None:
        await self._adoption.adopt(trace, run, read)
        if trace.paid:
            self._on_notice(f"{trace.sentence}. They are not paid again")

    def _read_leniently(self) -> Iterator[LineBatch]:
        """The lines that a4edf80 would have sent."""
        form = PaymentForm("", None, exponents=self._options.exponents, make_id=lambda _: "")
        return (self._given.legacy_reading() or self._given).batches(form)
