"""Groups as the allocator sends them, with made-up tokens."""

from __future__ import annotations

import numpy as np

from gvm_stream.estimators.advantages import Rloo
from gvm_stream.estimators.losses import PolicyGradient
from gvm_stream.learner.objective import Objective
from gvm_stream.wire.messages import TrainGroup, TrainRollout

RLOO = Objective(Rloo(), PolicyGradient(), "seq_sum", delta_l_power=1.0, max_tokens=100)


def int32(*values: int) -> bytes:
    return np.array(values, "<i4").tobytes()


def float32(*values: float) -> bytes:
    return np.array(values, "<f4").tobytes()


def rollout(work: int, reward: float, length: int = 2, lag: int = 0, coefficient: float = 0.0) -> TrainRollout:
    return TrainRollout(
        work=work,
        reward=reward,
        tokens=int32(*range(10, 10 + length)),
        logprobs=float32(*[-0.5] * length),
        spans=((0, 0, length),) if length else (),
        truncated=False,
        lag=lag,
        coefficient=coefficient,
    )


def group(
    number: int, *rollouts: TrainRollout, weight: float = 1.0, prior: tuple[float, float] = (0.5, 0.5)
) -> TrainGroup:
    return TrainGroup(
        group=number,
        prompt=f"train-{number}",
        prompt_tokens=int32(1, 2, 3),
        weight=weight,
        prior=prior,
        rollouts=rollouts,
    )
