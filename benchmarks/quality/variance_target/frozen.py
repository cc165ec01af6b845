"""A frozen policy as a table: the distinct responses to each prompt, with their probabilities and gradients."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints


class Responses(NamedTuple):
    """The K distinct responses among the samples of a prompt. Arrays are [K]."""

    label: str
    prompt_ids: list[int]
    probabilities: Floats
    """Their shares of the samples."""
    rewards: Floats
    tokens: Ints
    gradients: Floats
    """Random projections of grad log pi in all parameters, [K, D]."""
    logprobs: list[Floats]

    @property
    def pass_rate(self) -> float:
        return float(np.clip(self.probabilities @ self.rewards, 0, 1))

    @property
    def cost(self) -> float:
        return float(self.probabilities @ self.tokens)

    @property
    def scores(self) -> Floats:
        """The gradients less their mean, which is 0 for the model, but only nearly so for its samples."""
        return self.gradients - self.probabilities @ self.gradients


def save(prompts: list[Responses], file: Path) -> None:
    file.write_bytes(pickle.dumps([tuple(prompt) for prompt in prompts]))


def load(file: Path) -> list[Responses]:
    return [Responses(*fields) for fields in pickle.loads(file.read_bytes())]
