"""The kinds of panels that the dashboards consist of. This module needs the Grafana Foundation SDK (extra `ops`)."""

from __future__ import annotations

import re
from copy import deepcopy
from string import ascii_uppercase
from typing import NamedTuple, TypeAlias, TypeVar

from grafana_foundation_sdk.builders.common import ReduceDataOptions, StackingConfig, VizLegendOptions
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
    Threshold,
    ThresholdsMode,
    VariableRefresh,
)
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")
_SELECTOR = re.compile(r"\b(gvm_[a-z_]+)(?:\{([^}]*)\})?")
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


def number(title: str, about: str, unit: str, expr: str, *, bad_below: float | None = None) -> Stat:
    """Return a panel that shows the last value, in red if it is below `bad_below`."""
    colors = [Threshold(color="green", value=None)]
    if bad_below is not None:
        colors = [Threshold(color="red", value=None), Threshold(color="green", value=bad_below)]
    return (
        _described(Stat(), title, about, "stat")
        .unit(unit)
        .graph_mode(BigValueGraphMode.NONE)
        .reduce_options(ReduceDataOptions().calcs(["lastNotNull"]))
        .thresholds(ThresholdsConfig().mode(ThresholdsMode.ABSOLUTE).steps(colors))
        .with_target(_query(Curve(expr, "")))
    )


def histogram(title: str, about: str, unit: str, metric: str) -> Heatmap:
    """Return a heat map of how the values of a histogram metric are distributed over time."""
    expr = f"sum by (le) (increase({metric}_bucket[$__rate_interval]))"
    return (
        _described(Heatmap(), title, about, "graph")
        .calculate(False)
        .y_axis(YAxisConfig().unit(unit))
        .with_target(_query(Curve(expr, "{{le}}")).format(PromQueryFormat.HEATMAP))
    )


def quantiles(title: str, about: str, unit: str, metric: str) -> Timeseries:
    """Return a graph of the median and the 90 % and 99 % quantiles of a histogram metric."""
    rates = f"sum by (le) (rate({metric}_bucket[$__rate_interval]))"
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
    for row, panels in rows.items():
        board.with_row(Row(row))
        for panel in panels:
            # The dashboard sets the panel's position, and other dashboards may show the same panel.
            board.with_panel(deepcopy(panel))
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
