"""A run under a variance target, and everything that shows it."""

import json
import re

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace
from rich.console import Console

import gvm_stream
from gvm_stream.broker.history.variance import pooled
from gvm_stream.cli import main
from gvm_stream.display import status_view, terminal, top_view
from gvm_stream.display.report.sampling import target_verdicts
from gvm_stream.wire.messages import MeasuredVariance
from tests.support import ROOT
from tests.support import scripted_peers as peers
from tests.support.allocator_host import scored, tell_all

ARITHMETIC = ROOT / "examples" / "arithmetic"
REASON = r"stopped after \d+ rollouts: variance \d\.\d\d of its target"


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
    assert result.report["allocation"]["variance"]["predicted"] == pytest.approx(0.5, rel=0.4)
    summary = " ".join(capsys.readouterr().out.split())
    assert re.search(r"rollouts per prompt .* \d+ variance target met.* target 0.5, predicted .*, measured", summary)
    page = (result.run_dir / "report.html").read_text()
    for text in (REASON, "Variance and its target", "between prompts", "Reasons for stopping", "variance target met"):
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


@pytest.mark.parametrize(
    ("sampling", "between", "answer", "advised"),
    [
        ((0.5, 0.51, 0.49), (2, 2.5, 3), "Yes", True),
        ((0.3, 0.5, 0.7), (0.1, 0.6, 2), "Within the measurement's error", False),
        ((0.9, 0.95, 1), (0.2, 0.2, 0.2), "No", False),
        ((0.5, 0.5), (3, 3), "Too few measurements", False),
    ],
)
def test_verdict_and_advice_go_by_the_error_of_the_measurements(sampling, between, answer, advised):
    found = [MeasuredVariance(sampling=s, uniform=1, between_prompts=b) for s, b in zip(sampling, between, strict=True)]
    (verdict,) = target_verdicts({"allocation": {"variance": msgspec.to_builtins(pooled(0.5, 0.5, found))}})
    assert (verdict.answer, "prompts_per_step" in verdict.advice) == (answer, advised)


@pytest.mark.parametrize(
    ("sampling", "uniform"),
    [
        ((710, 390, 67, -680, -2100), (710, 1100, 4900, 2700, 120_000)),
        ((390, 240_000, -670, 11_000, 3700, 39_000, 13), (940, 50_000, 1400, 3200, 8500, 14_000, 0)),
    ],
    ids=["seems met", "seems missed"],
)
def test_one_large_measurement_decides_no_verdict(sampling, uniform):
    """The figures are from two runs of the arithmetic example."""
    found = [MeasuredVariance(sampling=s, uniform=u, between_prompts=0) for s, u in zip(sampling, uniform, strict=True)]
    (verdict,) = target_verdicts({"allocation": {"variance": msgspec.to_builtins(pooled(0.5, 0.5, found))}})
    assert verdict.answer == "Within the measurement's error"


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
