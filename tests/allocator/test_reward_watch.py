"""The warning about a reward that has died, in each kind of loop."""

from __future__ import annotations

import random

import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, FixedGroups, OnlineAllocator, Settings, stream_batches
from gvm_stream.allocator.monitoring.reward_watch import RewardWatch

SETTINGS = Settings(policy="adaptive", prompts_per_step=4, steps=30)
PROMPTS = [str(i) for i in range(20)]
WARNING = "the reward may have stopped working"


def rewards(step: int, count: int) -> np.ndarray:
    return np.arange(count) % 2 * float(step < 10)


def test_fixed_groups_warn_once(caplog) -> None:
    groups = FixedGroups(SETTINGS, 2, PROMPTS, seed=0)
    for step in range(30):
        groups.step()
        groups.finish(rewards(step, 32).reshape(16, 2), np.ones((16, 2), int))
    assert caplog.text.count(WARNING) == 1


def test_batches_warn_once(caplog) -> None:
    allocator = BatchAllocator(SETTINGS, seed=0)
    for step in range(30):
        allocator.commit([PROMPTS[step % 20]] * 8, rewards(step, 8), [1] * 8)
    assert caplog.text.count(WARNING) == 1


async def test_a_stream_warns_once(caplog) -> None:
    allocator, chance = OnlineAllocator(SETTINGS, seed=0), random.Random(0)
    allocator.add(PROMPTS)

    async def rollout(prompt: str) -> bool:
        return allocator.committed_steps < 10 and chance.random() < 0.5

    async with stream_batches(allocator, rollout) as batches:
        async for _ in batches:
            pass
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("share", [0.0, 0.02, 0.2, 0.9])
def test_hard_prompts_are_no_outage(share: float, caplog) -> None:
    watch, rng = RewardWatch(), np.random.default_rng(0)
    for _ in range(2000):  # four prompts, of which only a share can be solved
        watch.observe(((rng.random((4, 1)) < share) & (rng.random((4, 4)) < 0.5)).ravel())
    assert WARNING not in caplog.text
