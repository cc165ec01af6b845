"""Training on only some rollouts: the gradient stays exact, and variance times cost falls."""

import asyncio
from itertools import pairwise, product
from random import Random
from statistics import fmean

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import Costs, Disposition, Rollouts, stream_batches
from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.allocator.adaptive.rounds import coefficients_at_target
from gvm_stream.allocator.adaptive.rule import SLACK, TargetRule
from gvm_stream.allocator.adaptive.subsampling import Subsampling
from gvm_stream.allocator.adaptive.variance import PromptEvidence
from gvm_stream.allocator.open_group import OpenGroup, PlannedGroup
from gvm_stream.common.reward_signal import GroupRewards
from tests.support.adaptive_rule import adaptive, bandit, ends, number
from tests.support.allocator_host import run_steps, scored, state

GPU = Costs(generated_token=1, trained_token=4)


def coefficients(rule, outcomes, random):
    rule = msgspec.structs.replace(rule, subsampling=msgspec.structs.replace(rule.subsampling, random=random))
    group = OpenGroup(0, 0, PlannedGroup(0, len(outcomes), 1.0, (1, 1), False, None, target_rule=rule))
    group.launch(*range(len(outcomes)))
    for index, outcome in enumerate(outcomes):
        group.record(index, outcome)
    return coefficients_at_target(group, GroupRewards([o.reward for o in outcomes], [o.accepted for o in outcomes]))


@pytest.mark.essential
@pytest.mark.parametrize("rewards", [(1, 0, 0), (7, 7, -3), (0.9, 0.3, -2)])
@pytest.mark.parametrize(("prior", "slack"), [((0.5, 0.5), 0), ((1, 3), SLACK), ((9, 0.2), SLACK)])
def test_the_gradient_is_exact_over_all_outcomes_and_all_choices_of_rollouts(prior, slack, rewards):
    rewards, left_out, sizes = np.array(rewards, float), 0.0, set()
    chances, scores, gradient = bandit(0, rewards)
    outcomes = [scored(r, tokens=t, energy=e) for r, t, e in zip(rewards, (3, 40, 10), (9, 0.1, 1), strict=True)]
    evidence, slopes = PromptEvidence(*prior, 10, 1, 1, 1, 1, 0, 1, 1), (1, 0.5, 0.7, 0.3, 0.2)
    for scale, (price, prompt_tokens) in product((1, 12, 30), ((0.03, 0), (0.3, 25))):
        baseline = PriorBaseline(*prior, -1.0, 2.5, 0.7)
        second, mean = Subsampling(price, prompt_tokens, 20.0, 0.0), np.zeros(3)
        rule = TargetRule(evidence, slopes, scale, 1, 4, True, -0.3, baseline, second, slack)
        for path, _ in ends(rule, outcomes):
            own = [outcomes[k] for k in path]
            sizes.add(len(path))
            for low, high in pairwise(sorted({0, 1, *coefficients(rule, own, 0.0).train_probs})):
                found, chance = coefficients(rule, own, (low + high) / 2), (high - low) * chances[path].prod()
                mean += chance * np.array(found.coefficients) @ scores[path]
                left_out += chance * (min(found.train_probs) <= low)
        assert mean == pytest.approx(gradient, abs=1e-12)
    assert left_out > 1
    assert len(sizes) > 1


@pytest.mark.parametrize("seed", range(20))
def test_no_other_probabilities_give_less_variance_plus_the_price_of_the_tokens(seed):
    rng = np.random.default_rng(seed)
    own, tokens, norms = rng.normal(size=3), rng.integers(1, 50, 3), rng.exponential(5, 3)
    second = Subsampling(rng.exponential(0.2), rng.choice([0, 10, 200]), np.inf, 0.0)
    outcomes = [scored(tokens=t, energy=e) for t, e in zip(tokens, norms, strict=True)]

    def total(q):
        return (own**2 * norms / q).sum(-1) + second.price * (q @ tokens + second.prompt_tokens * q.max(-1))

    grid = np.array([*product(np.geomspace(0.002, 1, 40), repeat=3)])
    assert total(second.probabilities(own, np.ones(3), outcomes)) <= total(grid).min() * (1 + 1e-9)


def test_an_advantage_stays_bounded_if_its_response_was_certain_when_it_was_sampled():
    own, weights = np.array([0.1, -0.002]), np.full(2, 0.5)
    probs = Subsampling(1.0, 0, 1.0, 0.0).probabilities(own, weights, [scored(energy=0)] * 2)
    assert own / weights / probs == pytest.approx([1, -1])


