"""The expected time of a group, against an enumeration of its outcomes."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from gvm_stream.allocator import Costs, OnlineAllocator, Settings


@pytest.mark.parametrize("coefficient", ["rloo", "reinforce", "raft"])
@pytest.mark.parametrize("trained_failures", [0, 0.5, 1])
@pytest.mark.parametrize("size", [2, 5])
def test_a_group_is_charged_for_the_rollouts_that_are_trained_on(coefficient, trained_failures, size):
    costs = Costs(generated_token=1, trained_token=3, trained_failures=trained_failures)
    allocator = OnlineAllocator(Settings(policy="elimination", coefficient=coefficient), seed=0, costs=costs)
    allocator.add(["hard", "even", "easy"])
    view, p = allocator.planner.prompt_stats(np.arange(3), 0), np.array([0.05, 0.5, 0.9])
    view = replace(view, posterior=view.posterior.exactly(p), cost=np.full(3, 100.0), prompt_tokens=np.full(3, 30.0))
    expected = np.full(3, 100.0 * size)
    for successes in map(sum, product((0, 1), repeat=size)):
        failures = size - successes
        if successes and (failures or coefficient != "rloo"):
            expected += p**successes * (1 - p) ** failures * 3 * (30 + 100 * (successes + trained_failures * failures))
    assert view.group_seconds(size) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("share", [-0.1, 1.1, float("nan"), "all"])
def test_trained_failures_must_be_a_share(share):
    with pytest.raises(ValueError, match="from 0 to 1"):
        Costs(generated_token=1, trained_failures=share)
