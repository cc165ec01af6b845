"""Training steps with a KL penalty."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import msgspec
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from transformers import LlamaForCausalLM

from gvm_stream.config import LearnerSection, ModelSection
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import shard
from gvm_stream.learner.trainer import Trainer
from gvm_stream.stream.protocol.messages import TrainGroup
from tests.support.training import group, make_config, make_model, rollout

Estimator = Literal["k1", "k2", "k3"]
ESTIMATORS: tuple[Estimator, ...] = ("k1", "k2", "k3")


def moved_model() -> LlamaForCausalLM:
    model = make_model()
    torch.manual_seed(7)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.03 * torch.randn_like(parameter))
    return model


def ragged(model: LlamaForCausalLM) -> list[TrainGroup]:
    long = [4 + i % 8 for i in range(30)]
    return [
        group(1, rollout(model, 1, [4], 1.0), rollout(model, 2, long, 0.0), rollout(model, 3, [7, 5], 0.0)),
        group(2, rollout(model, 4, [9, 10, 11], 1.0), rollout(model, 5, [6], 1.0)),  # no advantage
    ]


def steps_with_reference(ranks: Ranks, start: Path, estimator: str) -> dict[str, Tensor]:
    """Weights after two steps of the moved model, whose `reference` is divided like itself."""
    learner = msgspec.convert(
        {
            "kl_coefficient": 0.5,
            "kl_estimator": estimator,
            "entropy_bonus": 0.1,
            "advantage": "otb" if estimator == "k2" else "opob",
            "micro_batch_tokens": 20,
            "lr": 1e-2,
        },
        LearnerSection,
    )
    config = msgspec.structs.replace(make_config(learner), model=ModelSection(path=str(start)))
    groups = ragged(moved_model())
    model = shard(moved_model(), ranks, "cpu", "float32")
    trainer = Trainer(config, model, ranks)
    for step in range(2):
        assert trainer.train(step, groups, lambda: None).trained
    weights = {name: weight.detach() for name, weight in model.named_parameters()}
    return {name: weight.full_tensor() if isinstance(weight, DTensor) else weight for name, weight in weights.items()}
