"""How many prompts share a batch."""

from __future__ import annotations

import dataclasses

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import Disposition, OnlineAllocator, Rollouts, Scored, Settings, Tokens, Variance
from gvm_stream.allocator.coefficients import reinforce
from gvm_stream.allocator.published.cochran import Cochran
from gvm_stream.allocator.published.coefficients import accepted
from gvm_stream.allocator.published.stopping import AcceptedRule
from gvm_stream.commands.simulate.drive import drive
from gvm_stream.commands.simulate.measure import measure
from gvm_stream.commands.simulate.world import World, WorldSettings
from tests.support.effort import effort, few
from tests.support.policies import view

EIGHT = Rollouts(rollouts=8.0)
HALF = [(500.0, 500.0)] * 40
RARE = [(10.0, 990.0)] * 40


def shared(betas, *, group_cost=0.0, prompts=32, budget=EIGHT, **given):
    """Prompts of a step that has the budget of `prompts` ones, and rollouts of each."""
    given = {"coefficient": "reinforce", "least": 1} | given
    seen = dataclasses.replace(view(betas, **given), group_cost=np.full(1, group_cost))
    return Cochran().prompts_of_step(seen, budget, prompts)


def test_one_rollout_a_prompt_is_best_where_prompts_cost_nothing() -> None:
    assert shared(HALF) == (256, Rollouts(rollouts=1.0))
    assert shared(RARE) == (256, Rollouts(rollouts=1.0))


def test_rollouts_of_a_prompt_are_about_the_fewest_that_are_best() -> None:
    """Variance times tokens, (S + V/n) (C + n c) with V = p E and S = signal_share p^2 (1-p)^2 E, is up to 2 % above
    that of n = sqrt(V C / (S c)), or n is 1. A baseline takes a rollout more."""
    for betas, p in ((HALF, 0.5), (RARE, 0.01)):
        for cost in (0.01, 0.5, 5.0):
            prompts, budget = shared(betas, group_cost=cost, prompts=10_000, most=1000)
            v, s = p, 0.3 * (p * (1 - p)) ** 2

            def product(n, v=v, s=s, cost=cost):
                return (s + v / n) * (cost + n)

            best = max(np.sqrt(v * cost / s), 1.0)
            assert budget.rollouts <= best
            assert budget.rollouts == 1 or 1.0 <= product(budget.rollouts) / product(best) < 1.025
            assert prompts * budget.rollouts == pytest.approx(80_000)
    assert shared(RARE, group_cost=0.5, most=1000)[1].rollouts > 2 * shared(HALF, group_cost=0.5, most=1000)[1].rollouts
    _, budget = shared(HALF, prompts=10_000, coefficient="rloo", least=2, most=1000)
    assert 2.5 < budget.rollouts < 1 + np.sqrt(0.25 / (0.3 * 0.0625))


def test_a_budget_in_tokens_and_one_in_variance_are_shared_as_well() -> None:
    prompts, budget = shared(HALF, budget=Tokens(rollouts=8.0, tokens=8.0))
    assert (prompts, budget) == (256, Tokens(rollouts=1.0, tokens=1.0))
    prompts, budget = shared(HALF, budget=Variance(rollouts=8.0))
    assert budget == Rollouts(rollouts=1.0)
    # (S + V) / B = (S + V/8) / 32
    assert prompts == np.ceil(32 * (0.3 * 0.0625 + 0.5) / (0.3 * 0.0625 + 0.5 / 8))


def test_a_batch_has_the_rollouts_of_the_budget_on_as_many_prompts_as_there_are() -> None:
    settings = Settings(
        policy="cochran",
        coefficient="reinforce",
        prompts_per_step=4,
        budget=EIGHT,
        min_rollouts=1,
        shadow_uniform=0,
    )
    for prompts, each in ((100, 1), (8, 4)):
        allocator = OnlineAllocator(settings, seed=0)
        allocator.add(str(i) for i in range(prompts))
        items = [item for item in allocator.ask(1000, 0) if item.step == 0]
        assert len(items) == 32
        assert len({item.prompt for item in items}) == 32 // each == allocator.prompts_in(0)


def test_long_prompts_get_more_rollouts_and_a_restored_allocator_knows_their_cost() -> None:
    settings = Settings(
        policy="cochran", coefficient="reinforce", prompts_per_step=8, min_rollouts=1, max_lag=0, shadow_uniform=0
    )
    found = {}
    for cost in (0.0, 500.0):
        allocator = OnlineAllocator(settings, seed=0)
        allocator.add([str(i) for i in range(500)], [cost] * 500)
        restored = OnlineAllocator(settings, seed=0)
        restored.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(allocator.state_dict())))
        assert restored.ask(1000, 0) == allocator.ask(1000, 0)
        found[cost] = allocator.prompts_in(0)
    assert found[0.0] == 64
    assert found[500.0] < 20


def test_a_state_without_group_costs_is_taken() -> None:
    settings = Settings(policy="cochran", coefficient="reinforce", min_rollouts=1)
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add([str(i) for i in range(500)])
    old = allocator.state_dict()
    del old["estimates"]["visit_costs"]
    restored = OnlineAllocator(settings, seed=0)
    restored.load_state_dict(old)
    assert restored.ask(9, 0) == allocator.ask(9, 0)


