"""Groups as the allocator sends them, with made-up tokens."""

from __future__ import annotations

import numpy as np

from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection, SamplingSection
from gvm_stream.estimators.advantages import Rloo
from gvm_stream.estimators.losses import PolicyGradient
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.learner.step.batch_plan import plan_batch
from gvm_stream.methods import Methods
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from gvm_stream.stream.protocol.samples import decode_group
from tests.support.plain import plain_settings

RLOO = TrainingObjective(Rloo(), PolicyGradient(), "seq_sum", delta_l_power=1.0, max_tokens=100)


def planned(groups, objective: TrainingObjective, max_lag: int, step: int = 0, shown: str = "none", **options):
    """Plan a batch as the trainer does. `shown` and `options` are those of the demonstrations."""
    config = plain_settings(
        Config,
        model=ModelSection(path="-"),
        data=DataSection(train="-", solution_column="solution"),
        sampling=SamplingSection(max_tokens=objective.max_tokens),
        learner=plain_settings(LearnerSection, demonstrations=shown, demonstrations_options=options),
    )
    methods = Methods(config, objective.advantage, objective.loss)
    return plan_batch([decode_group(one) for one in groups], objective, methods, max_lag, step)


def int32(*values: int) -> bytes:
    return np.array(values, "<i4").tobytes()


def float32(*values: float) -> bytes:
    return np.array(values, "<f4").tobytes()


def rollout(work: int, reward: float, length: int = 2, lag: int = 0, coefficient: float = 0.0) -> TrainRollout:
    return TrainRollout(
        rollout_id=work,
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
