"""A prompt is blamed only for a fault of its own, and not forever."""

from __future__ import annotations

from gvm_stream.allocator import Disposition, Expired, OnlineAllocator, Scored
from gvm_stream.config.allocator_settings import allocator_settings
from tests.support.scripted_peers import config

SCORED, LOST = Scored(reward=1.0, tokens=1, seconds=1.0, oldest_version=0), Expired(reason="lost")


def pool(prompts, per_step):
    settings = allocator_settings(config(per_step=per_step).allocation, max_tokens=8, steps=1000)
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add(map(str, range(prompts)))
    return allocator


def batch(allocator, outcome):
    """Return the prompts that were sampled."""
    step, sampled = allocator.committed_steps, set()
    while items := allocator.ask(1000, 0):
        for item in items:
            sampled.add(item.prompt)
            allocator.tell(item.rollout_id, item.attempt, outcome(item))
    ids = [member.rollout_id for group in allocator.batch(step) for member in group.members]
    allocator.commit(step, 0, {Disposition.TRAINED: ids})
    return sampled


def test_a_fault_that_strikes_all_prompts_quarantines_none():
    allocator = pool(2000, 85)
    for outcome in (SCORED, LOST, LOST, LOST):
        batch(allocator, lambda item, outcome=outcome: outcome)
        assert allocator.quarantined == []


def test_a_failing_prompt_is_tried_again_ever_more_rarely_also_after_a_resume():
    allocator, tried = pool(3, 3), []
    allocator.quarantine("2")
    for step in range(200):
        sampled = batch(allocator, lambda item: LOST if item.prompt == "0" else SCORED)
        tried += [step] * ("0" in sampled)
        assert "2" not in sampled
        if step % 30 == 0:
            state, allocator = allocator.state_dict(), pool(3, 3)
            allocator.load_state_dict(state)
    assert tried == [0, 50, 150]


def test_an_interrupted_rollout_is_attempted_again_however_often():
    allocator = pool(1, 1)
    batch(allocator, lambda item: Expired(reason="stopped", interrupted=True) if item.attempt < 9 else SCORED)
    assert (allocator.account.rollouts[Disposition.TRAINED], allocator.quarantined) == (3, [])
