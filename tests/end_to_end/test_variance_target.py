"""A run under a variance target, and everything that shows it."""

import json
import re

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace
from rich.console import Console

import gvm_stream
from gvm_stream.broker.history.variance import SameCostHistory, pooled
from gvm_stream.commands.cli import main
from gvm_stream.runner.display import status_view, terminal, top_view
from gvm_stream.runner.display.allocation import summary_rows, variances
from gvm_stream.runner.display.report.variance import variance_charts, variance_verdicts
from gvm_stream.stream.protocol.messages import MeasuredVariance, RelativeVariance
from tests.support import ROOT
from tests.support import scripted_peers as peers
from tests.support.allocator_host import scored, tell_all

ARITHMETIC = ROOT / "examples" / "arithmetic"
REASON = r"stopped after \d+ rollouts: needed size reached"


@pytest.mark.essential
@pytest.mark.usefixtures("quick_start")
def test_one_keyword_sets_the_target_and_every_reader_says_why_prompts_stopped(tmp_path, capsys):
    rows = [json.loads(line) for line in (ARITHMETIC / "train.jsonl").read_text().splitlines()[:72]]
    keys = {"steps": 6, "max_tokens": 48, "measure_every": 2, "answer_marker": "####", "config": {"metrics.port": 0}}
    result = gvm_stream.train(
        ARITHMETIC / "model",
        rows[8:],
        "exact",
        eval_data=rows[:8],
        output_dir=tmp_path / "run",
        variance_target=0.5,
        **keys,
    )
    assert result.report["allocation"]["variance"]["predicted"] == pytest.approx(0.5, rel=0.7)  # few measurements
    summary = " ".join(capsys.readouterr().out.split())
    assert re.search(
        r"rollouts per prompt .* \d+ needed size reached.* at the same cost.* target 0.5, predicted ", summary
    )
    assert any(row["stats"]["variance"] for row in result.report["history"]["steps"])
    page = (result.run_dir / "report.html").read_text()
    for text in (REASON, "Variance at the same cost", "Variance and its target", "Reasons for stopping"):
        assert re.search(text, page)
    for command in ("prompts", "rollouts"):
        for form in ([], ["--json"]):
            assert main([command, str(result.run_dir), "--number=99", *form]) == 0
            assert re.search(REASON, capsys.readouterr().out)


@pytest.mark.parametrize(
    "keys", [{"variance_target": 0.5}, {"budget": "variance", "relative_variance": 0.5}, {}], ids=str
)
def test_progress_status_and_top_say_what_the_allocator_did(keys):
    config = peers.config(steps=2)
    own = replace(config.allocation, policy="neyman", max_rollouts=32, **keys)
    stage, _, _ = peers.ready(replace(config, allocation=own), p=64)
    stage.play()
    status, console, view = stage.broker.status(stage.now), Console(width=80), top_view.TopView("-")
    view.saw(status, 0)
    assert "rollouts/prompt" in terminal.line(status, view.rates)
    for screen in (status_view.picture(status), top_view.picture(view, 0, 80, 24)):
        with console.capture() as shown:
            console.print(screen)
        text = " ".join(shown.get().split())
        assert "rollouts per prompt" in text
        assert ("target 0.5" in text) == bool(keys)
    stage.broker.tick(stage.now)
    assert (stage.metrics.registry.get_sample_value("gvm_relative_variance", {"of": "target"}) == 0.5) == bool(keys)


def report_of(sampling, uniform, between, *, chosen=False, measure_every=10):
    columns = np.broadcast_arrays(np.array(sampling, float), uniform, between)
    found = [
        MeasuredVariance(sampling=s, uniform=u, between_prompts=b, groups=2)
        for s, u, b in np.transpose(columns).tolist()
    ]
    census = {"sampling": {"rollouts": 4, "fewest": 1, "most": 3, "stops": {"variance_target": 2}}}
    same_cost = SameCostHistory(rollouts=[2.5], predicted=[0.6], measured=found).overall()
    variance = replace(pooled(0.5, 0.45, found, chosen=chosen), same_cost=same_cost)
    return {
        "allocation": {"variance": msgspec.to_builtins(variance)},
        "config": {"allocation": {"rollouts_per_prompt": 2}, "learner": {"measure_every": measure_every}},
        "history": {"steps": [{"step": 0, "stats": {}, "census": census}]},
        "tokens": {},
    }


@pytest.mark.parametrize(
    ("sampling", "between", "answer", "advised"),
    [
        ((0.5, 0.51, 0.49), (2, 2.5, 3), "Yes", True),
        ((0.2, 0.5, 0.8), (0.1, 0.6, 0.7), "Within the measurement's error", False),
        ((0.9, 0.95, 1), (0.2, 0.2, 0.2), "No", False),
    ],
)
def test_verdict_and_advice_go_by_the_error_of_the_measurements(sampling, between, answer, advised):
    _, verdict = variance_verdicts(report_of(8 * sampling, 1, 8 * between))
    assert (verdict.answer, "prompts_per_step" in verdict.advice) == (answer, advised)


