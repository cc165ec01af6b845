"""What the allocator does, as named numbers for the logs of another trainer."""

from __future__ import annotations

from gvm_stream.allocator.monitoring.census import Census
from gvm_stream.allocator.monitoring.gain import Gain


def logged_metrics(census: Census, gain: Gain | None) -> dict[str, float]:
    """Return the figures that are known. Their names are listed in docs/extending.md."""
    found: dict[str, float | None] = {f"prompts/{state}": count for state, count in census.prompts.items()}
    if sampling := census.sampling:
        found |= {"rollouts/mean": sampling.mean, "rollouts/min": sampling.fewest, "rollouts/max": sampling.most}
    if tokens := sum(census.spent_tokens.values()):
        found |= {f"token_share/{state}": census.spent_tokens[state] / tokens for state in ("solved", "hopeless")}
    if gain:
        found |= {"gain": gain.gain, "gain_low": gain.low, "gain_high": gain.high}
    found["curriculum_strength"] = census.curriculum_strength
    return {f"allocation/{name}": float(value) for name, value in found.items() if value is not None}
