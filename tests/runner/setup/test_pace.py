"""What `init` chooses by the time of a batch, and what a run says that it will take."""

import shutil

import pytest

from gvm_stream.config.recipes import DEFAULT_RECIPE
from gvm_stream.runner import forecast
from gvm_stream.runner.display import terminal
from gvm_stream.runner.gpus.fitting import changed
from gvm_stream.runner.gpus.timing import training_seconds
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.runner.setup.evaluation import decide_evaluation
from gvm_stream.runner.setup.workload import Workload
from gvm_stream.stream.sizing.memory_needs import shape_of
from tests.support import ROOT
from tests.support.described_cards import QWEN, drafted, machine
from tests.support.status_samples import status

EXAMPLE = ROOT / "examples" / "arithmetic"


def on_a_cluster(*given):
    with machine("80 GB", 64, "7B") as gpus:
        return drafted(gpus, "vllm", *given)


@pytest.mark.parametrize(
    ("given", "every", "lag", "cache"),
    [
        ("sampling.max_tokens=1024", 6, 8, "keep"),
        ("sampling.max_tokens=32768", 1, 8, "keep"),
        ("allocation.max_lag=4", 2, 4, "keep"),
        ("learner.loss=pg", 2, 4, "keep"),
        ("allocation.max_lag=0", 1, 0, "recompute"),
        ("learner.publish_every=1", 1, 5, "keep"),
        ("run.steps=12", 1, 5, "keep"),
    ],
)
def test_short_batches_get_rarer_updates_within_the_given_keys(given, every, lag, cache):
    config = on_a_cluster(given).config()
    assert (config.learner.publish_every, config.allocation.max_lag, config.producer.kv_policy) == (every, lag, cache)
    assert config.learner.mini_batches == 4


@pytest.mark.parametrize(("card", "count"), [("T4", 1), ("24 GB", 1), ("40 GB", 1), ("80 GB", 1), ("80 GB", 8)])
def test_a_better_gpu_gets_no_longer_lag_for_a_small_saving_in_time(card, count):
    with machine(card, count, "0.5B") as gpus:
        config = drafted(gpus, "vllm", "sampling.max_tokens=512").config()
    assert (config.allocation.max_lag, config.learner.publish_every) == (1, 1)


def test_caches_are_recomputed_where_a_batch_takes_far_longer():
    with machine("80 GB", 8, "7B") as gpus:
        assert drafted(gpus, "vllm", "sampling.max_tokens=32768").config().producer.kv_policy == "recompute"


def test_one_gpu_gets_a_longer_lag_where_the_longest_response_would_hold_it_up():
    with machine("80 GB", 1, "0.5B") as gpus:
        assert drafted(gpus, "vllm", "sampling.max_tokens=4096").config().allocation.max_lag == 2


@pytest.mark.parametrize(("batch_s", "samples"), [(10, 4), (600, 1)])
def test_evaluations_take_published_versions_and_do_not_delay_a_slow_run(batch_s, samples):
    with machine("80 GB", 8, "7B") as gpus:
        draft = drafted(gpus, "vllm", "allocation.max_lag=8", "learner.publish_every=6")
    decide_evaluation(draft, Workload(100, 2048, batch_s=batch_s), [475])
    assert (draft.config().eval.every_steps, draft.config().eval.samples) == (18, samples)


def test_one_rank_waits_for_its_offloaded_weights():
    with machine("24 GB", 1, "3B") as gpus:
        config = drafted(gpus, "vllm", "sampling.max_tokens=4608").config()
    offloaded, resident = (
        training_seconds(changed(config, {"learner.offload_state": on}), QWEN["3B"], gpus[0], 1) for on in (True, False)
    )
    assert offloaded > 1.05 * resident


@pytest.mark.parametrize("thinks", [True, False])
def test_a_thinking_model_is_told_how_to_be_faster_and_is_not_decoded_greedily(thinks, tmp_path, monkeypatch):
    model = shutil.copytree(EXAMPLE / "model", tmp_path / "model")
    with (model / "chat_template.jinja").open("a") as template:
        template.write("{% if enable_thinking is false %}{% endif %}")
    given = [] if thinks else [f"{forecast.NO_THINKING}=false"]
    assert decide(str(model), str(EXAMPLE / "heldout.jsonl"), given).config().eval.greedy != thinks
    monkeypatch.setattr(forecast, "shape_of", lambda _: QWEN["3B"])
    with machine("24 GB", 1, "3B") as gpus:
        config = drafted(gpus, "vllm", f"model.path={model}", "sampling.max_tokens=4608", *given).config()
    first, *advice = forecast.forecast(config, gpus)
    assert first.startswith("Calculated, not measured: about ")
    assert "hours if responses average 1,152 tokens" in first
    assert ["enable_thinking = false" in one for one in advice] == [True] * thinks


@pytest.mark.parametrize("card", ["T4", "24 GB", "80 GB"])
def test_gsm8k_is_forecast_for_its_real_lengths_without_advice_to_truncate_them(card, monkeypatch):
    monkeypatch.setattr(forecast, "shape_of", lambda _: QWEN["0.5B"])
    with machine(card, 1, "0.5B") as gpus:
        config = drafted(gpus, "vllm", "sampling.max_tokens=512", f"run.recipe={DEFAULT_RECIPE}").config()
    said = " ".join(forecast.forecast(config, gpus))
    assert "responses average 300 tokens" in said
    assert "max_tokens" not in said


def test_the_forecast_allows_for_subsampling():
    with machine("24 GB", 1, "0.5B") as gpus:
        config = drafted(gpus, "vllm", f"run.recipe={DEFAULT_RECIPE}").config()
    whole = changed(config, {"allocation.options": {"training_cost": 0}})
    own, longer = (forecast.RunLength.of(one, QWEN["0.5B"], gpus).seconds for one in (config, whole))
    assert 0.6 < own / longer < 0.9


def test_the_size_that_is_found_without_torch_is_that_of_the_model():
    model = str(EXAMPLE / "model")
    assert forecast._rough_shape(model).parameters == pytest.approx(shape_of(model).parameters, rel=0.01)


def test_a_batch_of_ten_minutes_gets_a_measured_time_and_few_lines():
    assert terminal.measured_pace(status(pace_s=0.0)) == ""
    assert (
        terminal.measured_pace(status(pace_s=600.0))
        == "Measured: a batch takes 10 minutes; about 14 hours and 20 minutes left."
    )
    lines, rates = terminal.ProgressLines(), terminal.Rates()
    assert sum(bool(lines.next(status(pace_s=600.0, seconds=s, rollouts=s), rates)) for s in range(0, 600, 5)) == 4
