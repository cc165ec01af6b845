"""Optimisers that step together, and their state in checkpoints."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn


class Optimizers:
    """Several optimisers that step together. Each has its own parameters and learning rate."""

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        self._optimizers = optimizers
        self._rates = [[group["lr"] for group in optimizer.param_groups] for optimizer in optimizers]

    @property
    def state(self) -> dict[Tensor, dict[str, Tensor]]:
        """State of every parameter. The tensors are those in use, not copies."""
        return {parameter: state for optimizer in self._optimizers for parameter, state in optimizer.state.items()}

    def step(self, scale: float) -> None:
        """Make a step with all learning rates multiplied by `scale`."""
        for optimizer, rates in zip(self._optimizers, self._rates, strict=True):
            for group, rate in zip(optimizer.param_groups, rates, strict=True):
                group["lr"] = scale * rate
            optimizer.step()

    def zero_grad(self) -> None:
        for optimizer in self._optimizers:
            optimizer.zero_grad()

    def averaged(self) -> AbstractContextManager[None]:
        """Return a context in which the parameters have their values for evaluation, if there are such."""
        return nullcontext()

    def state_dict(self, parameters: Mapping[str, nn.Parameter]) -> dict[str, Any]:
        """Return the state for a checkpoint, by the names of the parameters."""
        state = self.state
        return {name: state[parameter] for name, parameter in parameters.items() if parameter in state}

    def load_state_dict(self, saved: Mapping[str, Any], parameters: Mapping[str, nn.Parameter]) -> None:
        """Load a state that was saved while `averaged`."""
        state = self.state
        for name, parameter in parameters.items():
            for key, value in saved.get(name, {}).items():
                state[parameter][key].copy_(value)
