"""Charts as SVG. Colours are given by classes, so that the page's style sheet can set them for light and dark mode.

This module draws the charts itself, because libraries that draw well need scripts or use fixed colours. A chart is 360
units wide, which is about its width in pixels, so that it can be read on a phone without being scaled down.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from xml.etree import ElementTree

from markupsafe import Markup

from gvm_stream.display.terminal import SHARES, UNBOUNDED, count, with_margin
from gvm_stream.errors import plain

WIDTH, HEIGHT = 360, 200
LEFT, RIGHT, TOP, BOTTOM = 58, 16, 10, 36
MAX_POINTS = 150
"""Largest number of points of a curve. Longer curves are drawn as means of neighbouring points."""
FEW_POINTS = 40
"""Largest number of points for which a curve also has dots and error bars."""
MAX_ROWS = 24
"""Largest number of rows in the table of a chart."""


@dataclass(frozen=True)
class Series:
    label: str
    y: Sequence[float]
    error: Sequence[float] = ()
    """Half the length of each error bar. Empty if there are no error bars."""


@dataclass(frozen=True)
class Chart:
    """A chart with its title, note, legend and table. If there is nothing to draw, `svg` is empty and `note` gives the
    reason."""

    title: str
    svg: Markup
    note: str = ""
    legend: Sequence[str] = ()
    """Labels of the series, in the order of the style sheet's colours. Empty if there is only one series."""
    header: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()
    """The same values as a table."""


@dataclass(frozen=True)
class Axis:
    """Mapping from data values to coordinates in the picture."""

    low: float
    high: float
    start: float
    end: float
    ticks: Sequence[float]
    doubling: bool = False
    """Whether the axis is logarithmic, with ticks at powers of 2."""

    def __call__(self, value: float) -> float:
        low, high = self.low, self.high
        if self.doubling:
            value, low, high = math.log2(value), math.log2(low), math.log2(high)
        return self.start + (value - low) / (high - low) * (self.end - self.start)


Curves = Sequence[tuple[Sequence[float], Series]]
"""Series, each with its values of x."""


def floats(values: Iterable[float | None]) -> list[float]:
    """Return figures of a report for a `Series`, with NaN for null."""
    return [math.nan if value is None else float(value) for value in values]


def unmeasured(title: str, note: str = "Nothing was measured.") -> Chart:
    return Chart(title, Markup(), note)


def line_chart(
    title: str,
    x_label: str,
    x: Sequence[float],
    series: Sequence[Series],
    *,
    include: Sequence[float] = (),
    note: str = "",
    doubling: bool = False,
    shares: bool = False,
) -> Chart:
    """Return a chart of curves over common values x [N], with y [N] each. NaN is a gap. The range of the y axis
    includes the values in `include`. It goes below 0, or for `shares` above 1, only if a value does. With `doubling`,
    x must be two or more powers of 2, which are drawn at equal distances."""
    x, series, group = _thinned(x, series)
    if not any(math.isfinite(y) for curve in series for y in curve.y):
        return unmeasured(title)
    svg, _ = _lines(title, x_label, [(x, curve) for curve in series], include, doubling=doubling, shares=shares)
    if group > 1:
        note = f"{note} A point is the mean of {group}.".strip()
    return Chart(
        title,
        _markup(svg),
        note,
        [s.label for s in series] if len(series) > 1 else (),
        [x_label, *(s.label for s in series)],
        [[text(x[i]), *(_with_error(s, i, shares=shares) for s in series)] for i in _rows(x)],
    )


def curves_chart(
    title: str, x_label: str, curves: Curves, *, level: float | None, note: str, shares: bool = True
) -> Chart:
    """Return a chart of curves that were measured at different values of x, with a dashed line at `level`."""
    thinned = [_thinned(x, [series]) for x, series in curves]
    curves = [(x, series) for x, (series,), _ in thinned]
    svg, up = _lines(title, x_label, curves, () if level is None else (level,), doubling=False, shares=shares)
    if level is not None:
        _add(svg, "line", "level", x1=LEFT, x2=WIDTH - RIGHT, y1=up(level), y2=up(level))
    rows = [[series.label, text(x[i]), _with_error(series, i, shares=shares)] for x, series in curves for i in _rows(x)]
    return Chart(title, _markup(svg), note, [series.label for _, series in curves], ["curve", x_label, "value"], rows)


