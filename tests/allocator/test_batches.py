"""A loop that chooses its prompts itself: how many rollouts they get, and what it trains on."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gvm_stream.allocator import BatchAllocator, Log, OnlineAllocator, Rollouts, Settings, Tokens
from tests.support.effort import effort

EIGHT = Settings(policy="neyman", budget=Rollouts(rollouts=8))
RATE = {f"prompt-{i}": i / 40 for i in range(41)}


def play(allocator: BatchAllocator, prompts: list[str], rng: np.random.Generator) -> float:
    """Sample as many rollouts as the allocator says, and settle them. Return the mean number."""
    sizes = allocator.sizes(prompts)
    ids = np.repeat(prompts, sizes).tolist()
    rewards = (rng.random(len(ids)) < [RATE[name] for name in ids]).astype(np.float64)
    allocator.commit(ids, rewards, np.full(len(ids), 100))
    return float(sizes.mean())


def learned(settings: Settings = EIGHT, rounds: int = 20) -> BatchAllocator:
    allocator, rng = BatchAllocator(settings, seed=0), np.random.default_rng(0)
    for _ in range(rounds):
        play(allocator, list(RATE), rng)
    return allocator


def test_prompts_that_differ_in_outcome_get_the_rollouts() -> None:
    allocator = learned()
    never, often, always = allocator.sizes(["prompt-0", "prompt-20", "prompt-40"])
    assert never < 4 < 8 < often
    assert always < 4


def test_asking_reserves_nothing_and_gives_the_same_answer_again() -> None:
    allocator = learned()
    before = pickle.dumps(allocator.state_dict())
    first = allocator.sizes(list(RATE))
    assert (allocator.sizes(list(RATE)) == first).all()
    assert pickle.dumps(allocator.state_dict()) == before


def test_the_budget_holds_on_average_whether_one_prompt_is_asked_for_or_all() -> None:
    rng, together = np.random.default_rng(1), learned()
    one_by_one = learned()
    prompts = list(RATE)
    assert np.mean([play(together, prompts, rng) for _ in range(20)]) == pytest.approx(8, abs=0.1)
    means = [play(one_by_one, [name], rng) for _ in range(20) for name in rng.permutation(prompts).tolist()]
    assert np.mean(means) == pytest.approx(8, abs=0.6)


@given(st.integers(1, 40), st.floats(0, 1), st.integers(0, 100))
@hypothesis_settings(max_examples=effort(15, 60))
def test_a_total_is_met_exactly(count: int, share: float, seed: int) -> None:
    allocator = learned(rounds=2)
    prompts = np.random.default_rng(seed).choice(list(RATE), count, replace=False).tolist()
    total = round(count * (2 + share * 30))
    sizes = allocator.sizes(prompts, total=total)
    assert sizes.sum() == total
    assert 2 <= sizes.min() <= sizes.max() <= 32


def test_the_advantages_of_all_prompts_have_the_same_mean_gradient_as_with_equal_groups() -> None:
    """The score of a coin with rate p has the mean gradient p(1-p). Every prompt must count once, whatever its size."""
    allocator, rng = learned(), np.random.default_rng(2)
    prompts = list(RATE)
    total, rollouts = np.zeros(len(prompts)), 0
    for _ in range(800):
        sizes = allocator.sizes(prompts, total=8 * len(prompts))
        of = np.repeat(np.arange(len(prompts)), sizes)
        p = np.array(list(RATE.values()))[of]
        rewards = (rng.random(len(of)) < p).astype(np.float64)
        frozen = BatchAllocator(EIGHT, seed=0)  # so that the sizes stay as unequal as they are
        advantages, _ = frozen.commit(np.array(prompts)[of].tolist(), rewards, np.ones(len(of), np.int64))
        total += np.bincount(of, advantages * (rewards - p), len(prompts))
        rollouts += len(of)
    p = np.array(list(RATE.values()))
    assert total / rollouts * len(prompts) == pytest.approx(p * (1 - p), abs=0.04)


def test_weights_make_groups_of_different_size_count_alike() -> None:
    allocator = BatchAllocator(EIGHT, seed=0)
    _, weights = allocator.commit(["a"] * 2 + ["b"] * 16, [1, 0] * 9, [5] * 18)
    assert weights.tolist() == [4.0] * 2 + [0.5] * 16
    favoured = BatchAllocator(replace(EIGHT, objective=Log()), seed=0)
    _, weights = favoured.commit(["a"] * 8, [1.0] * 8, [5] * 8)
    assert weights == pytest.approx(2.0)  # 1/p with p = 1/2, which is all that was known before


def test_a_rollout_without_a_verdict_counts_for_its_tokens_only() -> None:
    allocator = BatchAllocator(EIGHT, seed=0)
    advantages, weights = allocator.commit(["a"] * 3, [1.0, np.nan, 0.0], [5, 5, 5])
    assert advantages.tolist() == [4.0, 0.0, -4.0]
    assert weights.tolist() == [4.0, 0.0, 4.0]
    assert allocator.commit([], [], []).advantages.shape == (0,)


def test_the_state_goes_into_the_checkpoint_of_the_loop_and_back() -> None:
    allocator = learned()
    saved = msgspec.msgpack.decode(msgspec.msgpack.encode(allocator.state_dict()))
    other = BatchAllocator(EIGHT, seed=0)
    other.load_state_dict(saved)
    assert (other.sizes(list(RATE)) == allocator.sizes(list(RATE))).all()
    results = ["prompt-3"] * 4, [1, 0, 1, 0], [9] * 4
    assert (other.commit(*results).advantages == allocator.commit(*results).advantages).all()
    assert (other.sizes(list(RATE)) == allocator.sizes(list(RATE))).all()


def test_a_run_continues_with_more_or_fewer_prompts() -> None:
    allocator = learned()
    other = BatchAllocator(EIGHT, seed=0)
    other.sizes(["new", "prompt-3"])
    other.load_state_dict(allocator.state_dict())
    never, new, often = other.sizes(["prompt-0", "new", "prompt-20"])
    assert never < new < often


def test_results_may_be_told_from_several_threads() -> None:
    allocator = BatchAllocator(EIGHT, seed=0)

    def tell(number: int) -> None:
        allocator.sizes([f"p{number}", f"q{number}"])
        allocator.commit([f"p{number}"] * 4, [1, 0, 0, 0], [10] * 4, version=0)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(tell, range(400)))
    alone = BatchAllocator(EIGHT, seed=0)
    for number in range(400):
        alone.commit([f"p{number}"] * 4, [1, 0, 0, 0], [10] * 4, version=0)
    names = [f"p{i}" for i in range(400)]
    assert allocator.sizes(names).tolist() == alone.sizes(names).tolist()


@pytest.mark.parametrize(
    ("prompts", "rewards", "tokens", "message"),
    [
        (["a"], [1.0, 0.0], [1, 1], r"rewards have the shape \(2,\), expected \(1,\): one for each rollout"),
        (["a"], [1.0], [[1]], r"tokens have the shape \(1, 1\)"),
        (["a"], [np.inf], [1], "a reward must be a finite number from 0 to 1, or NaN"),
        (["a"], [2.0], [1], "a reward must be a finite number from 0 to 1, or NaN"),
        (["a"], [1.0], [1.5], "a number of tokens must be an integer"),
        (["a"], [1.0], [-1], "a number of tokens must be an integer of at least 0"),
        ([7], [1.0], [1], "prompt 7 of type int, expected a text"),
    ],
)
def test_bad_results_are_refused_and_change_nothing(
    prompts: list[str], rewards: list[float], tokens: list[int], message: str
) -> None:
    allocator = BatchAllocator(replace(EIGHT, reward_range=(0.0, 1.0)), seed=0)
    before = pickle.dumps(allocator.state_dict())
    with pytest.raises(ValueError, match=message):
        allocator.commit(prompts, rewards, tokens)
    assert pickle.dumps(allocator.state_dict()) == before


def test_what_it_cannot_do_is_reported_at_once() -> None:
    with pytest.raises(ValueError, match="'vade' decides more than the sizes of groups: use OnlineAllocator"):
        BatchAllocator(Settings(policy="vade"), seed=0)
    with pytest.raises(ValueError, match=r"retire_alpha = 0.1"):
        BatchAllocator(Settings(policy="neyman", retire_alpha=0.1), seed=0)
    allocator = BatchAllocator(EIGHT, seed=0)
    with pytest.raises(ValueError, match="total = 3: 2 prompts get from 4 to 64 rollouts"):
        allocator.sizes(["a", "b"], total=3)
    with pytest.raises(ValueError, match="no state of a BatchAllocator"):
        allocator.load_state_dict(OnlineAllocator(EIGHT, seed=0).state_dict())


def test_a_budget_in_tokens_gives_long_responses_fewer_rollouts() -> None:
    allocator = BatchAllocator(Settings(policy="neyman", budget=Tokens(rollouts=8, tokens=800)), seed=0)
    for _ in range(10):
        allocator.commit(["short"] * 8 + ["long"] * 8, [1, 0] * 8, [20] * 8 + [180] * 8)
    short, long = allocator.sizes(["short", "long"])
    assert short > long
