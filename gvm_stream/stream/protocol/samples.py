"""Decodes the groups of a batch into samples. The learner reads bytes and version spans here only."""

from __future__ import annotations

from math import inf, isfinite

import numpy as np

from gvm_stream.errors import TrainingError
from gvm_stream.sample import Int32, Sample, SampleGroup
from gvm_stream.stream.protocol.kept_tokens import decode_kept, kept_problem
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from gvm_stream.stream.protocol.payload import CONTEXT, sampled_spans


def decode_group(group: TrainGroup) -> SampleGroup:
    """Raise TrainingError for a group that breaks the protocol."""
    if not group.prompt_tokens or len(group.prompt_tokens) % 4:
        raise TrainingError(
            f"group {group.group} ({group.prompt}) has {len(group.prompt_tokens)} bytes of prompt tokens, expected a "
            "positive multiple of 4"
        )
    if not 0 < group.weight < inf:
        raise TrainingError(f"group {group.group} has weight {group.weight}, expected a finite number above 0")
    if not all(0 < count < inf for count in group.prior):
        raise TrainingError(f"group {group.group} has prior {group.prior}, expected two finite numbers above 0")
    prompt_ids = np.frombuffer(group.prompt_tokens, "<i4")
    samples = tuple(_decode(rollout, group.group, index, prompt_ids) for index, rollout in enumerate(group.rollouts))
    return SampleGroup(
        id=group.group,
        prompt_ids=prompt_ids,
        weight=group.weight,
        prior=group.prior,
        shadow=group.shadow,
        solution_ids=np.frombuffer(group.solution, "<i4"),
        rollouts=samples,
        samples=samples,
        scale=group.scale,
    )


def _decode(rollout: TrainRollout, group_id: int, index: int, prompt_ids: Int32) -> Sample:
    if problem := _problem(rollout):
        raise TrainingError(f"group {group_id}, rollout {rollout.rollout_id}: {problem}")
    response_ids = np.frombuffer(rollout.tokens, "<i4")
    loss_mask, versions = np.zeros(response_ids.size, np.bool_), np.zeros(response_ids.size, np.int32)
    for version, start, stop in sampled_spans(rollout.spans):
        loss_mask[start:stop], versions[start:stop] = True, version
    return Sample(
        rollout_id=rollout.rollout_id,
        group_id=group_id,
        index=index,
        prompt_ids=prompt_ids,
        response_ids=response_ids,
        loss_mask=loss_mask,
        logprobs=np.frombuffer(rollout.logprobs, "<f4"),
        versions=versions,
        kept=decode_kept(rollout.kept, response_ids.size) if rollout.kept else None,
        context_starts=tuple(start for version, start, _ in rollout.spans if version == CONTEXT),
        reward=rollout.reward,
        success=rollout.accepted,
        truncated=rollout.truncated,
        lag=rollout.lag,
        score_weight=rollout.coefficient,
        mean_weight=rollout.weight or 0.0,
        left_out=rollout.left_out is True,
        extra_rewards=rollout.answers,
    )


def _problem(rollout: TrainRollout) -> str:
    if len(rollout.tokens) % 4 or len(rollout.tokens) != len(rollout.logprobs):
        return (
            f"{len(rollout.tokens)} bytes of token ids and {len(rollout.logprobs)} bytes of log-probs, "
            "expected as many, 4 for each token"
        )
    logprobs = np.frombuffer(rollout.logprobs, "<f4")
    ends = [0, *(stop for _, _, stop in rollout.spans)]
    in_order = all(start == end < stop for (_, start, stop), end in zip(rollout.spans, ends, strict=False))
    if not in_order or ends[-1] != logprobs.size:
        return f"version spans {rollout.spans} do not cover its {logprobs.size} tokens in order"
    if not np.isfinite(logprobs).all():
        at = int(np.flatnonzero(~np.isfinite(logprobs))[0])
        return f"log-prob at sampling of token {at} is {logprobs[at]}, expected a finite number of nats"
    if rollout.kept and (problem := kept_problem(rollout.kept, rollout.tokens, rollout.spans)):
        return problem
    numbers = (("reward", rollout.reward), ("coefficient", rollout.coefficient))
    return next((f"{name} is {value}, expected a finite number" for name, value in numbers if not isfinite(value)), "")
