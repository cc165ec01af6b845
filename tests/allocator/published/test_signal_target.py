"""With `min_signal_groups`, a batch closes when it has enough signal, within a bound."""

import random

import pytest

from gvm_stream.allocator import (
    BatchAllocator,
    Costs,
    Disposition,
    OnlineAllocator,
    Rollouts,
    Scored,
    Settings,
    Unscorable,
)

TARGET = {"min_signal_groups": 6, "max_ratio": 4.0}


def allocator_with(options=TARGET, prompts=2000, **others):
    budget = Rollouts(rollouts=4)
    settings = Settings(policy="elimination", options=options, budget=budget, prompts_per_step=16, max_lag=0, **others)
    allocator = OnlineAllocator(settings, seed=0)
    allocator.add(list(map(str, range(prompts))))
    return allocator


def mostly_decided(prompt):
    return 0.5 if prompt % 5 == 0 else prompt % 2


def answer(allocator, rate):
    for item in allocator.ask(9999, step := allocator.committed_steps):
        won = random.Random(f"{step} {item.prompt} {item.index}").random() < rate(int(item.prompt))
        allocator.tell(item.rollout_id, 0, Scored(reward=float(won), tokens=5, seconds=0, oldest_version=step))


def next_batch(allocator, rate):
    while (groups := allocator.batch(step := allocator.committed_steps)) is None:
        answer(allocator, rate)
    allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for group in groups for m in group.members]})
    return groups


def mixed(groups):
    return sum(bool(group.successes and group.failures) for group in groups)


@pytest.mark.parametrize("design", ["planned", "sequential"])
def test_a_batch_closes_with_the_first_draw_that_gives_it_enough_signal(design):
    allocator = allocator_with(TARGET | ({"round_size": 2} if design == "sequential" else {}), design=design)
    batches = [next_batch(allocator, mostly_decided) for _ in range(12)]
    assert {32, 48} <= set(map(len, batches))
    for groups in batches:
        assert mixed(groups[:-16]) < 6
        assert mixed(groups) >= 6 or len(groups) == 64
        assert len({group.prompt for group in groups}) == len(groups)


@pytest.mark.parametrize(("rate", "prompts", "groups"), [(0.5, 2000, 16), (0, 2000, 64), (1, 2000, 64), (0, 20, 20)])
def test_a_batch_grows_no_further_than_its_need_its_bound_and_the_pool(rate, prompts, groups):
    assert len(next_batch(allocator_with(prompts=prompts), lambda _: rate)) == groups


def test_a_batch_without_any_verdict_does_not_grow():
    allocator = allocator_with()
    for item in allocator.ask(9999, 0):
        allocator.tell(item.rollout_id, 0, Unscorable(tokens=5, seconds=0, reason="the judge is away"))
    assert allocator.batch(0) == ()


def test_a_restored_allocator_keeps_the_bound_and_draws_the_same_prompts():
    first, second = allocator_with(), allocator_with()
    for _ in range(2):
        answer(first, lambda _: 0)
    second.load_state_dict(first.state_dict())
    assert next_batch(first, lambda _: 0) == next_batch(second, lambda _: 0)


def test_no_large_groups_are_chosen_for_a_model_that_repeats_itself():
    def late_size(options):
        allocator = allocator_with(options | {"choose_size": True})
        allocator.set_costs(Costs(generated_token=1e-4, prompt_token=1e-2))
        allocator.set_prompt_tokens(list(map(str, range(2000))), [100] * 2000)
        groups = [next_batch(allocator, mostly_decided) for _ in range(20)][-1]
        return sum(len(group.members) for group in groups) / len(groups)

    assert late_size(TARGET) <= 4 < 8 < late_size({})


def test_an_allocator_that_is_given_its_prompts_refuses_the_option():
    with pytest.raises(ValueError, match="use OnlineAllocator"):
        BatchAllocator(allocator_with().settings, seed=0)
