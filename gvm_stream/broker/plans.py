"""The plans of batches in the journal. With them, a version that would plan otherwise can still replay it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec

from gvm_stream.allocator.adaptive.rule import TargetRule
from gvm_stream.allocator.open_group import PlannedGroup
from gvm_stream.allocator.planner import GroupPlanner

_Stored = tuple[int, int, float, tuple[float, float], bool, Any, float, float, TargetRule | None, float]


@contextmanager
def recording(planner: GroupPlanner) -> Iterator[list[bytes]]:
    """Yield a list that gets the plans that are made in the block."""
    plans: list[bytes] = []

    def record(planned: list[PlannedGroup]) -> list[PlannedGroup]:
        plans.append(msgspec.msgpack.encode(planned))
        return planned

    with planner.reviewed_by(record):
        yield plans


@contextmanager
def replaying(planner: GroupPlanner, plans: Sequence[bytes] | None) -> Iterator[None]:
    """Carry out these plans in the block, and no others. With None, the planner's own plans count."""
    left = iter(plans or ())

    def recorded(planned: list[PlannedGroup]) -> list[PlannedGroup]:
        if plans is None or (plan := next(left, None)) == msgspec.msgpack.encode(planned):
            return planned
        groups = (PlannedGroup(*row) for row in (msgspec.msgpack.decode(plan, type=list[_Stored]) if plan else ()))
        return [group._replace(rule=planner.stopping_rule(group.rule)) for group in groups]

    with planner.reviewed_by(recorded):
        yield
