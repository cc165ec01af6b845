"""Why the sampling of a group has stopped, in words."""

from __future__ import annotations

from gvm_stream.allocator.open_group import OpenGroup
from gvm_stream.allocator.types import Exit

STOPS: dict[str, str] = {
    "variance_target": "needed size reached",
    "max_rollouts": "max_rollouts reached",
    "all_ended": "planned size",
    "control": "control group",
    "rule": "stopping rule",
    "no_signal": "no signal, so another prompt takes its place",
    "missing_verdicts": "too many without a verdict",
    "empty_stage": "none planned after the pilot",
    "dropped": "dropped",
}
"""The words for each value of `ClosedGroup.stop`, in the dashboards, the report and the terminal."""


def stop_reason(group: OpenGroup, exit: Exit, variance_ratio: float | None, cause: str = "") -> str:
    rollouts = group.read if group.rule else group.size - group.unfinished
    if exit == "max_rollouts" and variance_ratio is not None:
        cause = f"{STOPS[exit]}, with {variance_ratio:.2f} times the planned variance"
    cause = cause or STOPS["control" if group.shadow and exit == "all_ended" else exit]
    return f"stopped after {rollouts} rollout{'s' * (rollouts != 1)}: {cause}"
