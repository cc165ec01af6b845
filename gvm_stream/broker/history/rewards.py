"""Follows the rewards and verdicts of a run as they arrive, and quarantines flaky prompts."""

from __future__ import annotations

import logging

from gvm_stream.allocator.types import (
    Scored,
    Unscorable,
    WorkItem,
)
from gvm_stream.broker.evaluation.heldout_rounds import GREEDY
from gvm_stream.broker.history.record import count_reason
from gvm_stream.broker.run_data import RunData
from gvm_stream.broker.storage.journal import (
    AttemptResult,
)
from gvm_stream.sample import is_evaluation
from gvm_stream.verify.reward.history import PartMeans

log = logging.getLogger(__name__)


def watch_reward(state: RunData, item: WorkItem, outcome: Scored, result: AttemptResult) -> None:
    """Add a reward and its components to the history."""
    rewards = state.record.rewards
    rewards.unstated |= outcome.success is None
    if not (outcome.stand_in or (outcome.truncated and state.allocator.settings.truncated_last)):
        rewards.observe(outcome.reward, success=outcome.accepted, guessed=result.guessed)
    if not (result.parts or result.error) or item.group == GREEDY:
        return
    if is_evaluation(item.rollout_id) and state.evaluation.current:
        state.evaluation.current.parts.add(result.parts, failed=bool(result.error))
    elif (step := state.step_of(item)) >= state.allocator.committed_steps:
        rewards.parts.setdefault(step, PartMeans()).add(result.parts, failed=bool(result.error))


def watch_verdict(state: RunData, item: WorkItem, result: AttemptResult, *, quarantine: bool) -> None:
    """Count a verdict, and look for prompts whose verdicts cannot be trusted. `quarantine` takes those out."""
    reason = result.outcome.reason if isinstance(result.outcome, Unscorable) else None
    if state.record.judge(reason):
        log.warning("a response got no verdict: %s", reason)
    if result.error and count_reason(state.record.reward_errors, result.error):
        log.warning("a response counts as a failure, because it causes an error: %s", result.error)
    if not (is_evaluation(item.rollout_id) or result.error):  # such a failure does not show that the row works
        state.unscorable.observe(item.prompt, result.outcome)
    reward = result.outcome.reward if isinstance(result.outcome, Scored) else None
    # Where responses are compared, and with a stand-in, the same text rightly gets different rewards.
    state.flaky.observe(item.prompt, item.rollout_id if state.comparing or result.error else result.digest, reward)
    if quarantine and not is_evaluation(item.rollout_id) and state.flaky.is_flaky(item.prompt):
        log.warning("prompt %s is quarantined: its verdicts cannot be trusted", item.prompt)
        state.allocator.quarantine(item.prompt, temporary=True)
