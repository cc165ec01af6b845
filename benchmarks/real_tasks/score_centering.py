"""Score centering (arXiv 2609.20807, appendix A.2) for `tuning`, which has the sampler's likeliest tokens at hand.

The loss `pg` with `weights = "mask"` drops tokens whose ratio is out of bounds, so its score no longer has mean 0 under
the sampler. That mean is subtracted, over the sampler's top tokens and with one ratio for all others.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar

import torch
from torch import Tensor

from gvm_stream.estimators.losses import PolicyGradient
from gvm_stream.methods import Forward, LearnerMethod

TOP_K = 8
KEYS = {"run.methods": [f"{__name__}:ScoreCentering"], "learner.loss_options": {"weights": "mask"}}


class ScoreCentering(LearnerMethod):
    needs_rows = False
    sampler: ClassVar[dict[tuple[int, int], tuple[Tensor, Tensor]]] = {}
    """Maps (rollout id, position in the response) to the sampler's top probabilities and their tokens."""

    @contextmanager
    def around_forward(self, forward: Forward) -> Iterator[None]:
        batch = forward.batch
        places = zip(batch.index[0].tolist(), batch.index[1].tolist(), strict=True)
        top = [self.sampler[batch.samples[row].rollout_id, position] for row, position in places]
        self._top, forward.candidate_ids = (torch.stack(column) for column in zip(*top, strict=True))
        yield

    def loss_terms(self, terms: Tensor, forward: Forward) -> Tensor:
        loss, mask = self.loss, forward.batch.mask
        assert isinstance(loss, PolicyGradient)
        logprobs, q = forward.candidate_logprobs[mask], self._top
        p = logprobs.detach().exp()
        rest = (1 - p.sum(-1, keepdim=True)).clamp(min=0) / (1 - q.sum(-1, keepdim=True)).clamp(min=1e-30)
        kept, rest_kept = (((ratio >= loss.low) & (ratio <= loss.high)).float() for ratio in (p / q, rest))
        mean = ((kept - rest_kept) * p * logprobs).sum(-1)
        return terms + forward.responses.advantages * torch.zeros_like(terms).masked_scatter(mask, mean)
