"""Draws a benchmark's latencies as an SVG file, with one row for each load.

Each row has two plots: latency over time, and the distribution of latencies. The latency axis is logarithmic, because a
call during a cluster pause takes about a hundred times as long as a normal call.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftpay_lab.charts.canvas import head, seconds_label, text_at, ticks_within
from raftpay_lab.charts.histogram import Latencies, merged, milliseconds, percentile_ms
from raftpay_lab.charts.timeline import ChartMark, TimeSpan

# The layout, in pixels. The first row starts at _TOP. In each row, the plot over time starts at _LEFT, and the
# histogram's bars are to its right.
_TOP: Final = 92
_ROW_HEIGHT: Final = 250
_PLOT_HEIGHT: Final = 176
_LEFT: Final = 78
_TIME_PLOT_RIGHT: Final = 660
_BARS_LEFT: Final = 690
_BARS_RIGHT: Final = 830
# The height in pixels of one bar in the latency distribution.
_BAR: Final = 4
# Maps each percentile that is drawn as a line to the opacity of that line.
_LINES: Final = {0.5: 1.0, 0.99: 0.5}
# Maps each label beside the histogram to its percentile.
_LABELLED_PERCENTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999, "max": 1.0}
_TEXT_HEIGHT: Final = 13
_SUBTITLE: Final = "How long calls took: lines for half of them and for 99 of 100, an area up to the slowest"


@dataclass(frozen=True, slots=True)
class LatencyRow:
    """The measurements of one load. `marks` are events to show, such as a change of leader."""

    title: str
    slice_s: float
    # One latency histogram for each interval of `slice_s` seconds.
    slices: Sequence[Latencies]
    marks: Sequence[ChartMark]

    @property
    def end_s(self) -> float:
        return self.slice_s * max(1, len(self.slices))

    @property
    def silences(self) -> list[TimeSpan]:
        """Return the cluster's pauses: periods without any answer that last more than twice the p90 latency."""
        gaps: list[TimeSpan] = []
        for number, latencies in enumerate(self.slices):
            if not latencies:
                begin_s = number * self.slice_s
                # An empty slice right after another one extends that gap.
                if gaps and gaps[-1].end_s == begin_s:
                    begin_s = gaps.pop().start_s
                gaps.append(TimeSpan(begin_s, (number + 1) * self.slice_s))
        p90_ms = percentile_ms(merged(self.slices), 0.9) or 0.0
        return [silence for silence in gaps if silence.length_s * 1000 > 2 * p90_ms]


class _Frame:
    """Converts seconds and milliseconds to pixel positions within one row's plot."""

    def __init__(self, row: LatencyRow, top: float, low_ms: float, high_ms: float) -> None:
        self.top = top
        self.bottom = top + _PLOT_HEIGHT
        self._end_s = row.end_s
        self._low = math.log10(low_ms)
        self._high = math.log10(high_ms)

    def x(self, at_s: float) -> float:
        return _LEFT + min(max(at_s / self._end_s, 0.0), 1.0) * (_TIME_PLOT_RIGHT - _LEFT)

    def y(self, latency_ms: float) -> float:
        share = (math.log10(latency_ms) - self._low) / (self._high - self._low)
        return self.bottom - min(max(share, 0.0), 1.0) * _PLOT_HEIGHT


def render_latencies(rows: Sequence[LatencyRow], *, title: str) -> str:
    """Return the latency chart as the text of a complete SVG file."""
    parts = [head(title, _SUBTITLE, height=_TOP + _ROW_HEIGHT * len(rows))]
    for number, row in enumerate(rows):
        parts.extend(_row(row, _TOP + number * _ROW_HEIGHT))
    return "\n".join([*parts, "</svg>"]) + "\n"


def _row(row: LatencyRow, top: float) -> list[str]:
    """Return the SVG elements of one load's row, whose title is at the height `top`."""
    total = merged(row.slices)
    parts = [text_at(_LEFT, top, row.title, "label ink", "start")]
    if not total:
        return [*parts, text_at(_LEFT, top + 24, "nothing was answered", "quiet", "start")]
    scale = _log_ticks(milliseconds(min(total)), milliseconds(max(total)))
    frame = _Frame(row, top + 14, scale[0], scale[-1])
    return [*parts, *_axes(frame, row, scale), *_over_time(frame, row), *_marks(frame, row), *_histogram(frame, total)]


def _log_ticks(low_ms: float, high_ms: float) -> list[float]:
    """Return the ticks of a logarithmic axis (1, 2, 5, 10 and so on) that covers `low_ms` to `high_ms`."""
    powers = range(math.floor(math.log10(low_ms)), math.ceil(math.log10(high_ms)) + 1)
    steps = [round(digit * 10.0**power, 9) for power in powers for digit in (1, 2, 5)]
    first = max(number for number, step in enumerate(steps) if step <= low_ms)
    last = min(number for number, step in enumerate(steps) if step >= high_ms)
    return steps[first : max(last, first + 1) + 1]


