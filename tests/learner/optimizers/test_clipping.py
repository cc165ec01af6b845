"""Gradient clipping with a given limit, and of outliers alone."""

import math

import numpy as np
import pytest
import torch

from gvm_stream.config.file import parse_config
from gvm_stream.learner.optimizers import GradientClipping


def applied(clipping, norms):
    """Return the norms of these gradients after clipping."""
    weights, found = torch.nn.Parameter(torch.zeros(4)), []
    for norm in norms:
        weights.grad = torch.full((4,), norm / 2)
        assert clipping.clip([weights]) == pytest.approx(norm, rel=1e-5, nan_ok=True)
        found.append(float(weights.grad.norm()))
    return found


@pytest.mark.parametrize("scale", [0.01, 50.0])
def test_usual_gradients_of_any_size_stay_as_they_are_and_an_outlier_is_clipped(scale):
    norms = (scale * np.random.default_rng(0).uniform(0.5, 2, 100)).tolist()
    *usual, outlier, after = applied(GradientClipping("auto"), [*norms, 1000 * scale, scale])
    assert [*usual, after] == pytest.approx([*norms, scale], rel=1e-5)
    assert outlier == pytest.approx(5 * np.median(norms[-50:]), rel=1e-3)


def test_the_limit_follows_a_lasting_change_and_ignores_skipped_updates():
    norms = [1.0] * 50 + [0.0, math.nan, math.inf] * 30 + [100.0] * 27
    assert applied(GradientClipping("auto"), norms)[-27:] == pytest.approx([5] * 25 + [100] * 2, rel=1e-3)


def test_a_given_limit_clips_every_gradient_above_it():
    assert applied(GradientClipping(1.0), [0.5, 30.0, 60.0]) == pytest.approx([0.5, 1, 1], rel=1e-3)


@pytest.mark.parametrize(
    ("recipe", "given", "limit"),
    [("recommended", {}, "auto"), ("recommended", {"max_grad_norm": 1}, 1), ("grpo", {}, 1), ("recommended-4", {}, 1)],
)
def test_the_default_recipe_clips_outliers_alone_unless_a_limit_is_given(recipe, given, limit):
    raw = {"run": {"recipe": recipe}, "model": {"path": "-"}, "data": {"train": "-"}, "learner": given}
    assert parse_config(raw, "the test").learner.max_grad_norm == limit
