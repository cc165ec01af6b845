"""The reward of the training batches, which is all that a run without held-out prompts can show."""

from __future__ import annotations

from statistics import fmean

from gvm_stream.wire.report import RunReport


def training_reward(report: RunReport) -> str:
    """Return the mean reward of the first and of the last tenth of the batches."""
    means = [row["stats"]["reward_mean"] for row in report["history"]["steps"] if row["stats"]["groups"]]
    if not (rewards := [mean for mean in means if mean is not None]):
        return "not measured"
    tenth = max(1, len(rewards) // 10)
    return f"{fmean(rewards[:tenth]):.3f} at first, {fmean(rewards[-tenth:]):.3f} at last"
