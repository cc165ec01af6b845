"""Learned estimates follow a model that learns, on prompts that are each seen once."""

import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, Features, OnlineAllocator, Settings

PROMPTS, BATCH = 4096, 32
KINDS = np.arange(PROMPTS) % 4
IDS = [str(i) for i in range(PROMPTS)]


def allocator_with_kinds():
    allocator = OnlineAllocator(Settings(policy="elimination"), seed=0)
    allocator.add(IDS)
    allocator.describe(IDS, Features(labels={"kind": KINDS.tolist()}))
    return allocator


def errors(logits, batches, *, trends=True, first_version=0):
    """Return predicted minus true acceptance rates [batches, kinds], before each batch."""
    estimates, rng, found = allocator_with_kinds().estimates, np.random.default_rng(0), []
    estimates.population.trends = estimates.population.calibrated = trends
    for batch in range(batches):
        prompts, rates = np.arange(batch * BATCH, (batch + 1) * BATCH), 1 / (1 + np.exp(-logits(batch)))
        found.append(estimates.posterior(prompts[:4], first_version + batch).mean() - rates)
        own = rng.beta(2 * rates[KINDS[prompts]], 2 - 2 * rates[KINDS[prompts]])
        for prompt, won in zip(prompts.tolist(), rng.binomial(4, own).tolist(), strict=True):
            estimates.observe(
                prompt, successes=won, failures=4 - won, tokens=40, completed=4, version=first_version + batch
            )
    return np.array(found)


@pytest.mark.parametrize("first_version", [0, 5000])
def test_a_rise_of_all_prompts_is_followed_without_lag(first_version):
    def logits(batch):
        return np.array([-3, -2, -2, -1]) + 1.2 * np.log1p(batch / 3)

    assert errors(logits, 30, trends=False)[5:].mean() < -0.12
    assert abs(errors(logits, 30, first_version=first_version)[5:].mean()) < 0.03


def test_one_kind_rises_while_another_falls():
    def logits(batch):
        return np.array([-2 + 0.05 * batch, 2 - 0.05 * batch, -1, 1])

    assert np.abs(errors(logits, 100, trends=False)[50:, :2]).mean() > 0.25
    assert np.abs(errors(logits, 100)[50:].mean(axis=0)).max() < 0.08


def test_a_model_that_stands_still_is_known_nearly_as_well_as_without_trends():
    assert np.abs(errors(lambda _: np.array([-2.0, -1, 0, 1]), 100)[30:]).mean() < 0.035


def test_an_evaluation_is_the_first_prior_of_its_prompts_until_outcomes_disagree():
    allocator = allocator_with_kinds()
    for kind, successes in enumerate((6, 6, 40, 40)):
        allocator.expect(successes, 64 - successes, IDS[kind::4])
    assert [allocator.explain(one).acceptance for one in IDS[:4]] == pytest.approx([0.1, 0.1, 0.62, 0.62], abs=0.04)
    for prompt in range(0, 4 * 128, 4):
        allocator.estimates.observe(prompt, successes=3, failures=1, tokens=40, completed=4, version=prompt // 64)
    assert allocator.explain(IDS[-4]).acceptance > 0.6


def test_a_loop_may_give_its_evaluation_before_any_prompt():
    allocator = BatchAllocator(Settings(policy="elimination"), seed=0)
    allocator.expect(5, 95)
    allocator.sizes(["new"])
    assert allocator._core.planner.prompt_stats(np.array([0]), 0).posterior.mean() == pytest.approx([0.06], abs=0.02)


@pytest.mark.parametrize("successes", [-1, float("nan"), "3", None])
def test_bad_counts_of_an_evaluation_are_refused(successes):
    with pytest.raises(ValueError, match=r"successes = .* must be a finite number of at least 0"):
        allocator_with_kinds().expect(successes, 1)


@pytest.mark.parametrize("prompts", [[], "12"])
def test_an_evaluation_needs_a_list_with_prompts(prompts):
    for allocator in (allocator_with_kinds(), BatchAllocator(Settings(policy="elimination"), seed=0)):
        with pytest.raises(ValueError, match="expected a list of one or more ids"):
            allocator.expect(1, 9, prompts)
