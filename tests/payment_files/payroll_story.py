"""A story for the judge: monthly wages, and in each month one event that has led to a wrong payment before.

The clerk follows the advice. After each command nobody has more than is meant, and at each month's end all have it.
"""

import contextlib
import re
import threading
from dataclasses import dataclass

from raftpay.errors import RaftpayError
from raftpay.ledger import CreateTransfers, Transfer
from raftpay.payment_files import PayOptions, pay_file
from tests.payment_files.pay_judge import (
    COMMANDS_MAX,
    HEADER,
    MONTH_NS,
    PAYEES,
    POOR_PAYER,
    Injustice,
    Line,
    Story,
    main,
)
from tests.payment_files.scripted_node import Fate
from tests.releases.table import Release, unpack

DAY_NS = 24 * 3600 * 10**9
EVENTS = ("two_runs_at_once", "lazy_restore", "upgrade_in_the_middle", "correction_after_a_week", "bill_paid_apart")


@dataclass(slots=True)
class PayrollStory(Story):
    def wages(self):
        """Begin a month, with a file of its own."""
        self.month += 1
        self.node.ahead_ns = self.month * MONTH_NS
        self.path = self.folder / f"wages {self.month}.csv"
        self.has_ids = False
        self.file = [Line("firm", payee, 100000, [f"Wage {self.month}"]) for payee in PAYEES]
        for line in self.file:
            self.mean(line)

    def pay(self, *, pause_days=0):
        """Follow the advice to the end. The clerk is away for `pause_days` after the first answer that is cut off."""
        self.flags.clear()
        for number in range(COMMANDS_MAX):
            self.is_calm = number > 4
            told = self.command()
            self.check()
            if told.code in (0, 6) or told.says("nothing is left to pay"):
                return
            if answer := re.search(r"(--retry-refused )?--rest (\S+) pays", told.text):
                self.flags["--rest"] = answer[2]
                self.flags |= {"--retry-refused": ""} if answer[1] else {}
            elif told.code not in (4, 5, 130):
                raise Injustice(f"what now? {told.text}")
            elif "--rest" in self.flags:
                self.node.ahead_ns += pause_days * DAY_NS
                pause_days = 0
        raise Injustice(f"{COMMANDS_MAX} commands, and no end")

    def run_twin(self, path):
        """The events bring their own second runs."""

    def two_runs_at_once(self):
        """Two jobs export the wages with fresh ids, or one of the exports loses its leading zeros."""
        has_zeros = self.dice.random() < 0.5
        self.has_ids = True
        paths = []
        for job in ("a", "b"):
            for number, line in enumerate(self.file, 100 * self.month):
                line.id = str(number).zfill(6 if job == "a" else 0) if has_zeros else f"{job}{number}"
            self.path = self.folder / job / f"wages {self.month}{job if has_zeros else ''}.csv"
            self.path.parent.mkdir(exist_ok=True)
            self.write()
            paths.append(self.path)

        def run_job(path):
            with contextlib.suppress(RaftpayError):
                pay_file(PayOptions(path, [self.node.address], batch=2))

        self.mishaps = 0
        jobs = [threading.Thread(target=run_job, args=[path]) for path in paths]
        for job in jobs:
            job.start()
        for job in jobs:
            job.join()

    def lazy_restore(self):
        self.node.lacks_history = True
        self.write()
        self.pay()
        self.node.lacks_history = False

    def upgrade_in_the_middle(self):
        """An earlier release pays a row that is doubtful today, and is then interrupted."""
        bonus = Line("firm", self.file[0].payee, 150000, ["Lump sum"])
        self.mean(bonus)
        self.file.insert(1, bonus)
        self.path.write_text("".join(",".join(row) + "\n" for row in [HEADER, *(line.cells() for line in self.file)]))
        release = Release(self.dice.choice(["d9bd1bd", "7e2534e"]))
        stop_at = len(self.node.created) + self.dice.randint(2, len(self.file) - 1)
        self.node.script = lambda _: Fate.ANSWER if len(self.node.created) < stop_at else Fate.INVALID
        command = f"--address {self.node.address} pay '{self.path.name}' --batch 1"
        unpack(release, self.folder / release.commit).run(self.folder, ["commands", [command]])
        self.node.script = self.fate
        assert len(self.node.created) == stop_at
        self.pay()

    def pay_all_but_a_malformed_line(self):
        self.dice.choice(self.file[: len(PAYEES)]).is_malformed = True
        self.write()
        self.flags = {"--skip-malformed": ""}
        self.is_calm = True
        while self.command().code != 1:
            self.check()

    def correct_a_week_later(self):
        # With the pause, this leaves a week until the next month, whose wages would otherwise be questioned.
        self.node.ahead_ns += self.dice.randint(7, 15) * DAY_NS
        self.node.lacks_history = self.dice.random() < 0.3
        self.path = self.folder / f"wages {self.month} corrected.csv"
        self.dice.shuffle(self.file)
        self.correct()

    def correction_after_a_week(self):
        self.pay_all_but_a_malformed_line()
        self.correct_a_week_later()
        self.pay(pause_days=8)
        self.node.lacks_history = False

    def bill_paid_apart(self):
        """The ledger refuses a line, a file of its own pays that line, and the corrected wages still have it."""
        bill = Line(POOR_PAYER, self.file[0].payee, 250, [f"Bill {self.month}"])
        self.mean(bill)
        self.file.append(bill)
        self.pay_all_but_a_malformed_line()
        self.apply(CreateTransfers([Transfer("funds", "firm", POOR_PAYER, 10 * bill.cents)]))
        wages, self.file = self.file, [bill]
        self.path = self.folder / "bill.csv"
        self.write()
        self.pay()
        self.file = wages
        self.correct_a_week_later()
        self.flags.clear()
        self.is_calm = True
        if self.command().says("would wait for history"):
            self.node.lacks_history = False
        self.pay(pause_days=8)
        self.node.lacks_history = False

    def live(self):
        self.open_books()
        for event in self.dice.sample(EVENTS, len(EVENTS)):
            self.tell(event)
            self.wages()
            getattr(self, event)()
            self.node.deliver()
            self.check(is_all=True)


if __name__ == "__main__":
    main(PayrollStory)
