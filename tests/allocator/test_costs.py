"""Allocation by seconds: which prompts are chosen, how large groups are, and what is measured of it."""

import math

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import (
    BatchAllocator,
    Costs,
    Disposition,
    Features,
    FixedGroups,
    OnlineAllocator,
    Rollouts,
    Scored,
    Settings,
)

IDS = [str(i) for i in range(4000)]
LONG = np.arange(len(IDS)) % 2 == 1
PREFILL = Costs(generated_token=0.01, prompt_token=0.01)


def settings(**given):
    return Settings(**{"policy": "elimination", "budget": Rollouts(rollouts=4), "max_lag": 0, **given})


def allocator_with(costs, prompt_tokens, **given):
    allocator = OnlineAllocator(settings(**given), seed=0, costs=costs)
    allocator.add(IDS)
    allocator.describe(IDS, Features(labels={"long": LONG.tolist()}))
    allocator.set_prompt_tokens(IDS, np.broadcast_to(prompt_tokens, len(IDS)))
    return allocator


def train(allocator, steps, tokens=10):
    batches, tokens = [], np.broadcast_to(tokens, len(IDS)).tolist()
    for step in range(allocator.committed_steps, allocator.committed_steps + steps):
        rng = np.random.default_rng(step)
        for item in allocator.ask(999, step):
            outcome = Scored(
                reward=float(rng.random() < 0.5), tokens=tokens[int(item.prompt)], seconds=0, oldest_version=step
            )
            allocator.tell(item.rollout_id, 0, outcome)
        batches.append(allocator.batch(step))
        allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for g in batches[-1] for m in g.members]})
    return batches


def share_of_long(batches):
    return np.mean([LONG[int(group.prompt)] for batch in batches[-10:] for group in batch])


def test_long_prompts_are_chosen_less_only_where_they_cost_time():
    prompts = np.where(LONG, 400, 10)
    assert share_of_long(train(allocator_with(None, prompts), 20)) == pytest.approx(0.5, abs=0.1)
    assert share_of_long(train(allocator_with(PREFILL, prompts), 20)) < 0.1


def test_short_responses_are_not_preferred_where_the_prompt_is_what_costs():
    responses = np.where(LONG, 8, 2)
    assert share_of_long(train(allocator_with(None, 400), 20, responses)) < 0.1
    assert share_of_long(train(allocator_with(PREFILL, 400), 20, responses)) == pytest.approx(0.5, abs=0.1)


def test_groups_grow_with_the_cost_of_the_prompt_and_the_batch_keeps_its_rollouts():
    sizes = []
    for prompt_tokens in (0, 40, 400):
        batches = train(allocator_with(PREFILL, prompt_tokens, options={"choose_size": True}), 12)
        assert {sum(len(group.members) for group in batch) for batch in batches} == {128}
        sizes.append(128 / len(batches[-1]))
    # (S + V / (n - 1)) (C + n c) is least at n = 1 + sqrt(V (C + c) / (S c)), where V / S is 4 for p = 1/2.
    assert sizes == pytest.approx([3, 1 + math.sqrt(20), 1 + math.sqrt(164)], rel=0.3)


def test_the_gain_in_time_is_the_true_one_where_tokens_show_none():
    allocator = allocator_with(PREFILL, np.where(LONG, 120, 0), options={"focus": 0.5}, shadow_uniform=0.2)
    share = share_of_long(train(allocator, 60)[-40:])
    assert allocator.gain.gain == pytest.approx(1, abs=0.05)
    assert allocator.time_gain.gain == pytest.approx((40 + 0.5 * 120) / (40 + (share - 0.05) / 0.9 * 120), rel=0.15)
    assert allocator.time_gain.low > 1.1


def test_costs_that_only_measure_change_no_plan():
    measuring, plain = (allocator_with(None, np.where(LONG, 400, 10)) for _ in range(2))
    measuring.set_costs(PREFILL, allocate=False)
    assert train(measuring, 15) == train(plain, 15)
    assert (measuring.time_gain.gain is None, plain.time_gain.gain is None) == (False, True)


def test_a_restored_allocator_has_the_costs_and_continues_exactly():
    first = allocator_with(PREFILL, np.where(LONG, 400, 10), options={"choose_size": True})
    first.set_costs(Costs(generated_token=np.float32(0.01), prompt_token=np.int64(1)))
    train(first, 5)
    second = OnlineAllocator(first.settings, seed=0)
    second.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(first.state_dict())))
    assert train(second, 5) == train(first, 5)
    assert second.state_dict() == first.state_dict()


@pytest.mark.parametrize("kind", [OnlineAllocator, BatchAllocator])
def test_costs_that_were_taken_back_stay_so_after_a_restore(kind):
    first, second = (kind(settings(), seed=0, costs=PREFILL) for _ in range(2))
    first.set_costs(None)
    second.load_state_dict(first.state_dict())
    assert second.state_dict() == first.state_dict()


def test_the_other_front_ends_take_costs():
    batches = BatchAllocator(settings(), seed=0, costs=PREFILL)
    batches.set_prompt_tokens(IDS, np.where(LONG, 400, 0))
    restored = BatchAllocator(settings(), seed=0)
    restored.load_state_dict(batches.state_dict())
    assert LONG[restored.select(IDS[:400], 50)].mean() < 0.1
    groups = FixedGroups(settings(), 2, IDS, seed=0, costs=PREFILL)
    groups.allocator.set_prompt_tokens(IDS, np.where(LONG, 400, 0))
    for _ in range(6):
        prompts = groups.step()
        groups.finish(np.eye(2)[np.arange(64) % 2], np.full((64, 2), 10))
    assert LONG[list(map(int, prompts))].mean() < 0.2


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Costs(generated_token=math.nan), "costs.generated_token = nan must be a finite number"),
        (lambda: Costs(generated_token=1, verdict=-1), "costs.verdict = -1 must be"),
        (lambda: Costs(generated_token="1"), "costs.generated_token = '1' must be"),
        (lambda: Costs(generated_token=0, prompt_token=1), "are all 0"),
        (lambda: allocator_with({"verdict": 1}, 0), "expected Costs"),
        (lambda: allocator_with(None, 1.5), "tokens must be 4000 integers"),
        (lambda: allocator_with(None, 0).set_prompt_tokens(["x"], [1]), "'x' has tokens, but was not added"),
        (lambda: BatchAllocator(Settings(policy="neyman"), seed=0, costs=PREFILL), "no effect with policy 'neyman'"),
        (lambda: settings(options={"choose_size": True}, design="sequential"), "needs the planned design"),
        (lambda: settings(options={"choose_size": True}, coefficient="raft"), "rloo or reinforce"),
    ],
)
def test_bad_costs_are_refused_by_name(call, message):
    with pytest.raises(ValueError, match=message):
        call()
