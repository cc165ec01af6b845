"""Distributions over the tokens that top-k, top-p and min-p have kept at sampling (arXiv 2512.02556).

The kept tokens of N positions are int64 [N, K], padded with -1. A row of -1 stands for the whole vocabulary, as for a
demonstration. The set is a constant of the gradient, so the logit of a token outside it has none.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from gvm_stream.sample import KeptTokens, Sample


def kept_ids(samples: Sequence[Sample], device: torch.device) -> Tensor | None:
    """Return the kept tokens at the loss tokens of the samples; None if no sample was truncated."""
    if all(sample.kept is None for sample in samples):
        return None
    nothing = np.zeros(0, np.int32)
    parts = [(one.kept or KeptTokens(nothing, np.zeros_like(one.response_ids)))[one.loss_mask] for one in samples]
    counts = np.concatenate([part.counts for part in parts])
    ids = np.full((len(counts), counts.max(initial=1)), -1, np.int32)
    ids[np.arange(ids.shape[1]) < counts[:, None]] = np.concatenate([part.ids for part in parts])
    return torch.from_numpy(ids).to(device, non_blocking=True).long()


def normalised(sampled: Tensor, entropies: Tensor, of_kept: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
    """Return the log-probs of the sampled tokens and, without a gradient, the entropies within the kept tokens, [N]
    each. Given are both over the whole vocabulary, and the log-probs [N, K] at the places of `kept`."""
    truncated = kept[:, 0] >= 0
    of_kept = of_kept.masked_fill((kept < 0) & truncated[:, None], -torch.inf)
    within = torch.special.entr(of_kept.detach().softmax(1)).sum(1)
    return sampled - of_kept.logsumexp(1).where(truncated, 0.0), within.where(truncated, entropies.detach())


def restricted(logits: Tensor, kept: Tensor | None, first: int = 0) -> Tensor:
    """Return logits [N, W] of the tokens from `first` on, with -inf for those that were not kept."""
    if kept is None:
        return logits
    width, columns = logits.shape[1], kept - first
    outside = (kept[:, :1] >= 0).repeat(1, width + 1)
    outside.scatter_(1, columns.where((columns >= 0) & (columns < width), width), False)
    return logits.masked_fill(outside[:, :width], -torch.inf)
