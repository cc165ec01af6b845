"""DYPO's contrast between the successes and the failures of a group."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch.nn.functional import logsigmoid

from gvm_stream.estimators.advantages import ADVANTAGES, Group, Measured
from gvm_stream.estimators.contrast import GroupAlignment


def advantages(rewards: list[float], ratios: list[list[float]], **options: float) -> list[float]:
    n = len(rewards)
    group = Group(np.array(rewards), np.array([float(len(r)) for r in ratios]), np.ones(n), n, (1.0, 1.0))
    measured = Measured([np.array(r) for r in ratios], [np.ones(1)] * n)
    return [float(a.item()) for a in GroupAlignment(**options).of_measured(group, measured)]


def test_on_policy_one_success_among_four() -> None:
    # GRPO: (1 - 1/4) / 0.5 and (0 - 1/4) / 0.5. Contrast: 4 times 3 pairs of weight 1/2 over 3, and a third of that.
    expected = [(1.5 + 2) / 2, *[(-0.5 - 2 / 3) / 2] * 3]
    assert advantages([1, 0, 0, 0], [[0.0]] * 4) == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("rewards", [[1.0, 0.0, 1.0, 0.0, 0.0], [0.2, 1.0, 0.5, 0.5, 0.0]])
def test_without_grpo_the_gradient_is_that_of_the_published_loss(rewards: list[float]) -> None:
    beta, ratios = 0.7, [[0.3, -0.5], [0.9], [-0.4, 0.1, 0.8], [0.0], [-1.5, 0.2]]
    sums = torch.tensor([sum(r) for r in ratios], dtype=torch.float64, requires_grad=True)
    pairs = [(s, f) for s in range(5) for f in range(5) if rewards[s] > rewards[f]]
    loss = -torch.stack([logsigmoid(beta * (sums[s] - sums[f])) for s, f in pairs]).mean()
    (gradient,) = torch.autograd.grad(loss, sums)
    found = np.array(advantages(rewards, ratios, share=0.0, beta=beta))
    assert -found / 5 == pytest.approx(gradient.numpy(), rel=1e-9)  # the loss is the mean of -A log pi


def test_a_pair_that_is_far_apart_counts_no_more_and_does_not_overflow() -> None:
    assert advantages([1, 0], [[2000.0], [-2000.0]], share=0.0) == [0.0, 0.0]
    assert advantages([1, 0], [[-2000.0], [2000.0]], share=0.0) == [2.0, -2.0]


def test_the_configuration_names_it() -> None:
    assert ADVANTAGES.make("dypo", {"beta": 2.0}) == GroupAlignment(beta=2.0)
