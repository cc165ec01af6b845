"""The adaptive rule on kinds of prompts that seldom or never succeed, and on pools that only seem to differ."""

from collections import Counter
from itertools import pairwise
from random import Random
from statistics import fmean

import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, Features, Log, Mean, OnlineAllocator, Rollouts, Settings, Unscorable
from gvm_stream.allocator.selection.states import HOPELESS
from gvm_stream.allocator.statistics.reward_scale import RecentRewards
from gvm_stream.common.reward_signal import GroupRewards
from tests.support.allocator_host import run_steps, scored

PROMPTS = 1200


class Kinds:
    """Labelled kinds, whose pass rates the test may change between batches of 64 rollouts."""

    def __init__(self, rates, seed=0, missing=0.0, **settings):
        self.rates, self.missing, self.chance, self.rollouts = [*rates], missing, Random(seed), Counter()
        given = {"policy": "adaptive", "max_lag": 0, "prompts_per_step": 32, "budget": Rollouts(rollouts=2)}
        self.allocator = OnlineAllocator(Settings(**given | settings), seed=seed)
        self.allocator.add(ids := [*map(str, range(PROMPTS))])
        self.allocator.describe(ids, Features(labels={"kind": [str(self.kind(prompt)) for prompt in ids]}))

    def kind(self, prompt):
        return int(prompt) % len(self.rates)

    def outcome(self, item):
        self.rollouts[kind := self.kind(item.prompt)] += 1
        if self.chance.random() < self.missing:
            return Unscorable(reason="no verdict", tokens=10, seconds=1.0)
        return scored(float(self.chance.random() < self.rates[kind]), version=item.step)

    def train(self, batches):
        return [group for batch in run_steps(self.allocator, batches, self.outcome) for group in batch]

    def of(self, kind):
        return np.arange(kind, PROMPTS, len(self.rates))

    def estimate(self, kind):
        return self.allocator.estimates.posterior(self.of(kind), self.allocator.version).mean().mean()

    def share(self, kind):
        """Return the share of the rollouts, relative to that of the prompts."""
        return len(self.rates) * self.rollouts[kind] / self.rollouts.total()


@pytest.mark.parametrize("seed", range(3))
def test_a_kind_with_150_failures_is_hopeless_while_others_rise_and_its_first_successes_are_noticed(seed):
    pool = Kinds([0, 0.1, 0.1, 0.1], seed)
    while pool.rollouts[0] < 150:
        pool.train(1)
        pool.rates[1:] = [min(0.7, pool.rates[1] + 0.04)] * 3
    assert pool.estimate(0) < 0.03
    assert fmean(pool.allocator.planner.states(pool.of(0), pool.allocator.version) == HOPELESS) > 0.95
    pool.rates[0] = 0.5
    pool.train(6)
    assert pool.estimate(0) > 0.2


def test_first_successes_late_in_a_run_are_noticed_long_before_the_next_fit():
    (pool := Kinds([0, 0.7, 0.7, 0.7])).train(200)
    pool.rates[0], errors = 0.4, []
    pool.rollouts.clear()
    while len(errors) < 8:
        pool.train(1)
        errors += [pool.estimate(0) - 0.4] * (pool.rollouts[0] > 60)
    assert np.abs(errors[2:]).max() < 0.2


def test_a_rare_kind_keeps_its_share_and_a_dead_one_until_it_has_failed_often():
    early, late = np.zeros((2, 2))
    for seed in range(4):
        pool = Kinds([0, 0.05, 0.3, 0.5, 0.5, 0.99], seed)
        pool.train(4)
        early += pool.share(0) / 4, pool.share(1) / 4
        pool.train(20)
        pool.rollouts.clear()
        pool.train(10)
        late += pool.share(0) / 4, pool.share(1) / 4
    assert min(*early, late[1]) > 0.7
    assert late[0] < 0.3


@pytest.mark.parametrize(
    ("settings", "ratio"),
    [
        ({}, 0.5 / 0.1**0.5 / 0.5**0.5),
        ({"objective": Mean()}, 1),
        ({"objective": Log()}, 5),
        ({"options": {"curriculum": 0}}, 1),
    ],
)
def test_the_objective_is_the_root_of_the_pass_rate_unless_another_is_given(settings, ratio):
    (allocator := Kinds([0.1, 0.5], **settings).allocator).describe(["0", "1"], Features(pass_rate=[0.1, 0.5]))
    rare, frequent = allocator.planner.prompt_stats(np.arange(2), 0).weight
    assert rare / frequent == pytest.approx(ratio, rel=0.1)


@pytest.mark.parametrize("rate", [0.05, 0.95])
def test_errors_of_the_estimates_give_the_curriculum_no_strength(rate):
    pool, strengths = Kinds([rate]), []
    for _ in range(50):
        pool.train(1)
        strengths.append(pool.allocator.planner.curriculum_strength)
    assert fmean(strengths) < 0.15


def test_a_loop_that_commits_one_group_at_a_time_gets_the_full_curriculum():
    allocator, chance = BatchAllocator(Settings(policy="adaptive"), seed=0), np.random.default_rng(0)
    for prompt in chance.integers(12, size=400):
        if len(allocator.select(ids := [str(prompt)])):
            size = allocator.sizes(ids)[0]
            allocator.commit(ids * size, chance.random(size) < (0.5, 1, 1)[prompt % 3], [10] * size)
    assert allocator.metrics()["allocation/curriculum_strength"] == 1


def switches(states):
    return sum(before != after for before, after in pairwise(states))


def test_missing_verdicts_at_the_limit_switch_the_baseline_once():
    pool, binary = Kinds([0.5], missing=0.05), [True]
    for _ in range(100):
        pool.train(1)
        binary.append(pool.allocator.planner.reward_levels().binary)
    assert switches(binary) == 1


def test_odd_rewards_at_the_limit_switch_the_baseline_once_and_it_returns_when_they_end():
    chance, recent, binary = Random(0), RecentRewards(), [True]
    for share in [0.006] * 150 + [0] * 50:
        successes = [chance.random() < 0.5 for _ in range(64)]
        rewards = [success + (chance.random() < share) / 10 for success in successes]
        recent = recent.after([GroupRewards(rewards, successes)])
        binary.append(recent.usual().binary)
    assert switches(binary) == 2


def test_the_offsets_of_labels_are_saved_and_a_state_without_them_loads():
    (pool := Kinds([0, 0.5])).train(10)
    state, restored = pool.allocator.state_dict(), Kinds([0, 0.5])
    restored.allocator.load_state_dict(state)
    assert restored.estimate(0) == pool.estimate(0)
    del state["estimates"]["learned"]["population"]["offsets"]
    restored.allocator.load_state_dict(state)
    assert pool.estimate(0) < restored.estimate(0) < 0.2
