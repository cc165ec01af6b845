"""Learning rates that follow the signal in the gradient."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from transformers import get_scheduler

from gvm_stream.config import LearnerSection
from gvm_stream.learner.learning_rate.lr_schedule import LearningRates, rate_scale
from gvm_stream.learner.step.step_metrics import StepMetrics
from gvm_stream.stream.protocol.messages import NoiseStats
from tests.support.plain import plain_settings
from tests.support.training import make_config

NONE = StepMetrics.joined([])


def rates(*measured: tuple[float, float], **learner: float) -> LearningRates:
    """After measurements of signal and variance."""
    found = LearningRates(make_config(plain_settings(LearnerSection, **learner)))
    for signal, variance in measured:
        found.measured(
            NoiseStats(variance=variance, standard_error=0.0, signal=signal, tokens=1, allocated=None, shadow=None)
        )
    return found


def test_the_rate_is_scaled_by_the_share_of_the_signal_where_it_is_below_the_given_one() -> None:
    assert rates((1.0, 3.0), snr_scaling=0.5).scale(0, NONE) == pytest.approx(0.25 / 0.5)
    assert rates((1.0, 3.0), snr_scaling=0.2).scale(0, NONE) == 1.0
    assert rates((1.0, 3.0), snr_scaling=0.5, warmup_steps=4).scale(0, NONE) == pytest.approx(0.5 / 4)
    assert rates((1.0, 3.0)).scale(0, NONE) == 1.0


def test_measurements_are_averaged_and_one_without_signal_does_not_stop_the_training() -> None:
    assert rates((1.0, 3.0), (3.0, 1.0), snr_scaling=1.0).scale(0, NONE) == pytest.approx(3.9 / 7.6)
    assert rates((-1.0, 3.0), snr_scaling=1.0).scale(0, NONE) == 0.1
    assert rates(snr_scaling=1.0).scale(0, NONE) == 1.0


@pytest.mark.parametrize(("distance", "variance"), [(1.0, 0.5), (0.4, 3.0)])
def test_the_scaled_step_is_the_best_one_on_a_parabola(distance: float, variance: float) -> None:
    """With loss L x^2 / 2 and gradient L x + noise, the expected loss after a step of size r is known."""
    smoothness = 2.0
    sizes = np.linspace(0, 1, 100_001)
    losses = (distance * (1 - sizes * smoothness)) ** 2 + sizes**2 * variance
    signal = (smoothness * distance) ** 2
    scale = rates((signal, variance), snr_scaling=1.0).scale(0, NONE)
    assert scale / smoothness == pytest.approx(sizes[losses.argmin()], abs=1e-4)


@pytest.mark.parametrize(("warmup", "floor"), [(0, 0.1), (7, 0.35), (3, 1.0)])
def test_a_cosine_with_a_floor_decays_as_that_of_transformers(warmup: int, floor: float) -> None:
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    (expected,) = get_scheduler("cosine_with_min_lr", optimizer, warmup, 40, {"min_lr_rate": floor}).lr_lambdas
    learner = plain_settings(LearnerSection, schedule="cosine", warmup_steps=warmup, min_lr_ratio=floor)
    for step in range(warmup, 41):
        assert rate_scale(learner, step, 40) == pytest.approx(expected(step))
