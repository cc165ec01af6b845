"""What every front end does with outcomes: it closes a group, learns from it, and learns from its whole batch."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from gvm_stream.allocator.monitoring.monitor import LateNorm, Monitor
from gvm_stream.allocator.open_group import GroupState, OpenBatch, OpenGroup
from gvm_stream.allocator.planner import Decision, GroupCoefficients, GroupPlanner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.stop_reasons import stop_reason
from gvm_stream.allocator.types import ClosedGroup, Member, PromptId, Scored
from gvm_stream.common.reward_signal import GroupRewards

_BLANK = Member(rollout_id=0, index=0, reward=0.0, tokens=0, oldest_version=0, coefficient=0.0)
"""Template of members: `replace` is faster than the constructor, which translates keywords."""


def close_group(
    decision: Decision,
    prompt: PromptId,
    planner: GroupPlanner,
    reason: str = "",
    cancel: tuple[tuple[int, int], ...] = (),
) -> ClosedGroup:
    """End a group, and return the `ClosedGroup` that the learner trains on. It has no members if no rollout was
    scored. Without a `reason`, it has that of `stop_reason`."""
    group, exit = decision.group, decision.exit
    assert exit is not None
    group.state = GroupState.CANCELLED if decision.dropped else GroupState.COMPLETE
    counted = group.counted()
    scored = [outcome for _, _, outcome in counted]
    rewards, is_success = _rewards(scored, planner), [outcome.accepted for outcome in scored]
    outcomes, successes = GroupRewards(rewards, is_success), sum(is_success)
    oldest = [outcome.oldest_version for outcome in scored]
    newest = [o.oldest_version if o.newest_version is None else o.newest_version for o in scored]
    found = planner.decider.coefficients(group, outcomes) if scored else GroupCoefficients([])
    weights, train_probs = found.weights or [0.0] * len(scored), found.train_probs or [1.0] * len(scored)
    members = [
        structs.replace(
            _BLANK,
            rollout_id=rollout_id,
            index=index,
            reward=reward,
            tokens=outcome.tokens,
            oldest_version=outcome.oldest_version,
            coefficient=coefficient,
            success=outcome.success,
            weight=weight,
            train_prob=train_prob,
        )
        for (index, rollout_id, outcome), reward, coefficient, weight, train_prob in zip(
            counted, rewards, found.coefficients, weights, train_probs, strict=True
        )
    ]
    return ClosedGroup(
        group=group.number,
        prompt=prompt,
        step=group.step,
        planned=group.size - group.missing,
        weight=group.weight,
        prior=group.prior,
        members=tuple(members),
        successes=successes,
        failures=len(counted) - successes,
        versions=(min(oldest), max(newest)) if counted else None,
        tokens=group.tokens,
        shadow=group.shadow,
        exit=exit,
        reason=reason or stop_reason(group, exit, found.variance_ratio, decision.cause),
        variance_ratio=found.variance_ratio,
        cancel=cancel,
        unused=group.unused(),
    )


def _rewards(scored: list[Scored], planner: GroupPlanner) -> list[float]:
    if len(real := [outcome.reward for outcome in planner.real(scored)]) == len(scored):
        return real
    last, floor = planner.settings.truncated_last, planner.reward_floor
    return [floor.lowered(o.reward, real) if o.ranks_last(last) else o.reward for o in scored]


def learn(group: OpenGroup, planner: GroupPlanner, prompts: Prompts, version: int) -> None:
    """Add the outcomes of a group to the estimates. Retire its prompt if it is shown to be dead or solved. An assisted
    group (one whose prompt was given help, such as a part of the solution) updates costs, gradient norms and entropies,
    but not the pass rate."""
    known = group.known(drained=planner.settings.on_close == "drain")
    if not known:
        return
    estimates = planner.estimates
    judged = [] if group.assisted else known
    successes, entropies, grad_sq_norms, tokens, newest = [], [], [], 0, known[0].oldest_version
    for outcome in known:  # in one pass, because the allocator's speed depends on it
        successes.append(success := outcome.accepted)
        tokens += outcome.tokens + round(outcome.extra_cost) if outcome.extra_cost else outcome.tokens
        newest = outcome.oldest_version if outcome.oldest_version > newest else newest
        if outcome.entropy is not None:
            entropies.append(outcome.entropy)
        if outcome.grad_sq_norm is not None:
            grad_sq_norms.append((success, outcome.tokens, outcome.grad_sq_norm))
    estimates.observe_group(
        group.prompt,
        successes=successes if judged else [],
        rewards=_rewards(judged, planner) if planner.settings.coefficient == "rloo" else None,
        tokens=tokens,
        completed=len(known),
        version=newest,
        entropies=entropies,
        grad_sq_norms=grad_sq_norms,
    )
    may_retire = judged and prompts.retirement.alpha and group.prompt not in prompts.retired
    if may_retire and prompts.retirement.is_due(*estimates.evidence(group.prompt)):
        prompts.retire(group.prompt, version)
        # When the prompt comes back, the policy has changed, so the new outcomes are judged by themselves.
        estimates.forget_evidence(group.prompt)


def learn_from_batch(
    batch: OpenBatch,
    groups: Sequence[tuple[OpenGroup, ClosedGroup]],
    planner: GroupPlanner,
    monitor: Monitor,
    late_norm: LateNorm = lambda _: None,
) -> None:
    """Give all groups of a committed batch to the monitor and to the planner."""
    complete = [(group, closed) for group, closed in groups if group.state is GroupState.COMPLETE]
    variances = monitor.observe_batch(batch, complete, late_norm)
    monitor.observe_stops(groups)
    planner.observe(batch, groups, variances)
    planner.remember_rewards([(group, closed) for group, closed in groups if closed.members])
