"""Every panel and alert, evaluated by promtool on runs with batches of a second and of ten minutes."""

import json
import shutil
import subprocess

import numpy as np
import pytest

from gvm_stream.stream.metrics import TABLE
from gvm_stream.stream.metrics.pace import Pace
from gvm_stream.stream.metrics.table import ROLES
from ops.dashboards.queries import alerts, of_dashboards
from tests.support import ROOT

needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
paces = pytest.mark.parametrize("batch_s", [1, 600])
RULES, QUERIES = ROOT / "ops" / "prometheus" / "alerts.yml", of_dashboards(ROOT / "ops" / "grafana")
SCRAPE_S, TOKENS_PER_S, GB = 20, 5000, 1e9
IN_BURSTS = "visit", "tokens_skipped", "stale", "weight", "exits", "group", "acceptance", "batches"
"""Counters of other processes than the learner that may move once per batch."""
HEALTHY = dict.fromkeys(("process_ended", "producers_missing", "engine_quarantined", "reward_down"), 0)
HEALTHY |= {"learning_rate_too_high": 0, "heldout_fallen": 0, "logprob_mismatch": 0.01}
HEALTHY |= {"learner_skips/not_finite": 0, "verdicts/unscorable": 0, "rollouts_at_max_lag": 0}


def paced(times, batch_s):
    pace, done = Pace(0), 0
    for now in times:
        while (done + 1) * batch_s <= now:
            done += 1
            pace.batch_done(done * batch_s, TOKENS_PER_S * batch_s)
        yield pace.read(now)


