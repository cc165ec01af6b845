"""The allocator library decides which prompt gets the next rollout. It needs only numpy, msgspec and anyio;
`gvm_stream.broker` puts it behind a socket."""

from gvm_stream.allocator.batches import BatchAllocator, CommittedBatch
from gvm_stream.allocator.budget import Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.costs import Costs
from gvm_stream.allocator.driver.records import RolloutResult, TrainingBatch, WeightedRollout
from gvm_stream.allocator.driver.stream import BatchStream, stream_batches
from gvm_stream.allocator.estimates.features import Features
from gvm_stream.allocator.fixed_groups import Finished, FixedGroups
from gvm_stream.allocator.ledger import Reception
from gvm_stream.allocator.monitoring.census import Census
from gvm_stream.allocator.monitoring.explain import Explanation, GroupProgress
from gvm_stream.allocator.monitoring.gain import Gain
from gvm_stream.allocator.objectives import Log, Mean, Own, Power
from gvm_stream.allocator.online import OnlineAllocator, TellResult
from gvm_stream.allocator.policies import Capabilities, Outcomes, Plan, Policy, PromptStats, register
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.published.stopping import PosteriorRule, Rule, implied_objective
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.types import (
    Cancelled,
    ClosedGroup,
    Disposition,
    Exit,
    Expired,
    Failed,
    Member,
    Outcome,
    Scored,
    Unscorable,
    WorkItem,
)
from gvm_stream.errors import DeadEngineError

__all__ = [
    "BatchAllocator",
    "BatchStream",
    "Cancelled",
    "Capabilities",
    "Census",
    "ClosedGroup",
    "CommittedBatch",
    "Costs",
    "DeadEngineError",
    "Disposition",
    "Exit",
    "Expired",
    "Explanation",
    "Failed",
    "Features",
    "Finished",
    "FixedGroups",
    "Gain",
    "GroupProgress",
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
    "RolloutResult",
    "Rollouts",
    "Rule",
    "Scored",
    "Settings",
    "StoppingRule",
    "TellResult",
    "Tokens",
    "TrainingBatch",
    "Unscorable",
    "Variance",
    "WeightedRollout",
    "WorkItem",
    "implied_objective",
    "register",
    "stream_batches",
]
