"""Why the sampling of a group has stopped, in words."""

from __future__ import annotations

from gvm_stream.allocator.open_group import OpenGroup
from gvm_stream.allocator.stopping import Rule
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


def stop_reason(group: OpenGroup, exit: Exit, variance_ratio: float | None) -> str:
    rollouts = group.read if group.rule else group.size - group.unfinished
    return f"stopped after {rollouts} rollout{'s' * (rollouts != 1)}: {_cause(group, exit, variance_ratio)}"


def _cause(group: OpenGroup, exit: Exit, variance_ratio: float | None) -> str:
    if variance_ratio is not None:
        return f"{STOPS[exit]}, " * (exit == "max_rollouts") + f"variance {variance_ratio:.2f} of its target"
    if exit != "rule" or group.rule is None:
        return STOPS["control" if group.shadow and exit == "all_ended" else exit]
    counts = f"{group.successes} right and {group.failures} wrong"
    if group.rounds == group.rule.max_rounds:
        return f"{counts} at the last round"
    return f"{counts} are enough" if isinstance(group.rule, Rule) else f"with {counts}, more are not worth their tokens"
