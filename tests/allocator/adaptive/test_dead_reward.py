"""A reward that begins to reject or accept everything trains nothing, through each interface of the rule."""

import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, FixedGroups, Settings

IDS = [str(number) for number in range(200)]
SETTINGS = Settings(policy="adaptive", prompts_per_step=16)


def through_batch_allocator():
    allocator, rng = BatchAllocator(SETTINGS, seed=0), np.random.default_rng(0)

    def step(rewards_of):
        prompts = rng.choice(IDS, 16, replace=False).tolist()
        rows = np.repeat(prompts, allocator.sizes(prompts, total=128)).tolist()
        return allocator.commit(rows, rewards_of(len(rows)), [50] * len(rows)).advantages

    return step


def through_fixed_groups():
    groups = FixedGroups(SETTINGS, 2, IDS, seed=0)

    def step(rewards_of):
        count = 2 * len(groups.step())
        return groups.finish(rewards_of(count).reshape(-1, 2), np.full((count // 2, 2), 50)).advantages.ravel()

    return step


def coin(seed):
    rng = np.random.default_rng(seed)
    return lambda count: rng.integers(2, size=count).astype(float)


@pytest.mark.parametrize("interface", [through_batch_allocator, through_fixed_groups])
@pytest.mark.parametrize("stuck_at", [0.0, 1.0, -1.0])
def test_a_stuck_reward_gives_no_advantages_until_it_works_again(interface, stuck_at):
    step, working = interface(), coin(1)
    assert all(step(working).any() for _ in range(10))
    assert not any(step(lambda count: np.full(count, stuck_at)).any() for _ in range(5))
    assert step(working).any()


@pytest.mark.parametrize("interface", [through_batch_allocator, through_fixed_groups])
def test_rewards_that_differ_among_failures_push_as_much_up_as_down(interface):
    step, working = interface(), coin(1)
    for _ in range(10):
        step(working)
    advantages = step(lambda count: 0.1 * working(count))
    assert advantages.max() > 0.03
    assert advantages.sum() == pytest.approx(0, abs=1e-9)


def test_a_loop_that_commits_single_rollouts_keeps_its_signal_and_is_guarded_also_after_a_resume():
    allocator, working = BatchAllocator(SETTINGS, seed=0), coin(1)
    for _ in range(5):
        allocator.commit(IDS[:64] * 2, working(128), [50] * 128)
    failed = [allocator.commit([prompt], [0.0], [50]).advantages[0] for prompt in IDS[:5]]
    (resumed := BatchAllocator(SETTINGS, seed=0)).load_state_dict(allocator.state_dict())
    failed += [resumed.commit([prompt], [0.0], [50]).advantages[0] for prompt in IDS[5:12]]
    assert [advantage < 0 for advantage in failed] == [True] * 7 + [False] * 5
    assert resumed.commit(IDS[:1], [1.0], [50]).advantages[0] > 0
