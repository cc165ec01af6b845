"""Policies, which decide how many rollouts each prompt of a step gets."""

import gvm_stream.allocator.policies.adaptive
import gvm_stream.allocator.policies.cochran
import gvm_stream.allocator.policies.elimination
import gvm_stream.allocator.policies.risk
import gvm_stream.allocator.policies.selection
import gvm_stream.allocator.policies.upfront  # noqa: F401
from gvm_stream.allocator.apportionment import Plan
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
