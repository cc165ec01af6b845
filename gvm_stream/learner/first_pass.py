"""Results of a forward pass over the whole batch before the first gradient. Losses and advantages that compare the
rollouts of a prompt need them, whichever ranks the rollouts are on."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from transformers import PreTrainedModel

from gvm_stream.allocator.arrays import Floats
from gvm_stream.estimators.advantages import Advantage, Measured
from gvm_stream.estimators.base import reward_scale
from gvm_stream.estimators.critic import Critic, States, WithCritic
from gvm_stream.learner.batch import Comparison, MicroBatch
from gvm_stream.learner.hooks.states import StateReader


@dataclass(frozen=True, eq=False)
class Seen:
    """What the forward pass found for a rollout."""

    group: int
    log_ratios: Floats
    """Log-ratios of the tokens, [T], in nats."""
    energies: Floats
    """Energies as in `Measured`; empty if the advantage does not need them."""
    states: States | None = None
    """Set if the advantage has a critic."""


def means_of_peers(seen: Mapping[int, Seen]) -> dict[int, float]:
    """Return, for every work id, the mean over the other rollouts of its prompt of their summed log-ratios. If a prompt
    has only one rollout, its own value is used."""
    totals = {work: float(s.log_ratios.sum()) for work, s in seen.items()}
    members: dict[int, list[int]] = defaultdict(list)
    for work, s in seen.items():
        members[s.group].append(work)
    means = {}
    for works in members.values():
        total = sum(totals[work] for work in works)
        for work in works:
            means[work] = (total - totals[work]) / (len(works) - 1) if len(works) > 1 else total
    return means


class LateAdvantages:
    """Gives the advantages that are only known after a forward pass. If the advantage has a critic, it is kept here. It
    learns from a batch only after the batch, so no reward has an influence on its own baseline."""

    def __init__(self, advantage: Advantage, model: PreTrainedModel) -> None:
        self._advantage = advantage
        self.reader: StateReader | None = None
        """Reads the hidden states that the critic needs."""
        self._critic: Critic | None = None
        if isinstance(advantage, WithCritic):
            self.reader = StateReader(model)
            self._critic = advantage.critic(self.reader.prompt, self.reader.response)
        self._batch: list[tuple[Floats, list[States]]] = []
        """Rewards and states of the groups of this batch."""

    def advantages(self, comparisons: Iterable[Comparison], seen: Mapping[int, Seen]) -> dict[int, Floats]:
        """Return, for every work id, its advantage [1] or those of its tokens [T]. Rollouts whose advantages were known
        before are left out."""
        found: dict[int, Floats] = {}
        comparisons = list(comparisons)
        lowest, _ = reward_scale([compared.group for compared in comparisons])
        for compared in comparisons:
            group, members = compared.group, [seen[work] for work in compared.works]
            if self._critic is not None and isinstance(self._advantage, WithCritic):
                states = [s.states for s in members if s.states is not None]
                self._batch.append((group.rewards, states))
                expected = np.nan_to_num(self._critic.expected(states), nan=lowest)
                advantages = self._advantage.of_expected(group, expected)
                found |= zip(compared.works, advantages[:, None], strict=True)
            elif self._advantage.measured:
                measured = Measured(log_ratios=[s.log_ratios for s in members], energies=[s.energies for s in members])
                found |= zip(compared.works, self._advantage.of_measured(group, measured), strict=True)
        return found

    def batch_ends(self) -> None:
        """Let the critic learn from the batch."""
        if self._critic is not None and self._batch:
            self._critic.learn(self._batch)
        self._batch = []

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint needs. The tensors are those in use, not copies."""
        if self._critic is None:
            return {}
        return {"critic": {name: torch.from_numpy(array) for name, array in self._critic.state_dict().items()}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a state. A checkpoint without this critic leaves it as it is."""
        if self._critic is not None and "critic" in state:
            self._critic.load_state_dict({name: tensor.numpy() for name, tensor in state["critic"].items()})


def with_peers(batch: MicroBatch, means: Mapping[int, float]) -> MicroBatch:
    return replace(batch, peers=batch.peers.new_tensor([[means[work]] for work in batch.works]))


def with_advantages(batch: MicroBatch, advantages: Mapping[int, Floats]) -> MicroBatch:
    """Return the batch with these advantages. Rows of groups without signal keep theirs."""
    rows = [
        advantages.get(work, np.array(old)) for work, old in zip(batch.works, batch.advantages.tolist(), strict=True)
    ]
    by_token = max(len(row) for row in rows) > 1
    padded = np.zeros((len(rows), batch.mask.shape[1] if by_token else 1), np.float32)
    for target, row in zip(padded, rows, strict=True):
        target[: len(row) if len(row) > 1 else None] = row  # a single value is that of all tokens
    return replace(batch, advantages=batch.advantages.new_tensor(padded))
