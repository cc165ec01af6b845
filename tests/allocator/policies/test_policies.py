from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.policies import POLICIES, Coefficient, Plan, Policy, PromptStats, make_policy, register
from gvm_stream.allocator.published.selection import Cures, Mmr1, Vade, ViCurl
from gvm_stream.allocator.published.stopping import StoppingRule
from tests.support.effort import effort
from tests.support.policies import Beta, expected_rollouts, outcomes, view

PLANNED = (
    "uniform",
    "gvm",
    "neyman",
    "rollout_gdro",
    "knapsack",
    "dapo",
    "vade",
    "cures",
    "mmr1",
    "vi_curl",
    "reinforce_ada_est",
)


def rollouts(policy: str, seen: PromptStats, budget: AnyBudget) -> list[int]:
    made = make_policy(policy, {})
    plan = made.plan if "planned" in made.designs else made.plan_rounds
    return [int(n) for n in plan(seen, budget).rollouts]


@st.composite
def views(draw: st.DrawFn, *, coefficient: Coefficient = "rloo") -> PromptStats:
    betas = draw(st.lists(st.tuples(st.floats(0.1, 50), st.floats(0.1, 50)), min_size=1, max_size=12))
    count = len(betas)

    def positive(low: float, high: float) -> list[float]:
        return draw(st.lists(st.floats(low, high), min_size=count, max_size=count))

    return view(
        betas,
        success=positive(0.01, 100),
        failure=positive(0.01, 100),
        cost=positive(1, 1000),
        weight=draw(st.lists(st.just(0.0) | st.floats(0.01, 10), min_size=count, max_size=count)),
        coefficient=coefficient,
    )


@pytest.mark.parametrize("policy", PLANNED)
@given(seen=views() | views(coefficient="raft"), mean=st.floats(2, 32))
@settings(max_examples=effort(7, 30))
def test_a_plan_has_exactly_the_rollouts_of_its_budget_within_the_bounds(
    policy: str, seen: PromptStats, mean: float
) -> None:
    planned = rollouts(policy, seen, Rollouts(rollouts=mean))
    assert sum(planned) == round(mean * len(planned))
    assert min(planned) >= seen.min_rollouts
    assert max(planned) <= seen.max_rollouts
    assert planned == rollouts(policy, seen, Rollouts(rollouts=mean))


@pytest.mark.parametrize("policy", PLANNED)
def test_prompts_that_are_alike_get_the_same(policy: str) -> None:
    alike = view([(1.5, 3.0)] * 5)
    assert rollouts(policy, alike, Rollouts(rollouts=8)) == [8] * 5
    assert sorted(rollouts(policy, alike, Rollouts(rollouts=8.4))) == [8, 8, 8, 9, 9]


@pytest.mark.parametrize("policy", PLANNED)
def test_a_budget_out_of_bounds_is_refused(policy: str) -> None:
    with pytest.raises(ValueError, match=r"\b66\b"):
        rollouts(policy, view([(1.0, 1.0)] * 2), Rollouts(rollouts=33))


UNLIKE: list[Beta] = [(1.0, 1.0), (2.0, 30.0), (9.0, 1.0)]


def test_uniform_is_uniform_whatever_the_budget() -> None:
    seen = view(UNLIKE, cost=[100.0, 300.0, 200.0], success=[1.0, 5.0, 9.0])

    def uniform(budget: AnyBudget) -> list[int]:
        return rollouts("uniform", seen, budget)

    assert uniform(Tokens(rollouts=8, tokens=2099)) == [10, 10, 10]
    assert uniform(Tokens(rollouts=8, tokens=10**6)) == [32, 32, 32]
    assert uniform(Variance(rollouts=9, relative=1)) == [9, 9, 9]
    assert uniform(Variance(rollouts=9, relative=0.5)) == [17, 17, 17]
    assert uniform(Variance(rollouts=9, relative=0.51)) == [17, 17, 17]
    assert uniform(Variance(rollouts=9, relative=100)) == [2, 2, 2]
    total = seen.variance().sum()
    assert uniform(Price(rollouts=8, price=total / (4 * 5) / 600)) == [6, 6, 6]
    assert uniform(Price(rollouts=8, price=total / (4 * 5) / 600 * 1.001)) == [5, 5, 5]
    assert uniform(Price(rollouts=8, price=10**6)) == [2, 2, 2]
    assert uniform(Price(rollouts=8, price=1e-9)) == [32, 32, 32]


