"""Human-readable explanation of why a prompt gets its number of rollouts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import msgspec
import numpy as np

from gvm_stream.allocator.open_group import GroupState, OpenGroup
from gvm_stream.allocator.planner import GroupPlanner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.statistics.confidence import interval
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.allocator.types import PromptId


class GroupProgress(msgspec.Struct, frozen=True, kw_only=True):
    """Progress of one of the prompt's groups whose batch is not committed yet."""

    step: int
    rollouts: int
    """Number of rollouts decided on so far."""
    ended: int
    shadow: bool
    closed: bool


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """A prompt's estimates from its earlier groups, and the weight, variance and price that decide its group size."""

    prompt: PromptId
    groups: int = msgspec.field(name="visits")
    """Number of earlier groups."""
    acceptance: float
    """Posterior mean of the pass rate p. Under a variance target, the rollouts of open groups count too."""
    acceptance_interval: tuple[float, float]
    """95 % confidence sequence of p, from the outcomes since the prompt was (re)admitted."""
    reward_variance: float
    """Posterior mean of p(1-p)."""
    grad_sq_norm_success: float = msgspec.field(name="energy_success")
    """Expected squared gradient norm of an accepted rollout."""
    grad_sq_norm_failure: float = msgspec.field(name="energy_failure")
    """Expected squared gradient norm of a rejected rollout."""
    tokens: float
    """Expected number of tokens of a rollout."""
    weight: float
    """Weight w of the prompt in the objective."""
    variance: float
    """w^2 E[V], the variance per rollout. With n rollouts, the variance of the gradient is this over n - 1 (RLOO) or
    over n (RAFT and REINFORCE)."""
    price: float
    """Decrease of variance per token below which no rollout was granted; NaN if there was no price."""
    status: str
    """`active`, `retired` or `quarantined`."""
    open_groups: tuple[GroupProgress, ...] = msgspec.field(name="open_visits")


def explain(
    prompt: PromptId, planner: GroupPlanner, prompts: Prompts, groups: Iterable[OpenGroup], version: int
) -> Explanation:
    """Return the `Explanation` of a prompt. Raise KeyError for an unknown prompt."""
    position = prompts.position[prompt]
    view = planner.prompt_stats(np.array([position]), version)
    own = [group for group in groups if group.prompt == position and group.state is not GroupState.COMMITTED]
    if read := [o.accepted for group in own if group.target_rule and not group.over for o in group.known(drained=True)]:
        a, b = view.posterior.matched()
        view = replace(view, posterior=Posterior.of(a + sum(read), b + len(read) - sum(read)))
    status = (
        "quarantined" if position in prompts.quarantined else "retired" if position in prompts.retired else "active"
    )
    return Explanation(
        prompt=prompt,
        groups=int(view.groups[0]),
        acceptance=float(view.posterior.mean()[0]),
        acceptance_interval=interval(*planner.estimates.evidence(position), 0.05),
        reward_variance=float(view.reward_variance()[0]),
        grad_sq_norm_success=float(view.grad_sq_norm_success[0]),
        grad_sq_norm_failure=float(view.grad_sq_norm_failure[0]),
        tokens=float(view.cost[0]),
        weight=float(view.weight[0]),
        variance=float(view.variance()[0]),
        price=planner.price,
        status=status,
        open_groups=tuple(
            GroupProgress(
                step=group.batch, rollouts=group.size, ended=group.ended, shadow=group.shadow, closed=group.over
            )
            for group in own
        ),
    )
