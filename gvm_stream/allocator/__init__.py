"""The allocator library decides which prompt gets the next rollout. It needs only numpy and msgspec;
`gvm_stream.broker` puts it behind a socket."""

from gvm_stream.allocator.batches import BatchAllocator, CommittedBatch
from gvm_stream.allocator.budget import Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.costs import Costs
from gvm_stream.allocator.estimates.features import Features
from gvm_stream.allocator.fixed_n import Finished, FixedGroups
from gvm_stream.allocator.ledger import Reception
from gvm_stream.allocator.monitoring.explain import Explanation
from gvm_stream.allocator.monitoring.gain import Gain
from gvm_stream.allocator.objectives import Log, Mean, Own, Power
from gvm_stream.allocator.online import OnlineAllocator, TellResult
from gvm_stream.allocator.policies import Capabilities, Outcomes, Plan, Policy, PromptStats, register
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.stopping import PosteriorRule, Rule, StoppingRule, implied_objective
from gvm_stream.allocator.types import (
    Cancelled,
    ClosedGroup,
    Disposition,
    Expired,
    Failed,
    Member,
    Outcome,
    Scored,
    Unscorable,
    WorkItem,
)

__all__ = [
    "BatchAllocator",
    "Cancelled",
    "Capabilities",
    "ClosedGroup",
    "CommittedBatch",
    "Costs",
    "Disposition",
    "Expired",
    "Explanation",
    "Failed",
    "Features",
    "Finished",
    "FixedGroups",
    "Gain",
    "Log",
    "Mean",
    "Member",
    "OnlineAllocator",
    "Outcome",
    "Outcomes",
    "Own",
    "Plan",
    "Policy",
    "PosteriorRule",
    "Power",
    "Price",
    "PromptStats",
    "Reception",
    "Rollouts",
    "Rule",
    "Scored",
    "Settings",
    "StoppingRule",
    "TellResult",
    "Tokens",
    "Unscorable",
    "Variance",
    "WorkItem",
    "implied_objective",
    "register",
]