def test_uniform_refuses_a_budget_that_no_number_meets() -> None:
    with pytest.raises(ValueError, match="1 rollouts for every prompt, not within 2 to 32"):
        rollouts("uniform", view(UNLIKE), Tokens(rollouts=8, tokens=1.5))
    with pytest.raises(ValueError, match="71 rollouts for every prompt, not within 2 to 32"):
        rollouts("uniform", view(UNLIKE), Variance(rollouts=8, relative=0.1))


def test_neyman_prefers_prompts_that_are_neither_solved_nor_hopeless() -> None:
    seen = view([(0.5, 16.5), (2.5, 14.5), (8.5, 8.5), (14.5, 2.5), (16.5, 0.5)])
    hopeless, hard, even, easy, solved = rollouts("neyman", seen, Rollouts(rollouts=8))
    assert even > hard == easy > hopeless == solved >= 2


@pytest.mark.parametrize("policy", ["neyman", "gvm"])
def test_with_less_damping_hopeless_prompts_get_more_rollouts(policy: str) -> None:
    seen = view([(0.5, 200.0), (20.0, 20.0)], coefficient="raft")
    hopeless = [
        make_policy(policy, {"alpha": alpha}).plan(seen, Rollouts(rollouts=8)).rollouts[0] for alpha in (1e-3, 1e-6)
    ]
    assert hopeless[1] > hopeless[0]


def test_neyman_spends_more_on_what_is_uncertain_than_on_what_is_known() -> None:
    doubtful, known = rollouts("neyman", view([(0.5, 2.5), (0.5, 60.5)]), Rollouts(rollouts=8))
    assert doubtful > known


@pytest.mark.parametrize("policy", ["neyman", "gvm"])
def test_rollouts_go_with_the_root_of_grad_sq_norm_and_with_weight(policy: str) -> None:
    betas: list[Beta] = [(3.0, 3.0)] * 2
    by_energy = view(betas, success=[1.0, 9.0], failure=[1.0, 9.0], most=100)
    by_weight = view(betas, weight=[1.0, 3.0], most=100)
    expected = [11, 31] if policy == "neyman" else [10, 30]  # leave-one-out loses a rollout
    assert rollouts(policy, by_energy, Rollouts(rollouts=sum(expected) / 2)) == expected
    assert rollouts(policy, by_weight, Rollouts(rollouts=sum(expected) / 2)) == expected


@pytest.mark.parametrize("policy", ["neyman", "gvm"])
def test_costs_count_where_tokens_are_limited(policy: str) -> None:
    seen = view([(3.0, 3.0)] * 2, cost=[100.0, 400.0], most=100)
    cheap, dear = rollouts(policy, seen, Tokens(rollouts=8, tokens=4000))
    assert 100 * cheap + 400 * dear <= 2 * 4000
    assert cheap == pytest.approx(2 * dear, abs=2)
    assert rollouts(policy, seen, Rollouts(rollouts=8)) == [8, 8]


def expected_of(plan: Plan, p: Floats) -> Floats:
    assert plan.rules is not None
    return np.array([expected_rollouts(rule, rate) for rule, rate in zip(plan.rules, p.tolist(), strict=True)])


def test_sequential_groups_continue_where_rewards_vary_until_the_price_stops_them() -> None:
    seen = view([(1.0, 1.0)] * 3)
    plan = make_policy("neyman", {"round_size": 4}).plan_rounds(seen, Rollouts(rollouts=16))
    assert plan.rollouts.tolist() == [4, 4, 4]
    assert plan.rules is not None
    assert {(rule.round_size, rule.max_rounds) for rule in plan.rules} == {(4, 8)}
    sure, even, unsure = expected_of(plan, np.array([0.01, 0.5, 0.8]))
    assert 4 <= sure < unsure < even < 32


def test_sequential_groups_meet_the_budget_about_and_the_price_factor_corrects_it() -> None:
    rates = np.random.default_rng(0).beta(0.5, 0.8, 40)
    prior = [(0.5, 0.8)] * 40

    def mean(price_factor: float) -> float:
        plan = make_policy("neyman", {}).plan_rounds(view(prior, price_factor=price_factor), Rollouts(rollouts=8))
        return float(expected_of(plan, rates).mean())

    assert mean(1.0) == pytest.approx(8, rel=0.3)
    assert mean(4.0) < mean(1.0) < mean(0.25)


