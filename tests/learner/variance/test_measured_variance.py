"""The learner's measurement under a variance target, against gradients from plain autograd."""

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from gvm_stream.allocator.coefficients import rloo
from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.broker.history.variance import pooled
from gvm_stream.config import AllocationSection, LearnerSection
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.trainer import Trainer
from gvm_stream.learner.variance.measured_variance import TimeBudget
from tests.support.measured_variance import exact_pairs, measured_pairs, without_time_limit
from tests.support.plain import plain_settings
from tests.support.training import PROMPT, bits, good_and_bad, group, make_config, make_model, rollout, train


def trainer_of(model, target=0.5, **learner):
    allocation = plain_settings(AllocationSection, variance_target=target, rollouts_per_prompt=3)
    return Trainer(replace(make_config(plain_settings(LearnerSection, **learner)), allocation=allocation), model)


@without_time_limit()
@pytest.mark.parametrize(("off_policy", "size"), [(0.0, 24), (1.0, 5)])
def test_the_measured_variance_is_that_of_repeated_groups(off_policy, size):
    model, rng, rewards = make_model(), np.random.default_rng(0), (np.arange(12) < 5) * 1.0
    logprobs = model(input_ids=torch.tensor([PROMPT])).logits[0, -1].log_softmax(0)
    sampler = (logprobs.detach().double() + off_policy * torch.from_numpy(rewards)).log_softmax(0)
    chances, off_by = sampler.exp().numpy(), (sampler - logprobs).tolist()
    gradients = [torch.autograd.grad(one, model.parameters(), retain_graph=True) for one in (logprobs - sampler).exp()]
    scores = torch.stack([torch.cat([part.flatten() for part in parts]) for parts in gradients]).numpy()

    def variance(size):
        sums = [np.bincount(ks, rloo(rewards[ks]), 12) for ks in rng.choice(12, (4000, size), p=chances)]
        return (np.cov(np.transpose(sums)) * (scores @ scores.T)).sum()

    responses = [rollout(model, 0, [k], rewards[k], off_by=off_by[k]) for k in range(12)]
    trainer, measured = trainer_of(model, lr=1e-12, max_logprob_mismatch=9.0), []
    for batch in rng.choice(12, (12, 6, size), p=chances):
        groups = [
            group(n, *(replace(responses[k], rollout_id=size * n + j) for j, k in enumerate(ks)))
            for n, ks in enumerate(batch)
        ]
        measured.append(train(trainer, *groups).stats.variance)
    found = pooled(0.05, None, measured)
    assert found.measured == pytest.approx(variance(size) / variance(3), abs=found.margin)
    assert found.margin < found.measured / 4
    assert found.between_prompts < found.measured / 4  # all prompts are the same


@pytest.mark.parametrize(("dtype", "lora_rank"), [("float32", 0), ("float32", 2), ("bfloat16", 0), ("bfloat16", 2)])
def test_pairs_have_the_variance_of_their_gradients_in_the_trained_parameters(dtype, lora_rank):
    close = 1e-4 if dtype == "float32" else 0.02
    assert measured_pairs(Ranks(), dtype, lora_rank) == pytest.approx(exact_pairs(lora_rank), rel=close)


@pytest.mark.parametrize("pass_seconds", [0.01, 0.5, 4])
def test_measuring_takes_its_share_of_the_time_whatever_a_pass_costs(pass_seconds):
    """A batch takes two seconds, and the first pass is five times as slow as the others."""
    rng, now, spent = np.random.default_rng(0), 0.0, 0.0
    budget = TimeBudget(lambda: now)
    for _ in range(2000 if pass_seconds > 1 else 400):
        now += 2
        passes = rng.poisson(budget.tokens(0.03, 64 * 100) / 100)
        seconds = pass_seconds * (passes + 4 * (passes and not spent))
        budget.spend(seconds + 0.002, seconds, 100 * passes)
        now, spent = now + seconds + 0.002, spent + seconds
    assert 0.025 < spent / now < 0.033


@without_time_limit()
def test_measuring_changes_no_weight():
    found = []
    for target in (0.0, 0.5):
        trainer = trainer_of(model := make_model(), target)
        assert bool(train(trainer, good_and_bad(model), good_and_bad(model, 1)).stats.variance) == bool(target)
        found.append(bits(trainer, model))
    assert found[0] == found[1]


@pytest.mark.parametrize(("probabilities", "rewards"), [((0.7, 0.2, 0.1), (1, 0, 0)), ((0.7, 0.3), (1, 1))], ids=str)
@pytest.mark.parametrize("baseline", [0.0, 0.5, 0.9])
def test_single_rollouts_are_measured_without_their_expected_gradient(probabilities, rewards, baseline):
    """With one right answer, the estimate is exact. With only right ones, it is within the variance of the baseline."""
    probabilities, rewards = np.array(probabilities), np.array(rewards, float)
    scores, rate = np.eye(len(rewards)) - probabilities, probabilities @ rewards
    terms = (rewards - baseline)[:, None] * scores
    exact, found = probabilities @ np.square(terms - probabilities @ terms).sum(1), 0.0
    for probability, reward, score in zip(probabilities, rewards[:, None], scores, strict=True):
        single = SampledGroup(reward - baseline, reward, reward > 0, (rate, 1 - rate), np.ones(1), 1.0, probability)
        found += probability * single.by_products(np.array([[score @ score]]), 2)[0]
    assert found == pytest.approx(exact) if rate < 1 else exact / 2 < found <= exact


def test_a_prompt_with_more_rollouts_does_not_count_more_in_the_training_reward():
    model = make_model()
    mixed = group(0, *(rollout(model, j, [4 + j % 2], j % 2) for j in range(8)))
    unsolved = group(1, *(rollout(model, 8 + j, [6, 7, 8], 0.0) for j in range(2)))
    stats = train(trainer_of(model), mixed, unsolved).stats
    assert (stats.reward_mean, stats.response_tokens) == (0.25, 2)
