"""Keeps the critic of an advantage (`estimators/critic.py`) and shows it the policy's hidden states.

They are those of a layer in the middle, reduced to a few numbers for each rollout. The last layer is of less use, since
its states are about the next token. POISE (arXiv 2605.07579) takes the 19th layer of models with 28 and 36, and finds
little difference between layers around it. The critic learns from a batch only after the batch, so no reward has an
influence on its own baseline.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.errors import ModelError
from gvm_stream.estimators.base import reward_scale
from gvm_stream.estimators.critic import States, WithCritic
from gvm_stream.methods.base import Forward, LearnerContext, LearnerMethod, OptimizerStep
from gvm_stream.sample import SampleKey, SampleKind

if TYPE_CHECKING:
    from torch import Tensor

    from gvm_stream.models.packing import MicroBatch

DEPTH = 0.6
"""Relative depth of the layer that the critic reads, from 0 for the first to 1 for the last."""
NUMBERS = 126
"""Largest number of values to which a hidden state is reduced. Two states, the entropies and a constant are then 256
numbers."""
ENTROPIES = 3
LAST = 10
"""Number of tokens at the end of a response whose states are averaged."""
LIMIT = 5.0
"""Bound of the entries of a hidden state, relative to their mean size. Some models have a few entries that are hundreds
of times as large as the others and say nothing; without a bound they would hide all others in a projection."""


class CriticMethod(LearnerMethod):
    first_pass = True
    needs_rows = False
    advantage: WithCritic

    @property
    def enabled(self) -> bool:
        return isinstance(self.advantage, WithCritic)

    def setup(self, learner: LearnerContext) -> None:
        """All ranks reduce the states in the same way, and so does a run that continues."""
        import torch

        from gvm_stream.models.loading import compute_device, decoder_layers

        super().setup(learner)
        model = learner.model
        layers = decoder_layers(model)
        if not layers:
            raise ModelError(f"the advantage reads hidden states, and {type(model).__name__} has no layers to read")
        self._layer = layers[round(DEPTH * (len(layers) - 1))]
        width = model.config.get_text_config().hidden_size
        projection = torch.eye(width)
        if width > NUMBERS:
            signs = torch.randint(0, 2, (width, NUMBERS), generator=torch.Generator().manual_seed(0))
            projection = (2.0 * signs - 1) / width**0.5
        self._projection = projection.to(compute_device(model))
        self._critic = self.advantage.critic(projection.shape[1], projection.shape[1] + ENTROPIES)
        self.states: dict[SampleKey, States] = {}
        """Critic features of this rank's samples, from the first pass of a step."""
        self._batch: dict[SampleKey, tuple[Floats, list[States]]] = {}

    def before_step(self, step: OptimizerStep) -> Mapping[SampleKey, Floats]:
        states, self.states = self.learner.gather(self.states), {}
        lowest, _ = reward_scale([group for group, _ in step.compared])
        advantages: dict[SampleKey, Floats] = {}
        for group, samples in step.compared:
            keys = [sample.key for sample in samples]
            of_group = [states[key] for key in keys]
            self._batch[keys[0]] = group.rewards, of_group
            expected = np.nan_to_num(self._critic.expected(of_group), nan=lowest)
            advantages |= zip(keys, self.advantage.of_expected(group, expected)[:, None], strict=True)
        return advantages

    @contextmanager
    def around_forward(self, forward: Forward) -> Iterator[None]:
        if not forward.first_pass:
            yield
            return
        outputs: list[Any] = []
        with self._layer.register_forward_hook(lambda module, inputs, output: outputs.append(output)):
            yield
        self._reduce(outputs[0][0] if isinstance(outputs[0], tuple) else outputs[0], forward.batch, forward.entropies)

    def after_batch(self) -> None:
        if self._batch:
            self._critic.learn(list(self._batch.values()))
        self._batch = {}

    def state_dict(self) -> dict[str, Any]:
        import torch

        return {"critic": {name: torch.from_numpy(array) for name, array in self._critic.state_dict().items()}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "critic" in state:
            self._critic.load_state_dict({name: tensor.numpy() for name, tensor in state["critic"].items()})

    def _reduce(self, states: Tensor, batch: MicroBatch, entropies: Tensor) -> None:
        """Store the critic features of every row, given the output of the layer and the entropies [B, T]."""
        import torch

        row, column, position = batch.index
        lengths = batch.mask.sum(1)
        first, late = column == 0, column >= lengths[row] - LAST
        prompts = self._projected(batch.at(states, row[first], position[first] - 1))
        ends = self._projected(batch.at(states, row[late], position[late]))
        responses = torch.zeros_like(prompts).index_add_(0, row[late], ends) / lengths.clamp(max=LAST)[:, None]
        mean = entropies.sum(1) / lengths
        spread = (entropies.square().sum(1) / lengths - mean.square()).clamp(min=0).sqrt()
        uncertain = torch.stack([mean, spread, entropies.amax(1)], 1)
        table = torch.cat([prompts, responses, uncertain], 1).double().cpu().numpy()
        for sample, of_prompt, of_response in zip(batch.samples, *np.hsplit(table, [prompts.shape[1]]), strict=True):
            if sample.kind is SampleKind.DEMONSTRATION:
                of_response[:] = np.nan
            self.states[sample.key] = States(of_prompt, of_response)

    def _projected(self, states: Tensor) -> Tensor:
        import torch

        states = states.float()
        size = states.abs().mean(-1, keepdim=True).clamp(min=torch.finfo(torch.float32).tiny)
        with torch.autocast(states.device.type, enabled=False):
            return (states / size).clamp(-LIMIT, LIMIT) @ self._projection
