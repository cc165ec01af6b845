"""The critic of `poise`: what it learns, when, and from which rollouts; and what it reads inside the model."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose

from gvm_stream.allocator.arrays import Floats
from gvm_stream.config import LearnerSection
from gvm_stream.estimators.advantages import Group
from gvm_stream.estimators.critic import States
from gvm_stream.estimators.poise import CrossRollout, Poise
from gvm_stream.estimators.ridge import Ridge
from gvm_stream.learner.trainer import Trainer
from gvm_stream.methods import Forward, critic
from gvm_stream.sample import SampleKind
from tests.support.packing import pack
from tests.support.plain import plain_settings
from tests.support.samples import learner_of, sample, token_ids
from tests.support.tiny_models import tiny_model
from tests.support.training import first_gradient, good_and_bad, group, make_config, make_model, rollout, train

RANDOM = np.random.default_rng(0)


def test_ridge_is_the_regression_over_all_examples_with_fading_weights() -> None:
    """Written out: scale the features, then minimise sum w (y - x b)^2 + penalty F |b|^2 over all examples."""
    ridge = Ridge(3, decay=0.5, penalty=0.7)
    batches = [(RANDOM.normal(2, [1, 5, 0.1], (n, 3)), RANDOM.random(n)) for n in (4, 9, 6)]
    for features, targets in batches:
        ridge.learn(features, targets)
    x, y = (np.concatenate([batch[k] for batch in batches]) for k in (0, 1))
    w = np.repeat([0.25, 0.5, 1.0], [4, 9, 6])
    mean, target = np.average(x, 0, w), np.average(y, weights=w)
    scaled = (x - mean) / np.sqrt(np.average((x - mean) ** 2, 0, w) + 0.01**2)
    rows, rhs = np.sqrt(w)[:, None] * scaled, np.sqrt(w) * (y - target)
    penalty = np.sqrt(0.7 * 3) * np.eye(3)
    slope = np.linalg.lstsq(np.vstack([rows, penalty]), np.concatenate([rhs, np.zeros(3)]), rcond=None)[0]
    assert_allclose(ridge.predict(x), (target + scaled @ slope).clip(y.min(), y.max()), atol=1e-9)


def test_ridge_says_nothing_at_first_and_passes_over_broken_examples_and_constant_features() -> None:
    ridge = Ridge(2, decay=1.0, penalty=0.0)
    assert ridge.predict(np.ones((2, 2))).tolist() == [0, 0]
    x = np.array([[0.0, 7.0], [1.0, 7.0], [np.nan, 7.0], [2.0, 7.0]])
    ridge.learn(x, np.array([0.0, 0.5, 1.0, 1.0]))
    assert_allclose(ridge.predict(np.array([[0.5, 7.0], [9.0, 7.0]])), [0.25, 1.0], atol=1e-6)


def test_rounding_errors_of_a_feature_that_does_not_change_mean_nothing() -> None:
    x = np.column_stack([np.repeat([0.0, 1.0], 10), np.full(20, 0.7)])
    y = np.tile([0.0, 1.0], 10)
    predictions = []
    for size in (0, 1e-6):
        ridge = Ridge(2, decay=1.0, penalty=0.1)
        ridge.learn(x + size * np.outer(y, [0, 1]), y)
        predictions.append(ridge.predict(x + size * np.outer(1 - y, [0, 1])))
    assert_allclose(predictions[0], predictions[1], atol=1e-4)


def seen(prompt: float, response: float) -> States:
    return States(np.array([prompt]), np.array([response]))


def taught() -> CrossRollout:
    """A critic that has learnt: a prompt is worth what the state of its responses says, and half of its own."""
    critic = CrossRollout(1, 1, decay=1.0, penalty=0.0)
    values = [0.0, 0.25, 0.75, 1.0]
    noise = [0.1, -0.1, -0.1, 0.1]  # of the prompt, which means nothing here
    critic.learn([(np.full(2, v), [seen(2 * v + e, 10 * v)] * 2) for v, e in zip(values, noise, strict=True)])
    return critic


def test_the_baseline_of_a_rollout_comes_from_the_others_only() -> None:
    critic = taught()
    pair = critic.expected([seen(1, 2), seen(1, 6)])
    assert_allclose(pair, [0.6, 0.2], atol=0.01)
    assert_allclose(critic.expected([seen(1, 2), seen(1, 6), seen(1, 10)]), [0.8, 0.6, 0.4], atol=0.01)
    assert critic.expected([seen(1, 9), seen(1, 6)])[0] == pytest.approx(pair[0], rel=1e-12)


def test_a_single_rollout_has_the_baseline_of_its_prompt() -> None:
    critic = taught()
    found = [critic.expected([seen(1, response)])[0] for response in (2, 9)]
    assert found[0] == found[1] == pytest.approx(0.5, abs=0.01)


def test_the_probe_learns_the_rewards_of_the_other_rollouts() -> None:
    """The state tells a rollout's own reward here, and that of the other is always the opposite."""
    critic = CrossRollout(1, 1, decay=1.0, penalty=0.0)
    critic.learn([(np.array([1.0, 0.0]), [seen(0, 1), seen(0, 0)])] * 4)
    assert_allclose(critic.expected([seen(0, 1), seen(0, 0)]), [1, 0], atol=1e-6)


