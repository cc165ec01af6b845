"""Mixes several sets of training prompts by `data.train_sets.NAME.share`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import groupby

from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import PromptId
from gvm_stream.config.data import DataSection
from gvm_stream.tasks.data.prompts import set_of


def add_training_sets(
    allocator: OnlineAllocator, data: DataSection, train: list[PromptId], costs: list[float] | None, unnamed: str = ""
) -> None:
    """Add the training prompts to the allocator, each set with its frequency. `unnamed` is `PromptSet.unnamed_set`."""
    first = 0
    for count, frequency, stratum in frequency_runs(data, train, unnamed):
        end = first + count
        allocator.add(train[first:end], costs and costs[first:end], frequency=frequency, stratum=stratum)
        first = end


def frequency_runs(data: DataSection, train: list[PromptId], unnamed: str) -> list[tuple[int, float, str]]:
    """Return the number, the frequency and the stratum of each run of consecutive prompts of one set."""
    sets = [set_of(prompt) or unnamed for prompt in train]
    frequencies, has_shares = visit_frequencies(data, Counter(sets)), any(own.share for own in data.train_sets.values())
    return [(len(list(run)), frequencies[name], name if has_shares else "") for name, run in groupby(sets)]


def visit_frequencies(data: DataSection, prompts: Mapping[str, int]) -> dict[str, float]:
    """Return how often a prompt of each set of training prompts is sampled, compared with the mean of all prompts.
    `prompts` has the number of prompts in each set, by its name."""
    total = sum(own.share for own in data.train_sets.values())
    if not total or prompts.keys() - data.train_sets.keys():  # a resume was killed while it added a set
        return dict.fromkeys(prompts, 1.0)
    everything = sum(prompts.values())
    return {name: data.train_sets[name].share / total * everything / count for name, count in prompts.items()}
