"""Does the adaptive rule meet its target? From the tables that `freeze` has left in KEEP.

python -m benchmarks.quality.variance_target.adaptive KEEP [tiny spans] [--seeds 8] [--json]
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import truediv
from pathlib import Path

import numpy as np

from benchmarks.common.report import finish, parser
from benchmarks.quality.variance_target.__main__ import interval
from benchmarks.quality.variance_target.draws import Exact, fixed_variance, play, started
from benchmarks.quality.variance_target.frozen import load
from gvm_stream.allocator import Rollouts, Settings

BATCHES = 40
TARGETS = {None: 2, 1: 4, 0.5: 4}
"""The size of the equal groups that each target refers to, as in the recipe. None is the rule's own target."""


def batches(prompts: Sequence[Exact], target: float | None, seed: int) -> Iterator[tuple[float, ...]]:
    """Yield for each batch its squared error, the variance that its target allows, that of equal groups, and its
    rollouts per prompt."""
    size, rng = TARGETS[target], np.random.default_rng(seed)
    settings = Settings(policy="adaptive", variance_target=target, budget=Rollouts(rollouts=size), max_lag=0)
    allocator = started(prompts, settings, seed)
    shape = BATCHES, settings.max_rollouts
    for drawn in np.stack([rng.choice(len(one.gradient), shape, p=one.responses.probabilities) for one in prompts], 1):
        groups, error, uniform = play(prompts, allocator, drawn), 0.0, 0.0
        for group in groups:
            prompt = prompts[place := int(group.prompt)]
            indices, coefficients = zip(*((member.index, member.coefficient) for member in group.members), strict=True)
            estimate = prompt.estimate(drawn[place, indices], coefficients)
            error += group.weight**2 * prompt.squared(estimate - prompt.gradient)
            uniform += group.weight**2 * fixed_variance([prompt], size)
        allowed = allocator.monitor.variance_meter.target * uniform
        yield error, allowed, uniform, np.mean([len(group.members) for group in groups])


def measure(prompts: Sequence[Exact], target: float | None, seeds: Sequence[int]) -> dict[str, list[float]]:
    error, allowed, uniform, sizes = np.moveaxis([[*batches(prompts, target, seed)] for seed in seeds], -1, 0)
    return {
        "variance_over_target": interval(truediv, error, allowed),
        "variance_over_equal_groups": interval(truediv, error, uniform),
        "rollouts_per_prompt": interval(float, sizes),
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("keep", type=Path)
    arguments.add_argument("models", nargs="*", default=["tiny", "spans"])
    arguments.add_argument("--seeds", type=int, default=8)
    options, result = arguments.parse_args(), {}
    for name in options.models:
        prompts, seeds = [*map(Exact, load(options.keep / f"{name}.frozen"))], range(100, 100 + options.seeds)
        result[name] = {str(target or "default"): measure(prompts, target, seeds) for target in TARGETS}
    finish(result, as_json=options.json)


if __name__ == "__main__":
    main()
