"""The allocator's first prior, from the evaluation before training."""

from __future__ import annotations

from collections import defaultdict
from itertools import groupby

import numpy as np

from gvm_stream.allocator.estimates.population import Evaluated
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.broker.evaluation import EvalRound
from gvm_stream.data.prompts import PromptSet, set_of


def take_first_prior(allocator: OnlineAllocator, evaluation: EvalRound, prompts: PromptSet | None) -> None:
    """Start each training set from the held-out set of its name, and any other from the whole evaluation. With
    `prompts`, labels start from the held-out prompts that have them."""
    ids, parts = allocator.prompts.ids, evaluation.by_set()
    for name, members in groupby(ids, set_of) if parts.keys() & map(set_of, ids) else [("", iter(ids))]:
        accepted = parts.get(name, evaluation).accepted
        allocator.expect(sum(accepted), len(accepted) - sum(accepted), list(members))
    if prompts and prompts.heldout_labels and len(found := _by_labels(evaluation, prompts)) > 1:
        allocator.planner.expect_differences(found)


def _by_labels(evaluation: EvalRound, prompts: PromptSet) -> list[Evaluated]:
    """Return the outcomes for each combination of labels that training prompts have, too."""
    outcomes: dict[object, list[tuple[bool, int]]] = defaultdict(list)
    for prompt, success, tokens in zip(evaluation.prompts, evaluation.accepted, evaluation.tokens, strict=True):
        outcomes[prompts.heldout_labels.get(prompt)].append((success, tokens))
    positions: dict[object, list[int]] = defaultdict(list)
    for position, one in enumerate(prompts.train):
        if one.labels in outcomes:
            positions[one.labels].append(position)
    return [
        Evaluated(np.array(alike), len(outcomes[labels]), *np.mean(outcomes[labels], axis=0))
        for labels, alike in positions.items()
    ]
