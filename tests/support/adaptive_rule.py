"""Allocators with the adaptive rule, and a bandit whose groups can be enumerated."""

import numpy as np

from gvm_stream.allocator import Rollouts
from tests.support.allocator_host import allocator


def bandit(seed, rewards):
    """Return the probabilities of three responses, their scores, and the gradient of the expected reward."""
    chances = np.random.default_rng(seed).dirichlet([2, 2, 2])
    scores = np.eye(3) - chances
    return chances, scores, chances * rewards @ scores


def ends(rule, outcomes, path=()):
    progress = rule.read([outcomes[k] for k in path])
    if progress.round_end == len(path):
        yield list(path), progress
    else:
        for k in range(3):
            yield from ends(rule, outcomes, (*path, k))


def adaptive(prompts=200, **changes):
    given = {"policy": "adaptive", "budget": Rollouts(rollouts=2), "min_rollouts": 1, "max_rollouts": 32, "max_lag": 0}
    return allocator(prompts, **given | {"prompts_per_step": 32, "steps": None} | changes)


def number(item_or_group):
    return int(item_or_group.prompt.removeprefix("train-"))
