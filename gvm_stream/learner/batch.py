"""Preparation of a training batch: from groups as the allocator sends them to padded micro-batches.

`plan_batch` decides which rollouts are trained on and with which coefficients. `pack` arranges them in tensors.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from random import Random

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.types import Fate
from gvm_stream.errors import TrainingError
from gvm_stream.estimators.advantages import Advantage, Group
from gvm_stream.learner.objective import Objective
from gvm_stream.wire.messages import TrainGroup, TrainRollout
from gvm_stream.wire.payload import CONTEXT, Span

Int32 = npt.NDArray[np.int32]
Float32 = npt.NDArray[np.float32]
Places = npt.NDArray[np.int64]

NO_CHANCE = -30.0
"""Log-prob of a response, in nats, below which it is never sampled twice."""
PASS = 128
"""Fixed cost of a forward and backward pass, as a number of tokens that take as long. On a CPU, 64 to 256 are equally
good."""


@dataclass(frozen=True, eq=False)
class Row:
    """A rollout to train on, with P prompt tokens and T response tokens. It is several rows if its environment has
    rewritten what the model had seen: one for each context, with the response tokens that were sampled in it."""

    group: int
    work: int
    prompt_length: int
    """Number of prompt tokens, P."""
    tokens: Int32
    """Token ids of the prompt and then the response, int32 [P + T]."""
    logprobs: Float32
    """Log-probs of the response tokens at sampling, float32 [T], in nats; NaN for a demonstration, which nobody
    sampled."""
    advantage: float | Floats
    """One number, or one for each response token, [T]."""
    coefficient: float
    """Coefficient of the rollout's token terms in the loss (`Objective.coefficients`)."""
    places: Places | None = None
    """Positions of the response tokens in `tokens`, int64 [T], if tokens of an environment stand between them. None:
    they follow the prompt."""


@dataclass(frozen=True)
class BatchPlan:
    rows: tuple[Row, ...]
    fates: dict[str, tuple[int, ...]]
    """Fate -> work ids. Each rollout of the batch occurs once."""
    lags: tuple[int, ...]
    """For every rollout with tokens, including stale ones, how many batches its oldest token is behind."""
    zero_signal_groups: int
    shares: dict[int, float]
    """Group -> its share of the total weight of the prompts, for all groups with a usable rollout."""
    compared: dict[int, Comparison]
    """Group -> its usable rollouts, for advantages that are `measured`. Groups without signal are left out."""
    surprise: tuple[float, int] = (0.0, 0)
    """For the usable rollouts that are not among the rows: the sum of -log-prob at sampling, in nats, and the number of
    tokens."""


@dataclass(frozen=True, eq=False)
class Comparison:
    group: Group
    works: tuple[int, ...]
    """Work ids of the group's rollouts."""


@dataclass(frozen=True, eq=False)
class MicroBatch:
    """Rows padded on the right: B rows of L tokens, with responses of at most T tokens."""

    groups: tuple[int, ...]
    """Group id of every row."""
    works: tuple[int, ...]
    """Work id of every row."""
    tokens: Tensor
    """Token ids, int64 [B, L], 0 in the padding. No attention mask is needed, because in a causal model no token sees
    the padding after it."""
    index: tuple[Tensor, Tensor, Tensor]
    """Three tensors, int64 [N] each, with one entry per response token: its row, its position in the response, and its
    position in the row."""
    mask: Tensor
    """True for response tokens, bool [B, T]."""
    logprobs: Tensor
    """Log-probs at sampling, float32 [B, T], 0 in the padding and NaN for demonstrations."""
    advantages: Tensor
    """Advantages, float32 [B, 1], or [B, T] if every token has its own."""
    coefficients: Tensor
    """Coefficients of the rows in the loss, float32 [B, 1]."""
    peers: Tensor
    """Values of `Responses.peers`, float32 [B, 1]; 0 until they are known."""

    def sampled(self, logprobs: Tensor) -> Tensor:
        """Return the log-probs at sampling [B, T], given those of the learner. Demonstrations have the learner's own,
        so that their ratio is 1."""
        return self.logprobs.where(~self.logprobs.isnan(), logprobs.detach())


