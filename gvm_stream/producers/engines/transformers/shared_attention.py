"""Attention of one new token of each request, to the shared prefixes and to the request's own slot."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor, nn

from gvm_stream.models.lm_head import capped
from gvm_stream.producers.engines.transformers.slot_cache import SlotCache


class SharedAttention(NamedTuple):
    """Decode attention for `sharing.hook_attention`. The shared keys are read once for all requests (as in Hydragen,
    arXiv 2402.05099), and no keys are repeated for the heads of a group."""

    cache: SlotCache
    addresses: Tensor
    """Cache addresses of the S shared tokens."""
    mask: Tensor
    """Additive attention mask for the shared tokens and then the W columns of the slots, float32 [n, 1, 1, S + W]."""

    def __call__(
        self,
        name: str,
        kernel: object,
        module: nn.Module,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        *,
        scaling: float,
        softcap: float | None = None,
        s_aux: Tensor | None = None,
        **options: object,
    ) -> Tensor:
        """Return [n, 1, heads, size] for queries [n, heads, 1, size]. Scores are float32 in a model of any type."""
        (count, heads, _, size), groups = query.shape, key.shape[1]
        queries = query.float().reshape(count, groups, -1, size) * scaling
        scores, first = queries @ key.float().mT, len(self.addresses)
        if first:
            shared_keys, shared_values = self.cache.read(self.addresses)
            scores = torch.cat([torch.einsum("ngqd,gsd->ngqs", queries, shared_keys.float()), scores], -1)
        scores = capped(scores, softcap or 0.0).add_(self.mask)
        if s_aux is not None:  # attention sinks
            scores = torch.cat([scores, s_aux.float().view(1, groups, -1, 1).expand(count, -1, -1, -1)], -1)
        weights = scores.softmax(-1).to(value.dtype)
        output = weights[..., first : first + value.shape[2]] @ value
        if first:
            output += torch.einsum("ngqs,gsd->ngqd", weights[..., :first], shared_values)
        return output.view(count, 1, heads, -1)
