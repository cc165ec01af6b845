"""Objectives: training maximises the sum of f(p) over prompts, so the weight of a prompt's gradient is f'(p).

Every f can be combined with every gradient estimator. The estimate of p in a weight comes from earlier groups, because
an estimate from the same rollouts would bias the gradient.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.policies.base import Coefficient


class Own(msgspec.Struct, frozen=True, tag="own"):
    """The estimator's own objective, with weights of 1: f(p) = p with `rloo` and `reinforce`, log p with `raft`.

    The policy `adaptive` takes `Power()` instead, unless its `curriculum` is 0.

    Example:

    ```python
    from gvm_stream.allocator import Own, Settings

    settings = Settings(objective=Own())
    ```
    """


class Mean(msgspec.Struct, frozen=True, tag="mean"):
    """The mean reward: f(p) = p.

    Example:

    ```python
    from gvm_stream.allocator import Mean, Settings

    settings = Settings(policy="neyman", objective=Mean(), coefficient="raft")
    ```
    """


class Log(msgspec.Struct, frozen=True, tag="log", kw_only=True):
    """The log-likelihood of a success, f(p) = log p: hard prompts count more.

    Example:

    ```python
    from gvm_stream.allocator import Log, Settings

    settings = Settings(objective=Log(cap=8))
    ```

    Args:
        cap: Upper limit of f'(p) = 1/p. A usual group cannot distinguish rates below 1/cap from each other, nor from 0.

    Raises:
        ValueError: Unless the cap is above 0.
    """

    cap: float = 16.0

    def __post_init__(self) -> None:
        _check_cap(self.cap)


class Power(msgspec.Struct, frozen=True, tag="power", kw_only=True):
    """An objective between `Mean` and `Log`: f(p) = p^a.

    Example:

    ```python
    from gvm_stream.allocator import Power, Settings

    settings = Settings(objective=Power(a=0.5))
    ```

    Args:
        a: The exponent. The lower it is, the more hard prompts count.
        cap: Upper limit of f'(p) = a p^(a-1). With a = 0.5 it is reached at p = 1/16, like that of `Log`.

    Raises:
        ValueError: Unless 0 < a < 1 and the cap is above 0.
    """

    a: float = 0.5
    cap: float = 2.0

    def __post_init__(self) -> None:
        if not 0 < self.a < 1:
            raise ValueError(f"power objective: a = {self.a} must lie between 0 and 1")
        _check_cap(self.cap)


Objective: TypeAlias = Own | Mean | Log | Power


def weights(objective: Objective, mean: Floats, coefficient: Coefficient) -> Floats:
    """Return the weights [B] of the prompts' gradient estimates, given pass rates `mean` [B] above 0 that are
    known before sampling.

    The weight is f'(p) for `rloo` and `reinforce`, which estimate the gradient of p, and f'(p) p for `raft`, which
    estimates that of log p.
    """
    match objective:
        case Own():
            return np.ones(len(mean))
        case Mean():
            slope = np.ones(len(mean))
        case Log(cap=cap):
            slope = np.minimum(1 / mean, cap)
        case Power(a=a, cap=cap):
            slope = np.minimum(a * mean ** (a - 1), cap)
    return slope * mean if coefficient == "raft" else slope


def _check_cap(cap: float) -> None:
    if not cap > 0:
        raise ValueError(f"objective: cap = {cap} must be above 0")
