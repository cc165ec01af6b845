"""Squared gradient norms of a generation batch, estimated from the log-probs that TRL computes anyway."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.statistics.grad_norm_proxy import grad_sq_norm_proxy


def grad_sq_norms(batch: Mapping[str, Any], logprobs: Any) -> Floats:
    """Return the norms [B] of TRL's `batch`, from the `logprobs` [B, T] of its completions; NaN if there are none.
    Tokens that the loss leaves out add nothing."""
    mask = batch["completion_mask"] * batch.get("tool_mask", 1) > 0
    if not (isinstance(logprobs, torch.Tensor) and logprobs.shape == mask.shape):
        return np.full(len(mask), np.nan)
    own = logprobs.detach().float().where(mask, 0).nan_to_num().clamp(max=0)  # vLLM may give NaN for a token
    return np.array([grad_sq_norm_proxy(row) for row in own.cpu().numpy()])


def norms_before_loss(batch: Mapping[str, Any]) -> Floats:
    """Return the norms [B] from the sampler's log-probs, or from those of the old policy; NaN if there are neither."""
    sampled = batch.get("sampling_per_token_logps")
    if sampled is not None and sampled.any():  # a rollout_func may fill in zeros
        return grad_sq_norms(batch, sampled)
    old, width = batch.get("old_per_token_logps"), batch["completion_mask"].size(1)
    if old is not None and old.size(1) > width:  # Unsloth moves the padding of a prompt behind its completion
        first = old.size(1) - width - (batch["prompt_mask"] == 0).sum(1, keepdim=True)
        old = old.gather(1, first.clamp(min=0) + torch.arange(width, device=old.device))
    return grad_sq_norms(batch, old)