def variance_of(rule: StoppingRule, p: float) -> float:
    """Of the class-conditional estimate with scores of norm 1, exactly; one with a class empty is 0."""
    ends = {(s, f): paths * p**s * (1 - p) ** f for (s, f), paths in rule.ends.items() if min(s, f) > 0}
    return sum(chance * rule.q_hat((s, f)) ** 2 * (1 / s + 1 / f) for (s, f), chance in ends.items())


def test_of_prompts_never_seen_only_the_sequential_design_learns_where_rollouts_pay() -> None:
    p = np.clip(np.random.default_rng(0).beta(0.2, 0.2, 40), 1e-4, 1 - 1e-4)
    plan = make_policy("neyman", {}).plan_rounds(view([(0.2, 0.2)] * 40), Rollouts(rollouts=16))
    assert plan.rules is not None
    sequential = sum(variance_of(rule, rate) for rule, rate in zip(plan.rules, p.tolist(), strict=True))
    planned = float(np.sum(p * (1 - p))) / (16 - 1)  # alike, so 16 each
    cost = expected_of(plan, p).mean() / 16
    assert sequential * cost < 0.8 * planned


def test_a_prompt_of_no_variance_and_a_budget_of_bare_minima_get_one_round() -> None:
    neyman = make_policy("neyman", {})
    worthless = neyman.plan_rounds(view([(1.0, 1.0)] * 2, weight=[0.0, 1.0]), Rollouts(rollouts=8))
    assert expected_of(worthless, np.full(2, 0.5)).tolist() == [4, pytest.approx(32, abs=20)]
    assert expected_of(worthless, np.full(2, 0.5))[1] > 4
    minima = neyman.plan_rounds(view([(1.0, 1.0)] * 2), Rollouts(rollouts=2))
    assert expected_of(minima, np.full(2, 0.5)).tolist() == [4, 4]


def test_sequential_groups_consider_costs_only_where_tokens_are_limited_and_take_a_given_price_as_it_is() -> None:
    seen = view([(1.0, 1.0)] * 2, cost=[1.0, 9.0])
    even = np.full(2, 0.5)

    def expected(budget: AnyBudget) -> list[float]:
        return [float(n) for n in expected_of(make_policy("neyman", {}).plan_rounds(seen, budget), even)]

    cheap, dear = expected(Rollouts(rollouts=16))
    assert cheap == dear
    cheap, dear = expected(Tokens(rollouts=16, tokens=5 * 16))
    assert cheap > dear
    assert make_policy("neyman", {}).plan_rounds(seen, Price(rollouts=16, price=0.001)).price == 0.001


def test_neyman_stops_only_what_it_has_a_rule_for() -> None:
    with pytest.raises(ValueError, match="with raft use the policy raft_risk"):
        make_policy("neyman", {}).plan_rounds(view(UNLIKE, coefficient="raft"), Rollouts(rollouts=8))
    with pytest.raises(ValueError, match="round_size = 4 must be from 6 to 32"):
        make_policy("neyman", {}).plan_rounds(view(UNLIKE, least=6), Rollouts(rollouts=8))


def test_gvm_is_the_closed_form_on_posterior_means() -> None:
    p = np.array([0.02, 0.1, 0.5, 0.9])
    energy = np.array([4.0, 1.0, 2.0, 1.0])
    seen = view([(100 * x, 100 * (1 - x)) for x in p.tolist()], success=energy.tolist(), coefficient="raft", most=10**6)
    share = np.sqrt(energy / (p + 1e-3 / p))
    planned = rollouts("gvm", seen, Rollouts(rollouts=10**5))
    assert planned == pytest.approx(4 * 10**5 * share / share.sum(), abs=1)


def test_gvm_gives_most_to_hard_prompts_and_gives_up_on_hopeless_ones() -> None:
    p = [0.001, 0.01, 0.0316, 0.1, 0.9]
    seen = view([(1000 * x, 1000 * (1 - x)) for x in p], coefficient="raft", most=1000)
    planned = rollouts("gvm", seen, Rollouts(rollouts=100))
    assert max(planned) == planned[2]
    assert planned[0] < planned[1] < planned[2] > planned[3] > planned[4]


def test_rollout_gdro_has_one_number_for_a_bin_by_the_square_root_rule() -> None:
    seen = view([(1.0, 9.0), (2.0, 8.0), (5.0, 5.0), (6.0, 4.0), (9.0, 1.0)], most=200)
    hard, hard_too, middle, middle_too, easy = rollouts("rollout_gdro", seen, Rollouts(rollouts=100))
    assert abs(hard - hard_too) <= 1
    assert abs(middle - middle_too) <= 1
    variance = seen.variance()
    ratio = math.sqrt(variance[2:4].mean() / variance[4])
    assert middle / easy == pytest.approx(ratio, rel=0.02)


