"""The amounts of one table in plain form, by the convention that the whole table shows. None is guessed."""

import re
from typing import Final

from raftpay import money
from raftpay.money import written
from raftpay.payments.formats.columns import MINOR, ColumnMapping
from raftpay.payments.formats.shown import NumberCell, check_amount, without_noise
from raftpay.payments.formats.survey import REST_OF_AMOUNT, TableSurvey
from raftpay.payments.options import PayOptions

# Text with so many digits was written from a float.
_FLOAT_DIGITS: Final = 15
_WHOLE: Final = re.compile(r"[^0-9.,]*[0-9]+(\.[0-9]{3})*").fullmatch


class AmountReader:
    """mark: the decimal mark of the table; "" if nothing shows it. separator: of its fields; "" for a workbook."""

    def __init__(self, columns: ColumnMapping, survey: TableSurvey, options: PayOptions, separator: str) -> None:
        self._columns, self._survey, self._separator = columns, survey, separator
        self._exponents = options.exponents
        self._is_told = bool(options.layout.decimal)
        marks = survey.marks
        self.mark = options.layout.decimal or ("" if not marks else "," if marks[","] > marks["."] else ".")
        # Whether 12.34 needs no second look.
        self.is_plain = self.mark != "," and not (columns.unit or columns.is_negated or columns.amount == MINOR)

    def places(self, currency: str) -> int:
        return self._exponents.get(currency, money.exponent_of(currency))

    def plain(self, cell: str, currency: str) -> str:
        """As money.py takes it; what is no amount is left for it to refuse. Raises AmountError."""
        found, columns, places = written.split_amount(cell), self._columns, self.places(currency)
        if found is None:
            return cell
        if columns.unit and currency not in written.currencies_of(columns.unit):
            raise money.AmountError(f"its column is in {columns.unit}, but the currency is {currency}")
        if columns.is_negated:
            if not found.is_negative:
                raise money.AmountError(f"{cell!r} is money coming in: with this --map only negative amounts are paid")
            found = found._replace(is_negative=False)
        elif found.is_negative and columns.amount != "overdraft_limit":
            raise money.AmountError(
                f"{cell!r} is negative, and amounts are never negative: to send money back swap the accounts. If this "
                "list writes what is to be paid with a minus: --map amount=-COLUMN"
            )
        mark = self.mark_of(cell, found, currency)
        kept = 0 if columns.amount == MINOR else places
        amount = written.plain_number(found, mark, currency, kept)
        if isinstance(cell, NumberCell) or len(amount) > _FLOAT_DIGITS:
            amount = without_noise(amount, kept)
        if isinstance(cell, NumberCell):
            check_amount(cell, amount.removeprefix("-"), currency)
        if columns.amount != MINOR:
            return amount
        if not amount.isdigit() or found.unit:
            raise money.AmountError(f"{cell!r} is not a whole number of minor units")
        return money.format(int(amount), currency, exponent=places)

    def mark_of(self, cell: str, found: written.WrittenAmount, currency: str) -> str:
        """The decimal mark with which to read the cell. Raises AmountError."""
        if isinstance(cell, NumberCell):
            return "."
        if not found.is_ambiguous:
            if self.mark and self.mark not in found.readings:
                raise money.AmountError(
                    f"{cell!r} does not fit the decimal {written.MARKS[self.mark]} of this file: write all alike"
                )
            return next(iter(found.readings))
        if self._is_told:
            return self.mark
        has_thousandths, marks = self.places(currency) >= 3, self._survey.marks
        if len(marks) == 1:
            # Beside 12.34, 1.000 may still be somebody's thousand; and 1,234 may be a dinar and 234 fils.
            is_fraction = "." in found.readings[self.mark]
            if (has_thousandths or self._survey.has_thousandths) if is_fraction else not has_thousandths:
                return self.mark
            if is_fraction and not found.readings[self.mark].endswith("0"):
                # It has too many decimals, which money.py says.
                return self.mark
        is_documented = self._columns.is_documented and self._separator == "," and "." in cell and has_thousandths
        if "," not in marks and (is_documented or (self._separator != ";" and written.is_grouped(cell, currency))):
            return "."
        raise money.AmountError(
            f"{written.describe_ambiguity(cell, found)} {currency}, and the other amounts do not settle it. Say which mark "
            "comes before decimals: --decimal . or --decimal ,"
        )

    def check_whole(self, cell: str, beside: str, column: str, currency: str) -> None:
        """Raises AmountError if an amount typed without quotes may have run into the next column."""
        rest = REST_OF_AMOUNT(beside.rstrip(" €$£"))
        if not (rest and _WHOLE(cell)) or self._separator != "," or column in ("id", "debit_account", "credit_account"):
            return
        digits, is_even = sum(map(str.isdigit, cell)), self._survey.widths == {len(self._columns.names)}
        if len(rest[0]) >= 3 and (digits > 3 or "." in cell):
            return
        if len(rest[0]) < 3 and (self.places(currency) == 0 or ("." in cell and self.places(currency) >= 3)):
            return
        # A program writes every field, and a column that has other numbers may have this one too.
        is_number = self._is_told or (
            is_even and (column in ("code", "pending", "timeout_s") or self._survey.has_numbers_beside)
        )
        if rest[1] or not is_number:
            raise money.AmountError(
                f"{cell},{beside} may be one amount, cut in two at its comma. If it is, put it in double quotes; if "
                f"{beside} belongs to the next column, write {cell} with its decimals"
                + ("" if rest[1] else ", or give --decimal .")
            )
