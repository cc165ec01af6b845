"""Pools of prompts whose responses are known, from the records of real models and from frozen gradients."""

from __future__ import annotations

import gzip
import json
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.quality.variance_target.draws import Exact
from benchmarks.quality.variance_target.frozen import load
from gvm_stream.allocator import Features
from gvm_stream.allocator.arrays import Floats
from gvm_stream.commands.simulate.records import read_records

RECORDS = {
    "MATH, Qwen2.5-Math-7B": ("math_qwen", "Math-7B"),
    "Phi-4-reasoning": ("reasoners_lengths", "Phi-4"),
    "DeepScaleR": ("deepscaler_epochs", ""),
    "Nemotron-Nano-9B": ("reasoners_lengths", "Nemotron"),
    "MATH, Qwen2.5-Math-1.5B-Instruct": ("math_qwen", "Math-1.5B-Instruct"),
    "Reasoning Gym": ("reasoning_gym", ""),
}
"""The file of each pool, and a part of its model's name."""
REASONERS = "Nemotron-Nano-9B", "Phi-4-reasoning"
TOKENS = 600
"""Length of a response where none was recorded."""


class KnownPrompt(NamedTuple):
    """The K responses to a prompt, with rewards of 0 and 1. Arrays are [K]."""

    probabilities: Floats
    rewards: Floats
    tokens: Floats
    norms: Floats
    """Squared gradient norms."""
    proxies: Sequence[float | None]
    """What the allocator is told of these."""
    signal: float = 0.0
    """Squared norm of the prompt's gradient; 0 if responses count as orthogonal."""

    @property
    def pass_rate(self) -> float:
        return float(np.clip(self.probabilities @ self.rewards, 0, 1))

    @property
    def cost(self) -> float:
        return float(self.probabilities @ self.tokens)


class Pool(NamedTuple):
    prompts: list[KnownPrompt]
    features: Features | None = None


@cache
def of_rates(folder: Path, name: str) -> Pool:
    """Return the recorded pass rates and labels. Every response has the mean length of its prompt."""
    file, part = RECORDS[name]
    records = read_records(path := folder / f"{file}.jsonl.gz")
    if part not in records.model:
        records = read_records(path, next(model for model in records.other_models if part in model))
    lengths = np.floor(records.costs if records.costs.mean() > 1 else TOKENS * records.costs)
    prompts = [
        KnownPrompt(np.array([1 - rate, rate]), np.array([0.0, 1.0]), tokens, tokens, (None, None))
        for rate, tokens in zip(records.rates, np.column_stack([lengths, lengths]), strict=True)
    ]
    return Pool(prompts, records.features(np.arange(len(prompts))))


@cache
def of_responses(folder: Path, name: str, norm_ratio: float) -> Pool:
    """Return the recorded verdicts and lengths. A failure's squared norm is its length, and that of a success
    `norm_ratio` times its length."""
    file, part = RECORDS[name]
    prompts = []
    for line in gzip.decompress((folder / f"{file}.jsonl.gz").read_bytes()).splitlines():
        visits = [visit for visit in json.loads(line)["visits"] if part in visit["model"]]
        if visits:
            rewards, tokens = np.concatenate([(one["correct"], one["length"]) for one in visits], axis=1).astype(float)
            norms = tokens * np.where(rewards, norm_ratio, 1)
            prompts.append(KnownPrompt(np.full(len(norms), 1 / len(norms)), rewards, tokens, norms, norms.tolist()))
    return Pool(prompts)


@cache
def of_gradients(keep: Path, name: str) -> Pool:
    """Return a table of `variance_target.freeze`."""
    frozen, prompts = load(keep / f"{name}.frozen"), []
    for one, exact in zip(frozen, map(Exact, frozen), strict=True):
        known = exact.products.diagonal(), exact.proxies, exact.squared(exact.gradient)
        prompts.append(KnownPrompt(one.probabilities, one.rewards, one.tokens, *known))
    return Pool(prompts, Features(labels={"kind": [one.label for one in frozen]}))
