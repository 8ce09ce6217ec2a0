"""Works out what a workbook's cell shows on screen, and rejects cells whose stored value differs from that.

A number format (ECMA-376, 18.8.31) can round an amount or pad an id with zeros. The user may then have meant either the
shown or the stored value, so the line is rejected.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import ROUND_HALF_UP, Context, Decimal
from functools import cache
from operator import eq, ge, gt, le, lt, ne
from typing import Final, NamedTuple, Self

from raftpay import money
from raftpay.money import notation
from raftpay.payment_files.forms import KEY, is_metadata_column, malformed
from raftpay.payment_files.ids import normal_key

UNCALCULATED: Final = "is a formula that was never calculated"
ERROR: Final = "shows an error"
STRUCK: Final = "is struck through"
MERGED: Final = "is merged with the cell above it"

# The built-in number formats by id, which workbooks use without defining them. Their currency signs are left out here,
# because those depend on the viewer's locale.
_BUILT_IN: Final = {
    **dict.fromkeys((1, 3, 5, 6, 37, 38, 41, 42), "0"),
    **dict.fromkeys((2, 4, 7, 8, 39, 40, 43, 44), "0.00"),
    9: "0%",
    10: "0.00%",
}
_TOKEN: Final = re.compile(r'"[^"]*"|\[[^\]]*\]|[\\_*].|General|E[+-]|.', re.IGNORECASE | re.DOTALL)
_CONDITION: Final = re.compile(r"\[(<|>|=|<=|>=|<>)(-?[0-9]+\.?[0-9]*)\]").fullmatch
_TESTS: Final = {"<": lt, ">": gt, "=": eq, "<=": le, ">=": ge, "<>": ne}
_DIGITS: Final = ("0", "#", "?")
_ROUNDING: Final = Context(prec=1000, rounding=ROUND_HALF_UP)


class CellStyle(NamedTuple):
    """The parts of a cell's style that matter for payments: its number format ("" for General) and strikethrough."""

    code: str = ""
    is_struck: bool = False


def styles_of(
    used: Iterable[tuple[int, int]], codes: Mapping[int, str], struck: Sequence[bool]
) -> dict[int, CellStyle]:
    """Return those cell styles of a workbook that have a number format or strikethrough, keyed by style index.

    `used` lists each style as (number format id, font index). `codes` has the workbook's custom number formats by id.
    `struck` says for each font whether it is struck through.
    """
    styles = (CellStyle(codes.get(code, _BUILT_IN.get(code, "")), any(struck[font : font + 1])) for code, font in used)
    return {at: style for at, style in enumerate(styles) if style.is_struck or style.code not in ("", "General", "@")}


@dataclass(slots=True)
class SheetDisplay:
    """How one sheet appears on screen: what is hidden, and how cells are formatted. Rows and columns count from 0."""

    hidden_rows: set[int] = field(default_factory=set)
    hidden_columns: set[int] = field(default_factory=set)
    # The number format of each cell, by column and then row.
    codes: defaultdict[int, dict[int, str]] = field(default_factory=lambda: defaultdict(dict))
    # The displayed text of each cell, by column and then row, for files that store it instead of a format.
    texts: defaultdict[int, dict[int, str]] = field(default_factory=lambda: defaultdict(dict))
    # By row and then column, the cells whose value cannot be trusted, each with a reason such as STRUCK or ERROR.
    flaws: defaultdict[int, dict[int, str]] = field(default_factory=lambda: defaultdict(dict))

    def style(self, row: int, column: int, style: CellStyle | None) -> None:
        if style is not None:
            self.codes[column][row] = style.code
            if style.is_struck:
                self.flaws[row][column] = STRUCK

    def merge(self, first_row: int, last_row: int, column: int) -> None:
        for row in range(first_row + 1, last_row + 1):
            self.flaws[row][column] = MERGED

    def shown(self, row: int, column: int, digits: str) -> str:
        code = self.codes[column].get(row)
        return formatted(digits, code) if code else self.texts[column].get(row, digits)


def formatted(digits: str, code: str) -> str:
    """Apply the spreadsheet number format `code` to a number, using a decimal point and no thousands separators.

    Formats for fractions and scientific notation leave the number unchanged.
    """
    number = Decimal(digits)
    tokens = _section(code, number)
    places = [at for at, token in enumerate(tokens) if token in _DIGITS]
    if any(token.upper() in ("E+", "E-") for token in tokens) or {"?", "/"} <= set(tokens):
        return digits
    sign = "-" * (number < 0 and len(_sections(code)) == 1)
    number = abs(number)
    digits = digits.removeprefix("-")
    text = [digits if token.lower() in ("general", "@") else _literal(token) for token in tokens]
    if not places:
        return sign + "".join(text).strip()
    point = tokens.index(".") if "." in tokens else len(tokens)
    before = [at for at in places if at < point]
    after = [at for at in places if at > point]
    number = number.scaleb(2 * tokens.count("%") - 3 * tokens[(before or places)[-1] :].count(","))
    whole, _, decimals = f"{_ROUNDING.quantize(number, Decimal(1).scaleb(-len(after))):f}".partition(".")
    whole = whole.lstrip("0")
    decimals = decimals.rstrip("0")
    for at in reversed(before):
        text[at] = whole[-1:] or text[at]
        whole = whole[:-1]
    for at, digit in zip(after, decimals, strict=False):
        text[at] = digit
    text.insert(min(places[0], point), whole)
    return sign + "".join(text).strip()


