"""Rewards of any size and sign: what is allocated and trained on follows their meaning, not their scale."""

from itertools import product
from random import Random

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gvm_stream.allocator import BatchAllocator, OnlineAllocator, Rollouts, Scored, Settings, Variance
from gvm_stream.allocator.policies import POLICIES
from gvm_stream.allocator.published.coefficients import class_conditional
from gvm_stream.allocator.published.stopping import Rule
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rows import EvalRow
from gvm_stream.config import LearnerSection
from gvm_stream.estimators.advantages import ADVANTAGES, Group, Measured
from gvm_stream.learner.trainer import Trainer
from tests.support import training as small
from tests.support.allocator_host import run_steps
from tests.support.effort import effort
from tests.support.plain import plain_settings

IDS = [str(i) for i in range(24)]
RATES = np.tile([0.0, 0.2, 0.5, 1.0], 6)
CHANGES = [(1.0, 0.5), (3.7, -11.3), (0.013, 5.0)]
"""Scale and shift."""
SHAPES = {
    "two values": lambda right, rng: float(right),
    "with a format": lambda right, rng: right + 0.25 * (rng.random() < 0.7),
    "graded": lambda right, rng: 0.6 * right + 0.4 * rng.random(),
}
OWN = {name: of for name, of in ADVANTAGES.classes.items() if of.__module__.startswith("gvm_stream.")}
FORMS = {
    **{
        name: {"policy": name, "coefficient": "raft" if name in ("raft_risk", "gvm") else "rloo"}
        for name, policy in POLICIES.items()
        if policy.__module__.startswith("gvm_stream.")
    },
    "gvm_two_stage": {"policy": "gvm_two_stage", "coefficient": "raft", "options": {"pilot": 4}},
    "sequential": {"design": "sequential"},
    "variance": {"budget": Variance(rollouts=6)},
    "keep": {"keep": 2},
    "unbiased": {"policy": "elimination", "options": {"unbiased": True}},
    "single": {"policy": "elimination", "coefficient": "reinforce", "budget": Rollouts(rollouts=1), "min_rollouts": 1},
}


def settings_of(form: dict, scale: float, shift: float) -> Settings:
    return Settings(
        **{"policy": "neyman", "prompts_per_step": 8, "steps": 12, "success_threshold": 0.5 * scale + shift, **form}
    )


def online_run(form: dict, shape: str, scale: float = 1.0, shift: float = 0.0) -> tuple[list, np.ndarray]:
    """Return who got how many rollouts with how many successes, and the weights of all rollouts in the gradient."""
    allocator, rng = OnlineAllocator(settings_of(form, scale, shift), seed=0), np.random.default_rng(0)
    allocator.add(IDS)

    def outcome(item):
        reward = SHAPES[shape](bool(rng.random() < RATES[int(item.prompt)]), rng)
        return Scored(reward=scale * reward + shift, tokens=10 + int(item.prompt), seconds=0, oldest_version=item.step)

    groups = [group for batch in run_steps(allocator, 12, outcome) for group in batch]
    gradient = np.array([group.weight * member.coefficient for group in groups for member in group.members])
    return [(group.prompt, len(group.members), group.successes) for group in groups], gradient


def direction(vector) -> np.ndarray:
    return np.asarray(vector) / (np.linalg.norm(vector) or 1)


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("form", FORMS)
def test_shifting_and_scaling_changes_neither_allocation_nor_the_direction_of_the_gradient(form, shape):
    sizes, gradient = online_run(FORMS[form], shape)
    assert gradient.any()
    for change in Random(form + shape).sample(CHANGES, effort(1, len(CHANGES))):
        changed_sizes, changed_gradient = online_run(FORMS[form], shape, *change)
        assert changed_sizes == sizes
        assert direction(changed_gradient) == pytest.approx(direction(gradient), abs=1e-7)


