"""Mixes several sets of training prompts by `data.train_sets.NAME.share`."""

from __future__ import annotations

from collections.abc import Mapping

from gvm_stream.config.data import DataSection


def visit_frequencies(data: DataSection, prompts: Mapping[str, int]) -> dict[str, float]:
    """Return how often a prompt of each set of training prompts is sampled, compared with the mean of all prompts.
    `prompts` has the number of prompts in each set, by its name."""
    total = sum(own.share for own in data.train_sets.values())
    if not total:
        return dict.fromkeys(prompts, 1.0)
    everything = sum(prompts.values())
    return {name: data.train_sets[name].share / total * everything / count for name, count in prompts.items()}
