"""Optimisers by import path, and mistakes in their configuration. test_resumed_training.py has those of a package."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

from gvm_stream.config import LearnerSection
from gvm_stream.errors import ConfigError
from gvm_stream.learner.optimizers.choice import make_optimizers
from tests.support.plain import plain_settings


def make(model: nn.Module, **learner: Any) -> Any:
    return make_optimizers(model, plain_settings(LearnerSection, **learner))


def test_the_steps_are_those_of_the_class_itself_with_the_given_options() -> None:
    torch.manual_seed(0)
    model, other = nn.Linear(3, 2, bias=False), nn.Linear(3, 2, bias=False)
    other.load_state_dict(model.state_dict())
    ours = make(model, optimizer="torch.optim:SGD", optimizer_options={"momentum": 0.5}, lr=0.1, weight_decay=0.2)
    theirs = torch.optim.SGD(other.parameters(), lr=0.05, momentum=0.5, weight_decay=0.2)
    for _ in range(3):
        for parameter in (model.weight, other.weight):
            parameter.grad = parameter.detach() ** 3
        ours.step(0.5)
        theirs.step()
    assert torch.equal(model.weight, other.weight)


def test_weight_decay_may_be_changed_when_a_run_is_resumed() -> None:
    weights = []
    for decay in (0.0, 0.5):
        model = nn.Linear(1, 1, bias=False)
        nn.init.ones_(model.weight)
        before = make(model, optimizer="torch.optim:SGD", lr=0.1)
        after = make(model, optimizer="torch.optim:SGD", lr=0.1, weight_decay=decay)
        parameters = dict(model.named_parameters())
        after.load_state_dict(before.state_dict(parameters), parameters)
        model.weight.grad = torch.zeros_like(model.weight)
        after.step(1.0)
        weights.append(model.weight.item())
    assert weights == pytest.approx([1.0, 0.95])


@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        (
            {"optimizer": "torch.optim:Adamm"},
            '^learner.optimizer = "torch.optim:Adamm" cannot be imported: AttributeError: .*Adamm',
        ),
        (
            {"optimizer": "math:sin"},
            '^learner.optimizer = "math:sin" must be a subclass of torch.optim.Optimizer, got ',
        ),
        (
            {"optimizer": "torch.optim:SGD", "optimizer_options": {"momentun": 0.5}},
            "^learner.optimizer_options = {'momentun': 0.5}: .*momentun.*; \"torch.optim:SGD\" has momentum, dampening",
        ),
        (
            {"optimizer": "torch.optim:SGD", "optimizer_options": {"momentum": -1}},
            "^learner.optimizer_options = {'momentum': -1}: Invalid momentum value: -1; ",
        ),
        (
            {"optimizer": "torch.optim:SGD", "optimizer_options": {"lr": 0.1}},
            "^learner.optimizer_options.lr = 0.1: set learner.lr instead$",
        ),
    ],
)
def test_a_mistake_is_one_sentence_with_key_and_value(given: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        make(nn.Linear(2, 2), **given)


def test_state_that_is_divided_among_ranks_is_saved_whole_and_divided_again(tmp_path: Path) -> None:
    distributed.init_process_group("gloo", rank=0, world_size=1, init_method=f"file://{tmp_path}/store")
    try:
        weights = []
        for resumed in (False, True):
            model = nn.Linear(3, 2, bias=False)
            whole = torch.arange(6.0).view(2, 3)
            mesh = init_device_mesh("cpu", (1,))
            model.weight = nn.Parameter(distribute_tensor(whole, mesh, [Shard(0)]))
            parameters = dict(model.named_parameters())
            optimizers = make(model, optimizer="torch.optim:Adam", optimizer_options={"foreach": False}, lr=0.1)
            for step in range(4):
                if resumed and step == 2:
                    saved = optimizers.state_dict(parameters)
                    optimizers = make(model, optimizer="torch.optim:Adam", optimizer_options={"foreach": False}, lr=0.1)
                    optimizers.load_state_dict(saved, parameters)
                    assert isinstance(optimizers.state[model.weight]["exp_avg"], DTensor)
                model.weight.grad = model.weight.detach() - step
                optimizers.step(1.0)
            weights.append(model.weight.detach().full_tensor())
    finally:
        distributed.destroy_process_group()
    assert torch.equal(*weights)