def test_a_demonstration_teaches_nothing_and_is_no_baseline() -> None:
    shown = States(np.array([1.0]), np.array([np.nan]))
    critic, same = taught(), taught()
    critic.learn([(np.array([1.0, 0.0]), [shown, seen(1, 0)])])
    same.learn([(np.array([0.0]), [seen(1, 0)])])
    for name, learnt in critic.state_dict().items():
        assert_allclose(learnt, same.state_dict()[name])
    critic = taught()
    assert_allclose(critic.expected([shown, seen(1, 2)]), [0.2, 0.5], atol=0.01)


def test_the_mean_gradient_is_that_of_the_expected_reward() -> None:
    """All pairs of responses of a softmax policy are enumerated, with a critic that says something else of each."""
    theta, reward = np.array([0.4, -0.8, 0.1]), np.array([1.0, 0.0, 0.5])
    pi = np.exp(theta) / np.exp(theta).sum()
    critic, poise = taught(), Poise()
    mean = np.zeros(3)
    for a in range(3):
        for b in range(3):
            drawn = [a, b]
            expected = critic.expected([seen(1, 3.0 * response) for response in drawn])
            given = Group(reward[drawn], np.ones(2), np.zeros(2), 2, (1.0, 1.0))
            mean += pi[a] * pi[b] * poise.of_expected(given, expected) @ (np.eye(3) - pi)[drawn] / 2
    assert_allclose(mean, pi * (reward - pi @ reward), atol=1e-12)


@pytest.mark.parametrize("numbers", [126, 5])
def test_states_are_those_of_a_plain_forward_pass(monkeypatch: pytest.MonkeyPatch, numbers: int) -> None:
    """Of the third of three layers, in a ragged batch with a demonstration."""
    monkeypatch.setattr(critic, "NUMBERS", numbers)
    monkeypatch.setattr(critic, "DEPTH", 0.5)
    model = tiny_model("qwen2", 0).eval()
    passes, reader = learner_of(make_config(plain_settings(LearnerSection, advantage="poise")), model)
    shapes = enumerate([(3, 14), (5, 2), (1, 1), (4, 10)])
    rows = [sample(RANDOM.integers(4, 60, prompt + length), prompt, index) for index, (prompt, length) in shapes]
    rows[0] = msgspec.structs.replace(rows[0], kind=SampleKind.DEMONSTRATION)
    with torch.no_grad():
        passes._forward(Forward(pack(rows, 1000)[0], first_pass=True, seed=0), {})
    found = reader.states

    for row in rows:
        with torch.no_grad():
            out = model(torch.from_numpy(token_ids(row).astype(np.int64))[None], output_hidden_states=True)
        layer = out.hidden_states[2][0]
        numbers_of = (layer / layer.abs().mean(1, keepdim=True)).clamp(-5, 5) @ reader._projection
        probabilities = out.logits[0, row.prompt_ids.size - 1 : -1].softmax(-1)
        uncertain = -(probabilities * probabilities.log()).sum(1)
        assert_allclose(found[row.key].prompt, numbers_of[row.prompt_ids.size - 1], atol=1e-4)
        if row.kind is SampleKind.DEMONSTRATION:
            assert np.isnan(found[row.key].response).all()
            continue
        end = numbers_of[row.prompt_ids.size :][-10:].mean(0)
        spread = uncertain.std(correction=0)
        expected = torch.cat([end, torch.stack([uncertain.mean(), spread, uncertain.max()])])
        assert_allclose(found[row.key].response, expected, atol=2e-3)


def test_the_first_batch_has_no_baseline_and_later_ones_learn_from_it() -> None:
    model = make_model()
    single = group(0, rollout(model, 0, [4, 5], 1.0))
    trainer = Trainer(make_config(plain_settings(LearnerSection, advantage="poise", lr=1e-6, max_grad_norm=1e9)), model)
    norms = [train(trainer, single).stats.grad_norm for _ in range(2)]
    assert norms[0] > 0.1
    assert norms[1] == 0  # the reward is what is expected by now
    assert first_gradient(trainer).norm() == pytest.approx(norms[0], rel=1e-4)


def critic_of(trainer: Trainer) -> dict[str, Floats]:
    return {name: tensor.numpy().copy() for name, tensor in trainer.state_dict()["critic"].items()}


def test_a_continued_run_has_its_critic_and_one_of_an_older_version_a_new_one() -> None:
    model = make_model()
    config = make_config(plain_settings(LearnerSection, advantage="poise", mini_batches=2))
    trainer = Trainer(config, model)
    train(trainer, good_and_bad(model), good_and_bad(model, 1))
    learnt = critic_of(trainer)
    assert learnt["others"][0, 0] == learnt["alone"][0, 0] == 4
    again, older = Trainer(config, make_model()), Trainer(config, make_model())
    state = trainer.state_dict()
    again.load_state_dict(state)
    older.load_state_dict({key: value for key, value in state.items() if key != "critic"})
    for name, array in critic_of(again).items():
        assert_allclose(array, learnt[name])
    assert critic_of(older)["others"].sum() == 0
