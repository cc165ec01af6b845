"""The measures by which the adaptive rule is judged on pools that stand still."""

import numpy as np
import pytest

from benchmarks.quality.adaptive_rule import constants
from benchmarks.quality.adaptive_rule.measures import noise, signal
from benchmarks.quality.adaptive_rule.pools import KnownPrompt, Pool


def pool(rates):
    tokens, norms = np.array([30.0, 10.0]), np.array([30.0, 5.0])
    return Pool([KnownPrompt(np.array([1 - p, p]), np.array([0.0, 1.0]), tokens, norms, [*norms]) for p in rates])


def test_the_expected_error_is_that_of_the_sampled_groups():
    found = noise(pool([0.2, 0.5, 0.9] * 50), 16, seed=0)
    assert found.sampled == pytest.approx(found.expected, rel=0.1)


def test_uniform_groups_have_the_signal_of_uniform_sampling():
    assert signal(pool([0, 0.5] * 64), 2, seed=0, policy="uniform") == pytest.approx((1, 0.6))


def test_every_constant_that_is_varied_exists():
    for measure in constants.CONSTANTS:
        for _, _, change in constants.variants(measure):
            with change:
                pass
