"""Reads the amounts in a table of payments without guessing, and checks any rows that state a total.

`TableSurvey` makes one pass over the whole table, to learn its decimal separator and which rows are not payments.
`AmountReader` then converts each amount with that separator, and refuses an ambiguous one. `check_totals` compares each
stated total with the sum of the lines above it.
"""

import re
from collections import Counter
from collections.abc import Iterable
from decimal import Decimal
from typing import Final

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.money import notation
from raftpay.payments.formats.cell_display import NumberCell, check_amount, without_noise
from raftpay.payments.formats.columns import MINOR, ColumnMapping
from raftpay.payments.formats.csv_reader import TableRow
from raftpay.payments.options import PayOptions

# At most this many totals rows and comment rows are skipped. Any further ones are reported as malformed lines.
_SKIPPED_ROWS_MAX: Final = 10_000
_CENTS: Final = re.compile(r"[0-9]+\.[0-9]{1,2}").fullmatch
_TOTAL_WORDS: Final = (
    r"(?:grand |sub-?)?totals?|totale|totaal|sum|suma|somme|(?:gesamt|zwischen|end)?summe|gesamt(?:betrag)?"
    r"|insgesamt|итого"
)
_CHINESE_TOTAL_WORDS: Final = r"[合总小共] *计|[合總]計"
_TOTAL: Final = re.compile(rf"(?:{_TOTAL_WORDS})(?:[ :(].*)?|(?:{_CHINESE_TOTAL_WORDS}).*", re.IGNORECASE).fullmatch
# The word with nothing after it, because "sum:1" can be an id.
_TOTAL_ALONE: Final = re.compile(rf"(?:{_TOTAL_WORDS}|{_CHINESE_TOTAL_WORDS}) *:?", re.IGNORECASE).fullmatch
# Finds words like "total" anywhere in a row, as in the label "Ann Total" that a spreadsheet gives a subtotal.
_SUBTOTAL: Final = re.compile(
    r"\b(?:(?:sub|grand )?totals?|totale|totaal|sum|(?:gesamt|zwischen|teil)?(?:summe|ergebnis)|gesamt|итого?)\b"
    r"|[合总小]计|汇总"
).findall
_LIKE_DATA: Final = re.compile(
    r"[;|\t]|[0-9][.,][0-9]{2}(?![0-9.])|[A-Z]{3}\b.*[0-9]|[0-9] *[A-Z]{3}\b"
    rf"|[0-9] *(?i:{'|'.join(money.EXPONENTS)})\b"
)
# Matches what follows the comma when an unquoted amount, such as 1,234.50, was split into two CSV fields.
REST_OF_AMOUNT: Final = re.compile(r"[0-9]{1,2}|[0-9]{3}(\.[0-9]+)?").fullmatch


def _is_labelled(record: TableRow, above: TableRow) -> bool:
    """Return whether a row has a word like "total" that the row above lacks, which suggests that it is a subtotal.

    Comparing the rows keeps two payments to a company called "Total Ltd" from counting as a subtotal.
    """
    words = _SUBTOTAL(" ".join(record.fields).lower())
    return bool(words) and words != _SUBTOTAL(" ".join(above.fields).lower())


