"""The end of a visit: the group that a learner trains on, and the update of the estimates."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.coefficients import FIXED, accepted, class_conditional, down_sample
from gvm_stream.allocator.planner import Planner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.statistics.confidence import excludes
from gvm_stream.allocator.stopping import StoppingRule
from gvm_stream.allocator.types import ClosedGroup, Exit, Member, PromptId, Scored
from gvm_stream.allocator.visit import Visit


def close_visit(
    visit: Visit, prompt: PromptId, planner: Planner, exit: Exit, reason: str, cancel: tuple[tuple[int, int], ...]
) -> ClosedGroup:
    """Return the group of a visit that has ended. It has no members if nothing was scored."""
    counted = visit.counted()
    scored = [outcome for _, _, outcome in counted]
    rewards, won = _rewards(scored, planner), [outcome.accepted for outcome in scored]
    successes = sum(won)
    oldest = [outcome.oldest_version for outcome in scored]
    newest = [o.oldest_version if o.newest_version is None else o.newest_version for o in scored]
    coefficients = _coefficients(visit, np.array(rewards, float), np.array(won), planner) if scored else []
    members = [
        Member(
            work=work,
            index=index,
            reward=reward,
            tokens=outcome.tokens,
            oldest_version=outcome.oldest_version,
            coefficient=coefficient,
            success=outcome.success,
        )
        for (index, work, outcome), reward, coefficient in zip(counted, rewards, coefficients, strict=True)
    ]
    return ClosedGroup(
        group=visit.number,
        prompt=prompt,
        step=visit.step,
        planned=visit.target - visit.missing,
        weight=visit.weight,
        prior=visit.prior,
        members=tuple(members),
        successes=successes,
        failures=len(counted) - successes,
        versions=(min(oldest), max(newest)) if counted else None,
        tokens=visit.tokens,
        shadow=visit.shadow,
        exit=exit,
        reason=reason,
        cancel=cancel,
        unused=visit.unused(),
    )


def _rewards(scored: list[Scored], planner: Planner) -> list[float]:
    if not planner.settings.truncated_last:
        return [outcome.reward for outcome in scored]
    lowest = min([outcome.reward for outcome in scored if not outcome.truncated], default=math.inf)
    return [min(o.reward, lowest) if o.truncated and o.success is False else o.reward for o in scored]


def _coefficients(visit: Visit, rewards: Floats, won: Bools, planner: Planner) -> list[float]:
    chosen: Floats | None = None
    if planner.design == "reference" and not visit.shadow:
        chosen = planner.policy.coefficients(replace(visit.outcomes(visit.pilot), rewards=rewards))
    if chosen is None:
        chosen = _of_design(rewards, won, visit.rule, planner)
    if planner.settings.keep is not None:
        chosen = down_sample(chosen, rewards, planner.settings.keep, won)
    coefficients: list[float] = chosen.tolist()
    return coefficients


def _of_design(rewards: Floats, won: Bools, rule: StoppingRule | None, planner: Planner) -> Floats:
    coefficient = planner.settings.coefficient
    if rule is None or coefficient == "raft":
        return FIXED[coefficient](rewards, won)
    return accepted(rewards, rule, won) if coefficient == "reinforce" else class_conditional(rewards, rule, won)


def learn(visit: Visit, planner: Planner, prompts: Prompts, version: int) -> None:
    """Add the outcomes of a visit to the estimates. Retire its prompt if it is shown to be dead or solved. An assisted
    visit tells costs, energies and entropies, but neither successes nor failures."""
    known = visit.known(drained=planner.settings.on_close == "drain")
    if not known:
        return
    estimates = planner.estimates
    judged = [] if visit.assisted else known
    won = [outcome.accepted for outcome in judged]
    successes = sum(won)
    if planner.settings.coefficient == "rloo":
        estimates.rewards.observe(visit.prompt, _rewards(judged, planner), won)
    estimates.observe(
        visit.prompt,
        successes=successes,
        failures=len(judged) - successes,
        tokens=sum([outcome.tokens + round(outcome.extra_cost) for outcome in known]),
        completed=len(known),
        version=max([outcome.oldest_version for outcome in known]),
        entropies=[outcome.entropy for outcome in known if outcome.entropy is not None],
    )
    energies = [(o.accepted, o.tokens, o.energy) for o in known if o.energy is not None]
    if energies:
        estimates.observe_energies(visit.prompt, energies)
    if judged and planner.settings.retire_alpha and visit.prompt not in prompts.retired:
        _retire_if_shown(visit.prompt, planner, prompts, version)


def _retire_if_shown(prompt: int, planner: Planner, prompts: Prompts, version: int) -> None:
    s = planner.settings
    successes, failures = planner.estimates.evidence(prompt)
    rate = successes / (successes + failures)
    dead = rate < s.dead_below and excludes(successes, failures, s.dead_below, s.retire_alpha)
    solved = rate > s.solved_above and excludes(successes, failures, s.solved_above, s.retire_alpha)
    if dead or solved:
        prompts.retire(prompt, version)
        # When the prompt comes back, the policy has changed, so the new outcomes are judged by themselves.
        planner.estimates.forget_evidence(prompt)
