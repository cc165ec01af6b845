"""Stored successes are trained on again, a limited number of times, and count as no rollouts."""

from collections import Counter
from copy import deepcopy

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from gvm_stream.common.reward_signal import RewardScale
from gvm_stream.config import LearnerSection
from gvm_stream.learner import success_replay
from gvm_stream.learner.step.forward_backward import Part
from gvm_stream.learner.success_replay import SuccessReplay
from gvm_stream.learner.trainer import Trainer
from gvm_stream.sample import Sample, SampleGroup
from tests.support.plain import plain_settings
from tests.support.training import PROMPT, bits, first_gradient, group, make_config, make_model, rollout

BINARY = RewardScale(1.0, 0.01, True)


def solved(token, probability=1e-9, prior=(1.0, 9.0), scale=BINARY, **fields):
    ids = np.array([token], np.int32)
    samples = (replace(Sample.of(ids, ids, np.log([probability], dtype=np.float32)), **fields),)
    return SampleGroup(
        id=token,
        prompt_ids=ids,
        weight=1,
        prior=prior,
        shadow=False,
        solution_ids=ids[:0],
        rollouts=samples,
        samples=samples,
        scale=scale,
    )


def holding(*groups, seed=0):
    replay = SuccessReplay(1.0, seed)
    replay.store([str(one.id) for one in groups], groups)
    return replay


def replayed(replay, batches=40, scale=BINARY):
    fresh, rows = solved(0, success=False, scale=scale, advantage=1.0, loss_weight=1.0), []
    for batch in range(batches):
        ((part,),) = replay.added_to([[Part([*fresh.samples], 1.0, 1, False)]], [fresh], batch)
        replay.store(["fresh"], [fresh])
        rows += part.rows[1:]
    return rows


def uses(*arguments, **keywords):
    return Counter(int(row.response_ids[0]) for row in replayed(*arguments, **keywords))


def test_unlikely_successes_on_hard_prompts_are_used_most_and_none_more_than_eight_times():
    replay = holding(solved(1), solved(2, 0.7), solved(3, prior=(9.0, 0.1)), solved(4, 0.99))
    assert uses(replay) == {1: 8, 2: 5, 3: 2}


def test_successes_are_drawn_in_proportion_to_their_priority():
    drawn = sum((uses(holding(solved(1), solved(2, 0.5), seed=seed), 1) for seed in range(500)), Counter())
    assert drawn[1] / 500 == pytest.approx(0.8, abs=0.05)


@pytest.mark.parametrize(("advantage", "replayed_total", "share"), [(4.0, 1.0, 0.2), (0.1, 0.1, 0.5), (-1.0, 0, 0)])
def test_replay_gets_at_most_as_much_as_the_fresh_positive_advantages(advantage, replayed_total, share):
    replay, fresh = holding(*map(solved, range(1, 9))), solved(0, advantage=advantage, loss_weight=0.5)
    ((part,),) = replay.added_to([[Part([*fresh.samples], 1.0, 1, False)]], [fresh, fresh], 0)
    assert sum(row.advantage for row in part.rows[1:]) == pytest.approx(replayed_total)
    assert replay.last_share == pytest.approx(share)


def test_failed_and_truncated_responses_are_not_stored():
    assert not uses(holding(solved(1, success=False), solved(2, truncated=True)))


@pytest.mark.parametrize(("probability", "expected"), [(0.01, {2: 8}), (0.99, {})])
def test_the_newest_success_of_a_prompt_replaces_its_earlier_one(probability, expected):
    replay = holding(solved(1))
    replay.store(["1"], [solved(2, probability)])
    assert uses(replay) == expected


@pytest.mark.parametrize("scale", [None, RewardScale(1.0, 0.01, False), RewardScale(0.0, 0.01, True)])
def test_nothing_is_replayed_unless_a_batch_has_both_values_of_a_binary_reward(scale):
    assert not uses(holding(solved(1)), scale=scale)


