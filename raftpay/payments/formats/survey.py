"""One pass over a whole table before any line is interpreted: how it writes amounts, and which rows are no payments."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from raftpay import money
from raftpay.money import written
from raftpay.payments.formats.columns import ColumnMapping
from raftpay.payments.formats.records import TableRow
from raftpay.payments.formats.shown import NumberCell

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
        found = written.split_amount(cell)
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
        if len(filled) == 1 and _TOTAL(filled[0]) and written.split_amount(rest := filled[0].partition(" ")[2]):
            self.skipped_rows[record.line] = rest
            return True
        if (
            len(filled) == 1
            and " " in filled[0]
            and not (_LIKE_DATA.search(filled[0]) or written.split_amount(filled[0]))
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
            numbers = [cell for cell in record.fields if written.split_amount(cell)]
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
        has_payee = labels is not cells and cells[payee].upper() not in map(written.currency_code, above)
        if not (others or has_payee) and self.widths and place < len(cells) and written.split_amount(cells[place]):
            self._trailing[record.line] = record.fields[place]
            return True
        return False