def test_rollout_gdro_gives_no_prompt_more_than_three_times_the_mean() -> None:
    seen = view([(5.0, 5.0)] + [(0.01, 999.0)] * 9)
    planned = rollouts("rollout_gdro", seen, Rollouts(rollouts=4))
    assert planned[0] == 12
    assert sum(planned) == 40


def test_the_knapsack_leaves_hopeless_prompts_what_the_others_cannot_use() -> None:
    seen = view([(0.01, 99.0), (1.5, 8.5), (99.0, 0.01)])
    hopeless, hard, solved = rollouts("knapsack", seen, Rollouts(rollouts=8))
    assert (hopeless, hard, solved) == (2, 20, 2)
    hopeless, hard, solved = rollouts("knapsack", seen, Rollouts(rollouts=20))
    assert (hard, solved) == (32, 2)
    assert hopeless == 26


def test_dapo_refills_groups_without_a_gradient_a_limited_number_of_times() -> None:
    dapo = make_policy("dapo", {"max_tries": 3})
    assert dapo.refill(outcomes(1, 1, 1), 1)
    assert dapo.refill(outcomes(0, 0), 2)
    assert not dapo.refill(outcomes(0, 0), 3)
    assert not dapo.refill(outcomes(0, 1, 0), 1)
    assert dapo.refill(outcomes(0, -0.4), 1)  # both are wrong, and one is long
    assert not make_policy("dapo", {"metric": "reward"}).refill(outcomes(0, -0.4), 1)
    assert not make_policy("uniform", {}).refill(outcomes(0, 0), 1)


def test_vade_samples_what_tells_most_and_explores_what_is_unknown() -> None:
    vade = Vade()
    betas: list[Beta] = [(1e4, 2e4)] + [(1.0, 1.0)] * 8 + [(9e3, 1e3), (1.0, 1e4)]

    def pick(seed: int) -> list[int]:
        return [int(prompt) for prompt in vade.select(view(betas, seed=seed), 4)]

    picks = [pick(seed) for seed in range(50)]
    assert all(picked[0] == 100 and len(set(picked)) == 4 for picked in picks)  # p = 1/3, known, tells most of all
    assert {prompt for picked in picks for prompt in picked} == set(range(100, 109))
    assert pick(0) == picks[0]


def test_cures_draws_prompts_by_the_spread_of_their_rewards_and_allocates_like_neyman() -> None:
    betas: list[Beta] = [(5e6, 5e6), (1e6, 9e6), (1.0, 1e9)]
    draws = 4000
    picks = [int(Cures().select(view(betas, seed=seed), 1)[0]) - 100 for seed in range(draws)]
    chances = np.exp([5.0, 3.0, 0.0])
    assert np.bincount(picks) / draws == pytest.approx(chances / chances.sum(), abs=4 * 0.5 / math.sqrt(draws))
    budget = Rollouts(rollouts=8)
    assert rollouts("cures", view(betas), budget) == rollouts("neyman", view(betas), budget)


def test_mmr1_scores_prompts_by_the_variance_of_rewards_and_the_diversity_of_responses() -> None:
    seen = view([(5e6, 5e6), (1e6, 9e6), (1e6, 9e6)], entropy=[0.0, 0.0, math.log(4)])
    assert Mmr1().scores(seen) == pytest.approx([0.8 * 0.25, 0.8 * 0.09, 0.8 * 0.09 + 0.2 * 0.75], rel=1e-5)


def test_mmr1_draws_one_half_by_score_and_the_other_uniformly() -> None:
    betas: list[Beta] = [(5e6, 5e6), (1e6, 9e6), (1.0, 1e9), (1.0, 1e9)]  # scores 0.2, 0.072, 0, 0
    draws = 4000
    picks = np.array([Mmr1().select(view(betas, seed=seed), 2) - 100 for seed in range(draws)])
    first = 0.2 / 0.272
    expected = [first + (1 - first) / 3, 1 - first + first / 3, 1 / 3, 1 / 3]
    assert np.bincount(picks.ravel()) / draws == pytest.approx(expected, abs=4 * 0.5 / math.sqrt(draws))
    assert np.all(picks[:, 0] != picks[:, 1])


