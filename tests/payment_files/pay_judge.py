"""The judge of `raftpay pay`: a payer who follows what it prints to the letter, and a count of what the payees have.

A story is drawn from a seed. There is one file, with ids or a key, which lives for some months: it grows, is sorted,
saved in another dialect or as a workbook, renamed, corrected.
The ledger refuses payments for reasons that go away. Requests and answers are lost, or
arrive when everybody has gone; commands are interrupted, two run at once, and the payer forgets the flags
that he gave. He knows one thing that no program can: which payments he means.

After each command no payee may have more than is meant for him; when the payer believes that all is paid, each has it.
All run on threads of one process, so a seed draws the same story, but not always the same moments.
"""

import argparse
import contextlib
import io
import itertools
import os
import random
import re
import shlex
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from raftpay.errors import RaftpayError
from raftpay.model import Account, AccountFlag, Command, CreateAccounts, CreateTransfers, Request, Transfer
from raftpay.payment_files import PayOptions, pay_file
from raftpay_cli.root import run
from tests.payment_files.dialects import joined, workbook
from tests.payment_files.scripted_node import Fate, ScriptedNode

PAYEES = ("ann", "bob", "cho", "dia", "eve")
# Opened, and funded, only when a refusal tells so.
LATE_PAYEE, POOR_PAYER = "late", "poor"
COMMANDS_MAX = 40
MONTH_NS = 30 * 24 * 3600 * 10**9
HEADER = ["debit_account", "credit_account", "amount", "currency", "reference"]


class Injustice(AssertionError):
    """A payee has not what is meant for him, or the payer is led in circles."""


@dataclass(slots=True, eq=False)
class Line:
    """A payment that is meant. forms: its reference, as typed and as altered since; the last is in the file."""

    payer: str
    payee: str
    cents: int
    forms: list[str]
    id: str = ""
    is_malformed: bool = False

    def cells(self) -> list[str]:
        amount = f"{self.cents // 100}.{self.cents % 100:02d}" + (" or so" if self.is_malformed else "")
        return [self.payer, self.payee, amount, "EUR", self.forms[-1]]


@dataclass(slots=True)
class Told:
    """What a command said. text: all of it, on one line."""

    code: int
    text: str

    def says(self, part: str) -> bool:
        return part in self.text


