"""Finds out whether release a4edf80 has paid lines of a file, and records a run that continues its work.

That release kept no register: only the ids of its payments (derived.py) show what it did. An adopted run sends the very
same ids, so no line is paid twice even if a request of the old command is still in flight. Called by opening.py.
"""

import unicodedata
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Final, NamedTuple, cast

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError
from raftpay.ledger import CreateTransferResult, Transfer, TransferRecord
from raftpay.payments.derived import LegacyIds
from raftpay.payments.earlier import SHOWN_MAX, describe_payment
from raftpay.payments.formats.source import LineSource
from raftpay.payments.ids import digest
from raftpay.payments.lines import LineBatch
from raftpay.payments.register import FILES, ITEMS_PER_REQUEST, FileRegister, FileRun, before_payments, moment
from raftpay.payments.teller import id_probe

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
