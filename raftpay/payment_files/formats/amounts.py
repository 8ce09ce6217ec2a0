"""Reads the amounts in a table of payments without guessing.

`TableSurvey` makes one pass over the whole table, to learn its decimal separator. `AmountReader` then converts each
amount with that separator, and refuses an ambiguous one.
"""

import re
from collections import Counter
from collections.abc import Iterable
from decimal import Decimal
from typing import Final

from raftpay import money
from raftpay.money import notation
from raftpay.payment_files.formats.cell_display import NumberCell, check_amount, without_noise
from raftpay.payment_files.formats.columns import MINOR, ColumnMapping
from raftpay.payment_files.formats.csv_reader import TableRow
from raftpay.payment_files.formats.row_looks import Look, RowLooks
from raftpay.payment_files.options import PayOptions

_CENTS: Final = re.compile(r"[0-9]+\.[0-9]{1,2}").fullmatch
# Matches what follows the comma when an unquoted amount, such as 1,234.50, was split into two CSV fields.
REST_OF_AMOUNT: Final = re.compile(r"[0-9]{1,2}|[0-9]{3}(\.[0-9]+)?").fullmatch


class TableSurvey:
    """Scans a whole table once, to learn how it writes amounts and where its payments end."""

    def __init__(self, columns: ColumnMapping, rows: Iterable[TableRow]) -> None:
        self._columns = columns
        # For each decimal separator ("." or ","), the number of amounts that make sense only with that separator.
        self.marks = Counter[str]()
        # Whether any row may be a total or a note.
        self.has_odd_rows = False
        # The line numbers of the last row that may be paid, and of the last row that has an amount.
        self.last_payable_line = self.last_amount_line = 0
        # Whether the first or the last row that may be paid is one like "Total Sales".
        self.is_framed = False
        # Whether any amount consists only of digits.
        self.has_whole_amounts = False
        # The set of all row lengths, in fields.
        self.widths = set[int]()
        self.last = TableRow(0, [])
        # `has_thousandths`: some unambiguous amount has three decimals. `has_fractions`: some amount has decimals.
        # `has_numbers_beside`: the next column has a number that cannot be the tail of an amount split at a comma.
        self.has_thousandths = self.has_numbers_beside = self.has_fractions = False
        # Whether any amount has a currency sign, and whether any line has an id.
        self.has_units = self.has_ids = False
        self._read(rows)

    def _read(self, rows: Iterable[TableRow]) -> None:
        places = self._columns.places
        cents = 0
        amount = places.get(self._columns.amount)
        given_id = places.get("id")
        first_look = last_look = None
        for record, look in RowLooks(self._columns).describe(rows):
            self.last = record
            line, fields, problem, _ = record
            if look is not None:
                self.has_odd_rows = True
                if not isinstance(look, Look):
                    continue
                self.last_amount_line = line
            if problem or (look and not look.may_be_paid):
                continue
            if not self.last_payable_line:
                first_look = look
            self.last_payable_line = line
            cell = fields[amount] if amount is not None and amount < len(fields) else ""
            # For speed, the usual amount like 12.34 is only counted.
            is_cents = type(cell) is str and _CENTS(cell) is not None
            cents += is_cents
            if is_cents or self._try_count_amount(cell):
                self.last_amount_line = line
                last_look = look
            self.widths.add(len(fields))
            if given_id is not None and not self.has_ids:
                self.has_ids = given_id < len(fields) and bool(fields[given_id].strip())
            if amount is not None and amount + 1 < len(fields) and fields[amount + 1].isdigit():
                self.has_numbers_beside |= not (fields[amount].isdigit() and REST_OF_AMOUNT(fields[amount + 1]))
        self.is_framed = any(look and look.is_total_or_firm for look in (first_look, last_look))
        self.marks += Counter({".": cents})
        self.has_fractions |= cents > 0

    def _try_count_amount(self, cell: str) -> bool:
        found = notation.split_amount(cell)
        if found is None:
            return False
        self.has_whole_amounts |= cell.strip().isdigit()
        self.has_units |= bool(found.unit)
        self.has_fractions |= any("." in reading for reading in found.readings.values())
        if len(found.readings) == 1 and not isinstance(cell, NumberCell):
            ((mark, reading),) = found.readings.items()
            self.marks[mark] += 1
            self.has_thousandths |= len(reading.partition(".")[2]) == 3
        return True


# An amount with more digits than this was probably printed from a float, and may have rounding noise.
_FLOAT_DIGITS: Final = 15
_DECIMAL_EFFECTS: Final = "(which accepts every amount that has an unclear mark or may be cut in two at a comma)"
_WHOLE: Final = re.compile(r"[^0-9.,]*[0-9]+(\.[0-9]{3})*").fullmatch


