"""Measurements of the gradient's variance calibrate the allocator, and are shown for what they are."""

import math
import random

import msgspec
import pytest
from msgspec.structs import replace

from gvm_stream.allocator.monitoring.same_cost import UniformGroups
from gvm_stream.allocator.monitoring.sampling import VarianceMeter
from gvm_stream.broker.history.variance import VarianceHistory
from gvm_stream.runner.display.allocation import summary_rows, variance_rows
from gvm_stream.runner.display.report.variance import variance_charts, variance_verdicts
from gvm_stream.stream.protocol.messages import MeasuredVariance
from tests.support import scripted_peers as peers


def measurement(ratio, seed=0, noise=0.0):
    """Log-probs predict 1, and real gradients have `ratio`."""
    sampling = ratio * random.Random(seed).lognormvariate(-(noise**2) / 2, noise)
    return MeasuredVariance(sampling=sampling, uniform=1, between_prompts=0, predicted=(1, 1, 1, 1), groups=8)


def history_of(measured, history=None, target=1.0):
    history = history or VarianceHistory()
    for one in measured:
        history.add(VarianceMeter(target, 1, 1, newest=(1, 1)), one)
    return history


def test_the_calibration_follows_the_measurements_as_far_as_they_are_precise():
    rough, precise = (history_of(measurement(0.4, seed, 1.0) for seed in range(count)) for count in (4, 64))
    assert 1.05 * rough.overall().measured < rough.calibration() < 1
    assert precise.calibration() == pytest.approx(precise.overall().measured, rel=0.15)
    assert history_of([measurement(0.4)] * 2).calibration() == 1


def test_the_calibration_forgets_old_batches_but_outlasts_a_change_of_the_target():
    history = history_of([measurement(2.0)] * 100 + [measurement(0.5)] * 64)
    assert history_of([measurement(0.5)], history, target=0.3).calibration() == pytest.approx(0.5)
    assert len(history.measured) == 1


def test_measurements_of_an_earlier_release_are_shown_until_there_are_new_ones_and_calibrate_nothing():
    history = history_of([MeasuredVariance(sampling=2e6, uniform=1e6, between_prompts=0)] * 9)
    assert (history.overall().measured, history.calibration()) == (pytest.approx(2), 1)
    assert history_of([measurement(0.5)], history).overall().measured == pytest.approx(0.5)


@pytest.mark.parametrize("values", [(0, 0), (1, 0), (0, 1), (-1, 1), (1, -1)], ids=str)
def test_measurements_without_a_ratio_leave_the_calibration_a_number(values):
    history = history_of([replace(measurement(1), sampling=values[0], uniform=values[1])] * 5)
    assert 0 < history.calibration() < math.inf


def test_a_measurement_is_compared_with_the_uniform_groups_that_its_batch_could_have_paid_for():
    history = VarianceHistory()
    for size, uniform in [(2, 1.0)] * 20 + [(4, 0.4)] * 20:
        meter = VarianceMeter(1.0, 0.5 * uniform, 1, newest=(0.5 * uniform, 1))
        recent = history.add(meter, measurement(0.6 * uniform), UniformGroups(size, uniform))
        assert (recent.same_cost.predicted, recent.same_cost.measured) == pytest.approx((0.5, 0.6))
    assert (recent.same_cost.rollouts, history.overall().same_cost.rollouts) == (4, 3)
    assert history.overall().measured == pytest.approx(0.42)


def test_a_history_without_the_comparison_at_the_same_cost_starts_it_with_the_next_batch():
    stored = msgspec.to_builtins(history_of([measurement(0.2)] * 9))
    del stored["same_cost"]
    history = msgspec.convert(stored, VarianceHistory)
    assert history.overall().same_cost is None
    found = history.add(VarianceMeter(1.0, 3, 10, newest=(0.3, 1)), measurement(0.3), UniformGroups(4, 0.4))
    assert (found.same_cost.predicted, found.same_cost.measured) == pytest.approx((0.75, 0.75))


