"""The variance against uniform groups at the same cost, and the manual's advice for each reading."""

from statistics import fmean
from typing import NamedTuple

import numpy as np
import pytest

from gvm_stream.allocator import Costs, Features, Rollouts, Unscorable
from gvm_stream.allocator.monitoring.same_cost import TOLERANCE
from gvm_stream.allocator.monitoring.sampling import VarianceMeter
from gvm_stream.broker.history.variance import VarianceHistory
from tests.support.adaptive_rule import adaptive, number
from tests.support.allocator_host import run_steps, scored

DEAR_TRAINING = Costs(generated_token=1, trained_token=2)
PAYS, HARMS = 1 - TOLERANCE, 1 + TOLERANCE


class SyntheticPool(NamedTuple):
    """Prompts whose squared gradient norms are their lengths, times `norm_ratio` for a success."""

    rates: np.ndarray
    lengths: np.ndarray
    norm_ratio: float = 1.0
    missing: float = 0.0
    """Share of the rollouts that get no verdict."""


def pool_of(size=100, shape=0.6, **traits):
    rng = np.random.default_rng(0)
    return SyntheticPool(rng.beta(shape, shape, size), rng.choice([20, 50, 120], size), **traits)


def read(made, pool, batches=24, warm_up=8):
    """Return the variance as a run's summary has it, and the batches, both without the first ones."""
    rng, history, trained = np.random.default_rng(made.committed_steps), VarianceHistory(), []

    def outcome(item):
        length, won = int(pool.lengths[number(item)]), rng.random() < pool.rates[number(item)]
        if rng.random() < pool.missing:
            return Unscorable(reason="timed out", tokens=length, seconds=1.0)
        return scored(float(won), tokens=length, energy=length * pool.norm_ratio**won, version=item.step)

    run_steps(made, warm_up, outcome)
    made.monitor.variance_meter = VarianceMeter()
    for _ in range(batches):
        trained += run_steps(made, 1, outcome)
        history.add(made.monitor.variance_meter, None, made.monitor.uniform_at_same_cost())
    return history.overall(), trained


def uniform_groups(size, costs):
    """Return an allocator of leave-one-out groups of one size. Its target only makes it report their variance."""
    sizes = {"budget": Rollouts(rollouts=size), "min_rollouts": size, "max_rollouts": size}
    made = adaptive(100, policy="neyman", variance_target=1, shadow_uniform=0, **sizes)
    made.set_costs(costs)
    return made


@pytest.mark.parametrize("costs", [None, DEAR_TRAINING], ids=["tokens", "seconds"])
@pytest.mark.parametrize("size", [2, 4, 8])
def test_uniform_groups_of_any_size_read_one(size, costs):
    found, _ = read(uniform_groups(size, costs), pool_of(norm_ratio=0.3), batches=8, warm_up=4)
    assert found.same_cost.rollouts == pytest.approx(size)
    assert found.same_cost.predicted == pytest.approx(1, abs=0.06)


@pytest.mark.essential
def test_a_run_that_only_spends_twice_the_rollouts_does_not_look_better():
    pool = pool_of()
    fewer, more = (read(adaptive(100, variance_target=target), pool)[0] for target in (0.4, 0.16))
    assert more.same_cost.rollouts > 1.9 * fewer.same_cost.rollouts
    assert more.predicted < 0.5 * fewer.predicted
    assert more.same_cost.predicted > fewer.same_cost.predicted


@pytest.mark.parametrize("norm_ratio", [1.0, 0.2])
def test_the_reference_is_the_exact_variance_of_uniform_groups_with_as_many_tokens(norm_ratio):
    pool = pool_of(norm_ratio=norm_ratio)
    made = adaptive(100, budget=Rollouts(rollouts=4), prompts_per_step=64, options={"keep_size": True})
    read(made, pool, batches=0, warm_up=4)
    estimated, exact = 0.0, 0.0
    for _ in range(16):
        _, (groups,) = read(made, pool, batches=1, warm_up=0)
        uniform, prompts = made.monitor.uniform_at_same_cost(), [*map(number, groups)]
        p, lengths, n = pool.rates[prompts], pool.lengths[prompts], uniform.rollouts
        assert n * lengths.sum() == pytest.approx(sum(group.tokens for group in groups))
        of_rollout, of_baseline = norm_ratio * (1 - p) + p, norm_ratio * p + 1 - p
        variances = lengths * p * (1 - p) * (of_rollout + of_baseline / (n - 1)) / n
        exact += variances @ [group.weight**2 for group in groups]
        estimated += uniform.variance
    assert estimated == pytest.approx(exact, rel=0.15)


def test_training_counts_in_the_cost():
    """Pairs with equal rewards are not trained on, whereas the rule trains on most of its rollouts."""
    pool, made = pool_of(), adaptive(100, options={"training_cost": 2})
    found, batches = read(made, pool)
    groups = [group for batch in batches for group in batch]
    p, lengths = (column[[*map(number, groups)]] for column in pool[:2])
    trained = sum(member.tokens for group in groups for member in group.members if member.coefficient)
    costs = [size * lengths @ (1 + 2 * (1 - p**size - (1 - p) ** size)) for size in (2, 3, 4)]
    affordable = np.interp(sum(group.tokens for group in groups) + 2 * trained, costs, (2, 3, 4))
    assert found.same_cost.rollouts == pytest.approx(affordable, rel=0.05)
    assert affordable > 1.1 * fmean(len(group.members) for group in groups)


def test_missing_verdicts_read_about_one_and_mending_them_pays():
    degraded, healthy = (read(adaptive(100), pool_of(missing=share))[0] for share in (0.2, 0))
    assert degraded.predicted < healthy.predicted
    assert healthy.same_cost.predicted < PAYS < degraded.same_cost.predicted < HARMS


def test_known_pass_rates_lower_the_reading_of_a_run_that_sees_each_prompt_once():
    pool, prompts = pool_of(3000), [f"train-{i}" for i in range(3000)]
    unknown, known = (adaptive(3000, options={"training_cost": 2}) for _ in range(2))
    known.describe(prompts, Features(pass_rate=np.random.default_rng(2).binomial(8, pool.rates) / 8))
    with_rates, without = (read(made, pool)[0].same_cost.predicted for made in (known, unknown))
    assert with_rates < min(HARMS, without - TOLERANCE)


def test_where_most_variance_is_between_prompts_more_of_them_and_a_higher_target_lower_the_total():
    """Each prompt's expected gradient has a direction of its own, and a squared norm of half its rollouts' variance."""

    def variances(target, prompts):
        pool, options = pool_of(), {"curriculum": 0}
        made = adaptive(100, variance_target=target, prompts_per_step=prompts, options=options)
        groups = [group for batch in read(made, pool)[1] for group in batch]
        weights = np.array([group.weight for group in groups])
        p, lengths = (column[[*map(number, groups)]] for column in pool[:2])
        sampling = weights**2 * lengths @ [sum(one.coefficient**2 for one in group.members) for group in groups]
        between = weights**2 * lengths @ (p * (1 - p) / 2)
        return np.array([sampling, between]) * sum(group.tokens for group in groups) / weights.sum() ** 2

    (sampling, between), advised = variances(0.15, 8), variances(0.5, 24)
    assert between > sampling
    assert advised.sum() < 0.8 * (sampling + between)