def _lines(
    title: str, x_label: str, curves: Curves, include: Sequence[float], *, doubling: bool, shares: bool
) -> tuple[ElementTree.Element, Axis]:
    """Return the picture of curves, and its y axis."""
    xs = sorted({float(value) for x, _ in curves for value in x})
    if doubling:
        across = Axis(xs[0], xs[-1], LEFT, WIDTH - RIGHT, xs, doubling=True)
    else:
        across = _axis(xs, LEFT, WIDTH - RIGHT, whole=all(map(float.is_integer, xs)))
    values = [*include, *(y for _, curve in curves for y in curve.y if math.isfinite(y))]
    bars = [end for _, curve in curves for end in _ends(curve)]
    up = _axis(values, HEIGHT - BOTTOM, TOP, bars=bars, shares=shares)
    svg = _canvas(title, f"{', '.join(curve.label for _, curve in curves)} over {x_label}", across, up, x_label)
    for index, (x, curve) in enumerate(curves):
        _draw(svg, index, x, curve, across, up, x_label, shares=shares)
    return svg, up


def _rows(x: Sequence[float]) -> range:
    return range(0, len(x), math.ceil(len(x) / MAX_ROWS))


def _markup(svg: ElementTree.Element) -> Markup:
    return Markup(plain(ElementTree.tostring(svg, encoding="unicode")))


@dataclass(frozen=True)
class ChartBin:
    low: float
    high: float
    height: float
    """Height of the bar. With NaN there is no bar."""
    cells: Sequence[str]
    """The bin's cells in the table, after the one with `low` and `high`."""


def bar_chart(
    title: str, x_label: str, label: str, bins: Sequence[ChartBin], header: Sequence[str], note: str
) -> Chart:
    """Return a chart with a bar from `low` to `high` for each bin. The bins must be in ascending order without gaps."""
    heights = [b.height for b in bins if math.isfinite(b.height)]
    if not heights:
        return unmeasured(title)
    across = _axis([bins[0].low, bins[-1].high], LEFT, WIDTH - RIGHT)
    up = _axis([0.0, *heights], HEIGHT - BOTTOM, TOP)
    svg = _canvas(title, f"{label} over {x_label}", across, up, x_label)
    for b in bins:
        if math.isfinite(b.height):
            left, width = across(b.low) + 1, across(b.high) - across(b.low) - 2
            bar = _add(svg, "rect", "bar", x=left, y=up(b.height), width=width, height=up(0) - up(b.height), rx=2)
            _add(bar, "title").text = f"{text(b.low)} to {text(b.high)}: {text(b.height)} {label}"
    rows = [[f"{text(b.low)} to {text(b.high)}", *b.cells] for b in bins]
    return Chart(title, _markup(svg), note, (), [x_label, *header], rows)


def text(value: float) -> str:
    """Return a number as text for people, for example 1.23 M, 4,096 or 0.0123."""
    if not math.isfinite(value):
        return "-"
    return count(value) if abs(value) >= 1000 else f"{value:.3g}"


def _short(value: float) -> str:
    """Return a number as short text for a tick, which has little space."""
    return f"{value / 1000:g}k" if 10_000 <= abs(value) < 1e6 else text(value).replace(" ", "")


def ticks(low: float, high: float, *, about: int = 5, whole: bool = False) -> list[float]:
    """Return about `about` round numbers at equal distances. The first is at or below `low` and the last at or above
    `high`. `low` must be less than `high`."""
    size = 10.0 ** math.floor(math.log10((high - low) / about))
    step = next(size * m for m in (1, 2, 5, 10) if (high - low) / (size * m) <= about)
    if whole:
        step = max(step, 1.0)
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    return [i * step for i in range(first, last + 1)]


def _axis(
    values: Sequence[float],
    start: float,
    end: float,
    *,
    bars: Sequence[float] = (),
    whole: bool = False,
    shares: bool = False,
) -> Axis:
    """Return an axis for `values` and the ends of their error `bars`. Only values take it below 0, or above 1 if they
    are `shares`."""
    floor = 0.0 if min(values) >= 0 else -math.inf
    ceiling = 1.0 if shares and max(values) <= 1 else math.inf
    low, high = max(floor, min([*values, *bars])), min(ceiling, max([*values, *bars]))
    if high - low <= 1e-9 * max(abs(low), abs(high)):  # all values are equal
        margin = abs(low) / 10 or 0.5
        low, high = max(floor, low - margin), min(ceiling, high + margin)
    marks = ticks(low, high, whole=whole)
    while len(set(map(_short, marks))) < len(marks):  # labels have no room for more digits, so the axis grows
        low, high = max(floor, low - (high - low) / 2), min(ceiling, high + (high - low) / 2)
        marks = ticks(low, high, whole=whole)
    return Axis(marks[0], marks[-1], start, end, marks)