@given(st.floats(0.01, 100), st.floats(-100, 100), st.sampled_from(list(SHAPES)), st.integers(0, 99))
def test_nor_does_it_in_a_loop_of_the_users_own(scale, shift, shape, seed):
    def run(scale, shift):
        allocator = BatchAllocator(settings_of({"policy": "elimination"}, scale, shift), seed=0)
        rng, sampled, gradient = np.random.default_rng(seed), [], []
        for _ in range(4):
            prompts = [IDS[i] for i in allocator.select(IDS, 8)]
            ids = np.repeat(prompts, allocator.sizes(prompts)).tolist()
            rewards = np.array([SHAPES[shape](rng.random() < RATES[int(prompt)], rng) for prompt in ids])
            sampled += ids
            gradient += allocator.commit(ids, scale * rewards + shift, [10] * len(ids)).advantages.tolist()
        return sampled, direction(gradient)

    (sampled, gradient), (changed_sampled, changed_gradient) = run(1, 0), run(scale, shift)
    assert changed_sampled == sampled
    assert changed_gradient == pytest.approx(gradient, abs=1e-6)


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize("name", sorted(set(OWN) - {"allocated", "poise"}))
def test_nor_does_it_change_the_direction_of_an_advantage(name, size):
    advantage = OWN[name]()

    def advantages(scale, shift):
        rng, answers = np.random.default_rng(0), advantage.extra_answers(8).count
        groups = []
        for _ in range(6):
            rewards, lengths = rng.random(size), rng.integers(3, 9, size).astype(float)
            extra = scale * rng.random((size, answers)) + shift
            groups.append(Group(scale * rewards + shift, lengths, lengths, size, (1.0, 2.0), extra, 8, rewards > 0.5))
        found = advantage.of_batch(groups)
        if advantage.measured and size > 1:
            for group in groups:
                ratios = [rng.normal(0, 0.1, int(length)) for length in group.lengths]
                energies = [rng.random(len(of) if advantage.measured == "token" else 1) for of in ratios]
                found += advantage.of_measured(group, Measured(ratios, energies))
            found = found[len(groups) :]
        return direction(np.concatenate([part.ravel() for part in found]))

    for change in CHANGES:
        assert advantages(*change) == pytest.approx(advantages(1, 0), abs=1e-3)  # GRPO adds 1e-6 to a deviation


def test_nor_that_of_the_first_gradient_with_a_critic():
    def gradient(scale, shift):
        model = small.make_model()
        rollouts = [small.rollout(model, work, [4 + work, 5], scale * work + shift) for work in range(3)]
        trainer = Trainer(
            small.make_config(plain_settings(LearnerSection, advantage="poise", max_grad_norm=1e9)), model
        )
        small.train(trainer, small.group(0, *rollouts))
        return direction(small.first_gradient(trainer).numpy())

    assert gradient(2, -30) == pytest.approx(gradient(1, 0), abs=1e-5)


def train_on(allocator: BatchAllocator, reward, steps: int = 30) -> list[str]:
    rng, sampled = np.random.default_rng(0), []
    for _ in range(steps):
        prompts = [IDS[i] for i in allocator.select(IDS, 8)]
        ids = np.repeat(prompts, allocator.sizes(prompts)).tolist()
        allocator.commit(ids, [reward(int(prompt), rng) for prompt in ids], [10] * len(ids))
        sampled += ids
    return sampled


def test_rollouts_go_where_the_reward_varies_although_all_are_successes():
    allocator = BatchAllocator(Settings(policy="neyman"), seed=0)
    train_on(allocator, lambda prompt, rng: 5 + rng.random() * (1 if prompt % 2 else 0.1))
    sizes = allocator.sizes(IDS[:8])
    assert min(sizes[1::2]) > 2 * max(sizes[::2])


