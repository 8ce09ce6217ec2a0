"""A payroll clerk who exports the firm's debts, runs `pay`, and answers its questions as well as she can.

She remembers what `pay` has told her of each line. She accepts --rest only if its count of unpaid lines fits that, and
never retries a line that she has paid in another file.
"""

import asyncio
import random
import re
from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import Enum, auto

from raftpay.payment_files import Layout
from tests.payment_files.payroll.bank import DAY_NS, MINUTE_NS, START_NS, Finished, Process, run_pay
from tests.payment_files.payroll.firm import Belief, Row, period

NEVER_SENT, REFUSED, UNSURE, PAID = Belief
COMMANDS_FOR_AN_EXPORT_MAX = 8


class Way(Enum):
    """How a clerk pays."""

    # She gives --run only when a question calls for it.
    UNNAMED = "unnamed"
    # She always gives --run PERIOD.
    NAMED = "named"
    # She exports an id column, with the period and the employee's number.
    IDS = "ids"
    # She gives --run PERIOD and keeps one file name for ever, and the file always has all lines of the period.
    ONE_FILE = "one-file"
    # She gives --run PERIOD, and the employee's number and the reference as --key.
    KEY = "key"


class Task(Enum):
    """What a clerk sets out to do with a month."""

    RERUN = auto()
    WHOLE = auto()
    ONLY_THE_REST = auto()
    IN_TWO_FILES = auto()
    MERGE_THE_LAST_TWO = auto()
    TWICE_AT_ONCE = auto()


class Ending(Enum):
    """Why a clerk stops running an export."""

    CONTENT = auto()
    NO_ANSWER_FITS = auto()


@dataclass(frozen=True)
class Flags:
    """The options of `PayOptions` that a clerk varies."""

    run: str = ""
    rest: str = ""
    skips_malformed: bool = False
    is_retry: bool = False


@dataclass(eq=False)
class Export:
    month: int
    name: str
    debts: list
    rows: list
    # The options of its last command.
    flags: Flags = field(default_factory=Flags)
    # Whether a command has sent these lines before, or was killed while it tried.
    was_run: bool = False

    def debts_with(self, *beliefs):
        """Return the debts of its well-formed lines of which the clerk has one of these beliefs."""
        return [debt for debt, row in zip(self.debts, self.rows, strict=True) if debt.belief in beliefs and row.cents]


