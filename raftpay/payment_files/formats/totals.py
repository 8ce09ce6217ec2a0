"""Finds the rows of a table that must not be paid: its totals, notes and doubtful rows. It also checks each total.

table.py runs `RowJudge` over the whole table before anything is sent. A *note* is a remark or a repeated header. A row
that has a word for "total", or only an amount, comes with a `Look` (row_looks.py) that describes its cells. The judge
adds whether the amount is a sum of the lines above and where the row stands, and row_rule.py gives the verdict. For
example, below payments of 500 and 50:

| row | outcome |
| --- | --- |
| "Total 550", without accounts | a total, which is skipped |
| "Total 650", without accounts | a wrong total, for which the file is refused |
| "Total 550", with the accounts above | doubtful, and so reported as malformed |
| "Total Fuels 60", with the accounts above | a *lookalike*: a payment that is worded like a total |
| "Total Fuels 650", with the accounts above | a *suspect*: a lookalike that is large enough to be a wrong total |

A later total can settle an earlier row. It *proves* doubtful rows to be subtotals if it adds up only without them. It
*confirms* suspects as payments if it adds up with them. A suspect that is never confirmed becomes doubtful.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache
from typing import Final, NamedTuple

from raftpay.money import notation
from raftpay.payment_files.formats.amounts import AmountReader, TableSurvey
from raftpay.payment_files.formats.columns import ColumnMapping
from raftpay.payment_files.formats.csv_reader import TableRow, cell_at
from raftpay.payment_files.formats.row_looks import Look, Note, RowLooks
from raftpay.payment_files.formats.row_rule import (
    ADDS_UP,
    JUST_TOTAL,
    NAMELESS,
    UNSENDABLE,
    Facts,
    Label,
    Place,
    Sum,
    Verdict,
    may_prove_a_total,
    verdict_of,
)
from raftpay.payment_files.formats.running_sums import ALL_CURRENCIES, RunningSums, agrees
from raftpay.payment_files.formats.wrong_totals import WrongTotalWatch

# At most this many totals and as many notes are skipped. Any further ones are reported as malformed lines.
_SKIPPED_ROWS_MAX: Final = 10_000
_TOTALS_SHOWN_MAX: Final = 20
_NOTES_SHOWN_MAX: Final = 5
# Finds what may be a currency code, such as EUR in "TOTAL (EUR)".
_CURRENCY_CODES: Final = re.compile(r"\b[A-Z]{3}\b").findall
_currency_code: Final = lru_cache(maxsize=256)(notation.currency_code)


class TotalRow(NamedTuple):
    look: Look
    amount: Decimal
    # False if an amount above is malformed, so that nobody knows whether the total is right.
    is_checked: bool


@dataclass(slots=True)
class RowVerdicts:
    """What `RowJudge` has decided about the rows of a table that are not ordinary payments, by line number."""

    totals: dict[int, TotalRow] = field(default_factory=dict)
    notes: set[int] = field(default_factory=set)
    # For each doubtful row, the reason and how to settle it.
    doubtful: dict[int, str] = field(default_factory=dict)
    # The doubtful rows that row_rule.py takes for payments, but that may be wrong totals. Release 0.10.0 paid them, so
    # copies.py counts them as payments when it looks for a copy of this file that was paid then.
    suspects: set[int] = field(default_factory=set)
    # The payments that are worded like the payment above, such as a second invoice of "Total Fuels". Release 0.11.0
    # skipped some of them as wrong totals, and the user may have paid those in another file since. So
    # older_releases.py refuses to resume a run that skipped one.
    further_invoices: set[int] = field(default_factory=set)
    # The payments that differ from a total only in their amount or accounts. They are sent, and the user is told.
    lookalikes: list[int] = field(default_factory=list)
    # Describes the first total that is wrong, for which the file must be refused.
    wrong_total: str | None = None
    # The rows that one release may pay and another leave out, whatever their verdict is here, grouped by their facts.
    # paid_rows.py looks up whether those left out here were paid. copies.py tries them both ways to recognise a copy.
    disputed: defaultdict[Facts, list[int]] = field(default_factory=lambda: defaultdict(list))

    @property
    def skipped(self) -> set[int]:
        return self.notes.union(self.totals)

    def mark_paid(self, lines: Iterable[int]) -> None:
        """Treat these rows as payments, because they have been paid."""
        for line in lines:
            self.totals.pop(line, None)
            self.doubtful.pop(line, None)
            self.suspects.discard(line)

    def described(self) -> Iterator[str]:
        """Yield phrases that tell the user which rows are skipped."""
        if self.notes:
            more = " and more" if len(self.notes) > _NOTES_SHOWN_MAX else ""
            yield f"skipped as a note or header: line {_first_lines(self.notes)}{more}"
        if self.lookalikes:
            more = " and more" if len(self.lookalikes) > _NOTES_SHOWN_MAX else ""
            yield f"taken for a payment, although worded like a total: line {_first_lines(self.lookalikes)}{more}"
        if not self.totals:
            return
        if all(total.is_checked for total in self.totals.values()):
            yield f"the total in line {_first_lines(self.totals)} agrees"
        lines = sorted(self.totals)
        shown = [f"line {line} ({_describe_total(self.totals[line])})" for line in lines[:_TOTALS_SHOWN_MAX]]
        if rest := lines[_TOTALS_SHOWN_MAX:]:
            amount = sum(self.totals[line].amount for line in rest)
            shown.append(f"and {len(rest):,} more from line {rest[0]} to line {rest[-1]}, which add up to {amount}")
        yield f"left out as a total: {', '.join(shown)}"


def _first_lines(lines: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(lines)[:_NOTES_SHOWN_MAX]))


def _describe_total(total: TotalRow) -> str:
    label = f"{total.look.text[:40]!r} " if total.look.text else ""
    return f"{label}{total.look.amount.strip()}{'' if total.is_checked else ', not checked'}"


class RowJudge:
    """Judges the rows below a table's header, from the top. An instance serves for one call of `judge`."""

    def __init__(self, columns: ColumnMapping, survey: TableSurvey, amounts: AmountReader) -> None:
        self._columns = columns
        self._survey = survey
        self._amounts = amounts
        self._amount_at = columns.places.get(columns.amount)
        self._currency_at = columns.places.get("currency")
        self._account_at = columns.places.get("credit_account", columns.places.get("debit_account"))
        self._verdicts = RowVerdicts()
        self._sums = RunningSums()
        self._has_malformed_amount = False
        self._payment_count = 0
        # Maps the label of each lookalike to the value of `_payment_count` after the last payment with that label.
        # Labels are compared by their stem, so "Total Fuels, May" equals "Total Fuels, June".
        self._paid_labels: dict[str, int] = {}
        self._looks = RowLooks(columns)
        # The cells of the last payment, if that was an ordinary row. Its label is not among `_paid_labels`.
        self._ordinary_above: list[str] = []
        # The doubtful rows that a later total may prove to be totals.
        self._unproved: dict[int, TotalRow] = {}
        self._watch = WrongTotalWatch()
        # The suspects that no total has confirmed yet, by currency and line, each with its message for the user. They
        # count as payments in the sums, so that a grand total can confirm them.
        self._unconfirmed = defaultdict[str, dict[int, str]](dict)

    def judge(self, rows: Iterable[TableRow]) -> RowVerdicts:
        if not self._survey.has_odd_rows:
            return self._verdicts
        for row, look in self._looks.describe(rows):
            if isinstance(look, Look):
                self._judge_row(row, look)
            elif look is not None and self._is_skipped(row.line, look):
                self._verdicts.notes.add(row.line)
            else:
                self._add_payment(row.fields)
                self._ordinary_above = row.fields
        verdicts = self._verdicts
        for doubts in self._unconfirmed.values():
            verdicts.doubtful |= doubts
            verdicts.suspects.update(doubts)
        verdicts.lookalikes = [line for line in verdicts.lookalikes if line not in verdicts.suspects]
        return verdicts

    def _is_skipped(self, line: int, note: Note) -> bool:
        """Return whether a note may be skipped. A footnote may be skipped only below the last payment."""
        has_room = len(self._verdicts.notes) < _SKIPPED_ROWS_MAX
        # A MARKED note is a repeated header, or a comment that begins with #.
        return has_room and (note is Note.MARKED or line > self._survey.last_payable_line)

    def _add_payment(self, cells: list[str], *, is_suspect: bool = False) -> None:
        cell = cell_at(cells, self._amount_at)
        currency = self._currency(cells)
        amount = self._amounts.try_value(cell, currency)
        # In a file of accounts, an empty overdraft limit is valid.
        if amount is None and (cell or self._columns.amount != "overdraft_limit"):
            self._has_malformed_amount = True
        account = cell_at(cells, self._account_at)
        self._sums.add_payment(amount or Decimal(), currency, account)
        # A suspect may be a total, so the watch for wrong totals takes it for the end of a section of payments.
        if is_suspect:
            self._watch.end_section()
        else:
            self._watch.add_payment(amount or Decimal(), currency, account)
        self._payment_count += 1

    def _currency(self, cells: list[str]) -> str:
        return _currency_code(cell_at(cells, self._currency_at) or self._columns.values.get("currency", ""))

    def _judge_row(self, row: TableRow, look: Look) -> None:
        """Decide whether a row that may be a total is a payment, a total or doubtful, and record that."""
        # A row that names a currency of the payments above, as "Total EUR" does, is compared with that currency's sums.
        codes = _CURRENCY_CODES(" ".join(row.fields).upper())
        currency = next((code for code in codes if code in self._sums.paid), ALL_CURRENCIES)
        # This is a list, because an amount such as 1,234 can have two values.
        stated = self._amounts.possible_values(look.amount)
        facts = Facts(
            look.names,
            look.label,
            self._classify_sum(row, look, stated, currency),
            self._classify_place(row.line, look),
        )
        if self._has_accounts(row.fields):
            self._verdicts.disputed[facts].append(row.line)
        verdict = verdict_of(facts)
        if verdict is Verdict.PAYMENT:
            self._add_lookalike(row, look, facts, max(stated))
            return
        self._watch.end_section()
        total = TotalRow(look, stated[0], is_checked=facts.sum in ADDS_UP)
        if verdict is Verdict.TOTAL and len(self._verdicts.totals) < _SKIPPED_ROWS_MAX:
            self._verdicts.totals[row.line] = total
            if total.is_checked:
                self._prove_totals(stated, currency)
                self._confirm_payments(stated, currency)
            elif facts.sum is Sum.NONE and self._verdicts.wrong_total is None:
                self._verdicts.wrong_total = _describe_wrong_total(row.line, look, self._sums.paid[currency])
            self._sums.add_total(currency)
            return
        self._verdicts.doubtful[row.line] = _describe_doubt(look, facts)
        if may_prove_a_total(facts):
            self._unproved[row.line] = total
        # ALL_CURRENCIES is "", so a row that was compared with all currencies is counted in the currency of its own
        # cell or of --set.
        currency = currency or self._currency(row.fields)
        self._sums.add_doubtful(self._amounts.try_value(look.amount, currency) or stated[0], currency)

    def _add_lookalike(self, row: TableRow, look: Look, facts: Facts, amount: Decimal) -> None:
        """Count a row that the rule takes for a payment, and note it as a suspect if it may be a wrong total."""
        currency = self._currency(row.fields)
        if look.stem == self._looks.stem_of_ordinary_row(self._ordinary_above):
            # The payment above has the same label, so this row is a further invoice. `_classify_place` missed that,
            # because `_paid_labels` has no ordinary rows. Correcting the place before the verdict would be unsafe: the
            # rule pays some REPEATED rows even if they add up the lines above, which elsewhere makes them doubtful.
            facts = facts._replace(place=Place.REPEATED)
        if facts.place is Place.REPEATED:
            self._verdicts.further_invoices.add(row.line)
        is_suspect = self._watch.may_be_total(facts, amount, currency)
        if is_suspect:
            self._unconfirmed[currency][row.line] = _describe_doubt(look, facts)
        self._add_payment(row.fields, is_suspect=is_suspect)
        self._paid_labels[look.stem] = self._payment_count
        self._ordinary_above = []
        # Tell the user if a cell says just "Total", or if the row has a label and is payable only through --set.
        if look.label in JUST_TOTAL or (look.names in NAMELESS and look.text):
            self._verdicts.lookalikes.append(row.line)

    def _confirm_payments(self, stated: list[Decimal], currency: str) -> None:
        """Take the suspects above for payments, if this total is the sum of all lines above, including the suspects."""
        if not agrees(stated, self._sums.paid[currency], self._decimals_max()):
            return
        if currency == ALL_CURRENCIES:
            self._unconfirmed.clear()
        else:
            self._unconfirmed.pop(currency, None)

    def _has_accounts(self, cells: list[str]) -> bool:
        """Return whether the row or --set has some text for both accounts. No release has sent any other row."""
        columns = self._columns
        needed = {"debit_account", "credit_account"} - columns.values.keys()
        return all(cell_at(cells, columns.places.get(name)) for name in needed)

    def _decimals_max(self) -> int:
        """Return the most decimals of any currency so far. If none is known, assume three, as dinars have."""
        return max((self._amounts.places(currency) for currency in self._sums.paid if currency), default=3)

    def _classify_sum(self, row: TableRow, look: Look, stated: list[Decimal], currency: str) -> Sum:
        """Classify which of the lines above, if any, add up to one of the row's possible amounts, `stated`."""
        sums = self._sums
        places = self._decimals_max()
        adds_up = sums.is_total(stated, currency, places)
        if look.may_be_paid:
            # The row has all that a payment needs, but a spreadsheet may have copied the account and the currency from
            # the row above into a total. So also try the sum of all currencies, and the sum of that account. An amount
            # of 0 does not count as a sum.
            adds_up = adds_up or sums.is_total(stated, ALL_CURRENCIES, places)
            account = cell_at(row.fields, self._account_at)
            adds_up = any(stated) and (adds_up or sums.is_sum_of_account(stated, account, places))
        if adds_up:
            return Sum.ONE if agrees(stated, sums.last_amount, places) else Sum.SEVERAL
        return Sum.UNKNOWN if self._has_malformed_amount else Sum.NONE

    def _classify_place(self, line: int, look: Look) -> Place:
        """Classify where the row stands among the payments."""
        if not look.may_be_paid:
            return Place.LAST if line > self._survey.last_payable_line else Place.OTHER
        # The table is checked if it ends in a total, which would reveal a subtotal that was taken for a payment.
        is_checked = self._survey.last_amount_line > self._survey.last_payable_line and not self._has_malformed_amount
        # "Total Sales" may be a subtotal or a firm. The table is *framed* if its first or last payable row is worded
        # like that, and row_rule.py is then stricter with all such rows.
        if look.is_total_or_firm and self._survey.is_framed and not is_checked:
            return Place.FRAMED
        if look.stem in self._paid_labels:
            return Place.REPEATED if self._paid_labels[look.stem] == self._payment_count else Place.OTHER
        # A last row with only an amount is conspicuous only below at least two payments.
        payments_min = 2 if look.label is Label.BARE else 1
        return (
            Place.LAST if line == self._survey.last_amount_line and self._payment_count >= payments_min else Place.OTHER
        )

    def _prove_totals(self, stated: list[Decimal], currency: str) -> None:
        """Take the doubtful rows above for totals, if this total is right only without them."""
        if self._sums.try_settle(stated, currency, self._decimals_max()):
            self._verdicts.totals |= self._unproved
            for line in self._unproved:
                del self._verdicts.doubtful[line]
            self._unproved.clear()


def _describe_wrong_total(line: int, look: Look, expected: Decimal) -> str:
    return (
        f"line {line}: the total is {look.amount.strip()}, but the lines above it add up to {abs(expected)}. Nothing "
        f"was sent. A line may be missing or altered: correct it, or the total. If line {line} is a payment, write "
        "both of its accounts in the table"
    )


def _describe_doubt(look: Look, facts: Facts) -> str:
    """Say why a row is doubtful, and how to settle it either way."""
    looks = f"it may be a total, since it says {look.text[:40]!r}" if look.text else "it may be a total without a label"
    if facts.sum in ADDS_UP:
        finding = f"{looks}, and it adds up lines above it. If it is a total, remove it"
    else:
        finding = f"{looks}, but it does not add up the lines above it. If it is a total, check those, and remove it"
    if look.names in UNSENDABLE:
        return f"{finding}; if it is a payment, fill in the id, account or currency that it lacks"
    if look.is_total_or_firm or not look.may_be_paid:
        return f"{finding}; if it is a payment, reword that cell without the word for a total"
    return f"{finding}; if it is a payment, move it to the top{' or reword that cell' if look.text else ''}"