@pytest.mark.parametrize("costs", [[1.0], [1.0, -1.0], [1.0, float("nan")]])
def test_costs_that_do_not_fit_the_prompts_are_refused_and_nothing_is_added(costs) -> None:
    allocator = OnlineAllocator(Settings(policy="neyman"), seed=0)
    with pytest.raises(ValueError, match="group_costs must be 2 finite numbers of at least 0"):
        allocator.add(["a", "b"], costs)
    assert allocator.prompts.ids == []


def test_reinforce_is_unbiased_for_any_planned_number() -> None:
    """In a world of known truth its bias is 0, and with one rollout its coefficient is the reward."""
    assert reinforce(np.array([1.0])).tolist() == [1.0]
    assert reinforce(np.array([1.0, 0.0, 0.4, 0.9])).tolist() == [0.25, 0, 0, 0.25]
    world = World(WorldSettings(prompts=200, coefficient="reinforce"), seed=0)
    settings = Settings(policy="uniform", coefficient="reinforce", prompts_per_step=200, min_rollouts=1, max_lag=0)
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add(world.ids)
    measured = measure(world, drive(allocator, world, steps=effort(25, 60)))
    assert abs(measured.bias_squared) < 0.02 * measured.error


def test_one_rollout_at_a_time_until_a_new_prompt_is_worth_more() -> None:
    """No worse than numbers fixed beforehand."""
    measured = {}
    for design in ("planned", "sequential"):
        world = World(WorldSettings(prompts=64, coefficient="reinforce", prompt_tokens=400), seed=0)
        settings = Settings(
            policy="cochran",
            design=design,
            coefficient="reinforce",
            prompts_per_step=64,
            min_rollouts=1,
            max_lag=0,
            shadow_uniform=0,
        )
        allocator = OnlineAllocator(settings, seed=0)
        allocator.add(world.ids, [400.0] * 64)
        measured[design] = measure(world, drive(allocator, world, steps=effort(40, 100)))
    found = measured["sequential"]
    assert len({int(n) for n in found.rollouts[-1]}) > 3
    assert found.error * found.tokens < 1.1 * measured["planned"].error * measured["planned"].tokens


@pytest.mark.parametrize("threshold", [0.01, 0.05, 0.2])
def test_accepted_rollouts_stand_for_the_gradient_of_p_whenever_a_group_ends(threshold) -> None:
    """By enumeration: their coefficients add up to p on average."""
    rule = AcceptedRule.near(1, 12, 1.0, 1.0, threshold)
    assert len(rule.ends) > 2
    for p in (0.05, 0.5, 0.9):
        total = 0.0
        for (s, f), paths in rule.ends.items():
            weights = accepted(np.array([1.0] * s + [0.0] * f), rule)
            assert not weights[s:].any()
            total += paths * p**s * (1 - p) ** f * weights.sum()
        assert total == pytest.approx(p)


def test_closed_groups_settle_whatever_their_number() -> None:
    settings = Settings(
        policy="cochran", coefficient="reinforce", prompts_per_step=2, min_rollouts=1, max_lag=0, shadow_uniform=0
    )
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add([str(i) for i in range(50)])
    for step in range(5):
        for item in allocator.ask(100, step):
            allocator.tell(
                item.rollout_id, item.attempt, Scored(reward=1.0, tokens=9, seconds=0.0, oldest_version=step)
            )
        groups = allocator.batch(step)
        assert sum(len(group.members) for group in groups) == 16
        assert all(member.coefficient == 1 / len(group.members) for group in groups for member in group.members)
        allocator.commit(
            step, step + 1, {Disposition.TRAINED: [m.rollout_id for group in groups for m in group.members]}
        )


def driven(policy, rollouts, shadow_uniform):
    """Allocator and measured batches of 64 rollouts, in a world of known truth."""
    world = World(WorldSettings(prompts=600, coefficient="reinforce"), seed=0)
    settings = Settings(
        policy=policy,
        options={"alike": False} if policy == "cochran" else {},
        coefficient="reinforce",
        prompts_per_step=64 // rollouts,
        budget=Rollouts(rollouts=rollouts),
        min_rollouts=1,
        max_lag=0,
        shadow_uniform=shadow_uniform,
    )
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add(world.ids)
    return allocator, measure(world, drive(allocator, world, steps=250))


@pytest.mark.parametrize("rollouts", few([1, 8], [1]))
def test_the_gain_that_is_measured_is_that_of_whole_batches(rollouts) -> None:
    """Over uniform visits of one rollout and of eight, the choice of prompts included."""
    errors = [driven(policy, rollouts, 0.0)[1] for policy in ("uniform", "cochran")]
    true = errors[0].error * errors[0].tokens / (errors[1].error * errors[1].tokens)
    gain = driven("cochran", rollouts, 0.3)[0].gain
    assert true > 1.1
    assert gain.low / 1.15 < true < gain.high * 1.15  # the truth is measured, too
