"""PGPO (Ye et al., arXiv 2604.01840): within a response, moves the advantage to the tokens that depend on the images.

Switch it on with `run.methods = ["gvm_stream.methods.pgpo:Pgpo"]`.

A token's dependency is the k3 estimate of the KL divergence between the passes with and without images, at the current
weights. Its log(1 + x) is scaled to I in [0, 1] within the response. The weight is I / tau below tau, and 1 + beta (I -
tau) / (1 - tau) above, normalised to the mean 1. These are the paper's formulas as the reproduction
https://github.com/zsxm1998/awesome-perception-aware-rlvr states them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gvm_stream.estimators.losses import MAX_LOG_RATIO, Gspo, Gvpo, Holder
from gvm_stream.estimators.routed import Rspo
from gvm_stream.methods.base import Forward, LearnerMethod

if TYPE_CHECKING:
    from torch import Tensor

    from gvm_stream.models.packing import MicroBatch


class Pgpo(LearnerMethod):
    needs_rows = False
    threshold = 0.4
    """Dependency, scaled to [0, 1] within a response, below which a token loses weight (tau)."""
    boost = 2.0
    """Weight that the most dependent token has more than one at the threshold, which has 1 (beta)."""

    def validate(self) -> None:
        if not self.config.data.images:
            raise ValueError("run.methods has Pgpo, which weights tokens by the images; expected data.images = true")
        if isinstance(self.loss, Gspo | Gvpo | Holder | Rspo) or self.loss.taught:
            raise ValueError(
                f'run.methods has Pgpo, and learner.loss = "{self.config.learner.loss}"; expected a policy gradient by '
                'tokens, such as "pg" or "ppo_clip"'
            )

    @contextmanager
    def around_forward(self, forward: Forward) -> Iterator[None]:
        batch = forward.batch
        blind = self.logprobs_without_images(batch)
        yield
        has_images = (batch.token_ids < 0).any(1, keepdim=True)
        weights = self.weights((blind - forward.responses.logprobs.detach()) * has_images, batch.mask)
        forward.responses = dataclasses.replace(forward.responses, advantages=forward.responses.advantages * weights)

    def logprobs_without_images(self, batch: MicroBatch) -> Tensor:
        """Return the log-probs [B, T] if no token attends to an image token. These are left out, and the others keep
        their positions."""
        import torch

        from gvm_stream.models.forward import layouts_of, response_scores, response_states
        from gvm_stream.models.packing import micro_batch

        model, samples = self.learner.model, batch.samples
        layouts = [layout[one.token_ids >= 0] for layout, one in zip(layouts_of(model, batch), samples, strict=True)]
        text = micro_batch(
            [replace(one, prompt_ids=one.prompt_ids[one.prompt_ids >= 0]) for one in samples], batch.mask.device
        )
        with torch.no_grad():
            states = response_states(model, text, layouts)
            logprobs = response_scores(model, text, states, self.config.sampling.temperature).logprobs
        torch.clear_autocast_cache()  # older torch would reuse these casts, which have no gradient
        return logprobs

    def weights(self, log_ratio: Tensor, mask: Tensor) -> Tensor:
        """Return token weights [B, T] with the mean 1 in each response, from the log-probs without images minus those
        with them. Where all tokens depend alike, as in a response of one token, all weights are 1."""
        log_ratio = log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)
        dependency = (log_ratio.expm1() - log_ratio).log1p()  # of the k3 estimate of the KL divergence
        above_least = (dependency - dependency.where(mask, float("inf")).amin(1, keepdim=True)).where(mask, 0.0)
        scaled = (above_least / above_least.amax(1, keepdim=True)).nan_to_num(1.0)
        boosted = 1 + self.boost * (scaled - self.threshold) / (1 - self.threshold)
        weights = boosted.where(scaled >= self.threshold, scaled / self.threshold) * mask
        return weights * mask.sum(1, keepdim=True) / weights.sum(1, keepdim=True)
