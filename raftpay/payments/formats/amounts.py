"""One pass over a whole table before any line is interpreted: how it writes amounts, and which rows are no payments.

The amounts of one table in plain form, by the convention that the whole table shows. None is guessed.

Checks the totals rows of a table against the lines above them.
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

# More totals rows and notes than this are left to be malformed lines.
_ASIDE_MAX: Final = 10_000
_CENTS: Final = re.compile(r"[0-9]+\.[0-9]{1,2}").fullmatch
_TOTAL: Final = re.compile(
    r"(?:(?:grand |sub-?)?totals?|totale|totaal|sum|suma|somme|(?:gesamt|zwischen|end)?summe|gesamt(?:betrag)?"
    r"|insgesamt|итого)(?:[ :(].*)?|[合总小共] *计.*|[合總]計.*",
    re.IGNORECASE,
).fullmatch
# Also as a spreadsheet labels the rows that it inserts: "Ann Total".
_SUBTOTAL: Final = re.compile(
    r"\b(?:(?:sub|grand )?totals?|totale|totaal|sum|(?:gesamt|zwischen|teil)?(?:summe|ergebnis)|gesamt|итого?)\b"
    r"|[合总小]计|汇总"
).findall
_LIKE_DATA: Final = re.compile(
    r"[;|\t]|[0-9][.,][0-9]{2}(?![0-9.])|[A-Z]{3}\b.*[0-9]|[0-9] *[A-Z]{3}\b"
    rf"|[0-9] *(?i:{'|'.join(money.EXPONENTS)})\b"
)
# What follows the comma of an amount that was typed without quotes.
REST_OF_AMOUNT: Final = re.compile(r"[0-9]{1,2}|[0-9]{3}(\.[0-9]+)?").fullmatch


def _is_labelled(record: TableRow, above: TableRow) -> bool:
    """A payee called Total Ltd has that name in the row above too."""
    words = _SUBTOTAL(" ".join(record.fields).lower())
    return bool(words) and words != _SUBTOTAL(" ".join(above.fields).lower())


class TableSurvey:
    """marks: decimal mark -> how many amounts can be read only with it.

    has_thousandths: one of them has three decimals.
    aside: line -> the amount of a totals row, or None for a row that says nothing: a note, or the header again.
    labelled: the lines that repeat the payee above them and have a word like subtotal.
    widths: the numbers of fields that rows have. last: the last row.
    has_numbers_beside: the column after the amount has numbers that cannot be a part of it.
    has_fractions, has_units, has_ids: some amount has decimals; a currency sign; some line has an id.
    """

    def __init__(self, columns: ColumnMapping, rows: Iterable[TableRow]) -> None:
        self._columns = columns
        self.marks = Counter[str]()
        self.skipped_rows: dict[int, str | None] = {}
        self.labelled = set[int]()
        self.widths = set[int]()
        self.last = self._before = TableRow(0, [])
        self.has_thousandths = self.has_numbers_beside = self.has_fractions = False
        self.has_units = self.has_ids = False
        # Rows that are set aside only if no payment follows.
        self._trailing: dict[int, str | None] = {}
        self._read(rows)
        self.skipped_rows |= self._trailing

    def _read(self, rows: Iterable[TableRow]) -> None:
        places, cents = self._columns.places, 0
        amount, given_id = places.get(self._columns.amount), places.get("id")
        parties = [places[name] for name in ("debit_account", "credit_account") if name in places]
        one, other = (parties[0], parties[-1]) if parties else (places["id"], places["id"])
        width, is_paired = max(one, other, amount or 0) + 1, one != other
        payee = None
        for record in rows:
            self._before, self.last, fields = self.last, record, record.fields
            # The common row comes first: both accounts are there, and its amount is like 12.34.
            is_common = is_paired and len(fields) >= width and fields[one].strip() and fields[other].strip()
            if is_common and _CENTS(fields[amount or 0]) and type(fields[amount or 0]) is str:
                cents += 1
            elif record.problem or self._is_aside(record, is_payment=bool(is_common)):
                continue
            elif amount is not None and amount < len(fields):
                self._see(fields[amount])
            if self._trailing:
                self._trailing.clear()
            if len(fields) >= width:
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

    def _see(self, cell: str) -> None:
        found = notation.split_amount(cell)
        if found is None:
            return
        self.has_units |= bool(found.unit)
        self.has_fractions |= any("." in reading for reading in found.readings.values())
        if len(found.readings) == 1 and not isinstance(cell, NumberCell):
            ((mark, reading),) = found.readings.items()
            self.marks[mark] += 1
            self.has_thousandths |= len(reading.partition(".")[2]) == 3

    def _is_aside(self, record: TableRow, *, is_payment: bool) -> bool:
        columns, cells = self._columns, [cell.strip() for cell in record.fields]
        if len(self.skipped_rows) + len(self._trailing) >= _ASIDE_MAX:
            return False
        if cells[0].lstrip("\ufeff") == columns.names[0].strip() and record.fields[1:] == columns.names[1:]:
            self.skipped_rows[record.line] = None
            return True
        # An account may well be called total, and has a currency.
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
        return columns.amount in columns.places and self._is_total(record, cells)

    def _is_total(self, record: TableRow, cells: list[str]) -> bool:
        places = self._columns.places
        place, payee = places[self._columns.amount], places.get("credit_account", places.get("id", 0))
        # With a payee or an account, "Total" elsewhere is a reference or a name.
        labels = cells[payee : payee + 1] if payee < len(cells) and cells[payee] else cells
        if any(map(_TOTAL, labels)):
            numbers = [cell for cell in record.fields if notation.split_amount(cell)]
            own = [cell for cell in record.fields[place : place + 1] if cell in numbers]
            if own or len(numbers) == 1:
                self.skipped_rows[record.line] = (own or numbers)[0]
                return True
        others = [cell for at, cell in enumerate(cells) if cell and at != place and cell.upper() not in money.EXPONENTS]
        # BOB is a currency, and bob a payee.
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
        found, columns, places = notation.split_amount(cell), self._columns, self.places(currency)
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
                "list writes what is to be paid with a minus: --map amount=-COLUMN"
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
        """The decimal mark with which to read the cell. Raises AmountError."""
        if isinstance(cell, NumberCell):
            return "."
        if not found.is_ambiguous:
            if self.mark and self.mark not in found.readings:
                raise money.AmountError(
                    f"{cell!r} does not fit the decimal {notation.MARKS[self.mark]} of this file: write all alike"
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
        if "," not in marks and (is_documented or (self._separator != ";" and notation.is_grouped(cell, currency))):
            return "."
        raise money.AmountError(
            f"{notation.describe_ambiguity(cell, found)} {currency}, and the other amounts do not settle it. Say which mark "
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


def check_totals(
    name: str, columns: ColumnMapping, survey: TableSurvey, amounts: AmountReader, rows: Iterable[TableRow]
) -> list[str]:
    """Raises ConfigError if a totals row is neither the sum of all lines above it, nor of those since the last.

    Returns what to say about them. They are not checked if an amount is malformed.
    """
    totals = {line: cell for line, cell in survey.skipped_rows.items() if cell is not None}
    if not totals:
        return []
    is_complete = True
    # By currency, and under "" for all.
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
    """The labelled lines that add up those above them: all, those since the last, or those of their payee."""
    found, payee = set[int](), ""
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
            overall, section, payee = overall + value, section + value, fields.get("credit_account", "")
    return found


def _agree(said: Decimal, exact: Decimal, places: int) -> bool:
    """A sum of many floats has noise in its last digits. That never excuses half a minor unit."""
    return abs(said - exact) <= max(exact / 10**15, min(exact / 10**9, Decimal("0.4").scaleb(-places)))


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
    said = [found.readings[mark]] if mark in found.readings else found.readings.values()
    if not any(_agree(Decimal(one), each, places) for one in said for each in sums):
        raise ConfigError(
            f"{where}: the total is {cell.strip()}, but the lines above it add up to "
            f"{sums[0]}. Nothing was sent. A line may be missing or altered: correct it, or the total"
        )
