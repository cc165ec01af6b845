"""With `carry_over`, batches take the groups that finish first, and long responses keep their share."""

from __future__ import annotations

import random
from heapq import heappop, heappush
from statistics import fmean, stdev

import pytest
import trio
import trio.testing

from gvm_stream.allocator import (
    BatchAllocator,
    Disposition,
    OnlineAllocator,
    RolloutResult,
    Rollouts,
    Scored,
    Settings,
    stream_batches,
)

LONG, PASS_RATE = 12, 0.8
METHODS = {
    "planned": {"policy": "uniform"},
    "target": {"variance_target": 1.0},
    "draws": {"policy": "elimination", "options": {"min_signal_groups": 3}},
}


def make(**keys):
    usual = {"prompts_per_step": 4, "budget": Rollouts(rollouts=4), "max_lag": 3, "carry_over": True}
    allocator = OnlineAllocator(Settings(**{"policy": "neyman"} | usual | keys), seed=0)
    allocator.add(map(str, range(500)))
    return allocator


def tell(allocator, items, reward=0.0, tokens=1, version=0):
    for item in items:
        outcome = Scored(reward=reward, tokens=tokens, seconds=1.0, oldest_version=version)
        allocator.tell(item.rollout_id, item.attempt, outcome)


def commit(allocator):
    groups = allocator.batch(step := allocator.committed_steps)
    allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for g in groups for m in g.members]})
    return groups


def run(allocator, *, reload=False):
    """Return the batches and all issued rollouts. Failures are long, so whatever favours short responses shows."""
    rng, running, now, batches, issued = random.Random(0), [], 0.0, [], []
    while len(batches) < allocator.settings.steps:
        version = max(0, allocator.version - rng.randrange(2)) if running else allocator.version
        for item in allocator.ask(12 - len(running), version):
            issued.append(item.rollout_id)
            tokens = 1 if rng.random() < PASS_RATE else LONG
            heappush(running, (now + tokens * rng.uniform(0.5, 2), tokens, version, item))
        now, tokens, version, item = heappop(running)
        tell(allocator, [item], float(tokens == 1), tokens, version)
        while allocator.batch(len(batches)) is not None:
            batches.append(commit(allocator))
            if reload:
                state, allocator = allocator.state_dict(), OnlineAllocator(allocator.settings, seed=0)
                allocator.load_state_dict(state)
    return batches, issued


def test_a_straggler_is_passed_over_until_the_lag_ends_and_then_waited_for():
    allocator = make(policy="uniform")
    straggler, *others = allocator.ask(1000, 0)
    tell(allocator, others)
    for step in range(3):
        assert len(commit(allocator)) == 4
        tell(allocator, allocator.ask(1000, step + 1), version=step + 1)
    assert (allocator.batch(3), allocator.oldest_step, allocator.steps_of(straggler)) == (None, 0, range(3, 4))
    tell(allocator, [straggler])
    assert straggler.group in [group.group for group in commit(allocator)]


def test_a_further_draw_takes_groups_that_have_finished_already():
    allocator = make(**METHODS["draws"])
    items = allocator.ask(1000, 0)
    for item in reversed(items):
        tell(allocator, [item], reward=float(item.step == 2 and item.index == 0))
    assert [group.successes for group in allocator.batch(0)].count(1) == 4
    assert allocator.prompts_in(0) == 8


@pytest.mark.parametrize("method", METHODS)
def test_every_rollout_is_trained_on_once_within_the_lag_and_without_a_bias_for_short_ones(method):
    batches, issued = run(make(steps=200, **METHODS[method]))
    members = [(step, member) for step, groups in enumerate(batches) for group in groups for member in group.members]
    assert sorted(member.rollout_id for _, member in members) == issued
    assert max(step - member.oldest_version for step, member in members) == 3
    assert sum(group.step < step for step, groups in enumerate(batches) for group in groups) > 50
    early = [member.tokens == LONG for step, member in members if step < 100]
    assert fmean(early) == pytest.approx(1 - PASS_RATE, abs=0.025)
    # The gradient of the pass rate p by its logit is p (1 - p).
    gradients = [sum(m.coefficient * (m.reward - PASS_RATE) for m in g.members) for groups in batches for g in groups]
    error = stdev(gradients) / len(gradients) ** 0.5
    assert fmean(gradients) == pytest.approx(PASS_RATE * (1 - PASS_RATE), abs=3 * error)


@pytest.mark.parametrize("method", METHODS)
def test_a_saved_state_continues_with_the_same_batches(method):
    assert run(make(steps=12, **METHODS[method]), reload=True) == run(make(steps=12, **METHODS[method]))


@pytest.mark.parametrize("keys", [*METHODS.values(), {"policy": "dapo"}])
def test_a_stream_gives_the_responses_of_groups_that_were_carried_over(keys):
    rng = random.Random(0)

    async def rollout(prompt):
        await trio.sleep(rng.lognormvariate(0, 1))
        return RolloutResult(reward=rng.random() < 0.5, response=prompt, tokens=5)

    async def main():
        async with stream_batches(make(steps=12, **keys), rollout, concurrency=24) as batches:
            return [batch async for batch in batches]

    batches = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert any(group.step < batch.step for batch in batches for group in batch.groups)
    assert all(one.response == one.prompt and one.lag <= 3 for batch in batches for one in batch.rollouts)


def test_it_is_refused_where_it_can_have_no_effect():
    with pytest.raises(ValueError, match="carry_over = true has no effect with max_lag = 0"):
        make(max_lag=0)
    with pytest.raises(ValueError, match="carry_over = true: policy 'gvm_two_stage' waits"):
        make(policy="gvm_two_stage")
    with pytest.raises(ValueError, match="carry_over = true needs outcomes one by one"):
        BatchAllocator(Settings(policy="neyman", carry_over=True), seed=0)
