"""Gradient norm clipping."""

from __future__ import annotations

import math
from collections.abc import Iterable

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grads_with_norm_, get_total_norm


def clip_gradient(parameters: Iterable[nn.Parameter], max_norm: float) -> float:
    """Scale the gradient to a norm of at most `max_norm` and return the norm before that. A gradient whose norm is not
    finite is not changed."""
    parameters = list(parameters)
    total: Tensor = get_total_norm([p.grad for p in parameters if p.grad is not None])
    if isinstance(total, DTensor):  # the norm over all ranks
        total = total.full_tensor()
    norm = float(total)
    if max_norm < norm + 1e-6 < math.inf:  # below, torch would multiply every gradient by 1
        clip_grads_with_norm_(parameters, max_norm, total)
    return norm