@pytest.mark.parametrize(("limit", "value"), [("MAX_TOKENS", 5), ("MAX_SUCCESSES", 2)])
def test_a_full_store_drops_its_oldest_successes(monkeypatch, limit, value):
    monkeypatch.setattr(success_replay, limit, value)
    assert uses(holding(*map(solved, (1, 2, 3)))).keys() == {2, 3}


def test_an_episode_is_replayed_by_context_without_the_tokens_of_its_environment():
    tokens, mask = np.arange(5, 10, dtype=np.int32), np.array([1, 0, 1, 0, 1], bool)
    episode = solved(1, response_ids=tokens, loss_mask=mask, logprobs=-1.0 * mask, context_starts=(3,))
    rows = replayed(holding(episode), 1)
    assert [([*row.prompt_ids], [*row.response_ids[row.loss_mask]]) for row in rows] == [([1], [5, 7]), ([8], [9])]


def trainer_of(model, replay, **keys):
    learner = plain_settings(
        LearnerSection, advantage="posterior", advantage_options={"replay": replay}, max_grad_norm=1e9, **keys
    )
    return Trainer(make_config(learner), model)


def step(trainer, model, number, *, gap=1.0, off_by=0.0, lag=0):
    pair = (rollout(model, 2 * number + k, [4 + number, k], gap * (1 - k), lag, off_by) for k in (0, 1))
    return trainer.train(number, [replace(group(number, *pair), scale=RewardScale(gap, 0.01, True))], lambda: None)


@pytest.mark.parametrize(("aggregate", "weight"), [("token_mean", 1 / 4), ("seq_sum", 1 / 2)])
def test_a_replayed_success_adds_its_supervised_gradient_and_changes_no_count(aggregate, weight):
    found = []
    for share in (0.0, 0.5):
        trainer = trainer_of(model := make_model(), share, aggregate=aggregate)
        step(trainer, model, 0, gap=3.0)
        reference, result = deepcopy(model), step(trainer, model, 1, gap=3.0)
        found.append((first_gradient(trainer), (result.fates, result.stats.reward_mean, result.stats.groups)))
    labels = torch.tensor([[-100] * len(PROMPT) + [4, 0]])
    (2 * reference(torch.tensor([[*PROMPT, 4, 0]]), labels=labels).loss).backward()
    supervised = torch.cat([one.grad.flatten() for _, one in sorted(reference.named_parameters())])
    torch.testing.assert_close(found[1][0] - found[0][0], 1.5 * weight * supervised, atol=1e-5, rtol=1e-4)
    assert found[0][1] == found[1][1]


def test_a_resumed_learner_replays_the_same_successes():
    trainer = trainer_of(model := make_model(), 0.5)
    for number in range(3):
        step(trainer, model, number)
    resumed = trainer_of(other := deepcopy(model), 0.5)
    resumed.load_state_dict(deepcopy(trainer.state_dict()))
    for number in range(3, 6):
        step(trainer, model, number)
        step(resumed, other, number)
    assert bits(resumed, other) == bits(trainer, model)


def test_replayed_rows_neither_hide_wrong_log_probs_nor_narrow_the_limit_for_a_lag():
    trainer = trainer_of(model := make_model(), 0.5, max_logprob_mismatch=1.0, lr=1e-9)
    assert step(trainer, model, 0).trained
    assert step(trainer, model, 1, off_by=-1.1).cause == "mismatch"
    assert step(trainer, model, 2, off_by=-1.9, lag=1).trained


def test_no_success_of_an_earlier_reward_is_replayed():
    found = []
    for share in (0.0, 0.5):
        trainer = trainer_of(model := make_model(), share)
        step(trainer, model, 0)
        trainer.forget_rewards()
        step(trainer, model, 1)
        found.append(bits(trainer, model))
    assert found[0] == found[1]
