"""Policies, which decide how many rollouts each prompt of a step gets."""

import gvm_stream.allocator.adaptive.rule
import gvm_stream.allocator.published.cochran
import gvm_stream.allocator.published.elimination
import gvm_stream.allocator.published.reinforce_ada
import gvm_stream.allocator.published.risk
import gvm_stream.allocator.published.selection
import gvm_stream.allocator.published.upfront  # noqa: F401
from gvm_stream.allocator.policies.apportionment import Plan
from gvm_stream.allocator.policies.base import (
    POLICIES,
    Capabilities,
    Coefficient,
    Design,
    Outcomes,
    Policy,
    PromptStats,
    make_policy,
    register,
)

__all__ = [
    "POLICIES",
    "Capabilities",
    "Coefficient",
    "Design",
    "Outcomes",
    "Plan",
    "Policy",
    "PromptStats",
    "make_policy",
    "register",
]
