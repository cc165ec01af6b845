"""Closing of an `OpenGroup`: its `ClosedGroup` with the coefficients, and the update of the estimates."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from msgspec import structs

from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.coefficients import FIXED, accepted, class_conditional, down_sample, weighted_rloo
from gvm_stream.allocator.open_group import OpenGroup
from gvm_stream.allocator.planner import Planner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.stop_reasons import stop_reason
from gvm_stream.allocator.stopping import StoppingRule
from gvm_stream.allocator.types import ClosedGroup, Exit, Member, PromptId, Scored

_BLANK = Member(work=0, index=0, reward=0.0, tokens=0, oldest_version=0, coefficient=0.0)
"""Template of members: `replace` is faster than the constructor, which translates keywords."""


def close_group(
    group: OpenGroup, prompt: PromptId, planner: Planner, exit: Exit, reason: str, cancel: tuple[tuple[int, int], ...]
) -> ClosedGroup:
    """Return the `ClosedGroup` that the learner trains on. It has no members if no rollout was scored. Without a
    `reason`, it has that of `stop_reason`."""
    counted = group.counted()
    scored = [outcome for _, _, outcome in counted]
    rewards, is_success = _rewards(scored, planner), [outcome.accepted for outcome in scored]
    successes = sum(is_success)
    oldest = [outcome.oldest_version for outcome in scored]
    newest = [o.oldest_version if o.newest_version is None else o.newest_version for o in scored]
    weights, variance_ratio = [0.0] * len(scored), None
    if exit in ("variance_target", "max_rollouts") and (rule := group.target_rule) and (progress := group.progress()):
        variance_ratio = progress.variance_ratio
        if rule.baseline:
            weights = progress.weights
            coefficients = rule.baseline.coefficients(rewards, is_success, weights).tolist()
        else:
            coefficients = weighted_rloo(np.array(rewards, float), np.array(progress.weights)).tolist()
    else:
        coefficients = _coefficients(group, np.array(rewards, float), np.array(is_success), planner) if scored else []
    members = [
        structs.replace(
            _BLANK,
            work=rollout_id,
            index=index,
            reward=reward,
            tokens=outcome.tokens,
            oldest_version=outcome.oldest_version,
            coefficient=coefficient,
            success=outcome.success,
            weight=weight,
        )
        for (index, rollout_id, outcome), reward, coefficient, weight in zip(
            counted, rewards, coefficients, weights, strict=True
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
        reason=reason or stop_reason(group, exit, variance_ratio),
        variance_ratio=variance_ratio,
        cancel=cancel,
        unused=group.unused(),
    )


def real_rewards(scored: list[Scored], planner: Planner) -> list[float]:
    return [o.reward for o in scored if not (o.stand_in or (o.truncated and planner.settings.truncated_last))]


def _rewards(scored: list[Scored], planner: Planner) -> list[float]:
    if len(real := real_rewards(scored, planner)) == len(scored):
        return real
    last, floor = planner.settings.truncated_last, planner.reward_floor
    return [floor.lowered(o.reward, real) if o.ranks_last(last) else o.reward for o in scored]


def _coefficients(group: OpenGroup, rewards: Floats, is_success: Bools, planner: Planner) -> list[float]:
    chosen: Floats | None = None
    if planner.capabilities.design == "reference" and not group.shadow:
        chosen = planner.policy.coefficients(replace(group.outcomes(group.pilot), rewards=rewards))
    if chosen is None:
        chosen = _of_design(rewards, is_success, group.rule, planner)
    if planner.settings.keep is not None:
        chosen = down_sample(chosen, rewards, planner.settings.keep, is_success)
    coefficients: list[float] = chosen.tolist()
    return coefficients


def _of_design(rewards: Floats, is_success: Bools, rule: StoppingRule | None, planner: Planner) -> Floats:
    coefficient = planner.settings.coefficient
    if rule is None or coefficient == "raft":
        return FIXED[coefficient](rewards, is_success)
    return (
        accepted(rewards, rule, is_success)
        if coefficient == "reinforce"
        else class_conditional(rewards, rule, is_success)
    )


def learn(group: OpenGroup, planner: Planner, prompts: Prompts, version: int) -> None:
    """Add the outcomes of a group to the estimates. Retire its prompt if it is shown to be dead or solved. An assisted
    group (one whose prompt was given help, such as a part of the solution) updates costs, gradient norms and entropies,
    but not the acceptance rate."""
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
