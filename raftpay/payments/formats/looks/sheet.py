"""The look of one sheet, and the text that a number format makes of a number (ECMA-376, 18.8.31). Pure."""

import operator
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import ROUND_HALF_UP, Context, Decimal
from functools import cache
from typing import Final, NamedTuple

UNCALCULATED: Final = "is a formula that was never calculated"
ERROR: Final = "shows an error"
STRUCK: Final = "is struck through"
MERGED: Final = "is merged with the cell above it"

# Formats that a file has only by number. Their currency sign is that of whoever opens it, and so says nothing.
_BUILT_IN: Final = {
    **dict.fromkeys((1, 3, 5, 6, 37, 38, 41, 42), "0"),
    **dict.fromkeys((2, 4, 7, 8, 39, 40, 43, 44), "0.00"),
    9: "0%",
    10: "0.00%",
}
_TOKEN: Final = re.compile(r'"[^"]*"|\[[^\]]*\]|[\\_*].|General|E[+-]|.', re.IGNORECASE | re.DOTALL)
_CONDITION: Final = re.compile(r"\[(<|>|=|<=|>=|<>)(-?[0-9]+\.?[0-9]*)\]").fullmatch
_TESTS: Final = dict(
    zip(
        ("<", ">", "=", "<=", ">=", "<>"),
        (operator.lt, operator.gt, operator.eq, operator.le, operator.ge, operator.ne),
        strict=True,
    )
)
_DIGITS: Final = ("0", "#", "?")
_ROUNDING: Final = Context(prec=1000, rounding=ROUND_HALF_UP)


class CellStyle(NamedTuple):
    """code: the number format; "" for General."""

    code: str = ""
    is_struck: bool = False


def styles_of(
    used: Iterable[tuple[int, int]], codes: Mapping[int, str], struck: Sequence[bool]
) -> dict[int, CellStyle]:
    """The styles that matter, by index. used: the number format and the font of each. struck: by font."""
    styles = (CellStyle(codes.get(code, _BUILT_IN.get(code, "")), any(struck[font : font + 1])) for code, font in used)
    return {at: style for at, style in enumerate(styles) if style.is_struck or style.code not in ("", "General", "@")}


@dataclass(slots=True)
class SheetDisplay:
    """Rows and columns count from 0.

    codes, texts: column -> row -> the number format of a cell, or its text if the file has that instead.
    flaws: row -> column -> why the cell's value is not what a person sees there.
    """

    hidden_rows: set[int] = field(default_factory=set)
    hidden_columns: set[int] = field(default_factory=set)
    codes: defaultdict[int, dict[int, str]] = field(default_factory=lambda: defaultdict(dict))
    texts: defaultdict[int, dict[int, str]] = field(default_factory=lambda: defaultdict(dict))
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
    """With a decimal point and without separators of thousands. Fractions and powers of ten stay as they are."""
    number = Decimal(digits)
    tokens = _section(code, number)
    places = [at for at, token in enumerate(tokens) if token in _DIGITS]
    if any(token.upper() in ("E+", "E-") for token in tokens) or {"?", "/"} <= set(tokens):
        return digits
    sign, number, digits = "-" * (number < 0 and len(_sections(code)) == 1), abs(number), digits.removeprefix("-")
    text = [digits if token.lower() in ("general", "@") else _literal(token) for token in tokens]
    if not places:
        return sign + "".join(text).strip()
    point = tokens.index(".") if "." in tokens else len(tokens)
    before, after = [at for at in places if at < point], [at for at in places if at > point]
    number = number.scaleb(2 * tokens.count("%") - 3 * tokens[(before or places)[-1] :].count(","))
    whole, _, decimals = f"{_ROUNDING.quantize(number, Decimal(1).scaleb(-len(after))):f}".partition(".")
    whole, decimals = whole.lstrip("0"), decimals.rstrip("0")
    for at in reversed(before):
        text[at], whole = whole[-1:] or text[at], whole[:-1]
    for at, digit in zip(after, decimals, strict=False):
        text[at] = digit
    text.insert(min(places[0], point), whole)
    return sign + "".join(text).strip()


def _section(code: str, number: Decimal) -> list[str]:
    sections = _sections(code)
    if not any(condition for condition, _ in sections):
        wanted = 0 if number > 0 else 1 if number < 0 else 2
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
