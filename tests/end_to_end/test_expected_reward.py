"""Training under the forms of `recommended` goes up the expected reward: bandits, enumerated and in whole runs."""

import math
import random
from itertools import cycle, product

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import Disposition, Scored
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.stopping.run_length import epochs_before
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config
from gvm_stream.estimators.base import Group

BANDITS = {
    "binary": ({1: 0.55, 0: 0.45}, {1: 0.5, 0: 0.5}),
    "graded": ({0.45: 1}, {1: 0.4, 0: 0.6}),
    "penalty": ({0: 1}, {1: 0.5, -1.1: 0.5}),
    "negative": ({-2: 1}, {-1: 0.5, -3.1: 0.5}),
    "noisy": ({0.8: 0.9, 0: 0.1}, {0.7: 0.45, 0.88: 0.45, 0: 0.1}),
    "summed": ({1.1: 0.5, 0.1: 0.5}, {1: 0.58, 0: 0.42}),
    "truncated": ({1: 0.5, -1: 0.5}, {1: 0.45, "truncated": 0.55}),
    "failed episode": ({-1: 0.5, -2: 0.5}, {-1: 0.45, "stand_in": 0.55}),
    "failed episode beside one reward": ({-1: 1}, {-1: 0.5, "stand_in": 0.5}),
}
"""The better answer and the worse one, each with the probabilities of its outcomes."""


GUESSES = {
    "a guess between two": ((0.6, 0.4), 0.0, (0.5, 0.5)),
    "a guess among four": ((0.55, 0.15, 0.15, 0.15), 0.0, (0.7, 0.1, 0.1, 0.1)),
    "a guess that starts wrong": ((0.55, 0.15, 0.15, 0.15), 0.0, (0.2, 0.6, 0.1, 0.1)),
    "a noisy judge": ((1, 0, 0, 0), 0.3, (0.25,) * 4),
    "a noisy judge of guesses": ((0.7, 0.3), 0.15, (0.5, 0.5)),
}
"""The share of prompts for which each answer is right, the share of verdicts that are wrong, and the first policy."""


def started(keys):
    usual = {"model.path": "m", "data.train": "d", "run.recipe": "recommended-4", "allocation.max_lag": 0}
    state = RunState(parse_config(nested(usual | keys), "test"), [f"train-{n}" for n in range(400)], [])
    return state


def played(state, outcome_of):
    allocator, step = state.allocator, state.allocator.committed_steps
    while (closed := allocator.batch(step)) is None:
        for item in allocator.ask(1000, step):
            allocator.tell(item.rollout_id, 0, Scored(tokens=1, seconds=0, oldest_version=step, **outcome_of(item)))
    return closed


def sampled(state, outcome_of, prior=None):
    """Play and commit a batch, and return its groups as the advantage gets them."""
    allocator, step, closed = state.allocator, state.allocator.committed_steps, played(state, outcome_of)
    groups, scale = [], allocator.reward_scale(step)
    for one in closed:
        r, c, won = (
            np.array([getattr(m, name) for m in one.members]) for name in ("reward", "coefficient", "accepted")
        )
        groups.append(Group(r, np.ones(len(r)), c, len(r), prior or one.prior, successes=won, scale=scale))
    allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for one in closed for m in one.members]})
    return groups


def whole_run(keys, shares, wrong_verdicts, policy, batches=100, seed=0):
    """Return the probability of the best answer after training a policy that cannot tell the prompts apart. The
    allocator can, since they return."""
    state, rng, logits = started(keys), np.random.default_rng(seed), np.log(policy)
    right = np.repeat(range(len(shares)), np.round(400 * np.array(shares)).astype(int))
    for _ in range(batches):
        chances, answers, step = np.exp(logits) / np.exp(logits).sum(), {}, state.allocator.committed_steps

        def outcome(item, chances=chances, answers=answers):
            answers[item.rollout_id] = answer = rng.choice(len(chances), p=chances)
            reward = float((answer == right[int(item.prompt[6:])]) != (rng.random() < wrong_verdicts))
            return {"reward": reward, "grad_sq_norm": float(1 - chances[answer]) ** 2}

        closed = played(state, outcome)
        advantages = state.methods.advantage.of_batch(sampled(state, outcome))
        assert state.allocator.committed_steps == step + 1
        for group, found in zip(closed, advantages, strict=True):
            scores = np.eye(len(chances))[[answers[member.rollout_id] for member in group.members]] - chances
            logits += 1.5 * group.weight * found @ scores / len(found) / len(closed)
    return np.exp(logits[0]) / np.exp(logits).sum()


@pytest.mark.parametrize("task", GUESSES)
def test_a_whole_run_of_adaptive_ends_at_the_best_answer(task):
    keys = {"allocation.objective": "mean"} if task == "a guess between two" else {}
    assert whole_run({"run.recipe": "recommended"} | keys, *GUESSES[task]) > 0.9