class Clerk:
    """With `is_trusting`, she accepts every --rest that concerns her own month."""

    def __init__(self, firm, way, folder, *, is_trusting=False):
        self._firm = firm
        self._way = way
        self._folder = folder
        self._is_trusting = is_trusting
        self._exports = []
        # For each command, a time just before its start and its export's month.
        self._commands = []
        self._named_months = set()
        self._names_invented = 0
        self.question_count = 0

    # What she sets out to do.

    async def pay_month(self, months_back, task, is_renamed, order, kill):
        """`order` is 0 for the order of the payroll program, and otherwise the seed of another order."""
        month = self._firm.month_before(months_back)
        debts = self._firm.debts_of(month)
        exports = self._exports_of(month)
        if task is Task.RERUN and exports:
            chosen = -1 if self._way is Way.ONE_FILE else order % len(exports)
            await self._see_through(exports[chosen], kill)
            return
        if all(debt.belief is PAID and debt.paid_cents == debt.cents for debt in debts):
            return
        if self._way is Way.ONE_FILE and task is not Task.TWICE_AT_ONCE:
            task = Task.WHOLE
        name = self._new_name(month) if is_renamed else self._usual_name(month)
        if task is Task.ONLY_THE_REST:
            debts = [debt for debt in debts if _is_still_owed(debt)]
        elif task is Task.MERGE_THE_LAST_TWO and len(exports) > 1:
            debts = list(dict.fromkeys(exports[-2].debts + exports[-1].debts))
        if order:
            debts = random.Random(order).sample(debts, len(debts))
        if task is Task.IN_TWO_FILES:
            half = len(debts) // 2
            await self._see_through(self._export(month, name, debts[:half]), kill)
            await self._see_through(self._export(month, self._new_name(month), debts[half:]))
        elif task is Task.TWICE_AT_ONCE:
            first = self._export(month, name, debts)
            second = self._export(month, self._new_name(month), debts[::-1] if order else debts)
            await self._run_at_once([first, second], random.Random(order))
        elif debts:
            await self._see_through(self._export(month, name, debts), kill)

    async def close_the_books(self):
        """Rerun the exports that have open lines, and export each month that is still open once more."""
        for month in range(self._firm.month + 1):
            debts = self._firm.debts_of(month)
            rerun = set()
            for debt in debts:
                export = debt.export
                if debt.belief is PAID or export is None or export in rerun or debt.row not in export.rows:
                    continue
                rerun.add(export)
                is_overwritten = self._way is Way.ONE_FILE and export is not self._exports_of(month)[-1]
                if not is_overwritten:
                    await self._see_through(export)
            if any(debt.belief is not PAID for debt in debts):
                await self._see_through(self._export(month, self._usual_name(month), debts))

    # Her files.

    def _exports_of(self, month):
        return [export for export in self._exports if export.month == month]

    def _usual_name(self, month):
        is_dated = self._firm.habits.has_dated_names and self._way is not Way.ONE_FILE
        return f"wages-{period(month)}.csv" if is_dated else "wages.csv"

    def _new_name(self, month):
        """Return the name that a browser gives to a further download."""
        self._names_invented += 1
        if self._way is Way.ONE_FILE:
            return self._usual_name(month)
        return self._usual_name(month).replace(".csv", f" ({self._names_invented}).csv")

    def _export(self, month, name, debts, rows=None):
        export = Export(month, name, debts, rows or [debt.row for debt in debts])
        for known in self._exports_of(month):
            if (known.debts, known.rows) == (export.debts, export.rows):
                export.was_run = known.was_run
        self._exports.append(export)
        return export

    def _text_of(self, export):
        lines = [["id", "Personalnummer", "debit_account", "credit_account", "amount", "currency", "reference"]]
        for debt, row in zip(export.debts, export.rows, strict=True):
            number = debt.employee + 1000
            amount = f"{row.cents / 100:.2f}" if row.cents else "open"
            payment_id = f"{period(debt.month)}-{number}-{debt.slot}"
            lines.append([payment_id, f"{number}{debt.key_suffix}", "firm", row.account, amount, "EUR", row.reference])
        first_column = 0 if self._way is Way.IDS else 1
        return "".join(",".join(cells[first_column:]) + "\n" for cells in lines)

    # Her commands.

    def _first_flags(self, export):
        flags = replace(export.flags, is_retry=False)
        if self._way in (Way.UNNAMED, Way.IDS):
            return flags
        return replace(flags, run=period(export.month))

    async def _command(self, export, flags, *, kill=None, pace=None, desk=0):
        firm = self._firm
        if pace is None:
            firm.bank.now_ns += 5 * MINUTE_NS
        self._commands.append((firm.bank.now_ns - MINUTE_NS, export.month))
        path = self._folder / str(desk) / export.name
        path.parent.mkdir(exist_ok=True)
        path.write_text(self._text_of(export))
        day = (firm.bank.now_ns - START_NS) // DAY_NS
        lines = " ".join(f"{row.account}:{row.cents}" for row in export.rows)
        firm.diary.append(f"day {day}: pay {export.name!r} of {period(export.month)} [{lines}] with {flags}")
        process = Process(firm.bank, lambda transfer: firm.record_payment(transfer, export.debts), kill, pace)
        layout = Layout(key=("Personalnummer", "reference")) if self._way is Way.KEY else Layout()
        third = (len(export.rows) + 2) // 3
        result = await run_pay(process, path, batch=third, layout=layout, **vars(flags))
        firm.diary.append(f"  {_described(result)}")
        return result

    async def _run_at_once(self, exports, pace):
        self._firm.bank.now_ns += 5 * MINUTE_NS
        flags = [replace(self._first_flags(export), skips_malformed=True) for export in exports]
        commands = (self._command(export, flags[desk], pace=pace, desk=desk) for desk, export in enumerate(exports))
        results = await asyncio.gather(*commands)
        finished = [desk for desk, result in enumerate(results) if isinstance(result, Finished)]
        # She first reads the summary of a command that has paid something.
        for desk in sorted(finished, key=lambda desk: not results[desk].summary.created):
            await self._follow_up(exports[desk], flags[desk], results[desk])
        for desk, export in enumerate(exports):
            if desk not in finished:
                await self._see_through(export)

    async def _see_through(self, export, kill=None, *, detours=0):
        """Run the export, and answer what `pay` asks."""
        flags = self._first_flags(export)
        await self._follow_up(export, flags, await self._command(export, flags, kill=kill), kill, detours)

    async def _follow_up(self, export, flags, result, kill=None, detours=0):
        for commands_left in reversed(range(COMMANDS_FOR_AN_EXPORT_MAX)):
            export.flags = _remembered(export.flags, flags)
            if result is None:
                export.was_run = True
                for debt in export.debts_with(NEVER_SENT, REFUSED, UNSURE):
                    debt.belief = UNSURE
                    debt.export = export
                return
            is_finished = isinstance(result, Finished)
            step = self._read_summary(export, flags, result) if is_finished else self._answer(export, flags, result)
            if step is Ending.NO_ANSWER_FITS:
                await self._work_around(export, "" if is_finished else result, kill, detours)
            if isinstance(step, Ending) or not commands_left:
                return
            flags = step
            result = await self._command(export, flags, kill=kill)

    # Her decisions. Each returns the flags of her next command, or an Ending.

    def _month_at(self, time_ns):
        return [month for began_ns, month in self._commands if began_ns <= time_ns][-1]

    def _answer(self, export, flags, message):
        if "malformed line" in message.splitlines()[0]:
            return replace(flags, skips_malformed=True)
        if message.startswith("--rest"):
            return replace(flags, rest="")
        self.question_count += 1
        if "Another --run can start" in message:
            self._firm.wait(1)
            return flags
        if twins := re.search(r"lines (\d+) and (\d+) have the same key", message):
            later = max((export.debts[int(line) - 2] for line in twins.groups()), key=lambda debt: debt.slot)
            later.key_suffix = f"/{later.slot}"
            return flags
        assert "Payments already made" in message, message
        return self._answer_overlap(export, flags, message)

    def _answer_overlap(self, export, flags, message):
        starts = re.findall(r"started at (\S+ \S+Z)", message.splitlines()[0])
        months = {self._month_at(datetime.fromisoformat(start).timestamp() * 10**9) for start in starts}
        if export.month not in months and (renamed := self._declare_new(export, flags, is_other_month=True)):
            return renamed
        left_count = int(re.search(r"left: (\d+)", message)[1])
        is_plausible = self._is_plausible(export, left_count, months)
        if offer := re.search(r"(--retry-refused )?--rest (\S+) pays", message):
            if is_plausible and flags.rest != offer[2]:
                return replace(flags, rest=offer[2], is_retry=flags.is_retry or bool(offer[1]))
        elif is_plausible and "nothing is left to pay" in message:
            for debt in export.debts_with(NEVER_SENT, REFUSED, UNSURE):
                debt.belief = PAID
            return Ending.CONTENT
        if left_count >= len(export.debts_with(NEVER_SENT, REFUSED)):
            return Ending.NO_ANSWER_FITS
        return self._declare_new(export, flags, is_other_month=False) or Ending.NO_ANSWER_FITS

    def _is_plausible(self, export, left_count, months):
        """Return whether she believes that so many lines are unpaid, after a comparison with files of `months`."""
        if self._is_trusting and export.month in months:
            return True
        if self._way is Way.IDS and left_count > 0:
            return True
        least = len(export.debts_with(NEVER_SENT, REFUSED))
        most = least + len(export.debts_with(UNSURE))
        return least <= left_count <= most if months == {export.month} else left_count == most

    def _declare_new(self, export, flags, *, is_other_month):
        """Return flags with a --run that declares the lines to be new, or None if she cannot say that."""
        is_all_unpaid = not export.debts_with(UNSURE, PAID)
        may_name_month = is_all_unpaid or export.month in self._named_months or self._way is Way.IDS
        if is_other_month and not flags.run and may_name_month:
            self._named_months.add(export.month)
            return replace(flags, run=period(export.month), rest="")
        has_invented_name = len(flags.run) > len(period(0))
        if self._way is Way.UNNAMED and is_all_unpaid and not has_invented_name:
            self._names_invented += 1
            return replace(flags, run=f"{period(export.month)}-{self._names_invented}", rest="")
        return None

    def _read_summary(self, export, flags, finished):
        summary = finished.summary
        if summary.ending == "done_before" or summary.is_repeat:
            is_other_month = self._month_at(summary.begun_at) != export.month
            knows_of_more = len(export.debts_with(NEVER_SENT, REFUSED)) > len(finished.rejected)
            if is_other_month or (knows_of_more and not self._is_trusting):
                self.question_count += 1
                return self._declare_new(export, flags, is_other_month=is_other_month) or Ending.NO_ANSWER_FITS
        refused = _note_results(export, finished.rejected)
        export.was_run = True
        fixed = [debt for debt, was_sent in refused.items() if was_sent and debt.belief is REFUSED and not debt.trouble]
        if not (fixed and self._firm.has_funds) or flags.is_retry:
            return Ending.CONTENT
        is_retry_safe = self._way in (Way.IDS, Way.KEY) or all(debt.belief is REFUSED for debt in refused)
        return replace(flags, is_retry=True) if is_retry_safe else Ending.NO_ANSWER_FITS

    async def _work_around(self, export, message, kill, detours):
        """Do what the message advises: restore altered or missing lines, or move the unpaid ones to a new file."""
        month = export.month
        debts = self._firm.debts_of(month) if "paid and gone" in message else export.debts
        exported = dict(zip(export.debts, export.rows, strict=True))
        restored = [_row_as_paid(debt) or exported.get(debt, debt.row) for debt in debts]
        if detours < 2 and "Restore those" in message and Counter(restored) != Counter(export.rows):
            await self._see_through(self._export(month, export.name, debts, restored), kill, detours=detours + 1)
            return
        open_beliefs = (NEVER_SENT, REFUSED, UNSURE) if self._way is Way.IDS else (NEVER_SENT, REFUSED)
        unpaid = export.debts_with(*open_beliefs)
        would_differ = len(unpaid) < len(export.debts) or export.name == self._usual_name(month)
        if detours < 3 and unpaid and would_differ and self._way is not Way.ONE_FILE:
            await self._see_through(self._export(month, self._new_name(month), unpaid), kill, detours=3)


