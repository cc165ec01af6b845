"""Distinguishes the log-probs of a broken engine from those of an older policy, and from rounding."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from transformers import PreTrainedModel

from gvm_stream.config import Config, LearnerSection
from gvm_stream.learner.publishing.publisher import rounding_of
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.loading import compute_device
from gvm_stream.models.precision import autocast, fast_products
from gvm_stream.sample import Sample, SampleKind

DRIFT_FACTOR = 2.0
"""Margin on the measured drift, which comes from other rollouts than those that are judged."""
ROUNDINGS = 3.0
"""Multiple of the model's rounding in 16 bits to which the default limit rises."""


def on_policy_limit(config: Config, model: PreTrainedModel, mismatch: float) -> float:
    """Return `learner.max_logprob_mismatch`. Its default gives way to the model's rounding, which is measured only if
    `mismatch` exceeds it. All ranks must take part."""
    limit, device, dtype = config.learner.max_logprob_mismatch, compute_device(model), config.model.dtype
    if mismatch <= limit or not has_16_bits(dtype) or limit != LearnerSection().max_logprob_mismatch:
        return limit
    with fast_products(device, dtype), autocast(device, dtype, cache=False):
        return max(limit, ROUNDINGS * rounding_of(model, None, merged=False))


class MismatchLimit:
    """The largest mean difference between the learner's log-probs and those at sampling, in nats per token.

    `learner.max_logprob_mismatch` is the limit on policy, and is granted again for each batch of lag. Training can move
    short responses further than that. So a lagging batch above the limit gets a control: the batches that have been
    accepted since it was sampled are scored again, and their mismatch now is how far the policy has drifted.
    """

    def __init__(self, config: Config, measure: Callable[[Sequence[Sample]], float]) -> None:
        """`measure` returns the mismatch of samples under the current weights."""
        self._limit, self._measure = config.learner.max_logprob_mismatch, measure
        self._accepted: deque[tuple[Sequence[Sample], float]] = deque(maxlen=config.allocation.max_lag)
        """Recent batches, each with the mismatch that no control has explained."""

    def for_lag(self, rows: Sequence[Sample], mismatch: float, *, trained: bool) -> float:
        """Return what is added to the limit for rows with this mismatch. `trained` is false before the first update."""
        rows = [row for row in rows if row.kind is SampleKind.TRAINING] or rows
        lag, tokens = max(row.lag for row in rows), sum(row.num_loss_tokens for row in rows)
        limit = self._limit * (1 + sum(row.lag * row.num_loss_tokens for row in rows) / tokens)
        unexplained = 0.0
        if mismatch > limit and lag and trained:
            drifts = [abs(self._measure(control) - then) for control, then in [*self._accepted][-lag:]]
            unexplained = 0.0 if drifts else mismatch  # the first batch after a resume has no control, and is accepted
            limit += DRIFT_FACTOR * max(drifts, default=mismatch)
        if mismatch <= limit:
            self._accepted.append((rows, unexplained))
        return limit - self._limit if lag else 0.0
