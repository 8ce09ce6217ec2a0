"""Cells of a workbook that show something else than they hold. Where money or an id depends on it, neither is taken."""

import re
from decimal import Decimal
from typing import Final, Self

from raftpay import money
from raftpay.money import written
from raftpay.payments.formats.looks.sheet import MERGED
from raftpay.payments.forms import is_metadata_column, malformed

# What stands before the number, the number, and what follows it.
_PARTS: Final = re.compile(r"(.*?)((?:(?<![^\W\d])[.,])?[0-9](?:.*[0-9])?)(.*)", re.DOTALL).fullmatch
_CENTS_NOISE: Final = Decimal("1e-4")
_DIGITS_NOISE: Final = Decimal("1e-14")


class WorkbookCell(str):
    """What a cell holds. shown: what a person sees. flaw: as in looks/sheet.py, or ""."""

    __slots__ = ("flaw", "shown")
    shown: str
    flaw: str

    def __new__(cls, held: str, shown: str, flaw: str) -> Self:
        cell = super().__new__(cls, held)
        cell.shown, cell.flaw = shown, flaw
        return cell


class NumberCell(WorkbookCell):
    """A cell that holds a number. Its decimal mark is a point, whatever is shown."""

    __slots__ = ()


def without_noise(digits: str, places: int) -> str:
    """1050.10 - 1000 is 50.0999999999999 in floats. What is further than that from a minor unit stays as it is."""
    if len(digits.partition(".")[2]) <= places + 2:
        return digits
    minor = Decimal(digits).scaleb(places)
    whole = minor.to_integral_value()
    is_noise = abs(minor - whole) < _CENTS_NOISE + min(abs(minor) * _DIGITS_NOISE, 100 * _CENTS_NOISE)
    return f"{whole.scaleb(-places):f}" if is_noise and len(digits) < 28 else digits


def text_of(name: str, cell: str, *, is_amount: bool) -> str:
    """The cell of one of our columns. Only an amount stays a Number, which cannot be sent. Raises LineError."""
    if not isinstance(cell, WorkbookCell):
        return cell
    is_text = name == "reference" or is_metadata_column(name)
    if cell.flaw and not (is_text and cell.flaw == MERGED):
        raise malformed(f"{name} {cell.flaw}: give the cell a plain value of its own, or delete the row")
    if is_amount:
        return cell if isinstance(cell, NumberCell) else str(cell)
    if is_text:
        return cell.shown
    is_padded = cell.shown.startswith("0") and not cell.startswith("0")
    found = written.split_amount(cell.shown)
    if cell.shown != cell and name.endswith(("id", "account")) and (is_padded or not _means(found, cell)):
        raise malformed(
            f"{name} is shown as {cell.shown[:64]!r}, but the cell holds {cell}. Enter the right one as text. If this "
            f"line was paid before, that was with {cell}"
        )
    return str(cell)


def check_amount(cell: NumberCell, amount: str, currency: str) -> None:
    """amount: the cell in plain form. Raises AmountError if it shows another amount or currency."""
    parts = _PARTS(cell.shown)
    if cell.shown == cell or (parts is None and not Decimal(amount)):
        return
    before, number, after = parts.groups() if parts else ("", "", "")
    if ("-" in before and not cell.startswith("-")) or not _means(written.split_amount(number), amount):
        raise money.AmountError(
            f"it is shown as {cell.shown[:64]!r}, but the cell holds {cell}. Show it in full, or round it with ROUND"
        )
    for unit in re.split(r"[\s()-]+", f"{before} {after}"):
        if currency not in (written.currencies_of(unit) or (currency,)):
            raise money.AmountError(f"it is shown in {unit}, but the currency is {currency}")


def _means(found: written.WrittenAmount | None, digits: str) -> bool:
    return found is not None and Decimal(digits) in map(Decimal, found.readings.values())