@pytest.mark.parametrize(
    ("sampling", "answer", "tone"),
    [
        ((0.5, 0.6, 0.7), "Yes", "good"),
        ((0.92, 0.93, 0.94), "About the same", "unclear"),
        ((0.1, 0.2, 2.2), "Within the measurement's error", "unclear"),
        ((1.3, 1.4, 1.5), "No", "bad"),
    ],
)
def test_only_a_variance_clearly_below_that_of_uniform_groups_at_the_same_cost_is_good(sampling, answer, tone):
    (verdict,) = variance_verdicts(report_of(8 * sampling, 1, 0, chosen=True))
    assert (verdict.answer, verdict.tone) == (answer, tone)


def test_a_report_from_before_the_comparison_at_the_same_cost_gets_no_verdict_from_another_reference():
    report = report_of(12 * (0.3, 0.4), 1, 0, chosen=True)
    del report["allocation"]["variance"]["same_cost"]
    report["history"]["steps"][0]["variance"] = report["allocation"]["variance"]
    assert variance_verdicts(report) == variance_charts(report) == []
    assert "gradient variance" not in dict(summary_rows(report))


@pytest.mark.parametrize(
    ("sampling", "uniform", "reason"),
    [
        ((710, 390, 67, -680, -2100), (710, 1100, 4900, 2700, 120_000), "10 measured groups is too wide"),
        ((390, 240_000, -670, 11_000, 3700, 39_000, 13), (940, 50_000, 1400, 3200, 8500, 14_000, 0), "is too wide"),
        ((0.5, 0.5), 1, "4 measured groups is too wide"),
        ((0, 0, 0), 1, "6 measured groups is too wide"),
        ((1, 1, 1), 0, "no group with different rewards"),
    ],
    ids=["seems met", "seems missed", "two", "equal", "all solved"],
)
@pytest.mark.parametrize("chosen", [False, True])
def test_a_measurement_whose_interval_says_nothing_is_left_out_with_the_reason(sampling, uniform, reason, chosen):
    """The first two are from runs of the arithmetic example."""
    verdicts = variance_verdicts(report := report_of(sampling, uniform, 0, chosen=chosen))
    assert [verdict.answer for verdict in verdicts] == ["Too few measurements"] * (1 if chosen else 2)
    for text in (dict(summary_rows(report))["gradient variance"], *map(str, verdicts)):
        assert (reason in text, "±" in text) == (True, False)


@pytest.mark.parametrize(
    ("measured", "margin", "shown"),
    [(0.29, 0.17, True), (1.2, 0.5, True), (0, 1.9, False), (1.1, 0.98, False), (0.46, 3.4, False), (0.1, 0.2, False)],
)
def test_a_measurement_is_shown_if_its_interval_tells_it_from_zero_and_from_equal_groups(measured, margin, shown):
    found = RelativeVariance(target=None, predicted=0.4, measured=measured, margin=margin)
    assert ("measured" in variances(found)) == shown


def test_a_run_that_does_not_measure_says_so():
    verdicts = variance_verdicts(report := report_of((), 1, 0, measure_every=0))
    assert [verdict.answer for verdict in verdicts] == ["Not measured"] * 2
    assert "learner.measure_every is 0" in dict(summary_rows(report))["gradient variance"]


def test_without_a_given_target_no_figure_is_called_one():
    (verdict,) = variance_verdicts(report := report_of(12 * (0.3, 0.4), 1, 0, chosen=True))
    rows = dict(summary_rows(report))
    reference = "relative to uniform groups of 2.5 at the same cost"
    assert rows["gradient variance"] == f"predicted 0.6, measured 0.35 ± 0.05, {reference}"
    assert (verdict.answer, "target" in f"{rows} {verdict}") == ("Yes", False)


@pytest.mark.parametrize("count", [5, 10, 30])
def test_the_interval_of_heavy_tailed_measurements_covers_the_true_variance(count):
    rng, covered = np.random.default_rng(0), 0
    for norms in rng.lognormal(0, 2, (300, count)):
        measured = [MeasuredVariance(sampling=u * rng.exponential(0.5), uniform=u, between_prompts=0) for u in norms]
        found = pooled(0.5, None, measured)
        covered += abs(found.measured - 0.5) <= found.margin
    assert covered >= 0.93 * 300


def test_rewards_that_compare_responses_get_one_round_also_after_a_restart():
    stage = peers.Stage(peers.config(steps=2, policy="neyman", variance_target=0.2, max_rollouts=64))
    assert not stage.broker.dispatcher.judge_groups(("judge",))
    stage.commit(snapshot=True)
    stage.restart()
    allocator = stage.broker.dispatcher.state.allocator
    tell_all(allocator, allocator.ask(999, 0), scored())
    assert allocator.batch(0)
