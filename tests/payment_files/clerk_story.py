"""A story for the judge: a clerk with a week of files, who tries a few lines first, saves again, corrects a column,
merges, splits and renames, leaves files half paid, and follows the advice.

No invoice is ever paid twice. When `pay` says that a file is paid, each of its invoices is.
"""

import re
from collections import Counter
from dataclasses import dataclass, field, replace

from tests.payment_files.pay_judge import COMMANDS_MAX, LATE_PAYEE, PAYEES, POOR_PAYER, Injustice, Line, Story, main

HOUR_NS = 3600 * 10**9


@dataclass(slots=True)
class ClerkStory(Story):
    """A line's id is the clerk's own number for its invoice, and is in no file. settled: those known to be paid."""

    desk: dict = field(default_factory=dict)
    owed: Counter = field(default_factory=Counter)
    settled: dict = field(default_factory=dict)
    has_corrected: bool = False

    def invoices(self, count):
        lines = []
        for number in (next(self.ids) for _ in range(count)):
            payer = POOR_PAYER if self.dice.random() < 0.1 else "firm"
            payee = LATE_PAYEE if self.dice.random() < 0.1 else self.dice.choice(PAYEES)
            lines.append(Line(payer, payee, 1000 + number, [f"{4711 + number:06}"], str(number)))
            self.owed[payee, 1000 + number] += 1
        return lines

    def handled(self):
        """The lines of the next files."""
        dice = self.dice
        what = dice.choice(
            ["new", "try", "save", "correct", "merge", "merge", "split"] if self.desk else ["new", "try"]
        )
        self.tell(what)
        if what in ("new", "try"):
            lines = self.invoices(dice.choice([1, 4, 9, 40]))
            return [lines] if what == "new" else [lines[: dice.randint(1, 3)], lines]
        lines = dice.choice(list(self.desk.values()))
        if what == "save":
            return [[replace(line, forms=[line.forms[-1].lstrip("0")]) for line in dice.sample(lines, len(lines))]]
        if what == "correct":
            self.has_corrected = True
            return [[replace(line, forms=[f"Invoice {line.forms[-1]}"]) for line in lines]]
        if what == "split":
            cut = dice.randint(1, len(lines))
            return [part for part in (lines[:cut], lines[cut:]) if part]
        merged = {line.id: line for each in (lines, *dice.choices(list(self.desk.values()), k=2)) for line in each}
        # A small part of a file, with other references and among many new lines, cannot be told from chance.
        if self.has_corrected and 2 * len(merged.keys() & self.settled.keys()) <= len(merged) + 2:
            return []
        return [[*merged.values(), *self.invoices(dice.randint(0, 2))]]

    def save(self, lines):
        """Under a new name, or over a file that it extends."""
        cells = [line.cells() for line in lines]
        extended = [path for path, old in self.desk.items() if all(line.cells() in cells for line in old)]
        is_over = extended and not self.has_corrected and self.dice.random() < 0.4
        self.path = self.dice.choice(extended) if is_over else self.folder / f"file {len(self.told)}.csv"
        self.file = self.desk[self.path] = lines
        self.tell(f"{self.path.name}: {[line.id for line in lines]}")
        self.write()

    def pay(self, *, may_leave):
        self.flags.clear()
        for number in range(COMMANDS_MAX):
            self.is_calm = not may_leave or number > 4
            told = self.command()
            if told.code in (0, 6) or told.says("nothing is left to pay"):
                self.settled |= {line.id: line for line in self.file}
                return self.check()
            self.check()
            if may_leave and told.code != 2 and self.dice.random() < 0.5:
                return None
            self.follow(told)
        raise Injustice(f"{COMMANDS_MAX} commands, and no end")

    def follow(self, told):
        if told.code == 1:
            self.fix_file()
            self.flags["--retry-refused"] = ""
        elif answer := re.search(r"--rest (\S+) pays", told.text):
            self.flags["--rest"] = answer[1]
        elif told.says("Restore those as they were paid"):
            self.put_back(told)
        elif told.code not in (4, 5, 130):
            raise Injustice(f"what now? {told.text}")

    def put_back(self, told):
        paid = dict(re.findall(r"(?:paid as|paid and gone:) \S+ to \S+ ([0-9.]+) EUR '([^']*)'", told.text))
        self.file = [replace(line, forms=[paid.get(line.cells()[2], line.forms[-1])]) for line in self.file]
        # No line of his stands for one with another amount.
        separate = [
            self.file[int(n) - 2 - self.titles] for n in re.findall(r"line (\d+), altered: [^;]* by ", told.text)
        ]
        self.file = self.desk[self.path] = [line for line in self.file if line not in separate]
        self.write()
        if separate:
            self.desk[self.folder / f"separate {len(self.told)}.csv"] = separate

    def check(self, *, is_all=False):
        made = self.node.ledger.lookup_transfers(self.node.created)
        paid = Counter((each.credit_account, each.amount) for each in made)
        due = self.owed if is_all else Counter((line.payee, line.cents) for line in self.settled.values())
        if paid - self.owed or due - paid:
            raise Injustice(f"paid twice: {list(paid - self.owed)}; called paid, but left out: {list(due - paid)}")

    def live(self):
        self.has_ids = False
        self.open_books()
        for _ in range(self.dice.randint(3, 6)):
            self.node.ahead_ns += self.dice.choice([0, 1, 18]) * HOUR_NS
            for lines in self.handled():
                self.save(lines)
                self.pay(may_leave=True)
        # At the end of the week he goes through all his files.
        done = set()
        while left := [path for path in self.desk if path not in done]:
            self.path = self.dice.choice(left)
            self.file = self.desk[self.path]
            self.write()
            self.pay(may_leave=False)
            done.add(self.path)
        self.node.deliver()
        self.check(is_all=True)


if __name__ == "__main__":
    main(ClerkStory)
