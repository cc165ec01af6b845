"""An estimate of the size of a response's gradient, from the log-probs that the sampler has computed anyway."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt


def grad_sq_norm_proxy(logprobs: npt.NDArray[np.float32]) -> float:
    """Return sum_t (1 - pi(y_t))^2, a proxy of ||grad log pi(y)||^2, from the log-probs [T] of the sampled tokens in
    nats.

    The gradient of log pi(y_t) with respect to the logits is e(y_t) - pi. Its squared norm lies between (1 - pi(y_t))^2
    and twice that. Under the policy itself the terms of different tokens are uncorrelated, so their squares add up. The
    unit is arbitrary, because allocation only compares the values.
    """
    return float(np.square(np.expm1(logprobs.astype(np.float64))).sum())
