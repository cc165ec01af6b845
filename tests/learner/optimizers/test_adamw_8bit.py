"""8-bit AdamW against the class of bitsandbytes, against plain AdamW, and on two ranks, for which this file is run."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
from bitsandbytes.optim import AdamW8bit
from torch import nn
from torch.distributed import checkpoint
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor

from gvm_stream.config import LearnerSection
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.learner import optimisation
from gvm_stream.errors import ConfigError
from gvm_stream.learner.distributed.ranks import join_ranks
from gvm_stream.learner.optimizers import adamw_8bit
from gvm_stream.learner.optimizers.choice import make_optimizers
from gvm_stream.learner.optimizers.together import Optimizers
from tests.support import forks
from tests.support.plain import plain_settings

SETTINGS = {"lr": 1e-2, "betas": (0.8, 0.99), "weight_decay": 0.1}
LEARNER = plain_settings(LearnerSection, optimizer="adamw_8bit", **SETTINGS)
RAGGED = [(33, 300), (1, 130), (3, 20, 50), (40, 16), (70,)]


def make_model(shapes) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Module()
    model.weights = nn.ParameterList(torch.randn(shape) for shape in shapes)
    return model


def train(model: nn.Module, optimizers: Optimizers, steps: range) -> list[torch.Tensor]:
    for step in steps:
        torch.manual_seed(step)
        for weight in model.parameters():
            gradient = torch.randn(weight.shape) + 0.3
            sharded = isinstance(weight, DTensor)
            weight.grad = distribute_tensor(gradient, weight.device_mesh, weight.placements) if sharded else gradient
        optimizers.step(1 / (1 + step))
    return [(w.full_tensor() if isinstance(w, DTensor) else w).detach() for w in model.parameters()]


def trained(shapes, learner: LearnerSection = LEARNER, steps: int = 6) -> list[torch.Tensor]:
    model = make_model(shapes)
    return train(model, make_optimizers(model, learner), range(steps))


def saved(model: nn.Module, optimizers: Optimizers) -> dict:
    return {"model": model.state_dict(), "optimizer": optimizers.state_dict(dict(model.named_parameters()))}


def test_rows_of_whole_blocks_take_the_steps_of_bitsandbytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adamw_8bit, "CHUNK", 2000)
    shapes = [(17, 256), (9, 768), (4, 32, 64)]
    model = make_model(shapes)
    expected = train(model, Optimizers(AdamW8bit(model.parameters(), **SETTINGS)), range(6))
    torch.testing.assert_close(trained(shapes), expected, atol=1e-6, rtol=0)


def test_other_rows_stay_close_to_plain_adamw_and_short_ones_equal_it() -> None:
    found = zip(
        trained(RAGGED),
        trained(RAGGED, plain_settings(LearnerSection, **SETTINGS)),
        trained(RAGGED, steps=0),
        strict=True,
    )
    errors = [float((low - plain).norm() / (plain - start).norm()) for low, plain, start in found]
    assert all(0 < error < 0.02 for error in errors[:3])
    assert errors[3:] == [0, 0]


def test_moments_take_two_bytes_a_weight_except_in_embeddings() -> None:
    model = nn.Sequential(nn.Embedding(64, 512), nn.Linear(512, 64, bias=False))
    state = make_optimizers(model, LEARNER).state
    sizes = [sum(one.nbytes for one in state[weight].values()) / weight.numel() for weight in model.parameters()]
    assert sizes == pytest.approx([8, 2.03], abs=0.01)


@pytest.mark.stream
@pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")
def test_one_rank_continues_the_checkpoint_of_two_as_if_it_had_made_all_steps(tmp_path: Path) -> None:
    statuses, said = forks.on_two_ranks("-m", __name__, tmp_path)
    assert statuses == [0, 0], said
    model = make_model(RAGGED)
    optimizers = make_optimizers(model, LEARNER)
    checkpoint.load(saved(model, optimizers), checkpoint_id=tmp_path)
    torch.testing.assert_close(train(model, optimizers, range(3, 6)), trained(RAGGED), atol=1e-6, rtol=0)


def test_without_bitsandbytes_the_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(ConfigError, match=r'"adamw_8bit" needs bitsandbytes: .*\[qlora\]'):
        refuse(optimisation(LEARNER))


if __name__ == "__main__":
    with join_ranks("cpu"):
        divided = fully_shard(make_model(RAGGED))
        of_rank = make_optimizers(divided, LEARNER)
        train(divided, of_rank, range(3))
        checkpoint.save(saved(divided, of_rank), checkpoint_id=sys.argv[1])
