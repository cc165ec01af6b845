"""Priors from features, their strength, and forgetting, on prompts whose true rates are known."""

import re

import msgspec
import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, Features, OnlineAllocator, Settings

LEARNED = Settings(policy="neyman", estimates="learned")
SIZE = 2000
ALL = np.arange(SIZE)
SEEN, NEW = ALL[:1500], ALL[1500:]
TASK = np.random.default_rng(0).integers(0, 3, SIZE)
RATES = np.array([0.03, 0.5, 0.95])[TASK]


def estimates_with(features: Features | None = None):
    allocator, ids = OnlineAllocator(LEARNED, seed=0), [str(i) for i in ALL]
    allocator.add(ids)
    allocator.describe(ids, features or Features())
    return allocator.estimates


def visit(estimates, prompts, rates, *, n: int = 1, version: int = 0) -> None:
    won = np.random.default_rng(100 + version).binomial(n, rates[prompts])
    for i, k in zip(prompts.tolist(), won.tolist(), strict=True):
        estimates.observe(
            i, successes=k, failures=n - k, tokens=n * 10 ** int(1 + TASK[i]), completed=n, version=version
        )


def error_on_new(features: Features | None) -> float:
    estimates = estimates_with(features)
    visit(estimates, SEEN, RATES)
    return np.square(estimates.posterior(NEW, 0).mean() - RATES[NEW]).mean()


noise = np.random.default_rng(1)
TELLING = {
    "labels": Features(labels={"task": TASK}),
    "length": Features(length=20 * 2 ** ((TASK + 1) % 3)),
    "tokens": Features(tokens=[[7, 8, 10 + task, 9, *noise.integers(20, 999, 3)] for task in TASK]),
    "text": Features(tokens=[f"Please {('prove', 'solve', 'copy')[task]} it: {i % 89}" for i, task in enumerate(TASK)]),
    "number": Features(vectors={"level": 1e6 + 1e3 * TASK}),
    "embedding": Features(vectors={"e": noise.normal(size=(3, 300))[TASK] + noise.normal(size=(SIZE, 300))}),
    "pass rate": Features(pass_rate=RATES),
    "pass rate the wrong way round": Features(pass_rate=1 - RATES),
}


@pytest.mark.parametrize("kind", TELLING)
def test_a_new_prompt_gets_its_prior_from_prompts_like_it(kind: str) -> None:
    assert error_on_new(TELLING[kind]) < 0.1 * RATES.var()


@pytest.mark.parametrize("labels", [{}, {"task": TASK}], ids=["alone", "beside a useful one"])
def test_useless_features_cost_next_to_nothing(labels: dict) -> None:
    rng = np.random.default_rng(2)
    useless = Features(
        labels={**labels, "id": ALL, "shard": rng.integers(0, 50, SIZE)},
        tokens=[rng.integers(0, 500, length) for length in rng.integers(5, 50, SIZE)],
        vectors={"noise": rng.normal(size=(SIZE, 100))},
        pass_rate=rng.random(SIZE),
    )
    assert error_on_new(useless) - error_on_new(Features(labels=labels)) < 0.03 * RATES.var()


