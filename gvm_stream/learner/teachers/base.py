"""What the learner asks of a teacher."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from gvm_stream.learner.batch import MicroBatch

UNKNOWN_LOGPROB = -20.0
"""Log-prob of a token that the teacher does not have. Models with one tokenizer pad their embeddings to different
sizes, and the policy may sample from its padding."""


@dataclass(frozen=True, eq=False)
class Scores:
    """The scores of a micro-batch with N response tokens."""

    sampled: Tensor
    """Log-probs of the response tokens, float32 [N], in nats."""
    tokens: Tensor
    """Ids of the likeliest tokens at each place, int64 [N, K]."""
    logprobs: Tensor
    """Log-probs of `tokens`, float32 [N, K], in nats."""


class Teacher(Protocol):
    def scores(self, batches: Sequence[MicroBatch]) -> Iterator[Scores]:
        """Yield the scores of each micro-batch, in their order. With several ranks, each must ask for as many
        micro-batches."""
        ...
