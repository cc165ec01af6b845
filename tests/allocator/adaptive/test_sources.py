"""The adaptive rule on mixtures of labelled sources, with a model whose successes teach it their kind of source."""

from typing import NamedTuple

import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, Features, Rollouts, Settings
from gvm_stream.allocator.adaptive.source_shares import balanced
from gvm_stream.allocator.adaptive.sources import SourceFacts, Trend

BATCH, PROMPTS = 64, 100


class Kind(NamedTuple):
    sources: int
    rate: float
    tokens: int = 50
    gain: float = 0.0
    """Rise of the logit of its pass rate with each success."""


LEARNABLE, SOLVED, HOPELESS = Kind(2, 0.2, gain=0.002), Kind(6, 0.99), Kind(12, 0)


class Mixture:
    def __init__(self, *kinds, seed=0):
        self.kinds, self.rng = kinds, np.random.default_rng(seed)
        self.odds = np.array([kind.rate / (1 - kind.rate) for kind in kinds])
        self.kind = np.repeat(np.arange(len(kinds)), [PROMPTS * kind.sources for kind in kinds])
        self.allocator = BatchAllocator(Settings(policy="adaptive", budget=Rollouts(rollouts=2)), seed=seed)
        prompts = range(len(self.kind))
        self.allocator.describe([*map(str, prompts)], Features(labels={"source": [n // PROMPTS for n in prompts]}))

    def train(self, batches):
        """Return the share of the rollouts that each kind gets in these batches."""
        rollouts = np.zeros(len(self.kinds))
        for _ in range(batches):
            offered = self.rng.permutation(len(self.kind))[: self.allocator.candidates_for(BATCH // 2)].astype(str)
            chosen = offered[self.allocator.select(offered.tolist(), BATCH // 2)]
            ids = np.repeat(chosen, self.allocator.sizes(chosen.tolist(), total=BATCH))
            kind = self.kind[ids.astype(int)]
            rewards = 1.0 * (self.rng.random(BATCH) < (self.odds / (1 + self.odds))[kind])
            self.allocator.commit(ids.tolist(), rewards, tokens=[self.kinds[one].tokens for one in kind])
            self.odds *= np.exp(np.bincount(kind, rewards, len(self.kinds)) * [one.gain for one in self.kinds])
            rollouts += np.bincount(kind, minlength=len(self.kinds))
        return rollouts / rollouts.sum()


@pytest.mark.parametrize("seed", range(2))
def test_sources_that_never_succeed_count_their_failures_together_and_are_still_tried(seed):
    (pool := Mixture(LEARNABLE, SOLVED, HOPELESS, seed=seed)).train(12)
    learnable, _, hopeless = pool.train(12)
    assert learnable > 0.78
    assert 0.02 < hopeless < 0.13


def test_a_source_that_comes_within_reach_is_found_again():
    (pool := Mixture(LEARNABLE, SOLVED, Kind(10, 0), Kind(2, 0))).train(20)
    pool.odds[-1] = 1
    assert any(pool.train(3)[-1] > 0.25 for _ in range(30))


def test_short_guesses_do_not_take_over():
    """By their variance and their length alone, they would get three quarters of the rollouts."""
    shares = []
    for seed in range(3):
        (pool := Mixture(LEARNABLE, SOLVED, HOPELESS, Kind(1, 0.5, tokens=5), seed=seed)).train(8)
        shares.append(pool.train(10)[-1])
    assert np.mean(shares) < 0.58


def test_a_source_whose_reward_does_not_rise_like_that_of_another_gets_less():
    (pool := Mixture(Kind(1, 0.1), Kind(1, 0.5, tokens=5), Kind(8, 0))).train(1)
    for rate in np.linspace(0.1, 0.65, 40):
        pool.odds[0] = rate / (1 - rate)
        pool.train(1)
    rising, guesses, _ = pool.train(5)
    assert guesses < rising / 2


@pytest.mark.parametrize(
    ("slopes", "last"), [((0, 0, 0), 11.6), ((-3, -3, 0.9), 11.6), ((30, 30, 0), 1), ((30, 30, 30), 11.6)]
)
def test_a_source_gets_little_more_than_an_even_share_and_a_uniform_one_if_it_lags(slopes, last):
    source, ones = np.repeat([1, 2, 3], 100), np.ones(300)
    label = SourceFacts(source, np.repeat(slopes, 100), ones, ones, np.zeros(300, bool), 0)
    assert balanced(np.repeat([1, 1, 26.5], 100), ones, label)[-1] == pytest.approx(last, abs=0.1)


def test_the_records_of_sources_are_saved():
    (pool := Mixture(LEARNABLE, HOPELESS)).train(8)
    (restored := Mixture(LEARNABLE, HOPELESS)).allocator.load_state_dict(pool.allocator.state_dict())
    offered = [*map(str, range(0, 1400, 3))]
    assert [*restored.allocator.select(offered, 32)] == [*pool.allocator.select(offered, 32)]


@pytest.mark.parametrize("seed", range(5))
def test_the_trend_is_that_of_least_squares_in_any_unit_of_reward(seed):
    rng, trend = np.random.default_rng(seed), Trend()
    times = np.sort(rng.integers(10**6, 2 * 10**6, 200)).astype(float)
    rewards = 10.0 ** rng.integers(-3, 4) * (times / 10**6 + rng.normal(size=200))
    for time, reward in zip(times, rewards, strict=True):
        trend.add(time, reward)
    assert trend.slope() == pytest.approx((np.polyfit(times, rewards, 1)[0] / rewards.std(), 200**-0.5 / times.std()))


@pytest.mark.parametrize("seed", range(20))
def test_balance_keeps_the_total_and_gives_nothing_to_sources_without_mixed_outcomes(seed):
    rng = np.random.default_rng(seed)
    source = rng.integers(8, size=rng.integers(1, 200))
    slope, error, shares = rng.normal(size=8)[source], rng.exponential(size=8)[source], rng.lognormal(size=8)[source]
    mixed = source < 5
    found = balanced(shares, 0.1 * mixed, SourceFacts(source, slope, error, shares, np.zeros(len(source), bool), 0))
    assert found.sum() == pytest.approx(shares.sum())
    assert found[~mixed] == pytest.approx(shares[~mixed])
    assert found.min() > 0
