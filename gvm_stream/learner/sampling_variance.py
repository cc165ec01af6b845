"""Measures what a variance target is about, from the gradients of single responses in all trained parameters.

Each distinct response takes a backward pass of its own, so only a random part of a batch is measured. The gradient is
the policy gradient with importance weights, but without clipping or penalties.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch.nn import Module

from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.learner.passes import PassPlanner
from gvm_stream.learner.variance import GradientSketch
from gvm_stream.sample import Sample, SampleGroup
from gvm_stream.wire.messages import MeasuredVariance

RESPONSES = (4, 64)
"""Bounds on the number of distinct responses after which no further group is measured."""
BATCHES = 2
"""Cost of a measurement within these bounds, in batches. Single responses share no prefix, and leave ranks idle."""


def affordable_responses(rows: Sequence[Sample], planner: PassPlanner) -> int:
    typical = sorted(rows, key=lambda row: row.length)[len(rows) // 2]
    return int(np.clip(BATCHES * planner.cost(rows) / planner.cost([typical]), *RESPONSES))


def measure_variance(
    groups: Sequence[SampleGroup],
    responses: int,
    uniform_size: float,
    model: Module,
    backward: Callable[[Sample], None],
    seed: int,
    proceed: Callable[[], None],
) -> MeasuredVariance | None:
    """Return None if no group has a gradient. `backward` adds a response's grad log pi to the gradient of `model`,
    which is empty before and afterwards. `proceed` is that of `Ranks`."""
    sketch, gradients, totals, passes, count = GradientSketch(model.parameters(), seed), [], np.zeros(2), 0, 0
    for group in random.Random(seed).sample(groups, len(groups)):
        if passes >= responses and count > 1:
            break
        count += 1
        rollouts = [sample for sample in group.rollouts if sample.num_loss_tokens]
        if not any(sample.score_weight for sample in rollouts):
            continue
        distinct = {}
        for response, sample in {_identity(sample): sample for sample in rollouts}.items():
            backward(sample)
            distinct[response] = group.weight * sketch()
            model.zero_grad()
        passes += len(distinct)
        proceed()
        scores = [distinct[_identity(sample)] for sample in rollouts]
        coefficients, rewards, won = np.array([(s.score_weight, s.reward, s.success) for s in rollouts], float).T
        totals += SampledGroup(coefficients, rewards, won > 0, group.prior).by_products(
            sketch.products(scores), uniform_size
        )
        gradients.append(scores[0].new_tensor(coefficients) @ torch.stack(scores))
    if not gradients or not np.isfinite(totals).all():
        return None
    (sampling, uniform), products = totals.tolist(), sketch.products(gradients)
    total = float(count * products.trace() - products.sum()) / (count - 1) if count > 1 else sampling
    return MeasuredVariance(sampling=sampling, uniform=uniform, between_prompts=total - sampling)


def _identity(sample: Sample) -> bytes:
    return sample.response_ids.tobytes() + sample.versions.tobytes()
