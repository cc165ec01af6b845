"""Whatever a method of training remembers is in the checkpoint, also what an optimiser makes only when it steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from gvm_stream.config import LearnerSection
from gvm_stream.learner.checkpoints.save_and_load import read_trainer_state
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.model import load_model
from gvm_stream.learner.trainer import Trainer
from gvm_stream.stream.protocol.messages import TrainGroup
from tests.support.checkpoints import make_saver, tokenizer
from tests.support.plain import plain_settings
from tests.support.training import group, make_config, make_model, rollout

__all__ = ["tokenizer"]  # a fixture

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")

METHODS: dict[str, dict[str, Any]] = {
    "steps counted in the groups": {"optimizer": "pytorch_optimizer:Lion", "optimizer_options": {"betas": [0.8, 0.9]}},
    "lists of matrices": {"optimizer": "pytorch_optimizer:SOAP", "optimizer_options": {"precondition_frequency": 2}},
    "other weights for evaluation": {"optimizer": "pytorch_optimizer:ScheduleFreeAdamW"},
    "these and their average": {"optimizer": "pytorch_optimizer:ScheduleFreeAdamW", "average": 0.5},
    "an optimiser of torch": {"optimizer": "torch.optim:RAdam"},
    "exponential average": {"average": 0.9},
    "bias-corrected average": {"bema": 0.5},
    "signal of the gradient": {"snr_scaling": 1.0, "measure_every": 2},
    "measured rate": {"lr": "auto", "schedule": "linear"},
    "measured rate of several steps": {"lr": "auto", "mini_batches": 2},
}
STEPS, SAVED = 6, 3


def make_groups(step: int) -> list[TrainGroup]:
    """Four groups whose gradients differ."""
    random, model = np.random.default_rng(step), make_model()
    return [
        group(n, *(rollout(model, 2 * n + i, random.integers(4, 12, 3).tolist(), float(i)) for i in range(2)))
        for n in range(4)
    ]


@pytest.mark.parametrize("method", METHODS)
def test_a_resumed_run_is_the_uninterrupted_one_bit_for_bit(method: str, tmp_path: Path, tokenizer: str) -> None:
    config = make_config(
        plain_settings(LearnerSection, **{"lr": 1e-3, "warmup_steps": 5, "weight_decay": 0.1} | METHODS[method])
    )
    model = make_model()
    start = model.lm_head.weight.detach().clone()
    trainer = Trainer(config, model)
    saver = make_saver(tmp_path, model, tokenizer, keep=2)
    for step in range(STEPS):
        assert trainer.train(step, make_groups(step), lambda: None).trained
        if step + 1 == SAVED:
            with trainer.averaged():
                path = saver.save(SAVED, SAVED, trainer.state_dict())
    saver.wait()
    assert not torch.equal(model.lm_head.weight, start)

    resumed_model = load_model(str(path), "float32", "cpu")
    resumed = Trainer(config, resumed_model)
    state = resumed.state_dict()
    read_trainer_state(path, state, Ranks())
    resumed.load_state_dict(state)
    for step in range(SAVED, STEPS):
        resumed.train(step, make_groups(step), lambda: None)
    for _ in range(2):  # the trained weights, then those for evaluation
        for (name, expected), found in zip(model.named_parameters(), resumed_model.parameters(), strict=True):
            assert torch.equal(found, expected), name
        trainer.averaged().__enter__()
        resumed.averaged().__enter__()
