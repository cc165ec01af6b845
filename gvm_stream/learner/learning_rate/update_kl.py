"""KL divergence between the policy before and after one optimiser step, on responses that the step did not train on.

The learner computes both distributions itself, at the same prefixes. So neither lag nor an engine's log-probs enter,
and no token is sampled for the estimate. Both are computed in float32 where the model allows it. Elsewhere, the KL that
rounding adds is subtracted.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

import torch
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from transformers import PreTrainedModel

from gvm_stream.config import Config
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.learning_rate.measured_lr import Movement
from gvm_stream.learner.precision.full_precision import full_precision
from gvm_stream.learner.step.forward_backward import PackedStep
from gvm_stream.models.forward import response_states
from gvm_stream.models.lm_head import head_of
from gvm_stream.models.loading import compute_device
from gvm_stream.models.logprobs import likeliest_tokens, token_logprobs
from gvm_stream.models.precision import autocast, dithered, fast_products
from gvm_stream.models.prefix_sharing import keep_attention_fused
from gvm_stream.stream.sizing.memory_needs import measures_in_float32

TOP_K = 64
"""Number of likeliest tokens that are compared one by one. All others count as one token."""
MIN_PROBABILITY = 1e-6
"""Smallest probability of all other tokens that float32 can tell from 0."""
ROUNDING_ERROR, STANDARD_ERRORS = 0.25, 2.0
"""Error of the KL that is subtracted for rounding: a share of it, plus a multiple of its standard error."""


class Distributions(NamedTuple):
    """The policy at the N response tokens of one micro-batch."""

    token_ids: Tensor
    """The likeliest tokens, [N, K]."""
    probabilities: Tensor
    """Probabilities of these tokens, and of all others together, float64 [N, K + 1]."""
    entropy: float
    """Sum of the entropies, in nats."""


class UpdateKl:
    """One measurement, created before the step. All ranks must take part."""

    def __init__(
        self, config: Config, model: PreTrainedModel, ranks: Ranks, probe: PackedStep, on_progress: Callable[[], None]
    ) -> None:
        self._config, self._model, self._ranks, self._probe = config, model, ranks, probe
        self._exact, self._on_progress = measures_in_float32(config), on_progress
        if self._exact:
            keep_attention_fused(model, torch.float32, compute_device(model))
        self._tokens = sum(row.num_loss_tokens for part in probe.parts for row in part.rows)
        self._before = self._distributions()
        self._entropy = self._sum(sum(one.entropy for one in self._before)) / self._tokens
        self._rounding: Tensor | None = None
        """KL of each token between two roundings of the policy before the step; None in float32."""
        if not self._exact:
            with dithered(model, 0):
                self._rounding = self._divergences()

    def result(self) -> Movement:
        """Return how far the model has moved since this object was created."""
        moved, error = self._divergences(), 0.0
        if self._rounding is not None:
            moved, squares = moved - self._rounding, 2 * self._sum(self._rounding.square().sum())
            error = ROUNDING_ERROR * self._sum(self._rounding.sum()) + STANDARD_ERRORS * math.sqrt(squares)
        return Movement(max(self._sum(moved.sum()), 0.0) / self._tokens, self._entropy, error / self._tokens)

    def _divergences(self) -> Tensor:
        """Return KL(before || now) at each token of this rank."""
        now = self._distributions([one.token_ids for one in self._before])
        pairs = ((old.probabilities, new.probabilities) for old, new in zip(self._before, now, strict=True))
        return torch.cat([torch.zeros(0), *((p * (p / q).log() - p + q).sum(1).cpu() for p, q in pairs)])

    def _sum(self, own: float | Tensor) -> float:
        return sum(self._ranks.gather(float(own)))

    def _distributions(self, token_ids: Sequence[Tensor] = ()) -> list[Distributions]:
        found: list[Distributions] = []
        for batch in self._probe.micro_batches:
            with self._passes():
                hidden, weight, softcap = head_of(self._model, response_states(self._model, batch))
                if batch is not self._probe.idle:
                    top_k, scaling = min(TOP_K, len(weight)), (self._config.sampling.temperature, softcap)
                    ids = token_ids[len(found)] if token_ids else likeliest_tokens(hidden, weight, top_k, *scaling)
                    logprobs, entropies = token_logprobs(hidden, weight, ids, *scaling)
                    found.append(Distributions(ids, _with_rest(logprobs), float(entropies.sum())))
            self._on_progress()
        if isinstance(self._model, FSDPModule):
            self._model.reshard()
        return found

    @contextmanager
    def _passes(self) -> Iterator[None]:
        device = compute_device(self._model)
        learner = self._config.learner
        dtype = "float32" if self._exact else self._config.model.dtype
        uncompiled = learner.compile and learner.attention != "flex_attention"  # too few passes to pay for compiling
        with (
            torch.no_grad(),
            fast_products(device, dtype, self._model),
            autocast(device, dtype),
            full_precision(self._model, self._ranks) if self._exact else nullcontext(),
            torch.compiler.set_stance("force_eager") if uncompiled else nullcontext(),
        ):
            yield


def _with_rest(logprobs: Tensor) -> Tensor:
    top = logprobs.double().exp().clamp(min=torch.finfo(torch.float32).tiny)
    return torch.cat([top, (1 - top.sum(1, keepdim=True)).clamp(min=MIN_PROBABILITY)], 1)