def scraped(batch_s, minutes, change=lambda times, bursts: {}):
    """Return the series of a steady run that writes three checkpoints of 98 GB. Counters rise by 1 per second."""
    times = np.arange(0, 60 * minutes + 1, SCRAPE_S)
    bursts, saved = times // batch_s * batch_s, 98 * GB * (times // 1500).clip(max=3)
    own = dict(zip(("batch_seconds", "learner_tokens_per_second"), np.array([*paced(times, batch_s)]).T, strict=True))
    own |= {"disk_free_bytes": 400 * GB - saved, "disk_needed_bytes": 294 * GB - saved, "learner_batches/skipped": 0}
    own |= {"learner_batches/trained": times // batch_s, "learner_tokens": TOKENS_PER_S * bursts}
    own |= {"last_progress_timestamp_seconds": times} | HEALTHY | change(times, bursts)
    series = {("up", role, ""): own.get("up", 1) for role in ROLES}
    for spec in TABLE:
        name = spec.name.removeprefix("gvm_")
        moved = bursts if name.startswith(IN_BURSTS) or (spec.role == "learner" and "wait" not in name) else times
        if spec.kind == "histogram":  # every value is 2
            parts = ("sum", "", 2), ("count", "", 1), *(("bucket", f',le="{le}"', le != 1) for le in (1, 2, "+Inf"))
            series |= {(f"{spec.name}_{part}", spec.role, label): factor * moved for part, label, factor in parts}
            continue
        for value in spec.values or ("one",):
            key = (
                spec.exposed,
                value if spec.role == "every" else spec.role,
                f',{spec.label}="{value}"' * bool(spec.label),
            )
            series[key] = own.get(f"{name}/{value}", own.get(name, moved if spec.kind == "counter" else 1))
    return {
        f'{name}{{job="gvm-stream",run="a",instance="{role}"{label}}}': [*map(str, values + np.zeros(len(times)))]
        for (name, role, label), values in series.items()
    }


def holds(series, claims, minutes):
    """Return a test for promtool: each of these expressions has a result at the end."""
    return {
        "interval": f"{SCRAPE_S}s",
        "input_series": [{"series": name, "values": " ".join(values)} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": f"absent({claim})".replace("$__rate_interval", "80s"), "eval_time": f"{minutes}m"}
            for claim in claims
        ],
    }


def check(folder, *tests, rules=()):
    (folder / "test.yml").write_text(json.dumps({"rule_files": [*map(str, rules)], "tests": tests}))
    done = subprocess.run(
        ["promtool", "test", "rules", folder / "test.yml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
@paces
@pytest.mark.parametrize("minutes", [25, 75])
def test_every_panel_of_a_steady_run_is_steady_throughout_a_batch(batch_s, minutes, tmp_path):
    def always(expr):
        return f"count_over_time(({expr})[599s:1m]) == 10"

    claims = [always(f"abs({query.expr}) < Inf") for query in QUERIES]
    rates = [f"(({query.expr})[10m:1m])" for query in QUERIES if "rate(" in query.expr]
    claims += [f"absent(max_over_time{rate} > 1.01 * min_over_time{rate})" for rate in rates]
    true = {"Tokens a second": TOKENS_PER_S, "Rollouts a prompt": 2, "Time per batch": batch_s, "Training step": 1.5}
    for title, value in (true | {"Tokens per batch": TOKENS_PER_S * batch_s, "Lag": 1}).items():
        curves = [query.expr for query in QUERIES if query.source.endswith(f": {title}")]
        claims.append(" or ".join(always(f"abs(({curve}) / {value} - 1) < 0.01") for curve in curves))
    check(tmp_path, holds(scraped(batch_s, minutes), dict.fromkeys(claims), minutes))


FAULTS = {
    "NoProgress": lambda times, _: {"last_progress_timestamp_seconds": times.clip(max=600)},
    "ProcessDown": lambda times, _: {"up": times < 600},
    "ProducerDown": lambda times, _: {"producers": 2 - (times > 3000), "producers_missing": times > 3000},
    "LagAtBound": lambda _, bursts: {"rollouts_at_max_lag": bursts},
    "LogprobMismatch": lambda *_: {"logprob_mismatch": 0.4},
    "EngineQuarantined": lambda *_: {"engine_quarantined": 1},
    "RewardDown": lambda *_: {"reward_down": 1},
    "UnscorableSurge": lambda _, bursts: {"verdicts": bursts, "verdicts/unscorable": bursts / 5},
    "LedgerNotConserved": lambda *_: {"ledger_conserved": 0},
    "NotFinite": lambda times, _: {"learner_skips/not_finite": times > 3000},
    "LearningRateTooHigh": lambda *_: {"learning_rate_too_high": 1},
    "ModelGotWorse": lambda *_: {"heldout_fallen": 1},
    "DiskFull": lambda *_: {"disk_free_bytes": 90 * GB},
    "HardPromptsStarved": lambda *_: {"visit_rollouts/0-0.1": 0},
}


@needs_promtool
@paces
def test_no_alert_is_raised_on_a_healthy_run_and_each_keeps_firing_on_its_fault(batch_s, tmp_path):
    def read_by(text, series):
        return {name: values for name, values in series.items() if name.partition("{")[0] in text}

    tests = [holds(read_by(RULES.read_text(), scraped(batch_s, 150)), ["absent_over_time(ALERTS[3h])"], 150)]
    for alert in alerts(RULES):
        series = read_by(alert.expr, scraped(batch_s, 70, FAULTS[alert.alert.removeprefix("Gvm")]))
        firing = f'ALERTS{{alertname="{alert.alert}",alertstate="firing"}}'
        tests.append(holds(series, [f"count_over_time({firing}[599s]) == 10"], 70))
    check(tmp_path, *tests, rules=[RULES])


@needs_promtool
def test_no_tile_is_green_once_the_allocator_is_dead(tmp_path):
    boards = [json.loads(path.read_text()) for path in (ROOT / "ops" / "grafana").glob("*.json")]
    tiles = [one for board in boards for one in board["panels"] if one["type"] == "stat" and "green" in json.dumps(one)]
    assert len(tiles) == 3
    for tile in tiles:
        assert (tile["targets"][0]["instant"], tile["targets"][0]["range"]) == (True, False)
        assert tile["fieldConfig"]["defaults"]["thresholds"]["steps"][0]["color"] == "red"
    series = scraped(600, 15)
    series |= {name: [*values[:-1], "stale"] for name, values in series.items() if 'instance="allocator"' in name}
    claims = [f"absent({tile['targets'][0]['expr'].replace('$run', 'a')})" for tile in tiles]
    check(tmp_path, holds(series, claims, 15))


def test_the_throughput_falls_while_a_batch_is_overdue():
    pace = Pace(0)
    pace.batch_done(600, 6000)
    assert [pace.read(now) for now in (600, 1200, 3600)] == [(600, 10), (600, 10), (3000, 2)]
