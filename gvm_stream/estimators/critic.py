"""Advantages with a critic: something that learns, from batch to batch, which reward to expect of a rollout.

An advantage of your own subclasses `WithCritic` and returns its critic. The learner keeps the critic, shows it every
batch after its advantages are computed, and saves it in checkpoints.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.estimators.base import Advantage, Group


@dataclass(frozen=True, eq=False)
class States:
    """What the hidden states of the learner's policy say about a rollout, in a few numbers."""

    prompt: Floats
    """Numbers of the last token of the prompt, [P]. They do not depend on the response."""
    response: Floats
    """Numbers of the end of the response and of its entropies, [R]; NaN for a demonstration, which nobody sampled."""


class Critic(Protocol):
    """Learns which reward to expect of a rollout. With several ranks, every rank has one, and all see the same."""

    def expected(self, states: Sequence[States]) -> Floats:
        """Return the expected reward of each rollout of a prompt, [n]. It must not depend on the rollout's own tokens,
        since the gradient would otherwise be biased. NaN, while it has learnt nothing, stands for the lowest reward."""

    def learn(self, batch: Sequence[tuple[Floats, Sequence[States]]]) -> None:
        """Learn from the groups of a batch, given as the rewards [n] and the states of their rollouts. Expected rewards
        have been asked for all of them before."""

    def state_dict(self) -> dict[str, Floats]:
        """Return everything that it has learnt: the arrays in use, not copies. Their shapes never change."""

    def load_state_dict(self, state: Mapping[str, Floats]) -> None: ...


class WithCritic(Advantage, frozen=True):
    """Base class of advantages with a critic. This takes a forward pass over the batch before the gradient, and every
    rollout is trained on."""

    def critic(self, prompt: int, response: int) -> Critic:
        """Return a critic that has learnt nothing yet, for states of P = `prompt` and R = `response` numbers."""
        raise NotImplementedError

    def of_group(self, group: Group) -> Floats:
        """Return 1 for every rollout, which says that it has an advantage, although the value is not known yet."""
        return np.ones_like(group.rewards)

    def of_expected(self, group: Group, expected: Floats) -> Floats:
        """Return the advantages [n], given what the critic expects of every rollout."""
        return group.rewards - expected
