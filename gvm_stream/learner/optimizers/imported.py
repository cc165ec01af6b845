"""Optimisers of other packages, or of your own, by import path."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from io import BytesIO
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from gvm_stream.common.user_code import NotImportable, import_path
from gvm_stream.config import LearnerSection
from gvm_stream.dependencies.private_names import map_leaves
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.learner.optimizers.together import Optimizers
from gvm_stream.learner.optimizers.weight_decay import parameter_groups

OWN_KEYS = ("lr", "weight_decay")
"""Hyper-parameters that have their own keys in the configuration."""


class ImportedOptimizer(Optimizers):
    """The optimiser at the import path `learner.optimizer`.

    Checkpoints hold what its own `state_dict` returns, so state that it creates in its first step, or keeps for groups
    of parameters, is restored as well. Tensors that are divided among ranks are saved whole. If it has the methods
    `train` and `eval`, as schedule-free optimisers do (arXiv 2405.15682), evaluations and checkpoints use the weights
    of `eval`.
    """

    def __init__(self, model: nn.Module, learner: LearnerSection) -> None:
        self._path, self._optimizer = learner.optimizer, _make(model, learner)
        super().__init__(self._optimizer)
        self._mode("train")

    @contextmanager
    def averaged(self) -> Iterator[None]:
        self._mode("eval")
        try:
            yield
        finally:
            self._mode("train")

    def state_dict(self, parameters: Mapping[str, nn.Parameter]) -> dict[str, Any]:
        content = BytesIO()
        torch.save(map_leaves(DTensor, lambda tensor: tensor.full_tensor(), self._optimizer.state_dict()), content)
        return {"imported": content.getvalue()}

    def load_state_dict(self, saved: Mapping[str, Any], parameters: Mapping[str, nn.Parameter]) -> None:
        try:
            content = torch.load(BytesIO(saved["imported"]), map_location="cpu", weights_only=True)
        except Exception as error:  # the optimiser is the user's, and so is what it keeps
            raise ModelError(
                f'the checkpoint holds more than tensors and plain values for learner.optimizer = "{self._path}": '
                f"{str(error).splitlines()[0]}"
            ) from error
        groups = self._optimizer.param_groups
        for group, now in zip(content["param_groups"], groups, strict=True):
            group["weight_decay"] = now["weight_decay"]  # it may have been changed for the rest of the run
        for number, parameter in enumerate(parameter for group in groups for parameter in group["params"]):
            if isinstance(parameter, DTensor) and number in content["state"]:
                content["state"][number] = _divided_like(parameter, content["state"][number])
        self._mode("eval")
        self._optimizer.load_state_dict(content)
        self._mode("train")

    def _mode(self, name: str) -> None:
        if callable(change := getattr(self._optimizer, name, None)):
            change()


def check_imported(learner: LearnerSection) -> None:
    """Raise ConfigError or ModelError unless the optimiser can step, be saved and be restored, on a small model."""
    model = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16))
    optimizer = ImportedOptimizer(model, learner)
    model(torch.eye(16)).square().sum().backward()
    try:
        optimizer.step(1.0)
        with optimizer.averaged():
            saved = optimizer.state_dict({})
    except Exception as error:  # the code is the user's, which may raise anything
        raise ConfigError(
            f'learner.optimizer = "{learner.optimizer}" cannot make a step and save its state: {error}'
        ) from error
    optimizer.load_state_dict(saved, {})


def _make(model: nn.Module, learner: LearnerSection) -> torch.optim.Optimizer:
    """Create the optimiser. Raise ConfigError if it cannot be imported, or does not take its options."""
    path, options = learner.optimizer, learner.optimizer_options
    try:
        found = import_path(path)
    except NotImportable as error:
        raise ConfigError(f'learner.optimizer = "{path}" cannot be imported: {error}') from error
    if not isinstance(found, type) or not issubclass(found, torch.optim.Optimizer):
        raise ConfigError(f'learner.optimizer = "{path}" must be a subclass of torch.optim.Optimizer, got {found!r}')
    for key in OWN_KEYS:
        if key in options:
            raise ConfigError(f"learner.optimizer_options.{key} = {options[key]}: set learner.{key} instead")
    make: Callable[..., torch.optim.Optimizer] = found
    try:
        return make(parameter_groups(model, learner.weight_decay), lr=learner.base_lr, **options)
    except Exception as error:  # the code is the user's, which may raise anything
        known = [name for name in inspect.signature(found).parameters if name not in ("params", "kwargs", *OWN_KEYS)]
        fields = ", ".join(known) or "no options"
        raise ConfigError(f'learner.optimizer_options = {options}: {error}; "{path}" has {fields}') from error


def _divided_like(parameter: DTensor, state: dict[str, Any]) -> dict[str, Any]:
    """Return the state of a parameter with the tensors of its shape divided among the ranks as it is."""

    def divided(tensor: Tensor) -> Tensor:
        if tensor.shape != parameter.shape:
            return tensor
        return distribute_tensor(tensor.to(parameter.device), parameter.device_mesh, parameter.placements)

    return {key: divided(value) if isinstance(value, Tensor) else value for key, value in state.items()}
