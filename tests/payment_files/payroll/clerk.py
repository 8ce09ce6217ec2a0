"""A payroll clerk, who exports files and pays them. She reads only the messages, the summary and the report of `pay`.

She remembers what `pay` has told her of each line, and under which run she sent it. She names each run after its
month, but may misspell that or take last month's name. She gives --new if she believes that the month has not begun.
"""

import asyncio
import random
import re
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count

from raftpay.model.file_records import next_id
from raftpay.payment_files import Layout
from raftpay.payment_files.ids import KeyedIds
from tests.payment_files.payroll.bank import MINUTE_NS, Process, run_pay
from tests.payment_files.payroll.firm import Belief, period

HEADER = "Personalnummer,debit_account,credit_account,amount,currency,reference"
UNPAID = (Belief.NEW, Belief.REFUSED, Belief.UNSURE)
_COMMANDS_MAX = 12
# She moves lines to another file, and those lines to yet another, at most this often.
_DEPTH_MAX = 3


class Way(Enum):
    """What identifies her payments. The value is the key."""

    IDS = ""
    EMPLOYEE = "Personalnummer"
    PAYEE = "credit_account"
    # Each export numbers its rows from 1, and is of the whole month.
    ROW_NUMBER = "Lfd. Nr."


class Export(Enum):
    # She runs one of the month's files again.
    AGAIN = auto()
    WHOLE = auto()
    UNPAID_LINES = auto()
    IN_HALVES = auto()
    LAST_TWO_MERGED = auto()
    TWO_AT_ONCE = auto()


class Slip(Enum):
    MISSPELT_NAME = auto()
    LAST_MONTHS_NAME = auto()


@dataclass(eq=False)
class Sheet:
    """A file as it was exported."""

    month: int
    name: str
    payer: str
    debts: list
    rows: list
    # The options with which she runs it, if it is not for the month's own run.
    options: dict = field(default_factory=dict)
    depth: int = 0
    remark: str = ""

    def __post_init__(self):
        self.numbers = list(range(1, len(self.rows) + 1))

    def sendable(self, *beliefs):
        return [debt for debt, row in zip(self.debts, self.rows, strict=True) if debt.belief in beliefs and row.cents]


