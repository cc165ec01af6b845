"""Mixes several sets of training prompts by `data.train_sets.NAME.share`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import PromptId
from gvm_stream.config.data import DataSection
from gvm_stream.tasks.data.prompts import set_of


def add_training_sets(
    allocator: OnlineAllocator, data: DataSection, train: list[PromptId], costs: list[float] | None
) -> None:
    """Add the training prompts to the allocator, each set with its frequency. Those of one set stand together."""
    first, counts = 0, Counter(map(set_of, train))
    for name, frequency in visit_frequencies(data, counts).items():
        end = first + counts[name]
        stratum = name if any(own.share for own in data.train_sets.values()) else ""
        allocator.add(train[first:end], costs and costs[first:end], frequency=frequency, stratum=stratum)
        first = end


def visit_frequencies(data: DataSection, prompts: Mapping[str, int]) -> dict[str, float]:
    """Return how often a prompt of each set of training prompts is sampled, compared with the mean of all prompts.
    `prompts` has the number of prompts in each set, by its name."""
    total = sum(own.share for own in data.train_sets.values())
    if not total:
        return dict.fromkeys(prompts, 1.0)
    everything = sum(prompts.values())
    return {name: data.train_sets[name].share / total * everything / count for name, count in prompts.items()}
