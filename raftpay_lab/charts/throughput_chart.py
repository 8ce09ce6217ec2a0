"""Draws throughput over time as an SVG file, for the demo and the drill reports.

The chart shades the outage, labels each event at its time, and shows periods such as faults in rows below the plot.
Text widths are only estimated, so labels get some extra space.
"""

from collections.abc import Callable, Sequence
from html import escape
from typing import Final, NamedTuple

from raftpay_lab.charts.canvas import WIDTH, head, rate_label, seconds_label, text_at, ticks, ticks_within
from raftpay_lab.charts.timeline import Band, ChartMark, Series, TimeSpan

HEIGHT: Final = 460
# Only this many of the latest events get a label, because more would crowd out the plot. The others get only a line.
LABELS_MAX: Final = 8
# The edges of the plot. All positions and sizes are in pixels.
_LEFT: Final = 78
_RIGHT: Final = WIDTH - 28
_BOTTOM: Final = HEIGHT - 58
# The pixels reserved at the top of the chart for the title and subtitle.
_HEADER_HEIGHT: Final = 74
_LABEL_ROW_HEIGHT: Final = 19
_BAND_HEIGHT: Final = 24
# The assumed width in pixels of one character in a 12 px sans-serif font, slightly above the average.
_CHARACTER_WIDTH: Final = 6.7
_LABEL_GAP: Final = 5


class PlacedLabel(NamedTuple):
    """An event's label with its position. `x` is the position of the event's vertical line."""

    mark: ChartMark
    x: float
    text: str
    # Labels are stacked in rows above the plot. Row 0 is the lowest.
    row: int
    # Whether the label is to the left of the vertical line that marks the event.
    is_left: bool


class PlotFrame(NamedTuple):
    """Converts seconds and payments per second to pixel positions in the plot."""

    top: float
    end_s: float
    rate_max: float

    def x(self, at_s: float) -> float:
        return _LEFT + min(max(at_s / self.end_s, 0.0), 1.0) * (_RIGHT - _LEFT)

    def y(self, rate: float) -> float:
        return _BOTTOM - rate / self.rate_max * (_BOTTOM - self.top)


def render(
    series: Series,
    marks: Sequence[ChartMark],
    silence: TimeSpan | None,
    *,
    title: str,
    subtitle: str,
    bands: Sequence[Band] = (),
    since: str = "the first acknowledgement",
    unit: str = "payments per second",
) -> str:
    """Return the throughput chart as the text of a complete SVG file.

    `silence` is the outage to shade, if any. Each of `bands` becomes a row below the plot, and needs a short name.
    `since` completes the time axis's caption "seconds since …", and `unit` is the caption of the vertical axis.
    """
    rate_ticks = ticks(max(series.rates), count_max=5)
    ordered = sorted(marks, key=lambda mark: mark.at_s)
    # The plot's top depends on how many rows the labels need. So place them first, with a frame that only gives x.
    labels = place_labels(ordered[-LABELS_MAX:], lambda at_s: PlotFrame(0, series.end_s, 1).x(at_s))
    rows = 1 + max((label.row for label in labels), default=0)
    frame = PlotFrame(_HEADER_HEIGHT + rows * _LABEL_ROW_HEIGHT + 8, series.end_s, rate_ticks[-1])
    parts = [
        head(title, subtitle, height=HEIGHT + len(bands) * _BAND_HEIGHT),
        _axes(frame, series, rate_ticks, since, unit),
        _outage_shading(frame, silence) if silence is not None else "",
        _bars(frame, series),
        _outage_label(frame, silence) if silence is not None else "",
        *(_unlabelled_mark(frame, mark) for mark in ordered[:-LABELS_MAX]),
        *(_label(frame, label) for label in labels),
        *(_band(frame, HEIGHT + number * _BAND_HEIGHT, band) for number, band in enumerate(bands)),
        "</svg>",
    ]
    return "\n".join(part for part in parts if part) + "\n"


def place_labels(marks: Sequence[ChartMark], x_of: Callable[[float], float]) -> list[PlacedLabel]:
    """Position the label of each event, so that it overlaps no other label and no other event's vertical line.

    Labels are stacked in rows above the plot, and a line runs from each label down to the plot. A label that would
    cross another event's line is therefore put in a higher row than that event's label. A label goes to the right of
    its own line, except near the chart's right edge.
    """
    ordered = sorted(marks, key=lambda mark: mark.at_s)
    texts = [f"{mark.label} · {mark.at_s:.2f} s" for mark in ordered]
    xs = [x_of(mark.at_s) for mark in ordered]
    widths = [_LABEL_GAP + len(text) * _CHARACTER_WIDTH for text in texts]
    # Find the first label that goes to the left of its line. Going backwards, a label must do so if it would cross the
    # plot's right edge, or the line of a label that goes to the left.
    first_left = len(ordered)
    edge = float(_RIGHT)
    while first_left > 0 and xs[first_left - 1] + widths[first_left - 1] > edge:
        first_left -= 1
        edge = xs[first_left]
    rows: dict[int, int] = {}
    x_ranges: dict[int, tuple[float, float]] = {}
    # Give each label the row above all placed labels that it overlaps. Labels that extend to the right are placed from
    # right to left, and the others from left to right.
    for number in (*reversed(range(first_left)), *range(first_left, len(ordered))):
        is_left = number >= first_left
        x_range = (xs[number] - widths[number], xs[number]) if is_left else (xs[number], xs[number] + widths[number])
        overlapped_rows = [
            rows[other] for other in rows if x_ranges[other][0] <= x_range[1] and x_range[0] <= x_ranges[other][1]
        ]
        rows[number] = max(overlapped_rows, default=-1) + 1
        x_ranges[number] = x_range
    return [
        PlacedLabel(mark, xs[number], texts[number], rows[number], number >= first_left)
        for number, mark in enumerate(ordered)
    ]


