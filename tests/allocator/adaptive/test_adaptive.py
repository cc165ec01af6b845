"""The policy `adaptive` on prompts with known pass rates, whose rollouts have orthogonal gradients."""

import random
from collections import Counter
from dataclasses import replace
from statistics import fmean

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import Features, OnlineAllocator, Rollouts, Settings, Tokens
from gvm_stream.allocator.adaptive import curriculum
from gvm_stream.allocator.statistics.posterior import Posterior
from tests.support.allocator_host import run_steps, scored, tell

MIXED = [*np.random.default_rng(0).beta(0.3, 0.3, 96)]


class Pool:
    def __init__(self, rates=MIXED, prompt_cost=0.0, noise=0.0, rollouts=2, **settings):
        self.rates, self.noise, self.chance = rates, noise, random.Random(0)
        given = {"policy": "adaptive", "max_lag": 0, "prompts_per_step": 16, "budget": Rollouts(rollouts=rollouts)}
        self.allocator = OnlineAllocator(Settings(**given | settings), seed=0)
        self.allocator.add(map(str, range(len(rates))), [prompt_cost] * len(rates))

    def outcome(self, item):
        reward = (self.chance.random() < self.rates[int(item.prompt)]) + self.chance.gauss(0, self.noise)
        return scored(reward, version=item.step, energy=self.chance.lognormvariate(0, 0.5))

    def groups(self, steps, after=20):
        return [group for batch in run_steps(self.allocator, after + steps, self.outcome)[after:] for group in batch]

    def rate(self, group):
        return self.rates[int(group.prompt)]


def mean_size(groups):
    return fmean(len(group.members) for group in groups)


def test_noisy_prompts_get_more_groups_and_larger_ones_and_each_stops_at_its_target():
    groups = (pool := Pool()).groups(40)
    noisy = [group for group in groups if 0.25 < pool.rate(group) < 0.75]
    quiet = [group for group in groups if not 0.02 < pool.rate(group) < 0.98]
    assert len(noisy) / len({g.prompt for g in noisy}) > 2 * len(quiet) / len({g.prompt for g in quiet})
    assert mean_size(noisy) > 1.3 * mean_size(quiet)
    assert {1, 2, 3} <= {len(group.members) for group in groups}
    assert Counter(group.stop for group in groups).keys() == {"variance_target", "control"}
    assert sum(len(group.members) for group in groups) / 40 == pytest.approx(32, rel=0.1)


def test_costly_prompts_get_larger_groups_and_the_batch_keeps_its_rollouts():
    cheap, costly = Pool().groups(10), Pool(prompt_cost=100).groups(10)
    assert mean_size(costly) > 1.5 * mean_size(cheap)
    assert len(costly) * mean_size(costly) == pytest.approx(len(cheap) * mean_size(cheap), rel=0.15)


@pytest.mark.parametrize("target", [None, 0.5])
def test_solved_prompts_get_few_rollouts(target):
    groups = Pool([1.0] * 96, rollouts=8 if target else 2, variance_target=target, shadow_uniform=0).groups(10)
    assert mean_size(groups) < 3


@pytest.mark.parametrize("rate", [0.0, 0.5])
def test_too_few_prompts_fill_the_batch_with_larger_groups(rate):
    assert mean_size(Pool([rate] * 8, prompts_per_step=64, shadow_uniform=0).groups(10)) == pytest.approx(16, rel=0.15)


@pytest.mark.parametrize("rates", [[1.0] * 8, [0.5, 1.0] * 4])
def test_solved_prompts_do_not_fill_the_batch(rates):
    pool = Pool(rates, prompts_per_step=64, shadow_uniform=0)
    on_solved = sum(len(group.members) for group in pool.groups(10) if pool.rate(group) == 1)
    assert on_solved / 10 < 3.5 * rates.count(1)


@pytest.mark.parametrize(("solved", "mixed", "prompts_per_step"), [(85, 15, 64), (450, 50, 128)])
def test_mixed_prompts_that_run_short_get_the_rollouts_of_the_batch(solved, mixed, prompts_per_step):
    pool = Pool([0.99] * solved + [0.5] * mixed, prompts_per_step=prompts_per_step)
    groups = pool.groups(10, after=30)
    rollouts = sum(len(group.members) for group in groups)
    assert rollouts / 10 == pytest.approx(2 * prompts_per_step, rel=0.1)
    assert sum(len(group.members) for group in groups if pool.rate(group) == 0.5) > 0.85 * rollouts


def test_a_given_batch_keeps_its_prompts_and_its_rollouts_when_mixed_prompts_run_short():
    pool = Pool([0.99] * 85 + [0.5] * 15, prompts_per_step=64, options={"keep_size": True})
    groups = pool.groups(10, after=30)
    assert len(groups) == 10 * 64
    assert mean_size(groups) == pytest.approx(2, rel=0.1)
    assert mean_size(group for group in groups if pool.rate(group) == 0.5) > 4