def test_the_root_of_the_pass_rate_keeps_a_close_second_guess():
    best = 0.6**2 / (0.6**2 + 0.4**2)  # maximises 0.6 sqrt(p) + 0.4 sqrt(1 - p)
    ends = [whole_run({"run.recipe": "recommended"}, *GUESSES["a guess between two"], seed=seed) for seed in range(4)]
    assert np.mean(ends) == pytest.approx(best, abs=0.08)  # a single run has a standard deviation of 0.05


def test_halved_failures_stop_short_of_the_best_guess():
    keys = {"run.recipe": "recommended-4", "learner.advantage_options.failed": 0.5}
    assert whole_run(keys, *GUESSES["a guess between two"]) < 0.9


def gradient(bandit, advantage, prior, factor=1.0, shift=0.0, other=(), moves_threshold=True):
    """Return the expected gradient of the better answer's logit at even odds, from a batch with every possible pair."""
    cases = [(0.5 - answer, reward, p / 2) for answer, one in enumerate(BANDITS[bandit]) for reward, p in one.items()]
    pairs = [*product(cases, repeat=2)]
    rewards = [reward for pair in pairs for _, reward, _ in pair] * 4 + [*other]
    keys = {"allocation.policy": "uniform", "allocation.rollouts_per_prompt": 2, "learner.advantage": advantage}
    state, following = started(keys | {"allocation.prompts_per_step": len(rewards) // 2}), cycle(rewards)

    def outcome(item):
        if isinstance(reward := next(following), str):
            return {"reward": 0.0, "success": False, reward: True}
        moved = factor * reward + shift
        return {"reward": moved, "success": (reward if moves_threshold else moved) >= 0.5}

    sampled(state, outcome)
    advantages = state.methods.advantage.of_batch(sampled(state, outcome, prior))
    return (
        sum(a[2] * b[2] * (found @ (a[0], b[0])) / 2 for (a, b), found in zip(pairs, advantages, strict=False)) / factor
    )


@pytest.mark.parametrize(
    ("advantage", "prior"), [*product(["posterior"], [(0.1, 2), (1, 1), (2, 0.1)]), ("allocated", None)]
)
@pytest.mark.parametrize("bandit", BANDITS)
def test_the_better_answer_gains_whatever_the_prior_the_scale_and_another_group(bandit, advantage, prior):
    plain = gradient(bandit, advantage, prior)
    assert plain > 0
    if bandit in ("graded", "penalty", "negative", "noisy", "summed"):
        better, worse = (sum(map(math.prod, one.items())) for one in BANDITS[bandit])
        assert plain == pytest.approx((better - worse) / 4)
    for factor, shift, moves_threshold in ((100, -300, True), (0.01, 7, True), (3, -0.9, False), (1, 10, False)):
        assert gradient(bandit, advantage, prior, factor, shift, moves_threshold=moves_threshold) > 0
    for other in ((-20, 1), (0.49, 0.5), (1e4, 0)):
        assert gradient(bandit, advantage, prior, other=other) > 0


@pytest.mark.parametrize("other", [(1, 0), (-20, 1), (0.49, 0.5), (1e4, 0)])
def test_another_group_does_not_change_the_advantage_of_two_unexpected_successes(other):
    state = started(
        {"allocation.policy": "uniform", "allocation.rollouts_per_prompt": 2, "allocation.prompts_per_step": 5}
    )
    rewards = iter([1, 1, *[1, 0] * 3, *other])
    groups = sampled(state, lambda _: {"reward": float(next(rewards))}, (1, 3))
    assert state.methods.advantage.of_batch(groups)[0] == pytest.approx([0.6, 0.6])


@pytest.mark.parametrize("noise", [0, 0.001])
def test_a_batch_grows_until_the_learner_has_its_groups_with_signal(noise):
    sized = {"allocation.prompts_per_step": 16, "allocation.rollouts_per_prompt": 4}
    state, rng = started(sized | {"allocation.options.min_signal_groups": 4}), random.Random(0)

    def outcome(item):
        return {"reward": (success := rng.random() < 0.975) + rng.gauss(0, noise), "success": success}

    sizes = []
    for _ in range(16):
        groups = sampled(state, outcome)
        trained = [one.any() for one in state.methods.advantage.of_batch(groups)]
        assert sum(trained[:-16]) < 4 or all(group.accepted.all() for group in groups[:-16])
        assert sum(trained) >= 4 or len(trained) == 64
        sizes.append(len(trained))
        state.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(state.state_dict())))
    assert max(sizes[-6:]) > 16


def test_the_epoch_that_rewards_get_counts_the_groups_that_batches_really_have():
    state = started(
        {"allocation.max_lag": 1, "allocation.prompts_per_step": 16, "allocation.options.choose_size": True}
    )
    items = state.apply_asked("producer", 1000, 0)
    first = len({item.group for item in items if not item.step})
    assert first != 16
    assert epochs_before(state, 1) == first / 400