def _axes(frame: PlotFrame, series: Series, rate_ticks: Sequence[float], since: str, unit: str) -> str:
    parts = []
    for rate in rate_ticks:
        y = frame.y(rate)
        kind = "axis" if rate == 0 else "grid"
        parts.append(f'<line class="{kind}" x1="{_LEFT}" y1="{y:.1f}" x2="{_RIGHT}" y2="{y:.1f}"/>')
        parts.append(text_at(_LEFT - 10, y + 4, rate_label(rate), "tick quiet", "end"))
    for at_s in ticks_within(frame.end_s, count_max=10):
        x = frame.x(at_s)
        parts.append(f'<line class="axis" x1="{x:.1f}" y1="{_BOTTOM}" x2="{x:.1f}" y2="{_BOTTOM + 5}"/>')
        parts.append(text_at(x, _BOTTOM + 20, seconds_label(at_s), "tick quiet", "middle"))
    parts.append(text_at((_LEFT + _RIGHT) / 2, HEIGHT - 14, f"seconds since {since}", "quiet", "middle"))
    middle = (frame.top + _BOTTOM) / 2
    width = seconds_label(series.bucket_s) if series.bucket_s >= 1 else f"{series.bucket_s * 1000:g} ms"
    unit += f", each {width}"
    parts.append(
        f'<text class="quiet" text-anchor="middle" transform="translate(20 {middle:.1f}) rotate(-90)">{unit}</text>'
    )
    return "\n".join(parts)


def _bars(frame: PlotFrame, series: Series) -> str:
    """Draw the throughput as steps rather than a smooth curve, so that no values are invented between measurements."""
    points = []
    for number, rate in enumerate(series.rates):
        y = frame.y(rate)
        points.append(f"{frame.x(number * series.bucket_s):.1f},{y:.1f}")
        points.append(f"{frame.x((number + 1) * series.bucket_s):.1f},{y:.1f}")
    line = " ".join(points)
    corners = f"{frame.x(0):.1f},{_BOTTOM} {line} {frame.x(frame.end_s):.1f},{_BOTTOM}"
    return f'<polygon class="area" points="{corners}"/>\n<polyline class="outline" points="{line}"/>'


def _outage_shading(frame: PlotFrame, silence: TimeSpan) -> str:
    left = frame.x(silence.start_s)
    right = frame.x(silence.end_s)
    return (
        f'<rect class="silence" x="{left:.1f}" y="{frame.top:.1f}" width="{max(1.0, right - left):.1f}" '
        f'height="{_BOTTOM - frame.top:.1f}"/>'
    )


def _outage_label(frame: PlotFrame, silence: TimeSpan) -> str:
    left = frame.x(silence.start_s)
    right = frame.x(silence.end_s)
    name = f"{silence.length_s * 1000:.0f} ms"
    if len(name) * _CHARACTER_WIDTH + 4 <= right - left:
        return text_at((left + right) / 2, frame.top + 18, name, "gap-name", "middle")
    # The shaded outage is narrower than its label, so the label goes to the right of it.
    return text_at(right + 5, frame.top + 18, f"← {name}", "gap-name", "start")


def _label(frame: PlotFrame, label: PlacedLabel) -> str:
    kind = str(label.mark.kind)
    y = frame.top - 8 - label.row * _LABEL_ROW_HEIGHT
    x = label.x - _LABEL_GAP if label.is_left else label.x + _LABEL_GAP
    return (
        f'<line class="mark {kind}" x1="{label.x:.1f}" y1="{y - 10:.1f}" x2="{label.x:.1f}" y2="{_BOTTOM}"/>\n'
        + text_at(x, y, label.text, f"label {kind}", "end" if label.is_left else "start")
    )


def _unlabelled_mark(frame: PlotFrame, mark: ChartMark) -> str:
    """Draw only an event's line. A browser shows the event's label when the pointer is on the line."""
    x = frame.x(mark.at_s)
    return (
        f'<line class="mark {mark.kind}" x1="{x:.1f}" y1="{frame.top:.1f}" x2="{x:.1f}" y2="{_BOTTOM}">'
        f"<title>{escape(mark.label)} · {mark.at_s:.2f} s</title></line>"
    )


def _band(frame: PlotFrame, top: float, band: Band) -> str:
    """Draw one row below the plot: its name, and a bar for each of its periods."""
    parts = [
        text_at(_LEFT - 10, top + 12, band.name, "tick quiet", "end"),
        f'<line class="grid" x1="{_LEFT}" y1="{top + 8}" x2="{_RIGHT}" y2="{top + 8}"/>',
    ]
    for span in band.spans:
        left = frame.x(span.start_s)
        width = max(1.5, frame.x(span.end_s) - frame.x(span.start_s))
        parts.append(f'<rect class="band" x="{left:.1f}" y="{top + 1}" width="{width:.1f}" height="14" rx="2"/>')
    return "\n".join(parts)
