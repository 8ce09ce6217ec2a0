"""The texts and tables that commands print, and their layout if it needs neither colours nor wrapping.

The library rich takes longer to load than most commands take to run. So these classes only hold what is to be shown,
and output.py gives it to rich only if the output is a terminal or does not fit. Styles have rich's names.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Self

lazy import rich.cells
lazy import rich.text

from raftpay_cli.streams import printable

# rich drops these characters from a text: bell, backspace, vertical tab, form feed and carriage return.
_DROPPED: Final = dict.fromkeys(b"\a\b\v\f\r")
# A column ends with a space of padding, and another space separates it from the next.
GAP: Final = "  "


class Span(NamedTuple):
    """The style of the characters from `start` up to `end`."""

    start: int
    end: int
    style: str


class Text:
    """A text with a style. Its `spans` add styles to parts of it."""

    __slots__ = ("plain", "spans", "style")

    def __init__(self, plain: str = "", style: str = "", spans: Sequence[Span] = ()) -> None:
        self.plain = plain if plain.isprintable() else plain.translate(_DROPPED)
        self.style = style
        self.spans = spans

    @classmethod
    def assemble(cls, *pieces: str | tuple[str, str] | Text) -> Self:
        """Join texts, each of which keeps its styles. A pair is a text and its style."""
        plain = ""
        spans = []
        for piece in pieces:
            pair_or_text = (piece, "") if isinstance(piece, str) else piece
            text = pair_or_text if isinstance(pair_or_text, Text) else Text(*pair_or_text)
            offset = len(plain)
            plain += text.plain
            if text.style and text.plain:
                spans.append(Span(offset, len(plain), text.style))
            spans += [Span(offset + span.start, offset + span.end, span.style) for span in text.spans]
        return cls(plain, spans=spans)

    def __str__(self) -> str:
        return self.plain

    def __rich__(self) -> rich.text.Text:
        return rich.text.Text(self.plain, self.style, spans=[rich.text.Span(*span) for span in self.spans])

    def try_plain(self, width_max: int) -> str | None:
        """Return the lines as rich would print them without colours, or None if one may have to be wrapped."""
        # No character is wider than two cells.
        length_max = width_max if self.plain.isascii() else width_max // 2
        return f"{self.plain}\n" if max(map(len, self.plain.split("\n"))) <= length_max else None


def literal_text(value: str | Text) -> Text:
    """Return the value with control characters escaped. Only a `Text` keeps its newlines."""
    if isinstance(value, str):
        return Text(printable(value))
    safe = printable(value.plain, kept="\n")
    return value if safe == value.plain else Text(safe, style=value.style)


class TableColumn(NamedTuple):
    header: str
    is_right_aligned: bool = False
    may_wrap: bool = True


class Table:
    """A table whose cells are printed literally, so that user text cannot inject markup or control characters.

    A table without `has_head` shows a name and its value on each line.
    """

    def __init__(self, columns: Sequence[TableColumn], *, title: str | None = None, has_head: bool = True) -> None:
        self.layout = columns
        self.title: str | None = title
        self.has_head = has_head
        self.cells: list[list[Text]] = []

    def add_row(self, *cells: str | Text) -> None:
        """Add a row. If it has too few cells, the last ones are empty."""
        self.cells.append([*map(literal_text, cells), *[Text()] * (len(self.layout) - len(cells))])

    def try_widths(self, width_max: int) -> list[int] | None:
        """Return the width of each column's widest cell, or None if the rows need rich's layout."""
        if not self.cells or max(map(len, self.cells)) > len(self.layout):
            return None
        widths = []
        for column, cells in zip(self.layout, zip(*self.cells, strict=True), strict=True):
            texts = [column.header, *(cell.plain for cell in cells)]
            # This excludes line breaks, and joiners, which make a character's width depend on its neighbours.
            if not "".join(texts).isprintable() or any(cell.spans for cell in cells):
                return None
            widths.append(max(map(_width_of, texts)))
        return widths if all(widths) and self._total_width(widths) <= width_max else None

    def _total_width(self, widths: Sequence[int]) -> int:
        return sum(widths) + len(GAP) * (len(widths) - 1) + self.has_head

    def padded(self, texts: Sequence[str], widths: Sequence[int]) -> Iterator[str]:
        """Yield the texts of a row, each filled up to the width of its column."""
        for text, column, width in zip(texts, self.layout, widths, strict=True):
            if column.is_right_aligned:
                yield " " * (width - _width_of(text.rstrip())) + text.rstrip()
            else:
                yield text + " " * (width - _width_of(text))

    def try_plain(self, width_max: int) -> str | None:
        """Return the lines as rich would print them in Unicode without colours, or None if they need its layout."""
        widths = self.try_widths(width_max)
        if widths is None:
            return None
        rows = [GAP.join(self.padded([cell.plain for cell in cells], widths)) for cells in self.cells]
        if not self.has_head:
            return "".join(f"{row}\n" for row in rows)
        width = self._total_width(widths)
        title = self.title or ""
        if not (title.isascii() and title.isprintable() and len(title) <= width):
            return None
        header = GAP.join(self.padded([column.header for column in self.layout], widths))
        lines = [f"{header} ", "─" * width, *(f"{row} " for row in rows)]
        if title:
            lines.insert(0, title.ljust(width))
        return "".join(f"{line}\n" for line in lines)


def _width_of(text: str) -> int:
    """Return how many cells of a terminal a printable text takes."""
    return len(text) if text.isascii() else rich.cells.cell_len(text)