def test_a_prompt_whose_rewards_vary_on_one_side_of_the_threshold_is_not_eliminated():
    allocator = BatchAllocator(Settings(policy="elimination"), seed=0)
    sampled = train_on(allocator, lambda prompt, rng: [0.4 * rng.random(), 0.6 + 0.4 * rng.random(), 0.0][prompt % 3])
    low, high, constant = np.bincount([int(prompt) % 3 for prompt in sampled[-800:]], minlength=3) / 800
    assert min(low, high) > 0.3
    assert constant < 0.05


def test_what_is_known_of_graded_rewards_is_saved():
    allocator, restored = (BatchAllocator(Settings(policy="neyman"), seed=0) for _ in range(2))
    train_on(allocator, lambda prompt, rng: 5 + rng.random() * prompt)
    restored.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(allocator.state_dict())))
    assert restored.sizes(IDS).tolist() == allocator.sizes(IDS).tolist()
    assert len(set(restored.sizes(IDS).tolist())) > 3


def test_adaptive_stopping_is_unbiased_for_graded_rewards_by_enumeration():
    """A softmax policy over four responses; rounds of two until both a success and a failure have come."""
    chances, rewards = np.array([0.4, 0.3, 0.2, 0.1]), np.array([-1.0, 0.5, 1.0, 1.5])
    right, rule, mean = rewards > 0.7, Rule(2, 3, 1, 1), np.zeros(4)

    def ends(drawn):
        return len(drawn) == 6 or 0 < right[list(drawn)].sum() < len(drawn)

    for drawn in (list(one) for n in (2, 4, 6) for one in product(range(4), repeat=n)):
        if ends(drawn) and not any(ends(drawn[:n]) for n in range(2, len(drawn), 2)):
            coefficients = class_conditional(rewards[drawn], rule, right[drawn])
            mean += chances[drawn].prod() * coefficients @ (np.eye(4) - chances)[drawn]
    assert mean == pytest.approx(chances * (rewards - chances @ rewards), abs=1e-12)


def test_a_truncated_rollout_gets_no_more_than_the_worst_of_its_group():
    settings = Settings(policy="uniform", budget=Rollouts(rollouts=3), prompts_per_step=1, truncated_last=True)
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add(["a"])

    def outcome(item):
        reward, cut = [(1.0, False), (-3.0, False), (-1.0, True)][item.index]
        return Scored(reward=reward, success=reward > 0, truncated=cut, tokens=9, seconds=0, oldest_version=0)

    ((group,),) = run_steps(allocator, 1, outcome)
    assert [member.reward for member in group.members] == [1, -3, -3]
    assert group.members[2].coefficient == group.members[1].coefficient < 0


def test_accuracy_and_pass_at_k_count_successes():
    found = EvalRound(0, 0, planned=4, left=0, queue=[])
    for prompt, reward in [("a", 0.5), ("a", 1.5), ("b", 0.5), ("b", 0.5)]:
        found.add(prompt, reward, success=reward > 1)
    assert (found.accuracy, found.reward, found.pass_at_k) == (0.25, 0.75, {"1": 0.25, "2": 0.5})


@pytest.mark.parametrize("successes", [[True], [2, 0], [[True, False]]])
def test_misshapen_successes_are_refused_and_change_nothing(successes):
    allocator = BatchAllocator(Settings(policy="neyman"), seed=0)
    before = allocator.state_dict()
    with pytest.raises(ValueError, match="successes must be true or false"):
        allocator.commit(["a", "a"], [1.0, 2.0], [5, 5], successes=successes)
    assert allocator.state_dict() == before


@pytest.mark.parametrize(("first", "best"), [((0.4, 0.9), 2), ((0.9, None), 2), ((0.6, 0.9), 1)])
def test_the_best_evaluation_is_chosen_by_what_all_of_them_measured(first, best):
    """Rows without a mean reward are of a version that stored it as the accuracy."""
    rows = [EvalRow(step, step, of[0], 0, 9, 0, 0, 0, reward=of[1]) for step, of in enumerate([first, (0.5, 1.0)], 1)]
    assert Record(evaluations=rows).best().best == best
