"""All that opening.py has to know of older releases, whose payments must not be made again.

a4edf80        kept no register, and derived ids from the lines (derived.py, adopting.py)
up to 0.2.0    read one dialect of CSV, and so took ="101" for the id (`LineSource.legacy_reading`)
up to 0.3.0    recorded no sketch, and know a copy by its marks alone (earlier.py)
"""

import shlex
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import cast

from raftpay.client import AsyncClient
from raftpay.ledger import Transfer
from raftpay.payments.adopting import LegacyAdoption, LegacyProgress, ReadBatches
from raftpay.payments.choice import RunChoice
from raftpay.payments.derived import LegacyIds, content_of, contents_of
from raftpay.payments.earlier import MinHashes, VersionDifference
from raftpay.payments.formats.source import LineSource
from raftpay.payments.forms import Form, MakeId, PaymentForm
from raftpay.payments.kept import CheckedBatches
from raftpay.payments.lines import LineBatch
from raftpay.payments.recent import lookup_payments
from raftpay.payments.register import ITEMS_PER_REQUEST, FileRegister, FileRun, recorded_name
from raftpay.payments.teller import is_same_payment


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
