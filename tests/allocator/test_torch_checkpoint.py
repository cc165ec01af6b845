"""An allocator's state inside an ordinary checkpoint of torch."""

import io

import numpy as np
import pytest
import torch

from gvm_stream.allocator import BatchAllocator, FixedGroups, Rollouts, Settings

IDS = [str(number) for number in range(200)]


def through_torch(state):
    torch.save({"allocator": state}, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)["allocator"]


def settings(policy):
    return Settings(policy=policy, prompts_per_step=8, budget=Rollouts(rollouts=4))


@pytest.mark.parametrize("policy", ["adaptive", "neyman", "uniform", "elimination"])
def test_the_state_of_an_online_allocator_loads_with_weights_only(policy):
    first, second = (FixedGroups(settings(policy), 2, IDS, seed=0) for _ in range(2))
    rng = np.random.default_rng(0)
    for _ in range(12):
        second.load_state_dict(through_torch(first.state_dict()))
        prompts = first.step()
        assert second.step() == prompts
        shape = len(prompts), 2
        first.finish(rng.integers(2, size=shape).astype(float), rng.integers(1, 50, shape))


@pytest.mark.parametrize("policy", ["adaptive", "neyman", "uniform", "elimination"])
def test_the_state_of_a_batch_allocator_loads_with_weights_only(policy):
    first, second = (BatchAllocator(settings(policy), seed=0) for _ in range(2))
    rng = np.random.default_rng(0)
    for _ in range(12):
        second.load_state_dict(through_torch(first.state_dict()))
        chosen = first.select(IDS, 8)
        assert second.select(IDS, 8).tolist() == chosen.tolist()
        rows = [IDS[index] for index in chosen for _ in range(4)]
        first.commit(rows, rng.integers(2, size=32).astype(float), rng.integers(1, 50, 32))
