from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from gvm_stream.stream.metrics import TABLE
from ops.dashboards.queries import Query, SeriesSelector, of_dashboards, selectors
from tests.support import ROOT
from tests.support.dashboards import EXPOSED, unknown_parts

FOLDER = ROOT / "ops" / "grafana"
QUERIES = of_dashboards(FOLDER)


def test_there_is_a_dashboard_for_every_part() -> None:
    assert {path.stem for path in FOLDER.glob("*.json")} == {"overview", "allocation", "engines", "learner", "stream"}


@pytest.mark.parametrize("query", QUERIES, ids=lambda query: query.source)
def test_every_query_asks_for_metrics_and_labels_that_exist(query: Query) -> None:
    assert selectors(query.expr)
    assert unknown_parts(query.expr) == []


def test_what_does_not_exist_is_found() -> None:
    assert unknown_parts('rate(gvm_rollouts[1m]) + gvm_tokens{fate="lost"} + gvm_tokens{prompt="train-1"}') == [
        "gvm_rollouts",
        'gvm_tokens{fate="lost"}',
        'gvm_tokens{prompt="train-1"}',
    ]


def test_selectors_are_read_from_a_query() -> None:
    expr = 'sum(rate(gvm_rollouts_total{outcome="failed", run=~".*"}[1m])) > on (run) up'
    assert selectors(expr) == [
        SeriesSelector("gvm_rollouts_total", {"outcome": "failed"}, 'gvm_rollouts_total{outcome="failed", run=~".*"}'),
        SeriesSelector("up", {}, "up"),
    ]


def test_every_metric_of_the_table_is_on_a_dashboard() -> None:
    shown = {EXPOSED[metric].name for query in QUERIES for metric, _, _ in selectors(query.expr) if metric != "up"}
    assert {spec.name for spec in TABLE} - shown == set()


@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.json")), ids=lambda path: path.stem)
def test_panels_do_not_cover_each_other(path: Path) -> None:
    cells = Counter(
        (x, y)
        for place in (panel["gridPos"] for panel in json.loads(path.read_text())["panels"])
        for x in range(place["x"], place["x"] + place["w"])
        for y in range(place["y"], place["y"] + place["h"])
    )
    assert max(x for x, _ in cells) == 23
    assert max(cells.values()) == 1


@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.json")), ids=lambda path: path.stem)
def test_rows_and_panels_are_numbered(path: Path) -> None:
    ids = [panel.get("id") for panel in json.loads(path.read_text())["panels"]]
    assert ids == list(range(1, len(ids) + 1))


def test_the_checked_in_dashboards_are_those_of_the_code() -> None:
    from ops.dashboards.boards import BOARDS
    from ops.dashboards.panels import to_json

    assert set(BOARDS) == {path.stem for path in FOLDER.glob("*.json")}
    for name, board in BOARDS.items():
        assert (FOLDER / f"{name}.json").read_text() == to_json(board), "run: python -m ops.dashboards"


def panels(name: str = "*") -> list[dict]:
    boards = [json.loads(path.read_text()) for path in FOLDER.glob(f"{name}.json")]
    return [panel for board in boards for panel in board["panels"] if panel["type"] != "row"]


def test_the_overview_opens_with_throughput_variance_group_size_and_reasons() -> None:
    first = [panel["title"] for panel in panels("overview") if panel["gridPos"]["y"] == 1]
    assert first == ["Tokens a second", "Variance at the same cost", "Rollouts a prompt", "Reasons for stopping"]


def test_the_queries_of_a_panel_have_ids_of_their_own() -> None:
    for panel in panels():
        assert len({target["refId"] for target in panel["targets"]} - {""}) == len(panel["targets"])


def test_legends_name_producers_and_show_a_category_once() -> None:
    for panel in panels():
        legends = "".join(target["legendFormat"] for target in panel["targets"])
        assert "{{instance}}" not in legends
        assert legends.count("{{category}}") <= 1


def test_every_series_of_every_panel_is_restricted_to_the_run() -> None:
    assert [one.text for query in QUERIES for one in selectors(query.expr) if "run=~" not in one.text] == []