@dataclass(slots=True)
class Story:
    """One payer, his file, and the ledger. told: what happened, for whoever has to understand a failure."""

    seed: int
    folder: Path
    node: ScriptedNode
    dice: random.Random = field(init=False)
    file: list[Line] = field(default_factory=list)
    # By payee: cents that were ever meant for him.
    meant: Counter[str] = field(default_factory=Counter)
    month: int = 0
    has_ids: bool = False
    # The last line of the file.
    remark: str = ""
    path: Path = field(init=False)
    # As typed, with their values.
    flags: dict[str, str] = field(default_factory=dict)
    ids: Iterator[int] = field(default_factory=itertools.count)
    told: list[str] = field(default_factory=list)
    # Requests of this command that may still go wrong.
    mishaps: int = 0
    # After many commands nothing goes wrong any more: then he has to come to an end.
    is_calm: bool = False

    def __post_init__(self) -> None:
        self.dice = random.Random(self.seed)
        self.path = self.folder / "salaries.csv"
        self.has_ids = self.dice.random() < 0.4

    # --- the ledger and its mishaps

    def open_books(self) -> None:
        limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        names = [Account(name, "EUR") for name in ("firm", *PAYEES)]
        self.apply(CreateAccounts([*names, Account(POOR_PAYER, "EUR", flags=limit)]))
        self.node.are_notes_scripted = True
        self.node.script = self.fate

    def apply(self, request: Request) -> None:
        self.node.ledger.apply(Command(self.node.ledger.time + 1, [request]))

    def fate(self, _number: int) -> Fate:
        """On the node's thread: what befalls a request. Few mishaps a command, so that it gets somewhere."""
        if self.dice.random() < 0.02:
            self.node.deliver()
        if self.mishaps == 0 or self.dice.random() < 0.85:
            return Fate.ANSWER
        self.mishaps -= 1
        chance = self.dice.random()
        if chance < 0.2:
            os.kill(os.getpid(), signal.SIGINT)
            os.kill(os.getpid(), signal.SIGINT)
            # He has gone, and his request has not.
            return self.dice.choice([Fate.LATE, Fate.LATE, Fate.DROP_AFTER])
        return self.dice.choice([Fate.DROP_BEFORE, Fate.DROP_AFTER, Fate.LATE, Fate.LATE, Fate.UNKNOWN, Fate.ANSWER])

    # --- the file

    def add(self, count: int) -> None:
        for _ in range(count):
            payer = POOR_PAYER if self.dice.random() < 0.15 else "firm"
            payee = LATE_PAYEE if self.dice.random() < 0.1 else self.dice.choice(PAYEES)
            reference = self.dice.choice(["salary", "salary", "000123", "bonus ", "invioce 7"])
            line = Line(payer, payee, self.dice.choice([100000, 100000, 250]), [reference])
            line.is_malformed = self.dice.random() < 0.05
            self.mean(line)
            self.file.insert(self.dice.randint(0, len(self.file)), line)

    def mean(self, line: Line) -> None:
        """From now on this line is a payment to make."""
        self.meant[line.payee] += line.cents
        line.id = f"id{next(self.ids)}" if self.has_ids or not line.id else line.id

    def write(self) -> None:
        """Save the file, as this editor or that would."""
        rows = [["id" if self.has_ids else "Nr", *HEADER], *([line.id, *line.cells()] for line in self.file)]
        chance = self.dice.random()
        rows = [["Salaries"], []][: self.dice.choice([0, 0, 0, 2])] + rows + [[self.remark]] * bool(self.remark)
        if chance < 0.03:
            self.path.write_bytes(workbook(rows))
        elif chance < 0.3:
            rows = [[cell.replace(".", ",") for cell in row] for row in rows]
            self.path.write_bytes(joined(self.dice, rows, ";", "\r\n").encode("utf-8-sig"))
        else:
            self.path.write_bytes(joined(self.dice, rows, ",", "\n").encode())

    def meddle(self) -> None:
        """What happens to files between two commands."""
        chance = self.dice.random()
        if chance < 0.1:
            self.dice.shuffle(self.file)
        elif chance < 0.4:
            line = self.dice.choice(self.file)
            line.forms.append({"000123": "123", "bonus ": "bonus", "invioce 7": "invoice 7"}.get(line.forms[-1], "pay"))
        elif chance < 0.6:
            self.add(self.dice.randint(1, 2))
        elif chance < 0.7:
            self.path = self.path.rename(self.folder / f"salaries ({len(self.told)}).csv")
        else:
            return
        self.write()

    # --- the payer

    def command(self) -> Told:
        self.mishaps = 0 if self.is_calm else self.dice.choice([0, 0, 1, 2, 4])
        words = ["--address", self.node.address, "--deadline", "0.3", "pay", str(self.path), *self.typed()]
        words += ["--patience", "0.4", "--batch", str(self.dice.choice([1, 3, 1000]))]
        is_alone = self.is_calm or self.dice.random() < 0.9
        twin = None if is_alone else threading.Thread(target=self.run_twin, args=[self.copy()], daemon=True)
        if twin:
            twin.start()
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            signal.signal(signal.SIGINT, signal.default_int_handler)
            try:
                code = run(words)
            except KeyboardInterrupt:
                code = 130
            finally:
                # The twin's requests may still send one.
                signal.signal(signal.SIGINT, signal.SIG_IGN)
        if twin:
            twin.join()
        told = Told(code, " ".join(output.getvalue().split()))
        self.tell(f"{shlex.join(['pay', self.path.name, *self.typed()])} -> {code} {told.text[:1500]}")
        return told

    def typed(self) -> list[str]:
        return [word for flag in self.flags.items() for word in flag if word]

    def copy(self) -> Path:
        """The file as a colleague has it, who may have opened and saved it."""
        path = self.folder / "colleague" / self.path.name
        path.parent.mkdir(exist_ok=True)
        data = self.path.read_bytes()
        path.write_bytes(data.replace(b"000123", b"123") if self.dice.random() < 0.5 else data)
        return path

    def run_twin(self, path: Path) -> None:
        """The same payments, made by the colleague at the same time."""
        options = PayOptions(
            path,
            [self.node.address],
            batch=2,
            deadline_s=0.3,
            patience_s=0.4,
            run=self.flags.get("--run", ""),
            is_retry="--retry-refused" in self.flags,
        )
        with contextlib.suppress(RaftpayError):
            pay_file(options)

    def follow(self, told: Told) -> bool:
        """Do what the command says. Returns whether it says that all is paid."""
        if told.code == 2:
            self.decide(told)
        elif told.code == 1 and re.search("account_not_found|exceeds_credits|id_already_failed", told.text):
            self.fix_file()
            self.flags["--retry-refused"] = ""
        elif told.code == 1 and re.search("amount_invalid|line_malformed", told.text):
            self.correct()
            self.flags.pop("--skip-malformed", None)
        elif told.code in (0, 1, 6):
            # The only other rejections are of lines that were paid with another reference, or from another file.
            return True
        elif told.code not in (4, 5, 130):
            raise Injustice(f"exit code {told.code}")
        elif self.dice.random() < 0.3:
            self.flags.clear()
        return False

    def correct(self) -> None:
        for line in self.file:
            line.is_malformed = False
        self.write()

    def decide(self, told: Told) -> None:
        name = f"month-{self.month}"
        if told.says("it may be a total"):
            self.flags["--is-payment"] = re.search(r"--is-payment ([0-9,]*[0-9])", told.text)[1]
        elif told.says("Leave out the option"):
            del self.flags["--is-payment"]
        elif told.says("--again is refused"):
            # Last month's lines were paid with other references, so that file is never finished.
            self.remark = f"# month {self.month}"
            self.write()
        elif told.says("malformed line"):
            if self.dice.random() < 0.5:
                self.correct()
            else:
                self.flags["--skip-malformed"] = ""
        elif told.says("begin a run") and told.says(f"--run {name}, begun"):
            self.flags = {"--run": name}
        elif told.says("begin a run") or self.flags.get("--run") != name:
            self.flags = {"--run": name, "--new": "", "--key": "Nr"}
        elif told.says("leave out --new"):
            del self.flags["--new"]
        elif told.says("add --again"):
            self.flags["--again"] = ""
        elif told.says("Give the whole list"):
            self.correct()
        else:
            raise Injustice(f"what now? {told.text}")

    def fix_file(self) -> None:
        """Take away the reasons for which the ledger refuses."""
        self.apply(CreateAccounts([Account(LATE_PAYEE, "EUR")]))
        self.apply(CreateTransfers([Transfer(f"fund {next(self.ids)}".replace(" ", "-"), "firm", POOR_PAYER, 10**7)]))

    # --- the judgement

    def check(self, *, is_all: bool = False) -> None:
        names = [*PAYEES, LATE_PAYEE]
        found = dict(zip(names, self.node.ledger.lookup_accounts(names), strict=True))
        has = {name: account.credits_posted if account else 0 for name, account in found.items()}
        wrong = [name for name in names if has[name] > self.meant[name] or (is_all and has[name] < self.meant[name])]
        if wrong:
            shown = ", ".join(f"{name} has {has[name]} of {self.meant[name]}" for name in wrong)
            raise Injustice(f"{shown} cents{', and the payer is told that all is paid' if is_all else ''}")

    def begin_month(self) -> None:
        self.month += 1
        # The same salaries again, all of them new payments.
        if self.file and self.dice.random() < 0.3:
            self.file.remove(self.dice.choice(self.file))
        for line in self.file:
            self.mean(line)
        if not self.file or self.dice.random() < 0.5:
            self.add(self.dice.randint(1, 6))
        self.flags.clear()
        self.node.ahead_ns = self.month * MONTH_NS
        self.tell(f"month {self.month}")
        self.write()

    def live(self) -> None:
        self.open_books()
        for _ in range(self.dice.randint(1, 3)):
            self.begin_month()
            for number in itertools.count():
                self.is_calm = number >= COMMANDS_MAX // 2
                is_paid = self.follow(self.command())
                self.check()
                if is_paid:
                    break
                if number > COMMANDS_MAX:
                    raise Injustice(f"{number} commands, and no end")
                if not self.is_calm and self.dice.random() < 0.5:
                    self.meddle()
            self.node.deliver()
            self.check(is_all=True)

    def tell(self, text: str) -> None:
        self.told.append(text)


