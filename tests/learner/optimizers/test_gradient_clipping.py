"""Gradient clipping with a given limit, and of outliers alone."""

import math

import numpy as np
import pytest
import torch

from gvm_stream.config.file import parse_config
from gvm_stream.learner.optimizers.gradient_clipping import GradientClipping


def applied(clipping, norms, outcomes=(False, True)):
    """Return the norms of these gradients after clipping."""
    weights, found = torch.nn.Parameter(torch.zeros(4)), []
    for norm in norms:
        weights.grad = torch.full((4,), norm / 2)
        reported = clipping.clip([weights], outcomes)
        found.append(float(weights.grad.norm()))
        assert reported == pytest.approx((norm, found[-1]), rel=1e-3) or not math.isfinite(reported[0])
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


@pytest.mark.parametrize(("usual", "rare"), [([False], [False, True]), ([], [True]), ([True], [True, False])])
def test_a_rare_outcome_keeps_its_size_beside_a_small_term_also_after_a_resume(usual, rare):
    clipping = GradientClipping("auto")
    for _ in range(6):
        applied(clipping, [0.001] * 20, usual)
        assert applied(clipping, [1.0], rare) == pytest.approx([1.0])
    (resumed := GradientClipping("auto")).load_state_dict(clipping.state_dict())
    assert applied(resumed, [2.0, 1000.0], rare) == pytest.approx([2.0, 5.0], rel=1e-3)


def test_one_small_norm_at_the_start_sets_no_limit():
    assert applied(GradientClipping("auto"), [0.001, 1.0, 1.0, 1.0]) == pytest.approx([0.001, 1, 1, 1])


def test_a_given_limit_clips_every_gradient_above_it():
    assert applied(GradientClipping(1.0), [0.5, 30.0, 60.0]) == pytest.approx([0.5, 1, 1], rel=1e-3)


@pytest.mark.parametrize(
    ("recipe", "given", "limit"),
    [("recommended", {}, "auto"), ("recommended", {"max_grad_norm": 1}, 1), ("grpo", {}, 1), ("recommended-4", {}, 1)],
)
def test_the_default_recipe_clips_outliers_alone_unless_a_limit_is_given(recipe, given, limit):
    raw = {"run": {"recipe": recipe}, "model": {"path": "-"}, "data": {"train": "-"}, "learner": given}
    assert parse_config(raw, "the test").learner.max_grad_norm == limit