@pytest.mark.parametrize(("rates", "strength"), [([0.3, 0.5, 0.7] * 32, 0), ([0.5, 0.0, 0.0, 1.0] * 24, 1)])
def test_the_curriculum_begins_at_no_strength_and_grows_only_where_it_finds_more_signal(rates, strength):
    pool = Pool(rates)
    assert pool.allocator.census().curriculum_strength == 0
    groups = pool.groups(30, after=40)
    assert pool.allocator.census().curriculum_strength == pytest.approx(strength, abs=0.05)
    share = fmean(pool.rate(group) == 0.5 for group in groups)
    assert share > 0.7 if strength else share == pytest.approx(1 / 3, abs=0.03)


def test_the_curriculum_weakens_when_its_gain_is_gone():
    pool = Pool([0.5, 0.0, 0.0, 1.0] * 50, prompts_per_step=32)
    pool.groups(0, after=30)
    assert pool.allocator.census().curriculum_strength == 1
    pool.rates = [0.5] * 200
    pool.groups(0, after=60)
    assert pool.allocator.census().curriculum_strength < 0.2


@pytest.mark.parametrize("mixed", [0.003, 0.03, 0.3])
@pytest.mark.parametrize("exponent", [0, 2, 4])
def test_preferences_have_the_mean_1_and_keep_their_bound_however_few_prompts_are_mixed(mixed, exponent):
    rng, planner = np.random.default_rng(0), Pool([0.5] * 1000).allocator.planner
    rates, strata = np.where(rng.random(1000) < mixed, 0.5, 0.999), np.arange(1000) % 2
    stats = planner.prompt_stats(np.arange(1000), 0)
    stats = replace(stats, posterior=Posterior.exactly(rates), cost=rng.lognormal(6, 1, 1000))
    found = curriculum.preferences(stats, strata, exponent)
    assert np.bincount(strata, found) == pytest.approx([500, 500])
    assert 0.02 <= found.min() <= found.max() <= 16 + 1e-9
    assert found[rates == 0.5].min(initial=1) >= 0.6


@pytest.mark.parametrize("tokens", [50, 400])
def test_hard_prompts_keep_about_half_of_the_tokens_however_long_their_responses_are(tokens):
    hard = np.arange(1000) >= 100
    posterior, cost = Posterior.exactly(np.where(hard, 0.012, 0.3)), np.where(hard, tokens, 50.0)
    stats = Pool([0.5] * 1000).allocator.planner.prompt_stats(np.arange(1000), 0)
    found = curriculum.preferences(replace(stats, posterior=posterior, prior=posterior, cost=cost), 0 * hard, 2)
    assert 0.35 < np.average(hard, weights=found * cost) < 0.6


def test_dead_prompts_get_few_of_the_tokens():
    pool = Pool([0.5, 0.0, 1.0, 1.0, 1.0] * 60, prompts_per_step=32)
    groups = pool.groups(10, after=40)
    assert sum(g.tokens for g in groups if pool.rate(g) != 0.5) < 0.12 * sum(group.tokens for group in groups)


def test_the_gain_is_that_of_signal_per_token():
    rates, preferences, tokens = np.array([[0.5, 0.1, 0.9], [2, 0.5, 0.5], [10, 20, 30]])
    stats = Pool(rates).allocator.planner.prompt_stats(np.arange(3), 0)
    stats = replace(stats, posterior=Posterior.exactly(rates), cost=tokens)
    assert curriculum.expected_gain(stats, preferences) == pytest.approx((0.59 / 45) / (0.43 / 60), rel=1e-3)


def test_a_gain_that_was_expected_before_training_counts_until_it_is_refuted():
    pool = Pool([0.5] * 150, prompts_per_step=32)
    pool.allocator.describe([*map(str, range(150))], Features(pass_rate=[0.02, 0.5, 0.98] * 50))
    pool.groups(0, after=1)
    assert pool.allocator.census().curriculum_strength == 1
    pool.groups(0, after=40)
    assert pool.allocator.census().curriculum_strength < 0.2


@pytest.mark.parametrize("noise", [0, 0.05])
def test_one_outlier_reward_does_not_decide_the_gain(noise):
    pool, odd = Pool([0.5, 0.0, 0.0, 1.0] * 24, noise=noise, min_rollouts=2), [-1e4]

    def outcome(item):
        due = odd and item.step >= 15 and not pool.rates[int(item.prompt)]
        return scored(odd.pop(), version=item.step) if due else pool.outcome(item)

    run_steps(pool.allocator, 25, outcome)
    assert not odd
    assert pool.allocator.census().curriculum_strength == 1