class TableSurvey:
    """Scans a whole table once, to learn how it writes amounts and which rows are not payments."""

    def __init__(self, columns: ColumnMapping, rows: Iterable[TableRow]) -> None:
        self._columns = columns
        # For each decimal separator ("." or ","), the number of amounts that make sense only with that separator.
        self.marks = Counter[str]()
        # The rows that are not payments, by line number. The value is the amount of a totals row, and otherwise None.
        self.skipped_rows: dict[int, str | None] = {}
        # The line numbers of possible subtotals: rows that repeat the previous payee and have a word like "total".
        # Between fixed accounts, a bare amount below a fuller row counts too.
        self.labelled = set[int]()
        # The set of all row lengths, in fields.
        self.widths = set[int]()
        self.last = self._before = TableRow(0, [])
        # `has_thousandths`: some unambiguous amount has three decimals. `has_fractions`: some amount has decimals.
        # `has_numbers_beside`: the next column has a number that cannot be the tail of an amount split at a comma.
        self.has_thousandths = self.has_numbers_beside = self.has_fractions = False
        # Whether any amount has a currency sign, and whether any line has an id.
        self.has_units = self.has_ids = False
        # Rows that look like a footnote or an unlabelled total. They are skipped only if no payment follows them.
        self._trailing: dict[int, str | None] = {}
        self._read(rows)
        self.skipped_rows |= self._trailing

    def _read(self, rows: Iterable[TableRow]) -> None:
        places = self._columns.places
        cents = 0
        amount = places.get(self._columns.amount)
        given_id = places.get("id")
        parties = [places[name] for name in ("debit_account", "credit_account") if name in places]
        one, other = (parties[0], parties[-1]) if parties else (given_id or 0, given_id or 0)
        has_fixed_accounts = self._columns.has_fixed_accounts
        width = max(one, other, amount or 0) + 1
        is_paired = one != other
        payee = None
        for record in rows:
            self._before = self.last
            self.last = record
            fields = record.fields
            # The fast path handles the usual row, which has both accounts and an amount like 12.34.
            is_common = is_paired and len(fields) >= width and fields[one].strip() and fields[other].strip()
            if is_common and _CENTS(fields[amount or 0]) and type(fields[amount or 0]) is str:
                cents += 1
            elif record.problem or self._try_skip(record, is_payment=bool(is_common)):
                continue
            elif amount is not None and amount < len(fields):
                self._count_amount(fields[amount])
            if self._trailing:
                self._trailing.clear()
            if has_fixed_accounts:
                if self._stands_out(record):
                    self.labelled.add(record.line)
            elif len(fields) >= width:
                if fields[other] == payee and _is_labelled(record, self._before):
                    self.labelled.add(record.line)
                payee = fields[other]
            self.widths.add(len(fields))
            if given_id is not None and not self.has_ids:
                self.has_ids = given_id < len(fields) and bool(fields[given_id].strip())
            if amount is not None and amount + 1 < len(fields) and fields[amount + 1].isdigit():
                self.has_numbers_beside |= not (fields[amount].isdigit() and REST_OF_AMOUNT(fields[amount + 1]))
        self.marks += Counter({".": cents})
        self.has_fractions |= cents > 0

    def _stands_out(self, record: TableRow) -> bool:
        """Return whether a row, unlike the one above, has a word like "total" or nothing but an amount."""
        return _is_labelled(record, self._before) or (self._is_bare(record) and not self._is_bare(self._before))

    def _is_bare(self, record: TableRow) -> bool:
        places = self._columns.places
        of_money = places.get(self._columns.amount), places.get("currency")
        return not any(cell.strip() for place, cell in enumerate(record.fields) if place not in of_money)

    def _count_amount(self, cell: str) -> None:
        found = notation.split_amount(cell)
        if found is None:
            return
        self.has_units |= bool(found.unit)
        self.has_fractions |= any("." in reading for reading in found.readings.values())
        if len(found.readings) == 1 and not isinstance(cell, NumberCell):
            ((mark, reading),) = found.readings.items()
            self.marks[mark] += 1
            self.has_thousandths |= len(reading.partition(".")[2]) == 3

    def _try_skip(self, record: TableRow, *, is_payment: bool) -> bool:
        columns = self._columns
        cells = [cell.strip() for cell in record.fields]
        if len(self.skipped_rows) + len(self._trailing) >= _SKIPPED_ROWS_MAX:
            return False
        if cells[0].lstrip("\ufeff") == columns.names[0].strip() and record.fields[1:] == columns.names[1:]:
            self.skipped_rows[record.line] = None
            return True
        is_nameless = not columns.places.keys() & {"id", "debit_account", "credit_account"}
        may_be_total = is_nameless or (columns.has_fixed_accounts and self._is_named_total(cells))
        if may_be_total and self._try_skip_labelled_total(record, labels=cells):
            return True
        # An account may be named "total". In a file of accounts, a row with a currency is never a totals row.
        place = columns.places.get("currency")
        is_account = "credit_account" not in columns.places and (place is None or any(cells[place : place + 1]))
        if is_payment or (is_account and len(cells) > 1):
            return False
        filled = [cell for cell in cells if cell]
        if len(filled) == 1 and _TOTAL(filled[0]) and notation.split_amount(rest := filled[0].partition(" ")[2]):
            self.skipped_rows[record.line] = rest
            return True
        if (
            len(filled) == 1
            and " " in filled[0]
            and not (_LIKE_DATA.search(filled[0]) or notation.split_amount(filled[0]))
        ):
            (self.skipped_rows if filled[0].startswith("#") else self._trailing)[record.line] = None
            return True
        # Where no column names a line, a bare amount is a payment.
        return not is_nameless and columns.amount in columns.places and self._try_skip_total(record, cells)

    def _is_named_total(self, cells: list[str]) -> bool:
        """Return whether a row says "Total" in place of its id and payer, or says so elsewhere and has neither."""
        of_names = self._columns.places.get("id"), self._columns.places.get("debit_account")
        names = [cell for place, cell in enumerate(cells) if cell and place in of_names]
        if self._columns.values["debit_account"] in names:
            return False
        return all(map(_TOTAL_ALONE, names)) if names else any(map(_TOTAL_ALONE, cells))

    def _try_skip_labelled_total(self, record: TableRow, labels: list[str]) -> bool:
        if not any(map(_TOTAL, labels)):
            return False
        place = self._columns.places[self._columns.amount]
        numbers = [cell for cell in record.fields if notation.split_amount(cell)]
        own = [cell for cell in record.fields[place : place + 1] if cell in numbers]
        if not own and len(numbers) != 1:
            return False
        self.skipped_rows[record.line] = (own or numbers)[0]
        return True

    def _try_skip_total(self, record: TableRow, cells: list[str]) -> bool:
        places = self._columns.places
        place = places[self._columns.amount]
        payee = places.get("credit_account", places.get("id", 0))
        # If the payee cell is filled, only that cell can label the row as a total. A reference may say "Total" too.
        labels = cells[payee : payee + 1] if payee < len(cells) and cells[payee] else cells
        if self._try_skip_labelled_total(record, labels):
            return True
        others = [cell for at, cell in enumerate(cells) if cell and at != place and cell.upper() not in money.EXPONENTS]
        # An unlabelled totals row may have a currency in the payee column, but BOB could also be a payee's name. So the
        # cell counts as a currency only if the row above, the header or --set has that currency.
        above = {
            *self._before.fields[:payee],
            *self._before.fields[payee + 1 :],
            self._columns.unit,
            *self._columns.values.values(),
        }
        has_payee = labels is not cells and cells[payee].upper() not in map(notation.currency_code, above)
        if not (others or has_payee) and self.widths and place < len(cells) and notation.split_amount(cells[place]):
            self._trailing[record.line] = record.fields[place]
            return True
        return False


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


