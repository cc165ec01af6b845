"""The adaptive rule under rewards as people write them."""

import logging
from random import Random
from statistics import fmean

import msgspec
import pytest

from gvm_stream.allocator import Unscorable
from tests.support.adaptive_rule import adaptive, number
from tests.support.allocator_host import run_steps, scored
from tests.support.reward_cases import PASS_RATES, REWARDS, error_per_token


def advantages(group):
    return [member.coefficient * len(group.members) for member in group.members]


@pytest.mark.parametrize("place", range(len(REWARDS)), ids=list(REWARDS))
@pytest.mark.parametrize("turn", range(2))
def test_the_error_per_token_is_at_most_a_tenth_above_that_of_groups_of_four(place, turn):
    rate = PASS_RATES[(place + 2 * turn) % len(PASS_RATES)]
    assert error_per_token([*REWARDS][place], rate, seed=place, prompts=300, batches=12) < 1.1


def test_one_odd_reward_changes_nothing_in_later_batches(caplog):
    made, rng, odd = adaptive(), Random(0), [-0.1]

    def outcome(item):
        won = rng.random() < (0.02, 0.5, 0.98)[number(item) % 3]
        return scored(won or (odd.pop() if odd and item.step >= 10 else 0), version=item.step)

    with caplog.at_level(logging.INFO):
        later = run_steps(made, 25, outcome)[-5:]
    assert not odd
    assert any(len(group.members) == 1 for groups in later for group in groups)
    assert not caplog.records


def test_the_baseline_follows_rewards_that_become_graded_and_binary_again_and_says_so(caplog):
    made, rng = adaptive(), Random(0)

    def outcome(item):
        penalty = rng.random() / 10 * (5 <= item.step < 8)
        return scored((rng.random() < (0.02, 0.5, 0.98)[number(item) % 3]) - penalty, version=item.step)

    with caplog.at_level(logging.INFO):
        smallest = [min(len(group.members) for group in groups) for groups in run_steps(made, 60, outcome)]
    assert (min(smallest[6:30]), min(smallest[50:])) == (2, 1)
    assert ["more than two values" in record.message for record in caplog.records] == [True, False]


def test_a_task_with_small_rewards_gets_advantages_of_its_own_size():
    made, rng = adaptive(), Random(0)
    batches = run_steps(made, 15, lambda item: scored((rng.random() < 0.4) * (100 if number(item) % 4 else 1)))
    small = [group for groups in batches[2:] for group in groups if not number(group) % 4]
    assert max(abs(one) for group in small for one in advantages(group)) <= 1 + 1e-9
    assert len(small) > 0.15 * sum(map(len, batches[2:]))
    assert made.reward_scale(made.committed_steps - 1).gap <= 4


@pytest.mark.parametrize("seed", range(2))
def test_a_truncated_response_ranks_last_on_the_scale_of_its_own_task(seed):
    made, rng = adaptive(truncated_last=True, min_rollouts=2), Random(seed)

    def outcome(item):
        if item.index == 1:
            return msgspec.structs.replace(scored(0, tokens=99), truncated=True, success=False)
        won = rng.random() < 0.5
        return scored(200 * won - 100 if number(item) % 2 else won)

    groups = [group for groups in run_steps(made, 20, outcome)[-5:] for group in groups]
    assert {(number(group) % 2, group.members[1].reward) for group in groups} == {(0, 0), (1, -100)}


def test_a_response_without_a_verdict_ranks_with_the_mean_of_its_prompt_and_not_with_the_failures():
    made, rng = adaptive(), Random(0)

    def outcome(item):
        if rng.random() < 0.2:
            return Unscorable(reason="", tokens=10, seconds=0)
        won = rng.random() < (0.3, 0.85)[number(item) % 2]
        return scored(won, energy=1 if won else 10)

    groups = [group for groups in run_steps(made, 25, outcome)[2:] for group in groups]
    for kind in range(2):  # a left-out response has the advantage 0, so the others must average 0
        totals = [sum(member.coefficient for member in g.members) for g in groups if number(g) % 2 == kind]
        assert fmean(totals) == pytest.approx(0, abs=0.02)


def test_the_rare_failures_of_solved_prompts_are_balanced_by_few_of_their_successes():
    made, rng = adaptive(options={"training_cost": 2}), Random(0)
    batches = run_steps(made, 60, lambda item: scored(rng.random() < 0.96, energy=1))[10:]
    members = [member for groups in batches for group in groups for member in group.members]
    up, down = (sum(max(sign * member.coefficient, 0) for member in members) for sign in (1, -1))
    assert 0.8 < up / down < 1.6
    assert fmean(member.coefficient != 0 for member in members) < 0.75


@pytest.mark.parametrize(("rate", "failure"), [(0.1, 0), (0.1, -100), (0.9, -100)])
def test_a_small_task_with_a_rare_outcome_gets_no_baseline_of_a_larger_scale(rate, failure):
    made, rng = adaptive(), Random(0)

    def outcome(item):
        if number(item) % 50:
            return scored(100 if rng.random() < 0.5 else failure)
        return scored(rng.random() < rate)

    small = [group for groups in run_steps(made, 40, outcome) for group in groups if not number(group) % 50]
    known = max(next(g.step for g in small if g.successes), next(g.step for g in small if g.failures))
    later = [group for group in small if known < group.step < known + 20]
    assert len(later) > 3
    assert max(abs(advantage) for group in later for advantage in advantages(group)) < 2
