"""Derives the figures that the reports of earlier releases lack from those that they have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gvm_stream.stream.report.schema import HeldoutChange
from gvm_stream.verify.reward.history import GUESSED

REWARD_FAILED = "the reward may have stopped working"
"""The words by which a report that has no `diagnosis_kind` says `reward_failed`."""


def success_guessed(report: Mapping[str, Any]) -> bool:
    """Return whether the reward defines no success. Older reports say it only in their diagnosis."""
    return bool(report.get("success_guessed", GUESSED.partition(",")[0] in str(report.get("diagnosis"))))


def reward_failed(report: Mapping[str, Any]) -> bool:
    """Return whether the run has diagnosed that. Older reports say it only in words."""
    if "diagnosis_kind" in report:
        return bool(report["diagnosis_kind"] == "reward_failed")
    return REWARD_FAILED in (report.get("diagnosis") or "")


def heldout_rewards(report: Mapping[str, Any]) -> tuple[float | None, float | None]:
    """Return the mean reward before and after training. In older reports, that is the accuracy."""
    before, after = report.get("heldout_reward", (report["heldout_before"], report["heldout_after"]))
    return before, after


def unpaired_change(before: float, after: float, margin: float) -> HeldoutChange:
    """Return the change between two evaluations of a release that paired no prompts."""
    change = after - before
    return HeldoutChange(mean=change, low=change - margin, high=change + margin)
