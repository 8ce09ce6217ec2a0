"""What a firm owes its staff, and the oracle that compares that with the payments.

The oracle knows nothing of files. For each employee and reference, it counts the debts and the payments.
"""

import re
from collections import Counter
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from tests.payment_files.payroll.bank import AMPLE_CENTS, DAY_NS, START_NS, Bank


class Habits(NamedTuple):
    staff_count: int
    # Whether the references and the usual file name contain the month, and whether some wages rise each month.
    has_dated_references: bool
    has_dated_names: bool
    has_raises: bool


class Trouble(Enum):
    """What can be wrong when a month begins."""

    MISTYPED_ACCOUNT = auto()
    UNOPENED_ACCOUNT = auto()
    BLANK_AMOUNT = auto()
    LACK_OF_FUNDS = auto()
    # An employee is owed two equal payments.
    TWIN = auto()


class Belief(Enum):
    """What `pay` has told the clerk of a debt."""

    NEVER_SENT = auto()
    REFUSED = auto()
    # It was in the file of a command that died.
    UNSURE = auto()
    PAID = auto()


class Row(NamedTuple):
    account: str
    # None if the amount is malformed.
    cents: int | None
    reference: str


@dataclass(eq=False)
class Debt:
    month: int
    employee: int
    # The number of debts that the employee already had in that month.
    slot: int
    account: str
    cents: int
    reference: str
    trouble: Trouble | None = None
    belief: Belief = Belief.NEVER_SENT
    # The last export in which it was sent without being paid for sure.
    export: object = None
    # The amount of its first payment, which the clerk can read in the account's statement.
    paid_cents: int | None = None
    # What the clerk has appended to the employee's number, to tell the debt from its twin.
    key_suffix: str = ""

    @property
    def purpose(self):
        return self.employee, self.reference

    @property
    def row(self):
        account = self.account + "x" if self.trouble is Trouble.MISTYPED_ACCOUNT else self.account
        cents = None if self.trouble is Trouble.BLANK_AMOUNT else self.cents
        return Row(account, cents, self.reference)


def period(month):
    return f"2027-{month + 1:02}"


class Firm:
    def __init__(self, habits):
        self.habits = habits
        self.bank = Bank()
        self.debts = []
        self.month = -1
        self.has_funds = True
        # What has happened, for whoever investigates a failure.
        self.diary = []
        self._accounts = [f"emp{employee}" for employee in range(habits.staff_count)]
        self._month_began_ns = START_NS - 30 * DAY_NS
        # By `Debt.purpose`: the payments, and the most that there ever were beyond the debts.
        self._payments = Counter()
        self._excess = Counter()
        self._changed_purposes = set()
        self.bank.open_accounts(self._accounts)

    def debts_of(self, month):
        return [debt for debt in self.debts if debt.month == month]

    def month_before(self, months_back):
        return max(self.month - months_back, 0)

    # What happens in the firm. `pick` is any number, and chooses an employee.

    def begin_month(self, troubles):
        self.month += 1
        self._month_began_ns = self.bank.now_ns = max(self.bank.now_ns, self._month_began_ns + 30 * DAY_NS)
        self.diary.append(f"{period(self.month)} begins, with {[trouble.name for trouble, _ in troubles]}")
        wages = [self._wage_of(employee) for employee in range(self.habits.staff_count)]
        self.debts += wages
        for trouble, pick in troubles:
            wage = wages[pick % len(wages)]
            if trouble is Trouble.TWIN:
                self.owe_more(0, pick, is_twin=True)
            elif trouble is Trouble.LACK_OF_FUNDS:
                self.has_funds = False
                thirds = pick % 3
                self.bank.set_funds(sum(debt.cents for debt in wages) * thirds // 3)
            elif wage.trouble is None:
                wage.trouble = trouble
                if trouble is Trouble.UNOPENED_ACCOUNT:
                    wage.account = self._accounts[wage.employee] = f"emp{wage.employee}-{self.month}"

    def _wage_of(self, employee):
        cents = 100_000 + 1_700 * employee
        if self.habits.has_raises and employee % 3 == 2:
            cents += 100 * self.month
        reference = f"Wage {period(self.month)}" if self.habits.has_dated_references else "Wage"
        return Debt(self.month, employee, 0, self._accounts[employee], cents, reference)

    def wait(self, days):
        self.bank.now_ns += days * DAY_NS

    def fix_troubles(self):
        self.diary.append("all troubles are fixed")
        self.bank.open_accounts(debt.account for debt in self.debts)
        self.bank.set_funds(AMPLE_CENTS)
        self.has_funds = True
        for debt in self.debts:
            debt.trouble = None

    def change_wage(self, months_back, pick):
        wage = self.debts_of(self.month_before(months_back))[pick % self.habits.staff_count]
        wage.cents += 37
        self._changed_purposes.add(wage.purpose)
        self.diary.append(f"the wage of emp{wage.employee} for {period(wage.month)} changes")

    def owe_more(self, months_back, pick, is_twin):
        debts = self.debts_of(self.month_before(months_back))
        wage = debts[pick % self.habits.staff_count]
        slot = sum(debt.employee == wage.employee for debt in debts)
        cents = wage.cents if is_twin else 5_000 + len(self.debts)
        reference = wage.reference if is_twin else f"Refund {len(self.debts)}"
        self.debts.append(Debt(wage.month, wage.employee, slot, wage.account, cents, reference))
        self.diary.append(f"emp{wage.employee} is also owed {cents} as {reference!r} for {period(wage.month)}")

    # The oracle.

    def record_payment(self, transfer, debts_in_file):
        employee = int(re.match(r"emp(\d+)", transfer.credit_account)[1])
        purpose = employee, transfer.reference
        self._payments[purpose] += 1
        excess = self._payments[purpose] - sum(debt.purpose == purpose for debt in self.debts)
        if excess > self._excess[purpose]:
            self._excess[purpose] = excess
            self.diary.append(f"  PAID TWICE: {transfer.reference!r} to emp{employee}")
        unpaid = [debt for debt in debts_in_file if debt.purpose == purpose and debt.paid_cents is None]
        if unpaid:
            likeliest = min(unpaid, key=lambda debt: debt.cents != transfer.amount)
            likeliest.paid_cents = transfer.amount

    @property
    def double_count(self):
        return self._excess.total()

    @property
    def has_paid_an_unchanged_debt_twice(self):
        return bool(self._excess.keys() - self._changed_purposes)

    @property
    def payment_count(self):
        return self._payments.total()

    def silently_unpaid(self):
        """Count, by purpose, the debts that the clerk believes to be paid and that are not."""
        believed = Counter(debt.purpose for debt in self.debts if debt.belief is Belief.PAID)
        return believed - self._payments

    def has_twins(self, purpose):
        """Return whether some month has two equal debts with this purpose. No file can tell those apart."""
        months = Counter(debt.month for debt in self.debts if debt.purpose == purpose)
        return max(months.values()) > 1
