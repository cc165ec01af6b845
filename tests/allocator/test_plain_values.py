"""`OnlineAllocator` takes the values that training loops have, and shows the names of the manual."""

import numpy as np
import pytest
from msgspec.structs import replace

from gvm_stream.allocator import Disposition, Failed
from tests.support.allocator_host import allocator, scored, state, tell_all

VALUES = {
    "reward": 1.0, "tokens": 5, "seconds": 0.5, "oldest_version": 0, "newest_version": 1, "truncated": False,
    "grad_sq_norm": 2.0, "extra_cost": 0.0, "entropy": 0.5, "success": True, "stand_in": False,
}  # fmt: skip


def state_after(**fields):
    a = allocator()
    tell_all(a, a.ask(6, 0), replace(scored(), **fields))
    return state(a)


@pytest.mark.parametrize("field", VALUES)
def test_a_numpy_scalar_gives_the_same_state(field):
    assert state_after(**{field: np.array([VALUES[field]])[0]}) == state_after(**{field: VALUES[field]})


@pytest.mark.parametrize("reward", [True, np.True_, np.float32(1), np.array(1.0)])
def test_a_reward_of_another_type_gives_the_same_state(reward):
    assert state_after(reward=reward) == state_after(reward=1.0)


def test_a_commit_with_text_and_numpy_gives_the_same_state():
    states = []
    for norm, version, disposition in (2.0, 1, Disposition.TRAINED), (np.float32(2), np.int64(1), "trained"):
        a = allocator()
        tell_all(a, a.ask(6, 0), scored())
        assert a.observe_grad_sq_norm(1, norm)
        a.commit(0, version, {disposition: range(1, 7)})
        states.append(state(a))
    assert states[0] == states[1]


def test_reprs_use_the_names_of_the_manual():
    a = allocator()
    tell_all(a, items := a.ask(6, 0), scored())
    text = repr([items, scored(), a.batch(0), a.explain(items[0].prompt), a.gain])
    assert all(name in text for name in ("WorkItem(rollout_id=1,", "Member(rollout_id=", "grad_sq_norm=", " groups="))
    assert not any(name in text for name in ("work", "energy", "visits"))


@pytest.mark.parametrize("prompts", [4, 40])
def test_the_engine_is_failing_once_many_or_all_prompts_have_failed(prompts):
    a, seen = allocator(prompts, max_lag=9, max_attempts=1), []
    while items := a.ask(3, 0):
        tell_all(a, items, Failed(reason="down"))
        seen.append(a.engine_failing)
    assert seen.index(True) + 1 == min(prompts, 8)