def check_totals(
    name: str, columns: ColumnMapping, survey: TableSurvey, amounts: AmountReader, rows: Iterable[TableRow]
) -> list[str]:
    """Raise ConfigError if a row states a total that does not match the lines above it.

    A total may cover all lines above it, or those since the previous total. Return a note for the user if all totals
    agree. Totals that follow a malformed amount are not checked.
    """
    totals = {line: cell for line, cell in survey.skipped_rows.items() if cell is not None}
    if not totals:
        return []
    is_complete = True
    # The sums are kept by currency, and under the key "" for all currencies together.
    overall: dict[str, Decimal] = {}
    section: dict[str, Decimal] = {}
    for line, cells, _, _ in rows:
        fields = {ours: cells[place] for ours, place in columns.places.items() if place < len(cells)}
        currency = notation.currency_code(fields.get("currency") or columns.values.get("currency", ""))
        if line in totals:
            named = [each for each in re.findall(r"\b[A-Z]{3}\b", " ".join(cells).upper()) if each in overall]
            unit = named[0] if named else ""
            if is_complete:
                sums = [overall.get(unit, Decimal()), *([section.pop(unit)] if unit in section else [])]
                places = max((amounts.places(each) for each in overall if each), default=3)
                _check_total(f"{name}, line {line}", totals[line], amounts, sums, places)
        elif line not in survey.skipped_rows:
            value = _value(amounts, fields.get(columns.amount, ""), currency)
            is_complete &= value is not None or (columns.amount == "overdraft_limit" and not fields.get(columns.amount))
            for each in (overall, section):
                for unit in {"", currency}:
                    each[unit] = each.get(unit, Decimal()) + (value or 0)
    return [f"the total in line {', '.join(map(str, list(totals)[:5]))} agrees"] if is_complete else []


def find_subtotals(
    columns: ColumnMapping, survey: TableSurvey, amounts: AmountReader, rows: Iterable[TableRow]
) -> set[int]:
    """Return the line numbers of the rows that are subtotals, although they name a payee like a payment.

    Such a row contains a word like "total", and its amount is the sum of lines above it: of all of them, of those since
    the previous subtotal, or of those for the same payee.
    """
    found = set[int]()
    payee = ""
    overall = section = of_payee = Decimal()
    for line, cells, _, _ in rows if survey.labelled else ():
        fields = {ours: cells[place] for ours, place in columns.places.items() if place < len(cells)}
        currency = notation.currency_code(fields.get("currency") or columns.values.get("currency", ""))
        value = _value(amounts, fields.get(columns.amount, ""), currency) or Decimal()
        is_sum = any(_agree(value, each, amounts.places(currency)) for each in (overall, section, of_payee))
        if line in survey.labelled and value and is_sum:
            found.add(line)
            section = of_payee = Decimal()
        elif line not in survey.skipped_rows:
            of_payee = value + (of_payee if fields.get("credit_account", "") == payee else 0)
            overall = overall + value
            section = section + value
            payee = fields.get("credit_account", "")
    return found


def _agree(stated: Decimal, exact: Decimal, places: int) -> bool:
    """Return whether a stated total equals the exact sum, allowing for float noise of less than half a minor unit."""
    return abs(stated - exact) <= max(exact / 10**15, min(exact / 10**9, Decimal("0.4").scaleb(-places)))


def _value(amounts: AmountReader, cell: str, currency: str) -> Decimal | None:
    found = notation.split_amount(cell)
    try:
        return None if found is None else Decimal(found.readings[amounts.mark_of(cell, found, currency)])
    except money.AmountError:
        return None


def _check_total(where: str, cell: str, amounts: AmountReader, sums: list[Decimal], places: int) -> None:
    found = notation.split_amount(cell)
    assert found is not None
    mark = "." if isinstance(cell, NumberCell) else amounts.mark
    stated = [found.readings[mark]] if mark in found.readings else found.readings.values()
    if not any(_agree(Decimal(one), each, places) for one in stated for each in sums):
        raise ConfigError(
            f"{where}: the total is {cell.strip()}, but the lines above it add up to "
            f"{sums[0]}. Nothing was sent. A line may be missing or altered: correct it, or the total"
        )
