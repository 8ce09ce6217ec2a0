"""Draws throughput over time as text for a terminal, in Unicode block characters or in plain ASCII.

Each line is a list of text pieces. Each piece has an `Ink`, a style name that the command line maps to a colour.

`raftpay demo` prints this chart. Each column is one time bucket of a `Series`. A *mark* is an event, such as the kill
of the leader, and is shown as a symbol above its column.
"""

import math
from collections.abc import Sequence
from enum import StrEnum
from itertools import groupby
from typing import Final, NamedTuple

from raftpay_lab.charts.canvas import rate_label, seconds_label, ticks, ticks_within
from raftpay_lab.charts.timeline import ChartMark, MarkKind, Series


class Ink(StrEnum):
    PLAIN = "plain"
    BAR = "bar"
    AXIS = "axis"
    KILLED = "killed"
    ELECTED = "elected"
    STARTED = "started"
    CAUGHT_UP = "caught_up"
    PAID = "paid"


class Inked(NamedTuple):
    """A piece of text with one style."""

    text: str
    ink: Ink


_BARS: Final = "▁▂▃▄▅▆▇█"
_MARKS: Final = {
    MarkKind.KILLED: "✗",
    MarkKind.ELECTED: "★",
    MarkKind.STARTED: "▲",
    MarkKind.CAUGHT_UP: "●",
    MarkKind.PAID: "■",
}
# This table replaces each Unicode symbol with an ASCII one, for terminals that cannot show Unicode.
_ASCII: Final = str.maketrans("▁▂▃▄▅▆▇█✗★▲●■│└┤─┴┊·", "...::###KESCP|++-+|/")
WIDTH_MIN: Final = 40
# The width of the rate labels at the left. The vertical axis takes one more column.
_LABEL_COLUMNS: Final = 7

InkedLine = list[Inked]


def columns_of(width: int) -> int:
    """Return how many time buckets fit into a chart of this width, at one bucket per column."""
    return max(width, WIDTH_MIN) - _LABEL_COLUMNS - 1


def draw(
    series: Series, marks: Sequence[ChartMark], *, width: int, height: int = 10, is_unicode: bool
) -> list[InkedLine]:
    """Return the lines of a chart at most `width` columns wide, with `height` rows of bars, a time axis and a legend.

    `series` must have at most `columns_of(width)` buckets, because each bucket takes one column.
    """
    columns = len(series.counts)
    assert columns <= columns_of(width), f"{columns} buckets do not fit into {width} columns"
    rate_ticks = ticks(max(series.rates), count_max=max(2, height // 3))
    marks_by_column = _columns_of_marks(series, marks)
    lines = [[Inked("payments/s".rjust(_LABEL_COLUMNS), Ink.AXIS)], _mark_row(marks_by_column, columns)]
    for row in range(height, 0, -1):
        lines.append(_bar_row(series, marks_by_column, row / height * rate_ticks[-1], rate_ticks, height=height))
    lines.extend(_time_axis(series))
    lines.extend(_legend(marks, width))
    if is_unicode:
        return lines
    return [[Inked(piece.text.translate(_ASCII), piece.ink) for piece in line] for line in lines]


def _columns_of_marks(series: Series, marks: Sequence[ChartMark]) -> dict[int, ChartMark]:
    """Give each event marker its own column, as near as possible to the column of its time."""
    last = len(series.counts) - 1
    placed: dict[int, ChartMark] = {}
    for mark in sorted(marks, key=lambda mark: mark.at_s):
        wanted = min(max(0, int(mark.at_s / series.bucket_s)), last)
        free = [column for column in range(last + 1) if column not in placed]
        if free:
            # Of two equally near columns, take the right-hand one, so that the markers stay in time order.
            placed[min(free, key=lambda column: (abs(column - wanted), -column))] = mark
    return placed


def _mark_row(marks_by_column: dict[int, ChartMark], columns: int) -> InkedLine:
    cells = [Inked(" ", Ink.PLAIN)] * columns
    for column, mark in marks_by_column.items():
        cells[column] = Inked(_MARKS[mark.kind], Ink(mark.kind))
    return [Inked(" " * (_LABEL_COLUMNS + 1), Ink.PLAIN), *_joined(cells)]


def _bar_row(
    series: Series, marks_by_column: dict[int, ChartMark], top: float, rate_ticks: list[float], *, height: int
) -> InkedLine:
    """Return one text line of the bars. `top` is the payment rate at the upper edge of that line."""
    rate_per_row = rate_ticks[-1] / height
    # Show an axis label on this line if its value is within half a line of the line's upper edge.
    label = next((rate_label(tick) for tick in rate_ticks[1:] if abs(tick - top) <= rate_per_row / 2 - 1e-9), None)
    axis = (label or "").rjust(_LABEL_COLUMNS - 1) + " " + ("│" if label is None else "┤")
    cells = []
    for column, rate in enumerate(series.rates):
        cell = _cell(rate, top - rate_per_row, rate_per_row)
        mark = marks_by_column.get(column)
        if mark is not None:
            cells.append(Inked(cell if cell != " " else "┊", Ink(mark.kind)))
        else:
            cells.append(Inked(cell, Ink.BAR))
    return [Inked(axis, Ink.AXIS), *_joined(cells)]


def _cell(rate: float, bottom: float, rate_per_row: float) -> str:
    """Return the character for one cell of a bar. The cell spans `rate_per_row` upwards from the rate `bottom`."""
    if rate <= bottom:
        return " "
    # Round up, so that even the lowest throughput is visible.
    level = math.ceil((rate - bottom) / rate_per_row * len(_BARS) - 1e-9)
    return _BARS[min(level, len(_BARS)) - 1]


def _time_axis(series: Series) -> list[InkedLine]:
    """Return the two lines below the bars: the time axis with its ticks, and their labels."""
    columns = len(series.counts)
    axis_line = ["─"] * columns
    labels = [" "] * (columns + _LABEL_COLUMNS + 1)
    for tick in ticks_within(series.end_s, count_max=max(2, columns // 9)):
        column = round(tick / series.bucket_s)
        text = seconds_label(tick)
        start = max(0, _LABEL_COLUMNS + column - len(text) // 2)
        if start + len(text) > len(labels):
            continue
        labels[start : start + len(text)] = text
        if 0 < column < columns:
            axis_line[column] = "┴"
    zero = "0".rjust(_LABEL_COLUMNS - 1) + " " + "└"
    return [[Inked(zero + "".join(axis_line), Ink.AXIS)], [Inked("".join(labels), Ink.AXIS)]]


def _legend(marks: Sequence[ChartMark], width: int) -> list[InkedLine]:
    """Return the legend, which gives the label and time of each mark, with as many marks per line as fit."""
    lines: list[InkedLine] = []
    separator = " · "
    # Begin as if a line were full, so that the first mark starts a new line.
    used_columns = width
    for mark in sorted(marks, key=lambda mark: mark.at_s):
        text = f" {mark.label} {mark.at_s:.2f} s"
        if used_columns + len(separator) + 1 + len(text) > width:
            lines.append([])
            used_columns = 0
        else:
            lines[-1].append(Inked(separator, Ink.AXIS))
            used_columns += len(separator)
        lines[-1].extend((Inked(_MARKS[mark.kind], Ink(mark.kind)), Inked(text, Ink.PLAIN)))
        used_columns += 1 + len(text)
    return lines


def _joined(cells: Sequence[Inked]) -> InkedLine:
    """Merge adjacent characters that have the same style into one piece of text."""
    return [Inked("".join(cell.text for cell in run), ink) for ink, run in groupby(cells, key=lambda cell: cell.ink)]