def _section(code: str, number: Decimal) -> list[str]:
    sections = _sections(code)
    if not any(condition for condition, _ in sections):
        if number > 0:
            wanted = 0
        elif number < 0:
            wanted = 1
        else:
            wanted = 2
        return sections[wanted if wanted < len(sections) else 0][1]
    fitting = (tokens for test, tokens in sections if not test or _TESTS[test[1]](number, Decimal(test[2])))
    return next(fitting, ["General"])


@cache
def _sections(code: str) -> list[tuple[re.Match[str] | None, list[str]]]:
    sections: list[list[str]] = [[]]
    for part in _TOKEN.findall(code):
        if part == ";":
            sections.append([])
        else:
            sections[-1].append(part)
    return [(next(filter(None, map(_CONDITION, tokens)), None), tokens) for tokens in sections]


def _literal(token: str) -> str:
    if token.startswith("[$"):
        return token[2:-1].partition("-")[0]
    return "" if token[0] in "[_*#?," else token.removeprefix("\\").strip('"')


# Splits a cell's displayed text into what precedes the number, the number, and what follows it.
_PARTS: Final = re.compile(r"(.*?)((?:(?<![^\W\d])[.,])?[0-9](?:.*[0-9])?)(.*)", re.DOTALL).fullmatch
_CENTS_NOISE: Final = Decimal("1e-4")
_DIGITS_NOISE: Final = Decimal("1e-14")


class WorkbookCell(str):
    """A workbook cell's stored value as a string, with the text that the cell shows on screen in `shown`."""

    __slots__ = ("flaw", "shown")
    shown: str
    # Why the value cannot be trusted, such as STRUCK (struck through) or MERGED; "" if it can.
    flaw: str

    def __new__(cls, held: str, shown: str, flaw: str) -> Self:
        cell = super().__new__(cls, held)
        cell.shown = shown
        cell.flaw = flaw
        return cell


class NumberCell(WorkbookCell):
    """A workbook cell that stores a number. The string uses "." as its decimal separator, whatever the cell shows."""

    __slots__ = ()


def without_noise(digits: str, places: int) -> str:
    """Round away floating-point error from an amount: a spreadsheet computes 1050.10 - 1000 as 50.0999999999999.

    The amount is rounded to `places` decimals only if the difference is that tiny. Otherwise it is returned unchanged.
    """
    if len(digits.partition(".")[2]) <= places + 2:
        return digits
    minor = Decimal(digits).scaleb(places)
    whole = minor.to_integral_value()
    is_noise = abs(minor - whole) < _CENTS_NOISE + min(abs(minor) * _DIGITS_NOISE, 100 * _CENTS_NOISE)
    return f"{whole.scaleb(-places):f}" if is_noise and len(digits) < 28 else digits


def text_of(name: str, cell: str, *, is_amount: bool) -> str:
    """Return the text of a cell in the column `name`. Raises LineError if what the cell shows is misleading.

    An amount stays a NumberCell, for later checks. Any other cell becomes a plain str, which can be encoded and sent.
    """
    if not isinstance(cell, WorkbookCell):
        return cell
    is_text = name == "reference" or is_metadata_column(name)
    if cell.flaw and not (is_text and cell.flaw == MERGED):
        raise malformed(
            f"{name} {cell.flaw}: give the cell a plain value of its own. "
            "If the row is not to be paid, move it to another file"
        )
    if is_amount:
        return cell if isinstance(cell, NumberCell) else str(cell)
    if is_text:
        return cell.shown
    if name.startswith(KEY):
        return _text_of_key(cell)
    is_padded = cell.shown.startswith("0") and not cell.startswith("0")
    found = notation.split_amount(cell.shown)
    if cell.shown != cell and name.endswith(("id", "account")) and (is_padded or not _means(found, cell)):
        raise malformed(
            f"{name} is shown as {cell.shown[:64]!r}, but the cell holds {cell}. Enter the right one as text. If this "
            f"line was paid before, that was with {cell}"
        )
    return str(cell)


def _text_of_key(cell: WorkbookCell) -> str:
    # A CSV export of the sheet would have the shown text, and so another key.
    if normal_key(cell.shown) != normal_key(cell):
        raise malformed(
            f"the key is shown as {cell.shown[:64]!r}, but the cell holds {cell}. Enter the right one as text. If this "
            "line was paid before, enter the key with which it was paid"
        )
    return str(cell)


def check_amount(cell: NumberCell, amount: str, currency: str) -> None:
    """Raise AmountError if the cell shows a different amount or currency from the one that would be paid."""
    parts = _PARTS(cell.shown)
    if cell.shown == cell or (parts is None and not Decimal(amount)):
        return
    before, number, after = parts.groups() if parts else ("", "", "")
    if ("-" in before and not cell.startswith("-")) or not _means(notation.split_amount(number), amount):
        raise money.AmountError(
            f"it is shown as {cell.shown[:64]!r}, but the cell holds {cell}. Show it in full, or round it with ROUND"
        )
    for unit in re.split(r"[\s()-]+", f"{before} {after}"):
        if currency not in (notation.currencies_of(unit) or (currency,)):
            raise money.AmountError(f"it is shown in {unit}, but the currency is {currency}")


def _means(found: notation.WrittenAmount | None, digits: str) -> bool:
    return found is not None and Decimal(digits) in map(Decimal, found.readings.values())
