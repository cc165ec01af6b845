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
MIN_NORMS = 3
"""Number of earlier norms whose median withstands an outlier. With fewer, nothing is clipped."""


class GradientClipping:
    """Every rank sees the same norms, and so has the same limit.

    An outlier must be one among all updates, and also among those that train on the same outcomes. If successes or
    failures are rare, most updates have only the small terms of the loss, and the few others have all the signal.
    """

    def __init__(self, max_norm: float | Literal["auto"]) -> None:
        self._max_norm, self._norms = max_norm, deque[float](maxlen=WINDOW)
        self._by_outcomes: dict[tuple[bool, ...], deque[float]] = {}

    def clip(self, parameters: Iterable[nn.Parameter], outcomes: Iterable[bool]) -> tuple[float, float]:
        """Clip the gradient, and return its norm before and after that. `outcomes` says which of the rollouts with an
        advantage are successes."""
        if self._max_norm != "auto":
            norm = clip_gradient(parameters, self._max_norm)
            return norm, min(norm, self._max_norm)
        alike = self._by_outcomes.setdefault(tuple(sorted({*outcomes})), deque(maxlen=WINDOW))
        limit = OUTLIER * max(median(alike), median(self._norms)) if len(alike) >= MIN_NORMS else math.inf
        norm = clip_gradient(parameters, limit)
        if 0 < norm < math.inf:
            self._norms.append(norm)
            alike.append(norm)
        return norm, min(norm, limit)

    def state_dict(self) -> dict[str, Any]:
        if self._max_norm != "auto":
            return {}
        by_outcomes = [(outcomes, [*norms]) for outcomes, norms in self._by_outcomes.items() if norms]
        encode = msgspec.msgpack.encode
        return {"grad_norms": encode([*self._norms]), "grad_norms_by_outcomes": encode(by_outcomes)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "grad_norms" in state:
            self._norms = deque(msgspec.msgpack.decode(state["grad_norms"], type=list[float]), WINDOW)
        if saved := state.get("grad_norms_by_outcomes"):
            by_outcomes = msgspec.msgpack.decode(saved, type=list[tuple[tuple[bool, ...], list[float]]])
            self._by_outcomes = {outcomes: deque(norms, WINDOW) for outcomes, norms in by_outcomes}


def clip_gradient(parameters: Iterable[nn.Parameter], max_norm: float) -> float:
    """Scale the gradient to a norm of at most `max_norm` and return the norm before that. A gradient whose norm is not
    finite is not changed."""
    parameters = list(parameters)
    total = gradient_norm(parameters)
    norm = float(total)
    if max_norm < norm + 1e-6 < math.inf:  # below, torch would multiply every gradient by 1
        clip_grads_with_norm_(parameters, max_norm, total)
    return norm


def gradient_norm(parameters: Iterable[nn.Parameter]) -> Tensor:
    """Return the norm of the gradient over all ranks."""
    total: Tensor = get_total_norm([p.grad for p in parameters if p.grad is not None])
    return total.full_tensor() if isinstance(total, DTensor) else total
