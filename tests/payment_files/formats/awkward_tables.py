"""Makes small tables in which totals and payments look alike, and knows which row is which.

It shares no code with the readers. Awkward rows are far more frequent here than in real files.
"""

from dataclasses import dataclass
from enum import Enum, auto

from tests.payment_files.dialects import workbook

GIVEN = {"debit_account": "firm", "credit_account": "shop", "currency": "EUR"}
ACCOUNTS = ["ann", "bob", "cho", "dev", "eli", "fay", "suma", "total:fr", "total-hygiene"]
TEXTS = ["Tyres", "Oil", "Rent June", "Invoice 1041"]
TEXTS_LIKE_TOTALS = ["Total Hygiene", "Total Fuels Ltd", "TotalEnergies", "Rest of total", "Lump sum", "Suma Foods"]
EXACT_LABELS = ["Total", "TOTAL:", "Subtotal", "Grand total", "Summe", "合计", "Total (EUR)", "Total June 2026"]
OTHER_LABELS = ["Year total", "Total all staff", ""]
TITLES = ["Payments June 2026", "Created:"]
FOOTNOTES = ["Prepared by the office", "# end of list"]


class Kind(Enum):
    PAYMENT = auto()
    CREDIT_NOTE = auto()
    TOTAL = auto()
    WRONG_TOTAL = auto()
    TEXT = auto()


@dataclass
class Row:
    kind: Kind
    cells: dict
    cents: int | None = None


class AwkwardTable:
    def __init__(self, dice):
        self._dice = dice
        sources = {name: dice.choice(["column", "column", "set", "set", "both"]) for name in GIVEN}
        self.settings = {name: GIVEN[name] for name, source in sources.items() if source != "column"}
        self._text_columns = dice.sample(["name", "reference"], dice.randint(1, 2))
        self._columns = ["amount", *self._text_columns, *(name for name in GIVEN if sources[name] != "set")]
        if self._chance(0.4):
            self._columns.append("id")
        dice.shuffle(self._columns)
        self._amounts = dice.choice([range(500, 90000), [2550], [2500, 5000, 7500]])
        self.rows = []
        self._add_rows()

    def _chance(self, share):
        return self._dice.random() < share

    def _add_rows(self):
        if self._chance(0.2):
            self.rows.append(Row(Kind.TEXT, {self._columns[0]: self._dice.choice(TITLES)}))
        self.rows.append(Row(Kind.TEXT, {name: name for name in self._columns}))
        sections = self._dice.choice([1, 1, 2, 3])
        payments = []
        for _ in range(sections):
            section = [self._add_payment() for _ in range(self._dice.randint(1, 4))]
            payments += section
            if sections > 1:
                self._add_total(section)
        if self._chance(0.6):
            self._add_total(payments)
        if self._chance(0.2):
            self.rows.append(Row(Kind.TEXT, {self._columns[0]: self._dice.choice(FOOTNOTES)}))

    def _add_payment(self):
        cells = GIVEN | {"id": f"p{len(self.rows)}"}
        if "credit_account" not in self.settings:
            cells["credit_account"] = self._dice.choice(ACCOUNTS)
        elif "debit_account" not in self.settings:
            cells["debit_account"] = self._dice.choice(ACCOUNTS)
        for name in self._text_columns:
            cells[name] = self._dice.choice(TEXTS_LIKE_TOTALS if self._chance(0.1) else TEXTS)
        if self._chance(0.03):
            self.rows.append(Row(Kind.CREDIT_NOTE, cells, -130))
        else:
            self.rows.append(Row(Kind.PAYMENT, cells, self._dice.choice(self._amounts)))
        return self.rows[-1]

    def _add_total(self, payments):
        label = self._dice.choice(EXACT_LABELS + OTHER_LABELS)
        column = self._dice.choice([name for name in self._columns if name not in ("amount", "currency")])
        cells = {column: label, "currency": self._dice.choice(["", "EUR"])}
        cents = sum(payment.cents for payment in payments)
        # Nobody could tell a wrong total from a payment if it had a payment's accounts, or no clear label.
        if label in EXACT_LABELS and self._chance(0.1):
            self.rows.append(Row(Kind.WRONG_TOTAL, cells, cents + 1))
            return
        if label and column in self._text_columns and self._chance(0.1):
            cells |= {name: payments[-1].cells[name] for name in GIVEN}
        self.rows.append(Row(Kind.TOTAL, cells, cents))

    def lines(self, *kinds):
        """Return the amounts of the rows of these kinds, by line number."""
        return {line: row.cents for line, row in enumerate(self.rows, 1) if row.kind in kinds}

    def _grid(self, write_amount):
        for row in self.rows:
            cells = row.cells if row.cents is None else row.cells | {"amount": write_amount(row.cents / 100)}
            yield [cells.get(name, "") for name in self._columns]

    def with_decimal_points(self):
        return "".join(",".join(row) + "\n" for row in self._grid("{:.2f}".format)).encode()

    def with_decimal_commas(self):
        grid = self._grid(lambda euros: f"{euros:,.2f}".translate(str.maketrans(".,", ",.")))
        return "".join(";".join(row) + "\r\n" for row in grid).encode()

    def as_workbook(self):
        return workbook(self._grid(float))


class HonestList(AwkwardTable):
    """A list in which each row with accounts is a payment, such as club dues, orders to one shop, or rents."""

    def __init__(self, dice):
        self._dice = dice
        varying = dice.choice([["debit_account"], ["debit_account"], ["credit_account"], list(GIVEN)[:2], []])
        self._names = {name: ACCOUNTS[: dice.choice([2, 9])] for name in varying}
        self.settings = {name: GIVEN[name] for name in GIVEN if name not in varying and self._chance(0.4)}
        self.key = dice.choice(["id", "Lfd. Nr.", "Invoice"])
        self._columns = [self.key, "amount", "reference", *(name for name in GIVEN if name not in self.settings)]
        dice.shuffle(self._columns)
        self._amounts = dice.choice([range(500, 90000), [6000], range(1000, 8000, 1000)])
        self._texts = dice.choice([["Dues 2027"], TEXTS, [*TEXTS, "", ""], TEXTS * 3 + TEXTS_LIKE_TOTALS[:2]])
        self.rows = [Row(Kind.TEXT, {name: name for name in self._columns})]
        payments = [self._add_payment() for _ in range(dice.choice([2, 3, 8, 12, 30]))]
        if self._chance(0.3):
            self.rows.append(Row(Kind.TOTAL, {"reference": "Total"}, sum(row.cents for row in payments)))

    def _add_payment(self):
        number = len(self.rows)
        cells = GIVEN | {name: f"{name[0]}:{self._dice.choice(names)}" for name, names in self._names.items()}
        cells |= {"id": f"p{number}", "Lfd. Nr.": str(number), "Invoice": f"R-{700 + number}"}
        cells["reference"] = self._dice.choice(self._texts)
        self.rows.append(Row(Kind.PAYMENT, cells, self._dice.choice(self._amounts)))
        return self.rows[-1]
