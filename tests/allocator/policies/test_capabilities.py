"""A policy says once what it does, and every front end follows that, refuses it or warns."""

from __future__ import annotations

import numpy as np
import pytest

from gvm_stream.allocator import BatchAllocator, Capabilities, Costs, FixedGroups, Settings
from gvm_stream.allocator.fixed_groups import Multiples
from gvm_stream.allocator.published.cochran import Cochran
from gvm_stream.allocator.published.elimination import Elimination
from gvm_stream.allocator.published.upfront import Neyman

IDS = [str(i) for i in range(32)]


class Picking(Neyman, frozen=True):
    def select(self, view, count):
        return view.prompts[:count]


class Staged(Neyman, frozen=True):
    def second_stage(self, view, pilot, budget):
        return np.full(len(pilot), 2)


class Eliminating(Elimination, frozen=True):
    pass


def test_capabilities_are_inferred_from_methods_and_inherited():
    assert Neyman().capabilities() == Capabilities()
    assert Picking().capabilities() == Capabilities(picks_prompts=True)
    assert Staged().capabilities() == Capabilities(two_stage=True)
    assert Settings(policy=f"{__name__}:Eliminating").capabilities == Settings(policy="elimination").capabilities
    assert [Eliminating(unbiased=form).capabilities().curriculum for form in (False, True)] == [True, False]


def test_a_wrapper_has_the_capabilities_that_it_forwards():
    assert Multiples(of=Picking(), n=2).capabilities().picks_prompts
    assert Multiples(of=Eliminating(), n=2).capabilities().draws_prompts
    assert not Multiples(of=Cochran(), n=2).capabilities().sets_prompt_count


def test_the_settings_resolve_the_design():
    assert Settings(policy="raft_risk", coefficient="raft").capabilities.design == "sequential"
    assert [Settings(policy="neyman", design=design).capabilities.changes_plan for design in (None, "sequential")] == [
        False,
        True,
    ]


@pytest.mark.parametrize(("policy", "lost"), [("cochran", "how many prompts"), (f"{__name__}:Staged", "second stage")])
def test_fixed_groups_warn_of_what_they_leave_out_and_the_batch_allocator_refuses_it(policy, lost):
    with pytest.warns(UserWarning, match=lost):
        groups = FixedGroups(Settings(policy=policy), 2, IDS, seed=0)
    assert len(groups.step()) == 128
    with pytest.raises(ValueError, match="decides more than the sizes"):
        BatchAllocator(Settings(policy=policy), seed=0)


@pytest.mark.parametrize(
    ("name", "value"), [("truncated_last", True), ("rounds_ahead", 2), ("on_close", "drain"), ("max_attempts", 1)]
)
def test_front_ends_for_arrays_warn_of_settings_for_single_outcomes(name, value):
    settings = Settings(policy="neyman", **{name: value})
    for make in (lambda: FixedGroups(settings, 2, IDS, seed=0), lambda: BatchAllocator(settings, seed=0)):
        with pytest.warns(UserWarning, match=f"{name} = {value!r} has no effect") as caught:
            make()
        assert caught[0].filename == __file__


@pytest.mark.parametrize("policy", ["vi_curl", "mmr1"])
def test_fixed_groups_warn_if_a_policy_lacks_its_entropies(policy):
    groups = FixedGroups(Settings(policy=policy, steps=2), 2, IDS, seed=0)
    shape = len(groups.step()), 2
    with pytest.warns(UserWarning, match="by entropy, but gets no entropies"):
        groups.finish(np.ones(shape), np.ones(shape, int))


def test_a_refusal_names_the_option_that_causes_it():
    with pytest.raises(ValueError, match="'elimination' with choose_size = True decides more"):
        BatchAllocator(Settings(policy="elimination", options={"choose_size": True}), seed=0)


def test_fixed_groups_avoid_prompts_that_are_expensive():
    costs = Costs(generated_token=1, prompt_token=1)
    groups = FixedGroups(
        Settings(policy="elimination", prompts_per_step=2, shadow_uniform=0), 2, IDS, seed=0, costs=costs
    )
    groups.set_prompt_tokens(IDS, [0, 1000] * 16)
    chosen = []
    for _ in range(10):
        chosen += groups.step()
        groups.finish(np.tile([0.0, 1.0], (groups.groups_per_step, 1)), np.ones((groups.groups_per_step, 2), int))
    assert np.mean([int(prompt) % 2 for prompt in chosen]) < 0.15