@dataclass(frozen=True, eq=False)
class _Sample:
    work: int
    """Work id; below 0 for a demonstration."""
    reward: float
    coefficient: float
    tokens: Int32
    logprobs: Float32
    """Log-probs of the response tokens."""
    lag: int
    spans: tuple[Span, ...]
    answers: tuple[float | None, ...] = ()
    """Rewards of its extra answers."""
    success: bool = True

    def rows(self, group: int, prompt: Int32, advantage: float | Floats, coefficient: float) -> Iterator[Row]:
        """Yield the rows of the rollout, one for each context."""
        if all(version >= 0 for version, _, _ in self.spans):
            tokens = np.concatenate([prompt, self.tokens])
            yield Row(group, self.work, prompt.size, tokens, self.logprobs, advantage, coefficient)
            return
        starts = [start for version, start, _ in self.spans if version == CONTEXT]
        bounds = [*([] if starts[:1] == [0] else [0]), *starts, self.tokens.size]
        used = 0
        for first, end in pairwise(bounds):
            before = prompt[: 0 if first in starts else prompt.size]
            sampled = [
                range(start, stop) for version, start, stop in self.spans if version >= 0 and first <= start < end
            ]
            if not sampled:
                continue
            places = np.concatenate([np.arange(s.start, s.stop) for s in sampled]) - first + before.size
            tokens = np.concatenate([before, self.tokens[first : first + places[-1] + 1 - before.size]])
            part = slice(used, used + places.size)
            used += places.size
            own = advantage[part] if isinstance(advantage, np.ndarray) else advantage
            yield Row(group, self.work, int(places[0]), tokens, self.logprobs[part], own, coefficient, places)


def copies(group: TrainGroup) -> int:
    """Return the number of responses that are the same as another one of the group, although chance does not do that.
    Such responses come from engines that draw the same random numbers."""
    seen: set[bytes] = set()
    found = 0
    for rollout in group.rollouts:
        if rollout.tokens in seen:
            found += float(np.frombuffer(rollout.logprobs, "<f4").sum(dtype=np.float64)) < NO_CHANCE
        seen.add(rollout.tokens)
    return found


def plan_batch(groups: Sequence[TrainGroup], objective: Objective, max_lag: int, step: int = 0) -> BatchPlan:
    """Choose the rows to train on, with their advantages and coefficients.

    Stale rollouts (more than `max_lag` batches behind) and empty ones are removed from their group before the
    advantages are computed. Rollouts without advantage count in every coefficient but are not trained on. They are kept
    in two cases: in the whole batch if the objective uses every rollout and some group has a signal or none is needed,
    and in groups with a signal if the advantage is `measured`. A demonstration counts as a rollout in the coefficients
    of its group, but has no fate.
    """
    fates: dict[str, list[int]] = {Fate.TRAINED: [], Fate.ZERO_SIGNAL: [], Fate.STALE: []}
    lags: list[int] = []
    kept: list[tuple[TrainGroup, list[_Sample]]] = []
    compared: list[Group] = []
    best = _best_reward(groups)
    for group in groups:
        _check_group(group)
        usable: list[_Sample] = []
        for sample in [_decode(group, rollout) for rollout in group.rollouts]:
            if not sample.logprobs.size:
                fates[Fate.ZERO_SIGNAL].append(sample.work)
                continue
            lags.append(sample.lag)
            if sample.lag > max_lag:
                fates[Fate.STALE].append(sample.work)
            else:
                usable.append(sample)
        if usable:
            members = _members(group, usable, objective)
            usable += _demonstration(group, members, objective, step, best)
            kept.append((group, usable))
            compared.append(_members(group, usable, objective) if objective.demonstrations.compared else members)

    of_members = _advantages(objective.advantage, compared)
    all_advantages = [
        [*advantages, *(s.reward for s in samples[len(advantages) :])]
        for advantages, (_, samples) in zip(of_members, kept, strict=True)
    ]
    signals = [any(map(np.any, advantages)) for advantages in of_members]
    shares = objective.coefficients([g.weight for g, _ in kept], [_lengths(samples) for _, samples in kept])
    silent = [not any(map(np.any, advantages)) for advantages in all_advantages]
    every = objective.every_rollout and (objective.without_signal or not all(silent))
    rows: list[Row] = []
    left_out: list[Float32] = []
    for (group, samples), advantages, row_shares, signal in zip(kept, all_advantages, shares, signals, strict=True):
        prompt = np.frombuffer(group.prompt_tokens, "<i4")
        whole = every or (objective.advantage.measured != "" and signal)
        for s, advantage, share in zip(samples, advantages, row_shares.tolist(), strict=True):
            trained = whole or bool(np.any(advantage))
            if trained:
                rows += s.rows(group.group, prompt, advantage, share)
            if s.work < 0:
                continue
            fates[Fate.TRAINED if trained else Fate.ZERO_SIGNAL].append(s.work)
            if not trained:
                left_out.append(s.logprobs)
    total = sum(group.weight for group, _ in kept)
    return BatchPlan(
        rows=tuple(rows),
        fates={str(k): tuple(v) for k, v in fates.items()},
        lags=tuple(lags),
        zero_signal_groups=sum(silent),
        shares={group.group: group.weight / total for group, _ in kept},
        surprise=(-sum(float(logprobs.sum()) for logprobs in left_out), sum(logprobs.size for logprobs in left_out)),
        compared={
            group.group: Comparison(members, tuple(s.work for s in samples[: len(members.rewards)]))
            for (group, samples), members, signal in zip(kept, compared, signals, strict=True)
            if signal
        },
    )


