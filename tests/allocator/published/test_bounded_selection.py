"""Selection with `max_ratio` does not narrow the task."""

import numpy as np
import pytest

from gvm_stream.allocator import Disposition, Features, OnlineAllocator, Rollouts, Scored, Settings
from gvm_stream.config.recipes import recipe_keys

BOUNDED = {"focus": 1.0, "cost_power": 0.5, "margin": 0.0125, "max_ratio": 4.0}
ROWS = np.arange(400)
IDS = list(map(str, ROWS))


def allocator_with(options, **features):
    budget = Rollouts(rollouts=4)
    settings = Settings(policy="elimination", options=options, budget=budget, max_lag=0, shadow_uniform=0)
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add(IDS)
    allocator.describe(IDS, Features(**features))
    return allocator


def train(allocator, batches, rates, lengths=None):
    """Return the number of groups of each prompt, over the mean."""
    counts = np.zeros(len(IDS))
    for step in range(allocator.committed_steps, allocator.committed_steps + batches):
        rng = np.random.default_rng(step)
        for item in allocator.ask(9999, step):
            row = int(item.prompt)
            counts[row] += item.index == 0
            reward, tokens = float(rng.random() < rates[row]), 10 if lengths is None else int(lengths[row])
            allocator.tell(item.rollout_id, 0, Scored(reward=reward, tokens=tokens, seconds=0, oldest_version=step))
        trained = [member.rollout_id for group in allocator.batch(step) for member in group.members]
        allocator.commit(step, step + 1, {Disposition.TRAINED: trained})
    return counts / counts.mean()


def relative_share(options, chosen, rates, lengths=None):
    allocator = allocator_with(options, labels={"task": list(map(str, chosen))})
    train(allocator, 30, rates, lengths)
    return train(allocator, 40, rates, lengths)[chosen].mean()


def test_a_task_with_tenfold_responses_keeps_half_of_its_share():
    long = ROWS % 2 == 0
    pool = long, np.full(len(IDS), 0.4), np.where(long, 2000, 200)
    assert relative_share({}, *pool) < 0.2 < 0.5 < relative_share(BOUNDED, *pool)
    recipe = recipe_keys({"run.recipe": "recommended-4", "sampling.max_tokens": 2048})
    assert relative_share(recipe["allocation.options"], *pool) > 0.5


def test_the_bound_alone_leaves_such_a_task_a_quarter_of_its_share():
    long = ROWS % 2 == 0
    pool = long, np.full(len(IDS), 0.4), np.where(long, 2000, 200)
    assert 0.22 < relative_share({"max_ratio": 4.0}, *pool) < 0.4
    assert relative_share({"max_ratio": 4.0, "cost_power": 0.0}, *pool) > 0.85


def test_the_few_easy_prompts_of_a_hard_pool_are_repeated_within_the_bound():
    easy = ROWS % 20 == 0
    pool = easy, np.where(easy, 0.5, 0.01)
    assert 2 < relative_share(BOUNDED, *pool) < 4.2 < relative_share({}, *pool)


@pytest.mark.parametrize("rate", [0.0, 1.0])
def test_a_category_without_signal_does_not_starve(rate):
    silent = ROWS % 2 == 0
    assert 0.22 < relative_share(BOUNDED, silent, np.where(silent, rate, 0.5)) < 0.4


def test_no_prompt_is_hopeless_without_a_rollout():
    rates = np.zeros(len(IDS))
    allocator = allocator_with(BOUNDED | {"min_visits": 0}, pass_rate=rates)
    allocator.expect(0, 64)
    sampled = np.count_nonzero(train(allocator, 5, rates))
    assert 0 < allocator.census().prompts["hopeless"] <= sampled < len(IDS)


@pytest.mark.parametrize("ratio", [-2, 0.5, 1, float("inf"), float("nan")])
def test_a_ratio_that_bounds_nothing_is_refused(ratio):
    with pytest.raises(ValueError, match="must be a finite number above 1"):
        Settings(policy="elimination", options={"max_ratio": ratio})