class Clerk:
    def __init__(self, firm, way, folder):
        self.log = []
        self.refusal_count = 0
        self._firm = firm
        self._way = way
        self._folder = folder
        self._sheets = []
        self._slip = None
        self._unused_numbers = count(1000)
        # The last file in which each debt was sent without being paid.
        self._last_sheet = {}

    def slip(self, kind):
        self._slip = kind

    async def pay(self, back, export, is_renamed, order, kill):
        """Export a month's debts and pay them. `order` seeds the sorting of the lines, and is 0 for none."""
        month = self._firm.month_before(back)
        debts = self._firm.debts_of(month)
        sheets = [sheet for sheet in self._sheets if sheet.month == month]
        if self._way is Way.ROW_NUMBER and export is not Export.AGAIN:
            export = Export.WHOLE
        if export is Export.AGAIN and sheets:
            await self._deal(sheets[order % len(sheets)], kill)
            return
        if all(debt.belief is Belief.PAID and debt.paid_as == debt.row for debt in debts):
            return
        if export is Export.UNPAID_LINES:
            debts = [debt for debt in debts if debt.belief in UNPAID and not debt.paid_as]
        elif export is Export.LAST_TWO_MERGED and len(sheets) > 1:
            debts = list(dict.fromkeys(sheets[-2].debts + sheets[-1].debts))
        if order:
            debts = random.Random(order).sample(debts, len(debts))
        if export is Export.IN_HALVES:
            await self._deal(self._export(month, debts[: len(debts) // 2], is_renamed=is_renamed), kill)
            await self._deal(self._export(month, debts[len(debts) // 2 :]))
        elif export is Export.TWO_AT_ONCE:
            pair = self._export(month, debts, is_renamed=is_renamed), self._export(month, debts[:: -1 if order else 1])
            await self._pay_at_once(pair, random.Random(order))
        elif debts:
            await self._deal(self._export(month, debts, is_renamed=is_renamed), kill)

    async def close(self):
        """At last she has every cause fixed, reruns the files that have open lines, and exports what is still open."""
        self._firm.fix()
        for month in range(self._firm.month + 1):
            debts = self._firm.debts_of(month)
            rerun = set()
            for debt in debts:
                sheet = self._last_sheet.get(debt)
                if debt.belief in UNPAID and sheet and debt.row in sheet.rows and sheet not in rerun:
                    rerun.add(sheet)
                    await self._deal(sheet)
            if any(debt.belief in UNPAID for debt in debts):
                await self._deal(self._export(month, debts, is_renamed=False))

    def _export(self, month, debts, *, is_renamed=True):
        stem = f"wages-{period(month)}" if self._firm.habits.has_dated_file_names else "wages"
        name = f"{stem} ({len(self._sheets)}).csv" if is_renamed else f"{stem}.csv"
        payer = "firm2" if month in self._firm.months_of_other_payer else "firm"
        self._sheets.append(Sheet(month, name, payer, debts, [debt.row for debt in debts]))
        return self._sheets[-1]

    def _text(self, sheet):
        lines = [f"id,{HEADER}" if self._way is Way.IDS else HEADER]
        for debt, (account, cents, reference) in zip(sheet.debts, sheet.rows, strict=True):
            number = debt.employee + 1000
            amount = f"{cents / 100:.2f}" if cents else "open"
            line = f"{number}{debt.mark},{sheet.payer},{account},{amount},EUR,{reference}"
            lines.append(f"{period(debt.month)}-{number}-{debt.slot},{line}" if self._way is Way.IDS else line)
        if self._way is Way.ROW_NUMBER:
            numbers = (self._way.value, *sheet.numbers)
            lines = [f"{number},{line.partition(',')[2]}" for number, line in zip(numbers, lines, strict=True)]
        return "\n".join(lines) + "\n" + sheet.remark

    def _first_options(self, sheet):
        if sheet.options or self._way is Way.IDS:
            return sheet.options
        month = sheet.month
        is_first = all(debt.belief is Belief.NEW for debt in self._firm.debts_of(month))
        slip, self._slip = self._slip, None
        name = period(month)
        if slip is Slip.MISSPELT_NAME and not is_first:
            name = name.replace("-0", "-")
        elif slip is Slip.LAST_MONTHS_NAME and is_first and month:
            name = period(month - 1)
        return {"run": name, "is_new": is_first}

    async def _command(self, sheet, options, kill=None, pace=None):
        """Run `pay` once. She gives the key only together with --new."""
        bank = self._firm.bank
        bank.now_ns += 5 * MINUTE_NS
        path = self._folder / sheet.name
        path.write_text(self._text(sheet))

        def record(transfer):
            number = _number_of(transfer, sheet, options["run"]) if self._way is Way.ROW_NUMBER else 0
            self._firm.record_payment(transfer, sheet.debts, number)

        process = Process(bank, record, kill, pace)
        layout = Layout(key=self._way.value) if options.get("is_new") else Layout()
        result = await run_pay(process, path, batch=len(sheet.rows) // 3 + 1, layout=layout, **options)
        said = result if result is None or isinstance(result, str) else (result.summary.created, result.rejected)
        self.log.append(f"pay {sheet.name} {options}\n{path.read_text()}-> {said or 'killed'}\n")
        return result

    async def _pay_at_once(self, pair, pace):
        options = [self._first_options(sheet) | {"skips_malformed": True} for sheet in pair]
        results = await asyncio.gather(*map(self._command, pair, options, [None, None], [pace, pace], strict=True))
        outcomes = list(zip(pair, options, results, strict=True))
        finished = [outcome for outcome in outcomes if not isinstance(outcome[2], str)]
        for sheet, given, result in sorted(finished, key=lambda outcome: not outcome[2].summary.created):
            await self._deal(sheet, first=(given, result))
        for sheet, _, result in outcomes:
            if isinstance(result, str):
                await self._deal(sheet)

    async def _deal(self, sheet, kill=None, first=None):
        """Run the file, and do what `pay` says, until she is content. `first` has a command that has run already."""
        options, result = first or (self._first_options(sheet), None)
        for attempt in range(_COMMANDS_MAX):
            if attempt or not first:
                result = await self._command(sheet, options, kill)
            if isinstance(result, str):
                changes = await self._obey(sheet, options, result, kill)
            else:
                for debt in sheet.sendable(*UNPAID):
                    if not debt.run or debt.belief is Belief.NEW:
                        debt.run = options.get("run", "")
                if result is None:
                    for debt in sheet.sendable(*UNPAID):
                        debt.belief, self._last_sheet[debt] = Belief.UNSURE, sheet
                    return
                changes = await self._study(sheet, options, result, kill)
            if changes is None:
                return
            options = options | changes

    async def _obey(self, sheet, options, said, kill):
        """Follow a refusal. Return the options to change, or None if she has done something else."""
        if "malformed line" in said:
            return {"skips_malformed": True}
        self.refusal_count += 1
        own, name = period(sheet.month), options["run"]
        is_extra = "extra" in name
        listed = re.findall(r"^  --run (\S+), begun", said, re.MULTILINE)
        if "--again is refused" in said:
            # She knows that the listed run is another month's.
            sheet.remark = f"# {own}\n"
            return {}
        if self._way is Way.ROW_NUMBER and ("renumbered" in said or "has some paid keys" in said):
            return await self._renumber(sheet, options, kill)
        if "renumbered" in said:
            return await self._pay_only_unpaid(sheet, options, [], kill)
        if "add --again" in said:
            return {"run": own, "is_new": False} if own in listed and not is_extra else {"is_again": True}
        if "begin a run" in said:
            if own in listed and not is_extra:
                return {"run": own, "is_new": False}
            if not is_extra:
                # The ledger knows no such run, so the command that should have begun it has died before that.
                for debt in self._firm.debts_of(sheet.month):
                    debt.run = debt.run if "extra" in debt.run else ""
            return {"run": name if is_extra else own, "is_new": True}
        if "leave out --new" in said:
            return {"is_new": False} if name.startswith(own) else {"run": own}
        if twins := re.search(r"lines (\d+) and (\d+) have the same key", said):
            if self._way is Way.PAYEE:
                return await self._regroup(sheet, options, kill)
            debts = (sheet.debts[int(line) - 2] for line in twins.groups())
            self._give_own_key(max(debts, key=lambda debt: (not debt.paid_as, debt.slot)))
            return {}
        paid_lines = re.search(r"has some paid keys of .*\(line ([0-9, ]+)", said)
        assert paid_lines, said
        return await self._pay_only_unpaid(sheet, options, re.findall(r"\d+", paid_lines[1]), kill)

    async def _pay_only_unpaid(self, sheet, options, paid_lines, kill):
        """She reads the statements of the lines that are called paid, or whose command has died, and drops the paid."""
        called_paid = [sheet.debts[int(line) - 2] for line in paid_lines]
        for debt in (*sheet.sendable(Belief.UNSURE), *called_paid):
            if debt.paid_as:
                debt.belief = Belief.PAID
        further = [debt for debt in sheet.sendable(*UNPAID) if debt in called_paid]
        await self._pay_further(sheet, further, options["run"])
        unpaid = [debt for debt in sheet.sendable(*UNPAID) if self._way is Way.EMPLOYEE or debt not in further]
        await self._pay_apart(sheet, unpaid, options | {"is_new": False}, kill)

    async def _renumber(self, sheet, options, kill):
        """She exports the month again. A paid line gets its old number and account, and any other an unused number."""
        if sheet.depth < _DEPTH_MAX:
            whole = self._export(sheet.month, self._firm.debts_of(sheet.month))
            whole.options, whole.depth = options | {"is_new": False}, sheet.depth + 1
            whole.numbers = [debt.paid_number or next(self._unused_numbers) for debt in whole.debts]
            whole.rows = [debt.row._replace(account=(debt.paid_as or debt.row).account) for debt in whole.debts]
            await self._deal(whole, kill)

    @staticmethod
    def _give_own_key(debt):
        debt.mark = f"/{debt.slot}"

    async def _pay_further(self, sheet, debts, name):
        """Give a key or a run of their own to debts whose key another payment has used under the run `name`."""
        for debt in debts:
            if self._way is Way.EMPLOYEE:
                self._give_own_key(debt)
            else:
                debt.run = "" if debt.run == name else debt.run
                await self._pay_apart(sheet, [debt], {"run": debt.run or _extra_run(debt)}, None)

    async def _pay_apart(self, sheet, debts, options, kill):
        if debts and sheet.depth < _DEPTH_MAX:
            part = self._export(sheet.month, debts)
            part.options, part.depth = options, sheet.depth + 1
            await self._deal(part, kill)

    async def _regroup(self, sheet, options, kill):
        """She moves further payments to runs of their own, and a line that she has sent before stays in its run."""
        name = options["run"]
        taken = {debt.employee for debt in self._firm.debts_of(sheet.month) if debt.run == name}
        debts_by_run = {}
        for debt in sorted(sheet.sendable(*UNPAID), key=lambda debt: debt.slot):
            run = debt.run or (_extra_run(debt) if debt.employee in taken else name)
            taken.add(debt.employee)
            debts_by_run.setdefault(run, []).append(debt)
        for run, debts in debts_by_run.items():
            await self._pay_apart(sheet, debts, options if run == name else {"run": run}, kill)

    async def _study(self, sheet, options, result, kill):
        """Read a summary and its report. Return the options to change, or None if she is content."""
        own = period(sheet.month)
        name = options.get("run", own)
        is_unusual = result.summary.ending == "done_before" or "exists_with" in str(result.rejected)
        if is_unusual and not name.startswith(own):
            for debt in sheet.sendable(Belief.NEW):
                debt.run = ""
            return {"run": own, "is_new": True}
        further, refused = [], {}
        for line, (debt, row) in enumerate(zip(sheet.debts, sheet.rows, strict=True), 2):
            why = result.rejected.get(line, "")
            if why.startswith("exists_with") and not debt.paid_as and self._way is not Way.IDS:
                # She looks the key up, and finds that her line is another payment.
                further.append(debt)
            elif why in ("", "id_paid_before") or why.startswith("exists_with"):
                debt.belief = Belief.PAID
            elif row.cents:
                refused[debt] = debt.belief
                if debt.belief is not Belief.PAID:
                    debt.belief, self._last_sheet[debt] = Belief.REFUSED, sheet
        if further and self._way is Way.ROW_NUMBER:
            return await self._renumber(sheet, options, kill)
        await self._pay_further(sheet, further, name)
        if further and self._way is Way.EMPLOYEE:
            return {}
        has_funds = self._firm.has_funds or sheet.payer != "firm"
        is_fixed = any(
            before in (Belief.REFUSED, Belief.UNSURE) and not debt.trouble for debt, before in refused.items()
        )
        # A new line may have got the number of one that was refused.
        is_fixed |= self._way is Way.ROW_NUMBER and "id_already_failed" in result.rejected.values()
        if options.get("is_retry") or not (has_funds and is_fixed):
            return None
        if self._way is Way.ROW_NUMBER or all(debt.run == options.get("run", "") for debt in refused):
            return {"is_retry": True}
        return await self._regroup(sheet, options, kill)


def _number_of(transfer, sheet, run):
    """Return the number of the row for which a payment was made, perhaps by a retry."""
    numbers = {KeyedIds(run).id_of([str(number)]): number for number in sheet.numbers}
    while transfer.id not in numbers:
        numbers = {next_id(id_): number for id_, number in numbers.items()}
    return numbers[transfer.id]


def _extra_run(debt):
    return f"{period(debt.month)}-extra{debt.slot}"
