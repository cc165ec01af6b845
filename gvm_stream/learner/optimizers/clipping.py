"""Gradient norm clipping, at a given limit or of outliers alone."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from statistics import median
from typing import Any, Literal

import msgspec
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grads_with_norm_, get_total_norm

OUTLIER, WINDOW = 5.0, 50
"""With `learner.max_grad_norm = "auto"`, the limit is this multiple of the median norm of so many last updates."""


class GradientClipping:
    """Every rank sees the same norms, and so has the same limit."""

    def __init__(self, max_norm: float | Literal["auto"]) -> None:
        self._max_norm, self._norms = max_norm, deque[float](maxlen=WINDOW)

    def clip(self, parameters: Iterable[nn.Parameter]) -> float:
        """Clip the gradient, and return its norm before that."""
        if self._max_norm != "auto":
            return clip_gradient(parameters, self._max_norm)
        norm = clip_gradient(parameters, OUTLIER * median(self._norms or [math.inf]))
        if 0 < norm < math.inf:
            self._norms.append(norm)
        return norm

    def state_dict(self) -> dict[str, Any]:
        return {"grad_norms": msgspec.msgpack.encode([*self._norms])} if self._max_norm == "auto" else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "grad_norms" in state:
            self._norms = deque(msgspec.msgpack.decode(state["grad_norms"], type=list[float]), WINDOW)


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
