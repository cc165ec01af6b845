"""Averages of the weights, for evaluation and for checkpoints."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Protocol

import torch
from torch import Tensor, nn


class Average(Protocol):
    def update(self) -> None:
        """Take the current weights into the average. This is called after every optimiser step."""

    def exchanged(self) -> AbstractContextManager[None]:
        """Return a context in which the model has the average instead of its own weights."""

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint needs besides the weights of the model. The tensors are those in use, not copies."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a state that was saved while `exchanged`, into a model that has the average. Afterwards the model has
        its own weights. Keys of a checkpoint without this average are missing."""


class WeightAverage:
    """An exponential average of the trainable parameters of `model`, for evaluation and for checkpoints. It starts with
    their current values.

    With a constant learning rate, the weights keep moving around a better point, and their average is closer to it
    (Polyak and Juditsky 1992). As the average is exponential, the beginning of the run loses its influence.
    """

    def __init__(self, model: nn.Module, decay: float) -> None:
        self._decay = decay
        self._parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self.tensors: dict[str, Tensor] = {name: p.detach().clone() for name, p in self._parameters.items()}
        """Parameter name -> average. While `exchanged`, these are the trained weights."""

    @torch.no_grad()
    def update(self) -> None:
        for name, parameter in self._parameters.items():
            self.tensors[name].lerp_(parameter, 1 - self._decay)

    @torch.no_grad()
    def exchange(self) -> None:
        for name, parameter in self._parameters.items():
            trained = parameter.detach().clone()
            parameter.copy_(self.tensors[name])
            self.tensors[name].copy_(trained)

    @contextmanager
    def exchanged(self) -> Iterator[None]:
        self.exchange()
        try:
            yield
        finally:
            self.exchange()

    def state_dict(self) -> dict[str, Any]:
        return {"other_weights": self.tensors}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if trained := state.get("other_weights"):
            for name, tensor in self.tensors.items():
                tensor.copy_(trained[name])
            self.exchange()
