"""Every policy plans what it planned when its record was made, in each design and through each front end.

A record is a digest of the whole numbers (prompts, group sizes, members) and checksums of the floats (weights,
coefficients, priors), which are compared with a tolerance. After an intended change, make the records of one kind of
estimates again with `python -m tests.allocator.test_recorded_plans counts` (or `learned`).
"""

from __future__ import annotations

import json
import math
import sys
import zlib
from functools import partial
from random import Random

import numpy as np
import pytest

from gvm_stream.allocator import (
    BatchAllocator,
    Disposition,
    Features,
    FixedGroups,
    Log,
    OnlineAllocator,
    Rollouts,
    Scored,
    Settings,
    Tokens,
    Unscorable,
    Variance,
)
from gvm_stream.allocator.policies import POLICIES
from tests.support import ROOT

BATCHES = 8
IDS = [f"p{i}" for i in range(24)]
BUILT_IN = {name: kind for name, kind in POLICIES.items() if kind.__module__.startswith("gvm_stream.")}
NEEDED = {"raft_risk": {"coefficient": "raft"}, "gvm_two_stage": {"options": {"pilot": 4}}}
NOT_IN_FIXED_GROUPS = ("adaptive", "dapo", "cochran")
NOT_IN_BATCHES = (*NOT_IN_FIXED_GROUPS, "vade", "cures", "mmr1", "vi_curl")
VARIANTS = {
    "elimination unbiased": {"policy": "elimination", "options": {"unbiased": True}},
    "elimination reinforce": {"policy": "elimination", "coefficient": "reinforce"},
    "neyman log keep": {"objective": Log(), "keep": 4},
}
ONLINE_VARIANTS = {
    "neyman tokens": {"budget": Tokens(rollouts=8, tokens=400)},
    "neyman retirement": {"retire_alpha": 0.4, "dead_below": 0.3, "solved_above": 0.7, "readmit_versions": 3},
    "neyman drain": {"design": "sequential", "rounds_ahead": 1, "on_close": "drain"},
    "cochran variance": {"policy": "cochran", "budget": Variance(rollouts=8)},
}


class World:
    """Seeded outcomes, and the record of what an allocator made of them."""

    def __init__(self):
        self._random, self._whole, self._floats = Random(0).random, [], []

    def rollout(self, prompt):
        """Return reward (NaN for no verdict), tokens, squared gradient norm and entropy."""
        i, random = IDS.index(prompt), self._random
        reward, tokens = float(random() < (i / 23) ** 1.5), 10 + int(random() * (30 + 10 * (i % 7)))
        return math.nan if random() < 0.02 else reward, tokens, tokens * (0.5 + random()), random()

    def note(self, whole, floats=()):
        self._whole.append(whole)
        self._floats += [float(value) for value in floats]

    def record(self):
        floats = np.array(self._floats)
        sums = np.abs(floats).sum(), floats @ (1 + np.arange(len(floats)) % 7)
        return [f"{zlib.crc32(json.dumps(self._whole).encode()):08x}", *(float(f"{total:.10g}") for total in sums)]


def describe(allocator, settings):
    if settings.learns:
        allocator.describe(IDS, Features(labels={"kind": [str(i // 8) for i in range(len(IDS))]}))


def online(settings, world):
    allocator = OnlineAllocator(settings, seed=1)
    allocator.add(IDS, [5.0] * len(IDS))
    describe(allocator, settings)
    for step in range(BATCHES):
        while (groups := allocator.batch(step)) is None:
            for item in allocator.ask(16, step):
                reward, tokens, norm, entropy = world.rollout(item.prompt)
                spent = {"tokens": tokens, "seconds": 0.0}
                scored = Scored(reward=reward, oldest_version=step, grad_sq_norm=norm, entropy=entropy, **spent)
                allocator.tell(item.rollout_id, 0, Unscorable(reason="", **spent) if math.isnan(reward) else scored)
        for group in groups:
            whole = [group.prompt, group.planned, group.shadow, group.exit, [m.rollout_id for m in group.members]]
            world.note(whole, [group.weight, *group.prior, *(member.coefficient for member in group.members)])
        allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for g in groups for m in g.members]})
    for known in map(allocator.explain, IDS):
        world.note(known.status, [known.acceptance, known.variance, known.tokens])
    census = allocator.census()
    world.note(census.prompts, [allocator.gain.gain or 0, census.calibration_error, census.variance_target or 0])
    world.note(allocator.by_acceptance.table(), [allocator.variance])


def fixed_groups(settings, world):
    groups = FixedGroups(settings, 2, IDS, seed=1)
    describe(groups, settings)
    for _ in range(BATCHES):
        prompts = groups.step()
        rewards, tokens, _, entropies = np.array([[world.rollout(p), world.rollout(p)] for p in prompts]).T
        advantages, weights = groups.finish(rewards.T, tokens.T.astype(int), entropies=entropies.T)
        world.note(prompts, [*advantages.ravel(), *weights])


def batches(settings, world):
    allocator = BatchAllocator(settings, seed=1)
    describe(allocator, settings)
    for step in range(BATCHES):
        chosen = [IDS[i] for i in allocator.select(IDS, 8 if step % 2 else None)]
        prompts = np.repeat(chosen, allocator.sizes(chosen, 64 if step % 2 else None)).tolist()
        rewards, tokens, norms, _ = np.array([world.rollout(prompt) for prompt in prompts]).T
        advantages, weights = allocator.commit(prompts, rewards, tokens.astype(int), grad_sq_norms=norms)
        world.note(prompts, [*advantages, *weights])


def run(front_end, keys):
    world, usual = World(), {"budget": Rollouts(rollouts=8), "prompts_per_step": 8, "shadow_uniform": 0.2}
    front_end(Settings(steps=BATCHES, **{"policy": "neyman"} | usual | keys), world)
    return world.record()


def cases(estimates):
    found = [(name, keys, (online, fixed_groups, batches)) for name, keys in VARIANTS.items()]
    found += [(name, keys, (online,)) for name, keys in ONLINE_VARIANTS.items()]
    for name, kind in BUILT_IN.items():
        for design in kind.designs:
            others = [fixed_groups] * (name not in NOT_IN_FIXED_GROUPS) + [batches] * (name not in NOT_IN_BATCHES)
            keys = {"policy": name, "design": design, **NEEDED.get(name, {})}
            found.append((f"{name} {design}", keys, (online, *others * (design == "planned"))))
    return {
        f"{name} {front_end.__name__}": partial(run, front_end, keys | {"estimates": estimates})
        for name, keys, front_ends in found
        for front_end in front_ends
    }


def path_of(estimates):
    return ROOT / "tests" / "stored" / f"plans-{estimates}.json"


def agree(made, recorded):
    return made[0] == recorded[0] and made[1:] == pytest.approx(recorded[1:], rel=1e-7)


@pytest.mark.parametrize("estimates", ["counts", "learned"])
def test_plans_coefficients_and_estimates_are_the_recorded_ones(estimates):
    recorded, made = json.loads(path_of(estimates).read_text()), cases(estimates)
    assert made.keys() == recorded.keys()
    assert [name for name, case in made.items() if not agree(case(), recorded[name])] == []


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(case())}" for name, case in sorted(cases(sys.argv[1]).items())]
    path_of(sys.argv[1]).write_text("{\n" + ",\n".join(lines) + "\n}\n")
