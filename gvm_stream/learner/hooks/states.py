"""Hidden states of a layer in the middle of the model, reduced to a few numbers for each rollout.

The last layer is of less use, since its states are about the next token. POISE (arXiv 2605.07579) takes the 19th layer
of models with 28 and 36, and finds little difference between layers around it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from gvm_stream.errors import ModelError
from gvm_stream.estimators.critic import States
from gvm_stream.learner.batch import MicroBatch
from gvm_stream.models.loading import text_model

DEPTH = 0.6
"""Place of the layer, from 0 for the first to 1 for the last."""
NUMBERS = 126
"""Largest number of values to which a hidden state is reduced. Two states, the entropies and a constant are then 256
numbers."""
ENTROPIES = 3
LAST = 10
"""Number of tokens at the end of a response whose states are averaged."""
LIMIT = 5.0
"""Bound of the entries of a hidden state, relative to their mean size. Some models have a few entries that are hundreds
of times as large as the others and say nothing; without a bound they would hide all others in a projection."""


class StateReader:
    """Reads the states of one layer. All ranks reduce them in the same way, and so does a run that continues."""

    def __init__(self, model: PreTrainedModel) -> None:
        layers = [module for module in text_model(model).modules() if isinstance(module, GradientCheckpointingLayer)]
        if not layers:
            raise ModelError(f"the advantage reads hidden states, and {type(model).__name__} has no layers to read")
        self._layer = layers[round(DEPTH * (len(layers) - 1))]
        width = model.config.get_text_config().hidden_size
        self._projection = torch.eye(width)
        if width > NUMBERS:
            signs = torch.randint(0, 2, (width, NUMBERS), generator=torch.Generator().manual_seed(0))
            self._projection = (2.0 * signs - 1) / width**0.5
        self._projection = self._projection.to(next(model.parameters()).device)
        self.prompt = self._projection.shape[1]
        """Number of values of `States.prompt`."""
        self.response = self.prompt + ENTROPIES
        """Number of values of `States.response`."""

    @contextmanager
    def reading(self) -> Iterator[list[Tensor]]:
        """Return a context in which every forward pass adds its states, [B, L, d], to a list."""
        found: list[Tensor] = []

        def read(module: torch.nn.Module, inputs: Any, output: Any) -> None:  # noqa: ANN401
            found.append(output[0] if isinstance(output, tuple) else output)

        hook = self._layer.register_forward_hook(read)
        try:
            yield found
        finally:
            hook.remove()

    @torch.no_grad()
    def reduced(self, states: Tensor, batch: MicroBatch, entropies: Tensor) -> list[States]:
        """Return the numbers of every row, given its hidden states [B, L, d] and the entropies [B, T] of its response
        tokens, 0 in the padding."""
        row, place, position = batch.index
        lengths = batch.mask.sum(1)
        first = place == 0
        prompts = self._projected(states[row[first], position[first] - 1])
        late = place >= lengths[row] - LAST
        ends = self._projected(states[row[late], position[late]])
        responses = torch.zeros_like(prompts).index_add_(0, row[late], ends) / lengths.clamp(max=LAST)[:, None]
        mean = entropies.sum(1) / lengths
        spread = (entropies.square().sum(1) / lengths - mean.square()).clamp(min=0).sqrt()
        uncertain = torch.stack([mean, spread, entropies.amax(1)], 1)
        table = torch.cat([prompts, responses, uncertain], 1).double().cpu().numpy()
        table[np.array(batch.works) < 0, self.prompt :] = np.nan
        return [States(numbers[: self.prompt], numbers[self.prompt :]) for numbers in table]

    def _projected(self, states: Tensor) -> Tensor:
        states = states.float()
        size = states.abs().mean(-1, keepdim=True).clamp(min=torch.finfo(torch.float32).tiny)
        with torch.autocast(states.device.type, enabled=False):
            return (states / size).clamp(-LIMIT, LIMIT) @ self._projection
