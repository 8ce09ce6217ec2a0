"""Throughput over time as text: block characters if they can be shown, otherwise plain ASCII. Pure.

Lines consist of pieces with an ink, so that the command line can colour them and a file can do without.
"""

import math
from collections.abc import Sequence
from enum import StrEnum
from itertools import groupby
from typing import Final, NamedTuple

from raftpay.lab.charts.canvas import rate_label, seconds_label, ticks, ticks_within
from raftpay.lab.charts.timeline import ChartMark, MarkKind, Series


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
    text: str
    ink: Ink


# From the lowest to the full cell.
_BARS: Final = "▁▂▃▄▅▆▇█"
_MARKS: Final = {
    MarkKind.KILLED: "✗",
    MarkKind.ELECTED: "★",
    MarkKind.STARTED: "▲",
    MarkKind.CAUGHT_UP: "●",
    MarkKind.PAID: "■",
}
# What replaces each of them if only ASCII can be shown.
_ASCII: Final = str.maketrans("▁▂▃▄▅▆▇█✗★▲●■│└┤─┴┊·", "...::###KESCP|++-+|/")
WIDTH_MIN: Final = 40
_LABEL_COLUMNS: Final = 7

InkedLine = list[Inked]


def columns_of(width: int) -> int:
    """How many buckets fit into a plot of this width, one per column."""
    return max(width, WIDTH_MIN) - _LABEL_COLUMNS - 1


def draw(
    series: Series, marks: Sequence[ChartMark], *, width: int, height: int = 10, is_unicode: bool
) -> list[InkedLine]:
    """The lines of a plot at most `width` columns wide: `height` rows of bars, an axis, and a legend of the marks.

    series: of at most `columns_of(width)` buckets, one per column.
    """
    columns = len(series.counts)
    assert columns <= columns_of(width), f"{columns} buckets do not fit into {width} columns"
    rate_ticks = ticks(max(series.rates), count_max=max(2, height // 3))
    marked = _columns_of_marks(series, marks)
    lines = [[Inked("payments/s".rjust(_LABEL_COLUMNS), Ink.AXIS)], _mark_row(marked, columns)]
    for row in range(height, 0, -1):
        lines.append(_bar_row(series, marked, row / height * rate_ticks[-1], rate_ticks, height=height))
    lines.extend(_time_axis(series))
    lines.extend(_legend(marks, width))
    if is_unicode:
        return lines
    return [[Inked(piece.text.translate(_ASCII), piece.ink) for piece in line] for line in lines]


def _columns_of_marks(series: Series, marks: Sequence[ChartMark]) -> dict[int, ChartMark]:
    """Each mark's column. Two marks in one bucket are placed side by side, the later one to the right if possible."""
    last = len(series.counts) - 1
    placed: dict[int, ChartMark] = {}
    for mark in sorted(marks, key=lambda mark: mark.at_s):
        wanted = min(max(0, int(mark.at_s / series.bucket_s)), last)
        free = [column for column in range(last + 1) if column not in placed]
        if free:
            # The nearest free column; of two equally near, the one to the right.
            placed[min(free, key=lambda column: (abs(column - wanted), -column))] = mark
    return placed


def _mark_row(marked: dict[int, ChartMark], columns: int) -> InkedLine:
    cells = [Inked(" ", Ink.PLAIN)] * columns
    for column, mark in marked.items():
        cells[column] = Inked(_MARKS[mark.kind], Ink(mark.kind))
    return [Inked(" " * (_LABEL_COLUMNS + 1), Ink.PLAIN), *_joined(cells)]


def _bar_row(
    series: Series, marked: dict[int, ChartMark], top: float, rate_ticks: list[float], *, height: int
) -> InkedLine:
    """One row of cells, whose upper edge is at the rate `top`."""
    row_rate = rate_ticks[-1] / height
    # A label goes to the row whose upper edge is nearest to it.
    label = next((rate_label(tick) for tick in rate_ticks[1:] if abs(tick - top) <= row_rate / 2 - 1e-9), None)
    axis = (label or "").rjust(_LABEL_COLUMNS - 1) + " " + ("│" if label is None else "┤")
    cells = []
    for column, rate in enumerate(series.rates):
        cell = _cell(rate, top - row_rate, row_rate)
        mark = marked.get(column)
        if mark is not None:
            cells.append(Inked(cell if cell != " " else "┊", Ink(mark.kind)))
        else:
            cells.append(Inked(cell, Ink.BAR))
    return [Inked(axis, Ink.AXIS), *_joined(cells)]


def _cell(rate: float, bottom: float, row_rate: float) -> str:
    """How full a cell is that covers `row_rate` upwards from `bottom`."""
    if rate <= bottom:
        return " "
    # Rounded up, so that even the lowest throughput is visible.
    level = math.ceil((rate - bottom) / row_rate * len(_BARS) - 1e-9)
    return _BARS[min(level, len(_BARS)) - 1]


def _time_axis(series: Series) -> list[InkedLine]:
    columns = len(series.counts)
    floor = ["─"] * columns
    labels = [" "] * (columns + _LABEL_COLUMNS + 1)
    for tick in ticks_within(series.end_s, count_max=max(2, columns // 9)):
        column = round(tick / series.bucket_s)
        text = seconds_label(tick)
        start = max(0, _LABEL_COLUMNS + column - len(text) // 2)
        if start + len(text) > len(labels):
            continue
        labels[start : start + len(text)] = text
        if 0 < column < columns:
            floor[column] = "┴"
    zero = "0".rjust(_LABEL_COLUMNS - 1) + " " + "└"
    return [[Inked(zero + "".join(floor), Ink.AXIS)], [Inked("".join(labels), Ink.AXIS)]]


def _legend(marks: Sequence[ChartMark], width: int) -> list[InkedLine]:
    """The name and time of each mark, as many per line as fit."""
    lines: list[InkedLine] = []
    between, used = " · ", width
    for mark in sorted(marks, key=lambda mark: mark.at_s):
        text = f" {mark.label} {mark.at_s:.2f} s"
        if used + len(between) + 1 + len(text) > width:
            lines.append([])
            used = 0
        else:
            lines[-1].append(Inked(between, Ink.AXIS))
            used += len(between)
        lines[-1].extend((Inked(_MARKS[mark.kind], Ink(mark.kind)), Inked(text, Ink.PLAIN)))
        used += 1 + len(text)
    return lines


def _joined(cells: Sequence[Inked]) -> InkedLine:
    """Joins neighbours with the same ink."""
    return [Inked("".join(cell.text for cell in run), ink) for ink, run in groupby(cells, key=lambda cell: cell.ink)]
