"""Measures the sampling variance of the gradient, from the gradients of single responses in all trained parameters.

Each distinct response takes a backward pass of its own, so only as many groups are measured as a share of the run's
time allows (`measured_groups.py`). The gradient is the policy gradient with importance weights, but without clipping or
penalties.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.statistics.grad_norm_proxy import grad_sq_norm_proxy
from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.config import Config
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.precision.loss_scale import LossScale
from gvm_stream.learner.step.forward_backward import ForwardBackward
from gvm_stream.learner.step.out_of_memory import MemoryGuard
from gvm_stream.learner.variance.gradient_noise import GradientSketch
from gvm_stream.learner.variance.measured_groups import GroupSampler, predicted_variances
from gvm_stream.models.loading import compute_device
from gvm_stream.models.precision import fast_products
from gvm_stream.sample import Sample, SampleGroup
from gvm_stream.stream.protocol.messages import MeasuredVariance

TIME_SHARE = 0.3
"""Share of the run's time for measuring, times `learner.measure_every`."""
FIRST_GROUPS, FIRST_FACTOR = 512, 3
"""Where the measurements calibrate the allocator, so many groups are measured with this multiple of the time."""
SPREAD = 8
"""Number of batches over which time that has been saved up is spent."""
MAX_RESPONSES = 64
"""Number of responses per batch beyond which more add little, since the batch itself is a sample."""


