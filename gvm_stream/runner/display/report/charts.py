"""The charts of a page: picture, legend and table. Names that users have chosen stay out of the picture."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from gvm_stream.runner.display.report import drawing
from gvm_stream.runner.display.terminal import SHARES, UNBOUNDED, count, with_margin

MAX_POINTS = 150
"""Largest number of points of a curve. Longer curves are drawn as means of neighbouring points."""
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
    description: str = ""
    """What the picture shows, for screen readers."""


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
    svg = drawing.lines(x_label, [(x, s.y, s.error) for s in series], shares=shares, include=include, doubling=doubling)
    if group > 1:
        note = f"{note} A point is the mean of {group}.".strip()
    return Chart(
        title,
        svg,
        note,
        [s.label for s in series] if len(series) > 1 else (),
        [x_label, *(s.label for s in series)],
        [[text(x[i]), *(_with_error(s, i, shares=shares) for s in series)] for i in _rows(x)],
        f"{', '.join(s.label for s in series)} over {x_label}",
    )


def batch_chart(
    title: str,
    batches: Iterable[int],
    series: Sequence[Series],
    note: str = "",
    *,
    from_zero: bool = True,
    shares: bool = False,
) -> Chart:
    """Return a `line_chart` over the numbers of batches."""
    return line_chart(
        title, "batches", [*batches], series, include=(0.0,) if from_zero else (), note=note, shares=shares
    )


def pass_at_k_chart(title: str, samples: Sequence[int], series: Sequence[Series]) -> Chart:
    if len(samples) < 2:
        return unmeasured(title, "Not measured: it takes two samples of a prompt or more (eval.samples).")
    note = "Chance that one of k samples of a prompt succeeds. Bars: 95 % intervals."
    return line_chart(title, "k, samples of a prompt", samples, series, note=note, doubling=True, shares=True)


def curves_chart(
    title: str,
    x_label: str,
    curves: Sequence[tuple[Sequence[float], Series]],
    *,
    level: float | None,
    note: str,
    shares: bool = True,
) -> Chart:
    """Return a chart of curves that were measured at different values of x, with a dashed line at `level`."""
    thinned = [_thinned(x, [series]) for x, series in curves]
    curves = [(x, series) for x, (series,), _ in thinned]
    include = () if level is None else (level,)
    svg = drawing.lines(x_label, [(x, s.y, s.error) for x, s in curves], shares=shares, include=include, level=level)
    rows = [[series.label, text(x[i]), _with_error(series, i, shares=shares)] for x, series in curves for i in _rows(x)]
    return Chart(title, svg, note, [series.label for _, series in curves], ["curve", x_label, "value"], rows)


def _rows(x: Sequence[float]) -> range:
    return range(0, len(x), math.ceil(len(x) / MAX_ROWS))


@dataclass(frozen=True)
class ChartBin:
    low: float
    high: float
    height: float
    """Height of the bar. With NaN there is no bar."""
    cells: Sequence[str]
    """The bin's cells in the table, after the one with `low` and `high`."""


def bar_chart(title: str, x_label: str, bins: Sequence[ChartBin], header: Sequence[str], note: str) -> Chart:
    """Return a chart with a bar from `low` to `high` for each bin. The bins must be in ascending order without gaps."""
    if not any(math.isfinite(b.height) for b in bins):
        return unmeasured(title)
    svg = drawing.bars(x_label, [bins[0].low, *(b.high for b in bins)], [b.height for b in bins])
    rows = [[f"{text(b.low)} to {text(b.high)}", *b.cells] for b in bins]
    return Chart(title, svg, note, (), [x_label, *header], rows)


def text(value: float) -> str:
    """Return a number as text for people, for example 1.23 M, 4,096 or 0.0123."""
    if not math.isfinite(value):
        return "-"
    return count(value) if abs(value) >= 1000 else f"{value:.3g}"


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


def _with_error(series: Series, i: int, *, shares: bool) -> str:
    if series.error and math.isfinite(series.error[i]):
        return with_margin(series.y[i], series.error[i], text, SHARES if shares else UNBOUNDED)
    return text(series.y[i])