def test_vi_curl_begins_with_the_most_confident_fifth_and_ends_with_all_prompts() -> None:
    entropy = np.random.default_rng(0).permutation(20) / 20

    def pool(step: int, **options: int) -> list[float]:
        """Entropies of the prompts that a batch is drawn from, in order."""
        policy = ViCurl(**options)
        views = (view([(1.0, 1.0)] * 20, entropy=entropy.tolist(), step=step, steps=9, seed=seed) for seed in range(99))
        return sorted({float(entropy[prompt - 100]) for seen in views for prompt in policy.select(seen, 3)})

    ranks = np.arange(20) / 20
    assert pool(0) == ranks[:4].tolist()
    assert pool(4) == ranks[:12].tolist()
    assert pool(8) == pool(2, full_after=2) == ranks.tolist()


def test_vi_curl_takes_new_prompts_as_often_as_they_would_be_among_the_confident() -> None:
    entropy = [0.1, 0.2, 0.3, 0.4, 0.5] + [math.nan] * 5
    draws = 2000
    views = (view([(1.0, 1.0)] * 10, entropy=entropy, steps=9, seed=seed) for seed in range(draws))
    picks = np.bincount([int(prompt) - 100 for seen in views for prompt in ViCurl().select(seen, 2)], minlength=10)
    assert picks[0] > picks[1] > 0.1 * draws
    assert picks[5:] / draws == pytest.approx(np.full(5, picks[5:].mean() / draws), abs=0.05)
    assert 0.4 < picks[5:].sum() / picks.sum() < 0.6


def test_vi_curl_begins_anywhere_and_asks_how_long_an_endless_curriculum_takes() -> None:
    nothing_known = [view([(1.0, 1.0)] * 10, steps=9, seed=seed) for seed in range(99)]
    assert {int(prompt) for seen in nothing_known for prompt in ViCurl().select(seen, 2)} == set(range(100, 110))
    with pytest.raises(ValueError, match="full_after is not set, and vi_curl needs it in a run without an end"):
        ViCurl().select(view([(1.0, 1.0)] * 10), 2)


def test_a_policy_of_ones_own_takes_a_few_lines() -> None:
    try:

        @register("hardest_first")
        class HardestFirst(Policy, frozen=True, kw_only=True):
            exponent: float = 1.0

            def values(self, seen: PromptStats) -> Floats:
                return (1 - seen.posterior.mean()) ** self.exponent

        policy = make_policy("hardest_first", {"exponent": 2})
        hard, easy = policy.plan(view([(1.0, 9.0), (9.0, 1.0)]), Rollouts(rollouts=8)).rollouts
        assert hard > easy
        with pytest.raises(ValueError, match="there is a policy 'hardest_first' already"):
            register("hardest_first")(HardestFirst)
    finally:
        del POLICIES["hardest_first"]


@pytest.mark.parametrize(
    ("policy", "options", "message"),
    [
        ("best", {}, "policy 'best' is unknown; there are .*dapo, elimination, gvm, gvm_two_stage.* uniform"),
        ("uniform", {"size": 8}, "options of policy 'uniform': .*unknown field `size`"),
        ("gvm", {"alpha": "much"}, "options of policy 'gvm': Expected `float`, got `str`"),
        ("gvm", {"alpha": 0}, "alpha = 0.0 must be finite and above 0"),
        ("gvm_two_stage", {"beta": 1}, "beta = 1.0 finite and above 1"),
        ("gvm_two_stage", {"pilot": 0}, "pilot = 0 must be at least 1"),
        ("neyman", {"round_size": 1}, "round_size = 1 must be at least 2"),
        ("rollout_gdro", {"edges": [0.5, 0.5]}, r"edges = \(0.5, 0.5\) must rise between 0 and 1"),
        ("rollout_gdro", {"most_times": 0.5}, "most_times = 0.5 must be at least 1"),
        ("reinforce_ada_est", {"eps": math.inf}, "eps = inf must be a finite number above 0"),
        ("dapo", {"max_tries": 0}, "max_tries = 0 must be at least 1"),
        ("cures", {"temperature": 0}, "temperature = 0.0 must be a finite number of at least 0.001"),
        ("mmr1", {"weighted": 1.5}, "weighted = 1.5 must be from 0 to 1"),
        ("mmr1", {"alpha": 0}, "alpha = 0.0 must be finite and above 0, beta = 0.2 finite and at least 0"),
        ("vi_curl", {"first_share": 0}, "first_share = 0.0 must be above 0 and at most 1"),
        ("vi_curl", {"full_after": 0}, "full_after = 0 must be at least 1 batch"),
    ],
)
def test_bad_options_are_refused_by_name(policy: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make_policy(policy, options)