class TimeBudget:
    """A share of the time since its creation, which is spent on passes."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._counted = clock, clock()
        self._credit = self._pass_seconds = self._pass_tokens = 0.0

    def tokens(self, share: float, of_batch: float) -> float:
        """Add `share` of the time since the last call, and return the tokens that the next batch may measure. Until a
        pass has been timed, all `of_batch` tokens are taken to need as long as that time."""
        now = self._clock()
        elapsed, self._counted = now - self._counted, now
        self._credit += share * elapsed
        per_second = self._pass_tokens / self._pass_seconds if self._pass_tokens else of_batch / max(elapsed, 1e-9)
        return max(self._credit, 0.0) * per_second / SPREAD

    def spend(self, seconds: float, pass_seconds: float, pass_tokens: float) -> None:
        """Count the time of a measurement, of which `pass_seconds` went into passes."""
        self._credit -= seconds
        if pass_tokens:  # with a short memory, since the first passes are slow
            self._pass_seconds += pass_seconds - self._pass_seconds / SPREAD
            self._pass_tokens += pass_tokens - self._pass_tokens / SPREAD


class VarianceMeasurement:
    """All ranks call `measure` with the same groups, while the gradient of the model is empty."""

    def __init__(self, config: Config, passes: ForwardBackward, guard: MemoryGuard, ranks: Ranks) -> None:
        allocation, every = config.allocation, config.learner.measure_every
        relative = (allocation.has_target or allocation.budget == "variance") and allocation.coefficient == "rloo"
        self._share = TIME_SHARE / every if every and relative else 0.0
        self._calibrates = allocation.policy == "adaptive" and bool(allocation.variance_target)
        self._uniform_size, self._dtype = max(allocation.rollouts_per_prompt, 2), config.model.dtype
        self._passes, self._guard, self._ranks = passes, guard, ranks
        self._budget, self._sampler = TimeBudget(), GroupSampler()
        self._loss_scale = LossScale(self._dtype)
        """It is not that of the steps, which must not depend on how much there is time to measure."""

    def measure(
        self, batch: Sequence[SampleGroup], step: int, on_progress: Callable[[], None]
    ) -> MeasuredVariance | None:
        """Return the variances of a batch; None if no group has a gradient, or the run does not measure."""
        if not self._share:
            return None
        started, pass_cost = time.monotonic(), self._passes.planner.pass_cost
        usable = ((group, [sample for sample in group.rollouts if sample.num_loss_tokens]) for group in batch)
        groups = [_UsableGroup(group, rollouts) for group, rollouts in usable if rollouts]
        lengths = [[pass_cost + sample.length for sample in group.distinct().values()] for group in groups]
        costs = np.array([*map(sum, lengths)], float)
        first = self._calibrates and self._sampler.drawn < FIRST_GROUPS
        share = max(self._share, min(first * FIRST_FACTOR * self._share, TIME_SHARE))
        most = MAX_RESPONSES * max(map(max, lengths), default=0)
        budget = self._ranks.share(min(self._budget.tokens(share, costs.sum()), most))
        predicted = np.array([group.predicted(self._uniform_size) for group in groups])
        if not (draw := self._sampler.draw(predicted, costs, budget, step)):
            return None
        drawn, measured = time.monotonic(), (np.zeros((0, 2)), np.zeros((0, 0)))
        if chosen := [groups[index] for index in draw.drawn]:
            with self._passes.rounded.in_use():
                measured = self._guard.run(lambda: self._variances(chosen, step, on_progress))
        found, ended = draw.estimate(*measured), time.monotonic()
        self._budget.spend(ended - started, ended - drawn, costs[draw.drawn].sum())
        return found if math.isfinite(found.sampling + found.uniform + found.between_prompts) else None

    def _variances(
        self, groups: Sequence[_UsableGroup], seed: int, on_progress: Callable[[], None]
    ) -> tuple[Floats, Floats]:
        """Return the arguments of `GroupDraw.estimate`."""
        model, variances, gradients = self._passes.model, [], []
        sketch = GradientSketch(model.parameters(), seed)
        for group in groups:
            distinct, sampled = {}, group.sampled()
            for response, sample in group.distinct().items():
                score = self._loss_scale.run(partial(self._score, sample, sketch, on_progress), self._overflowed)
                distinct[response] = group.group.weight * score
            self._ranks.proceed()
            scores = [distinct[_identity(sample)] for sample in group.rollouts]
            variances.append(sampled.by_products(sketch.products(scores), self._uniform_size))
            gradients.append(scores[0].new_tensor(sampled.coefficients) @ torch.stack(scores))
        return np.array(variances), sketch.products(gradients)

    def _score(
        self, sample: Sample, sketch: GradientSketch, on_progress: Callable[[], None], loss_scale: float
    ) -> torch.Tensor:
        """Return the sketch of grad log pi of one response."""
        model = self._passes.model
        with fast_products(compute_device(model), self._dtype, model):
            self._passes.add_score(sample, on_progress, loss_scale)
        score = sketch() / loss_scale
        model.zero_grad()
        return score

    def _overflowed(self, score: torch.Tensor) -> bool:
        finite = bool(score.isfinite().all())
        self._ranks.proceed()
        return not all(self._ranks.gather(finite))


class _UsableGroup(NamedTuple):
    group: SampleGroup
    rollouts: list[Sample]
    """Those that have a gradient."""

    @property
    def gap(self) -> float:
        return self.group.scale.gap if self.group.scale else 0.0

    def distinct(self) -> dict[bytes, Sample]:
        return {_identity(sample): sample for sample in self.rollouts}

    def predicted(self, uniform_size: float) -> list[float]:
        rows = [(s.score_weight, s.reward, grad_sq_norm_proxy(s.logprobs[s.loss_mask])) for s in self.rollouts]
        surprise = self.group.prior[bool(self.rollouts[0].success)] / (sum(self.group.prior) + 1)
        return [self.group.weight**2 * one for one in predicted_variances(rows, surprise, self.gap, uniform_size)]

    def sampled(self) -> SampledGroup:
        rows = [(one.score_weight, one.reward, one.success, one.mean_weight) for one in self.rollouts]
        (coefficients, rewards, won, weights), first = np.array(rows, float).T, self.rollouts[0]
        probability = math.exp(min(first.logprobs[first.loss_mask].sum(), 0))
        return SampledGroup(coefficients, rewards, won > 0, self.group.prior, weights, self.gap, probability)


def _identity(sample: Sample) -> bytes:
    return sample.response_ids.tobytes() + sample.versions.tobytes()
