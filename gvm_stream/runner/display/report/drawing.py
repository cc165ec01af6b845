"""Draws charts with matplotlib, as SVG within a page. Their colours are variables of the page's style sheet, which sets
them for light and dark mode."""

from __future__ import annotations

import io
import math
import re
from collections.abc import Sequence

import numpy as np
from markupsafe import Markup
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

SIZE = 360 / 72, 200 / 72
"""Inches. The points are about the pixels of a chart, so that a phone shows it without scaling it down."""
FEW_POINTS = 40
"""Largest number of points for which a curve also has dots, and of its error bars."""
COLOURS = {name: f"#00000{i}" for i, name in enumerate(("s0", "s1", "s2", "s3", "s4", "s5", "soft", "line"), 1)}
"""The variables of page.css, each with the colour that stands for it in matplotlib."""
STYLE = {
    **dict.fromkeys(("axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color"), COLOURS["soft"]),
    **dict.fromkeys(("axes.spines.left", "axes.spines.right", "axes.spines.top", "ytick.left"), False),
    "axes.axisbelow": True,
    "axes.formatter.limits": (-4, 6),
    "axes.unicode_minus": False,
    "font.family": "DejaVu Sans",
    "font.size": 11,
    "grid.color": COLOURS["line"],
    "svg.fonttype": "none",
    "svg.hashsalt": "gvm-stream",
}

Curve = tuple[Sequence[float], Sequence[float], Sequence[float]]
"""Values of x and y, and half the lengths of the error bars if there are any."""


@style.context(["default", STYLE])
def lines(
    x_label: str,
    curves: Sequence[Curve],
    *,
    shares: bool,
    include: Sequence[float] = (),
    doubling: bool = False,
    level: float | None = None,
) -> Markup:
    """Return the picture of curves. `charts.line_chart` and `charts.curves_chart` describe the options."""
    axes = _axes(x_label)
    if level is not None:
        axes.axhline(level, color=COLOURS["soft"], linestyle="--", linewidth=1, clip_on=False)
    for index, (x, y, error) in enumerate(curves):
        colour, every = COLOURS[f"s{index % 6}"], math.ceil(len(x) / FEW_POINTS)
        axes.plot(x, y, color=colour, marker="." if np.isfinite(y).sum() <= FEW_POINTS else "", clip_on=False)
        if error:
            axes.errorbar(x, y, error, fmt="none", color=colour, alpha=0.55, errorevery=every)
    across = sorted({float(value) for x, _, _ in curves for value in x})
    whole = all(map(float.is_integer, across))
    axes.xaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5], integer=whole, min_n_ticks=1))
    if doubling:
        axes.set_xscale("log", base=2)
        axes.set_xticks(across, [f"{value:,.0f}" for value in across])
    axes.update_datalim([(across[0], value) for value in include])
    axes.autoscale_view()
    values = [*include, *(value for _, y, _ in curves for value in y if math.isfinite(value))]
    floor = 0 if min(values, default=0) >= 0 else -math.inf
    ceiling = 1 if shares and max(values, default=0) <= 1 else math.inf
    axes.set_ylim(*np.clip(axes.get_ylim(), floor, ceiling))
    return _svg(axes)


@style.context(["default", STYLE])
def bars(x_label: str, edges: Sequence[float], heights: Sequence[float]) -> Markup:
    """Return the picture of N bars between N + 1 edges."""
    axes, gap = _axes(x_label), (edges[-1] - edges[0]) / 150
    axes.bar(np.add(edges[:-1], gap / 2), heights, np.diff(edges) - gap, align="edge", color=COLOURS["s0"])
    axes.set_xlim(edges[0], edges[-1])
    return _svg(axes)


def _axes(x_label: str) -> Axes:
    axes = Figure(figsize=SIZE).add_axes((0.17, 0.21, 0.76, 0.7), xlabel=x_label)
    axes.yaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5]))
    axes.grid(axis="y")
    return axes


def _svg(axes: Axes) -> Markup:
    """Return the element alone, without the ids that all pictures of a page would share."""
    assert isinstance(axes.figure, Figure)
    axes.figure.savefig(file := io.StringIO(), format="svg", transparent=True)
    svg = " ".join(re.sub(r' id="[\w.]+_\d+"', "", file.getvalue().partition("</metadata>")[2]).split())
    for name, colour in COLOURS.items():
        svg = svg.replace(f": {colour}", f": var(--{name})")
    return Markup(f'<svg viewBox="0 0 360 200">{svg}')
