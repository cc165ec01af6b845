"""Decides whether a scored response is a success, which the size of its reward alone does not say."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import islice

from msgspec.structs import replace

from gvm_stream.common.reward_signal import CORRECTNESS, MAX_PART_NAME, MAX_PARTS, SUCCESS_REWARD, deciding_parts
from gvm_stream.config.verifier import ANSWER_KINDS, FUNCTION, VerifierSection, functions_of
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

_UNAMBIGUOUS = (-1, 0, 1)


def with_success(settings: VerifierSection, verdict: Verdict) -> Verdict:
    """Return the verdict with `accepted` decided. Parts that are NaN do not apply, and are taken out. If such a part
    decides, the response is no success."""
    if not isinstance(verdict, VerdictScored):
        return verdict
    parts = {name: value for name, value in verdict.parts.items() if math.isfinite(value)}
    names = _deciding(settings, list(parts)) or _deciding(settings, list(verdict.parts))
    if names and names[0] not in verdict.parts and not _does_not_apply(names[0], verdict):
        return VerdictUnscorable(
            f"there is no value for {names[0]}, which decides success (verifier.success); the parts of the reward are: "
            f"{', '.join(parts)[:200] or 'none'}",
            "external",
        )
    values = [parts.get(name, -math.inf) for name in names]
    value = max(values) if len(values) == 1 or -math.inf in values else verdict.reward
    threshold = settings.success_threshold
    success = value >= (SUCCESS_REWARD if threshold == "auto" else threshold)
    return replace(
        rescored(verdict, verdict.reward, success=success),
        guessed=threshold == "auto" and math.isfinite(value) and (len(values) > 1 or value not in _UNAMBIGUOUS),
        parts={name[:MAX_PART_NAME]: part for name, part in islice(parts.items(), MAX_PARTS)},
    )


def rescored(verdict: VerdictScored, reward: float, *, success: bool) -> VerdictScored:
    """Return the verdict with this reward and success. The success is stated only if the reward does not imply it."""
    return replace(verdict, reward=reward, success=None if success == (reward >= SUCCESS_REWARD) else success)


def within_group(
    settings: VerifierSection,
    verdicts: Sequence[Verdict],
    comparing: Collection[str],
    complete: Sequence[bool],
    *,
    evaluation: bool,
) -> list[Verdict]:
    """Return the verdicts of a group. If success would be read from one of the `comparing` parts, which only order the
    group, its better half are the successes, as far as they are `complete`, so that no prompt looks solved or hopeless.
    An `evaluation` then has none."""
    scored = {index: one for index, one in enumerate(verdicts) if isinstance(one, VerdictScored)}
    names = _deciding(settings, list(dict.fromkeys(name for one in scored.values() for name in one.parts)))
    absolute = [name for name in names if CORRECTNESS.search(name) or {name, FUNCTION + name}.isdisjoint(comparing)]
    if settings.success or settings.success_threshold != "auto" or (absolute and absolute == names):
        return list(verdicts)
    if len(absolute) == 1:
        named = replace(settings, success=absolute[0])
        decided = {
            index: with_success(named, one)
            for index, one in scored.items()
            if named.success in one.parts and complete[index]
        }
        return [decided.get(index, verdict) for index, verdict in enumerate(verdicts)]
    ranked = sorted((index for index in scored if complete[index]), key=lambda index: -scored[index].reward)
    better = [] if evaluation else ranked[: len(scored) // 2]
    for index, one in scored.items():
        scored[index] = replace(rescored(one, one.reward, success=index in better), guessed=False)
    return [scored.get(index, verdict) for index, verdict in enumerate(verdicts)]


def _does_not_apply(name: str, verdict: VerdictScored) -> bool:
    """Return whether `function.key` names a function that gave no result."""
    return math.isnan(verdict.parts.get(name.partition(".")[0], 0))


def _deciding(settings: VerifierSection, parts: list[str]) -> list[str]:
    """Return the reward components that may mean success, or none if the whole reward does."""
    summands = [*settings.weights, *functions_of(settings)]
    if settings.success:
        is_whole = settings.success not in parts and settings.success in (*summands, settings.kind)
        return [] if is_whole else [settings.success]
    if settings.success_threshold != "auto" or not parts:
        return []
    weights = {kind: weight for kind, weight in settings.weights.items() if kind in ANSWER_KINDS and kind in parts}
    if weights and max(weights.values()) >= 0:
        return [max(weights, key=weights.__getitem__)]
    return deciding_parts(parts, summands)