def _thinned(x: Sequence[float], series: Sequence[Series]) -> tuple[Sequence[float], Sequence[Series], int]:
    """Return at most `MAX_POINTS` values of x and of each series, as means of neighbouring values, and the number of
    values per mean."""
    group = math.ceil(len(x) / MAX_POINTS)
    if group <= 1:
        return x, series, 1

    def means(values: Sequence[float]) -> list[float]:
        chunks = (values[i : i + group] for i in range(0, len(values), group))
        return [
            statistics.fmean(finite) if (finite := [v for v in chunk if math.isfinite(v)]) else math.nan
            for chunk in chunks
        ]

    return means(x), [Series(s.label, means(s.y), means(s.error)) for s in series], group


def _canvas(title: str, description: str, across: Axis, up: Axis, x_label: str) -> ElementTree.Element:
    svg = ElementTree.Element("svg", {"viewBox": f"0 0 {WIDTH} {HEIGHT}", "role": "img", "aria-label": plain(title)})
    _add(svg, "desc").text = description
    for value in up.ticks:
        _add(svg, "line", "grid", x1=LEFT, x2=WIDTH - RIGHT, y1=up(value), y2=up(value))
        _add(svg, "text", "tick y", x=LEFT - 6, y=up(value) + 3.5).text = _short(value)
    for value in across.ticks:
        _add(svg, "text", "tick x", x=across(value), y=HEIGHT - BOTTOM + 15).text = _short(value)
    _add(svg, "line", "base", x1=LEFT, x2=WIDTH - RIGHT, y1=HEIGHT - BOTTOM, y2=HEIGHT - BOTTOM)
    _add(svg, "text", "label", x=(LEFT + WIDTH - RIGHT) / 2, y=HEIGHT - 5).text = x_label
    return svg


def _ends(curve: Series) -> list[float]:
    """Return the ends of the error bars of a curve."""
    bars = [end for y, e in zip(curve.y, curve.error, strict=True) for end in (y - e, y + e)] if curve.error else []
    return [end for end in bars if math.isfinite(end)]


def _draw(
    svg: ElementTree.Element,
    index: int,
    x: Sequence[float],
    curve: Series,
    across: Axis,
    up: Axis,
    x_label: str,
    *,
    shares: bool,
) -> None:
    points = [(across(a), up(b), i) for i, (a, b) in enumerate(zip(x, curve.y, strict=True)) if math.isfinite(b)]
    colour = f"s{index % 6}"  # as many as page.css has
    few = len(points) <= FEW_POINTS
    for px, _, i in points[:: max(math.ceil(len(points) / FEW_POINTS), 1)]:
        if curve.error and math.isfinite(curve.error[i]):
            low, high = up(max(up.low, curve.y[i] - curve.error[i])), up(min(up.high, curve.y[i] + curve.error[i]))
            _add(svg, "line", f"error {colour}", x1=px, x2=px, y1=low, y2=high)
    path = "".join(
        f"{'L' if n and points[n - 1][2] == i - 1 else 'M'}{px:.1f} {py:.1f}" for n, (px, py, i) in enumerate(points)
    )
    _add(svg, "path", f"line {colour}", d=path)
    for px, py, i in points:
        dot = _add(svg, "circle", f"{'dot' if few else 'hit'} {colour}", cx=px, cy=py, r=2.5 if few else 5)
        _add(dot, "title").text = f"{x_label} {text(x[i])}: {curve.label} {_with_error(curve, i, shares=shares)}"


def _with_error(series: Series, i: int, *, shares: bool) -> str:
    if series.error and math.isfinite(series.error[i]):
        return with_margin(series.y[i], series.error[i], text, SHARES if shares else UNBOUNDED)
    return text(series.y[i])


def _add(parent: ElementTree.Element, tag: str, kind: str = "", **attributes: float | str) -> ElementTree.Element:
    given = {name: value if isinstance(value, str) else f"{value:.1f}" for name, value in attributes.items()}
    return ElementTree.SubElement(parent, tag, {**({"class": kind} if kind else {}), **given})
