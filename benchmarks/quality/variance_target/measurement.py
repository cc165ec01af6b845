"""How well can the default's variance be measured? From the tables that `freeze` has left in KEEP.

python -m benchmarks.quality.variance_target.measurement KEEP [tiny spans] [--runs 200] [--batches 120] [--json]

Runs are drawn, batch by batch, from 1,200 batches of the real allocator. So the exact value is known: the squared error
of all these batches over the exact variance of equal groups. For each way of measuring, the figure is the relative
error that 95 % of the runs stay within. The learner's way also gets its margin, and how often that covers the value.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from pathlib import Path

import msgspec
import numpy as np

from benchmarks.common.report import finish, parser, say
from benchmarks.quality.variance_target.adaptive import MODELS, SCARCE, TARGETS, FrozenBatch, batches
from benchmarks.quality.variance_target.draws import Exact
from benchmarks.quality.variance_target.frozen import load
from gvm_stream.broker.history.variance import pooled
from gvm_stream.learner.variance.measured_groups import GroupDraw, GroupSampler
from gvm_stream.stream.protocol.messages import RelativeVariance

SEEDS, BATCHES, SIZE = 10, 120, TARGETS[None]


def without_further_passes(batch: FrozenBatch) -> list[float]:
    """Return the two variances by the exact norms of the trained responses, with the proxy for the others. Then return
    them by the gradients of whole groups, with the control groups for the equal ones. Both are the best case."""
    by_norms, by_groups = np.zeros(2), np.zeros(2)
    norms = [(one.products.diagonal(), one.proxies, one.sampled.coefficients != 0) for one in batch.groups]
    exact, proxy, trained = np.concatenate(norms, axis=1)
    unit = exact @ trained / (proxy @ trained or 1)
    for group, (exact, proxy, trained), measured in zip(batch.groups, norms, batch.measured, strict=True):
        found, coefficients = group.sampled.by_norms(np.where(trained, exact, unit * proxy), SIZE, 1), group.sampled[0]
        by_norms += found.variance, sum(found.uniform)
        by_groups += coefficients @ group.products @ coefficients, group.control * measured[1]
    weights = np.array([group.weight**2 for group in batch.groups])
    return [*by_norms, *by_groups, weights @ [group.control for group in batch.groups], weights.sum()]


def at_random(batch: FrozenBatch, budget: float, rng: np.random.Generator) -> GroupDraw:
    usable = batch.predicted.any(1)
    probability = min(budget / (usable @ batch.costs), 1)
    drawn = np.flatnonzero(usable & (rng.random(len(usable)) < probability))
    return GroupDraw(drawn, np.full(len(drawn), probability), batch.predicted, 1.0)


def with_further_passes(
    run: Sequence[FrozenBatch], factor: float, rng: np.random.Generator
) -> dict[str, RelativeVariance]:
    sampler, found = GroupSampler(), {}
    draws = [(batch, draw) for batch in run if (draw := batch.draw(sampler, rng.integers(2**32), factor))]
    budget = np.mean([batch.costs[draw.drawn].sum() for batch, draw in draws])
    randomly = [(batch, at_random(batch, budget, rng)) for batch, _ in draws]
    for name, chosen in (("random", randomly), ("by_prediction", draws)):
        measured = [batch.measure(draw) for batch, draw in chosen]
        found[name] = pooled(1, None, [msgspec.structs.replace(one, predicted=None) for one in measured])
        found[f"{name}_with_control_variate"] = pooled(1, None, measured, chosen=True)
    return found


def compare(prompts: Sequence[Exact], runs: int, length: int) -> dict[str, float]:
    pool = [batch for seed in range(SEEDS) for batch in islice(batches(prompts, None, 100 + seed), BATCHES)]
    exact = sum(batch.error for batch in pool) / sum(batch.uniform for batch in pool)
    free, rng = np.array([*map(without_further_passes, pool)]), np.random.default_rng(0)
    estimates, own = {"backward_pass_norms": [], "whole_batches": []}, {1: [], SCARCE: []}
    for chosen in rng.integers(len(pool), size=(runs, length)):
        sampling, uniform, total, of_controls, controls, every = free[chosen].sum(0)
        estimates["backward_pass_norms"].append(sampling / uniform)
        estimates["whole_batches"].append(total / every * controls / of_controls)
        ways = {factor: with_further_passes([pool[i] for i in chosen], factor, rng) for factor in own}
        for name, found in ways[1].items():
            estimates.setdefault(name, []).append(found.measured or 0.0)
        for factor, found in ways.items():
            own[factor].append(found["by_prediction_with_control_variate"])
    figures = {name: np.quantile(abs(np.array(values) - exact), 0.95) / exact for name, values in estimates.items()}
    for suffix, found in zip(("", "_if_scarce"), own.values(), strict=True):
        values, margins = np.array([(one.measured, one.margin) for one in found if one.margin]).T
        figures[f"median_margin{suffix}"] = np.median(margins) / exact
        figures[f"covered{suffix}"] = np.mean(abs(values - exact) <= margins)
        figures[f"mean_over_exact{suffix}"] = values.mean() / exact
    return {name: round(float(value), 3) for name, value in (figures | {"exact": exact}).items()}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("keep", type=Path)
    arguments.add_argument("models", nargs="*", default=MODELS)
    arguments.add_argument("--runs", type=int, default=200)
    arguments.add_argument("--batches", type=int, default=BATCHES)
    options, result = arguments.parse_args(), {}
    for name in options.models:
        prompts = [*map(Exact, load(options.keep / f"{name}.frozen"))]
        result[name] = compare(prompts, options.runs, options.batches)
        say(f"{name}: {result[name]}")
    finish(result, as_json=options.json)


if __name__ == "__main__":
    main()
