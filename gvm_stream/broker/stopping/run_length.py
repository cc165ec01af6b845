"""How far a run has come in each of its budgets, and when they will end it."""

from __future__ import annotations

from gvm_stream.allocator.types import (
    Disposition,
)
from gvm_stream.broker.run_data import RunData
from gvm_stream.broker.stopping.budgets import Spent
from gvm_stream.broker.storage.journal import (
    LengthEstimated,
)
from gvm_stream.config import step_budget


def estimate_length(state: RunData, seconds: float) -> LengthEstimated:
    """Return when the budgets will end the run. Until a batch is done, the guess errs towards a long run, so
    that no schedule decays early: a batch takes a second, and a response an eighth of `max_tokens`."""
    config, allocator, rows = state.config, state.allocator, state.record.steps
    if not rows:
        tokens = step_budget(config.allocation) * max(1, config.sampling.max_tokens // 8)
        first = Spent(tokens, 1.0, config.allocation.prompts_per_step / max(1, len(allocator.prompts.ids)), 0.0)
        return LengthEstimated(0, first.expected_steps(config.run, 1))
    so_far = spent(state, seconds)
    so_far = so_far._replace(tokens=so_far.tokens - allocator.account.tokens[Disposition.PENDING])
    pace = (seconds - rows[0].seconds) / (len(rows) - 1) if rows[1:] else rows[0].stats.seconds
    steps = so_far.expected_steps(config.run, len(rows), max(0.0, seconds - pace * len(rows)))
    return LengthEstimated(allocator.committed_steps, steps)


def spent(state: RunData, seconds: float, more_groups: int = 0) -> Spent:
    """Return how far the run has come, with `more_groups` that are not committed yet."""
    account, groups = state.allocator.account, more_groups + state.record.groups
    tokens = account.generated - account.tokens[Disposition.EVALUATION]
    epochs = groups / max(1, len(state.allocator.prompts.ids))
    record = state.record
    return Spent(
        tokens, seconds, epochs, record.target_score, record.judge_calls, record.judge_tokens, record.trained_tokens
    )


def spent_with(state: RunData, step: int, seconds: float) -> Spent:
    """Return how far the run has come with the next batch. With `carry_over`, finished rollouts of later batches do
    not count yet, or the run would end on the short responses."""
    groups = state.allocator.batch(step) or ()
    so_far = spent(state, seconds, len(groups))
    own = sum(member.tokens for group in groups for member in group.members)
    later = state.allocator.account.tokens[Disposition.PENDING] - own
    return so_far._replace(tokens=so_far.tokens - later) if state.config.allocation.carry_over else so_far


def epochs_before(state: RunData, step: int) -> float:
    """Return the number of groups in the batches before `step`, divided by that of training prompts."""
    planned = sum(map(state.allocator.prompts_in, range(state.allocator.committed_steps, step)))
    since = sum(row.stats.groups for row in state.record.steps[step:])
    return (state.record.groups + planned - since) / len(state.allocator.prompts.ids)


def scored_at(state: RunData) -> tuple[int, float]:
    """Return the step and epoch that rewards are told in evaluations (`Record.scored_at`)."""
    if state.record.scored_at:
        return state.record.scored_at
    steps = max(1, min(state.steps, estimate_length(state, state.seconds).steps))
    return steps, steps * state.config.allocation.prompts_per_step / max(1, len(state.allocator.prompts.ids))
