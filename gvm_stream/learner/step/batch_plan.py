"""Decides which samples of a batch are trained on, with which advantages and weights. Stale ones are dropped here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.types import Disposition
from gvm_stream.errors import TrainingError
from gvm_stream.estimators.base import Advantage, Group, group_of
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.methods import Methods
from gvm_stream.sample import Sample, SampleGroup, SampleKind

NO_CHANCE = -30.0
"""Log-prob of a response, in nats, below which it is never sampled twice."""


@dataclass(frozen=True)
class BatchPlan:
    rows: tuple[Sample, ...]
    """The samples to train on, one for each context."""
    fates: dict[str, tuple[int, ...]]
    """Disposition -> rollout ids. Each rollout of the batch occurs once."""
    lags: tuple[int, ...]
    """Lag in batches of every rollout with tokens, stale ones included, measured at its oldest token."""
    zero_signal_groups: int
    shares: dict[int, float]
    """Group id -> its share of the total weight of the prompts, for all groups with a usable rollout."""
    compared: tuple[tuple[Group, tuple[Sample, ...]], ...]
    """The groups with a signal, as passed to the advantage estimator, each with its samples."""
    untrained: tuple[float, int] = (0.0, 0)
    """Sum of -log-prob at sampling, in nats, and number of tokens, of the usable rollouts outside `rows`."""


def plan_batch(
    groups: Sequence[SampleGroup], objective: TrainingObjective, methods: Methods, max_lag: int, step: int = 0
) -> BatchPlan:
    """Choose the rows to train on.

    Stale rollouts (more than `max_lag` batches behind) and empty ones are removed from their group before the
    advantages are computed. Samples whose advantage is 0 count in every weight but are not trained on. They are kept in
    two cases: in the whole batch if the objective uses every rollout and some group has a signal or none is needed, and
    in groups with a signal if a method takes a first pass. A demonstration counts in the weights, but has no
    disposition.
    """
    sampled = [s for group in groups for s in group.rollouts if s.num_loss_tokens]
    stale = tuple(s.rollout_id for s in sampled if s.lag > max_lag)
    kept = [replace(g, samples=tuple(s for s in g.samples if s.num_loss_tokens and s.lag <= max_lag)) for g in groups]
    for method in methods.learner:
        kept = method.augment_batch(kept, step)
    kept = [group for group in kept if group.samples]
    compared = [group_of(group, objective.max_tokens, methods.num_extra_requests) for group in kept]
    computed = iter(_advantages(objective.advantage, [group for group in compared if group.rewards.size]))
    advantages = [next(computed) if group.rewards.size else [] for group in compared]
    signals = [any(map(np.any, of_group)) for of_group in advantages]
    weights = objective.loss_weights(
        [group.weight for group in kept], [np.array([float(s.num_loss_tokens) for s in g.samples]) for g in kept]
    )
    weighted = [_weighted(*parts) for parts in zip(kept, advantages, weights, strict=True)]
    if objective.mask_truncated:
        weighted = _without_truncated(weighted, token_mean=objective.aggregate == "token_mean")
    silent = [not any(map(has_advantage, samples)) for samples in weighted]
    every = methods.needs_no_reward or (objective.every_rollout and not all(silent))
    trained: list[Sample] = []
    untrained: list[Sample] = []
    for samples, signal in zip(weighted, signals, strict=True):
        whole = every or (signal and methods.first_pass)
        for sample in samples:
            (trained if whole or has_advantage(sample) else untrained).append(sample)
    logprobs = [s.logprobs[s.loss_mask] for s in untrained if s.kind is SampleKind.TRAINING]
    used = _rollout_ids(trained)
    left_out = _rollout_ids([sample for sample in untrained if sample.left_out])
    placed = {*used, *stale, *left_out}
    total = sum(group.weight for group in kept)
    return BatchPlan(
        rows=tuple(row for sample in trained for row in sample.contexts()),
        fates={
            str(Disposition.TRAINED): used,
            str(Disposition.ZERO_SIGNAL): tuple(
                s.rollout_id for g in groups for s in g.rollouts if s.rollout_id not in placed
            ),
            str(Disposition.STALE): stale,
        }
        | ({str(Disposition.LEFT_OUT): left_out} if left_out else {}),
        lags=tuple(s.lag for s in sampled),
        zero_signal_groups=sum(not any(s.left_out or has_advantage(s) for s in samples) for samples in weighted),
        shares={group.id: group.weight / total for group in kept},
        compared=tuple(
            (members, tuple(s for s in group.samples if s.advantage is None))
            for group, members, signal in zip(kept, compared, signals, strict=True)
            if signal
        ),
        untrained=(-sum(float(one.sum()) for one in logprobs), sum(one.size for one in logprobs)),
    )


def copies(group: SampleGroup) -> int:
    """Return the number of duplicate responses in the group that are too unlikely to be chance. They come from engines
    that draw the same random numbers."""
    seen: set[bytes] = set()
    found = 0
    for sample in group.rollouts:
        if (response := sample.response_ids.tobytes()) in seen:
            found += float(sample.logprobs.sum(dtype=np.float64)) < NO_CHANCE
        seen.add(response)
    return found


def _weighted(group: SampleGroup, advantages: Sequence[float | Floats], weights: Floats) -> list[Sample]:
    computed = iter(advantages)
    return [
        replace(sample, advantage=next(computed) if sample.advantage is None else sample.advantage, loss_weight=weight)
        for sample, weight in zip(group.samples, weights.tolist(), strict=True)
    ]


def _without_truncated(groups: list[list[Sample]], *, token_mean: bool) -> list[list[Sample]]:
    """Return the samples with no weight on the truncated ones. A mean over tokens is then one over the others."""
    share = sum(s.loss_weight * s.num_loss_tokens for samples in groups for s in samples if not s.truncated)
    factor = 1 / share if token_mean and share else 1.0
    return [
        [
            replace(s, advantage=0.0, loss_weight=0.0)
            if s.truncated
            else replace(s, loss_weight=factor * s.loss_weight)
            for s in samples
        ]
        for samples in groups
    ]


def has_advantage(sample: Sample) -> bool:
    return bool(sample.advantage.any() if isinstance(sample.advantage, np.ndarray) else sample.advantage)


def _rollout_ids(samples: Sequence[Sample]) -> tuple[int, ...]:
    return tuple(sample.rollout_id for sample in samples if sample.kind is SampleKind.TRAINING)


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
