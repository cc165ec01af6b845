"""Why the sampling of a group has stopped, in words."""

from __future__ import annotations

from gvm_stream.allocator.open_group import OpenGroup
from gvm_stream.allocator.types import Exit

STOPS: dict[str, str] = {
    "variance_target": "variance target met",
    "max_rollouts": "max_rollouts reached",
    "all_ended": "planned size",
    "control": "control group",
    "rule": "stopping rule",
    "no_signal": "no signal, so another prompt takes its place",
    "missing_verdicts": "too many without a verdict",
    "empty_stage": "none planned after the pilot",
    "dropped": "dropped",
}
"""Label of each value of `ClosedGroup.stop`."""


def stop_reason(group: OpenGroup, exit: Exit, variance_ratio: float | None, cause: str = "") -> str:
    rollouts = group.read if group.rule else group.size - group.unfinished
    if variance_ratio is not None:
        cause = f"{STOPS[exit]}, " * (exit == "max_rollouts") + f"variance {variance_ratio:.2f} of its target"
    cause = cause or STOPS["control" if group.shadow and exit == "all_ended" else exit]
    return f"stopped after {rollouts} rollout{'s' * (rollouts != 1)}: {cause}"