def test_pass_rates_that_are_given_in_several_calls_select_the_first_batch():
    pool = Pool([0.02, 0.5, 0.98] * 50, prompts_per_step=32)
    for kind in range(3):
        pool.allocator.describe([*map(str, range(kind, 150, 3))], Features(pass_rate=pool.rates[kind::3]))
    rates = [pool.rate(group) for group in pool.groups(1, after=0)]
    assert rates.count(0.98) <= 2 < 8 <= rates.count(0.02) < 16 < rates.count(0.5)  # the hard ones keep their third


def test_arbitrary_labels_give_the_curriculum_no_strength():
    pool = Pool([0.2] * 2000)
    pool.allocator.describe([*map(str, range(2000))], Features(labels={"kind": [*"abcde"] * 400}))
    pool.groups(0, after=30)
    assert pool.allocator.census().curriculum_strength < 0.1


def test_without_a_curriculum_the_weights_undo_the_skipping():
    pool = Pool([0.5, 0.995] * 60, options={"curriculum": 0}, variance_target=2, shadow_uniform=0)
    groups = pool.groups(60, after=60)
    solved = [group for group in groups if pool.rate(group) > 0.5]
    assert len(solved) < 0.45 * len(groups)
    assert sum(group.weight for group in solved) / sum(group.weight for group in groups) == pytest.approx(0.5, abs=0.03)


@pytest.mark.parametrize(
    ("target", "given"),
    [(None, {}), (0.5, {}), (1, {"rollouts": 4}), (0.5, {"design": "planned"}), (0.4, {"noise": 0.15})],
)
def test_the_target_is_met_in_the_unit_of_equal_groups(target, given):
    pool = Pool(variance_target=target, **given)
    groups, size = pool.groups(60), given.get("rollouts", 2)
    squares = sum(g.weight**2 * member.coefficient**2 for g in groups for member in g.members)
    uniform = sum(g.weight**2 * (pool.rate(g) * (1 - pool.rate(g)) + pool.noise**2) / (size - 1) for g in groups)
    assert squares / uniform == pytest.approx(target or pool.allocator.monitor.variance_meter.target, rel=0.15)
    assert not target or len(groups) == 60 * 16


@pytest.mark.parametrize("size", [1, 2, 8])
def test_a_size_that_is_to_be_kept_holds_on_average(size):
    groups = Pool(rollouts=size, options={"keep_size": True}).groups(15)
    assert (len(groups), mean_size(groups)) == (15 * 16, pytest.approx(size, rel=0.08))


class UnlikelyFailures(Pool):
    def outcome(self, item):
        found = super().outcome(item)
        return msgspec.structs.replace(found, grad_sq_norm=found.grad_sq_norm * (1 if found.accepted else 10))


def test_failures_with_large_gradients_lower_the_baseline_and_with_it_the_variance():
    def variance(pool):
        groups = [group for group in pool.groups(20) if not group.shadow]
        return fmean(sum(m.coefficient**2 * (1 if m.accepted else 10) for m in g.members) for g in groups)

    pairs = {"rates": [0.5] * 96, "min_rollouts": 2, "max_rollouts": 2}
    least = 0.5 * 5 / (0.5 + 5) / 2  # at the baseline E[r |g|^2] / E[|g|^2]
    assert variance(UnlikelyFailures(**pairs)) == pytest.approx(least, rel=0.15)
    assert variance(Pool(**pairs)) > 2.5 * least


def test_a_task_with_tenfold_responses_keeps_half_of_its_share_of_the_prompts():
    pool = Pool([0.5] * 200)
    pool.outcome = lambda item: scored(
        float(pool.chance.random() < 0.5), version=item.step, tokens=2000 if int(item.prompt) % 2 else 200
    )
    assert 0.25 < fmean(int(group.prompt) % 2 for group in pool.groups(30, after=30)) < 0.5


def test_graded_rewards_get_no_group_of_one():
    assert min(len(group.members) for group in Pool(noise=0.1).groups(10, after=0)) == 2


def test_a_restored_allocator_continues_exactly_in_whatever_order_rollouts_end():
    pool, restored = Pool(), Pool().allocator
    pool.groups(0)
    restored.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(pool.allocator.state_dict())))
    found = []
    for allocator, order in ((pool.allocator, 1), (restored, -1)):
        while (groups := allocator.batch(20)) is None:
            for item in allocator.ask(1000, 20)[::order]:
                seed = int(item.prompt) + item.index
                tell(allocator, item, scored(float(seed % 3 == 0), version=20, energy=seed % 7))
        found.append([(g.prompt, g.weight, [member.coefficient for member in g.members]) for g in groups])
    assert found[0] == found[1]


@pytest.mark.parametrize("given", [{"keep": 2}, {"coefficient": "raft"}, {"budget": Tokens(tokens=9, rollouts=2)}])
def test_a_conflicting_setting_is_named(given):
    with pytest.raises(ValueError, match=f"^{next(iter(given))} = .* conflicts with policy = 'adaptive'; expected"):
        Settings(policy="adaptive", **given)
