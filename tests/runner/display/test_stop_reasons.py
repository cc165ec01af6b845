"""Dashboards, report, summary and manual have the same words for the reasons why a group has stopped."""

import json
import re
from collections import Counter
from typing import get_args

import pytest
from msgspec.structs import replace

from gvm_stream.allocator.stop_reasons import STOPS
from gvm_stream.allocator.types import Exit
from gvm_stream.runner.display.allocation import summary_rows
from gvm_stream.runner.display.report.census import sampling_charts
from tests.support import ROOT
from tests.support import scripted_peers as peers

RENAMED = re.compile(r'"reason", "([^"]+)", "reason", "(\w+)"\)')


def dashboard_words():
    """Return the words by their keys, for each panel that counts the reasons."""
    boards = [json.loads(path.read_text()) for path in (ROOT / "ops" / "grafana").glob("*.json")]
    queries = [query["expr"] for board in boards for panel in board["panels"] for query in panel.get("targets", ())]
    return [{key: words for words, key in RENAMED.findall(query)} for query in queries if "gvm_exits" in query]


def test_every_reason_has_the_same_words_everywhere():
    keys = [*get_args(Exit), "control"]
    sampling = {"rollouts": 99, "fewest": 1, "most": 3, "stops": {key: n for n, key in enumerate(keys, 1)}}
    steps = [{"step": step, "stats": {}, "census": {"sampling": sampling}} for step in range(2)]
    report = {"allocation": {}, "history": {"steps": steps}, "tokens": {}}
    manual = "".join((ROOT / "docs" / page).read_text() for page in ("allocation.md", "policies.md"))
    chart, summary = sampling_charts(report)[1], dict(summary_rows(report))["allocation"]
    overview, allocation = dashboard_words()
    assert overview == allocation == STOPS
    for key, number in sampling["stops"].items():
        words = overview[key]
        assert f" {2 * number} {words}" in summary
        assert float(chart.rows[0][chart.header.index(words)]) == number
        assert f"| {words} | `{key}` |" in manual


@pytest.mark.parametrize("policy", ["adaptive", "neyman"])
def test_the_metric_counts_the_groups_as_the_report_does(policy):
    config = peers.config(steps=4, per_step=8, policy=policy, rollouts_per_prompt=4, max_rollouts=32)
    stage, _, _ = peers.ready(replace(config, allocation=replace(config.allocation, shadow_uniform=0.3)), p=64)
    stage.play()
    stage.broker.tick(stage.now)
    batches = [Counter(row["census"]["sampling"]["stops"]) for row in stage.report()["history"]["steps"]]
    counted = Counter(
        {key: stage.metrics.registry.get_sample_value("gvm_exits_total", {"reason": key}) for key in STOPS}
    )
    assert counted["control"] > 0
    assert counted == sum(batches, Counter())
