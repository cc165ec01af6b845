"""The kinds of panels that the dashboards consist of. This module needs the Grafana Foundation SDK (extra `ops`)."""

from __future__ import annotations

import re
from copy import deepcopy
from itertools import count
from string import ascii_uppercase
from typing import NamedTuple, TypeAlias, TypeVar

from grafana_foundation_sdk.builders.common import (
    GraphThresholdsStyleConfig,
    ReduceDataOptions,
    StackingConfig,
    VizLegendOptions,
)
from grafana_foundation_sdk.builders.common import VizTooltipOptions as Tooltip
from grafana_foundation_sdk.builders.dashboard import (
    Dashboard,
    DatasourceVariable,
    QueryVariable,
    Row,
    ThresholdsConfig,
)
from grafana_foundation_sdk.builders.heatmap import Panel as Heatmap
from grafana_foundation_sdk.builders.heatmap import YAxisConfig
from grafana_foundation_sdk.builders.prometheus import Dataquery
from grafana_foundation_sdk.builders.stat import Panel as Stat
from grafana_foundation_sdk.builders.timeseries import Panel as Timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.common import (
    BigValueGraphMode,
    GraphThresholdsStyleMode,
    LegendDisplayMode,
    LegendPlacement,
    SortOrder,
    StackingMode,
    TooltipDisplayMode,
    VisibilityMode,
)
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    DataSourceRef,
    DynamicConfigValue,
    Threshold,
    ThresholdsMode,
    VariableRefresh,
)
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")
_SELECTOR = re.compile(r"\b(gvm_[a-z_]+|up\b)(?:\{([^}]*)\})?")
WINDOWS = (60, "1h"), (5, "10m"), (0, "1m")
"""Seconds per batch above which `recent` takes each window."""
SIZE = {"stat": 4, "graph": 8}
"""Width and height."""


class Curve(NamedTuple):
    """A query with the legend of its result. In the legend, `{{label}}` stands for the value of a label."""

    expr: str
    legend: str


Panel: TypeAlias = Timeseries | Stat | Heatmap
P = TypeVar("P", Timeseries, Stat, Heatmap)


def scoped(expr: str) -> str:
    """Return the query restricted to the run that is chosen at the top of the dashboard."""

    def with_run(match: re.Match[str]) -> str:
        labels = f"{match[2]}, " if match[2] else ""
        return f'{match[1]}{{{labels}run=~"$run"}}'

    return _SELECTOR.sub(with_run, expr)


def recent(counter: str) -> str:
    """Return the query for the rate of a counter that may move only once per batch, over a window that spans several.
    It is too low while the run is younger than the window, so it serves for ratios and quantiles."""
    slow = [f"rate({counter}[{window}]) and on (run) gvm_batch_seconds > {seconds}" for seconds, window in WINDOWS]
    return f"({' or '.join(slow)} or rate({counter}[$__rate_interval]))"


def graph(title: str, about: str, unit: str, *series: Curve, stacked: bool = False) -> Timeseries:
    panel: Timeseries = (
        _described(Timeseries(), title, about, "graph")
        .unit(unit)
        .fill_opacity(40 if stacked else 0)
        .show_points(VisibilityMode.NEVER)
        .legend(
            VizLegendOptions().display_mode(LegendDisplayMode.LIST).placement(LegendPlacement.BOTTOM).show_legend(True)
        )
        .tooltip(Tooltip().mode(TooltipDisplayMode.MULTI).sort(SortOrder.DESCENDING))
    )
    if stacked:
        panel.stacking(StackingConfig().mode(StackingMode.NORMAL).group("A"))
    for index, each in enumerate(series):
        panel.with_target(_query(each, index))
    return panel


def with_band(panel: Timeseries, low: Curve, high: Curve) -> Timeseries:
    """Return the graph with a grey band between two further curves."""
    faint = {"custom.lineWidth": 0, "color": {"mode": "fixed", "fixedColor": "gray"}}
    filled = faint | {"custom.fillBelowTo": low.legend, "custom.fillOpacity": 25}
    for index, (curve, style) in enumerate(((low, faint), (high, filled)), len(panel.build().targets or ())):
        properties = [DynamicConfigValue(id_val=key, value=value) for key, value in style.items()]
        panel.with_target(_query(curve, index)).override_by_name(curve.legend, properties)
    return panel


def with_level(panel: Timeseries, level: float) -> Timeseries:
    """Return the graph with a dashed line at a level, which its axis always includes."""
    colors = [Threshold(color="transparent", value=None), Threshold(color="red", value=level)]
    return (
        panel.thresholds(ThresholdsConfig().mode(ThresholdsMode.ABSOLUTE).steps(colors))
        .thresholds_style(GraphThresholdsStyleConfig().mode(GraphThresholdsStyleMode.DASHED))
        .axis_soft_min(0)
        .axis_soft_max(level)
    )