def test_a_pass_rate_holds_before_the_first_rollout() -> None:
    estimates = estimates_with(Features(pass_rate=[0.0, 0.3, 1.0, None] * (SIZE // 4)))
    assert estimates.posterior(ALL[:4], 0).mean() == pytest.approx([0.01, 0.3, 0.99, 0.5])


def test_the_cost_of_a_new_prompt_is_that_of_its_task() -> None:
    estimates = estimates_with(TELLING["labels"])
    visit(estimates, SEEN, RATES)
    assert estimates.costs(NEW) == pytest.approx(10.0 ** (1 + TASK[NEW]), rel=0.02)


def test_solved_and_hopeless_prompts_that_look_alike_promise_no_signal() -> None:
    estimates, rates = estimates_with(TELLING["labels"]), np.where(TASK == 0, ALL % 2, 0.5)
    for version in range(4):
        visit(estimates, SEEN, rates, version=version)
    posterior = estimates.posterior(NEW, 4)
    assert posterior.mean() == pytest.approx(0.5, abs=0.07)
    assert posterior.reward_variance()[TASK[NEW] == 0].max() < 0.04
    assert posterior.reward_variance()[TASK[NEW] > 0].min() > 0.2


@pytest.mark.parametrize(("changing", "kept"), [(0.0, (0.9, 1.1)), (1.0, (0.0, 0.3))])
def test_counts_are_forgotten_as_fast_as_rates_change(changing: float, kept: tuple) -> None:
    rng, estimates = np.random.default_rng(3), estimates_with()
    rates = rng.beta(0.5, 0.5, SIZE)
    visit(estimates, ALL, rates, n=8)
    before = estimates.posterior(NEW, 0).mean().std()
    for version in range(50, 400, 50):
        rates = np.where(rng.random(SIZE) < changing, rng.beta(0.5, 0.5, SIZE), rates)
        visit(estimates, SEEN, rates, n=8, version=version)
    assert kept[0] < estimates.posterior(NEW, 400).mean().std() / before < kept[1]


@pytest.mark.parametrize(
    ("features", "message"),
    [
        ({"vectors": {"e": [[1, 2], [3, np.nan]]}}, "vectors['e'] is nan at index 1"),
        ({"vectors": {"e": np.full((2, 2), np.inf, np.float16)}}, "vectors['e'] is inf at index 0"),
        ({"vectors": {"e": [[1, 2], [3]]}}, "vectors['e'] has entries of different sizes"),
        ({"vectors": {"e": np.zeros((2, 3))}}, "vectors['e'] has 3 numbers a prompt, expected 2"),
        ({"vectors": {"e": np.zeros((2, 2, 2))}}, "vectors['e'] has the shape (2, 2, 2)"),
        ({"vectors": {"e": ["1", "2"]}}, "vectors['e'] has entries that are not numbers"),
        ({"labels": {"task": "ab"}}, "labels['task'] is a str"),
        ({"labels": {"task": ["a", np.nan]}}, "labels['task'] is nan at index 1"),
        ({"labels": {str(i): [1, 2] for i in range(30)}}, "expected at most 24"),
        ({"tokens": [[1], [0.5]]}, "tokens is [0.5] at index 1"),
        ({"length": [1, -1]}, "length is -1 at index 1"),
        ({"pass_rate": [0.5, 50]}, "pass_rate is 50.0 at index 1, expected a number from 0 to 1"),
        ({"pass_rate": [0.5]}, "pass_rate has 1 entries, expected 2"),
    ],
)
def test_bad_features_are_refused_by_name_and_change_nothing(features: dict, message: str) -> None:
    allocator = BatchAllocator(LEARNED, seed=0)
    allocator.describe(["old"], Features(vectors={"e": [[0, 1]]}))
    before = msgspec.msgpack.encode(allocator.state_dict())
    with pytest.raises(ValueError, match=re.escape(message)):
        allocator.describe(["old", "new"], Features(**{"labels": {"fine": [1, 2]}, **features}))
    assert msgspec.msgpack.encode(allocator.state_dict()) == before


def test_what_would_have_no_effect_is_refused() -> None:
    with pytest.raises(ValueError, match='set estimates = "learned"'):
        BatchAllocator(Settings(policy="neyman"), seed=0).describe(["a"], Features(length=[1]))
    with pytest.raises(ValueError, match=r"memory_versions = \(1, 2\) has no effect"):
        Settings(policy="neyman", estimates="learned", memory_versions=(1, 2))
    assert not Settings(policy="elimination", memory_versions=(1, 2)).learns


@pytest.mark.parametrize(
    ("before", "after"), [(Settings(policy="neyman"), LEARNED), (LEARNED, Settings(policy="neyman"))]
)
def test_either_kind_of_estimates_continues_from_the_counts_of_the_other(before: Settings, after: Settings) -> None:
    old, new = BatchAllocator(before, seed=0), BatchAllocator(after, seed=0)
    old.commit(["solved"] * 16 + ["open"] * 16, [1] * 24 + [0] * 8, [5] * 32)
    new.load_state_dict(old.state_dict())
    solved, undecided = new.sizes(["solved", "open"], 16)
    assert solved <= 5 < 11 <= undecided