def _is_still_owed(debt):
    if debt.belief is UNSURE:
        return debt.paid_cents is None
    return debt.belief is not PAID


def _remembered(before, now):
    """Return the options that she notes for an export. An option that she has dropped stays in her notes."""
    return replace(now, run=now.run or before.run, rest=now.rest or before.rest)


def _row_as_paid(debt):
    return None if debt.paid_cents is None else Row(debt.account, debt.paid_cents, debt.reference)


def _note_results(export, rejected):
    """Update her beliefs. Return the debts that the ledger has refused, each with whether it had been sent before."""
    refused = {}
    for line, (debt, row) in enumerate(zip(export.debts, export.rows, strict=True), 2):
        result = rejected.get(line)
        if result in (None, "id_paid_before") or result.startswith("exists_with"):
            debt.belief = PAID
            continue
        if row.cents is None:
            continue
        if result != "replaced":
            refused[debt] = debt.belief is not NEVER_SENT
        may_be_paid_elsewhere = debt.belief is UNSURE and export.was_run and debt.export.rows != export.rows
        if debt.belief is not PAID and not may_be_paid_elsewhere:
            debt.belief = REFUSED
            debt.export = export
    return refused


def _described(result):
    if result is None:
        return "killed"
    if not isinstance(result, Finished):
        return result.splitlines()[0]
    summary = result.summary
    return f"{summary.ending}: {summary.created} paid, {summary.exists} paid before, rejected {result.rejected}"