def number(title: str, about: str, unit: str, expr: str) -> Stat:
    """Return a tile that keeps its last value after the run. It has no colour, since it says nothing of health."""
    return _tile(title, about, unit, [Threshold(color="text", value=None)]).with_target(_query(Curve(expr, "")))


def health(title: str, about: str, unit: str, expr: str, *, good_from: float, bad_from: float | None = None) -> Stat:
    """Return a tile with the present value. Without one, Grafana takes the first colour, so a dead process is red."""
    colors = [Threshold(color="red", value=None), Threshold(color="green", value=good_from)]
    colors += [Threshold(color="red", value=bad_from)] * (bad_from is not None)
    return _tile(title, about, unit, colors).no_value("not running").with_target(_query(Curve(expr, "")).instant())


def _tile(title: str, about: str, unit: str, colors: list[Threshold]) -> Stat:
    return (
        _described(Stat(), title, about, "stat")
        .unit(unit)
        .graph_mode(BigValueGraphMode.NONE)
        .reduce_options(ReduceDataOptions().calcs(["lastNotNull"]))
        .thresholds(ThresholdsConfig().mode(ThresholdsMode.ABSOLUTE).steps(colors))
    )


def histogram(title: str, about: str, unit: str, metric: str) -> Heatmap:
    """Return a heat map of the shares of the buckets of a histogram metric over time."""
    expr = f"sum by (le) {recent(f'{metric}_bucket')} / scalar(sum{recent(f'{metric}_count')})"
    return (
        _described(Heatmap(), title, about, "graph")
        .calculate(False)
        .y_axis(YAxisConfig().unit(unit))
        .with_target(_query(Curve(expr, "{{le}}")).format(PromQueryFormat.HEATMAP))
    )


def quantiles(title: str, about: str, unit: str, metric: str) -> Timeseries:
    """Return a graph of the median and the 90 % and 99 % quantiles of a histogram metric."""
    rates = f"sum by (le) {recent(f'{metric}_bucket')}"
    series = [Curve(f"histogram_quantile({q}, {rates})", f"p{q * 100:g}") for q in (0.5, 0.9, 0.99)]
    return graph(title, about, unit, *series)


def side_by_side(*panels: Panel) -> list[Panel]:
    """Return copies of the panels that fill one line together."""
    return [deepcopy(panel).span(24 // len(panels)) for panel in panels]


def dashboard(name: str, title: str, about: str, rows: dict[str, list[Panel]]) -> Dashboard:
    board = (
        Dashboard(f"gvm-stream / {title}")
        .uid(f"gvm-{name}")
        .description(about)
        .tags(["gvm-stream"])
        .readonly()
        .refresh("10s")
        .time("now-1h", "now")
        .timezone("browser")
        .tooltip(DashboardCursorSync.CROSSHAIR)
        .with_variable(DatasourceVariable("datasource").label("Prometheus").type("prometheus"))
        .with_variable(
            QueryVariable("run")
            .label("run")
            .datasource(SOURCE)
            .query("label_values(gvm_policy_version, run)")
            .refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)
            .multi(False)
            .include_all(True)
            .all_value(".*")
        )
    )
    ids = count(1)
    for row, panels in rows.items():
        board.with_row(Row(row).id(next(ids)))
        for panel in panels:
            # The dashboard sets the panel's position and id, and other dashboards may show the same panel.
            board.with_panel(deepcopy(panel).id(next(ids)))
    return board


def to_json(board: Dashboard) -> str:
    return str(JSONEncoder(sort_keys=True, indent=2).encode(board.build())) + "\n"


def _described(panel: P, title: str, about: str, size: str) -> P:
    return panel.title(title).description(about).datasource(SOURCE).span(SIZE[size]).height(SIZE[size])


def _named(series: Curve) -> Curve:
    """Return a curve whose legend has the names of producers in place of their addresses."""
    if "{{instance}}" not in series.legend:
        return series
    return Curve(
        f"({series.expr}) * on (job, instance) group_left (producer) gvm_producer_info"
        f' or on (job, instance) label_replace({series.expr}, "producer", "$1", "instance", "(.*)")',
        series.legend.replace("{{instance}}", "{{producer}}"),
    )


def _query(series: Curve, index: int = 0) -> Dataquery:
    expr, legend = _named(series)
    return (
        Dataquery().ref_id(ascii_uppercase[index]).expr(scoped(expr)).legend_format(legend).datasource(SOURCE).range()
    )
