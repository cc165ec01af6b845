"""`Settings.variance_target` on prompts with known pass rates, whose rollouts have orthogonal gradients."""

import random
import re

import numpy as np
import pytest

from gvm_stream.allocator import (
    BatchAllocator,
    Failed,
    FixedGroups,
    Log,
    OnlineAllocator,
    Settings,
    Tokens,
    Unscorable,
    Variance,
)
from tests.support.allocator_host import run_steps, scored, tell


class Pool:
    def __init__(self, prompts=96, noise=0.0, scale=1.0, **settings):
        self.chance, self.noise, self.scale = random.Random(0), noise, scale
        self.rates = {str(i): self.chance.betavariate(0.3, 0.3) for i in range(prompts)}
        self.norms = {prompt: self.chance.lognormvariate(0, 0.5) for prompt in self.rates}
        self.allocator = OnlineAllocator(Settings(max_lag=0, **{"policy": "neyman"} | settings), seed=0)
        self.allocator.add(self.rates)

    def outcome(self, item):
        reward = (self.chance.random() < self.rates[item.prompt]) + self.chance.gauss(0, self.noise)
        return scored(self.scale * reward, version=item.step, energy=self.scale * self.norms[item.prompt])

    def groups(self, steps):
        return [group for batch in run_steps(self.allocator, steps, self.outcome) for group in batch]

    def relative_variance(self, groups):
        p, weights = np.array([(self.rates[g.prompt], g.weight**2 * self.norms[g.prompt]) for g in groups]).T
        squares = [sum(member.coefficient**2 for member in group.members) for group in groups]
        return weights @ squares / (weights @ (p * (1 - p) + self.noise**2) / 7)


@pytest.mark.parametrize(
    ("target", "given"),
    [
        (2, {}),
        (1, {"prompts": 1200}),
        (0.5, {"design": "planned"}),
        (0.5, {"noise": 0.15}),
        (1, {"objective": Log(cap=4)}),
        (1, {"policy": "elimination"}),
        (1, {"min_rollouts": 6}),
        (0.25, {"max_rollouts": 32}),
        (0.2, {"shadow_uniform": 0.3}),
    ],
    ids=str,
)
def test_the_target_is_met_whatever_controls_and_bounds_take(target, given):
    pool = Pool(variance_target=target, **given)
    groups, settings = pool.groups(36), pool.allocator.settings
    assert pool.relative_variance(groups) == pytest.approx(target, rel=0.1)
    assert pool.allocator.relative_variance == pytest.approx(target, rel=0.15)
    assert all(settings.min_rollouts <= len(group.members) <= settings.max_rollouts for group in groups)


def test_the_target_takes_fewer_rollouts_than_equal_groups_and_every_stop_has_its_reason():
    groups = Pool(variance_target=0.5, max_rollouts=20).groups(20)
    assert np.mean([len(group.members) for group in groups]) < 0.85 * 15
    causes = {
        "control": "control group",
        "variance_target": "needed size reached",
        "max_rollouts": r"max_rollouts reached, with 1\.\d\d times the planned variance",
    }
    assert {group.stop for group in groups} == causes.keys()
    for group in groups:
        assert re.fullmatch(f"stopped after {len(group.members)} rollouts: {causes[group.stop]}", group.reason)
        assert group.stop != "variance_target" or group.variance_ratio <= 1


def test_control_groups_do_not_distort_the_budget_variance():
    pool = Pool(budget=Variance(rollouts=8, relative=0.1), max_rollouts=256, shadow_uniform=0.2)
    assert pool.relative_variance(pool.groups(8)) == pytest.approx(0.1, rel=0.1)
    assert pool.allocator.variance == pytest.approx(pool.allocator.variance_target, rel=0.3)


def test_the_units_of_rewards_and_norms_change_no_size():
    plain, scaled = ([len(g.members) for g in Pool(scale=k, variance_target=1).groups(6)] for k in (1.0, 1024.0))
    assert plain == scaled


def test_the_order_in_which_rollouts_end_changes_nothing():
    def coefficients(seed):
        a, running, chance = Pool(variance_target=0.5).allocator, [], random.Random(seed)
        while running := running + a.ask(7, 0):
            item = running.pop(chance.randrange(len(running)))
            tell(a, item, scored(float(hash((item.group, item.index)) % 5 == 0)))
        return [[member.coefficient for member in group.members] for group in a.batch(0)]

    assert coefficients(0) == coefficients(1)


def test_the_estimate_moves_with_every_rollout():
    a, seen = Pool(1, variance_target=0.5, shadow_uniform=0.0).allocator, []
    while items := a.ask(1, 0):
        tell(a, items[0], scored(0.0))
        seen.append(a.explain("0").acceptance)
    assert 2 < len(seen) < 15
    assert (np.diff(seen) < 0).all()


@pytest.mark.parametrize("missing", [Failed(reason="no"), Unscorable(reason="no", tokens=1, seconds=0.0)])
def test_missing_verdicts_are_replaced_unless_a_prompt_has_no_others(missing):
    pool = Pool(2, variance_target=0.5, shadow_uniform=0.0, max_attempts=1)
    (batch,) = run_steps(pool.allocator, 1, lambda i: missing if i.prompt == "0" or i.index % 3 == 1 else scored())
    assert [(group.prompt, group.exit) for group in batch] == [("1", "variance_target")]
    assert pool.allocator.census().sampling.stops == {"variance_target": 1, "missing_verdicts": 1}
    assert pool.allocator.ledger.issued < 30
    assert pool.allocator.quarantined == ["0"] * isinstance(missing, Failed)


def test_a_saved_state_continues_under_another_target():
    first, second = Pool(variance_target=2), Pool(variance_target=0.5)
    first.groups(6)
    first.allocator.ask(1, 6)
    second.allocator.load_state_dict(first.allocator.state_dict())
    second.allocator.redo_uncommitted()
    second.groups(5)
    assert second.allocator.relative_variance == pytest.approx(0.5, rel=0.2)


@pytest.mark.parametrize(
    "given",
    [
        {"policy": "uniform"},
        {"coefficient": "raft"},
        {"keep": 4},
        {"max_rollouts": 32},
        {"budget": Tokens(rollouts=8, tokens=9)},
    ],
    ids=str,
)
def test_a_conflicting_setting_is_named(given):
    with pytest.raises(ValueError, match=rf"^{next(iter(given))} = .* conflicts with variance_target = 0.1; expected"):
        Settings(variance_target=0.1, **{"policy": "neyman"} | given)


@pytest.mark.parametrize("target", [0, -1, 1e-9, float("nan"), float("inf"), "0.5", True])
def test_a_target_out_of_range_is_refused(target):
    with pytest.raises(ValueError, match=r"^variance_target = .* must be a number from 0.01 to 100"):
        Settings(policy="neyman", variance_target=target)


def test_allocators_of_whole_batches_say_what_to_use_instead():
    settings = Settings(policy="neyman", variance_target=0.5, design="planned", prompts_per_step=1)
    for make in (lambda: BatchAllocator(settings, seed=0), lambda: FixedGroups(settings, 2, ["a"], seed=0)):
        with pytest.raises(ValueError, match="use OnlineAllocator"):
            make()
