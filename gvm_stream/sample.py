"""The record that carries a rollout from the wire to the gradient. `stream/protocol/samples.py` makes it of
messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum, auto
from itertools import pairwise

import msgspec
import numpy as np
import numpy.typing as npt

from gvm_stream.common.reward_signal import RewardScale

Int32 = npt.NDArray[np.int32]
Float32 = npt.NDArray[np.float32]
SampleKey = tuple[int, int]


class SampleKind(Enum):
    TRAINING = auto()
    EVALUATION = auto()
    """A rollout of a held-out prompt. It never reaches the learner."""
    DEMONSTRATION = auto()
    """A response that a method has added and that no policy has sampled."""


def is_evaluation(rollout_id: int) -> bool:
    """Messages and journals tell what a rollout is for by the sign of its id, which is read here only."""
    return rollout_id < 0


class KeptTokens(msgspec.Struct, frozen=True, eq=False):
    """The tokens that top-k, top-p and min-p have left to sample from, at each of T positions."""

    ids: Int32
    """Token ids of one position after another, [sum of counts]. Those of a position differ, and include the sampled
    token."""
    counts: Int32
    """Number of kept tokens at each position, [T]; 0 where nothing was sampled."""

    @classmethod
    def of(cls, positions: Sequence[Int32]) -> KeptTokens:
        ids = np.concatenate([np.zeros(0, np.int32), *positions], dtype=np.int32)
        return cls(ids, np.fromiter(map(len, positions), np.int32, len(positions)))

    def __getitem__(self, positions: slice | npt.NDArray[np.bool_]) -> KeptTokens:
        """Return the kept tokens of a range of positions, or of those in a mask [T]."""
        chosen = np.zeros(self.counts.size, np.bool_)
        chosen[positions] = True
        return KeptTokens(self.ids[np.repeat(chosen, self.counts)], self.counts[chosen])

    def split(self) -> list[Int32]:
        """Return the token ids of each position."""
        return np.split(self.ids, self.counts.cumsum())[:-1]


class Sample(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A prompt of P tokens and a response of T tokens, of which N are trained on."""

    kind: SampleKind = SampleKind.TRAINING
    rollout_id: int = 0
    """Id of the rollout; 0 for a demonstration."""
    group_id: int = 0
    index: int = 0
    """Position in its group."""
    prompt_ids: Int32
    response_ids: Int32
    """Response token ids, [T], including the tokens of an environment."""
    loss_mask: npt.NDArray[np.bool_]
    """Mask of the loss tokens, [T]; False for the tokens of an environment."""
    logprobs: Float32
    """Log-probs at sampling, [T], in nats; NaN for a demonstration."""
    versions: Int32
    """Policy version that sampled each token, [T]; 0 where none did."""
    kept: KeptTokens | None = None
    """The tokens over which `logprobs` are normalised; None if that is the whole vocabulary."""
    context_starts: tuple[int, ...] = ()
    """Positions in the response at which an environment has replaced all that the model had seen, prompt included."""
    reward: float = 0.0
    success: bool = True
    truncated: bool = False
    lag: int = 0
    """Policy lag in batches, measured at the oldest token."""
    score_weight: float = 0.0
    """The allocator's c_j: its estimate of the prompt's gradient is sum_j c_j grad log pi(y_j)."""
    mean_weight: float = 0.0
    """Its part in the group's weighted mean, if `score_weight` has the estimated pass rate as its baseline."""
    left_out: bool = False
    """True if subsampling has set `score_weight` to 0."""
    extra_rewards: tuple[float | None, ...] = ()
    """Rewards of its extra requests (`methods.RequestMethod`); None for those without a verdict."""
    advantage: float | npt.NDArray[np.float64] | None = None
    """Advantage: a scalar, or one for each loss token, [N]. None until the sample has been compared with its group."""
    loss_weight: float = 0.0
    """Weight of its token terms in the loss (`TrainingObjective.loss_weights`)."""

    @classmethod
    def of(cls, prompt_ids: Int32, response_ids: Int32, logprobs: Float32 | None = None) -> Sample:
        """Return a sample whose whole response is trained on. Without log-probs, it is a demonstration."""
        return cls(
            kind=SampleKind.DEMONSTRATION if logprobs is None else SampleKind.TRAINING,
            prompt_ids=prompt_ids,
            response_ids=response_ids,
            loss_mask=np.ones(response_ids.size, np.bool_),
            logprobs=np.full(response_ids.size, np.nan, np.float32) if logprobs is None else logprobs,
            versions=np.zeros(response_ids.size, np.int32),
        )

    @property
    def key(self) -> SampleKey:
        """Identity of the sample in a batch, the same on all ranks."""
        return self.group_id, self.index

    @property
    def token_ids(self) -> Int32:
        """Token ids of prompt and response, [P + T]."""
        return np.concatenate([self.prompt_ids, self.response_ids])

    @property
    def length(self) -> int:
        """Number of tokens of prompt and response, P + T."""
        return self.prompt_ids.size + self.response_ids.size

    @property
    def num_loss_tokens(self) -> int:
        """Number of loss tokens, N."""
        return int(np.count_nonzero(self.loss_mask))

    def contexts(self) -> Iterator[Sample]:
        """Yield a sample for each context, which can be a row of a forward pass. Its response begins and ends with a
        token that is trained on."""
        if self.num_loss_tokens == self.response_ids.size:
            yield self
            return
        done = 0
        for start, stop in pairwise([*sorted({0, *self.context_starts}), self.response_ids.size]):
            trained = start + np.flatnonzero(self.loss_mask[start:stop])
            if not trained.size:
                continue
            before = self.prompt_ids[: 0 if start in self.context_starts else None]
            part, advantage = slice(trained[0], trained[-1] + 1), self.advantage
            yield msgspec.structs.replace(
                self,
                prompt_ids=np.concatenate([before, self.response_ids[start : trained[0]]]),
                response_ids=self.response_ids[part],
                loss_mask=self.loss_mask[part],
                logprobs=self.logprobs[part],
                versions=self.versions[part],
                kept=self.kept and self.kept[part],
                context_starts=(),
                advantage=advantage[done : done + trained.size] if isinstance(advantage, np.ndarray) else advantage,
            )
            done += trained.size


class SampleGroup(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """The samples of one prompt in one batch, in launch order."""

    id: int
    prompt_ids: Int32
    weight: float
    """Weight of the prompt in the objective."""
    prior: tuple[float, float]
    """Beta parameters (successes, failures) of the prompt's acceptance rate, from earlier groups only."""
    shadow: bool
    """True if the group has the average number of rollouts whatever the allocation policy says."""
    solution_ids: Int32
    """The worked solution of the prompt's row, if a method asks for it."""
    rollouts: tuple[Sample, ...]
    """All samples that the allocator has sent."""
    samples: tuple[Sample, ...]
    """The samples to train on: the learner leaves out stale and empty ones, and methods may add others."""
    scale: RewardScale | None = None
