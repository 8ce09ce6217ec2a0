"""Prints a table of parts.py with the library rich, for a terminal or if its cells must wrap."""

import re
from collections.abc import Iterator
from copy import copy
from dataclasses import replace
from typing import Final

from rich import box
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.segment import Segment
from rich.table import Column, Table

from raftpay_cli import parts

# A table column that is allowed to wrap is never made narrower than this many characters.
FOLDED_WIDTH_MIN: Final = 8
_NUMBER: Final = re.compile(r"[-+]?[0-9][0-9.,]*")


class SafeTable(Table):
    """A rich table in the style that all commands use. On a narrow terminal its cells wrap, and no text is cut off."""

    def __init__(self, source: parts.Table) -> None:
        self._source = source
        if source.has_head:
            super().__init__(
                box=box.SIMPLE_HEAD,
                title=source.title,
                title_justify="left",
                header_style="bold",
                show_edge=False,
                padding=(0, 1, 0, 0),
            )
            for column in source.layout:
                self.add_column(
                    parts.Text(column.header).__rich__(),
                    justify="right" if column.is_right_aligned else "left",
                    overflow="fold",
                    no_wrap=not column.may_wrap,
                )
        else:
            super().__init__(box=None, show_header=False, pad_edge=False, padding=(0, len(parts.GAP), 0, 0))
            self.add_column(style="bold", no_wrap=True)
            self.add_column(overflow="fold")
        for cells in source.cells:
            self.add_row(*(cell.__rich__() for cell in cells))

    def width_min(self) -> int:
        """Return the smallest table width at which no number is truncated or wrapped."""
        # rich narrows all columns that may wrap to one width, so the longest number in any of them sets that width.
        wrapping = [column for column in self.columns if not column.no_wrap]
        words = (word for column in wrapping for word in " ".join(_column_lines(column)).split())
        wrapped_width = max([FOLDED_WIDTH_MIN, *map(len, filter(_NUMBER.fullmatch, words))])
        width = len(self.columns) - 1  # The separators.
        for column in self.columns:
            widest = max(map(cell_len, _column_lines(column)), default=0)
            width += self.padding[1] + (widest if column.no_wrap else min(widest, wrapped_width))
        return width

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Leave only the head to rich if no cell wraps, because rich takes a tenth of a millisecond for each cell."""
        # Without Unicode, rich separates the columns with bars instead of spaces.
        widths = None if options.ascii_only or self.box is None else self._source.try_widths(options.max_width)
        if widths is None:
            yield from super().__rich_console__(console, options)
            return
        head = copy(self)
        head.rows = []
        head.columns = [replace(column.copy(), width=width) for column, width in zip(self.columns, widths, strict=True)]
        yield from Table.__rich_console__(head, console, options)
        yield from self._unwrapped_rows(console, widths)

    def _unwrapped_rows(self, console: Console, widths: list[int]) -> Iterator[Segment]:
        for cells in self._source.cells:
            unstyled = ""
            for cell, text in zip(cells, self._source.padded([cell.plain for cell in cells], widths), strict=True):
                if cell.style:
                    yield Segment(unstyled)
                    yield Segment(text, console.get_style(cell.style))
                    unstyled = parts.GAP
                else:
                    unstyled += text + parts.GAP
            yield Segment(unstyled[:-1])
            yield Segment.line()


def _column_lines(column: Column) -> list[str]:
    return [line for cell in (column.header, *column.cells) for line in str(cell).splitlines()]
