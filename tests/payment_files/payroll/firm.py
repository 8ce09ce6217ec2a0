"""What a firm owes its staff, the mishaps that befall its payroll, and an oracle that knows nothing of files.

For each employee and reference, the oracle compares the number of payments in the ledger with the number that are owed,
and with the number that `pay` has reported as paid.
"""

import re
from collections import Counter
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from tests.payment_files.payroll.bank import AMPLE_CENTS, DAY_NS, START_NS, Bank

REWORDED = " (final)"


class Belief(Enum):
    """What the clerk believes of a debt."""

    NEW = auto()
    REFUSED = auto()
    # It was sent by a command that died.
    UNSURE = auto()
    PAID = auto()


class Trouble(Enum):
    TYPO = auto()
    UNOPENED_ACCOUNT = auto()
    BLANK_AMOUNT = auto()
    NO_FUNDS = auto()
    # The employee is owed a second, equal payment.
    TWIN = auto()


class Row(NamedTuple):
    account: str
    cents: int | None
    reference: str


@dataclass(eq=False)
class Debt:
    month: int
    employee: int
    # This numbers an employee's debts of one month, from 0 for the wage.
    slot: int
    account: str
    cents: int
    reference: str
    trouble: Trouble | None = None
    is_reworded: bool = False
    # The row as it was paid. The clerk may read it in the payee's statement.
    paid_as: Row | None = None
    # In a numbered list, the number of that row.
    paid_number: int = 0
    belief: Belief = Belief.NEW
    # The clerk's notes: the run under which she has sent it, and what she adds to the employee's number.
    run: str = ""
    mark: str = ""

    @property
    def group(self):
        return self.employee, self.reference

    @property
    def row(self):
        return Row(
            self.account + ("x" if self.trouble is Trouble.TYPO else ""),
            None if self.trouble is Trouble.BLANK_AMOUNT else self.cents,
            self.reference + (REWORDED if self.is_reworded else ""),
        )


class Habits(NamedTuple):
    staff: int
    has_dated_references: bool
    has_dated_file_names: bool
    has_raises: bool


class Verdict(NamedTuple):
    """Counts of debts. A missed one is unpaid although `pay` reported success, and a stuck one is visibly unpaid."""

    owed: int
    twice: int
    missed: int
    stuck: int


def period(month):
    return f"2027-{month + 1:02}"


class Firm:
    """The methods up to `fix` are the events of a sequence. `back` counts months back, and `which` picks a wage."""

    def __init__(self, habits):
        self.habits = habits
        self.bank = Bank()
        self.month = -1
        self.debts = []
        self.has_funds = True
        # The months whose wages come from the firm's other account.
        self.months_of_other_payer = set()
        self._accounts = [f"emp{number}" for number in range(habits.staff)]
        self.bank.open_accounts(self._accounts)
        self._opened_ns = START_NS - 30 * DAY_NS
        self._paid = Counter()
        self._excess = Counter()

    def month_before(self, back):
        return max(self.month - back, 0)

    def debts_of(self, month):
        return [debt for debt in self.debts if debt.month == month]

    def _wage(self, back, which):
        return self.debts_of(self.month_before(back))[which % self.habits.staff]

    def new_month(self, troubles):
        self.month += 1
        self._opened_ns = self.bank.now_ns = max(self.bank.now_ns, self._opened_ns + 30 * DAY_NS)
        reference = f"Wage {period(self.month)}" if self.habits.has_dated_references else "Wage"
        for number, account in enumerate(self._accounts):
            rise = 100 * self.month if self.habits.has_raises and number % 3 == 2 else 0
            self.debts.append(Debt(self.month, number, 0, account, 100_000 + 1_700 * number + rise, reference))
        for trouble, which in troubles:
            wage = self._wage(0, which)
            if trouble is Trouble.TWIN:
                self.add_debt(0, which, is_twin=True)
            elif trouble is Trouble.NO_FUNDS:
                self.has_funds = False
                self.bank.set_funds(sum(debt.cents for debt in self.debts_of(self.month)) * (which % 3) // 3)
            elif not wage.trouble:
                wage.trouble = trouble
                if trouble is Trouble.UNOPENED_ACCOUNT:
                    wage.account = self._accounts[wage.employee] = f"emp{wage.employee}-{self.month}"

    def wait(self, days):
        self.bank.now_ns += days * DAY_NS

    def change_amount(self, back, which):
        self._wage(back, which).cents += 37

    def change_account(self, back, which):
        employee = self._wage(back, which).employee
        account = self._accounts[employee] = f"{self._accounts[employee]}-new"
        self.bank.open_accounts([account])
        for debt in self.debts_of(self.month_before(back)):
            if debt.employee == employee:
                debt.account = account

    def change_payer(self, back):
        self.months_of_other_payer.add(self.month_before(back))

    def reword(self, back):
        for debt in self.debts_of(self.month_before(back)):
            debt.is_reworded = True

    def add_debt(self, back, which, is_twin):
        wage = self._wage(back, which)
        slot = sum(debt.employee == wage.employee for debt in self.debts_of(wage.month))
        cents = wage.cents if is_twin else 5_000 + len(self.debts)
        reference = wage.reference if is_twin else f"Refund {len(self.debts)}"
        self.debts.append(Debt(wage.month, wage.employee, slot, wage.account, cents, reference))

    def hire(self, back, which):
        """A new employee is owed a wage, which the payroll program lists in the middle."""
        neighbour, employee = self._wage(back, which), len(self._accounts)
        self._accounts.append(f"emp{employee}")
        self.bank.open_accounts(self._accounts)
        wage = Debt(neighbour.month, employee, 0, f"emp{employee}", neighbour.cents, neighbour.reference)
        self.debts.insert(self.debts.index(neighbour), wage)

    def fix(self):
        self.bank.open_accounts(debt.account for debt in self.debts)
        self.bank.set_funds(AMPLE_CENTS)
        self.has_funds = True
        for debt in self.debts:
            debt.trouble = None

    def record_payment(self, transfer, debts, number):
        """Count a payment that the ledger has made for a file with these debts, in the row with this number."""
        group = int(re.match(r"emp(\d+)", transfer.credit_account)[1]), transfer.reference.removesuffix(REWORDED)
        self._paid[group] += 1
        # An excess counts at once, since a later month's debt could hide it.
        excess = self._paid[group] - sum(debt.group == group for debt in self.debts)
        self._excess[group] = max(self._excess[group], excess)
        if unpaid := [debt for debt in debts if debt.group == group and not debt.paid_as]:
            debt = min(unpaid, key=lambda debt: debt.cents != transfer.amount)
            debt.paid_as = Row(transfer.credit_account, transfer.amount, transfer.reference)
            debt.paid_number = number

    def judge(self):
        owed = Counter(debt.group for debt in self.debts)
        reported = Counter(debt.group for debt in self.debts if debt.belief is Belief.PAID)
        return Verdict(
            owed=owed.total(),
            twice=self._excess.total(),
            missed=(reported - self._paid).total(),
            stuck=(owed - (reported | self._paid)).total(),
        )
