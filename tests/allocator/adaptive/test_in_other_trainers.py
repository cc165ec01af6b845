"""The adaptive rule with sizes that are planned before sampling: `FixedGroups` and `BatchAllocator`."""

from collections import Counter

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, FixedGroups, Rollouts, Settings

RATES = {f"p{i}": rate for i, rate in enumerate(8 * (0.0, 0.0, 1.0, 1.0, 0.3, 0.7))}
MIXED = {prompt for prompt, rate in RATES.items() if 0 < rate < 1}


def adaptive(rollouts=4, **keys):
    return Settings(policy="adaptive", budget=Rollouts(rollouts=rollouts), **keys)


class Fixed:
    def __init__(self, n=1, **keys):
        self.allocator = FixedGroups(adaptive(prompts_per_step=8, **keys), n, [*RATES], seed=0)

    def plan(self, rng):
        return np.repeat(self.allocator.step(), self.allocator.n).tolist()

    def finish(self, ids, rewards):
        rewards = rewards.reshape(-1, self.allocator.n)
        return self.allocator.finish(rewards, np.full(rewards.shape, 20)).advantages.ravel()


class Selecting:
    def __init__(self, leave_one_out=False, **keys):
        self.allocator = BatchAllocator(adaptive(**keys), seed=0, leave_one_out=leave_one_out)

    def prompts(self, candidates):
        return [candidates[i] for i in self.allocator.select(candidates[: self.allocator.candidates_for(8)], 8)]

    def plan(self, rng):
        prompts = self.prompts(rng.permutation([*RATES]).tolist())
        return np.repeat(prompts, self.allocator.sizes(prompts, 32)).tolist()

    def finish(self, ids, rewards):
        return self.allocator.commit(ids, rewards, [20] * len(ids)).advantages


class Thinning(Selecting):
    def plan(self, rng):
        candidates = rng.permutation([*RATES])[:24].tolist()
        prompts = [candidates[i] for i in self.allocator.select(candidates)]
        return np.repeat(prompts, self.allocator.sizes(prompts)).tolist()


class Sizing(Selecting):
    def prompts(self, candidates):
        return candidates[:8]


def play(loop, steps, first=0):
    """Return the prompts, rewards and advantages of each step."""
    found = []
    for step in range(first, first + steps):
        ids = loop.plan(rng := np.random.default_rng(step))
        rewards = (rng.random(len(ids)) < [RATES[prompt] for prompt in ids]) * 1.0
        found.append((ids, rewards, loop.finish(ids, rewards)))
    return found


LOOPS = {"one by one": Fixed, "in fours": lambda **keys: Fixed(4, **keys), "select": Selecting, "thin": Thinning}


@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
def test_rollouts_go_to_prompts_with_mixed_outcomes_and_the_logs_say_so(loop):
    steps = play(made := loop(shadow_uniform=0.3), 120)
    assert np.mean([prompt in MIXED for ids, _, _ in steps[40:] for prompt in ids]) > 0.6  # a third without the rule
    assert {len(ids) for ids, _, _ in steps} == {32} or isinstance(made, Thinning)
    logged = {name.removeprefix("allocation/"): value for name, value in made.allocator.metrics().items()}
    assert 1 < logged["gain_low"] < logged["gain"] < logged["gain_high"] < 5
    assert min(logged["prompts/solved"], logged["prompts/hopeless"]) >= 6
    sizes = Counter(steps[-1][0]).values()
    assert [logged[f"rollouts/{of}"] for of in ("min", "mean", "max")] == [min(sizes), np.mean([*sizes]), max(sizes)]


@pytest.mark.parametrize("loop", [*LOOPS.values(), Sizing], ids=[*LOOPS, "sizes alone"])
def test_without_a_curriculum_every_prompt_counts_alike_in_the_gradient(loop):
    """A response's score for the logit of its prompt's pass rate is its reward less that rate."""
    gradient = Counter()
    for ids, rewards, advantages in (steps := play(loop(options={"curriculum": 0}), 250)):
        for prompt, reward, advantage in zip(ids, rewards, advantages, strict=True):
            gradient[RATES[prompt]] += advantage * (reward - RATES[prompt]) / sum(len(ids) for ids, _, _ in steps)
    assert [gradient[0.3], gradient[0.7]] == pytest.approx([0.21 / 6] * 2, rel=0.2)