def pack(rows: Sequence[Row], micro_batch_tokens: int, device: torch.device | str = "cpu") -> list[MicroBatch]:
    """Arrange the rows in micro-batches of at most `micro_batch_tokens` tokens, including padding. A longer row gets
    its own.

    The longest rows come first, so that a lack of memory shows at once. The rows are split where this takes the least
    time, which is counted as the number of tokens, including padding, plus PASS for every micro-batch.
    """
    longest_first = sorted(rows, key=lambda r: r.tokens.size, reverse=True)
    bounds = _split(np.array([r.tokens.size for r in longest_first]), micro_batch_tokens)
    return [_pad(longest_first[first:stop], device) for first, stop in pairwise(bounds)]


def padding_share(rows: Sequence[Row], micro_batches: Sequence[MicroBatch]) -> float:
    """Return the share of padding in all tokens of the forward passes, in [0, 1)."""
    computed = sum(m.tokens.numel() for m in micro_batches)
    return 1 - sum(r.tokens.size for r in rows) / computed if computed else 0.0


def _split(lengths: npt.NDArray[np.int64], most: int) -> list[int]:
    """Return the bounds at which to split rows of descending `lengths`, including both ends. They are found as the
    shortest path over all possible bounds."""
    cost = np.zeros(len(lengths) + 1, np.int64)
    before = [0] * len(cost)
    least = 0
    for stop in range(1, len(cost)):
        while least < stop - 1 and lengths[least] * (stop - least) > most:
            least += 1
        costs = cost[least:stop] + lengths[least:stop] * np.arange(stop - least, 0, -1)
        cheapest = int(costs.argmin())
        cost[stop] = costs[cheapest] + PASS
        before[stop] = least + cheapest
    bounds = [len(lengths)]
    while bounds[0]:
        bounds.insert(0, before[bounds[0]])
    return bounds


def _pad(rows: list[Row], device: torch.device | str) -> MicroBatch:
    lengths = np.array([r.logprobs.size for r in rows])
    prompts = np.array([r.prompt_length for r in rows])
    tokens = np.zeros((len(rows), max(r.tokens.size for r in rows)), np.int64)
    logprobs = np.zeros((len(rows), lengths.max()), np.float32)
    for b, r in enumerate(rows):
        tokens[b, : r.tokens.size] = r.tokens
        logprobs[b, : r.logprobs.size] = r.logprobs
    by_token = any(isinstance(r.advantage, np.ndarray) for r in rows)
    advantages = np.zeros((len(rows), lengths.max() if by_token else 1), np.float32)
    for b, r in enumerate(rows):
        advantages[b, : r.logprobs.size if by_token else 1] = r.advantage
    mask = np.arange(lengths.max()) < lengths[:, None]
    row, place = mask.nonzero()
    position = prompts[row] + place
    for b, r in enumerate(rows):
        if r.places is not None:
            position[row == b] = r.places

    def tensor(array: npt.NDArray[np.generic]) -> Tensor:
        return torch.from_numpy(array).to(device, non_blocking=True)

    return MicroBatch(
        groups=tuple(r.group for r in rows),
        works=tuple(r.work for r in rows),
        tokens=tensor(tokens),
        index=(tensor(row), tensor(place), tensor(position)),
        mask=tensor(mask),
        logprobs=tensor(logprobs),
        advantages=tensor(advantages),
        coefficients=tensor(np.array([[r.coefficient] for r in rows], np.float32)),
        peers=tensor(np.zeros((len(rows), 1), np.float32)),
    )


def _members(group: TrainGroup, samples: Sequence[_Sample], objective: Objective) -> Group:
    answers = np.full((len(samples), objective.advantage.extra_answers(objective.max_tokens).count), np.nan)
    for row, sample in zip(answers, samples, strict=True):
        found = sample.answers[: row.size]  # after the advantage was changed, some batches have others, or none
        row[: len(found)] = found  # None becomes NaN
    return Group(
        rewards=np.array([s.reward for s in samples]),
        lengths=_lengths(samples),
        coefficients=np.array([s.coefficient for s in samples]),
        size=len(group.rollouts),
        prior=group.prior,
        answers=answers,
        successes=np.array([s.success for s in samples]),
        max_tokens=objective.max_tokens,
    )


