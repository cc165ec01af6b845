"""Checks that the parts of a rollout fit together, which the types of a message cannot express."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf, isfinite

import msgspec
import numpy as np

from gvm_stream.allocator.outcome_check import outcome_problem
from gvm_stream.allocator.types import Scored
from gvm_stream.common.reward_signal import MAX_PART_NAME
from gvm_stream.stream.protocol.kept_tokens import kept_problem
from gvm_stream.stream.protocol.messages import Rollout
from gvm_stream.stream.protocol.payload import CONTEXT, Payload, unpack

_FLOAT32 = np.dtype("<f4")
_TOGETHER_BYTES = 2**18


def open_rollouts(rollouts: Sequence[Rollout]) -> list[tuple[Payload | None, str]]:
    """Return for each rollout its payload (None unless scored) and why it cannot be used (empty if it can)."""
    opened = [_open(rollout) for rollout in rollouts]
    logprobs = [payload.logprobs for payload, problem in opened if payload is not None and not problem]
    # All log-probs are checked together unless they are many, because a numpy call takes longer than checking a
    # thousand numbers.
    if sum(map(len, logprobs)) <= _TOGETHER_BYTES and _are_logprobs(b"".join(logprobs)):
        return opened
    return [
        (payload, "a log-prob is not finite or above 0")
        if not problem and payload is not None and not _are_logprobs(payload.logprobs)
        else (payload, problem)
        for payload, problem in opened
    ]


def _open(rollout: Rollout) -> tuple[Payload | None, str]:
    outcome = rollout.outcome
    if problem := outcome_problem(outcome):
        return None, problem
    if type(outcome) is not Scored:
        return None, ""
    if rollout.parts and not all(len(name) <= MAX_PART_NAME and isfinite(part) for name, part in rollout.parts.items()):
        return None, f"the parts of its reward must be finite, with names of at most {MAX_PART_NAME} characters"
    try:
        payload = unpack(rollout.payload)
    except (msgspec.MsgspecError, RecursionError) as error:
        return None, f"its payload of {len(rollout.payload)} bytes cannot be read: {error}"
    return payload, _payload_problem(payload, outcome)


def _are_logprobs(content: bytes | memoryview) -> bool:
    """Return whether all numbers are finite and at most 1e-4, which allows for rounding above 0."""
    if not content:
        return True
    numbers = np.frombuffer(content, _FLOAT32)
    # Checking the minimum and the maximum is enough: if there is a NaN, argmin and argmax find it, and it compares
    # false.
    return numbers.item(numbers.argmin()) > -inf and numbers.item(numbers.argmax()) <= 1e-4


def _payload_problem(payload: Payload, outcome: Scored) -> str:
    tokens = outcome.tokens + sum([stop - start for version, start, stop in payload.spans if version < 0])
    if len(payload.tokens) != 4 * tokens or len(payload.logprobs) != 4 * tokens:
        return (
            f"{tokens} tokens announced, {len(payload.tokens)} bytes of ids and {len(payload.logprobs)} bytes "
            "of log-probs received, expected four bytes a token"
        )
    if not all(reward is None or isfinite(reward) for reward in payload.answers):
        return f"rewards {list(payload.answers)} of its extra answers, expected finite numbers"
    if payload.truncated is not outcome.truncated:
        return f"truncated = {outcome.truncated}, and {payload.truncated} in its payload"
    end = 0
    for version, start, stop in payload.spans:
        if start != end or stop <= start or version < CONTEXT or 0 <= version < outcome.oldest_version:
            return f"version spans {payload.spans} do not follow one another"
        end = stop
    if end != tokens:
        return f"version spans {payload.spans} do not cover {tokens} tokens"
    return kept_problem(payload.kept, payload.tokens, payload.spans) if payload.kept else ""
