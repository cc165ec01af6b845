"""When the evaluations of a run begin, when they begin again, and whether training waits for them."""

from __future__ import annotations

from gvm_stream.broker.run_data import RunData
from gvm_stream.broker.stopping.run_length import scored_at
from gvm_stream.broker.storage.journal import (
    WeightsPublished,
)
from gvm_stream.methods.whole_groups import MIN_GROUP


def pinned_version(state: RunData) -> int | None:
    """Return the version of the running evaluation if its weights stay available while training continues."""
    current = state.evaluation.current
    return current.version if current and _is_pinned(state, state.published) else None


def waits_for_evaluation(state: RunData) -> bool:
    """Return whether the learner gets no batch until the running evaluation has ended: because its weights are not
    pinned, because its score may end the run, or because the next one would follow that batch."""
    if not state.evaluation.current:
        return False
    after, every = state.allocator.committed_steps + 1, state.config.eval.every_steps
    due = after >= state.steps or (every > 0 and after % every == 0)
    return pinned_version(state) is None or bool(state.config.run.target_accuracy) or due


def _is_pinned(state: RunData, published: WeightsPublished | None) -> bool:
    current = state.evaluation.current
    return bool(current and published and current.step < state.steps and current.version in published.pinned)


def outdates_evaluation(state: RunData, new: WeightsPublished) -> bool:
    """Return whether other weights replace those of the running evaluation, or of the run's last one. A learner
    that was killed and has trained again comes to the same weights only if its arithmetic is reproducible."""
    last = [row for row in state.record.evaluations[-1:] if row.step == state.steps and not state.ended]
    evaluation, old = state.evaluation.current or next(iter(last), None), state.published
    if evaluation is None or new.version <= evaluation.version or _is_pinned(state, new):
        return False
    if _is_pinned(state, old):  # the file was lost
        return True
    return not (old and old.version >= evaluation.version and old.checksum == new.checksum)


def change_measure(state: RunData) -> None:
    """Keep the scores so far from competing with later ones. A running, first or last evaluation begins again."""
    state.record.supersede()
    step, version = state.allocator.committed_steps, state.newest_version
    if (current := state.evaluation.current) and _is_pinned(state, state.published):
        step, version = current.step, current.version
    if current or (state.started and step in (0, state.steps)):
        abandon_evaluations(state)
        evaluate_if_due(state, step, version)
        state.ended = False


def abandon_evaluations(state: RunData) -> None:
    for rollout_id in state.evaluation.abandon():
        del state.owners[rollout_id]


def evaluate_if_due(state: RunData, step: int, version: int) -> None:
    if not state.evaluation.prompts:
        return
    state.record.scored_at = scored_at(state)
    evaluate, least = state.config.eval, MIN_GROUP if state.comparing else 1
    if step in (0, state.steps):
        samples = max(least, state.config.eval_samples())
        greedy = samples if state.comparing else 1  # a function of groups may depend on their size
        state.evaluation.schedule(step, version, samples, greedy if state.config.evaluates_greedily_too else 0)
    elif evaluate.every_steps and step % evaluate.every_steps == 0:
        state.evaluation.schedule(step, version, max(least, state.config.eval_samples(curve=True)))
