"""Policy `elimination`: who is sampled, which objective that follows, and what is measured of it."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise, product
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import (
    BatchAllocator,
    Disposition,
    Features,
    FixedGroups,
    OnlineAllocator,
    Policy,
    Rollouts,
    Scored,
    Settings,
    Variance,
)
from gvm_stream.allocator.coefficients import FIXED
from gvm_stream.allocator.selection.inclusion import capped_shares, systematic_sample
from gvm_stream.allocator.selection.states import HOPELESS
from gvm_stream.estimators.advantages import Allocated
from tests.support.effort import effort, few

RATES = np.tile([0.0, 0.5, 1.0], 100)
IDS = [str(i) for i in range(len(RATES))]
SINGLE = {"coefficient": "reinforce", "budget": Rollouts(rollouts=1), "min_rollouts": 1}
FORMS = {
    "single": SINGLE,
    "groups": {},
    "raft": {"coefficient": "raft"},
    "sequential": {"design": "sequential"},
    "sequential, accepted only": SINGLE | {"design": "sequential", "budget": Rollouts(rollouts=2)},
}


def settings(**given) -> Settings:
    return Settings(**{"policy": "elimination", "prompts_per_step": 30, "max_lag": 0, **given})


def allocator_with(**given) -> OnlineAllocator:
    allocator = OnlineAllocator(settings(**given), seed=0)
    allocator.add(IDS)
    return allocator


def train(allocator: OnlineAllocator, steps: int, rates=RATES) -> list:
    closed = []
    for step in range(allocator.committed_steps, allocator.committed_steps + steps):
        rng = np.random.default_rng(step)
        while (groups := allocator.batch(step)) is None:
            for item in allocator.ask(999, step):
                reward = float(rng.random() < rates[int(item.prompt)])
                allocator.tell(item.rollout_id, 0, Scored(reward=reward, tokens=10, seconds=0, oldest_version=step))
        allocator.commit(
            step, step + 1, {Disposition.TRAINED: [m.rollout_id for group in groups for m in group.members]}
        )
        closed += groups
    return closed


def share_at(rate: float, prompts) -> float:
    return np.mean([RATES[int(getattr(prompt, "prompt", prompt))] == rate for prompt in prompts])


@pytest.mark.parametrize("form", FORMS)
def test_solved_and_hopeless_prompts_are_only_probed(form: str) -> None:
    allocator = allocator_with(**FORMS[form], shadow_uniform=0)
    train(allocator, effort(50, 100))
    late = train(allocator, 30)
    assert share_at(0.5, late) > 0.8
    assert min(share_at(0, late), share_at(1, late)) > 0


@pytest.mark.parametrize("form", FORMS)
def test_the_census_finds_the_thirds_if_one_group_is_enough(form: str) -> None:
    allocator = allocator_with(**FORMS[form], shadow_uniform=0, options={"min_visits": 1})
    train(allocator, effort(80, 130))
    census = allocator.census()
    assert census.prompts == pytest.approx({"active": 100, "solved": 100, "hopeless": 100}, abs=30)
    assert min(census.skipped_tokens.values()) > 0
    assert census.calibration_error < 0.08


def test_the_effective_number_of_prompts_shows_how_far_selection_narrows_training() -> None:
    uniform, selecting = allocator_with(policy="uniform"), allocator_with()
    train(uniform, 20)
    groups = np.array(list(Counter(group.prompt for group in train(selecting, 60)).values()))
    assert uniform.monitor.effective_prompts() == len(IDS)
    assert selecting.monitor.effective_prompts() == pytest.approx(1 / np.sum((groups / groups.sum()) ** 2))
    assert selecting.monitor.effective_prompts() < 0.6 * len(IDS)


def test_a_hopeless_prompt_comes_back_when_the_model_has_learned_it() -> None:
    allocator = allocator_with(shadow_uniform=0)
    train(allocator, 300)
    assert allocator.census().prompts["hopeless"] > 90
    assert share_at(0, train(allocator, 150, np.minimum(RATES + 0.5, 1))[-300:]) > 0.7


@pytest.mark.parametrize(("min_visits", "hopeless"), [(4, 100), (0, 200)])
def test_before_its_own_groups_only_a_very_low_prior_eliminates_a_prompt(min_visits: int, hopeless: int) -> None:
    allocator = allocator_with(options={"min_visits": min_visits})
    allocator.describe(IDS, Features(pass_rate=[0.0, 0.05, 0.5] * 100))
    assert np.sum(allocator.planner.states(np.arange(len(IDS)), 0) == HOPELESS) == hopeless
    assert allocator.census().prompts["hopeless"] == 0, "it is not shown as hopeless before it has been sampled"


def test_known_pass_rates_decide_the_first_batch() -> None:
    allocator = allocator_with(shadow_uniform=0)
    allocator.describe(IDS, Features(pass_rate=RATES))
    assert share_at(0.5, train(allocator, 1)) > 0.6  # a third without them
    assert allocator.variance_target is None


def test_one_prompt_a_step_is_selected_too() -> None:
    allocator = allocator_with(prompts_per_step=1, shadow_uniform=0)
    allocator.describe(IDS, Features(pass_rate=RATES))
    assert share_at(0.5, train(allocator, 50)) > 0.8


@pytest.mark.parametrize("relative", [0.5, 2.0])
def test_sampling_stops_at_the_variance_target(relative: float) -> None:
    allocator = allocator_with(budget=Variance(rollouts=8, relative=relative), shadow_uniform=0)
    train(allocator, 40)
    ratios, sizes = [], []
    for _ in range(20):
        sizes += [len(group.members) for group in train(allocator, 1)]
        ratios.append(allocator.variance / allocator.variance_target)
    assert np.mean(ratios) == pytest.approx(1, abs=0.1)
    assert np.mean(sizes) == pytest.approx(1 + 7 / relative, rel=0.1)
    assert 2 * min(sizes) <= max(sizes)


@pytest.mark.parametrize("seed", range(20))
def test_a_sample_has_its_size_and_its_inclusion_probabilities(seed: int) -> None:
    rng = np.random.default_rng(seed)
    count = int(rng.integers(1, 13))
    inclusion, found = capped_shares(rng.lognormal(0, 2, 12), count), np.zeros(12)
    for low, high in pairwise(sorted({0.0, 1.0, *(inclusion.cumsum() % 1)})):
        found[systematic_sample(inclusion, (low + high) / 2)] += high - low
        assert len(set(systematic_sample(inclusion, low))) == count
    assert found == pytest.approx(inclusion)


@pytest.mark.parametrize("shadows", [0, 1])
@pytest.mark.parametrize("form", [SINGLE, SINGLE | {"budget": Rollouts(rollouts=2)}, {"budget": Rollouts(rollouts=3)}])
@pytest.mark.parametrize("unbiased", [True, False])
def test_the_objective_by_enumeration_of_all_draws_and_outcomes(form: dict, shadows: int, unbiased: bool) -> None:
    """Each prompt has a logit of its own, so a score is reward - p, and the gradient of p is p(1-p)."""
    rates, count = np.array([0.3, 0.9, 0.5, 0.1, 0.7, 0.2]), 3
    allocator = allocator_with(**form, options={"unbiased": unbiased}, shadow_uniform=0)
    allocator.describe(IDS[:6], Features(pass_rate=[0.4, 0.01, 0.5, 0.2, 0.99, 0.1]))  # wrong, which must not matter
    planner, view = allocator.planner, allocator.planner.prompt_stats(np.arange(6), 0)

    def draw(start: float):
        rng = SimpleNamespace(random=lambda: start, binomial=lambda *_: shadows)
        return planner.selector.select(replace(view, rng=rng), count, np.zeros(6, int))

    inclusion = capped_shares(planner.policy.chances(view)[shadows:], count - shadows)
    gradient = np.zeros(6)
    for low, high in pairwise(sorted({0.0, 1.0, *(np.sort(inclusion).cumsum() % 1)})):
        selection = draw((low + high) / 2)
        for visit in planner.plan(selection.indices.tolist(), 0, 0, selection=selection):
            p = rates[visit.prompt]
            for rewards in map(np.array, product((0.0, 1.0), repeat=visit.rollouts)):
                estimate = visit.weight * FIXED[allocator.settings.coefficient](rewards) @ (rewards - p)
                gradient[visit.prompt] += (high - low) * np.where(rewards, p, 1 - p).prod() * estimate
    assert inclusion.max() > 2 * inclusion.min()
    # Any candidate is the shadow as often as any other, so it is enough that all the others count alike.
    counts_for = np.full(6 - shadows, inclusion.mean()) if unbiased else inclusion
    assert gradient == pytest.approx(np.r_[np.ones(shadows), counts_for] * rates * (1 - rates), rel=1e-9)


@pytest.mark.parametrize("shares", [(0.1, 0.6, 0.3), (0.6, 0.39, 0.01)])
def test_sets_keep_their_shares_even_if_one_is_hopeless(shares: tuple) -> None:
    allocator, sets = OnlineAllocator(settings(**SINGLE), seed=0), np.repeat([0, 1, 2], [30, 180, 90])
    for name, share in enumerate(shares):
        ids = [IDS[i] for i in np.flatnonzero(sets == name)]
        allocator.add(ids, frequency=round(300 * share / len(ids), 9), stratum=str(name))
    groups = train(allocator, 150, np.where(sets == 0, 0, RATES))
    assert np.bincount([sets[int(g.prompt)] for g in groups]) / len(groups) == pytest.approx(shares, abs=0.006)
    assert share_at(0.5, [group for group in groups[-1000:] if sets[int(group.prompt)] == 1]) > 0.6


def test_the_measured_gain_is_the_true_one() -> None:
    allocator = allocator_with(**SINGLE, shadow_uniform=0.3)
    true = 3 * share_at(0.5, [group for group in train(allocator, 200) if not group.shadow])
    assert 1.8 < allocator.gain.low < true < allocator.gain.high < 3


def test_a_batch_of_all_prompts_shows_the_gain_of_its_group_sizes() -> None:
    allocator = allocator_with(prompts_per_step=300, shadow_uniform=0.3)
    train(allocator, 20)
    assert allocator.gain.low > 1.5


@pytest.mark.parametrize("unbiased", [True, False])
@pytest.mark.parametrize("form", FORMS)
def test_a_restored_allocator_continues_exactly(form: str, unbiased: bool) -> None:
    allocator = allocator_with(**FORMS[form], options={"unbiased": unbiased}, max_lag=1)
    allocator.describe(IDS, Features(labels={"rate": RATES}, tokens=IDS, vectors={"v": RATES}, pass_rate=RATES))
    train(allocator, 7)
    restored = OnlineAllocator(allocator.settings, seed=0)
    restored.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(allocator.state_dict())))
    assert train(restored, 5) == train(allocator, 5)
    assert restored.census() == allocator.census()


def test_fixed_groups_go_to_the_prompts_with_signal() -> None:
    groups, rng = FixedGroups(settings(min_rollouts=4), 4, IDS, seed=0), np.random.default_rng(0)
    for _ in range(30):
        prompts = groups.step()
        groups.finish(1.0 * (rng.random((60, 4)) < RATES[list(map(int, prompts)), None]), np.full((60, 4), 10))
    assert share_at(0.5, prompts) > 0.8


def knowing(**given) -> BatchAllocator:
    allocator = BatchAllocator(settings(**given), seed=0)
    allocator.describe(IDS, Features(pass_rate=RATES))
    return allocator


def test_a_loop_asks_which_candidates_to_sample() -> None:
    allocator = knowing()
    chosen = allocator.select(IDS, 60)
    assert len(set(chosen)) == 60
    assert share_at(0.5, chosen) > 0.9
    assert allocator.candidates_for(60) > 80
    assert share_at(0.5, [prompt for prompt in IDS if len(allocator.select([prompt]))]) > 0.9
    assert set(Counter(RATES[allocator.select(IDS, 60, strata=RATES.astype(str))]).values()) == {20}
    with pytest.raises(ValueError, match="count = 301, expected an integer from 0 to the 300 candidates"):
        allocator.select(IDS, 301)


def test_the_weights_of_a_selection_survive_a_checkpoint_and_undo_it() -> None:
    allocator, total = knowing(options={"unbiased": True}), np.zeros(3)
    for _ in range(30):
        chosen = allocator.select(IDS, 100)
        restored = BatchAllocator(allocator.settings, seed=0)
        restored.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(allocator.state_dict())))
        total += np.bincount(chosen % 3, restored.commit([IDS[i] for i in chosen], [1] * 100, [9] * 100).weights, 3)
    assert total / total.sum() == pytest.approx([1 / 3] * 3, abs=0.01)


def test_prompt_gdro_samples_alike_and_weights_hard_bins_more() -> None:
    groups = train(allocator_with(policy="prompt_gdro", options={"eta": 2, "max_weight": 5}), 50)[-300:]
    assert len({group.prompt for group in groups}) == 300
    weights = [np.mean([g.weight for g in groups if RATES[int(g.prompt)] == rate]) for rate in (0, 0.5, 1)]
    assert weights == pytest.approx([5, np.e, 1], rel=0.06)


def test_a_users_policy_may_have_an_option_called_weights() -> None:
    class Mine(Policy, frozen=True, kw_only=True):
        weights: tuple[float, float] = (1.0, 2.0)

        def values(self, view):
            return self.weights[0] * view.grad_sq_norm_success + self.weights[1] * view.grad_sq_norm_failure

    allocator = OnlineAllocator(Settings(policy="neyman"), seed=0, policy=Mine())
    allocator.add(IDS)
    assert {group.weight for group in train(allocator, 1)} == {1.0}


@pytest.mark.parametrize("p", few([0.1, 0.5, 0.8], [0.8]))
@pytest.mark.parametrize("failed", [1.0, 0.25, 0.0])
@pytest.mark.parametrize("design", ["planned", "sequential"])
def test_the_advantages_of_a_group_follow_their_objective_by_enumeration(design: str, failed: float, p: float) -> None:
    """Over all sequences of six outcomes. The score of a success is 1 / p, and that of a failure -1 / (1 - p)."""
    given = {"prompts_per_step": 1, "budget": Rollouts(rollouts=5), "max_rollouts": 6, "shadow_uniform": 0}
    gradient, sizes = 0.0, set()
    for rewards in product((0.0, 1.0), repeat=6):
        allocator = OnlineAllocator(settings(design=design, options={"round_size": 2}, **given), seed=0)
        allocator.add(["only"])
        while (groups := allocator.batch(0)) is None:
            for item in allocator.ask(99, 0):
                allocator.tell(
                    item.rollout_id, 0, Scored(reward=rewards[item.index], tokens=10, seconds=0, oldest_version=0)
                )
        members = groups[0].members
        group = SimpleNamespace(size=len(members), coefficients=np.array([member.coefficient for member in members]))
        scores = np.array([1 / p if member.reward else -1 / (1 - p) for member in members])
        chance = p ** sum(rewards) * (1 - p) ** (6 - sum(rewards))
        gradient += chance * (Allocated(failed=failed).of_group(group) * scores).mean()
        sizes.add(len(members))
    assert gradient == pytest.approx(1 - p + failed * p)
    assert (len(sizes) > 1) == (design == "sequential")