def staged(monkeypatch, ratio, **keys):
    """A run whose real gradients have `ratio` times the variance that their lengths predict."""
    done = peers.done

    def measuring(batch, version):
        found, rows = done(batch, version), []
        for group in batch.groups:
            mean = sum(one.reward for one in group.rollouts) / (size := len(group.rollouts))
            uniform = sum((one.reward - mean) ** 2 for one in group.rollouts) / (size - 1) / 3 if size > 1 else 1 / 12
            rows.append((sum(one.coefficient**2 for one in group.rollouts), uniform))
        sampling, uniform = map(sum, zip(*rows, strict=True))
        variance = replace(measurement(ratio * sampling), uniform=uniform, predicted=(sampling, uniform) * 2)
        return replace(found, stats=replace(found.stats, variance=variance))

    monkeypatch.setattr(peers, "done", measuring)
    config = peers.config(steps=12, per_step=8, policy="adaptive", rollouts_per_prompt=4, max_rollouts=32, **keys)
    stage, learner, _ = peers.ready(config, p=64)
    stage.play()
    monkeypatch.undo()
    return stage, [sum(len(group.rollouts) for group in batch.groups) for batch in learner.model]


def test_real_gradients_set_the_rollouts_of_a_given_target_and_a_replay_makes_the_same_plans(monkeypatch):
    (stage, fewer), (_, more) = (staged(monkeypatch, ratio, variance_target=0.5) for ratio in (0.5, 1.5))
    assert fewer[:3] == more[:3]
    assert 2 * sum(fewer[6:]) < sum(more[6:])
    allocator = stage.broker.dispatcher.state.allocator
    before = msgspec.msgpack.encode(allocator.state_dict())
    assert allocator.planner.variance_calibration == pytest.approx(0.5, rel=0.25)
    for snapshot in (False, True):
        stage.commit(snapshot=snapshot)
        stage.restart()
        assert msgspec.msgpack.encode(stage.broker.dispatcher.state.allocator.state_dict()) == before


def test_without_a_target_measurements_steer_nothing_and_the_forecast_is_not_called_one(monkeypatch):
    (stage, sizes), (_, others) = (staged(monkeypatch, ratio) for ratio in (0.5, 1.5))
    assert sizes == others
    stage.broker.tick(stage.now)
    report, value = stage.report(), stage.metrics.registry.get_sample_value
    shown = {of: value("gvm_relative_variance", {"of": of}) for of in ("target", "forecast", "measured")}
    low, high = (value("gvm_relative_variance", {"of": f"measured_{end}"}) for end in ("low", "high"))
    assert (math.isnan(shown["target"]), report["allocation"]["variance"]["target"]) == (True, None)
    assert shown["forecast"] > 0
    assert low < shown["measured"] < high
    assert value("gvm_curriculum_strength") == report["history"]["steps"][-1]["census"]["curriculum_strength"]
    spent = sum(value("gvm_tokens_by_state_total", {"state": state}) for state in ("active", "solved", "hopeless"))
    assert spent == 3 * sum(sizes)


def test_metrics_status_report_and_summary_show_one_reading_also_after_a_restart(monkeypatch):
    stage, _ = staged(monkeypatch, 1.0, variance_target=0.25)
    stage.broker.tick(stage.now)
    report, status, value = stage.report(), stage.broker.status(stage.now), stage.metrics.registry.get_sample_value
    recent, chart = status.variance.same_cost, variance_charts(report)[0]
    assert recent.predicted > 2 * status.variance.predicted
    assert value("gvm_same_cost_rollouts") == recent.rollouts
    for name in ("predicted", "measured"):
        figure = value("gvm_same_cost_variance", {"of": name})
        assert figure == getattr(recent, name)
        assert f"{name} {figure:.2g}" in variance_rows(status.variance)["variance"]
        assert float(chart.rows[-1][chart.header.index(name)].split()[0]) == pytest.approx(figure, abs=0.01)
    assert dict(summary_rows(report))["gradient variance"] in variance_verdicts(report)[0].text
    for snapshot in (False, True):
        stage.commit(snapshot=snapshot)
        stage.restart()
        assert stage.broker.status(stage.now).variance == status.variance


def test_the_metrics_leave_out_a_measurement_whose_interval_is_too_wide(monkeypatch):
    stage, _ = staged(monkeypatch, 1e-3)
    stage.broker.tick(stage.now)
    variance, value = stage.broker.status(stage.now).variance, stage.metrics.registry.get_sample_value
    assert variance.same_cost.margin > variance.same_cost.measured
    for metric in ("gvm_same_cost_variance", "gvm_relative_variance"):
        assert all(math.isnan(value(metric, {"of": of})) for of in ("measured", "measured_low", "measured_high"))
