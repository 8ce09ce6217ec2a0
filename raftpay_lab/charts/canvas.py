"""The parts that all charts share: axis ticks and their labels, and the header, styles and text of an SVG file.

Each SVG file embeds one set of colours for light pages and one for dark pages, so it needs no outside styles.
"""

import math
from typing import Final
from xml.sax.saxutils import escape

# The distance between two ticks is one of these numbers times a power of ten.
_ROUND_STEPS: Final = (1.0, 2.0, 2.5, 5.0, 10.0)


def ticks(top: float, *, count_max: int) -> list[float]:
    """Return round axis ticks from 0 up to at least `top`, in at most `count_max` steps. A `top` of 0 gives [0, 1]."""
    if top <= 0:
        return [0.0, 1.0]
    power = 10.0 ** math.floor(math.log10(top / count_max))
    candidates = (step * scale for scale in (power, power * 10) for step in _ROUND_STEPS)
    # Take the smallest step that fits. Rounding to 9 decimals removes floating-point error.
    step = next(step for step in candidates if math.ceil(round(top / step, 9)) <= count_max)
    return [round(step * number, 9) for number in range(math.ceil(round(top / step, 9)) + 1)]


def ticks_within(top: float, *, count_max: int) -> list[float]:
    """Return round axis ticks from 0 up to at most `top`, for an axis that ends exactly where the data ends."""
    return [value for value in ticks(top, count_max=count_max) if value <= top + 1e-9]


def rate_label(value: float) -> str:
    """Format a rate as a short axis label, such as 950, 2.5 k or 1.2 M."""
    for unit, size in (("M", 1e6), ("k", 1e3)):
        if value >= size:
            return f"{value / size:g} {unit}"
    return f"{value:g}"


def seconds_label(value: float) -> str:
    return f"{value:g} s"


# The width of every SVG chart, in pixels.
WIDTH: Final = 960

_LIGHT: Final = {
    "page": "#ffffff",
    "ink": "#16202b",
    "quiet": "#566372",
    "grid": "#e4e9ee",
    "axis": "#8a97a5",
    "bar": "#2f6fd0",
    "gap": "#d5382f",
    "killed": "#c22a22",
    "elected": "#9a5b00",
    "started": "#6a3fb5",
    "caught_up": "#14774a",
    "paid": "#455261",
}
_DARK: Final = {
    "page": "#10161d",
    "ink": "#e8edf3",
    "quiet": "#9dabba",
    "grid": "#232d38",
    "axis": "#5f6e7d",
    "bar": "#6aa5ff",
    "gap": "#ff6b60",
    "killed": "#ff7b72",
    "elected": "#f0b34a",
    "started": "#b99bff",
    "caught_up": "#4fd093",
    "paid": "#b4c0cc",
}
# The values of `MarkKind` in timeline.py. Each is a CSS class, and a key in the two tables of colours.
_MARK_KINDS: Final = ("killed", "elected", "started", "caught_up", "paid")


def head(title: str, subtitle: str, *, height: int) -> str:
    """Return the start of an SVG file, with its size, accessible description, styles and title."""
    return f"""\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" role="img" \
aria-labelledby="title summary">
<title id="title">{escape(title)}</title>
<desc id="summary">{escape(subtitle)}</desc>
<style>
text {{ font: 12px system-ui, -apple-system, "Segoe UI", "DejaVu Sans", sans-serif; }}
.title {{ font-size: 19px; font-weight: 600; }}
.subtitle {{ font-size: 13px; }}
.label, .gap-name {{ font-weight: 600; }}
.tick {{ font-variant-numeric: tabular-nums; }}
.area {{ stroke: none; fill-opacity: 0.2; }}
.outline {{ fill: none; stroke-width: 1.6; stroke-linejoin: round; }}
.mark {{ stroke-width: 1.5; stroke-dasharray: 4 3; }}
.silence {{ fill-opacity: 0.12; }}
.band {{ fill-opacity: 0.75; }}
.gap-name {{ paint-order: stroke; stroke-width: 5px; stroke-linejoin: round; }}
{_colour_rules(_LIGHT)}
@media screen and (prefers-color-scheme: dark) {{
{_colour_rules(_DARK)}
}}
</style>
<rect class="page" width="{WIDTH}" height="{height}"/>
<text class="title ink" x="24" y="36">{escape(title)}</text>
<text class="subtitle quiet" x="24" y="58">{escape(subtitle)}</text>"""


def _colour_rules(colours: dict[str, str]) -> str:
    """Return the CSS rules that apply one table of colours."""
    rules = [f".{name} {{ fill: {colours[name]}; }}" for name in ("page", "ink", "quiet")]
    rules += [f".{name} {{ stroke: {colours[name]}; }}" for name in ("grid", "axis")]
    rules += [f".area {{ fill: {colours['bar']}; }} .outline {{ stroke: {colours['bar']}; }}"]
    # The label of an outage can overlap the bars, so it gets an outline in the background colour to stay legible.
    rules += [f".silence, .band, .gap-name {{ fill: {colours['gap']}; }} .gap-name {{ stroke: {colours['page']}; }}"]
    rules += [
        f".mark.{kind} {{ stroke: {colours[kind]}; }} .label.{kind} {{ fill: {colours[kind]}; }}"
        for kind in _MARK_KINDS
    ]
    return "\n".join(rules)


def text_at(x: float, y: float, text: str, kind: str, anchor: str) -> str:
    """Return an SVG text element. `kind` is its CSS class attribute, and `anchor` is "start", "middle" or "end"."""
    return f'<text class="{kind}" x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'
