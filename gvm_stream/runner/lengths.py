"""The length of responses that a run is planned for, before any has been sampled."""

LONG_RESPONSES = 256
"""Least `sampling.max_tokens` that is taken to be meant for reasoning."""
REASONING_MEAN, REASONING_SHARE = 300, 0.6
"""Least mean length of reasoning, and its greatest share of the limit. Qwen2.5-0.5B-Instruct averages 308 of 512 tokens
on GSM8K, by the logs that verl's docs/algo/baseline.md links."""
SHORT_MEAN, SHORT_SHARE = 16, 0.75
"""Least mean length in a forecast, and its greatest share of the limit."""


def mean_length(max_tokens: int, share: float = 1 / 4) -> float:
    """Return the assumed mean length of responses: a `share` of their limit, unless reasoning needs more."""
    reasoning = min(REASONING_MEAN, REASONING_SHARE * max_tokens) if max_tokens >= LONG_RESPONSES else 0
    return max(1, share * max_tokens, reasoning)


def forecast_length(max_tokens: int) -> float:
    """Return the mean length for which a run's time is forecast. A single sentence fills most of a small limit."""
    return max(mean_length(max_tokens), min(SHORT_MEAN, SHORT_SHARE * max_tokens))