def groups_of(made, batches=40, prompt_tokens=0, scale=1.0, seed=0):
    rng = Random(seed)
    made.set_prompt_tokens(made.prompts.ids, [prompt_tokens] * len(made.prompts.ids))

    def outcome(item):
        won = rng.random() < (0.15, 0.3, 0.5, 0.7, 0.9)[number(item) % 5]
        return scored(scale * won, tokens=50, energy=20.0, version=item.step)

    return [group for groups in run_steps(made, batches, outcome)[batches // 4 :] for group in groups]


def with_costs(costs, **changes):
    made = adaptive(**changes)
    made.set_costs(costs)
    return made


def trained_share(groups):
    return fmean(member.disposition is Disposition.TRAINED for group in groups for member in group.members)


def variance(groups):
    """Of a batch with a fixed number of rollouts, relative to its squared signal."""
    terms = [group.weight * one.coefficient for group in groups for one in group.members]
    return len(terms) * sum(term**2 for term in terms) / sum(group.weight for group in groups) ** 2


def test_variance_times_total_cost_is_a_tenth_lower_than_with_training_on_all():
    every, some = (groups_of(with_costs(costs, options={"curriculum": 0}), 80) for costs in (None, GPU))
    products = [variance(groups) * (1 + GPU.trained_token * trained_share(groups)) for groups in (every, some)]
    assert products[1] < 0.9 * products[0]


def test_the_dearer_training_is_the_more_is_left_out_and_nothing_if_it_is_free():
    found = [groups_of(with_costs(Costs(generated_token=1, trained_token=cost))) for cost in (0, 0.5, 10)]
    assert found[0] == groups_of(adaptive())
    assert all(member.train_prob == 1 for group in found[0] for member in group.members)
    assert all(more > less + 0.05 for more, less in pairwise(map(trained_share, found)))


def test_slow_verdicts_make_every_rollout_worth_its_training():
    slow = msgspec.structs.replace(GPU, verdict=50_000)
    assert trained_share(groups_of(with_costs(slow))) > 0.97 * trained_share(groups_of(adaptive()))


def test_long_prompts_get_larger_groups_because_their_training_costs_time():
    short, long = (groups_of(with_costs(GPU), prompt_tokens=tokens) for tokens in (0, 1000))
    sizes = [fmean(len(group.members) for group in groups) for groups in (short, long)]
    assert sizes[1] > 2 * sizes[0]


def test_a_given_training_cost_takes_the_place_of_all_others():
    given = groups_of(with_costs(Costs(generated_token=1), options={"training_cost": np.float64(4)}))
    assert given == groups_of(with_costs(GPU))
    assert groups_of(with_costs(GPU, options={"training_cost": 0})) == groups_of(adaptive())


@pytest.mark.parametrize("cost", [-1, float("nan"), float("inf"), "high", None, True])
def test_a_training_cost_that_is_no_ratio_is_refused(cost):
    with pytest.raises(ValueError, match=f"training_cost = {cost!r}"):
        adaptive(options={"training_cost": cost})


def test_the_scale_of_the_rewards_changes_no_choice():
    shares = [trained_share(groups_of(with_costs(GPU), scale=scale)) for scale in (1, 1000)]
    assert shares[0] == pytest.approx(shares[1], abs=0.01)


def test_one_huge_gradient_does_not_starve_later_batches():
    made, rng = with_costs(GPU), Random(0)
    usual = trained_share(groups_of(made, 20))
    run_steps(made, 1, lambda item: scored(rng.random() < 0.5, tokens=50, energy=1e9 if item.index else 20.0))
    assert trained_share(groups_of(made, 12)) > 0.7 * usual


def test_the_predicted_variance_includes_what_subsampling_adds():
    dear = Costs(generated_token=1, trained_token=8)
    every, some = (with_costs(costs, options={"curriculum": 0}) for costs in (None, dear))
    true = variance(groups_of(some, 80)[-400:]) / variance(groups_of(every, 80)[-400:])
    assert true > 1.2
    assert some.relative_variance / every.relative_variance == pytest.approx(true, rel=0.15)


def test_a_variance_target_is_met_with_further_rollouts():
    found = []
    for costs in (None, GPU):
        made = with_costs(costs, variance_target=0.5, budget=Rollouts(rollouts=4))
        found.append(fmean(len(group.members) for group in groups_of(made, 80)))
        assert made.relative_variance == pytest.approx(0.5, rel=0.15)
    assert found[1] > found[0]


def test_an_allocator_that_loads_the_state_leaves_out_the_same_rollouts():
    first, second = with_costs(GPU), adaptive()
    groups_of(first, 8)
    first.ask(1000, first.version)
    second.load_state_dict(msgspec.msgpack.decode(state(first)))
    for made in (first, second):
        made.redo_uncommitted()
    assert groups_of(first, 4, seed=1) == groups_of(second, 4, seed=1)


def test_a_stream_counts_what_it_leaves_out():
    made, rng = with_costs(GPU, steps=12), Random(0)

    async def rollout(prompt):
        return rng.random() < 0.85

    async def main():
        async with stream_batches(made, rollout) as batches:
            return [one.factor async for batch in batches for one in batch.rollouts]

    factors, counts = asyncio.run(main()), made.account.rollouts
    assert counts[Disposition.TRAINED] == np.count_nonzero(factors)
    assert 0.2 * len(factors) < counts[Disposition.LEFT_OUT] <= len(factors) - counts[Disposition.TRAINED]
