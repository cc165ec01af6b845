"""Says what is likely wrong with a run whose last batches all have the same fault."""

from __future__ import annotations

from collections.abc import Sequence

from gvm_stream.wire.messages import StepStats

SEVERAL = 3
"""Number of batches in a row that must have the fault."""
TRUNCATED_SHARE = 0.9
"""Share of responses cut off at the length cap from which on nearly all of them are."""
MIN_RESPONSES = 32
"""Number of responses in an evaluation from which on it can show a fault."""
NONE_ACCEPTED = (
    "no response is accepted: change verifier.kind if `gvm-stream rollouts` shows right answers, or else take easier "
    "prompts (data.train)"
)
ALL_ACCEPTED = (
    "every response is accepted: change verifier.kind if `gvm-stream rollouts` shows wrong answers, or else take "
    "harder prompts (data.train)"
)
COPIES = (
    "responses to one prompt are exact copies of each other, so several engines draw the same random numbers: give "
    "every producer a --name of its own, and every vLLM server on a CPU a --seed"
)


def diagnosis(batches: Sequence[StepStats], max_tokens: int, overlong: str = "wrong") -> str:
    """Return what is likely wrong, and which key to change, as a sentence without its full stop. Return an empty text
    if the last of `batches` have no such fault. `max_tokens` is the length cap, and `overlong` is
    `verifier.overlong.mode`: where responses that end at the cap are scored, and some are accepted, it is no fault."""
    last = batches[-SEVERAL:]
    if len(last) < SEVERAL or not all(stats.groups and stats.response_tokens for stats in last):
        return ""
    if all(stats.copies for stats in last):
        return COPIES
    unsolved = all(stats.unsolved_groups == stats.groups for stats in last)
    if (overlong != "score" or unsolved) and all(stats.cut_share >= TRUNCATED_SHARE for stats in last):
        return _all_truncated(max_tokens)
    if not all(stats.reward_mean in (0, 1) or stats.zero_signal_groups == stats.groups for stats in last):
        return ""
    if unsolved:
        return NONE_ACCEPTED
    return "" if any(stats.unsolved_groups for stats in last) else ALL_ACCEPTED


def evaluation_diagnosis(
    rewards: Sequence[float], accuracy: float, truncated: int, max_tokens: int, overlong: str = "wrong"
) -> str:
    """Return the same for the responses of an evaluation."""
    if len(rewards) < MIN_RESPONSES:
        return ""
    if (overlong != "score" or not accuracy) and truncated >= TRUNCATED_SHARE * len(rewards):
        return _all_truncated(max_tokens)
    if len(set(rewards)) > 1:  # there is something to learn from
        return ""
    return {0.0: NONE_ACCEPTED, 1.0: ALL_ACCEPTED}.get(accuracy, "")


def _all_truncated(max_tokens: int) -> str:
    return (
        f"nearly all responses are cut off at the length cap: raise sampling.max_tokens = {max_tokens}, or correct "
        "data.format if the model does not end its answers"
    )