@pytest.mark.parametrize("loop", [*LOOPS.values(), Sizing], ids=[*LOOPS, "sizes alone"])
def test_a_loaded_state_goes_on_alike_also_with_a_step_in_flight(loop):
    play(first := loop(), 12)
    ids = first.plan(np.random.default_rng(12))
    (second := loop()).allocator.load_state_dict(
        msgspec.msgpack.decode(msgspec.msgpack.encode(first.allocator.state_dict()))
    )
    assert isinstance(second, Selecting) or second.plan(None) == ids
    rewards = np.arange(len(ids)) % 2 * 1.0
    np.testing.assert_equal(*([one.finish(ids, rewards), play(one, 6, 13)] for one in (first, second)))


@pytest.mark.parametrize("seed", range(12))
def test_a_step_has_exactly_its_groups_whatever_the_sizes_and_the_rewards(seed):
    rng = np.random.default_rng(seed)
    n, count, fewest = (int(rng.choice(values)) for values in ((1, 2, 3, 8), (1, 2, 5, 16), (1, 1, 2, 3)))
    settings = adaptive(rng.choice((3, 4.5, 8)).item(), prompts_per_step=count, min_rollouts=fewest, max_rollouts=8)
    groups = FixedGroups(settings, n, [*RATES][: count + seed % 2 * 30], seed=seed)
    for _ in range(12):
        assert len(groups.step()) == groups.groups_per_step == max(round(count * settings.budget.rollouts / n), 1)
        rewards = rng.choice([0, 1, 0.3, np.nan][: 2 + seed % 3], (groups.groups_per_step, n))
        advantages, weights = groups.finish(rewards * 1.0, rng.integers(0, 500, rewards.shape))
        assert np.isfinite([*advantages.ravel(), *weights]).all()
        assert not advantages[np.isnan(rewards)].any()


def test_a_trainer_that_drops_equal_groups_gets_the_leave_one_out_baseline():
    for ids, rewards, advantages in play(Selecting(leave_one_out=True), 20):
        for prompt in set(ids):
            own = np.array(ids) == prompt
            assert own.sum() > 1
            assert np.sign(advantages[own]).tolist() == np.sign(rewards[own] - rewards[own].mean()).tolist()


def test_the_rule_takes_the_estimated_pass_rate_as_the_baseline_of_single_rollouts():
    steps = play(Fixed(), 40)
    singles = [a for ids, _, advantages in steps for p, a in zip(ids, advantages, strict=True) if ids.count(p) == 1]
    assert np.count_nonzero(singles) > 5


def test_a_commit_may_have_other_groups_than_were_planned():
    allocator = Selecting().allocator
    assert allocator.metrics() == {}
    assert not len(allocator.commit([], [], []).advantages)
    allocator.select(["a", "b"], 2)
    ids, rewards = ["a", "c", "a", "d", "c", "d"], [1, np.nan, 0, np.nan, 1, np.nan]
    advantages, weights = allocator.commit(ids, rewards, [5] * 6, grad_sq_norms=[1.0] * 6)
    assert np.sign(advantages).tolist() == [1, 0, -1, 0, 0, 0]
    assert (weights > 0).tolist() == [True, False, True, False, True, False]


@pytest.mark.parametrize(
    ("keys", "named"), [({"design": "sequential"}, "design"), ({"variance_target": 0.5}, "target")]
)
def test_what_needs_outcomes_one_by_one_is_refused(keys, named):
    for loop in (Fixed, Selecting):
        with pytest.raises(ValueError, match=f"{named} = .* needs outcomes one by one"):
            loop(**keys)
