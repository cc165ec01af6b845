"""Groups under a stopping rule on their counts of successes and failures.

Such a group reads its outcomes in *launch order*, and decides only on those that it has read. A decision on all
outcomes that have arrived would favour short responses, which finish first. A rollout without a verdict is replaced by
one more at the end of the order, so a round always has as many scored rollouts as the rule says.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.open_group import Missing, OpenGroup
from gvm_stream.allocator.planner import Decision
from gvm_stream.allocator.policies import Outcomes
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.published.stopping import Rule
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.types import Scored


def rule_from(saved: dict[str, Any]) -> StoppingRule:
    """Return a saved stopping rule, which may be of the user's own class. Raise ValueError if no class fits it."""
    kinds = [StoppingRule]
    for kind in kinds:
        kinds += kind.__subclasses__()
    for kind in reversed(kinds):
        tag, field = kind.__struct_config__.tag, kind.__struct_config__.tag_field or "type"
        if saved.get(field) == tag and saved.keys() <= {field, *kind.__struct_encode_fields__}:
            return msgspec.convert(saved, kind)
    raise ValueError(f"the stopping rule {saved} is of no class that has been imported")


def advance_by_rule(group: OpenGroup, settings: Settings) -> Sequence[Decision]:
    if read_on(group):
        return (Decision(group, exit="rule", cause=_cause(group)),)
    if group.missing > settings.max_rollouts:
        return (Decision(group, exit="missing_verdicts", dropped=True),)
    more = rollouts_to_add(group, settings.rounds_ahead)
    return (Decision(group, more),) if more > 0 else ()


def read_on(group: OpenGroup) -> bool:
    """Read the outcomes that have become readable. Return True if the rule ends the group."""
    assert group.rule is not None
    while group.read < len(group.entries):
        entry = group.entries[group.read]
        if entry is None:
            return False
        group.read += 1
        if isinstance(entry, Missing):
            group.missing += 1
            continue
        if entry.accepted:
            group.successes += 1
        else:
            group.failures += 1
        counts = (group.successes, group.failures)
        if sum(counts) == group.rule.round_size * (group.rounds + 1):
            group.rounds += 1
            if group.rule.stops(counts):
                return True
    return False


def rollouts_to_add(group: OpenGroup, rounds_ahead: int) -> int:
    """Return how many rollouts to add so that the current round, and `rounds_ahead` more, can be completed."""
    assert group.rule is not None
    rounds = min(group.rule.max_rounds, group.rounds + 1 + rounds_ahead)
    return group.rule.round_size * rounds + group.missing - group.size


def outcomes_of(group: OpenGroup, first: int = 0) -> Outcomes:
    """Return the scored rollouts from launch index `first` on, as arrays."""
    scored = [e for e in group.entries[first : group.read if group.rule else None] if isinstance(e, Scored)]
    return Outcomes(
        np.array([e.reward for e in scored], np.float64),
        np.array([e.tokens for e in scored], np.int64),
        group.rule,
        np.array([e.accepted for e in scored], bool),
    )


def _cause(group: OpenGroup) -> str:
    assert group.rule is not None
    counts = f"{group.successes} right and {group.failures} wrong"
    if group.rounds == group.rule.max_rounds:
        return f"{counts} at the last round"
    return f"{counts} are enough" if isinstance(group.rule, Rule) else f"with {counts}, more are not worth their tokens"
