"""Measures the sampling variance of the gradient, from the gradients of single responses in all trained parameters.

Each distinct response takes a backward pass of its own, so only a random part of a batch is measured. The gradient is
the policy gradient with importance weights, but without clipping or penalties.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch.nn import Module

from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.config import Config
from gvm_stream.learner.passes import PassPlanner
from gvm_stream.learner.variance import GradientSketch
from gvm_stream.sample import Sample, SampleGroup
from gvm_stream.wire.messages import MeasuredVariance

RESPONSES = (4, 64)
"""Bounds on the number of distinct responses after which no further group is measured."""
BATCHES, BATCHES_OF_ADAPTIVE = 2, 0.25
"""Cost of a measurement in batches, and that under the policy `adaptive`, which measures in every run. Single responses
share no prefix, and leave ranks idle."""


def responses_to_measure(config: Config, step: int, rows: Sequence[Sample], planner: PassPlanner) -> int:
    """Return the number of responses for a batch that is due; 0 for no measurement. Where the fewest cost too much,
    only the last of several such batches is measured, so that a short run does not pay for it."""
    allocation, (fewest, most) = config.allocation, RESPONSES
    if not (allocation.has_target or allocation.budget == "variance") or allocation.coefficient != "rloo":
        return 0
    typical = sorted(rows, key=lambda row: row.length)[len(rows) // 2]
    per_batch = planner.cost(rows) / planner.cost([typical])
    if allocation.policy != "adaptive":
        return int(np.clip(BATCHES * per_batch, fewest, most))
    affordable = BATCHES_OF_ADAPTIVE * per_batch
    skipped = (step // config.learner.measure_every + 1) % math.ceil(fewest / affordable)
    return 0 if skipped else int(np.clip(affordable, fewest, most))


def measure_variance(
    groups: Sequence[SampleGroup],
    responses: int,
    uniform_size: float,
    model: Module,
    backward: Callable[[Sample], None],
    seed: int,
    proceed: Callable[[], None],
) -> MeasuredVariance | None:
    """Return the measured gradient variances of a batch, or None if no group has a gradient.

    `backward` adds a response's grad log pi to the gradient of `model`,
    which is empty before and afterwards. `proceed` is that of `Ranks`."""
    sketch, gradients, totals, passes, count = GradientSketch(model.parameters(), seed), [], np.zeros(2), 0, 0
    for group in random.Random(seed).sample(groups, len(groups)):
        if passes >= responses and count > 1:
            break
        count += 1
        rollouts = [sample for sample in group.rollouts if sample.num_loss_tokens]
        rows = [(sample.score_weight, sample.reward, sample.success, sample.mean_weight) for sample in rollouts]
        coefficients, rewards, won, weights = np.array(rows, float).reshape(-1, 4).T
        sampled = SampledGroup(
            coefficients, rewards, won > 0, group.prior, weights, group.scale.gap if group.scale else 0.0
        )
        if not sampled.has_variance(uniform_size):
            continue
        distinct = {}
        for response, sample in {_identity(sample): sample for sample in rollouts}.items():
            backward(sample)
            distinct[response] = group.weight * sketch()
            model.zero_grad()
        passes += len(distinct)
        proceed()
        scores = [distinct[_identity(sample)] for sample in rollouts]
        totals += sampled.by_products(sketch.products(scores), uniform_size)
        gradients.append(scores[0].new_tensor(coefficients) @ torch.stack(scores))
    if not gradients or not np.isfinite(totals).all():
        return None
    (sampling, uniform), products = totals.tolist(), sketch.products(gradients)
    total = float(count * products.trace() - products.sum()) / (count - 1) if count > 1 else sampling
    return MeasuredVariance(sampling=sampling, uniform=uniform, between_prompts=total - sampling)


def _identity(sample: Sample) -> bytes:
    return sample.response_ids.tobytes() + sample.versions.tobytes()