def _axes(frame: _Frame, row: LatencyRow, scale: Sequence[float]) -> list[str]:
    parts = []
    for latency_ms in scale:
        y = frame.y(latency_ms)
        kind = "axis" if latency_ms == scale[0] else "grid"
        parts.append(f'<line class="{kind}" x1="{_LEFT}" y1="{y:.1f}" x2="{_BARS_RIGHT}" y2="{y:.1f}"/>')
        # A long axis gets labels only at powers of ten, so that the labels do not crowd each other.
        if len(scale) <= 8 or f"{latency_ms:e}".startswith("1.0"):
            label = seconds_label(latency_ms / 1000) if latency_ms >= 1000 else f"{latency_ms:g} ms"
            parts.append(text_at(_LEFT - 10, y + 4, label, "tick quiet", "end"))
    for at_s in ticks_within(row.end_s, count_max=8):
        parts.append(text_at(frame.x(at_s), frame.bottom + 18, seconds_label(at_s), "tick quiet", "middle"))
    parts.append(text_at((_BARS_LEFT + _BARS_RIGHT) / 2, frame.bottom + 18, "calls", "quiet", "middle"))
    return parts


def _over_time(frame: _Frame, row: LatencyRow) -> list[str]:
    """Draw p50 and p99 over time as step lines, shade from p50 up to the slowest call, and shade the pauses.

    The lines have a hole where no call was answered.
    """
    parts = []
    for silence in row.silences:
        left = frame.x(silence.start_s)
        right = frame.x(silence.end_s)
        size = f'x="{left:.1f}" y="{frame.top:.1f}" width="{right - left:.1f}" height="{_PLOT_HEIGHT}"'
        parts.append(f'<rect class="silence" {size}/>')
    for number, latencies in enumerate(row.slices):
        if latencies:
            left = frame.x(number * row.slice_s)
            right = frame.x((number + 1) * row.slice_s)
            high, low = (frame.y(percentile_ms(latencies, share) or 0.0) for share in (1.0, 0.5))
            size = f'x="{left:.1f}" y="{high:.1f}" width="{right - left:.1f}" height="{low - high:.1f}"'
            parts.append(f'<rect class="area" {size}/>')
    for share, opacity in _LINES.items():
        path = []
        is_drawing = False
        for number, latencies in enumerate(row.slices):
            latency_ms = percentile_ms(latencies, share)
            if latency_ms is not None:
                left = frame.x(number * row.slice_s)
                right = frame.x((number + 1) * row.slice_s)
                # In an SVG path, M starts a new line, L continues the line, and H draws horizontally.
                path.append(f"{'L' if is_drawing else 'M'}{left:.1f} {frame.y(latency_ms):.1f}H{right:.1f}")
            is_drawing = latency_ms is not None
        parts.append(f'<path class="outline" stroke-opacity="{opacity}" d="{"".join(path)}"/>')
    return parts


def _marks(frame: _Frame, row: LatencyRow) -> list[str]:
    parts = []
    for mark in row.marks:
        x = frame.x(mark.at_s)
        is_label_left = x > (_LEFT + _TIME_PLOT_RIGHT) / 2
        parts.append(f'<line class="mark {mark.kind}" x1="{x:.1f}" y1="{frame.top}" x2="{x:.1f}" y2="{frame.bottom}"/>')
        text = f"{mark.label} · {mark.at_s:.1f} s"
        x, anchor = (x - 5, "end") if is_label_left else (x + 5, "start")
        parts.append(text_at(x, frame.top + 12, text, f"label {mark.kind}", anchor))
    return parts


def _histogram(frame: _Frame, total: Latencies) -> list[str]:
    """Draw the latency histogram and label its percentiles. Bar lengths are logarithmic, to keep rare calls visible."""
    calls_by_bar: dict[int, int] = {}
    for step, calls in total.items():
        bar = int((frame.bottom - frame.y(milliseconds(step))) / _BAR)
        calls_by_bar[bar] = calls_by_bar.get(bar, 0) + calls
    longest = math.log10(1 + max(calls_by_bar.values()))
    parts = []
    for bar, calls in sorted(calls_by_bar.items()):
        width = math.log10(1 + calls) / longest * (_BARS_RIGHT - _BARS_LEFT)
        size = f'x="{_BARS_LEFT}" y="{frame.bottom - (bar + 1) * _BAR:.1f}" width="{width:.1f}" height="{_BAR}"'
        parts.append(f'<rect class="area" {size}/>')
    label_y = frame.bottom + _TEXT_HEIGHT
    for name, share in _LABELLED_PERCENTILES.items():
        latency_ms = percentile_ms(total, share)
        assert latency_ms is not None
        # Move each label up far enough that it does not overlap the previous one.
        label_y = min(frame.y(latency_ms) + 4, label_y - _TEXT_HEIGHT)
        parts.append(text_at(_BARS_RIGHT + 8, label_y, f"{name} {short_ms(latency_ms)}", "tick ink", "start"))
    return parts


def short_ms(latency_ms: float) -> str:
    """Format a latency with about three significant digits, such as 1.24 ms, 98.1 ms or 1,230 ms."""
    decimals = max(0, 2 - math.floor(math.log10(max(latency_ms, 0.01))))
    return f"{latency_ms:,.{min(decimals, 3)}f} ms"