def judge(seed: int, kind: type[Story] = Story) -> Story:
    """Play the story of a seed to its end. Raises Injustice with all that was said."""
    # Only a command of the payer hears Ctrl-C; a twin that starts before it may send one.
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with tempfile.TemporaryDirectory() as folder, ScriptedNode() as node:
            story = kind(seed, Path(folder), node)
            try:
                story.live()
            except Injustice as error:
                raise Injustice("\n".join([f"seed {seed}: {error}", *story.told])) from None
            except Exception as error:
                error.add_note("\n".join([f"seed {seed}", *story.told]))
                raise
            node.wait(lambda: node.connections == 0, "all have hung up")
            return story
    finally:
        signal.signal(signal.SIGINT, before)


def main(kind: type[Story] = Story) -> None:
    parser = argparse.ArgumentParser(description="Fresh stories for the judge of `raftpay pay`.")
    parser.add_argument("--for", dest="seconds", type=float, default=60.0)
    parser.add_argument("--count", type=int, help="play this many, however long that takes")
    parser.add_argument("--seed", type=int, help="play this one only, and tell it")
    given = parser.parse_args()
    if given.seed is not None:
        sys.stdout.write("\n".join([*judge(given.seed, kind).told, ""]))
        return
    seed, ends_at = int(time.time() * 1000), time.monotonic() + given.seconds
    for number in itertools.count():
        if number == given.count if given.count else time.monotonic() > ends_at:
            sys.stdout.write(f"{number} stories, all just\n")
            return
        judge(seed + number, kind)


if __name__ == "__main__":
    main()