class AmountReader:
    """Converts the amounts of one table to plain decimals such as 1234.50, using the table's decimal separator.

    `separator` is the table's field separator, or "" for a workbook.
    """

    def __init__(self, columns: ColumnMapping, survey: TableSurvey, options: PayOptions, separator: str) -> None:
        self._columns = columns
        self._survey = survey
        self._separator = separator
        self._exponents = options.exponents
        self._is_mark_given = bool(options.layout.decimal)
        marks = survey.marks
        # The table's decimal separator, or "" if neither the options nor the amounts reveal it.
        self.mark = options.layout.decimal
        if marks and not self.mark:
            self.mark = "," if marks[","] > marks["."] else "."
        # Whether an amount like 12.34 can be used as it is, without conversion.
        self.is_plain = self.mark != "," and not (columns.unit or columns.is_negated or columns.amount == MINOR)

    def places(self, currency: str) -> int:
        return self._exponents.get(currency, money.exponent_of(currency))

    def plain(self, cell: str, currency: str) -> str:
        """Convert an amount to the form that `money.parse` takes, such as 1234.50. Raises AmountError.

        A cell that is not an amount at all is returned unchanged, so that `money.parse` reports the error.
        """
        found = notation.split_amount(cell)
        columns = self._columns
        places = self.places(currency)
        if found is None:
            return cell
        if columns.unit and currency not in notation.currencies_of(columns.unit):
            raise money.AmountError(f"its column is in {columns.unit}, but the currency is {currency}")
        if columns.is_negated:
            if not found.is_negative:
                raise money.AmountError(f"{cell!r} is money coming in: with this --map only negative amounts are paid")
            found = found._replace(is_negative=False)
        elif found.is_negative and columns.amount != "overdraft_limit":
            raise money.AmountError(
                f"{cell!r} is negative, and amounts are never negative: to send money back swap the accounts. If this "
                "list writes what is to be paid with a minus: --map amount=-COLUMN then pays every negative line"
            )
        mark = self.mark_of(cell, found, currency)
        kept = 0 if columns.amount == MINOR else places
        amount = notation.plain_number(found, mark, currency, kept)
        if isinstance(cell, NumberCell) or len(amount) > _FLOAT_DIGITS:
            amount = without_noise(amount, kept)
        if isinstance(cell, NumberCell):
            check_amount(cell, amount.removeprefix("-"), currency)
        if columns.amount != MINOR:
            return amount
        if not amount.isdigit() or found.unit:
            raise money.AmountError(f"{cell!r} is not a whole number of minor units")
        return money.format(int(amount), currency, exponent=places)

    def try_value(self, cell: str, currency: str) -> Decimal | None:
        """Return the amount with its sign, or None if it is malformed."""
        if self.mark != "," and _CENTS(cell):
            return Decimal(cell)
        found = notation.split_amount(cell)
        if found is None:
            return None
        try:
            value = Decimal(found.readings[self.mark_of(cell, found, currency)])
        except money.AmountError:
            return None
        return -value if found.is_negative else value

    def possible_values(self, cell: str) -> list[Decimal]:
        """Return what the amount of a total may mean, without its sign. It may be written unlike the other amounts."""
        found = notation.split_amount(cell)
        assert found is not None
        mark = "." if isinstance(cell, NumberCell) else self.mark
        readings = [found.readings[mark]] if mark in found.readings else found.readings.values()
        return list(map(Decimal, readings))

    def mark_of(self, cell: str, found: notation.WrittenAmount, currency: str) -> str:
        """Return the decimal separator to use for the cell. Raises AmountError if that is unclear or not the file's."""
        if isinstance(cell, NumberCell):
            return "."
        if not found.is_ambiguous:
            if self.mark and self.mark not in found.readings:
                raise money.AmountError(
                    f"{cell!r} does not fit the decimal {notation.MARKS[self.mark]} of this file: write all alike"
                )
            return next(iter(found.readings))
        if self._is_mark_given:
            return self.mark
        has_thousandths = self.places(currency) >= 3
        marks = self._survey.marks
        if len(marks) == 1:
            # Use the file's separator only if the result is plausible for the currency. Even in a file that has 12.34,
            # 1.000 may mean a thousand euros, and 1,234 may mean 1.234 in a currency with three decimals.
            is_fraction = "." in found.readings[self.mark]
            if (has_thousandths or self._survey.has_thousandths) if is_fraction else not has_thousandths:
                return self.mark
            if is_fraction and not found.readings[self.mark].endswith("0"):
                # The amount has too many decimals for its currency, which `money.parse` will report.
                return self.mark
        is_documented = self._columns.is_documented and self._separator == "," and "." in cell and has_thousandths
        if "," not in marks and (is_documented or (self._separator != ";" and notation.is_grouped(cell, currency))):
            return "."
        raise money.AmountError(
            f"{notation.describe_ambiguity(cell, found)} {currency}, and the other amounts do not settle it. "
            f"Say which mark comes before decimals: --decimal . or --decimal , {_DECIMAL_EFFECTS}"
        )

    def check_whole(self, cell: str, beside: str, column: str, currency: str) -> None:
        """Raise AmountError if the amount `cell` and the next cell, `beside`, may be one amount split at its comma."""
        rest = REST_OF_AMOUNT(beside.rstrip(" €$£"))
        if not (rest and _WHOLE(cell)) or self._separator != "," or column in ("id", "debit_account", "credit_account"):
            return
        digits = sum(map(str.isdigit, cell))
        is_even = self._survey.widths == {len(self._columns.names)}
        if len(rest[0]) >= 3 and (digits > 3 or "." in cell):
            return
        if len(rest[0]) < 3 and (self.places(currency) == 0 or ("." in cell and self.places(currency) >= 3)):
            return
        # The next cell is a number of its own if the user gave the decimal separator, or if the row lengths are regular
        # and that cell's column is numeric anyway.
        is_number = self._is_mark_given or (
            is_even and (column in ("code", "pending", "timeout_s") or self._survey.has_numbers_beside)
        )
        if rest[1] or not is_number:
            raise money.AmountError(
                f"{cell},{beside} may be one amount, cut in two at its comma. If it is, put it in double quotes; if "
                f"{beside} belongs to the next column, write {cell} with its decimals"
                + ("" if rest[1] else f", or give --decimal . {_DECIMAL_EFFECTS}")
            )
