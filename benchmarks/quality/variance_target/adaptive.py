"""Does the adaptive rule meet its target? From the tables that `freeze` has left in KEEP.

python -m benchmarks.quality.variance_target KEEP [tiny spans] [--seeds 8] [--batches 120] [--json]

The measurements of the learner calibrate the allocator, as in a run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import count, islice
from operator import truediv
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.report import finish, parser, say
from benchmarks.quality.variance_target.draws import Exact, fixed_variance, play, started
from benchmarks.quality.variance_target.frozen import load
from gvm_stream.allocator import ClosedGroup, Rollouts, Settings
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.broker.history.variance import VarianceHistory
from gvm_stream.learner.variance.measured_groups import GroupDraw, GroupSampler, predicted_variances
from gvm_stream.learner.variance.measured_variance import FIRST_FACTOR, FIRST_GROUPS
from gvm_stream.stream.protocol.messages import MeasuredVariance

MODELS = ["tiny", "spans", "smollm2", "noisy"]
TARGETS = {None: 2, 1: 4, 0.5: 4}
"""The size of the equal groups that each target refers to, as in the recipe. None is the default, without a target."""
MEASURED, SCARCE = 0.03, 0.2
"""Number of measured responses for each rollout, and a factor on it for tiny models, whose passes are mostly overhead.
The second is about what the time of `make run` allows."""


class FrozenGroup(NamedTuple):
    """Squared norms, products and variances include the weight of the group."""

    sampled: SampledGroup
    proxies: Floats
    products: Floats
    """Inner products of the scores of its rollouts."""
    weight: float
    control: bool


class FrozenBatch(NamedTuple):
    error: float
    """Squared distance of its gradient from the exact one."""
    uniform: float
    """Exact variance of equal groups."""
    groups: list[FrozenGroup]
    predicted: Floats
    costs: Floats
    """Number of distinct responses of each group."""
    measured: Floats
    """What the learner would measure in each group, [B, 2]."""

    @property
    def rollouts(self) -> int:
        return sum(len(group.products) for group in self.groups)

    def draw(self, sampler: GroupSampler, seed: int, factor: float) -> GroupDraw | None:
        """Draw `factor` times the responses of `MEASURED`."""
        return sampler.draw(self.predicted, self.costs, factor * MEASURED * self.rollouts, seed)

    def measure(self, draw: GroupDraw) -> MeasuredVariance:
        """Nothing here reads the variance between prompts."""
        return draw.estimate(self.measured[draw.drawn], np.eye(len(draw.drawn)))


def frozen_batch(
    prompts: Sequence[Exact], closed: Sequence[ClosedGroup], drawn: Sequence[Ints], size: int
) -> FrozenBatch:
    error, uniform, rows = 0.0, 0.0, []
    for group in closed:
        prompt, responses = prompts[place := int(group.prompt)], drawn[place][[one.index for one in group.members]]
        coefficients, rewards, weights = np.array(
            [(one.coefficient, one.reward, one.weight) for one in group.members]
        ).T
        error += group.weight**2 * prompt.squared(prompt.estimate(responses, coefficients) - prompt.gradient)
        uniform += group.weight**2 * fixed_variance([prompt], size)
        probability = float(np.exp(prompt.responses.logprobs[responses[0]].sum()))
        sampled = SampledGroup(coefficients, rewards, rewards > 0.5, group.prior, weights, 1.0, probability)
        proxies = group.weight**2 * np.take(prompt.proxies, responses)
        products = group.weight**2 * prompt.products[np.ix_(responses, responses)]
        surprise = group.prior[group.members[0].accepted] / (sum(group.prior) + 1)
        predicted = predicted_variances(np.column_stack([coefficients, rewards, proxies]).tolist(), surprise, 1.0, size)
        frozen = FrozenGroup(sampled, proxies, products, group.weight, group.shadow)
        rows.append((frozen, predicted, len({*responses}), sampled.by_products(products, size)))
    groups, *columns = zip(*rows, strict=True)
    return FrozenBatch(error, uniform, [*groups], *map(np.array, columns))


def interval(figure: Callable[..., float], *columns: Floats) -> list[float]:
    """Return a function of the means of columns [seeds, epochs], and half its interval by the jackknife over seeds."""
    means = np.array([column.mean(1) for column in columns])
    without = [figure(*np.delete(means, seed, 1).mean(1)) for seed in range(means.shape[1])]
    return [round(float(figure(*means.mean(1))), 3), round(float(2 * np.std(without) * (len(without) - 1) ** 0.5), 3)]


def batches(prompts: Sequence[Exact], target: float | None, seed: int, factor: float = 1) -> Iterator[FrozenBatch]:
    """Yield the batches of a new allocator, with `factor` times the measurements of `MEASURED`."""
    size, rng = TARGETS[target], np.random.default_rng(seed)
    settings = Settings(policy="adaptive", variance_target=target, budget=Rollouts(rollouts=size), max_lag=0)
    allocator, sampler, history = started(prompts, settings, seed), GroupSampler(), VarianceHistory()
    bounds = [one.responses.probabilities.cumsum()[:-1] for one in prompts]
    for step in count():
        drawn = [*map(np.searchsorted, bounds, rng.random((len(prompts), settings.max_rollouts)))]
        yield (batch := frozen_batch(prompts, play(prompts, allocator, drawn), drawn, size))
        if target and factor:
            draw = batch.draw(
                sampler, 10_000 * seed + step, factor * (FIRST_FACTOR if sampler.drawn < FIRST_GROUPS else 1)
            )
            history.add(allocator.monitor.variance_meter, draw and batch.measure(draw))
            allocator.planner.calibrate_variance(history.calibration())


def measure(runs: Sequence[Iterator[FrozenBatch]], target: float) -> dict[str, list[float]]:
    rows = [[(one.error, target * one.uniform, one.rollouts / len(one.groups)) for one in run] for run in runs]
    error, allowed, sizes = np.moveaxis(rows, -1, 0)
    half = error.shape[1] // 2
    return {
        "variance_over_target": interval(truediv, error, allowed),
        "in_the_second_half": interval(truediv, error[:, half:], allowed[:, half:]),
        "rollouts_per_prompt": interval(float, sizes),
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("keep", type=Path)
    arguments.add_argument("models", nargs="*", default=MODELS)
    arguments.add_argument("--seeds", type=int, default=8)
    arguments.add_argument("--first-seed", type=int, default=200)
    arguments.add_argument("--batches", type=int, default=120)
    arguments.add_argument("--factor", type=float, default=1, help="on the number of measurements; 0 for none")
    options, result = arguments.parse_args(), {}
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    for name in options.models:
        prompts, result[name] = [*map(Exact, load(options.keep / f"{name}.frozen"))], {}
        for target in filter(None, TARGETS):
            runs = (batches(prompts, target, seed, options.factor) for seed in seeds)
            result[name][target] = found = measure([islice(run, options.batches) for run in runs], target)
            say(f"{name}, target {target}: {found}")
    finish(result, as_json=options.json)


if __name__ == "__main__":
    main()
