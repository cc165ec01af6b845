"""Policies, which decide how many rollouts each prompt of a step gets."""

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
