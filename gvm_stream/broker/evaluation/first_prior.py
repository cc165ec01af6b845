"""Starts the estimates of the training prompts from the evaluation before training."""

from __future__ import annotations

from itertools import groupby

from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.config import Config
from gvm_stream.tasks.data.features import outcomes_by_labels
from gvm_stream.tasks.data.prompts import PromptSet, set_of


def samples_alike(config: Config) -> bool:
    """Return whether evaluations sample as training does, so that they have its acceptance rates."""
    return config.eval_sampling._replace(max_tokens=config.sampling.max_tokens) == config.sampling.effective


def take_prior(allocator: OnlineAllocator, evaluation: EvalRound, prompt_set: PromptSet | None) -> None:
    """Start each training set from the held-out set of its name, and any other from the whole evaluation. Labels
    start from the held-out prompts that have them."""
    ids, parts = allocator.prompts.ids, evaluation.by_set()
    for name, prompts in groupby(ids, set_of) if parts.keys() & map(set_of, ids) else [("", iter(ids))]:
        accepted = parts.get(name, evaluation).accepted
        allocator.expect(sum(accepted), len(accepted) - sum(accepted), list(prompts))
    if prompt_set and prompt_set.heldout_labels and len(evaluation.tokens) == len(evaluation.rewards):
        rollouts = zip(evaluation.prompts, evaluation.accepted, evaluation.tokens, strict=True)
        if len(found := outcomes_by_labels(prompt_set, rollouts)) > 1:
            allocator.planner.expect_differences(found)