def _lengths(samples: Sequence[_Sample]) -> Floats:
    return np.array([float(s.logprobs.size) for s in samples])


def _best_reward(groups: Sequence[TrainGroup]) -> float:
    """Return the highest reward of a success in the batch, or else one above all of its rewards."""
    success, reward = max(((r.accepted, r.reward) for group in groups for r in group.rollouts), default=(False, 0.0))
    return reward if success else reward + 1


def _demonstration(group: TrainGroup, members: Group, objective: Objective, step: int, best: float) -> list[_Sample]:
    """Return the worked solution of the prompt as a sample whose reward is its weight, or an empty list if it is not
    trained on. The advantage `allocated` is equal to that weight. If it is compared with rollouts, a weight of 1 stands
    for the reward `best`."""
    tokens = np.frombuffer(group.solution, "<i4")
    if not 0 < tokens.size <= objective.max_tokens:
        return []
    weight = objective.demonstrations.weight(members, step, Random(group.group))
    unknown = np.full(tokens.size, np.nan, np.float32)
    reward = best - 1 + weight if objective.demonstrations.compared else weight
    return [_Sample(-1 - group.group, reward, weight / members.size, tokens, unknown, 0, ())] if weight else []


def _advantages(advantage: Advantage, groups: Sequence[Group]) -> list[list[float | Floats]]:
    """Return the advantages of every group: a number for each rollout, or an array with one for each of its tokens.
    Raise TrainingError if a user's class returns something else."""
    found = [np.asarray(advantages, np.float64) for advantages in advantage.of_batch(groups)] if groups else []
    result: list[list[float | Floats]] = []
    for group, advantages in zip(groups, found, strict=True):
        lengths = group.lengths.astype(int).tolist()
        expected = (len(lengths), max(lengths)) if advantage.by_token else (len(lengths),)
        if advantages.shape != expected:
            each = "token" if advantage.by_token else "rollout"
            raise TrainingError(
                f"learner.advantage ({type(advantage).__name__}) gave an array of shape {list(advantages.shape)} for a "
                f"group of {len(lengths)} rollouts, expected {list(expected)}, a number for each {each}"
            )
        by_token = (row[:length] for row, length in zip(advantages, lengths, strict=True))
        result.append(list(by_token) if advantage.by_token else advantages.tolist())
    return result


def _check_group(group: TrainGroup) -> None:
    if not group.prompt_tokens or len(group.prompt_tokens) % 4:
        raise TrainingError(
            f"group {group.group} ({group.prompt}) has {len(group.prompt_tokens)} bytes of prompt tokens, expected a "
            "positive multiple of 4"
        )
    if not 0 < group.weight < float("inf"):
        raise TrainingError(f"group {group.group} has weight {group.weight}, expected a finite number above 0")
    if not all(0 < count < float("inf") for count in group.prior):
        raise TrainingError(f"group {group.group} has prior {group.prior}, expected two finite numbers above 0")


def _decode(group: TrainGroup, rollout: TrainRollout) -> _Sample:
    where = f"group {group.group}, work {rollout.work}"
    if len(rollout.tokens) % 4 or len(rollout.tokens) != len(rollout.logprobs):
        raise TrainingError(
            f"{where}: {len(rollout.tokens)} bytes of token ids and {len(rollout.logprobs)} bytes of log-probs, "
            "expected as many, 4 for each token"
        )
    tokens = np.frombuffer(rollout.tokens, "<i4")
    logprobs = np.frombuffer(rollout.logprobs, "<f4")
    ends = [0, *(stop for _, _, stop in rollout.spans)]
    in_order = all(start == end < stop for (_, start, stop), end in zip(rollout.spans, ends, strict=False))
    if not in_order or ends[-1] != tokens.size:
        raise TrainingError(f"{where}: version spans {rollout.spans} do not cover its {tokens.size} tokens in order")
    if not np.isfinite(logprobs).all():
        at = int(np.flatnonzero(~np.isfinite(logprobs))[0])
        raise TrainingError(
            f"{where}: log-prob at sampling of token {at} is {logprobs[at]}, expected a finite number of nats"
        )
    for name, value in (("reward", rollout.reward), ("coefficient", rollout.coefficient)):
        if not np.isfinite(value):
            raise TrainingError(f"{where}: {name} is {value}, expected a finite number")
    if any(version < 0 for version, _, _ in rollout.spans):
        logprobs = np.concatenate([logprobs[start:stop] for version, start, stop in rollout.spans if version >= 0])
    return _Sample(
        rollout.work,
        rollout.reward,
        rollout.coefficient,
        tokens,
        logprobs,
        rollout.lag,
        rollout.spans,
        rollout.answers,
        rollout.accepted,
    )
