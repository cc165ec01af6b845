"""Checks outcomes, and converts those that come as arrays or in other types than the allocator stores."""

from __future__ import annotations

import math
from collections.abc import Sized
from typing import Any, get_args

import numpy as np
from msgspec import structs

from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.allocator.types import Outcome, Scored, Unscorable

NUMBERS = (float, int)
"""Types of numbers that the saved state can hold. It cannot hold a bool, or a scalar of numpy or torch."""
TRUTH = (bool, type(None))
JUDGED = (Scored, Unscorable)  # a tuple, because a union would be built again for every outcome
FLAGS: tuple[type, ...] = (bool,)
OUTCOMES = get_args(Outcome)
VERSIONS = (type(None), int, float)


def plain_scalar(value: object) -> Any:  # noqa: ANN401
    """Return a scalar of numpy or torch as Python's, and anything else as it is."""
    return value.item() if hasattr(value, "item") and getattr(value, "ndim", None) == 0 else value


def plain_outcome(outcome: Outcome) -> Outcome:
    """Return the outcome with values of the types that the saved state can hold, as far as they can be converted."""
    if type(outcome) not in OUTCOMES:
        return outcome
    fields = {name: plain_scalar(value) for name, value in structs.asdict(outcome).items()}
    if isinstance(outcome, Scored):
        fields |= {"truncated": bool(outcome.truncated), "stand_in": bool(outcome.stand_in)}
        if isinstance(fields["reward"], bool):
            fields["reward"] = float(fields["reward"])
    return structs.replace(outcome, **fields)


def outcome_problem(outcome: Outcome, rewards: tuple[float, float] | None = None) -> str:
    """Return why an outcome cannot be used, or an empty string if it can. `rewards` is their declared range."""
    if type(outcome) not in OUTCOMES:
        return f"{outcome!r:.80} is not an outcome, expected Scored, Unscorable, Cancelled, Failed or Expired"
    if type(outcome.tokens) is not int:
        return f"tokens = {_typed(outcome.tokens)}, expected an int"
    if outcome.tokens < 0:
        return f"{outcome.tokens} tokens, expected 0 or more"
    if isinstance(outcome, JUDGED) and not (type(outcome.seconds) in NUMBERS and outcome.seconds >= 0):
        return f"{outcome.seconds!r} seconds, expected 0 or more"
    if not isinstance(outcome, Scored):
        return ""
    if type(outcome.reward) not in NUMBERS:
        return f"reward {_typed(outcome.reward)}, expected a float"
    if not math.isfinite(outcome.reward):
        return f"reward {outcome.reward} is not a finite number"
    if rewards is not None and not rewards[0] <= outcome.reward <= rewards[1]:
        return f"reward {outcome.reward:g}, expected {rewards[0]:g} to {rewards[1]:g}"
    if type(outcome.success) not in TRUTH:
        return f"success {_typed(outcome.success)}, expected a bool"
    grad_sq_norm = outcome.grad_sq_norm
    if grad_sq_norm is not None and not (type(grad_sq_norm) in NUMBERS and 0 <= grad_sq_norm < math.inf):
        return grad_sq_norm_problem(grad_sq_norm)
    if outcome.entropy is not None and (problem := _quantity_problem("entropy", outcome.entropy)):
        return problem
    if type(outcome.truncated) not in FLAGS or type(outcome.stand_in) not in FLAGS:
        return f"truncated = {outcome.truncated!r} and stand_in = {outcome.stand_in!r}, expected bools"
    if type(outcome.oldest_version) not in NUMBERS or type(outcome.newest_version) not in VERSIONS:
        return f"versions {outcome.oldest_version!r} and {outcome.newest_version!r}, expected ints"
    if type(outcome.extra_cost) not in NUMBERS or (outcome.extra_cost and not 0 <= outcome.extra_cost < math.inf):
        return f"an extra cost of {outcome.extra_cost} tokens, expected a finite number of at least 0"
    if outcome.newest_version is not None and outcome.newest_version < outcome.oldest_version:
        return f"newest version {outcome.newest_version} is older than the oldest, {outcome.oldest_version}"
    return ""


def check_some_prompts(prompts: Sized | None) -> None:
    if prompts is not None and (isinstance(prompts, str) or not len(prompts)):
        raise ValueError(f"prompts = {prompts!r:.40}, expected a list of one or more ids, or None for all")


def check_arrays(
    shape: tuple[int, ...],
    reward_range: tuple[float, float] | None,
    rewards: Floats,
    tokens: Ints,
    **quantities: Floats | None,
) -> None:
    """Raise ValueError unless all arrays have this shape and usable values. A reward of NaN means no verdict. The
    `quantities` that are given must be finite and at least 0 wherever there is a verdict."""
    given = {name: values for name, values in quantities.items() if values is not None}
    for name, array in (("rewards", rewards), ("tokens", tokens), *given.items()):
        if array.shape != shape:
            raise ValueError(f"{name} have the shape {array.shape}, expected {shape}: one for each rollout")
    (low, high), unscored = reward_range or (-np.inf, np.inf), np.isnan(rewards)
    if not np.all(unscored | (np.isfinite(rewards) & (low <= rewards) & (rewards <= high))):
        raise ValueError(f"a reward must be a finite number from {low:g} to {high:g}, or NaN for no verdict")
    if tokens.size and (tokens.dtype.kind not in "iu" or np.any(tokens < 0)):
        raise ValueError("a number of tokens must be an integer of at least 0")
    for name, values in given.items():
        if not np.all(unscored | (np.isfinite(values) & (values >= 0))):
            raise ValueError(f"{name} must have a finite number of at least 0 for every scored rollout")


def outcomes_of_arrays(
    rewards: Floats,
    tokens: Ints,
    successes: Bools,
    *,
    version: int,
    grad_sq_norms: Floats | None,
    entropies: Floats | None = None,
) -> list[Scored | Unscorable]:
    """Return an outcome for each entry of arrays that have passed `check_arrays`."""

    def numbers(values: Floats | None) -> list[Any]:
        return [None] * rewards.size if values is None else values.astype(float).ravel().tolist()

    columns = numbers(rewards), tokens.ravel().tolist(), successes.ravel().tolist()
    rows = zip(*columns, numbers(grad_sq_norms), numbers(entropies), strict=True)
    return [
        Unscorable(reason="no reward", tokens=length, seconds=0.0)
        if math.isnan(reward)
        else Scored(
            reward=reward,
            tokens=length,
            seconds=0.0,
            oldest_version=version,
            success=success,
            grad_sq_norm=norm,
            entropy=entropy,
        )
        for reward, length, success, norm, entropy in rows
    ]


def grad_sq_norm_problem(grad_sq_norm: float) -> str:
    """Return why `grad_sq_norm` cannot be a squared gradient norm, or an empty string if it can."""
    return _quantity_problem("squared gradient norm", grad_sq_norm)


def _quantity_problem(name: str, value: float) -> str:
    if type(value) not in NUMBERS:
        return f"{name} {_typed(value)}, expected a float"
    return "" if 0 <= value < math.inf else f"{name} {value}, expected a finite number of at least 0"


def _typed(value: object) -> str:
    return f"{value} of type {type(value).__name__}"
