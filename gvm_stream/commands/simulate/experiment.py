"""Simulation of one policy in one world."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.settings import Settings
from gvm_stream.commands.simulate.drive import drive
from gvm_stream.commands.simulate.measure import Measurement, measure, oracle_over_uniform
from gvm_stream.commands.simulate.world import World, WorldSettings


@dataclass(frozen=True)
class ExperimentResult:
    measured: Measurement
    oracle_over_uniform: float
    predicted: float
    """Predicted variance relative to uniform group sizes: the ratio of the means of V / (n - offset), where V is the
    allocator's last estimate."""
    shadow_gain: float | None


def experiment(
    settings: Settings, world_settings: WorldSettings, *, steps: int, slots: int, seed: int
) -> ExperimentResult:
    """Simulate `steps` steps with an allocator and return the measurements. Figures that compare prompt by prompt are
    NaN if steps do not have all prompts."""
    world = World(world_settings, seed)
    allocator = OnlineAllocator(settings, seed=seed)
    allocator.add(world.ids, [world_settings.prompt_tokens] * world_settings.prompts)
    allocator.start(0)
    measured = measure(world, drive(allocator, world, steps=steps, slots=slots))
    if not measured.whole:
        return ExperimentResult(measured, np.nan, np.nan, allocator.gain.gain)
    uniform = settings.budget.rollouts
    estimated = np.array([allocator.explain(prompt).variance for prompt in world.ids])
    left = (estimated / np.maximum(measured.rollouts - world.offset, 1)).mean()
    return ExperimentResult(
        measured=measured,
        oracle_over_uniform=oracle_over_uniform(world, uniform, settings.min_rollouts, settings.max_rollouts),
        predicted=float(left / (estimated / (uniform - world.offset)).mean()),
        shadow_gain=allocator.gain.gain,
    )
